package holdfast

import (
	"cmp"
	"errors"
	"net"
	"net/http"
	"net/http/httptrace"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"holdfast.invalid/holdfast/internal/advice"
	"holdfast.invalid/holdfast/internal/lru"
	"holdfast.invalid/holdfast/internal/retry"
	"holdfast.invalid/holdfast/internal/running"
	"holdfast.invalid/holdfast/keys"
)

// Hosts that have a retry budget of their own.
const maxHosts = 1024

// Transport is an [http.RoundTripper] that gives each POST and PATCH an Idempotency-Key, and retries requests with a key
// within a budget for each host. Use it only for services that honour the header. The zero value is ready to use.
//
// Within an execution the key is the child key of the step ([WithStep]), or else of method and URL without the query;
// fencing token and trace are added too. Elsewhere it is random. Headers that the request has are kept. A second call
// of one URL without a step is an error, unless the first has failed: the service would take it for a retry.
//
// If a service replays the 400, 404 or 422 with which it has refused an earlier attempt, the request is sent again under
// the child key of "STEP#2", and so on up to "STEP#16".
//
// A request with a body is retried only if it has GetBody. If a request with a key gets no response, the error is an
// [*Error], which is definite if nothing was ever sent. [KeyOf] returns its key.
//
// Outside an execution, a request without a key takes over that of an equal one which got no final answer in the last
// 10 minutes, so a retry loop above the transport repeats no effect.
type Transport struct {
	// Base sends the requests. Default: [http.DefaultTransport].
	Base http.RoundTripper
	// Attempts limits the sends of one request. Default: 4.
	Attempts int
	// MaxRetryAfter is the longest Retry-After that is waited for. Default: 1 min.
	MaxRetryAfter time.Duration

	mu         sync.Mutex
	budgets    lru.Map[string, retry.Budget]
	unanswered unanswered
}

// RoundTrip implements [http.RoundTripper].
func (t *Transport) RoundTrip(original *http.Request) (response *http.Response, err error) {
	r, isGenerated := withOperationHeaders(original)
	s := stepOf(r.Context())
	switch {
	case !isGenerated:
	case s.execution == nil:
		r = t.unanswered.begin(r)
	case s.key == s.execution.Key:
		if r, err = s.execution.beginUnnamedCall(r); err != nil {
			return nil, err
		}
	}
	key := r.Header.Get(keyHeader)
	switch {
	case key == "":
		response, err = t.base().RoundTrip(r)
	case isGenerated && s.execution != nil && s.execution.Number > 1:
		response, key, err = t.sendStep(r, s.ofCall(r))
	default:
		response, err = t.sendWithRetries(r)
	}
	if err == nil {
		s.execution.noteReceived(response.StatusCode)
	}
	call := outgoingCallOf(r)
	if call != nil {
		call.end(response)
	}
	if failure, ok := err.(*Error); ok && key != "" {
		failure.key, failure.showsKey = key, call != nil && s.execution == nil && isNearClientTimeout(r)
	}
	return response, err
}

func (t *Transport) sendWithRetries(r *http.Request) (*http.Response, error) {
	t.mu.Lock()
	budget := t.budgets.At(r.URL.Host, maxHosts)
	t.mu.Unlock()
	budget.Earn()
	// http.Transport resends a request with a key by itself, so its last error does not tell whether one was sent.
	var sent atomic.Bool
	sent.Store(r.Response != nil)
	ctx := httptrace.WithClientTrace(r.Context(), &httptrace.ClientTrace{
		GotConn: func(httptrace.GotConnInfo) { sent.Store(true) },
	})
	repeatable := isRepeatable(r)
	for sends := 1; ; sends++ {
		response, err := t.base().RoundTrip(r.WithContext(ctx))
		if failed, ok := errors.AsType[*net.OpError](err); !ok || failed.Op != "dial" {
			sent.Store(true)
		}
		pause, again := retry.Backoff(sends), repeatable && sends < cmp.Or(t.Attempts, retry.Attempts)
		if err == nil {
			requested := retryAfter(response.Header.Get("Retry-After"))
			again = again && isTemporary(response) && requested <= cmp.Or(t.MaxRetryAfter, time.Minute)
			pause += requested
		}
		if !again || !retry.Fits(ctx, pause) || !budget.Spend() {
			return response, transportError(err, sent.Load())
		}
		if err == nil {
			response.Body.Close()
		}
		if !retry.Sleep(ctx, pause) {
			return nil, abandoned(ctx, !sent.Load())
		}
		if r.GetBody != nil {
			if r.Body, err = r.GetBody(); err != nil {
				return nil, transportError(err, sent.Load())
			}
		}
	}
}

// CloseIdleConnections closes those of Base.
func (t *Transport) CloseIdleConnections() {
	(&http.Client{Transport: t.Base}).CloseIdleConnections()
}

func (t *Transport) base() http.RoundTripper {
	if t.Base == nil {
		return http.DefaultTransport
	}
	return t.Base
}

// withOperationHeaders also reports whether it has made the key of a new operation.
func withOperationHeaders(original *http.Request) (_ *http.Request, isGenerated bool) {
	var added http.Header
	s := stepOf(original.Context())
	if s.execution == nil {
		added = http.Header{keyHeader: {keys.Quote(keys.New())}}
	} else {
		added = s.execution.headers(s.ofCall(original).key)
	}
	// A request that follows a redirect is the same operation. http.Client builds it without the added headers.
	if redirect := original.Response; redirect != nil && redirect.Request != nil {
		added[keyHeader] = redirect.Request.Header[keyHeader]
	}
	if original.Method != http.MethodPost && original.Method != http.MethodPatch {
		added.Del(keyHeader)
	}
	r := original.Clone(original.Context())
	generated := added.Get(keyHeader)
	for name, values := range r.Header {
		added[http.CanonicalHeaderKey(name)] = values
	}
	r.Header = added
	switch {
	case generated == "" || r.Response != nil:
	case generated != added.Get(keyHeader):
		checkOwnKey(r, s.execution)
	case s.execution == nil:
		running.WarnIfLost(r.Context(),
			"an outgoing call gets a random key, because its context has no execution: pass that of the request or job, or set a key")
		return r, true
	default:
		return r, true
	}
	return r, false
}

// checkOwnKey only warns: a library's random key looks like a stable one of the application. No attempt follows
// one whose key is held.
func checkOwnKey(r *http.Request, e *Execution) {
	work := running.Of(r.Context())
	key := strings.Trim(r.Header.Get(keyHeader), `"`)
	if e != nil && !e.Holds && work != nil && key != "" && key != e.Key && !keys.IsChild(key) && !keys.IsDerivedUUID(key) {
		work.Advice.OnceEach("an outgoing call has a key of its own: if that is random, as in Stripe's library, "+
			"the next attempt repeats the call, so pass ChildKey of the execution as its key. "+advice.RepeatsCall, "host", r.URL.Host)
	}
}

func isTemporary(response *http.Response) bool {
	header, status := response.Header, response.StatusCode
	shouldRetry := strings.ToLower(header.Get("Stripe-Should-Retry"))
	switch {
	// A stored response is the same for every retry.
	case status < 400 || shouldRetry == "false" || isStored(header) || header.Get("Idempotency-Outcome") == unknownOutcome:
		return false
	case shouldRetry == "true":
		return true
	case status == http.StatusConflict || status == http.StatusLocked:
		return header.Get("Retry-After") != ""
	default:
		return slices.Contains([]int{408, 425, 429, 500, 502, 503, 504}, status)
	}
}

func isStored(header http.Header) bool {
	verdict := Verdict(header.Get("Idempotency-Status"))
	return verdict == Executed || verdict == Replayed || header.Get("Idempotent-Replayed") != ""
}

// retryAfter reads seconds or a date, and returns 0 for anything else.
func retryAfter(value string) time.Duration {
	if date, err := http.ParseTime(value); err == nil {
		return min(max(time.Until(date), 0), maxRetention)
	}
	seconds, _ := strconv.ParseUint(value, 10, 32) // The largest value if it is out of range.
	return time.Duration(seconds) * time.Second
}

func transportError(err error, sent bool) error {
	switch {
	case err == nil:
		return nil
	case sent:
		return &Error{Code: "connection-lost", Message: err.Error(), Retryable: true, cause: err}
	default:
		return &Error{Code: "unreachable", Message: err.Error(), Definite: true, Retryable: true, cause: err}
	}
}
