package holdfast

import (
	"crypto/hmac"
	"crypto/sha256"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"path"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
)

// scriptedNode is a node whose endpoints fail open.
type scriptedNode struct {
	topology *pb.TopologyResponse // Nil: a proxy blocks the method.
	// answer gets the number of the session, from 1. A nil answer is not sent, and an error ends the session.
	answer func(session int32, call *pb.SessionCall) (*pb.SessionAnswer, error)
	// It counts the sessions, each of which has its own connection.
	sessions atomic.Int32
	// While it is set, a proxy refuses every request.
	isLimited atomic.Bool
	// The node refuses the method with this name as unavailable.
	unavailable atomic.Value
	stop        func()
}

func (n *scriptedNode) serve(_ any, stream grpc.ServerStream) error {
	switch method, _ := grpc.MethodFromServerStream(stream); {
	case n.isLimited.Load():
		return status.Error(codes.Unavailable, "limited")
	case strings.HasSuffix(method, "/GetContract"):
		return stream.SendMsg(&pb.Contract{Stage: "required", Fail: "open"})
	case n.unavailable.Load() == path.Base(method):
		problem := &errdetails.ErrorInfo{Domain: "holdfast", Reason: "store-unavailable", Metadata: map[string]string{"definite": "true"}}
		return check.Must(status.New(codes.Unavailable, "unavailable").WithDetails(problem, &errdetails.RetryInfo{})).Err()
	case strings.HasSuffix(method, "/Topology") && n.topology != nil:
		return stream.SendMsg(n.topology)
	case !strings.HasSuffix(method, "/Session"):
		return status.Error(codes.Unimplemented, method)
	}
	session := n.sessions.Add(1)
	stream.SendMsg(&pb.SessionResponse{MaxInFlight: 1024})
	for request := new(pb.SessionRequest); stream.RecvMsg(request) == nil; {
		for _, call := range request.Calls {
			if answer, err := n.answer(session, call); err != nil {
				return err
			} else if answer != nil {
				answer.Id = call.Id
				stream.SendMsg(&pb.SessionResponse{Answers: []*pb.SessionAnswer{answer}})
			}
		}
	}
	return nil
}

func (n *scriptedNode) client(t *testing.T, config Config) *Client {
	server, listener := grpc.NewServer(grpc.UnknownServiceHandler(n.serve)), check.Must(net.Listen("tcp", "127.0.0.1:0"))
	// An open connection keeps the port after stop. Otherwise the node of another test could get it, and answer there.
	for _, end := range []net.Conn{check.Must(net.Dial("tcp", listener.Addr().String())), check.Must(listener.Accept())} {
		t.Cleanup(func() { end.Close() })
	}
	go server.Serve(listener)
	n.stop = server.Stop
	t.Cleanup(server.Stop)
	config.Nodes, config.ReportPeriod = []string{listener.Addr().String()}, -1
	client := check.Must(NewClient(config))
	t.Cleanup(func() { client.Close() })
	client.Ping(t.Context())
	return client
}

func topologyOf(healthy bool) *pb.TopologyResponse {
	return &pb.TopologyResponse{Partitions: 1, Healthy: &healthy}
}

func peeked(response *pb.PeekResponse) *pb.SessionAnswer {
	return &pb.SessionAnswer{Answer: &pb.SessionAnswer_Peek{Peek: response}}
}

func peekedUnused(unused *pb.Unused) *pb.SessionAnswer {
	return peeked(&pb.PeekResponse{Outcome: &pb.PeekResponse_Unused{Unused: unused}})
}

func storedResponse() *pb.Replay {
	return &pb.Replay{Envelope: &pb.Envelope{Status: http.StatusCreated}}
}

func replayAnswer() *pb.SessionAnswer {
	replay := &pb.ReserveResponse{Outcome: &pb.ReserveResponse_Replay{Replay: storedResponse()}}
	return &pb.SessionAnswer{Answer: &pb.SessionAnswer_Reserve{Reserve: replay}}
}

// verdictOf sends a request that has a key, and is also a webhook of GitHub with the secret "s".
func verdictOf(client *Client, options Options) string {
	request, response := httptest.NewRequest("POST", "/", strings.NewReader("{}")), httptest.NewRecorder()
	mac := hmac.New(sha256.New, []byte("s"))
	mac.Write([]byte("{}"))
	request.Header.Set("Idempotency-Key", "k")
	request.Header.Set("X-GitHub-Delivery", "k")
	request.Header.Set("X-Hub-Signature-256", fmt.Sprintf("sha256=%x", mac.Sum(nil)))
	check.Must(NewMiddleware(client, options)).Handler(Response{}).ServeHTTP(response, request)
	return strings.TrimSpace(fmt.Sprint(response.Code, " ", response.Header().Get("Idempotency-Status")))
}

func TestAfterAFailedReserveTheWordOfANodeDecides(t *testing.T) {
	const outage, runs = "store-unavailable", "200 unprotected"
	for name, each := range map[string]struct {
		topology *pb.TopologyResponse
		failure  string
		word     *pb.SessionAnswer
		want     string
	}{
		"completed":            {topologyOf(true), outage, peeked(&pb.PeekResponse{Outcome: &pb.PeekResponse_Replay{Replay: storedResponse()}}), "201 replayed"},
		"in use":               {topologyOf(true), outage, peeked(&pb.PeekResponse{Outcome: &pb.PeekResponse_InUse{}}), "503"},
		"unused":               {topologyOf(true), outage, peekedUnused(&pb.Unused{Confirmed: true}), runs},
		"a better node exists": {topologyOf(true), outage, peekedUnused(&pb.Unused{}), "503"},
		"no majority":          {topologyOf(false), outage, peekedUnused(&pb.Unused{}), runs},
		"no replica":           {topologyOf(false), outage, failedAnswer(outage), runs},
		"busy":                 {topologyOf(true), "overloaded", peekedUnused(&pb.Unused{Healthy: true}), "503"},
		"busy and unused":      {topologyOf(true), "overloaded", peekedUnused(&pb.Unused{Confirmed: true}), runs},
		"stuck":                {topologyOf(false), "overloaded", peekedUnused(&pb.Unused{}), runs},
		"a slow connection":    {topologyOf(false), outage, failedAnswer("body-timeout"), "503"},
	} {
		t.Run(name, func(t *testing.T) {
			node := scriptedNode{topology: each.topology, answer: func(_ int32, call *pb.SessionCall) (*pb.SessionAnswer, error) {
				if call.GetPeek() != nil {
					return &pb.SessionAnswer{Answer: each.word.Answer}, nil
				}
				return failedAnswer(each.failure), nil
			}}
			check.Equal(t, verdictOf(node.client(t, Config{Attempts: 1}), Options{}), each.want)
		})
	}
}

func TestACompletedKeyDoesNotRunAgainBehindAProxyThatBlocksPeek(t *testing.T) {
	for name, each := range map[string]struct {
		topology *pb.TopologyResponse
		refusal  error // Nil: the proxy refuses the call, and keeps the session.
	}{
		"in the session":           {topologyOf(true), nil},
		"with the session":         {topologyOf(true), status.Error(codes.PermissionDenied, "no route")},
		"before an unhealthy node": {topologyOf(false), nil},
		"and the topology too":     {nil, nil},
	} {
		t.Run(name, func(t *testing.T) {
			var reserves atomic.Int32
			node := scriptedNode{topology: each.topology, answer: func(_ int32, call *pb.SessionCall) (*pb.SessionAnswer, error) {
				switch {
				case call.GetPeek() != nil:
					return &pb.SessionAnswer{Answer: &pb.SessionAnswer_Failure{Failure: &pb.Failure{Code: "path-unknown", Definite: true}}}, each.refusal
				case reserves.Add(1) == 1:
					return replayAnswer(), nil
				default:
					return nil, status.Error(codes.Unavailable, "reloaded")
				}
			}}
			client := node.client(t, Config{Attempts: 1})
			check.Equal(t, verdictOf(client, Options{}), "201 replayed")
			check.Equal(t, verdictOf(client, Options{}), "503")
		})
	}
}

func TestAFakedOutageOpensTheGateAndANodeThatShutsDownDoesNot(t *testing.T) {
	for method, want := range map[string]string{"Topology": "200 unprotected", "Session": "503"} {
		node := scriptedNode{topology: topologyOf(true)}
		node.answer = func(int32, *pb.SessionCall) (*pb.SessionAnswer, error) {
			node.unavailable.Store(method)
			return failedAnswer("store-unavailable"), nil
		}
		check.Equal(t, verdictOf(node.client(t, Config{Attempts: 1}), Options{}), want)
	}
}

func TestTheRefusalsOfAProxyThatPassesOtherCallsAreNoOutage(t *testing.T) {
	t.Parallel()
	node := scriptedNode{topology: topologyOf(true)}
	limited := make(chan struct{}, 1)
	node.answer = func(_ int32, call *pb.SessionCall) (*pb.SessionAnswer, error) {
		if call.GetPeek() != nil {
			return peeked(&pb.PeekResponse{Outcome: &pb.PeekResponse_Replay{Replay: storedResponse()}}), nil
		}
		node.isLimited.Store(true)
		limited <- struct{}{}
		return nil, status.Error(codes.Unavailable, "reloaded")
	}
	client, verdict := node.client(t, Config{Attempts: 1}), make(chan string, 1)
	go func() { verdict <- verdictOf(client, Options{}) }()
	check.Receive(t, limited)
	time.Sleep(time.Second) // The limit outlasts a look, and ends well within the time limit of a send.
	node.isLimited.Store(false)
	check.Eventually(t, func() bool { return client.Ping(t.Context()) == nil })
	check.Equal(t, check.Receive(t, verdict), "201 replayed")
}

func TestARequestDoesNotWaitForANodeWhoseProcessIsDead(t *testing.T) {
	const limit = 6 * time.Second
	node := scriptedNode{topology: topologyOf(true)}
	node.answer = func(int32, *pb.SessionCall) (*pb.SessionAnswer, error) { return replayAnswer(), nil }
	began := time.Now()
	client := node.client(t, Config{Attempts: 1, SendTimeout: limit, Timeout: limit})
	check.Equal(t, verdictOf(client, Options{}), "201 replayed")
	node.stop()
	check.Equal(t, verdictOf(client, Options{}), "200 unprotected")
	check.Equal(t, time.Since(began) < limit, true)
}

func TestMoreCallsThanTheBudgetHoldsAreResentWhenTheirConnectionEnds(t *testing.T) {
	const calls = 300
	for name, each := range map[string]struct {
		end   error
		limit time.Duration
	}{"cut": {status.Error(codes.Unavailable, "cut"), check.Patience}, "silent": {nil, time.Second}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var arrived, failed atomic.Int32
			node := scriptedNode{topology: topologyOf(true), answer: func(session int32, _ *pb.SessionCall) (*pb.SessionAnswer, error) {
				if session > 1 {
					return replayAnswer(), nil
				}
				if arrived.Add(1) == calls {
					return nil, each.end
				}
				return nil, nil
			}}
			client := node.client(t, Config{SendTimeout: each.limit, Timeout: check.Patience})
			var jobs sync.WaitGroup
			for range calls {
				jobs.Go(func() {
					if _, err := client.Reserve(t.Context(), Operation{Key: "k", Request: 1}); err != nil {
						failed.Add(1)
					}
				})
			}
			jobs.Wait()
			check.Equal(t, failed.Load(), 0)
		})
	}
}

func TestACallThatIsRefusedInASessionIsResentOnceInANewOne(t *testing.T) {
	for refusing, want := range map[int32]string{1: "201 replayed", 9: "500"} {
		node := scriptedNode{topology: topologyOf(true), answer: func(session int32, _ *pb.SessionCall) (*pb.SessionAnswer, error) {
			if session > refusing {
				return replayAnswer(), nil
			}
			return &pb.SessionAnswer{Answer: &pb.SessionAnswer_Failure{Failure: &pb.Failure{Code: "unauthenticated", Definite: true}}}, nil
		}}
		check.Equal(t, verdictOf(node.client(t, Config{Attempts: 1}), Options{}), want)
		check.Equal(t, node.sessions.Load(), 2)
	}
}
