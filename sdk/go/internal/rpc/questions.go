package rpc

import (
	"context"
	"slices"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/retry"
)

// How often a late send looks at the answers.
const checkPeriod = 50 * time.Millisecond

// sendWatched is sendOnce, but asks the nodes while the send is late. If another node can serve the call, it gives the
// send up with an indefinite failure that has movesTo.
func (c *Cluster) sendWatched(caller context.Context, r route, tried []*node, to target, send func(context.Context, target) *Failure) *Failure {
	c.mu.Lock()
	hasOther := slices.ContainsFunc(c.view.nodes, func(n *node) bool { return n != to.node && n.standing != newNode })
	leader, lateAfter := c.view.partitionOf(r.slot).leader, c.view.lateAfter()
	c.mu.Unlock()
	// A send that waits for another attempt is late on purpose. A move is a resend, so it needs an attempt.
	if !r.mayMove || r.ownRegion || to.wait > 0 || to.node.far || !hasOther || len(tried)+1 >= c.config.Attempts {
		return c.sendOnce(caller, to, c.config.SendTimeout+to.wait, send)
	}
	// The key of a Reserve may be local. Two regions would both grant it, and report a conflict.
	watched := watchedSend{node: to.node, tried: tried, slot: r.slot, leader: leader, sent: time.Now(), mayLeaveRegion: !r.isReserve}
	ctx, giveUp := context.WithCancelCause(caller)
	defer giveUp(nil)
	defer time.AfterFunc(lateAfter, func() {
		if destination := c.awaitDestination(ctx, watched); destination != nil {
			giveUp(&Failure{Code: "deadline-passed", Message: "no response in time", Retryable: true, movesTo: destination})
		}
	}).Stop()
	failure := c.sendOnce(ctx, to, c.config.SendTimeout, send)
	if failure == nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.view.recordLatency(time.Since(watched.sent))
	} else if ctx.Err() != nil && caller.Err() == nil {
		return failureOfContext(ctx)
	}
	return failure
}

func (c *Cluster) awaitDestination(ctx context.Context, send watchedSend) *node {
	for {
		if destination := c.checkLateSend(send); destination != nil || !retry.Sleep(ctx, checkPeriod) {
			return destination
		}
	}
}

func (c *Cluster) checkLateSend(send watchedSend) *node {
	c.mu.Lock()
	defer c.mu.Unlock()
	// A node that answers other calls is busy. Questions and copies would add to its load.
	if !send.node.wasSilent(send.sent, time.Now()) {
		return nil
	}
	for _, n := range c.view.beginQuestions(time.Now()) {
		go c.ask(c.targetAt(n))
	}
	destination := c.view.destination(send)
	if destination != nil {
		// Otherwise the next topology of a node whose disk hangs would draw the calls back to it.
		send.node.isFailing = true
	}
	return destination
}

func (c *Cluster) ask(to target) {
	var topology *pb.TopologyResponse
	failure := c.sendOnce(c.ctx, to, probeTimeout, func(ctx context.Context, to target) (failure *Failure) {
		// A NAT that restarts forgets the connections to all nodes. The late send that causes this question reaches its
		// own limit first, so its resend would take a forgotten connection to this node, and wait for a second limit.
		received := to.session.received.Load()
		defer time.AfterFunc(probeTimeout/2, func() { c.retireIfSilent(to, received) }).Stop()
		topology, failure = readTopology(ctx, to)
		return failure
	})
	c.mu.Lock()
	defer c.mu.Unlock()
	if failure != nil {
		c.view.failQuestion(to.node, time.Now())
	} else {
		c.view.answerQuestion(to.node, topology.Leaders)
	}
}
