package integration

import (
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"holdfast.invalid/holdfast"
	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
)

// The server stands for a proxy before the store. It drops its first call, and refuses the client from then on.
func TestARefusalAfterALostSendIsNoOutage(t *testing.T) {
	var refusing atomic.Bool
	proxy := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		if method, _ := grpc.MethodFromServerStream(stream); method != "/holdfast.v1.Reservations/Session" || refusing.Load() {
			return status.Error(codes.PermissionDenied, "denied")
		}
		stream.SendMsg(&pb.SessionResponse{})
		stream.RecvMsg(&pb.SessionRequest{})
		refusing.Store(true)
		return status.Error(codes.Unavailable, "restarting")
	}))
	listener := check.Must(net.Listen("tcp", "127.0.0.1:0"))
	go proxy.Serve(listener)
	defer proxy.Stop()
	client := connect(t, holdfast.Config{Nodes: []string{listener.Addr().String()}, ReportPeriod: -1})
	address := serve(t, protection(client, holdfast.Options{}).Handler(holdfast.Response{}))
	check.Equal(t, strings.Contains(textOf(http.DefaultClient.Do(request(t.Context(), address, "k"))), foreignDetail), true)
}
