package rpc

import (
	"context"
	"testing"
	"time"

	"holdfast.invalid/holdfast/internal/check"
)

var overloaded = &Failure{Code: "overloaded", Definite: true, Retryable: true}

// twoRegions has two nodes in its own region and one in another.
func twoRegions(t *testing.T) *Cluster {
	c := check.Must(New(Config{
		Nodes: []string{idleNode(t), idleNode(t)}, OtherRegions: []string{idleNode(t)},
		Attempts: 3, SendTimeout: check.Patience, Timeout: check.Patience,
	}))
	t.Cleanup(func() { c.Close() })
	return c
}

// inTurn makes a call whose sends have these results, of which the last is repeated.
func inTurn(t *testing.T, c *Cluster, r route, results ...*Failure) (called []*node, failure *Failure) {
	failure = c.resend(t.Context(), r, func(_ context.Context, to target) *Failure {
		called = append(called, to.node)
		return results[min(len(called), len(results))-1]
	})
	return called, failure
}

func TestAnOverloadedCallReturnsToTheSameNode(t *testing.T) {
	c := twoRegions(t)
	called, _ := inTurn(t, c, route{}, overloaded)
	check.Equal(t, len(called), 3)
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, n := range called {
		check.Equal(t, n == called[0] && !n.far && !n.isSuspect(), true)
	}
}

func TestResendsThatFailStayInTheRegionAndReportTheOverload(t *testing.T) {
	called, failure := inTurn(t, twoRegions(t), route{}, overloaded, connectionFailure("connection-lost", ""))
	check.Equal(t, called[2].far, false)
	check.Equal(t, failure.Code, "overloaded")
	check.Equal(t, failure.Definite, false)
}

func TestANamedLeaderDoesNotCancelThePauseAfterAnOverload(t *testing.T) {
	forwarded := &Failure{Code: "overloaded", Definite: true, Retryable: true, RetryAfter: time.Hour, leader: 2}
	called, _ := inTurn(t, twoRegions(t), route{}, forwarded)
	check.Equal(t, len(called), 1)
}

func TestOverloadedReservesHaveABudgetAndLeaveThatOfCompletions(t *testing.T) {
	c := twoRegions(t)
	// Time refills the budget, so a slow run may need several tries.
	check.Eventually(t, func() bool {
		for c.overloadBudget.Spend() {
		}
		called, _ := inTurn(t, c, route{isReserve: true}, overloaded)
		return len(called) == 1
	})
	_, failure := inTurn(t, c, route{}, overloaded, overloaded, nil)
	check.Equal(t, failure == nil, true)
}

func TestTimeBehindOtherCallsIsAnOverloadUnlessTheNodeIsSilent(t *testing.T) {
	c, now := twoRegions(t), time.Now()
	sent := now.Add(-check.Patience)
	for _, each := range []struct {
		node                 node
		isBehind, isOverload bool
	}{
		{node{workedAt: now}, true, true},
		{node{workedAt: now, refusedAt: now}, false, true},
		{node{workedAt: now}, false, false},
		{node{workedAt: sent, refusedAt: sent}, false, false},
	} {
		timeout := connectionFailure("deadline-passed", "")
		timeout.isBehind = each.isBehind
		failure := c.attributeToLoad(timeout, &each.node, sent)
		check.Equal(t, failure.isOverload(), each.isOverload)
		check.Equal(t, failure.Definite, false)
	}
}

func TestAnOverloadedReserveIsNotResentWithTooLittleTimeToUseItsGrant(t *testing.T) {
	long := &Failure{Code: "overloaded", Definite: true, Retryable: true, RetryAfter: check.Patience * 3 / 4}
	called, _ := inTurn(t, twoRegions(t), route{isReserve: true}, long)
	check.Equal(t, len(called), 1)
}

func TestARefusedConnectionNeedsNoBudgetForTheNextNodeEvenIfThatIsSuspect(t *testing.T) {
	c := twoRegions(t)
	// The first call makes the nodes suspect.
	for range 100 {
		for c.Budget.Spend() {
		}
		called, _ := inTurn(t, c, route{}, connectionFailure("unreachable", "").withDefinite(true))
		check.Equal(t, len(called), 3)
	}
}
