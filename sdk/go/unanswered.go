package holdfast

import (
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"regexp"
	"slices"
	"sync"
	"time"
)

const (
	maxUnanswered = 256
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

type randomlyKeyed struct{}

// markRandomKey lets the requests that follow redirects of r find it.
func markRandomKey(r *http.Request) *http.Request {
	return r.WithContext(context.WithValue(r.Context(), randomlyKeyed{}, r))
}

// withRandomKey returns the first request of r's chain of redirects if that got a random key, or else nil.
func withRandomKey(r *http.Request) *http.Request {
	for r.Response != nil && r.Response.Request != nil {
		r = r.Response.Request
	}
	first, _ := r.Context().Value(randomlyKeyed{}).(*http.Request)
	return first
}

// unanswered has digests of the requests that got a random key and no final answer. If one comes again without a key,
// a retry loop above the transport may be repeating its effect. It may also be a second, equal order, so its key is
// never reused.
type unanswered struct {
	mu        sync.Mutex
	requests  []requestDigest // The oldest first.
	hasWarned bool
}

type requestDigest struct{ target, body [sha256.Size]byte }

func (u *unanswered) remember(r *http.Request) {
	u.mu.Lock()
	hasWarned := u.hasWarned
	u.mu.Unlock()
	if hasWarned || !isComparable(r) {
		return
	}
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
	digest := requestDigest{targetDigest(r), sha256.Sum256(body)}
	u.mu.Lock()
	defer u.mu.Unlock()
	if len(u.requests) == maxUnanswered {
		u.requests = slices.Delete(u.requests, 0, 1)
	}
	u.requests = append(u.requests, digest)
}

// warnIfRepeated may replace the body of r by an equal one.
func (u *unanswered) warnIfRepeated(r *http.Request) {
	if !isComparable(r) || !u.hasTargetOf(r) {
		return
	}
	var body []byte
	if hasBody(r) {
		// The copies of GetBody may share one reader with Body, as in go-retryablehttp. Reading one would empty the request.
		var err error
		body, err = readCompared(r.Body)
		r.Body = &resumedBody{r.Body, body, err}
	}
	digest := requestDigest{targetDigest(r), sha256.Sum256(body)}
	u.mu.Lock()
	isRepeated := !u.hasWarned && slices.Contains(u.requests, digest)
	if isRepeated {
		u.requests, u.hasWarned = nil, true
	}
	u.mu.Unlock()
	if isRepeated {
		slog.Warn("a request without a final answer is sent again with a new random key, so it may be executed twice: "+
			"if a retry loop is above the transport, set Idempotency-Key before that loop. See docs/guides/outgoing.md",
			"method", r.Method, "host", r.URL.Host)
	}
}

func (u *unanswered) hasTargetOf(r *http.Request) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	if len(u.requests) == 0 {
		return false
	}
	target := targetDigest(r)
	return slices.ContainsFunc(u.requests, func(d requestDigest) bool { return d.target == target })
}

func targetDigest(r *http.Request) [sha256.Size]byte {
	return sha256.Sum256([]byte(r.Method + " " + r.URL.String()))
}

func readCompared(body io.Reader) ([]byte, error) {
	return io.ReadAll(io.LimitReader(body, maxComparedBytes+1))
}

func isComparable(r *http.Request) bool {
	return isRepeatable(r) && r.ContentLength <= maxComparedBytes
}

func isRepeatable(r *http.Request) bool { return !hasBody(r) || r.GetBody != nil }

func hasBody(r *http.Request) bool { return r.Body != nil && r.Body != http.NoBody }
