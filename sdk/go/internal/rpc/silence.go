package rpc

import (
	"slices"
	"time"
)

const (
	minLate, maxLate = 150 * time.Millisecond, time.Second
	// Longer than TCP takes to repeat one lost packet.
	minSilence     = 300 * time.Millisecond
	questionPeriod = 100 * time.Millisecond
	// Without it, a proxy that refuses the topology would get ten requests a second from each client.
	pauseAfterFailure = 2 * time.Second
)

// watcher tells a silent node from a slow one. Time is passed in.
//
// While a send is late, the client asks the nodes for the topology. A time limit on these questions would also expire
// if the client is paused, its network is down, or all nodes are distant or busy. So a node is silent only if another
// one has answered a question that was asked much later than its own.
type watcher struct {
	aboveMinLate time.Duration
	answered     time.Time // When the latest question that any node answered was asked.
}

// watchedSend is a send to a node of the client's region.
type watchedSend struct {
	node           *node
	tried          []*node
	slot           *uint64
	leader         uint64 // That of the partition when the send began.
	sent           time.Time
	mayLeaveRegion bool
}

func (w *watcher) lateAfter() time.Duration { return minLate + w.aboveMinLate }

// recordLatency takes nine steps up for one step down. They balance at twice the 90th percentile.
func (w *watcher) recordLatency(latency time.Duration) {
	step := -time.Millisecond
	if latency > w.lateAfter()/2 {
		step = 9 * time.Millisecond
	}
	w.aboveMinLate = min(max(w.aboveMinLate+step, 0), maxLate-minLate)
}

func (w *watcher) isSilent(n *node) bool {
	return !n.askedAt.IsZero() && min(w.answered.Sub(n.askedAt), w.answered.Sub(n.workedAt)) >= max(w.lateAfter(), minSilence)
}

// beginQuestions returns the nodes to ask now. Other regions are asked only if this one may turn out to be silent.
func (v *view) beginQuestions(now time.Time) (due []*node) {
	asksFar := v.lacksMajority(func(n *node) bool { return !n.askedAt.IsZero() && !now.Before(n.nextQuestion) })
	for _, n := range v.nodes {
		if n.standing == trusted && (asksFar || !n.far) && n.askedAt.IsZero() && !now.Before(n.nextQuestion) {
			due, n.askedAt, n.nextQuestion = append(due, n), now, now.Add(questionPeriod)
		}
	}
	return due
}

func (v *view) failQuestion(n *node, now time.Time) {
	if v.isSilent(n) {
		v.suspect(n, now)
	}
	n.askedAt, n.nextQuestion = time.Time{}, now.Add(pauseAfterFailure)
}

func (v *view) answerQuestion(n *node, leaders []uint64) {
	n.answered, n.askedAt = n.askedAt, time.Time{}
	if n.answered.After(v.answered) {
		v.answered = n.answered
	}
	// Behind an alias or a balancer, the client cannot tell whether a node names itself.
	if n.far || n.id == 0 {
		return
	}
	for i, named := range leaders[:min(len(leaders), len(v.partitions))] {
		// A node whose disk hangs names itself long after it was replaced.
		if named != 0 && named != n.id {
			v.partitions[i].leader = named
		}
	}
}

// destination returns the node to which a late send moves, or nil if it keeps waiting.
func (v *view) destination(send watchedSend) *node {
	leader := v.partitionOf(send.slot).leader
	for _, to := range v.nodes {
		helps := v.isSilent(send.node)
		if to.far {
			helps = send.mayLeaveRegion && v.lacksMajority(v.isSilent)
		} else if leader != 0 {
			helps = to.id == leader && (helps || send.leader != 0 && send.leader != leader)
		}
		isUntried := to != send.node && !slices.Contains(send.tried, to)
		if helps && isUntried && to.standing == trusted && !to.answered.Before(send.sent) && !v.isSilent(to) {
			return to
		}
	}
	return nil
}

// lacksMajority reports whether silent nodes leave the client's region without a majority.
func (v *view) lacksMajority(isSilent func(*node) bool) bool {
	var silent, suspects, others int
	for _, n := range v.nodes {
		switch {
		case n.far || n.standing == newNode:
		case isSilent(n):
			silent++
		case n.isSuspect():
			suspects++
		default:
			others++
		}
	}
	return silent > 0 && silent+suspects > others
}
