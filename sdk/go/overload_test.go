package holdfast

import (
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
)

// postThrough sends a request to an endpoint that fails open, and whose store answers calls as the test says.
func postThrough(t *testing.T, answer func(*pb.SessionCall) *pb.SessionAnswer) *httptest.ResponseRecorder {
	node := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		switch method, _ := grpc.MethodFromServerStream(stream); {
		case strings.HasSuffix(method, "/GetContract"):
			return stream.SendMsg(&pb.Contract{Stage: "required", Fail: "open"})
		case !strings.HasSuffix(method, "/Session"):
			return stream.SendMsg(topologyOf(false))
		}
		stream.SendMsg(&pb.SessionResponse{})
		for request := new(pb.SessionRequest); stream.RecvMsg(request) == nil; {
			for _, call := range request.Calls {
				answered := answer(call)
				answered.Id = call.Id
				stream.SendMsg(&pb.SessionResponse{Answers: []*pb.SessionAnswer{answered}})
			}
		}
		return nil
	}))
	listener := check.Must(net.Listen("tcp", "127.0.0.1:0"))
	go node.Serve(listener)
	defer node.Stop()
	client := check.Must(NewClient(Config{Nodes: []string{listener.Addr().String()}, Attempts: 1, ReportPeriod: -1}))
	defer client.Close()
	request := httptest.NewRequest("POST", "/", nil)
	request.Header.Set("Idempotency-Key", "k")
	response := httptest.NewRecorder()
	check.Must(NewMiddleware(client, Options{})).Handler(Response{}).ServeHTTP(response, request)
	return response
}

func failedAnswer(code string) *pb.SessionAnswer {
	failure := &pb.Failure{Code: code, Definite: true, RetryAfterMs: 1500}
	return &pb.SessionAnswer{Answer: &pb.SessionAnswer_Failure{Failure: failure}}
}

func TestAnOutageFailsOpenAndAnOverloadThatHidesTheKeyDoesNot(t *testing.T) {
	outage := postThrough(t, func(*pb.SessionCall) *pb.SessionAnswer { return failedAnswer("store-unavailable") })
	check.Equal(t, outage.Header().Get("Idempotency-Status"), "unprotected")
	refused := postThrough(t, func(*pb.SessionCall) *pb.SessionAnswer { return failedAnswer("overloaded") })
	check.Equal(t, refused.Code, http.StatusServiceUnavailable)
	check.Equal(t, refused.Header().Get("Retry-After"), "2")
	check.Equal(t, strings.Contains(refused.Body.String(), "the store is overloaded"), true)
}

func TestACompletionOutlastsAnOverload(t *testing.T) {
	granted := &pb.ReserveResponse{Outcome: &pb.ReserveResponse_Granted{
		Granted: &pb.Granted{Token: "t", Attempt: 1, StartWithinMs: 60_000, FinishWithinMs: 60_000, LeaseMs: 60_000},
	}}
	stored := &pb.EndResponse{Outcome: &pb.EndResponse_Stored{Stored: &pb.Stored{}}}
	var completions atomic.Int32
	response := postThrough(t, func(call *pb.SessionCall) *pb.SessionAnswer {
		switch {
		case call.GetReserve() != nil:
			return &pb.SessionAnswer{Answer: &pb.SessionAnswer_Reserve{Reserve: granted}}
		case completions.Add(1) == 1:
			return failedAnswer("overloaded")
		default:
			return &pb.SessionAnswer{Answer: &pb.SessionAnswer_End{End: stored}}
		}
	})
	check.Equal(t, response.Header().Get("Idempotency-Status"), "executed")
}
