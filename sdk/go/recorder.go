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

	"golang.org/x/net/http/httpguts"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/memory"
	"holdfast.invalid/holdfast/internal/running"
)

var errReplaced = errors.New("holdfast: the caller got the response of another attempt")

type recorderState int

const (
	holding  recorderState = iota // Nothing was recorded or sent.
	relaying                      // The response is passed on as it comes. The key is kept while the handler runs, and ends when it returns.
	passing                       // The outcome was recorded, and the rest is passed on.
	replaced                      // Another attempt was recorded first, and its response was sent.
	closed                        // The handler has ended. A framework may still write an error page.
)

// recorder holds a response back until its outcome is recorded, unless it is a stream or too long.
type recorder struct {
	wrapper
	x         *exchange
	execution *Execution
	upload    *upload
	live      http.Header // What the handler changes. Timers never touch it.

	outerBefore progress
	isCancelled bool // The context of the handler had ended when the handler did.
	hasError    bool // The handler has left an error to Gin,
	errorStatus int  // and has set this status.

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
	// While relaying: why the body is not stored, how much of it was written, and whether the caller has missed a part.
	reason  string
	written int64
	isLost  bool
	hash    hash.Hash // Nil for a stream.
	// A recovery behind the middleware has answered a panic, but a success was written before.
	hasHiddenPanic bool
	// Set while the key waits for the status of Echo's error page.
	errorPage *time.Timer
}

func newRecorder(x *exchange, execution *Execution, upload *upload, w wrapper) *recorder {
	return &recorder{wrapper: w, x: x, execution: execution, upload: upload, live: w.Header().Clone(), outerBefore: w.outerProgress()}
}

// NoteError is called by holdfastgin after a handler that has left an error to outer middleware.
func (r *recorder) NoteError(status int) { r.hasError, r.errorStatus = true, status }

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
		if r.errorPage != nil && !isInformational(status) {
			r.endWithError(status, r.live)
		}
		r.ResponseWriter.WriteHeader(status)
	case r.status == 0 && isInformational(status):
		outer := r.ResponseWriter.Header().Clone()
		r.setOuterHeader(r.live)
		r.ResponseWriter.WriteHeader(status)
		r.setOuterHeader(outer)
	case r.status != 0 && r.status < http.StatusBadRequest && running.IsPanicking():
		r.hasHiddenPanic = true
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
	if r.state != relaying {
		return n, err
	}
	if r.written += int64(len(p)); r.hash != nil {
		r.hash.Write(p)
	}
	if r.unlessCallerLeft(err) != nil {
		return n, err
	}
	return len(p), nil
}

// unlessCallerLeft hides the error of a write from a handler that streams, until the work limit. A handler that
// returned at it would leave half of its work, and look like one that has finished.
func (r *recorder) unlessCallerLeft(err error) error {
	if err == nil || r.state != relaying || errors.Is(err, http.ErrNotSupported) {
		return err
	}
	if r.length < 0 && r.disposition().keepsResponse() && r.execution.renewal.left() > 0 {
		return nil
	}
	r.isLost = true
	return err
}

func (r *recorder) Flush() { r.FlushError() }

// FlushError is delayed while the response is held: proxies and encoders flush ordinary responses too.
func (r *recorder) FlushError() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.begin(http.StatusOK); r.state != holding {
		return r.unlessCallerLeft(r.controller().Flush())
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
		r.state, r.reason = relaying, streaming
		r.setHead(http.StatusSwitchingProtocols, http.Header{})
	}
	return conn, buffer, err
}

// finish is called when the handler has returned.
func (r *recorder) finish() {
	r.mu.Lock()
	defer r.mu.Unlock()
	defer r.close()
	r.isCancelled = r.ctx.Err() != nil
	switch outer := r.outerProgress(); {
	case r.hasHiddenPanic:
		r.fail(true)
		return
	case r.status != 0:
	// The response has gone to the framework's own writer. It is not the empty 200 that this one has seen.
	case outer != r.outerBefore && outer.status >= http.StatusOK:
		r.x.warn("a response was written past the middleware, and is not replayed: in Gin, use holdfastgin and no HandleContext")
		r.state, r.reason = relaying, streaming
		r.setHead(outer.status, r.ResponseWriter.Header().Clone())
	// A handler that has given up, or whose error is still to be answered, has not succeeded.
	case r.isCancelled:
		r.x.leave(r.live, cmp.Or(r.execution.Disposition(), Lapse), causeTimeout)
		r.setOuterHeader(r.live)
		return
	case r.hasError:
		r.endWithError(r.errorStatus, r.live)
		r.setOuterHeader(r.live)
		return
	case r.isInsideEcho():
		r.awaitErrorPage()
		return
	}
	if r.begin(http.StatusOK); r.state == holding && !r.isShort() {
		r.judged = r.x.judgeBody(r.judged, r.body)
	}
	switch disposition := r.disposition(); {
	case r.state == relaying:
		r.endRelay(!r.isCancelled && !r.isLost && r.written >= r.length && !(r.hasError && r.status < 400))
	case r.state != holding:
	case !disposition.keepsResponse():
		r.leave(disposition, r.cause(r.status))
		r.send(passing)
	case r.isShort():
		r.leave(Lapse, causeDisconnect)
		r.send(passing)
	default:
		r.record()
	}
	if r.state != replaced {
		r.copyTrailers()
	}
}

// abort is called when the handler has panicked.
func (r *recorder) abort() {
	r.mu.Lock()
	defer r.mu.Unlock()
	defer r.close()
	r.isCancelled = r.ctx.Err() != nil
	// Echo takes a dropped response for sent and writes no error page, so the server would send an empty 200.
	r.fail(r.status != 0 && r.isInsideEcho())
}

// fail ends the execution of a handler that has failed. What it has flushed is sent. Anything else is dropped, because
// what failed may be a deferred commit. needsStatus says that no outer middleware answers in its place.
func (r *recorder) fail(needsStatus bool) {
	if r.state == holding && r.flushed {
		r.stream()
	}
	switch {
	case r.state == holding && r.status == 0 && r.storesPanic():
		r.x.recorded(r.ResponseWriter.Header(), r.x.keep(storeFailure, r.x.failure(0), r.upload.digest()))
	case r.state == relaying && r.isAbandonedDownload() && r.disposition().keepsResponse():
		r.endRelay(false)
		r.x.report("failed-late", nil)
	case r.state == relaying:
		r.x.die(http.Header{}, causeDisconnect)
	case r.state == holding:
		r.x.die(r.ResponseWriter.Header(), r.cause(0))
		if needsStatus {
			r.ResponseWriter.WriteHeader(http.StatusInternalServerError)
		}
	default:
		r.x.report("failed-late", nil)
	}
}

// storesPanic is false for a handler that was cancelled, or lacks a part of its request.
func (r *recorder) storesPanic() bool {
	return r.x.mayStorePanic(false) && !r.isCancelled && !r.upload.brokeBefore(http.StatusInternalServerError)
}

// awaitErrorPage leaves the ending to the status that Echo writes after all middleware has returned. A handler that has
// returned no error gets no page.
func (r *recorder) awaitErrorPage() {
	r.x.mark(r.live, Unknown, completion{})
	r.setOuterHeader(r.live)
	r.errorPage = time.AfterFunc(r.x.StreamAfter, func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		if r.errorPage != nil {
			r.endWithError(0, http.Header{})
		}
	})
}

// endWithError ends an execution whose error is answered outside the middleware, and marks the header of that answer.
// A status below 400 is not that of the answer, which then counts as a panic.
func (r *recorder) endWithError(status int, header http.Header) {
	if r.errorPage != nil {
		r.errorPage.Stop()
		r.errorPage = nil
	}
	disposition := r.execution.Disposition()
	switch {
	case disposition == Release || disposition == Lapse:
	case status >= http.StatusBadRequest:
		disposition = cmp.Or(disposition, r.x.judge(status, header, nil, r.upload).disposition)
	case r.storesPanic():
		disposition, status = storeFailure, 0
	default:
		disposition = r.x.dispositionOfUnknownEffect()
	}
	if disposition.keepsResponse() {
		r.x.recorded(header, r.x.keep(disposition, r.x.failure(status), r.upload.digest()))
	} else {
		cause := "exception error" // The framework does not show the error itself.
		if status >= http.StatusBadRequest || r.execution.Disposition() != ByOutcome {
			cause = r.cause(cmp.Or(status, http.StatusOK))
		}
		r.x.leave(header, disposition, cause)
	}
}

// cause says why the attempt has no outcome. The status is 0 after a panic.
func (r *recorder) cause(status int) string {
	switch {
	case r.upload.brokeBefore(status):
		return causeDisconnect
	case r.isCancelled:
		return causeTimeout
	case status == 0:
		return causePanic
	default:
		return r.execution.causeOfStatus(status)
	}
}

func (r *recorder) close() {
	r.state, r.live = closed, r.ResponseWriter.Header()
	r.x.m.responses.Free(&r.share)
	if r.silence != nil {
		r.silence.Stop()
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
	case (r.length >= 0 || !r.allowsBody()) && r.disposition().keepsResponse():
		r.record()
	default:
		r.stream()
	}
}

func (r *recorder) stream() { r.relay(streaming) }

func (r *recorder) overflow() {
	r.hash = sha256.New()
	r.hash.Write(r.body)
	r.relay(sizeExceeded)
}

// relay records nothing yet, because the handler may fail before it has done its work.
func (r *recorder) relay(reason string) {
	r.reason, r.written = reason, int64(len(r.body))
	if d := r.disposition(); d == Store || d == storeFailure {
		r.x.mark(r.header, Executed, completion{unavailable: reason, isFailure: d == storeFailure})
	} else {
		r.x.mark(r.header, Unknown, completion{})
	}
	r.send(relaying)
}

// endRelay ends the execution of a response that was passed on. isWhole says whether the handler has ended its body.
func (r *recorder) endRelay(isWhole bool) {
	disposition := r.disposition()
	switch {
	case !disposition.keepsResponse():
		r.leave(disposition, r.cause(r.status))
	case !isWhole && !r.isAbandonedDownload():
		r.leave(Lapse, causeDisconnect)
	default:
		var digest string
		if isWhole && r.hash != nil {
			digest = fmt.Sprintf("%x", r.hash.Sum(nil))
		}
		r.x.recorded(http.Header{}, r.x.keep(disposition, encodeOutcome(r.status, r.reason, digest), r.upload.digest()))
	}
}

// isAbandonedDownload reports whether the caller has left a body whose length was declared, and whose work is so done.
func (r *recorder) isAbandonedDownload() bool {
	return r.reason == sizeExceeded && r.length >= 0 && r.isLost
}

// record records a response that was held, and sends the one that retries get.
func (r *recorder) record() {
	ctx, cancel := context.WithTimeout(context.Background(), r.x.RecordTimeout)
	defer cancel()
	done := r.x.revealCookies(ctx, r.x.keep(r.disposition(), r.envelope(), r.upload.digest()))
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

func (r *recorder) leave(disposition Disposition, cause string) {
	header := r.header.Clone()
	r.x.leave(r.header, disposition, cause)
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
		// A trailer that is set before the status is among the headers, under a name with a colon.
		isStored := r.x.storesHeader(name) && !inherited && httpguts.ValidHeaderFieldName(name)
		return name == "content-type" || isWebCall && slices.Contains(webHeaders, name) || isStored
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
