package holdfast

import (
	"bufio"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"hash"
	"maps"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/memory"
)

var errReplaced = errors.New("holdfast: the caller got the response of another attempt")

type recorderState int

const (
	holding    recorderState = iota // Nothing was recorded or sent.
	hashing                         // The response is too long. It is passed on, and its outcome is recorded at its end.
	outlasting                      // The response is not stored. It is passed on, and the key is kept while the handler runs.
	passing                         // The outcome was recorded, and the rest is passed on.
	replaced                        // Another attempt was recorded first, and its response was sent.
	closed                          // The handler has ended. A framework may still write an error page.
)

// recorder holds a response back until its outcome is recorded, unless it is a stream or too long.
type recorder struct {
	wrapper
	x         *exchange
	execution *Execution
	upload    *upload
	live      http.Header // What the handler changes. Timers never touch it.

	outerBefore      progress
	expectsErrorPage bool

	mu      sync.Mutex
	state   recorderState
	status  int
	header  http.Header // As it was when the status was written.
	length  int64       // Content-Length, or -1.
	judged  judgement
	body    []byte
	share   memory.Share
	flushed bool
	silence *time.Timer
	hash    hash.Hash // Nil once a part of the body was lost.
	// While hashing, recordOnce ends the execution: after the body or at the work limit. It does not need mu, which a
	// write to a slow caller holds.
	recordOnce sync.Once
	workLimit  *time.Timer
}

func newRecorder(x *exchange, execution *Execution, upload *upload, w wrapper) *recorder {
	return &recorder{wrapper: w, x: x, execution: execution, upload: upload, live: w.Header().Clone(), outerBefore: w.outerProgress()}
}

// ExpectErrorPage is called by holdfastgin after a handler that has left its error to outer middleware.
func (r *recorder) ExpectErrorPage() { r.expectsErrorPage = true }

func (r *recorder) Header() http.Header {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.live
}

func (r *recorder) WriteHeader(status int) {
	if status < 100 || status > 999 {
		panic(fmt.Sprintf("invalid WriteHeader code %d", status))
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case r.state == closed:
		r.ResponseWriter.WriteHeader(status)
	case r.status == 0 && isInformational(status):
		outer := r.ResponseWriter.Header().Clone()
		r.setOuterHeader(r.live)
		r.ResponseWriter.WriteHeader(status)
		r.setOuterHeader(outer)
	default:
		r.begin(status)
	}
}

func (r *recorder) Write(p []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.begin(http.StatusOK); r.state == holding {
		switch size := len(r.body) + len(p); {
		case len(p) > 0 && !r.allowsBody():
			return 0, http.ErrBodyNotAllowed
		case r.length >= 0 && int64(size) > r.length:
			return 0, http.ErrContentLength
		case size <= r.x.maxResponseBytes() && r.x.m.responses.Take(&r.share, len(p)):
			if r.body = append(r.body, p...); r.silence != nil {
				r.silence.Reset(r.x.StreamAfter)
			}
			return len(p), nil
		}
		r.overflow()
	}
	if r.state == replaced {
		return 0, errReplaced
	}
	n, err := r.ResponseWriter.Write(p)
	if err != nil {
		r.hash = nil
	} else if r.hash != nil {
		r.hash.Write(p)
	}
	return n, err
}

func (r *recorder) Flush() { r.FlushError() }

// FlushError is delayed while the response is held: proxies and encoders flush ordinary responses too.
func (r *recorder) FlushError() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.begin(http.StatusOK); r.state != holding {
		return r.controller().Flush()
	}
	if r.flushed = true; r.silence == nil {
		r.silence = time.AfterFunc(r.x.StreamAfter, r.onSilence)
	}
	return nil
}

// Hijack hides the response, so the key lapses unless a status was written before, or a disposition is set.
func (r *recorder) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.state == holding && r.status != 0 {
		r.stream()
	}
	conn, buffer, err := r.controller().Hijack()
	if err == nil && r.state == holding {
		r.state = outlasting
		r.setHead(http.StatusSwitchingProtocols, http.Header{})
	}
	return conn, buffer, err
}

// finish is called when the handler has returned.
func (r *recorder) finish() {
	r.mu.Lock()
	defer r.mu.Unlock()
	defer r.close()
	switch outer := r.outerProgress(); {
	case r.status != 0:
	// The response has gone to the framework's own writer. It is not the empty 200 that this one has seen.
	case outer != r.outerBefore && outer.status >= http.StatusOK:
		r.x.warn("a response was written past the middleware, and is not replayed: in Gin, use holdfastgin and no HandleContext")
		r.state = outlasting
		r.setHead(outer.status, r.ResponseWriter.Header().Clone())
	// A handler that has given up, or whose error is still to be answered, has not succeeded.
	case r.ctx.Err() != nil:
		r.x.leave(r.live, r.execution, cmp.Or(r.execution.Disposition(), Lapse))
		r.setOuterHeader(r.live)
		return
	case r.expectsErrorPage || r.isInsideEcho():
		r.x.leaveUnanswered(r.live, r.execution)
		r.setOuterHeader(r.live)
		return
	}
	if r.begin(http.StatusOK); r.state == holding && !r.isShort() {
		r.judged = r.x.judgeBody(r.judged, r.body)
	}
	switch disposition := r.disposition(); {
	case r.state == hashing:
		r.recordOutcome(sizeExceeded, r.hash)
	case r.state == outlasting && disposition == Store:
		r.recordOutcome(streaming, nil)
	case r.state == outlasting:
		r.leave(disposition)
	case r.state != holding:
	case disposition != Store:
		r.leave(disposition)
		r.send(passing)
	case r.isShort():
		r.record(encodeOutcome(r.status, streaming, ""))
	default:
		r.record(r.envelope())
	}
	if r.state != replaced {
		r.copyTrailers()
	}
}

// abort is called when the handler has panicked. What it has flushed stands. Anything else is dropped, because what
// failed may be a deferred commit.
func (r *recorder) abort() {
	r.mu.Lock()
	defer r.mu.Unlock()
	defer r.close()
	if r.state == holding && r.flushed {
		r.stream()
	}
	if r.state == holding || r.state == outlasting {
		r.x.die(r.execution)
		// Echo takes the dropped response for sent and writes no error page, so the server would send an empty 200.
		if r.state == holding && r.status != 0 && r.isInsideEcho() {
			r.ResponseWriter.WriteHeader(http.StatusInternalServerError)
		}
		return
	}
	if r.state == hashing {
		r.recordOutcome(sizeExceeded, nil)
	}
	r.x.report("failed-late", nil)
}

func (r *recorder) close() {
	r.state, r.live = closed, r.ResponseWriter.Header()
	r.x.m.responses.Free(&r.share)
	for _, timer := range []*time.Timer{r.silence, r.workLimit} {
		if timer != nil {
			timer.Stop()
		}
	}
}

func (r *recorder) begin(status int) {
	if r.status != 0 || r.state != holding {
		return
	}
	r.setHead(status, r.live.Clone())
	r.length = -1
	if length, err := strconv.ParseUint(r.header.Get("Content-Length"), 10, 63); err == nil && r.allowsBody() {
		r.length = int64(length)
	}
	if strings.HasPrefix(strings.ToLower(r.header.Get("Content-Type")), "text/event-stream") {
		r.stream()
	}
}

func (r *recorder) setHead(status int, header http.Header) {
	r.status, r.header = status, header
	r.judged = r.x.judge(status, header, r.ResponseWriter.Header(), r.upload)
}

func (r *recorder) onSilence() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.state == holding && int64(len(r.body)) == r.length {
		r.judged = r.x.judgeBody(r.judged, r.body)
	}
	switch {
	case r.state != holding || r.isShort():
	case (r.length >= 0 || !r.allowsBody()) && r.disposition() == Store:
		r.record(r.envelope())
	default:
		r.stream()
	}
}

// stream records the status now, because the body may never end.
func (r *recorder) stream() {
	if r.disposition() == Store {
		r.record(encodeOutcome(r.status, streaming, ""))
	} else {
		r.outlast()
	}
}

func (r *recorder) outlast() {
	r.x.mark(r.header, Unknown, completion{})
	r.send(outlasting)
}

func (r *recorder) overflow() {
	if r.disposition() != Store {
		r.outlast()
		return
	}
	r.hash = sha256.New()
	r.hash.Write(r.body)
	// The request was executed, even if its caller reads for longer than the lease is extended.
	r.workLimit = time.AfterFunc(r.execution.renewal.left(), func() { r.recordOutcome(sizeExceeded, nil) })
	r.x.mark(r.header, Executed, completion{unavailable: sizeExceeded})
	r.send(hashing)
}

// recordOutcome records a response that was passed on.
func (r *recorder) recordOutcome(reason string, body hash.Hash) {
	r.recordOnce.Do(func() {
		var digest string
		if body != nil {
			digest = fmt.Sprintf("%x", body.Sum(nil))
		}
		r.x.recorded(http.Header{}, r.execution.record(encodeOutcome(r.status, reason, digest), r.x.RecordTimeout))
	})
}

// record records a response that was held, and sends the one that retries get.
func (r *recorder) record(envelope *pb.Envelope) {
	ctx, cancel := context.WithTimeout(context.Background(), r.x.RecordTimeout)
	defer cancel()
	done := r.x.revealCookies(ctx, r.execution.record(envelope, r.x.RecordTimeout))
	if result := done.result(Response{}); result.Verdict == Replayed {
		r.state = replaced
		r.x.replayed(result.Header, done.first)
		r.x.replayCookies(r.ResponseWriter.Header(), done.first.Envelope)
		result.ServeHTTP(r.ResponseWriter, nil)
		return
	}
	r.x.recorded(r.header, done)
	r.send(passing)
}

func (r *recorder) leave(disposition Disposition) {
	header := r.header.Clone()
	r.x.leave(r.header, r.execution, disposition)
	if disposition == Release && keepsMethod(r.status) {
		r.x.rememberRedirect(r.status, header)
	}
}

// envelope omits the headers that outer middleware had set, such as those of CORS: it sets them again for each retry.
func (r *recorder) envelope() *pb.Envelope {
	if r.x.isPartial() {
		return encodeOutcome(r.status, sizeExceeded, fmt.Sprintf("%x", sha256.Sum256(r.body)))
	}
	outer := r.ResponseWriter.Header()
	r.x.checkStoredHeaders(r.header, outer)
	isWebCall := webTypeOf(r.status, r.header) != ""
	envelope := Response{r.status, r.header, r.body}.encode(func(name string) bool {
		inherited := len(outer.Values(name)) > 0 && slices.Equal(outer.Values(name), r.header.Values(name))
		return name == "content-type" || isWebCall && slices.Contains(webHeaders, name) || r.x.storesHeader(name) && !inherited
	})
	envelope.Headers = append(envelope.Headers, r.x.storedCookies(r.header, outer)...)
	return envelope
}

// send passes on what was held. If the caller is gone, the handler's next write says so.
func (r *recorder) send(next recorderState) {
	r.state = next
	r.setOuterHeader(r.header)
	r.ResponseWriter.WriteHeader(r.status)
	if len(r.body) > 0 {
		r.ResponseWriter.Write(r.body)
	}
	if r.flushed {
		r.controller().Flush()
	}
	r.body = nil
	r.x.m.responses.Free(&r.share)
}

func (r *recorder) copyTrailers() {
	declared := labelled(strings.ToLower(strings.Join(r.header["Trailer"], ",")), ",", "")
	for name, values := range r.live {
		if strings.HasPrefix(name, http.TrailerPrefix) || slices.Contains(declared, strings.ToLower(name)) {
			r.ResponseWriter.Header()[name] = values
		}
	}
}

func (r *recorder) setOuterHeader(header http.Header) {
	outer := r.ResponseWriter.Header()
	clear(outer)
	maps.Copy(outer, header)
}

func (r *recorder) disposition() Disposition {
	return cmp.Or(r.execution.Disposition(), r.judged.disposition)
}

func (r *recorder) isShort() bool { return int64(len(r.body)) < r.length }

func (r *recorder) allowsBody() bool {
	return r.status >= 200 && r.status != http.StatusNoContent && r.status != http.StatusNotModified
}
