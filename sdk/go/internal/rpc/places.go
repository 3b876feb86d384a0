package rpc

import (
	"container/list"
	"context"
	"sync"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

// For how long a new request waits for a node that is behind. Requests keep arriving, so with a longer queue they would
// all run after their callers have left.
const shortQueue = 500 * time.Millisecond

// kind says which places a call may take. Earlier kinds go first.
type kind int

const (
	// Behind a storm of Reserves the leases of these calls would expire, and flag or hold keys whose requests have run.
	ofGrant kind = iota
	newCall
	// A Reserve that waits must leave a place for the completion that it waits for.
	waitsForAttempt
	kinds
)

func kindOf(call *pb.SessionCall, wait time.Duration) kind {
	switch {
	case endsGrant(call) || call.GetExtend() != nil || call.GetCheckpoint() != nil:
		return ofGrant
	case wait > 0:
		return waitsForAttempt
	default:
		return newCall
	}
}

func endsGrant(call *pb.SessionCall) bool {
	return call.GetEnd() != nil || call.GetComplete() != nil || call.GetRelease() != nil
}

// nodeLoad is what a node's own messages say about its load.
type nodeLoad struct {
	// The last call that it has decided or refused for its load. Its caller may have left.
	answeredID            uint64
	answeredAt, refusedAt time.Time
	takesFewer            bool // It has lowered its limit of new calls.
}

func (n nodeLoad) isBehind(since time.Time) bool { return n.takesFewer || !n.refusedAt.Before(since) }

// hasDelayed reports whether a send that has timed out was waiting behind other calls. A node whose disk hangs answers
// later replays, but no earlier call.
func (n nodeLoad) hasDelayed(id uint64, sent, now time.Time) bool {
	return now.Sub(n.answeredAt) < now.Sub(sent)/2 && (n.answeredID < id || n.isBehind(sent))
}

// patience says for how long a call waits for a place. docs/internals/client-rules.md has the rule.
type patience struct {
	limit        time.Duration // Of the send. It begins when the call has a place.
	deadline     time.Time
	leastLeft    time.Duration // With less time left, the grant of a Reserve would arrive after its caller has left.
	isNewRequest bool
}

// judge returns the failure of a call that has waited since began, or when to judge it again. Only silence is an outage:
// as one, a queue would move its calls to nodes that forward them to the same leader.
func (p patience) judge(began time.Time, node nodeLoad, now time.Time) (again time.Duration, failure *Failure) {
	waited, answered, longest := now.Sub(began), max(node.answeredAt.Sub(began), 0), p.deadline.Sub(began)
	silent := min(answered+p.limit, longest)
	// A resend may begin with less. It may fetch the grant of an earlier send, so it is still worth making.
	if longest > p.leastLeft {
		longest -= p.leastLeft
	}
	if p.isNewRequest {
		if longest = min(longest, p.limit); node.isBehind(began) {
			longest = min(longest, shortQueue)
		}
	}
	if isLoad := answered > 0 && longest <= min(waited, silent); isLoad || waited >= silent {
		failure = connectionFailure("deadline-passed", "the call got no place in "+waited.Round(time.Millisecond).String())
		if failure.Definite = true; isLoad {
			failure = failure.asOverload()
			failure.gotNoPlace = true
		}
		return 0, failure
	}
	// The node's next answer may show that it is behind.
	if again = min(silent-waited, shortQueue); longest > waited {
		again = min(again, longest-waited)
	}
	return again, nil
}

// places limits the calls in flight on a session to what its node takes.
type places struct {
	mu            sync.Mutex
	most, mostNew int
	taken         [kinds]int
	waiting       [kinds]list.List // Of channels, which are closed when their call has a place.
	node          nodeLoad
}

// open takes the limit from the node's first message.
func (p *places) open(most int) { p.most, p.mostNew = most, most-most/8 }

// takeAtOnce takes a place if one is free. No call waits for such a place, so none is overtaken.
func (p *places) takeAtOnce(k kind) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	isFree := p.isFree(k)
	if isFree {
		p.taken[k]++
	}
	return isFree
}

// await waits for a place. Its failures are definite.
func (p *places) await(ctx context.Context, k kind, patience patience) (failure *Failure) {
	began, given := time.Now(), make(chan struct{})
	p.mu.Lock()
	element := p.waiting[k].PushBack(given)
	p.startWaiting()
	p.mu.Unlock()
	for hasPlace := false; ; {
		var again time.Duration
		if again, failure = patience.judge(began, p.load(), time.Now()); failure == nil && ctx.Err() != nil {
			failure = failureOfContext(ctx).withDefinite(true)
		}
		if failure != nil {
			p.leave(k, element)
		}
		if failure != nil || hasPlace {
			return failure
		}
		select {
		case <-given:
			hasPlace = true
		case <-time.After(again):
		case <-ctx.Done():
		}
	}
}

// leave takes a call out of the queue, or frees the place that it has been given meanwhile.
func (p *places) leave(k kind, element *list.Element) {
	p.mu.Lock()
	defer p.mu.Unlock()
	select {
	case <-element.Value.(chan struct{}):
		p.taken[k]--
		p.startWaiting()
	default:
		p.waiting[k].Remove(element)
	}
}

func (p *places) free(k kind) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.taken[k]--
	p.startWaiting()
}

// record takes in a message of the node. It comes before the places of its answers are freed, so that they are given
// away under the new limit.
func (p *places) record(response *pb.SessionResponse, now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, answer := range response.Answers {
		// A node that cannot commit still answers a Peek, and must not look busy for that.
		if failure := answer.GetFailure(); failure == nil && answer.GetPeek() == nil || failure.GetCode() == "overloaded" {
			p.node.answeredID, p.node.answeredAt = answer.Id, now
			if failure != nil {
				p.node.refusedAt = now
			}
		}
	}
	if response.MaxInFlight > 0 {
		p.mostNew = int(min(response.MaxInFlight, maxCalls))
		p.node.takesFewer = p.mostNew < p.most-p.most/8
		p.startWaiting()
	}
}

func (p *places) load() nodeLoad {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.node
}

func (p *places) startWaiting() {
	for k := range kinds {
		for p.waiting[k].Len() > 0 && p.isFree(k) {
			p.taken[k]++
			close(p.waiting[k].Remove(p.waiting[k].Front()).(chan struct{}))
		}
	}
}

func (p *places) isFree(k kind) bool {
	others := p.taken[newCall] + p.taken[waitsForAttempt]
	ofKind := [kinds]int{ofGrant: p.most, newCall: p.mostNew, waitsForAttempt: p.most - p.most/4}[k]
	return p.taken[k] < ofKind && p.taken[ofGrant]+others < p.most && (k == ofGrant || others < p.most-p.most/8)
}
