package rpc

import (
	"context"
	"slices"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/retry"
)

// Gate reports whether the request of a Reserve that has failed with a context from [FailingOpen] may run without
// protection. For a completed key it returns the outcome.
//
// A failed call proves nothing about the store: a proxy may have reloaded, or this process may lack files. Were that
// taken for an outage, completed keys would run again without a flag. This method gathers facts, and [decide] decides.
func (c *Cluster) Gate(reserve *pb.ReserveRequest, failure *Failure) (isOpen bool, completed *pb.ReserveResponse) {
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	c.mu.Lock()
	nodes := c.view.callable()
	c.mu.Unlock()
	f, ended := facts{isOverload: failure.isOverload(), addresses: len(nodes)}, make(chan endedInquiry, len(nodes))
	for {
		c.mu.Lock()
		heard := c.view.lastHeard(failure.failingSince)
		c.mu.Unlock()
		f.isHeard = heard != nil
		switch next := decide(f); next {
		case stepAsk:
			f.answer, completed = c.peek(ctx, heard, reserve, f.isOverload)
		case stepLook:
			if len(f.inquiries) == 0 {
				for _, n := range nodes {
					go func() { ended <- c.inquire(ctx, n, reserve) }()
				}
			}
			one := <-ended
			f.inquiries, completed = append(f.inquiries, one.inquiry), one.completed
		case stepWait:
			if f.hasWaited = c.awaitSilence(); !f.hasWaited {
				return false, nil
			}
		default:
			return next == stepOpen, completed
		}
	}
}

type endedInquiry struct {
	inquiry
	completed *pb.ReserveResponse
}

// inquire looks at an address, and asks the node that answers there.
func (c *Cluster) inquire(ctx context.Context, n *node, reserve *pb.ReserveRequest) (ended endedInquiry) {
	ended.inquiry = inquiry{c.findingAt(ctx, n), answerMissing}
	if ended.finding.hasNode() {
		ended.answer, ended.completed = c.peek(ctx, n, reserve, false)
	}
	return ended
}

// awaitSilence waits until the time limit of a send has passed since any node was heard. The result is false if the
// client was closed.
func (c *Cluster) awaitSilence() bool {
	var pause time.Duration
	c.mu.Lock()
	for _, n := range c.view.callable() {
		pause = max(pause, time.Until(n.heardAt.Add(c.sendLimit())))
	}
	c.mu.Unlock()
	return retry.Sleep(c.ctx, pause)
}

// peek sends one Peek. In an overload it waits among the new calls. Otherwise it goes first: those may all hang.
func (c *Cluster) peek(ctx context.Context, n *node, reserve *pb.ReserveRequest, isOverload bool) (peekAnswer, *pb.ReserveResponse) {
	c.mu.Lock()
	to := c.targetAt(n)
	// Nothing else would close the session of a node that has left the region.
	if !slices.Contains(c.view.nodes, n) {
		n.retire()
	}
	c.mu.Unlock()
	to.patience = &patience{limit: c.sendLimit(), deadline: time.Now().Add(c.sendLimit()), isNewRequest: isOverload}
	if to.kind = ofGrant; isOverload {
		to.kind = newCall
	}
	var answer *pb.SessionAnswer
	failure := c.sendOnce(ctx, to, c.sendLimit(), func(ctx context.Context, to target) (failure *Failure) {
		answer, failure = to.session.call(ctx, &pb.SessionCall{Call: &pb.SessionCall_Peek{Peek: reserve}}, to.kind)
		return failure
	})
	switch {
	case failure == nil:
		return answerOf(answer.GetPeek())
	case failure.isUnavailable():
		return answerUnavailable, nil
	default:
		return answerMissing, nil
	}
}

func answerOf(response *pb.PeekResponse) (peekAnswer, *pb.ReserveResponse) {
	completed := &pb.ReserveResponse{Epoch: response.GetEpoch()}
	switch unused := response.GetUnused(); {
	case unused.GetConfirmed():
		return answerUnused, nil
	case unused.GetHealthy():
		return answerUnusedOnHealthy, nil
	case unused != nil:
		return answerUnusedOnUnhealthy, nil
	case response.GetReplay() != nil:
		completed.Outcome = &pb.ReserveResponse_Replay{Replay: response.GetReplay()}
	case response.GetMismatch() != nil:
		completed.Outcome = &pb.ReserveResponse_Mismatch{Mismatch: response.GetMismatch()}
	case response.GetOtherCaller() != nil:
		completed.Outcome = &pb.ReserveResponse_OtherCaller{OtherCaller: response.GetOtherCaller()}
	default:
		return answerInUse, nil
	}
	return answerInUse, completed
}
