package rpc

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
)

// full returns places of which no new call gets one: the node takes one such call, or the usual seven.
func full(isBehind bool) *places {
	var p places
	if p.open(8); isBehind {
		p.record(&pb.SessionResponse{MaxInFlight: 1}, time.Now())
	}
	for p.takeAtOnce(newCall) {
	}
	return &p
}

func usualPatience(isNewRequest bool) patience {
	return patience{3 * time.Second, time.Now().Add(15 * time.Second), 1500 * time.Millisecond, isNewRequest}
}

func TestAWaitEndsAsAnOverloadUnlessTheNodeIsSilent(t *testing.T) {
	for _, each := range []struct {
		isNewRequest, isBehind bool
		answersFor, ends       time.Duration
		code                   string
	}{
		{false, true, time.Minute, 13500 * time.Millisecond, "overloaded"},
		{true, false, time.Minute, 3 * time.Second, "overloaded"},
		{true, true, time.Minute, 500 * time.Millisecond, "overloaded"},
		{true, true, 0, 3 * time.Second, "deadline-passed"},
		{false, false, 4900 * time.Millisecond, 7900 * time.Millisecond, "deadline-passed"},
	} {
		synctest.Test(t, func(t *testing.T) {
			p, began := full(each.isBehind), time.Now()
			for at := 70 * time.Millisecond; at <= each.answersFor; at += 70 * time.Millisecond {
				answer := func() { p.record(&pb.SessionResponse{Answers: []*pb.SessionAnswer{{}}}, time.Now()) }
				defer time.AfterFunc(at, answer).Stop()
			}
			failure := p.await(t.Context(), newCall, usualPatience(each.isNewRequest))
			check.Equal(t, time.Since(began), each.ends)
			check.Equal(t, failure.Code, each.code)
			check.Equal(t, failure.Definite, true)
		})
	}
}

func TestCompletionsPassALoweredLimitAndNewCallsStartInOrderWhenItRises(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, started := full(true), make(chan int, 4)
		leaving, leave := context.WithCancel(t.Context())
		for number, ctx := range []context.Context{leaving, t.Context(), t.Context(), t.Context()} {
			go func() {
				if p.await(ctx, newCall, usualPatience(false)) == nil {
					started <- number
				}
			}()
			synctest.Wait()
		}
		check.Equal(t, p.takeAtOnce(ofGrant), true)
		leave()
		synctest.Wait()
		p.free(newCall)
		check.Equal(t, <-started, 1)
		p.record(&pb.SessionResponse{MaxInFlight: 2}, time.Now())
		check.Equal(t, <-started, 2)
		synctest.Wait()
		check.Equal(t, len(started), 0)
	})
}

func TestWaitingReservesAndNewCallsLeavePlacesForCompletions(t *testing.T) {
	var p places
	p.open(8)
	for _, each := range []struct {
		kind  kind
		taken int
	}{{waitsForAttempt, 6}, {newCall, 1}, {ofGrant, 1}} {
		for p.takeAtOnce(each.kind) {
		}
		check.Equal(t, p.taken[each.kind], each.taken)
	}
}
