package integration

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"testing"

	connectrpc "connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"github.com/gin-contrib/gzip"
	"github.com/gin-gonic/gin"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/holdfastgin"
	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
)

var webCharge = connectrpc.Spec{Procedure: "/shop.v1.Charges/Charge", StreamType: connectrpc.StreamTypeServer}

// webCharges ends a call with the code that its message names. It sends the status in the headers, unless the handler
// has sent a message.
func webCharges(sendsMessage bool) http.Handler {
	server, mux := connectrpc.NewServer(), http.NewServeMux()
	server.Register(connectrpc.Method{Spec: webCharge, Handler: func(ctx context.Context, _ connectrpc.Spec, stream connectrpc.ServerStream) error {
		var request pb.Header
		if err := stream.Receive(&request); err != nil {
			return err
		}
		text := "observed"
		if e := holdfast.FromContext(ctx); e != nil {
			text = fmt.Sprint(e.Number, e.PossibleDuplicate)
		}
		if sendsMessage {
			stream.Send(&pb.Header{})
		}
		var code connectrpc.Code
		if code.UnmarshalText([]byte(request.Name)) != nil {
			return nil
		}
		return connectrpc.NewError(code, text)
	}})
	connecthttp.Mount(mux, server, connecthttp.WithCompressors())
	return mux
}

func callWeb(t *testing.T, address, code string) string {
	ctx, call := connectrpc.NewClientContext(t.Context())
	call.RequestHeader().Set("Idempotency-Key", code)
	client := connectrpc.NewClient(connecthttp.NewTransport(http.DefaultClient, address, connecthttp.WithGRPCWeb()))
	stream := check.Must(client.CallServerStream(ctx, webCharge, &pb.Header{Name: code}))
	defer stream.Close()
	for {
		if err := stream.Receive(&pb.Header{}); errors.Is(err, io.EOF) {
			return "ok"
		} else if err != nil {
			return err.Error()
		}
	}
}

func TestGRPCWebIsJudgedByItsStatus(t *testing.T) {
	t.Parallel()
	for name, mount := range map[string]func(*holdfast.Middleware, http.Handler) http.Handler{
		"net/http": (*holdfast.Middleware).Handler,
		// It sets Content-Encoding before the middleware sees the uncompressed body.
		"gin with gzip": func(m *holdfast.Middleware, handler http.Handler) http.Handler {
			engine := gin.New()
			engine.POST("/*path", gzip.Gzip(gzip.BestSpeed), holdfastgin.Middleware(m), gin.WrapH(handler))
			return engine
		},
	} {
		for _, sendsMessage := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", message: ", sendsMessage), func(t *testing.T) {
				address := serve(t, mount(protection(store.Client(t), holdfast.Options{StreamAfter: check.Patience, Repeatable: true}), webCharges(sendsMessage)))
				retries := map[string]string{
					"not_found": "1 false", "unavailable": "2 true", "permission_denied": "1 false", "unauthenticated": "2 false",
					"aborted": "1 false", "resource_exhausted": "1 false", "failed_precondition": "1 false",
				}
				if sendsMessage {
					retries["permission_denied"], retries["unauthenticated"], retries["resource_exhausted"] = "2 true", "2 true", "2 true"
				}
				for code, retry := range retries {
					check.Equal(t, []string{callWeb(t, address, code), callWeb(t, address, code)}, []string{code + ": 1 false", code + ": " + retry})
				}
				check.Equal(t, []string{callWeb(t, address, "ok"), callWeb(t, address, "ok")}, []string{"ok", "ok"})
			})
		}
	}
}

func TestGRPCWebIsObservedByTheStatusInItsHeaders(t *testing.T) {
	events := make(chan holdfast.Event, 1)
	m := protection(store.Client(t), holdfast.Options{Stage: holdfast.StageObserve, OnVerdict: func(e holdfast.Event) { events <- e }})
	address := serve(t, m.Handler(webCharges(false)))
	for code, want := range map[string]holdfast.Verdict{"not_found": holdfast.Executed, "unimplemented": holdfast.Released} {
		callWeb(t, address, code)
		check.Equal(t, check.Receive(t, events).Verdict, want)
	}
}
