package integration

import (
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"holdfast.invalid/holdfast"
	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
)

// userOf reads a token such as "ada.1", as the authentication of a service would.
func userOf(r *http.Request) string {
	user, _, _ := strings.Cut(r.Header.Get("Authorization"), ".")
	return user
}

func postAs(t *testing.T, address, token string) string {
	r := request(t.Context(), address, "k")
	if token != "" {
		r.Header.Set("Authorization", token)
	}
	return send(r)
}

func TestANamedCallerGetsItsReplayWithARenewedTokenAndNobodyElseDoes(t *testing.T) {
	var runs atomic.Int32
	handler := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, runs.Add(1)) })
	client, logs := logging(t)
	named := serve(t, protection(client, holdfast.Options{Caller: userOf}).Handler(handler))
	unnamed := serve(t, protection(client, holdfast.Options{}).Handler(handler))
	check.Equal(t, postAs(t, named, "ada.1"), "200 executed 1")
	check.Equal(t, postAs(t, named, "ada.2"), "200 replayed 1")
	check.Equal(t, postAs(t, unnamed, "ada.1"), "200 replayed 1")
	check.Equal(t, postAs(t, unnamed, "ada.2"), "409 other-caller")
	check.Equal(t, postAs(t, named, "bob.1"), "409 other-caller")
	check.Equal(t, postAs(t, named, ""), "409 other-caller")
	check.Equal(t, []int{logs.count("belongs to another caller"), logs.count("ada.")}, []int{1, 0})
}

func TestAStreamedFailureKeepsItsKeyUntilItsHandlerReturns(t *testing.T) {
	client, mayReturn := store.Client(t), make(chan struct{})
	address := serve(t, protection(client, holdfast.Options{Repeatable: true, Wait: -1}).Handler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if e := holdfast.FromContext(r.Context()); e.Number > 1 {
			fmt.Fprint(w, e.PossibleDuplicate)
			return
		}
		w.Header().Set("Content-Type", "text/event-stream")
		w.WriteHeader(http.StatusBadGateway)
		w.(http.Flusher).Flush()
		<-mayReturn
	})))
	first := check.Must(http.DefaultClient.Do(request(t.Context(), address, "k")))
	retry := post(address, "k")
	close(mayReturn)
	textOf(first, nil)
	check.Equal(t, []string{first.Header.Get("Idempotency-Status"), retry}, []string{"unknown", "409 in-progress"})
	awaitState(t, client, "k", pb.KeyState_KEY_STATE_LAPSED)
	check.Equal(t, post(address, "k"), "200 executed true")
}
