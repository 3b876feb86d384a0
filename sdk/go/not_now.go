package holdfast

import (
	"errors"
	"fmt"
	"net/http"
	"time"
)

// The caller of a handler that has stated [ErrNotNow] gets this text, and is asked to wait for this time.
const notNowText, notNowPause = "the request was not executed: retry later with the same key", time.Second

// innerNotNow is the [ErrNotNow] of an operation within another. It says nothing about what the outer one has executed.
type innerNotNow struct{ error }

func (e innerNotNow) Unwrap() error { return e.error }

func isOwnNotNow(err error) bool {
	_, isInner := errors.AsType[innerNotNow](err)
	return errors.Is(err, ErrNotNow) && !isInner
}

// catchNotNow is deferred around a handler, which has no other way than a panic to pass an error on. Any other panic
// continues, with the frames of the handler still on its stack.
func (r *recorder) catchNotNow() {
	cause := recover()
	if err, _ := cause.(error); cause != nil && !r.AnswerNotNow(err) {
		panic(cause)
	}
}

// AnswerNotNow releases the key if err is the handler's own [ErrNotNow]. It reports whether it has also replaced the
// response by a 503, which it cannot once the handler has flushed. holdfastgin calls it too.
func (r *recorder) AnswerNotNow(err error) bool {
	if !isOwnNotNow(err) {
		return false
	}
	r.execution.SetDisposition(Release)
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.state != holding || r.flushed {
		return false
	}
	r.status, r.live = 0, r.ResponseWriter.Header().Clone()
	r.live.Set("Content-Type", "text/plain; charset=utf-8")
	r.live.Set("Retry-After", fmt.Sprint(secondsUp(notNowPause)))
	r.begin(http.StatusServiceUnavailable)
	r.body = []byte(notNowText)
	return true
}
