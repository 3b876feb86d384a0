package rpc

import (
	"context"
	"testing"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
)

var timedOut = connectionFailure("deadline-passed", "")

func TestLeavingASilentRegionNeedsNoBudget(t *testing.T) {
	c := twoRegions(t)
	failure := c.resend(t.Context(), route{}, func(_ context.Context, to target) *Failure {
		for c.Budget.Spend() {
		}
		if to.node.far {
			return nil
		}
		return timedOut
	})
	check.Equal(t, failure == nil, true)
}

func TestLeavingANodeThatWorksTakesFromTheBudget(t *testing.T) {
	for _, otherResult := range []*Failure{nil, {Code: "overloaded"}} {
		// Time refills the budget, so a slow run may need several tries.
		check.Eventually(t, func() bool {
			c, sends := twoRegions(t), 0
			c.resend(t.Context(), route{}, func(_ context.Context, to target) *Failure {
				sends++
				for c.Budget.Spend() {
				}
				inTurn(t, c, route{slot: new(uint64(0)), busy: to.node}, otherResult)
				to.session.received.Add(1) // The scripted answer did not pass the session, which counts a real one.
				return timedOut
			})
			return sends == 1
		})
	}
}

func TestATopologyDoesNotReturnAPartitionToANodeThatFailsCalls(t *testing.T) {
	for _, failure := range []*Failure{timedOut, {Code: "outcome-indefinite", Retryable: true, RetryAfter: time.Hour}} {
		c := twoRegions(t)
		hung := c.pick(route{}, nil).node
		leaderAfterTopology := func() uint64 {
			c.mu.Lock()
			defer c.mu.Unlock()
			c.view.applyEpoch(&pb.Epoch{Leader: 2}, false)
			nodes := []*pb.TopologyNode{{NodeId: 1, Address: hung.address}}
			c.view.applyTopology(&pb.TopologyResponse{Partitions: 1, Leaders: []uint64{1}, Nodes: nodes}, false, false)
			return c.view.partitions[0].leader
		}
		onKey := route{slot: new(uint64(0)), busy: hung}
		check.Equal(t, leaderAfterTopology(), 1)
		inTurn(t, c, onKey, failure, nil)
		inTurn(t, c, route{busy: hung}, nil)
		check.Equal(t, leaderAfterTopology(), 2)
		inTurn(t, c, onKey, nil)
		check.Equal(t, leaderAfterTopology(), 1)
	}
}
