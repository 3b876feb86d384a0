package holdfast

import (
	"context"
	"crypto/sha256"
	"fmt"
	"net/http"
	"sync"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

// shadow finds the would-be verdict of a request at [StageObserve], in the background. It uses a key of its own, so
// nothing from this stage is replayed once the endpoint is protected.
type shadow struct {
	x      *exchange
	ending chan observation

	mu      sync.Mutex
	copying bool
	body    []byte
}

// observation is the head of an observed response. After a panic it is the zero value.
type observation struct {
	response *pb.Envelope
	header   http.Header
	upload   uploadState
}

func (x *exchange) newShadow() *shadow {
	s := &shadow{x: x, ending: make(chan observation, 1), copying: x.m.observed.take()}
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

func (s *shadow) run(handler func() observation) {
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
	if refusal := x.describe(fmt.Sprintf("observed.%x", sha256.Sum256([]byte(x.key))), s.body); refusal != nil {
		x.refuse(refusal)
		return
	}
	x.call.wait, x.call.retention = 0, 0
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
	// No caller waits for the key, so an operator need not look at it.
	grant.isQuiet.Store(true)
	renewal := renew(grant, s.x.WorkLimit)
	defer renewal.stop()
	var seen observation
	select {
	case seen = <-s.ending:
	case <-time.After(s.x.WorkLimit):
		return "died", nil
	}
	var facts *pb.EndRequest
	if seen.response == nil {
		facts = s.x.factsOfPanic(s.x.failure(0))
	} else {
		facts = s.x.factsOf(seen.response, seen.header)
	}
	facts.Response.Body, facts.Unavailable = nil, sizeExceeded
	seen.upload.addTo(facts, ByOutcome)
	renewal.stopAndWait()
	done := grant.end(facts)
	if seen.response == nil && done.verdict == Unknown {
		return "died", nil
	}
	return done.verdict, done.err
}
