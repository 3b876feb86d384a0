package holdfast

import (
	"context"
	"crypto/sha256"
	"fmt"
	"net/http"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/memory"
)

// shadow finds the would-be verdict of a request at [StageObserve], in the background. It uses a key of its own, so
// nothing from this stage is replayed once the endpoint is protected.
type shadow struct {
	x      *exchange
	ending chan Disposition

	mu      sync.Mutex
	copying bool
	body    []byte
}

func (x *exchange) newShadow() *shadow {
	s := &shadow{x: x, ending: make(chan Disposition, 1), copying: x.m.observed.take()}
	if !s.copying {
		x.report("unseen", nil)
	}
	return s
}

func (s *shadow) receive(chunk []byte, last bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.copying {
		return
	}
	room := s.x.MaxRequestBytes + 1 - len(s.body)
	if s.body = append(s.body, chunk[:min(len(chunk), room)]...); last || len(chunk) >= room {
		s.copying = false
		s.x.m.client.tasks.start(s.observe)
	}
}

// run calls the handler, which returns the disposition of its response.
func (s *shadow) run(handler func() Disposition) {
	defer func() {
		close(s.ending)
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.copying {
			s.copying = false
			s.x.m.observed.free()
			s.x.report("unseen", nil)
		}
	}()
	s.ending <- handler()
}

func (s *shadow) observe() {
	x := s.x
	defer x.m.observed.free()
	if refusal := x.describe(s.body); refusal != nil {
		x.refuse(refusal)
		return
	}
	x.call.key, x.call.wait, x.call.retention = fmt.Sprintf("observed.%x", sha256.Sum256([]byte(x.key))), 0, 0
	x.call.repeatable = true
	switch d := x.m.client.reserve(context.Background(), x.call); {
	case d.err != nil && refusalOf(d.err).Code == CodeOtherCaller:
		x.refuse(keyReused())
	case d.err != nil:
		x.refuse(d.err)
	case d.replay != nil:
		x.replayed(http.Header{}, d.replay)
	default:
		x.report(s.follow(d.grant))
	}
}

// follow holds the grant while the handler runs, and ends it as protection would.
func (s *shadow) follow(grant *Grant) (Verdict, error) {
	defer renew(grant, s.x.WorkLimit).stop()
	var disposition Disposition
	select {
	case disposition = <-s.ending:
	case <-time.After(s.x.WorkLimit):
	}
	switch disposition {
	case Store, storeFailure:
		if err := grant.complete(context.Background(), encodeOutcome(http.StatusOK, sizeExceeded, "")).err; err != nil {
			return Unrecorded, err
		}
		return Executed, nil
	case Release, lapseNow, storeForCaller:
		return Released, grant.Release(context.Background())
	case Lapse, holdNow:
		return Unknown, nil
	default:
		return "died", nil
	}
}

// observedWriter passes a response on as it comes, and judges it as a recorder would.
type observedWriter struct {
	statusWriter
	x      *exchange
	judged judgement
	body   []byte // A copy, only while the judgement needs it.
	share  memory.Share
}

func newObservedWriter(x *exchange, upload *upload, outer wrapper) *observedWriter {
	w, before := &observedWriter{wrapper: outer, x: x}, outer.Header().Clone()
	w.beforeHeader = func() { w.judged = x.judge(w.status, w.Header(), before, upload) }
	return w
}

func (w *observedWriter) Write(p []byte) (int, error) {
	switch w.begin(http.StatusOK); {
	case w.judged.unreadWebType == "":
	case len(w.body)+len(p) <= w.x.maxResponseBytes() && w.x.m.responses.Take(&w.share, len(p)):
		w.body = append(w.body, p...)
	default:
		w.judged.unreadWebType, w.body = "", nil
		w.x.m.responses.Free(&w.share)
	}
	return w.statusWriter.Write(p)
}

func (w *observedWriter) disposition() Disposition {
	w.begin(http.StatusOK)
	return w.x.judgeBody(w.judged, w.body).disposition
}
