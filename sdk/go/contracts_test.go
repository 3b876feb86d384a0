package holdfast

import (
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
)

func TestARequestDoesNotWaitForTheRenewalOfAKnownContract(t *testing.T) {
	var fetches atomic.Int32
	renewing := make(chan struct{})
	node := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		switch method, _ := grpc.MethodFromServerStream(stream); {
		case strings.HasSuffix(method, "/Session"):
			stream.SendMsg(&pb.SessionResponse{})
		case !strings.HasSuffix(method, "/GetContract"):
			return stream.SendMsg(topologyOf(false))
		case fetches.Add(1) == 1:
			return stream.SendMsg(&pb.Contract{Stage: "required"})
		default:
			close(renewing)
		}
		<-stream.Context().Done()
		return nil
	}))
	listener := check.Must(net.Listen("tcp", "127.0.0.1:0"))
	go node.Serve(listener)
	defer node.Stop()
	client := check.Must(NewClient(Config{Nodes: []string{listener.Addr().String()}, Attempts: 1, ReportPeriod: -1}))
	defer client.Close()
	known := &client.contracts
	check.Equal(t, known.ofName("shop", "pay", "").Stage, "required")

	known.mu.Lock()
	entry := known.entries.At([2]string{"shop", "pay"}, maxContracts)
	entry.renewAt = time.Now()
	known.mu.Unlock()
	check.Equal(t, known.ofName("shop", "pay", "").Stage, "required")
	<-renewing
	known.mu.Lock()
	defer known.mu.Unlock()
	check.Equal(t, entry.fetching != nil, true)
}
