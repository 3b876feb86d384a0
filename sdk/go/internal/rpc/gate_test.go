package rpc

import (
	"net"
	"testing"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
)

func TestIfNothingListensOnlyAnAnswerOnAnOpenConnectionKeepsTheGateClosed(t *testing.T) {
	t.Parallel()
	// Nothing listens at the port of a connection, and no other test can take it.
	listener := check.Must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	conn := check.Must(net.Dial("tcp", listener.Addr().String()))
	defer conn.Close()
	for hasEnded, want := range map[bool]Permission{true: Open, false: Closed} {
		c := check.Must(New(Config{Nodes: []string{conn.LocalAddr().String()}, Attempts: 1, SendTimeout: 3 * time.Second, Timeout: 3 * time.Second}))
		defer c.Close()
		c.mu.Lock()
		c.view.peek = hasPeek
		s := c.newSessionAt(c.view.nodes[0])
		c.mu.Unlock()
		check.Receive(t, s.ctx.Done())
		failure := &Failure{Code: "connection-lost", failingSince: time.Now()}
		if hasEnded {
			s.heard() // A caller wakes up to its response only now.
		} else {
			s.onHeard(time.Now()) // A proxy that drains passes a call.
		}
		permission, _ := c.Gate(&pb.ReserveRequest{}, failure)
		check.Equal(t, permission, want)
	}
}
