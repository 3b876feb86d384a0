package rpc

import (
	"context"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
)

// idleNode opens sessions, and answers no call.
func idleNode(t *testing.T, options ...grpc.ServerOption) string {
	server := grpc.NewServer(append(options, grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		stream.SendMsg(&pb.SessionResponse{})
		<-stream.Context().Done()
		return nil
	}))...)
	listener := check.Must(net.Listen("tcp", "127.0.0.1:0"))
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return listener.Addr().String()
}

func TestLeavingASilentConnectionNeedsNoBudgetAlthoughItsNodeWorks(t *testing.T) {
	for _, connectionSilent := range []bool{true, false} {
		sent := time.Now()
		c := &Cluster{view: view{nodes: []*node{{}, {}}}}
		failure := &Failure{Code: "deadline-passed", Retryable: true, unresponsive: true, connectionSilent: connectionSilent}
		for _, n := range c.view.nodes {
			n.recordWork(sent.Add(time.Hour))
			_, isFree, _ := c.noteFailure(route{}, []*node{n}, failure, sent)
			check.Equal(t, isFree, connectionSilent)
		}
	}
}

func TestARefusedTokenThatIsReplacedIsNoOutage(t *testing.T) {
	refused := &Failure{Code: "unauthenticated", Definite: true}
	lost := connectionFailure("connection-lost", "")
	for want, sends := range map[string][]*Failure{
		"unauthenticated": {refused, lost, lost},
		"answered":        {refused, lost, nil},
	} {
		file := filepath.Join(t.TempDir(), "token")
		setToken := func(letter string) {
			check.OK(t, os.WriteFile(file, []byte("hfat_"+strings.Repeat(letter, 43)), 0o600))
		}
		setToken("A")
		c := check.Must(New(Config{
			Nodes: []string{idleNode(t)}, TokenFile: file, Attempts: 2, SendTimeout: check.Patience, Timeout: check.Patience,
		}))
		defer c.Close()
		failure := c.resend(t.Context(), route{}, func(context.Context, target) *Failure {
			setToken("B")
			next := sends[0]
			sends = sends[1:]
			return next
		})
		got := "answered"
		if failure != nil {
			got = failure.Code
		}
		check.Equal(t, got, want)
	}
}
