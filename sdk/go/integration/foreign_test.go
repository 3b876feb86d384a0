package integration

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"holdfast.invalid/holdfast"
	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
)

const foreignDetail = "something other than the store answered (status-foreign)"

// sidecar is a proxy before the store. While it has a status, it answers with that itself.
type sidecar struct {
	*httptest.Server
	status   atomic.Int32
	sessions atomic.Int32 // Those that it has answered itself.
}

// behindSidecar returns a client that reaches the store only through the sidecar.
func behindSidecar(t *testing.T) (*sidecar, *holdfast.Client) {
	s, protocols := &sidecar{}, &http.Protocols{}
	protocols.SetUnencryptedHTTP2(true)
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: store.Address})
	proxy.Transport, proxy.FlushInterval = &http.Transport{Protocols: protocols}, -1
	s.Server = httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch status := int(s.status.Load()); {
		case strings.HasSuffix(r.URL.Path, "/Topology"):
			// It would name the node's own address.
			http.NotFound(w, r)
		case status == 0:
			proxy.ServeHTTP(w, r)
		default:
			if strings.HasSuffix(r.URL.Path, "/Session") {
				s.sessions.Add(1)
			}
			http.Error(w, "starting", status)
		}
	}))
	s.Config.Protocols = protocols
	s.Start()
	t.Cleanup(s.Close)
	return s, connect(t, holdfast.Config{Nodes: []string{s.Listener.Addr().String()}, ReportPeriod: -1})
}

func (s *sidecar) restart(status int32) {
	s.status.Store(status)
	s.CloseClientConnections()
}

func TestAForeignAnswerInvitesARetryAndDoesNotFailOpen(t *testing.T) {
	t.Parallel()
	for _, status := range []int32{401, 403, 404} {
		s, client := behindSidecar(t)
		address := serve(t, protection(client, holdfast.Options{}).Handler(holdfast.Response{})) + "/open"
		check.Equal(t, post(address, "first"), "200 executed")
		s.restart(status)
		var failure *holdfast.Error
		check.Eventually(t, func() bool {
			_, err := client.Do(t.Context(), job("k"), nil)
			return errors.As(err, &failure) && failure.Definite
		})
		check.Equal(t, []any{failure.Code, failure.Retryable, failure.RetryAfter}, []any{"status-foreign", true, time.Second})

		response := check.Must(http.DefaultClient.Do(request(t.Context(), address, "k")))
		check.Equal(t, []any{response.StatusCode, response.Header.Get("Retry-After")}, []any{503, "1"})
		check.Equal(t, strings.Contains(textOf(response, nil), foreignDetail), true)
		s.restart(502)
		check.Equal(t, post(address, "k"), "200 unprotected")
	}
}

func TestACompletionOutlastsAForeignAnswer(t *testing.T) {
	t.Parallel()
	s, client := behindSidecar(t)
	ended := make(chan string, 1)
	go func() {
		ended <- outcome(client.Do(t.Context(), job("k"), func(context.Context, *holdfast.Execution) (holdfast.Response, error) {
			s.restart(404)
			return holdfast.JSON(201, 1)
		}))
	}()
	check.Eventually(t, func() bool { return s.sessions.Load() >= 3 || len(ended) > 0 })
	s.restart(0)
	check.Receive(t, ended)
	awaitState(t, client, "k", pb.KeyState_KEY_STATE_COMPLETED)
}
