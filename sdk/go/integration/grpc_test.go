package integration

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"holdfast.invalid/holdfast"
	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/keys"
)

// The service is that of sdk/rust/examples/charge_tonic.rs. A Header has the text field of both of its messages.
func serveCharges(t *testing.T, m *holdfast.Middleware, handler grpc.UnaryHandler) *grpc.ClientConn {
	server := grpc.NewServer(grpc.UnaryInterceptor(m.Unary), grpc.StreamInterceptor(m.Stream))
	unary := func(_ any, ctx context.Context, decode func(any) error, intercept grpc.UnaryServerInterceptor) (any, error) {
		var message pb.Header
		return intercept(ctx, check.Must(&message, decode(&message)), &grpc.UnaryServerInfo{FullMethod: "/shop.v1.Charges/Charge"}, handler)
	}
	watch := func(_ any, stream grpc.ServerStream) error { return stream.SendMsg(&pb.Header{Name: "streamed"}) }
	server.RegisterService(&grpc.ServiceDesc{
		ServiceName: "shop.v1.Charges",
		Methods:     []grpc.MethodDesc{{MethodName: "Charge", Handler: unary}},
		Streams:     []grpc.StreamDesc{{StreamName: "Watch", Handler: watch, ServerStreams: true}},
	}, nil)
	listener := check.Must(net.Listen("tcp", "127.0.0.1:0"))
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return dial(t, listener.Addr().String())
}

func dial(t *testing.T, address string, options ...grpc.DialOption) *grpc.ClientConn {
	options = append(options, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy())
	conn := check.Must(grpc.NewClient(address, options...))
	t.Cleanup(func() { conn.Close() })
	return conn
}

// invoke returns the code, the verdict, and the reply, reason or message.
func invoke(ctx context.Context, conn *grpc.ClientConn, method, key, account string) string {
	if key != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "idempotency-key", key, "grpc-trace-bin", "\x00\n")
	}
	var reply pb.Header
	var header, trailer metadata.MD
	ended := status.Convert(conn.Invoke(ctx, "/shop.v1.Charges/"+method, &pb.Header{Name: account}, &reply, grpc.Header(&header), grpc.Trailer(&trailer)))
	text := reply.Name + ended.Message()
	if details := ended.Details(); len(details) > 0 {
		text = details[0].(*errdetails.ErrorInfo).Reason
	}
	return fmt.Sprintf("%v %v %s", ended.Code(), metadata.Join(header, trailer)["idempotency-status"], text)
}

func TestTheCodeOfACallDecidesOnItsKey(t *testing.T) {
	ends := map[string]codes.Code{"ok": codes.OK, "missing": codes.NotFound, "busy": codes.Aborted, "broken": codes.Internal,
		"limited": codes.ResourceExhausted, "denied": codes.PermissionDenied}
	m := protection(store.Client(t), holdfast.Options{Stage: holdfast.StageRequired})
	conn := serveCharges(t, m, func(ctx context.Context, message any) (any, error) {
		e := holdfast.FromContext(ctx)
		text := fmt.Sprint(e.Number, e.PossibleDuplicate)
		if e.Key == "pushed-back" {
			grpc.SetTrailer(ctx, metadata.Pairs("grpc-retry-pushback-ms", "0"))
		}
		return &pb.Header{Name: text}, status.Error(ends[message.(*pb.Header).Name], text)
	})
	for _, c := range [][4]string{
		{"Charge", "a", "ok", "OK [executed] 1 false"},
		{"Charge", "a", "ok", "OK [replayed] 1 false"},
		{"Charge", "a", "other", "InvalidArgument [] key-reused"},
		{"Charge", "", "ok", "InvalidArgument [] key-missing"},
		{"Charge", "b", "missing", "NotFound [executed] 1 false"},
		{"Charge", "b", "missing", "NotFound [replayed] 1 false"},
		{"Charge", "c", "busy", "Aborted [executed] 1 false"},
		{"Charge", "c", "busy", "Aborted [replayed] 1 false"},
		{"Charge", "d", "broken", "Internal [executed] 1 false"},
		{"Charge", "d", "broken", "Internal [replayed] 1 false"},
		{"Charge", "pushed-back", "limited", "ResourceExhausted [released] 1 false"},
		{"Charge", "pushed-back", "limited", "ResourceExhausted [released] 2 false"},
		{"Charge", "f", "denied", "PermissionDenied [executed] 1 false"},
		{"Charge", "f", "denied", "PermissionDenied [replayed] 1 false"},
		{"Watch", "e", "ok", "Unimplemented [] streaming calls are not protected: send the call without the key, once"},
		{"Watch", "", "ok", "OK [] streamed"},
	} {
		check.Equal(t, invoke(t.Context(), conn, c[0], c[1], c[2]), c[3])
	}
}

func TestTheKeyOfACallBelongsToItsCredentials(t *testing.T) {
	conn := serveCharges(t, protection(store.Client(t), holdfast.Options{}), func(ctx context.Context, message any) (any, error) {
		if metadata.ValueFromIncomingContext(ctx, "authorization")[0] == "expired" {
			return nil, status.Error(codes.Unauthenticated, "sign in")
		}
		return message, nil
	})
	for _, c := range [][2]string{
		{"expired", "Unauthenticated [released] sign in"}, {"expired", "Unauthenticated [replayed] sign in"},
		{"ada", "OK [executed] a"}, {"bob", "FailedPrecondition [] other-caller"}, {"ada", "OK [replayed] a"},
	} {
		check.Equal(t, invoke(metadata.AppendToOutgoingContext(t.Context(), "authorization", c[0]), conn, "Charge", "k", "a"), c[1])
	}
}

func TestThePanicOfACallIsStored(t *testing.T) {
	m := protection(store.Client(t), holdfast.Options{})
	func() {
		defer func() { check.Equal(t, recover(), any("bug")) }()
		caller := metadata.NewIncomingContext(t.Context(), metadata.Pairs("idempotency-key", "k", "content-type", "application/grpc"))
		m.Unary(caller, &pb.Header{Name: "a"}, &grpc.UnaryServerInfo{FullMethod: "/shop.v1.Charges/Charge"},
			func(context.Context, any) (any, error) { panic("bug") })
	}()
	check.Equal(t, invoke(t.Context(), serveCharges(t, m, nil), "Charge", "k", "a"), "Internal [replayed] handler-failed")
}

func TestLongMessagesThatDifferAtTheirEndAreAMismatch(t *testing.T) {
	conn := serveCharges(t, protection(store.Client(t), holdfast.Options{MaxRequestBytes: 8}), replyEmpty)
	for _, c := range [][2]string{
		{"account-1", "OK [executed] "}, {"account-2", "InvalidArgument [] key-reused"}, {"account-1", "FailedPrecondition [] replay-unavailable"},
	} {
		check.Equal(t, invoke(t.Context(), conn, "Charge", "k", c[0]), c[1])
	}
}

func TestACallOutlivesItsCaller(t *testing.T) {
	m := protection(store.Client(t), holdfast.Options{})
	caller, cancel := context.WithCancel(metadata.NewIncomingContext(t.Context(), metadata.Pairs("idempotency-key", "k", "content-type", "application/grpc")))
	check.Must(m.Unary(caller, &pb.Header{Name: "a"}, &grpc.UnaryServerInfo{FullMethod: "/shop.v1.Charges/Charge"}, func(ctx context.Context, _ any) (any, error) {
		cancel()
		return &pb.Header{Name: "paid"}, holdfast.FromContext(ctx).Checkpoint(ctx, "charged", nil)
	}))
	check.Equal(t, invoke(t.Context(), serveCharges(t, m, nil), "Charge", "k", "a"), "OK [replayed] paid")
}

func TestObservedCallsPassWithTheirWouldBeVerdicts(t *testing.T) {
	events := make(chan holdfast.Event, 1)
	m := protection(store.Client(t), holdfast.Options{Stage: holdfast.StageObserve, OnVerdict: func(e holdfast.Event) { events <- e }})
	conn := serveCharges(t, m, func(_ context.Context, message any) (any, error) { return message, nil })
	for _, c := range [][2]string{{"a", "executed"}, {"a", "replayed"}, {"b", "key-reused"}} {
		check.Equal(t, invoke(t.Context(), conn, "Charge", "k", c[0]), "OK [] "+c[0])
		check.Equal(t, string(check.Receive(t, events).Verdict), c[1])
	}
}

func TestCallsShareTheirKeysWithTonic(t *testing.T) {
	example := exec.Command(filepath.Join(os.Getenv("HOLDFAST_EXAMPLES"), "charge_tonic"), store.Address, "127.0.0.1:0")
	tonic := dial(t, background(t, example, `listening on (\S+)\n`)[0])
	m := protection(connect(t, holdfast.Config{Nodes: []string{store.Address}, Tenant: "shop"}), holdfast.Options{})
	own := serveCharges(t, m, func(_ context.Context, message any) (any, error) {
		if message.(*pb.Header).Name == "missing" {
			return nil, status.Error(codes.NotFound, "100% Zürich")
		}
		return message, nil
	})
	for _, c := range []struct {
		first, second *grpc.ClientConn
		account, want string
	}{{tonic, own, "a", "OK [%s] charge-1"}, {own, tonic, "a", "OK [%s] a"}, {own, tonic, "missing", "NotFound [%s] 100%% Zürich"}} {
		key := keys.New()
		check.Equal(t, invoke(t.Context(), c.first, "Charge", key, c.account), fmt.Sprintf(c.want, "executed"))
		check.Equal(t, invoke(t.Context(), c.second, "Charge", key, c.account), fmt.Sprintf(c.want, "replayed"))
	}
}

func TestTheRefusalOfAnotherServiceDoesNotReleaseACall(t *testing.T) {
	m := protection(store.Client(t), holdfast.Options{Wait: -1, Repeatable: true})
	busy := serveCharges(t, m, nil)
	conn := serveCharges(t, m, func(ctx context.Context, message any) (any, error) {
		if e := holdfast.FromContext(ctx); e.Number > 1 {
			return &pb.Header{Name: fmt.Sprint("flagged: ", e.PossibleDuplicate)}, nil
		}
		grpc.SetTrailer(ctx, metadata.Pairs("grpc-retry-pushback-ms", "0"))
		return nil, busy.Invoke(metadata.AppendToOutgoingContext(ctx, "idempotency-key", "k"), "/shop.v1.Charges/Charge", message, &pb.Header{})
	})
	check.Equal(t, invoke(t.Context(), conn, "Charge", "k", "a"), "Aborted [released] in-progress")
	var retried string
	check.Eventually(t, func() bool {
		retried = invoke(t.Context(), conn, "Charge", "k", "a")
		return retried != "Aborted [] in-progress"
	})
	check.Equal(t, retried, "OK [executed] flagged: true")
}

func TestAMessageOfAnotherCodecFailsOnlyWithAKey(t *testing.T) {
	m := protection(store.Client(t), holdfast.Options{})
	for want, md := range map[codes.Code]metadata.MD{codes.OK: nil, codes.Internal: metadata.Pairs("idempotency-key", "k")} {
		_, err := m.Unary(metadata.NewIncomingContext(t.Context(), md), "json", &grpc.UnaryServerInfo{FullMethod: "/shop.v1.Charges/Charge"},
			func(_ context.Context, message any) (any, error) { return message, nil })
		check.Equal(t, status.Code(err), want)
	}
}

func TestANestedInterceptorPasses(t *testing.T) {
	m := protection(store.Client(t), holdfast.Options{Wait: -1})
	conn := serveCharges(t, m, func(ctx context.Context, message any) (any, error) {
		return m.Unary(ctx, message, &grpc.UnaryServerInfo{FullMethod: "/shop.v1.Charges/Charge"},
			func(_ context.Context, message any) (any, error) { return message, nil })
	})
	check.Equal(t, invoke(t.Context(), conn, "Charge", "k", "a"), "OK [executed] a")
}
