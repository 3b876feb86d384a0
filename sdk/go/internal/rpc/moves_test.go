package rpc

import (
	"context"
	"encoding/json"
	"maps"
	"os"
	"slices"
	"testing"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/internal/retry"
)

func TestSharedCasesOfLateSends(t *testing.T) {
	var cases []struct {
		Name                             string
		Silent, Suspect, Responds, Picks []int
		Leader, To                       *int
		Changed, Reserve                 bool
	}
	check.OK(t, json.Unmarshal(check.Must(os.ReadFile("../../../conformance/moves.json")), &cases))
	for _, shared := range cases {
		t.Run(shared.Name, func(t *testing.T) {
			v := view{nodes: []*node{{id: 1}, {id: 2}, {id: 3}, {far: true}}, partitions: make([]partition, 1)}
			send := watchedSend{node: v.nodes[0], slot: new(uint64(0)), sent: time.Now(), mayLeaveRegion: !shared.Reserve}
			for _, i := range shared.Responds {
				v.nodes[i].askedAt = send.sent.Add(time.Second)
				v.answerQuestion(v.nodes[i], nil)
			}
			for _, i := range shared.Silent {
				v.nodes[i].askedAt = send.sent
			}
			for _, i := range shared.Suspect {
				v.suspect(v.nodes[i], send.sent)
			}
			if shared.Leader != nil {
				v.partitions[0].leader = v.nodes[*shared.Leader].id
			}
			if send.leader = v.partitions[0].leader; shared.Changed {
				send.leader = send.node.id
			}
			picks := map[int]bool{}
			for range 200 {
				picks[slices.Index(v.nodes, v.pick(route{slot: send.slot}, nil))] = true
			}
			check.Equal(t, slices.Sorted(maps.Keys(picks)), shared.Picks)
			var to *int
			if n := v.destination(send); n != nil {
				to = new(slices.Index(v.nodes, n))
			}
			check.Equal(t, to, shared.To)
		})
	}
}

func TestAMoveNeedsAnAttemptAndMakesItsCallIndefinite(t *testing.T) {
	for _, each := range []struct {
		attempts       int
		mayMove, moves bool
	}{{2, true, true}, {1, true, false}, {2, false, false}} {
		c := check.Must(New(Config{
			Nodes: []string{idleNode(t), idleNode(t)}, Attempts: each.attempts, SendTimeout: check.Patience, Timeout: check.Patience,
		}))
		defer c.Close()
		silent, other := c.view.nodes[0], c.view.nodes[1]
		failure := c.resend(t.Context(), route{mayMove: each.mayMove, busy: silent}, func(ctx context.Context, to target) *Failure {
			if to.node == other {
				return &Failure{Code: "moved", Definite: true}
			}
			c.mu.Lock()
			silent.askedAt, other.askedAt = time.Now(), time.Now().Add(time.Hour)
			other.nextQuestion = other.askedAt
			c.view.answerQuestion(other, nil)
			other.workedAt = other.answered
			c.mu.Unlock()
			for retry.Sleep(ctx, 2*minLate) && each.moves {
			}
			return &Failure{Code: "stayed", Definite: true}
		})
		check.Equal(t, []bool{failure.Code == "moved", failure.Definite}, []bool{each.moves, !each.moves})
		check.Equal(t, silent.isFailing, each.moves)
	}
}

func TestOnlyAnotherKnownNodeCanNameALeader(t *testing.T) {
	v := view{nodes: []*node{{id: 1, isFailing: true}, {}, {id: 2}}, partitions: []partition{{leader: 2}}}
	for i, leader := range []uint64{2, 2, 1} {
		v.answerQuestion(v.nodes[i], []uint64{1})
		check.Equal(t, v.partitions[0].leader, leader)
	}
}

func TestAStaleReleaseStartsAWithdrawalOnlyIfTheKeyIsInProgress(t *testing.T) {
	for state, name := range pb.KeyState_name {
		check.Equal(t, StartsWithdrawal(&pb.StaleToken{State: pb.KeyState(state)}), name == "KEY_STATE_HELD")
	}
}

func TestTheLastUnflaggedGrantShowsWhetherAnEndpointIsLocal(t *testing.T) {
	var known localEndpoints
	after := func(epoch uint64, flagged bool) bool {
		known.recordGrant(endpoint{"shop", "mail"}, &pb.Granted{Fencing: &pb.FencingToken{Epoch: epoch}, PossibleDuplicate: flagged})
		return known.has(endpoint{"shop", "mail"})
	}
	check.Equal(t, []bool{after(0, true), after(0, false), after(2, false)}, []bool{false, true, false})
}
