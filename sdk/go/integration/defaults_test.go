package integration

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"holdfast.invalid/holdfast"
	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
)

func TestAStatusOfAnotherServiceIsAFailure(t *testing.T) {
	client, outgoing := store.Client(t), &http.Client{Transport: &holdfast.Transport{Attempts: 1}}
	for _, status := range []int{401, 402, 403, 415, 429, 503} {
		answer := holdfast.Response{Status: status, Header: http.Header{"Retry-After": {"1"}}}
		provider := serve(t, answer)
		address := serve(t, protection(client, holdfast.Options{}).Handler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/charges" {
				textOf(outgoing.Do(request(r.Context(), provider, "")))
			}
			answer.ServeHTTP(w, r)
		})))
		check.Equal(t, post(address+"/limited", fmt.Sprint("own", status)), fmt.Sprint(status, " released"))
		for _, verdict := range []string{"executed", "replayed"} {
			response := check.Must(http.DefaultClient.Do(request(t.Context(), address+"/charges", fmt.Sprint(status))))
			textOf(response, nil)
			check.Equal(t, []string{response.Header.Get("Idempotency-Status"), response.Header.Get("Idempotency-Outcome")}, []string{verdict, "unknown"})
		}
	}
}

func TestAStreamWhoseCallerLeavesCompletesItsKeyOnlyIfItEnds(t *testing.T) {
	for workLimit, want := range map[time.Duration]string{time.Hour: "409 replay-unavailable", time.Millisecond: "409 outcome-unknown"} {
		m := protection(store.Client(t), holdfast.Options{WorkLimit: workLimit, Lease: time.Second})
		address := serve(t, http.HandlerFunc(func(w http.ResponseWriter, caller *http.Request) {
			m.Handler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				w.Header().Set("Content-Type", "text/event-stream")
				w.(http.Flusher).Flush()
				if <-caller.Context().Done(); workLimit < time.Hour {
					<-r.Context().Done()
					return
				}
				for range 100 {
					check.Must(w.Write(make([]byte, 1<<16)))
				}
			})).ServeHTTP(w, caller)
		}))
		ctx, leave := context.WithCancel(t.Context())
		check.Must(http.DefaultClient.Do(request(ctx, address, "k")))
		leave()
		check.Equal(t, post(address, "k"), want)
	}
}

func TestAResponseWithTooManyHeadersStoresItsOutcome(t *testing.T) {
	client, many := store.Client(t), http.Header{}
	for i := range 200 {
		many.Set(fmt.Sprint("X-", i), "1")
	}
	for status, want := range map[int]string{201: "201 executed", 403: "403 executed", 429: "429 executed", 500: "500 executed"} {
		address, key := serve(t, protection(client, holdfast.Options{}).Handler(holdfast.Response{Status: status, Header: many})), fmt.Sprint(status)
		check.Equal(t, post(address, key), want)
		retry := check.Must(http.DefaultClient.Do(request(t.Context(), address, key)))
		check.Equal(t, strings.Contains(textOf(retry, nil), "replay-unavailable"), true)
		check.Equal(t, retry.Header.Get("Idempotency-Outcome") == "unknown", status == 500)
		check.Equal(t, retry.Header.Get("Idempotency-Hint") != "", status == 429)
	}
}

func TestATrailerThatIsSetEarlyDoesNotSpoilTheReplay(t *testing.T) {
	client := store.Client(t)
	address := serve(t, protection(client, holdfast.Options{}).Handler(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set(http.TrailerPrefix+"Checksum", "7")
		io.WriteString(w, "paid")
	})))
	check.Equal(t, []string{post(address, "k"), post(address, "k")}, []string{"200 executed paid", "200 replayed paid"})
	awaitState(t, client, "k", pb.KeyState_KEY_STATE_COMPLETED)
}
