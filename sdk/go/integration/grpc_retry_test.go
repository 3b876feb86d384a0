package integration

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	gogo "github.com/gogo/protobuf/types"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/structpb"

	"holdfast.invalid/holdfast"
	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/integration/examples"
	"holdfast.invalid/holdfast/internal/check"
)

const retryPolicy = `{"methodConfig": [{"name": [{}], "retryPolicy": {"maxAttempts": 2, "initialBackoff": "0.001s",
	"maxBackoff": "0.001s", "backoffMultiplier": 1, "retryableStatusCodes": ["UNAVAILABLE", "ABORTED"]}}]}`

func TestTheRetryPolicyOfGRPCApplies(t *testing.T) {
	ends := map[string]codes.Code{"unavailable": codes.Unavailable, "aborted": codes.Aborted}
	plain := serveCharges(t, protection(store.Client(t), holdfast.Options{Repeatable: true}), func(ctx context.Context, message any) (any, error) {
		if e := holdfast.FromContext(ctx); e.Number > 1 {
			return &pb.Header{Name: fmt.Sprint("flagged: ", e.PossibleDuplicate)}, nil
		}
		if message.(*pb.Header).Name == "aborted" {
			grpc.SetTrailer(ctx, metadata.Pairs("grpc-retry-pushback-ms", "0"))
		}
		return nil, status.Error(ends[message.(*pb.Header).Name], "try again")
	})
	conn := dial(t, plain.Target(), grpc.WithDefaultServiceConfig(retryPolicy))
	check.Equal(t, invoke(t.Context(), conn, "Charge", "a", "unavailable"), "OK [executed] flagged: true")
	check.Equal(t, invoke(t.Context(), conn, "Charge", "b", "aborted"), "OK [executed] flagged: false")
}

func TestTheRetryPolicyOfGRPCAppliesToRefusals(t *testing.T) {
	events := make(chan holdfast.Event, 3)
	var conn *grpc.ClientConn
	m := protection(store.Client(t), holdfast.Options{Wait: -1, OnVerdict: func(e holdfast.Event) { events <- e }})
	conn = dial(t, serveCharges(t, m, func(ctx context.Context, message any) (any, error) {
		invoke(ctx, conn, "Charge", "k", "a")
		return message, nil
	}).Target(), grpc.WithDefaultServiceConfig(retryPolicy))
	check.Equal(t, invoke(t.Context(), conn, "Charge", "k", "a"), "OK [executed] a")
	for _, want := range []holdfast.Verdict{"in-progress", "in-progress", "executed"} {
		check.Equal(t, check.Receive(t, events).Verdict, want)
	}
}

func TestOnlyAnErrorThatIsNotStoredHasItsVerdictInTheTrailers(t *testing.T) {
	ends := map[string]codes.Code{"ok": codes.OK, "missing": codes.NotFound, "down": codes.Unavailable}
	conn := serveCharges(t, protection(store.Client(t), holdfast.Options{Repeatable: true}), func(_ context.Context, message any) (any, error) {
		return message, status.Error(ends[message.(*pb.Header).Name], "")
	})
	for _, c := range [][2]string{
		{"ok", "[executed] []"}, {"ok", "[replayed] []"}, {"missing", "[executed] []"}, {"missing", "[replayed] []"}, {"down", "[] [released]"},
	} {
		var header, trailer metadata.MD
		ctx := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", c[0])
		conn.Invoke(ctx, "/shop.v1.Charges/Charge", &pb.Header{Name: c[0]}, &pb.Header{}, grpc.Header(&header), grpc.Trailer(&trailer))
		check.Equal(t, fmt.Sprint(header["idempotency-status"], trailer["idempotency-status"]), c[1])
	}
}

// labels has so many entries that two encodings practically never have one order by chance.
func labels() *structpb.Struct {
	inner, outer := map[string]any{}, map[string]any{}
	for i := range 30 {
		inner[fmt.Sprint(i)], outer[fmt.Sprint(i)] = i, inner
	}
	return check.Must(structpb.NewStruct(outer))
}

func TestAMessageWithAMapIsReplayed(t *testing.T) {
	for name, received := range map[string]func(sent []byte) any{
		"protobuf-go": func(sent []byte) any {
			var message structpb.Struct
			return check.Must(&message, proto.Unmarshal(sent, &message))
		},
		"gogo": func(sent []byte) any {
			var message gogo.Struct
			return check.Must(&message, message.Unmarshal(sent))
		},
	} {
		t.Run(name, func(t *testing.T) {
			m, runs := protection(store.Client(t), holdfast.Options{}), 0
			for range 3 {
				ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs("idempotency-key", "k", "content-type", "application/grpc"))
				_, err := m.Unary(ctx, received(check.Must(proto.Marshal(labels()))), &grpc.UnaryServerInfo{FullMethod: "/shop.v1.Charges/Charge"},
					func(context.Context, any) (any, error) {
						runs++
						return &emptypb.Empty{}, nil
					})
				check.OK(t, err)
			}
			check.Equal(t, runs, 1)
		})
	}
}

// sendLabels calls a service that does not know the map field, and so keeps its bytes as they were sent.
func sendLabels(t *testing.T, conn *grpc.ClientConn, key string) *status.Status {
	message := structpb.NewStructValue(labels())
	ctx := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", key)
	return status.Convert(conn.Invoke(ctx, "/shop.v1.Charges/Charge", message, &pb.Header{}))
}

func replyEmpty(context.Context, any) (any, error) { return &pb.Header{}, nil }

func TestTheRefusalOfAMapThatIsComparedByItsBytesNamesTheCause(t *testing.T) {
	conn := serveCharges(t, protection(store.Client(t), holdfast.Options{}), replyEmpty)
	check.Equal(t, sendLabels(t, conn, "k").Code(), codes.OK)
	refused := sendLabels(t, conn, "k")
	check.Equal(t, []any{refused.Code(), strings.Contains(refused.Message(), "map fields")}, []any{codes.InvalidArgument, true})
}

func TestTheRecipeForMapsIsReplayedByTheGateway(t *testing.T) {
	t.Parallel()
	upstream := serveCharges(t, protection(store.Client(t), holdfast.Options{Stage: holdfast.StageOff}), replyEmpty)
	settings := filepath.Join(t.TempDir(), "gateway.toml")
	const route = `tenant = "shop"
[[route]]
path = "/{*rest}"
upstream = ["http://%s"]
http2 = true`
	check.OK(t, os.WriteFile(settings, fmt.Appendf(nil, route, upstream.Target()), 0o600))
	command := program("gateway", "--config", settings, "--nodes", store.Address, "--listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0")
	gateway := background(t, command, `HTTP/2 on (\S+)\n`)[0]
	plain, sorted := dial(t, gateway), dial(t, gateway, examples.Deterministic)
	for _, want := range []codes.Code{codes.OK, codes.InvalidArgument} {
		check.Equal(t, sendLabels(t, plain, "plain").Code(), want)
		check.OK(t, sendLabels(t, sorted, "sorted").Err())
	}
}
