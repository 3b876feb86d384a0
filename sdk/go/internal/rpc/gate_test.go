package rpc

import (
	"encoding/json"
	"net"
	"os"
	"testing"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
)

func TestTheGateDecidesAsInTheVectors(t *testing.T) {
	var vectors struct {
		Cases []struct {
			IsOverload   bool `json:"is_overload"`
			IsHeard      bool `json:"is_heard"`
			HasWaited    bool `json:"has_waited"`
			Addresses    int
			Inquiries    [][2]string
			Answer, Step string
		}
	}
	check.OK(t, json.Unmarshal(check.Must(os.ReadFile("../../../conformance/vectors/gate.json")), &vectors))
	findings := map[string]finding{
		"refused": foundRefused, "silent": foundSilent, "unhealthy": foundUnhealthy, "unknown": foundUnknown, "healthy": foundHealthy,
	}
	answers := map[string]peekAnswer{
		"missing": answerMissing, "in_use": answerInUse, "unused": answerUnused, "unavailable": answerUnavailable,
		"unused_on_healthy": answerUnusedOnHealthy, "unused_on_unhealthy": answerUnusedOnUnhealthy,
	}
	steps := map[step]string{stepAsk: "ask", stepLook: "look", stepWait: "wait", stepOpen: "open", stepClose: "close"}
	check.Equal(t, len(vectors.Cases) > 0, true)
	for _, v := range vectors.Cases {
		f := facts{isOverload: v.IsOverload, isHeard: v.IsHeard, answer: answers[v.Answer], addresses: v.Addresses, hasWaited: v.HasWaited}
		for _, each := range v.Inquiries {
			f.inquiries = append(f.inquiries, inquiry{findings[each[0]], answers[each[1]]})
		}
		check.Equal(t, []any{v, steps[decide(f)]}, []any{v, v.Step})
	}
}

func TestIfNothingListensOnlyAnAnswerOnAnOpenConnectionKeepsTheGateClosed(t *testing.T) {
	t.Parallel()
	// Nothing listens at the port of a connection, and no other test can take it.
	listener := check.Must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	conn := check.Must(net.Dial("tcp", listener.Addr().String()))
	defer conn.Close()
	for _, hasEnded := range []bool{true, false} {
		c := check.Must(New(Config{Nodes: []string{conn.LocalAddr().String()}, Attempts: 1, SendTimeout: 3 * time.Second, Timeout: 3 * time.Second}))
		defer c.Close()
		c.mu.Lock()
		s := c.newSessionAt(c.view.nodes[0])
		c.mu.Unlock()
		check.Receive(t, s.ctx.Done())
		failure := &Failure{Code: "connection-lost", failingSince: time.Now()}
		if hasEnded {
			s.heard() // A caller wakes up to its response only now.
		} else {
			s.onHeard(time.Now()) // A proxy that drains passes a call.
		}
		isOpen, _ := c.Gate(&pb.ReserveRequest{}, failure)
		check.Equal(t, isOpen, hasEnded)
	}
}
