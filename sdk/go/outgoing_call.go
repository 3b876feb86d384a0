package holdfast

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"sync"

	"holdfast.invalid/holdfast/internal/advice"
)

// outgoingCall is a request whose key a [Transport] has chosen, with the requests that follow its redirects.
type outgoingCall struct {
	// ended gets each response, or nil if there is none or its body breaks off.
	ended func(*http.Response)
}

type outgoingCallKey struct{}

func withOutgoingCall(r *http.Request, ended func(*http.Response)) *http.Request {
	return r.WithContext(context.WithValue(r.Context(), outgoingCallKey{}, &outgoingCall{ended}))
}

// outgoingCallOf returns that of the first request in the chain of redirects, or nil.
func outgoingCallOf(r *http.Request) *outgoingCall {
	for r.Response != nil && r.Response.Request != nil {
		r = r.Response.Request
	}
	call, _ := r.Context().Value(outgoingCallKey{}).(*outgoingCall)
	return call
}

func (c *outgoingCall) end(response *http.Response) {
	c.ended(response)
	if response != nil && response.StatusCode/100 == 2 && response.Body != nil && response.Body != http.NoBody {
		response.Body = &watchedBody{response.Body, sync.OnceFunc(func() { c.ended(nil) })}
	}
}

// beginUnnamedCall refuses a call whose key is that of another one which runs or has succeeded. Three equal gift cards
// would otherwise be one card, reported three times.
func (e *Execution) beginUnnamedCall(r *http.Request) (*http.Request, error) {
	key := r.Header.Get(keyHeader)
	if _, isTaken := e.calls.LoadOrStore(key, true); isTaken {
		if r.Body != nil {
			r.Body.Close()
		}
		return nil, fmt.Errorf("holdfast: this execution has already sent a %s to this URL, so a second one would not be executed: "+
			"name its step with WithStep. %s", r.Method, advice.RepeatsCall)
	}
	return withOutgoingCall(r, func(response *http.Response) {
		if response != nil && (response.StatusCode < 300 || response.StatusCode >= 301 && response.StatusCode <= 303) {
			e.calls.Store(key, true)
		} else {
			e.calls.Delete(key)
		}
	}), nil
}

type watchedBody struct {
	io.ReadCloser
	broke func()
}

func (b *watchedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if err != nil && err != io.EOF {
		b.broke()
	}
	return n, err
}
