package holdfast

import (
	"bytes"
	"cmp"
	"errors"
	"io"
	"net/http"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/memory"
)

// requestBody is the beginning of a request's body: up to one byte more than is compared.
type requestBody struct {
	bytes []byte
	share memory.Share

	mu      sync.Mutex
	ended   bool
	refusal *Refusal // Why bytes is incomplete.
}

// buffer reads the beginning, and leaves the whole body in r.
func (b *requestBody) buffer(x *exchange, w http.ResponseWriter, r *http.Request) {
	if r.Body == nil {
		r.Body = http.NoBody
	}
	// A deadline is set only to end a read, so that the server's own stays in force. An observed request goes on.
	interrupted, mayInterrupt := false, x.stage() != StageObserve || x.Key.isSigned()
	interrupt := func() {
		interrupted = mayInterrupt && http.NewResponseController(w).SetReadDeadline(time.Unix(1, 0)) == nil
	}
	b.share.Evict = func() { b.end(overloaded, interrupt) }
	defer time.AfterFunc(x.ReadTimeout, func() { b.end(requestTimeout(x.ReadTimeout), interrupt) }).Stop()

	var refusal *Refusal
	var err error
	limited := &io.LimitedReader{R: r.Body, N: int64(x.MaxRequestBytes) + 1}
	for err == nil && limited.N > 0 && refusal == nil && !b.hasEnded() {
		var n int
		b.bytes = withRoom(b.bytes, r.ContentLength)
		n, err = limited.Read(b.bytes[len(b.bytes):cap(b.bytes)])
		if b.bytes = b.bytes[:len(b.bytes)+n]; !x.m.requests.Take(&b.share, n) {
			refusal = overloaded
		}
	}
	x.m.requests.Keep(&b.share)
	b.end(cmp.Or(refusal, refusalOfRead(r, len(b.bytes), err)), func() {})
	if r.ContentLength < 0 && len(b.bytes) == 0 && err == io.EOF {
		x.warn("a request body of unknown length is empty: if it was read before the middleware, all such bodies count as the same")
	}
	if interrupted && r.ProtoMajor == 1 {
		w.Header().Set("Connection", "close")
	}
	if r.Body != http.NoBody {
		r.Body = &resumedBody{r.Body, b.bytes, err}
	}
}

// withRoom makes room for a further read. Append grows a large slice by a quarter, which would allocate five times the
// body. The announced length alone gets no memory, because a caller can announce what it never sends.
func withRoom(read []byte, announced int64) []byte {
	if len(read) < cap(read) {
		return read
	}
	room := max(int64(len(read)), bytes.MinRead)
	// The last byte of room is for the read that finds the end.
	if rest := announced - int64(len(read)); rest > 0 && rest <= 3*room {
		room = rest + 1
	}
	return append(make([]byte, 0, int64(len(read))+room), read...)
}

// end has an effect only the first time.
func (b *requestBody) end(refusal *Refusal, then func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.ended {
		b.ended, b.refusal = true, refusal
		then()
	}
}

func (b *requestBody) hasEnded() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.ended
}

func refusalOfRead(r *http.Request, read int, err error) *Refusal {
	// Middleware that decompresses a body may leave its length as it was.
	short := int64(read) < r.ContentLength && (read == 0 || r.Header.Get("Content-Encoding") == "")
	parsed := read == 0 && (len(r.PostForm) > 0 || r.MultipartForm != nil)
	switch tooLong, _ := errors.AsType[*http.MaxBytesError](err); {
	case err == io.EOF && (short || parsed), errors.Is(err, http.ErrBodyReadAfterClose):
		return bodyConsumed
	case err == nil || err == io.EOF:
		return nil
	case tooLong != nil:
		return refuse(unreadable.Code, "the request body is too long: send at most %d bytes", tooLong.Limit)
	default:
		return unreadable
	}
}

// resumedBody repeats what was read of a body, with the error that ended that, and goes on with the rest.
type resumedBody struct {
	io.ReadCloser
	buffered []byte
	err      error
}

func (b *resumedBody) Read(p []byte) (int, error) {
	if len(b.buffered) == 0 && b.err == nil {
		return b.ReadCloser.Read(p)
	}
	n := copy(p, b.buffered)
	if b.buffered = b.buffered[n:]; len(b.buffered) > 0 {
		return n, nil
	}
	return n, b.err
}

// bodySink gets a body as the application reads it, and nothing after the last chunk.
type bodySink func(chunk []byte, last bool)

func tee(r *http.Request, sink bodySink) {
	switch {
	case sink == nil:
	case r.Body == nil || r.Body == http.NoBody || r.ContentLength == 0:
		sink(nil, true)
	default:
		r.Body = &teeBody{r.Body, sink, r.ContentLength}
	}
}

type teeBody struct {
	io.ReadCloser
	sink bodySink
	left int64 // A JSON decoder stops before it sees io.EOF.
}

func (b *teeBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if b.sink != nil {
		b.left -= int64(n)
		last := err == io.EOF || b.left == 0
		if b.sink(p[:n], last); last || err != nil {
			b.sink = nil
		}
	}
	return n, err
}
