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
// fencing token and trace are added too. Elsewhere it is random. Headers that the request has are kept.
//
// A request with a body is retried only if it has GetBody. If a request with a key gets no response, the error is an
// [*Error], which is definite if nothing was ever sent. [KeyOf] returns its key.
//
// A retry loop above the transport gets a new random key for each try, so set the key before that loop. If a request
// without a final answer comes again without a key, one warning goes to [log/slog.Default].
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
func (t *Transport) RoundTrip(original *http.Request) (*http.Response, error) {
	r := withOperationHeaders(original)
	key := r.Header.Get(keyHeader)
	if key == "" {
		return t.base().RoundTrip(r)
	}
	first := withRandomKey(r)
	if first != nil && r.Response == nil {
		t.unanswered.warnIfRepeated(r)
	}
	response, err := t.sendWithRetries(r)
	if first != nil && (err != nil || response.StatusCode >= 500 && !isStored(response.Header)) {
		t.unanswered.remember(first)
	}
	if failure, ok := err.(*Error); ok {
		failure.key, failure.showsKey = key, first != nil && isNearClientTimeout(r)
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

func withOperationHeaders(original *http.Request) *http.Request {
	var added http.Header
	s := stepOf(original.Context())
	switch {
	case s.execution == nil:
		added = http.Header{keyHeader: {keys.Quote(keys.New())}}
	case s.key != s.execution.Key:
		added = s.execution.headers(s.key)
	default:
		u := original.URL
		host := strings.TrimSuffix(strings.ToLower(u.Host), map[string]string{"http": ":80", "https": ":443"}[u.Scheme])
		added = s.execution.Propagate(original.Method + " " + u.Scheme + "://" + host + cmp.Or(u.EscapedPath(), "/"))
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
		return markRandomKey(r)
	default:
		checkRepeatedCall(r, s)
	}
	return r
}

// checkOwnKey only warns: a library's random key looks like a stable one of the application.
func checkOwnKey(r *http.Request, e *Execution) {
	work, _ := running.Of(r.Context())
	key := strings.Trim(r.Header.Get(keyHeader), `"`)
	if e != nil && work != nil && key != "" && key != e.Key && !keys.IsChild(key) && !keys.IsDerivedUUID(key) {
		work.Advice.OnceEach("an outgoing call has a key of its own: if that is random, as in Stripe's library, "+
			"the next attempt repeats the call, so pass ChildKey of the execution as its key. "+advice.RepeatsCall, "host", r.URL.Host)
	}
}

// checkRepeatedCall gives a random key to the second call of a URL with a *gin.Context. Programs for 0.3.0, which found
// no execution there, rely on each such call being executed. Any other call may be a retry, and keeps its key.
func checkRepeatedCall(r *http.Request, s step) {
	work, throughGin := running.Of(r.Context())
	// A job may make any number of calls, and has no *gin.Context.
	if work == nil || s.execution.request == nil && !throughGin {
		return
	}
	key := r.Header.Get(keyHeader)
	earlier, isRepeated := work.Calls.LoadOrStore(key, throughGin)
	if throughGin && earlier == false {
		earlier, _ = work.Calls.Swap(key, true)
	}
	switch {
	case throughGin && earlier == true && isRepeated && s.key == s.execution.Key:
		work.Advice.WithStack("an outgoing call gets a random key, because its request has called this url before: name each call with WithStep. " +
			advice.RepeatsCall)
		r.Header.Set(keyHeader, keys.Quote(keys.New()))
	case isRepeated && (throughGin || earlier == true):
		work.Advice.WithStack("an outgoing call has the key of an earlier call, and is not executed again: unless it is a retry, give it its own step. " +
			advice.RepeatsCall)
	}
}

func isTemporary(response *http.Response) bool {
	header, status := response.Header, response.StatusCode
	shouldRetry := strings.ToLower(header.Get("Stripe-Should-Retry"))
	switch {
	case status < 400 || shouldRetry == "false":
		return false
	case shouldRetry == "true":
		return true
	// A stored response is the same for every retry.
	case isStored(header):
		return false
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
