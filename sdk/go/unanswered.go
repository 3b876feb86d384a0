package holdfast

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"io"
	"mime"
	"net/http"
	"regexp"
	"slices"
	"sync"
	"time"
)

const (
	maxUnanswered = 256
	// After this time an equal request is a new operation, such as the next run of a schedule, and no retry.
	maxUnansweredAge = 10 * time.Minute
	// A longer body is not compared: reading it again would delay a call that has failed or was cancelled.
	maxComparedBytes = maxBodyBytes
	// http.Client checks its timeout after the transport has returned, so it may replace an error that came before it.
	clientTimeoutMargin = time.Second
)

// shownKey matches the text of an [Error] that shows its key.
var shownKey = regexp.MustCompile(keyHeader + ` ("[0-9a-f-]{36}"): holdfast: `)

// KeyOf returns the Idempotency-Key header of a request to which a [Transport] got no response, or "" for any other
// error. Send the request again with exactly this value.
//
// After its own Timeout, an [http.Client] keeps only the text of the [*Error]. KeyOf then finds a random key, but
// neither a child key nor one that the request had.
func KeyOf(err error) string {
	if err == nil {
		return ""
	}
	if e, ok := errors.AsType[*Error](err); ok && e.key != "" {
		return e.key
	}
	if found := shownKey.FindStringSubmatch(err.Error()); found != nil {
		return found[1]
	}
	return ""
}

// isNearClientTimeout reports whether an [http.Client] may replace the error of this request by its text.
func isNearClientTimeout(r *http.Request) bool {
	deadline, ok := r.Context().Deadline()
	//lint:ignore SA1019 The client sets Cancel if it has a Timeout, and nothing else tells that from a context's deadline.
	return r.Cancel != nil && ok && time.Until(deadline) < clientTimeoutMargin
}

// unanswered has the random keys of requests that got no final answer. A retry loop above the transport sends such a
// request again without a key, and with a new one the service would repeat its effect.
type unanswered struct {
	mu       sync.Mutex
	requests []unansweredRequest // The oldest first.
}

type unansweredRequest struct {
	target, body [sha256.Size]byte
	key          string
	since        time.Time
}

// begin gives r the key of an equal request, if there is one. It may replace the body of r by an equal one.
func (u *unanswered) begin(r *http.Request) *http.Request {
	if !isComparable(r) {
		return withOutgoingCall(r, func(*http.Response) {})
	}
	own := unansweredRequest{key: r.Header.Get(keyHeader)}
	earlier, isRetry := u.take(r)
	if isRetry {
		own = earlier
		r.Header.Set(keyHeader, own.key)
	}
	return withOutgoingCall(r, func(response *http.Response) {
		if response != nil && isFinal(response, isRetry) {
			return
		}
		if own.since.IsZero() {
			own.since = time.Now()
		}
		u.remember(r, own)
	})
}

func (u *unanswered) remember(r *http.Request, own unansweredRequest) {
	var body []byte
	if hasBody(r) {
		copied, err := r.GetBody()
		if err != nil {
			return
		}
		defer copied.Close()
		if body, err = readCompared(copied); err != nil || len(body) > maxComparedBytes {
			return
		}
	}
	own.target, own.body = targetDigest(r), bodyDigest(r, body)
	u.mu.Lock()
	defer u.mu.Unlock()
	if len(u.requests) == maxUnanswered {
		u.requests = slices.Delete(u.requests, 0, 1)
	}
	u.requests = append(u.requests, own)
}

// take removes the request that r repeats, so that two equal operations never share a key.
func (u *unanswered) take(r *http.Request) (_ unansweredRequest, found bool) {
	if !u.hasTargetOf(r) {
		return unansweredRequest{}, false
	}
	var body []byte
	if hasBody(r) {
		// The copies of GetBody may share one reader with Body, as in go-retryablehttp. Reading one would empty the request.
		var err error
		body, err = readCompared(r.Body)
		r.Body = &resumedBody{r.Body, body, err}
	}
	target, digest := targetDigest(r), bodyDigest(r, body)
	u.mu.Lock()
	defer u.mu.Unlock()
	for i, earlier := range u.requests {
		if earlier.target == target && earlier.body == digest {
			u.requests = slices.Delete(u.requests, i, i+1)
			return earlier, true
		}
	}
	return unansweredRequest{}, false
}

func (u *unanswered) hasTargetOf(r *http.Request) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.requests = slices.DeleteFunc(u.requests, func(e unansweredRequest) bool { return time.Since(e.since) > maxUnansweredAge })
	if len(u.requests) == 0 {
		return false
	}
	target := targetDigest(r)
	return slices.ContainsFunc(u.requests, func(e unansweredRequest) bool { return e.target == target })
}

// isFinal reports whether a response ends its operation. It does not if it invites a retry, or leaves open whether the
// work has happened.
func isFinal(response *http.Response, isRetry bool) bool {
	header, status := response.Header, response.StatusCode
	switch {
	case header.Get("Idempotency-Outcome") == unknownOutcome || Verdict(header.Get("Idempotency-Status")) == Unknown:
		return false
	// The key would replay it, even to a request whose credentials were corrected.
	case status == http.StatusForbidden && isStored(header):
		return true
	// These may refuse the caller before the key is looked at, so they say nothing about an earlier send.
	case status == http.StatusUnauthorized || status == http.StatusForbidden || status == http.StatusProxyAuthRequired:
		return !isRetry
	case isStored(header):
		return true
	case status >= 500 || isTemporary(response):
		return false
	// The 409s of Holdfast have this header, and after each of them a new key could repeat the work.
	default:
		return status != http.StatusConflict || header.Get("Stripe-Should-Retry") == ""
	}
}

func targetDigest(r *http.Request) [sha256.Size]byte {
	return sha256.Sum256([]byte(r.Method + " " + r.URL.String() + outgoingSender(r.Header)))
}

// bodyDigest omits the boundary of a form, because each try of a retry loop encodes the form with another one.
func bodyDigest(r *http.Request, body []byte) [sha256.Size]byte {
	if _, parameters, _ := mime.ParseMediaType(r.Header.Get("Content-Type")); parameters["boundary"] != "" {
		body = bytes.ReplaceAll(body, []byte("--"+parameters["boundary"]), []byte("--"))
	}
	return sha256.Sum256(body)
}

func readCompared(body io.Reader) ([]byte, error) {
	return io.ReadAll(io.LimitReader(body, maxComparedBytes+1))
}

func isComparable(r *http.Request) bool {
	return isRepeatable(r) && r.ContentLength <= maxComparedBytes
}

func isRepeatable(r *http.Request) bool { return !hasBody(r) || r.GetBody != nil }

func hasBody(r *http.Request) bool { return r.Body != nil && r.Body != http.NoBody }
