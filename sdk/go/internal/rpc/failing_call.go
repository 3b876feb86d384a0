package rpc

import (
	"context"
	"slices"
	"time"
)

type failsOpenKey struct{}

// FailingOpen marks the context of a Reserve whose failure goes to [Cluster.Gate].
func FailingOpen(ctx context.Context) context.Context {
	return context.WithValue(ctx, failsOpenKey{}, true)
}

// failingCall follows a Reserve that fails open, so that the gate has its findings when the call ends. For other calls
// it is nil.
type failingCall struct {
	cluster *Cluster
	since   time.Time // When the call began to fail; zero until a send has failed.
}

// watch runs a send, and begins to look once the call is failing. sends counts those before this one.
func (f *failingCall) watch(to target, sends int, deadline time.Time, send func() *Failure) *Failure {
	if f == nil {
		return send()
	}
	c, sent := f.cluster, time.Now()
	c.mu.Lock()
	lateAfter := c.view.lateAfter()
	c.mu.Unlock()
	switch {
	case to.wait > 0:
		// It waits for another attempt, and is late on purpose.
		lateAfter += to.wait
	case f.since.IsZero():
		defer time.AfterFunc(lateAfter, func() { c.lookEarly(sends, deadline, time.Now()) }).Stop()
	default:
		c.lookEarly(sends, deadline, f.since)
	}
	failure := send()
	if failure != nil {
		f.failsSince(sent.Add(min(time.Since(sent), lateAfter)))
	}
	return failure
}

// record takes in a failed send. If a node has failed it, that node has been heard since the call began to fail.
func (f *failingCall) record(failure *Failure, sent time.Time) {
	if f != nil && (failure.isFromNode || failure.isOverload()) {
		f.failsSince(sent)
	}
}

func (f *failingCall) failsSince(t time.Time) {
	if f.since.IsZero() || t.Before(f.since) {
		f.since = t
	}
}

// lookEarly starts the looks whose findings a failing call may need.
func (c *Cluster) lookEarly(sends int, deadline, since time.Time) {
	// A call with resends left outlasts a short stall. Its looks would only add handshakes to the recovery.
	mayEndSoon := sends+1 >= c.config.Attempts || time.Until(deadline) <= 2*c.sendLimit() ||
		!c.Budget.Holds(int(c.openCalls.Load()))
	c.mu.Lock()
	defer c.mu.Unlock()
	// While any node is heard, the gate will ask that one, and needs no look.
	isHeard := func(n *node) bool { return n.heardAt.After(since) || time.Since(n.heardAt) < c.view.lateAfter()/2 }
	if !mayEndSoon || slices.ContainsFunc(c.view.callable(), isHeard) {
		return
	}
	for _, n := range c.view.callable() {
		// Handshakes would slow a busy node further, so one that has answered a look is left alone for a time limit.
		hasAnswered := n.lastLook.endedWithin(c.sendLimit()) && !n.lastLook.showsOutage(n.heardAt)
		if !hasAnswered {
			if n.runningLook != nil {
				n.runningLook.needsRenewal = true
			}
			c.startLook(n)
		}
	}
}
