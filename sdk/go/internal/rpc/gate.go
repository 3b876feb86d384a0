package rpc

import (
	"context"
	"slices"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/retry"
)

// Permission says whether a request whose Reserve has failed may run without protection.
type Permission int

const (
	Undecided Permission = iota // The nodes cannot be asked, so the failure of the Reserve decides.
	Open
	Closed
)

// peekSupport is what the last topology has shown.
type peekSupport int

const (
	noTopology peekSupport = iota
	lacksPeek
	hasPeek
)

// evidence is what one address contributes. Of several, the greatest counts.
type evidence int

const (
	noListener evidence = iota // The system refuses every connection, as when the process of a node is dead.
	silence                    // Nothing has come from a node.
	absent                     // A node knows of no attempt that may have been executed, or cannot read its replica and so cannot replay either.
	oldNode                    // A node does not know the question.
	blocks                     // A node may have the response.
)

func (e evidence) isSilence() bool { return e == noListener || e == silence }

// word is what a node has said to a question, or what all have said together.
type word struct {
	evidence evidence
	isFinal  bool                // No other node can know better.
	unused   *pb.Unused          // Set if the node has said so.
	outcome  *pb.ReserveResponse // Set if the key is completed.
}

// Gate decides on the request of a Reserve that has failed with a context from [FailingOpen]. For a completed key it
// also returns the outcome.
//
// A failed call proves nothing about the store: a proxy may have reloaded, or this process may lack files. Were that
// taken for an outage, completed keys would run again without a flag. So the gate opens only if a node says that the key
// is unused, or if no node can be heard. docs/internals/client-rules.md has the rules.
func (c *Cluster) Gate(reserve *pb.ReserveRequest, failure *Failure) (Permission, *pb.ReserveResponse) {
	switch said := c.inquire(reserve, failure); {
	case said.evidence == blocks:
		return Closed, said.outcome
	case said.evidence == oldNode:
		return Undecided, nil
	default:
		return Open, nil
	}
}

func (c *Cluster) inquire(reserve *pb.ReserveRequest, failure *Failure) word {
	support, heard := c.heardSince(failure.failingSince)
	if support == lacksPeek {
		return word{evidence: oldNode}
	}
	isOnlyBusy := failure.isOverload()
	if support == hasPeek && heard != nil {
		said := c.peek(c.ctx, heard, reserve, failure.isOverload())
		if said.isFinal || said.evidence == oldNode {
			return said
		}
		// A leader that cannot commit also refuses Reserves as overloaded, because they pile up.
		isOnlyBusy = isOnlyBusy && (said.unused == nil || said.unused.Healthy)
	}
	// The handshakes of a look would add to the load.
	if !isOnlyBusy {
		said := c.inquireEverywhere(reserve)
		support, heard = c.heardSince(failure.failingSince)
		if said.evidence == silence && heard == nil {
			if !c.awaitLongSilence() {
				return word{evidence: blocks}
			}
			if support, heard = c.heardSince(failure.failingSince); support == hasPeek && heard != nil {
				if said := c.peek(c.ctx, heard, reserve, failure.isOverload()); said.isFinal {
					return said
				}
			}
		}
		if !said.evidence.isSilence() || heard == nil {
			return said
		}
	}
	// Without a topology, the store may be the fake of an application's test.
	if support != hasPeek {
		return word{evidence: oldNode}
	}
	return word{evidence: blocks}
}

func (c *Cluster) heardSince(since time.Time) (peekSupport, *node) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.view.peek, c.view.lastHeard(since)
}

// awaitLongSilence waits until the time limit of a send has passed since any node was last heard. A proxy at its limit
// refuses a look in a moment, and still passes other calls. The result is false if the client was closed.
func (c *Cluster) awaitLongSilence() bool {
	var pause time.Duration
	c.mu.Lock()
	for _, n := range c.view.callable() {
		pause = max(pause, time.Until(n.heardAt.Add(c.sendLimit())))
	}
	c.mu.Unlock()
	return retry.Sleep(c.ctx, pause)
}

// inquireEverywhere looks at all addresses, and asks the nodes that answer there.
func (c *Cluster) inquireEverywhere(reserve *pb.ReserveRequest) (all word) {
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	c.mu.Lock()
	nodes := c.view.callable()
	c.mu.Unlock()
	words := make(chan word, len(nodes))
	for _, n := range nodes {
		go func() {
			var said word
			found := c.findingAt(ctx, n)
			if found == foundHealthy || found == foundUnhealthy {
				said = c.peek(ctx, n, reserve, false)
			}
			said.evidence = weigh(found, said)
			words <- said
		}()
	}
	for range nodes {
		said := <-words
		if said.isFinal {
			return said
		}
		all.evidence = max(all.evidence, said.evidence)
	}
	return all
}

// peek sends one question. In an overload it waits among the new calls. Otherwise it goes first: those may all hang.
func (c *Cluster) peek(ctx context.Context, n *node, reserve *pb.ReserveRequest, isOverload bool) word {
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
	if failure != nil {
		return wordOfFailure(failure)
	}
	return wordOf(answer.GetPeek())
}

func wordOf(response *pb.PeekResponse) word {
	said := word{evidence: blocks, isFinal: true}
	switch outcome := response.GetOutcome().(type) {
	case *pb.PeekResponse_Replay:
		said.outcome = &pb.ReserveResponse{Outcome: &pb.ReserveResponse_Replay{Replay: outcome.Replay}, Epoch: response.Epoch}
	case *pb.PeekResponse_Mismatch:
		said.outcome = &pb.ReserveResponse{Outcome: &pb.ReserveResponse_Mismatch{Mismatch: outcome.Mismatch}, Epoch: response.Epoch}
	case *pb.PeekResponse_OtherCaller:
		said.outcome = &pb.ReserveResponse{Outcome: &pb.ReserveResponse_OtherCaller{OtherCaller: outcome.OtherCaller}, Epoch: response.Epoch}
	case *pb.PeekResponse_Unused:
		said = word{evidence: absent, isFinal: outcome.Unused.Confirmed, unused: outcome.Unused}
	}
	return said
}

func wordOfFailure(failure *Failure) word {
	switch {
	case !failure.isFromNode || !failure.Definite:
		return word{evidence: blocks}
	case slices.Contains([]string{"path-unknown", "input-invalid", "body-invalid"}, failure.Code):
		return word{evidence: oldNode}
	case failure.Retryable && !failure.isOverload() && !failure.isRefusal():
		return word{evidence: absent}
	default:
		return word{evidence: blocks}
	}
}

// weigh ignores the word of a node that is cut off where a healthy one answers too, as behind a balancer.
func weigh(found finding, said word) evidence {
	switch {
	case found == foundRefused:
		return noListener
	case found == foundSilent:
		return silence
	case found == foundOld || said.evidence == oldNode:
		return oldNode
	case said.isFinal || found == foundUnhealthy || found == foundHealthy && said.unused.GetHealthy():
		return said.evidence
	default:
		return blocks
	}
}
