package holdfast

import (
	"bufio"
	"cmp"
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
	relaying                      // The response is passed on as it comes. Its ending is reported when the handler returns.
	passing                       // The ending was reported, and the rest is passed on.
	replaced                      // Another attempt was recorded first, and its response was sent.
	closed                        // The handler has ended. A framework may still write an error page.
)

// recorder holds a response back until its outcome is recorded, unless it is a stream or too long.
type recorder struct {
	wrapper
	x         *exchange
	execution *Execution
	upload    *upload
	outer     http.Header // What outer middleware has set.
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
	arrived uploadState // As it was when the status was written.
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
	return &recorder{
		wrapper: w, x: x, execution: execution, upload: upload,
		outer: w.Header(), live: w.Header().Clone(), outerBefore: w.outerProgress(),
	}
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
		r.relay(sizeExceeded)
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
	if r.length < 0 && !r.isGivenUp() && r.execution.renewal.left() > 0 {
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
		r.x.ended(r.live, r.endWithoutResponse(&pb.EndRequest{}))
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
	switch r.begin(http.StatusOK); {
	case r.state == relaying:
		r.endRelay(!r.isCancelled && !r.isLost && r.written >= r.length && !(r.hasError && r.status < 400))
	case r.state != holding:
	case r.isShort():
		r.x.ended(r.header, r.end(factsOfBreak()))
		r.send(passing)
	default:
		r.record(r.facts(""))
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
	case r.state == relaying && r.isAbandonedDownload():
		r.endRelay(false)
		r.x.report("failed-late", nil)
	case r.state == relaying:
		r.x.died(http.Header{}, r.end(factsOfBreak()))
	case r.state == holding:
		var response *pb.Envelope
		if r.status == 0 {
			response = r.x.failure(0)
		}
		r.x.died(r.ResponseWriter.Header(), r.endWithoutResponse(r.x.factsOfPanic(response)))
		if needsStatus {
			r.ResponseWriter.WriteHeader(http.StatusInternalServerError)
		}
	default:
		r.x.report("failed-late", nil)
	}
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
	facts := r.x.factsOf(&pb.Envelope{Status: http.StatusOK}, nil)
	switch {
	case status >= http.StatusBadRequest:
		facts = r.x.factsOf(r.x.failure(status), header)
	case !r.isGivenUp():
		facts = r.x.factsOf(r.x.failure(0), nil)
		facts.Exception = "error" // The framework does not show the error itself.
		// OnFailure vouches only for the statuses that a handler chooses.
		if r.x.OnFailure == Release {
			facts.OnFailure = pb.OnFailure_ON_FAILURE_UNSPECIFIED
		}
	}
	r.x.ended(header, r.endWithoutResponse(facts))
}

// endWithoutResponse is for a handler whose own response is not sent. It may have lacked a part of its request, or have
// been cancelled.
func (r *recorder) endWithoutResponse(facts *pb.EndRequest) completion {
	if r.arrived = r.upload.state(); r.isCancelled && r.arrived == uploadIntact {
		facts.Interruption = pb.Interruption_INTERRUPTION_TIMEOUT
	}
	return r.end(facts)
}

func (r *recorder) end(facts *pb.EndRequest) completion {
	r.arrived.addTo(facts, r.execution.Disposition())
	return r.x.end(facts, r.upload.digest())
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
	r.status, r.header, r.arrived = status, header, r.upload.state()
}

func (r *recorder) onSilence() {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case r.state != holding || r.isShort():
	case r.length >= 0 || !r.allowsBody():
		r.record(r.facts(""))
	default:
		r.stream()
	}
}

func (r *recorder) stream() { r.relay(streaming) }

// relay passes the response on as it comes. A success is reported only at its end, because the handler may send its head
// before it has done its work. The head of any other response says what the store has decided.
func (r *recorder) relay(reason string) {
	if r.status/100 != 2 || r.isGivenUp() {
		r.record(r.facts(reason))
		return
	}
	if reason == sizeExceeded {
		r.hash = sha256.New()
		r.hash.Write(r.body)
	}
	r.reason, r.written = reason, int64(len(r.body))
	r.x.mark(r.header, Executed, completion{unavailable: reason})
	// Sending the head replaces the headers of the outer writer.
	r.outer = r.outer.Clone()
	r.send(relaying)
}

// endRelay ends the execution of a response that was passed on. isWhole says whether the handler has ended its body.
func (r *recorder) endRelay(isWhole bool) {
	facts := r.facts(r.reason)
	if isWhole && r.hash != nil {
		facts.BodySha256 = r.hash.Sum(nil)
	} else if !isWhole && !r.isAbandonedDownload() {
		facts = factsOfBreak()
	}
	r.x.ended(http.Header{}, r.end(facts))
}

// isAbandonedDownload reports whether the caller has left a body whose length was declared, and whose work is so done.
func (r *recorder) isAbandonedDownload() bool {
	return r.reason == sizeExceeded && r.length >= 0 && r.isLost
}

// record reports a response whose head is still held, and sends the one that retries get.
func (r *recorder) record(facts *pb.EndRequest) {
	done := r.end(facts)
	if result := done.result(Response{}); result.Verdict == Replayed {
		r.state = replaced
		r.x.replayed(result.Header, done.first)
		r.x.replayCookies(r.ResponseWriter.Header(), done.first.Envelope)
		result.ServeHTTP(r.ResponseWriter, nil)
		return
	}
	r.x.ended(r.header, done)
	r.send(passing)
}

// facts describes the response. unavailable says why the recorder lacks its body, or is empty.
func (r *recorder) facts(unavailable string) *pb.EndRequest {
	envelope := r.envelope()
	if unavailable == "" {
		envelope.Body = r.body
	}
	if unavailable == "" && !r.x.isPartial() {
		r.x.checkStoredHeaders(r.header, r.outer)
		envelope.Headers = append(envelope.Headers, r.x.storedCookies(r.header, r.outer)...)
	}
	header := r.header
	// Outer middleware may set this before it compresses what the handler writes.
	if r.isInherited("Content-Encoding") {
		header = header.Clone()
		header.Del("Content-Encoding")
	}
	facts := r.x.factsOf(envelope, header)
	if unavailable == "" && r.x.isPartial() {
		digest := sha256.Sum256(r.body)
		unavailable, facts.BodySha256 = sizeExceeded, digest[:]
	}
	facts.Unavailable = cmp.Or(unavailable, facts.Unavailable)
	return facts
}

// envelope has status and headers. It omits those that outer middleware had set, such as those of CORS: that sets them
// again for each retry.
func (r *recorder) envelope() *pb.Envelope {
	isWebCall := isWebCall(r.header)
	return Response{Status: r.status, Header: r.header}.encode(func(name string) bool {
		// A trailer that is set before the status is among the headers, under a name with a colon.
		isStored := r.x.storesHeader(name) && !r.isInherited(name) && httpguts.ValidHeaderFieldName(name)
		return name == "content-type" || isWebCall && slices.Contains(webHeaders, name) || isStored
	})
}

func (r *recorder) isInherited(name string) bool {
	return len(r.outer.Values(name)) > 0 && slices.Equal(r.outer.Values(name), r.header.Values(name))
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

// isGivenUp reports whether the handler has stated that its response is not to be stored.
func (r *recorder) isGivenUp() bool {
	disposition := r.execution.Disposition()
	return disposition == Release || disposition == Lapse
}

func (r *recorder) isShort() bool { return int64(len(r.body)) < r.length }

func (r *recorder) allowsBody() bool {
	return r.status >= 200 && r.status != http.StatusNoContent && r.status != http.StatusNotModified
}
