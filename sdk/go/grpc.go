package holdfast

import (
	"context"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/protoadapt"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

// pushbackHeader is the Retry-After of gRPC.
const pushbackHeader = "grpc-retry-pushback-ms"

// Unary is a [grpc.UnaryServerInterceptor]. The key is the metadata idempotency-key. The reply or the status is stored,
// and the handler's metadata is not. Refusals are statuses with an ErrorInfo, whose reason is their code.
//
// Metadata such as idempotency-status is in the headers of a success or a stored status, and otherwise in the trailers.
//
// The functions of [Options] get a POST to the full method, with the call's context, and its metadata as headers.
func (m *Middleware) Unary(ctx context.Context, request any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (reply any, err error) {
	body, unframed := frame(request)
	r := requestOfCall(ctx, info.FullMethod)
	x := m.arrive(r)
	switch refusal := x.classify(r, body, nil); {
	case refusal != nil:
		return nil, refusal.grpcError()
	// The message of another codec cannot be compared, which matters only if the call is to be protected.
	case unframed != nil && x.key != "" && !x.observed:
		x.report(CodeNotComparable, nil)
		return nil, status.Errorf(codes.Internal, "holdfast: %v", unframed)
	case unframed != nil && x.key != "":
		x.report("unseen", nil)
		return handler(ctx, request)
	case x.key == "":
		if compare := x.comparison(); compare != nil && unframed == nil {
			compare(body, true)
		}
		return handler(ctx, request)
	case x.observed:
		s := x.newShadow()
		s.receive(body, true)
		s.run(func() observation {
			reply, err = handler(ctx, request)
			envelope, _ := encodeCall(nil, statusOf(err))
			return observation{response: envelope, header: pushbackOf(ctx, err)}
		})
		return reply, err
	}
	marks, md := http.Header{}, metadata.MD{}
	reply, err = x.protectCall(ctx, body, marks, func(ctx context.Context) (any, error) { return handler(ctx, request) })
	setIf(marks, x.epoch != "", "Holdfast-Epoch", x.epoch)
	for name, values := range marks {
		md.Set(name, values...)
	}
	// A client's retry policy ignores a call that has sent headers. And the handler may have sent its own already.
	if err != nil && !isRecorded(marks) || grpc.SetHeader(ctx, md) != nil {
		grpc.SetTrailer(ctx, md)
	}
	return reply, err
}

// Stream is a [grpc.StreamServerInterceptor]. Streaming calls are not protected, so it refuses one whose key would
// promise that.
func (m *Middleware) Stream(server any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	r := requestOfCall(stream.Context(), info.FullMethod)
	if (rules{Options: m.options}).findKey(r.Header, nil) != (foundKey{}) {
		if stage := m.arrive(r).stage(); stage != StageOff && stage != StageObserve {
			return status.Error(codes.Unimplemented, "streaming calls are not protected: send the call without the key, once")
		}
	}
	return handler(server, stream)
}

func (x *exchange) protectCall(ctx context.Context, body []byte, marks http.Header, handler func(context.Context) (any, error)) (reply any, err error) {
	if !x.m.protected.take() {
		return nil, x.refuse(overloaded).grpcError()
	}
	defer x.m.protected.free()
	execution, replay, refusal := x.reserve(ctx, body)
	switch {
	case refusal != nil && refusal.Code == CodeKeyReused:
		return nil, messageReused().grpcError()
	case refusal != nil:
		return nil, refusal.grpcError()
	case replay != nil:
		if stored := valueOf(replay.Envelope, requestDigestHeader); stored != "" && x.isPartial() && stored != x.digestOfCall(body) {
			return nil, x.refuse(messageReused()).grpcError()
		}
		reply, ended, refusal := decodeCall(x.target, replay.Envelope)
		if refusal != nil {
			markReplay(marks, replay.Envelope)
			return nil, x.refuse(refusal).grpcError()
		}
		x.replayed(marks, replay)
		return reply, ended.Err()
	case execution == nil:
		x.mark(marks, Unprotected, completion{})
		return handler(ctx)
	}
	ctx, cancel := execution.shield(ctx)
	defer cancel()
	execution.run(ctx, func(ctx context.Context) { reply, err = handler(ctx) }, func() { x.abortCall(body) })
	if isOwnNotNow(err) {
		execution.SetDisposition(Release)
		marks.Set(pushbackHeader, fmt.Sprint(notNowPause.Milliseconds()))
		err = status.Error(codes.Unavailable, notNowText)
	}
	envelope, unencoded := encodeCall(reply, statusOf(err))
	facts := x.factsOf(envelope, pushbackOf(ctx, err))
	if unencoded != nil || len(envelope.Body) > x.maxResponseBytes() || x.isPartial() {
		envelope.Body, facts.Unavailable = nil, sizeExceeded
	}
	// A handler whose context has ended has given up.
	if err != nil && ctx.Err() != nil {
		facts.Interruption = pb.Interruption_INTERRUPTION_TIMEOUT
	}
	done := x.end(facts, x.digestOfCall(body))
	if done.first != nil {
		if first, ended, refusal := decodeCall(x.target, done.first.Envelope); refusal == nil {
			x.replayed(marks, done.first)
			return first, ended.Err()
		}
	}
	x.ended(marks, done)
	return reply, err
}

// isRecorded reports whether the outcome is stored, or on its way to the store.
func isRecorded(marks http.Header) bool {
	return isStored(marks) || Verdict(marks.Get("Idempotency-Status")) == Unrecorded
}

// abortCall is called when the handler has panicked.
func (x *exchange) abortCall(body []byte) {
	envelope, _ := encodeCall(nil, statusOf(handlerFailed(0).grpcError()))
	x.died(http.Header{}, x.end(x.factsOfPanic(envelope), x.digestOfCall(body)))
}

// digestOfCall returns "" if the store has compared the whole message.
func (x *exchange) digestOfCall(body []byte) string {
	if !x.isPartial() {
		return ""
	}
	return fmt.Sprintf("%x", sha256.Sum256(body))
}

// pushbackOf returns the header with which a handler has invited the retry of its error, if it has.
func pushbackOf(ctx context.Context, err error) http.Header {
	if err == nil {
		return nil
	}
	// A wrapper of the stream would see the metadata too, but grpc.SetSendCompressor accepts none.
	var pushback []string
	stream := grpc.ServerTransportStreamFromContext(ctx)
	if s, ok := stream.(interface{ Trailer() metadata.MD }); ok {
		pushback = s.Trailer().Get(pushbackHeader)
	}
	if s, ok := stream.(interface{ Header() (metadata.MD, error) }); ok {
		header, _ := s.Header()
		pushback = append(pushback, header.Get(pushbackHeader)...)
	}
	return http.Header{pushbackHeader: pushback}
}

func (r *Refusal) grpcError() error {
	details := []protoadapt.MessageV1{&errdetails.ErrorInfo{
		Reason: r.Code, Domain: "holdfast", Metadata: map[string]string{"retryable": strconv.FormatBool(r.Retryable())},
	}}
	if r.Retryable() {
		details = append(details, &errdetails.RetryInfo{RetryDelay: durationpb.New(r.RetryAfter)})
	}
	refused, err := status.New(catalog[r.Code].grpc, r.Detail).WithDetails(details...)
	if err != nil {
		return err
	}
	return refused.Err()
}

// statusOf returns the status that a server sends for the error of a handler.
func statusOf(err error) *status.Status {
	if s, ok := status.FromError(err); ok {
		return s
	}
	return status.FromContextError(err)
}

func requestOfCall(ctx context.Context, method string) *http.Request {
	r := &http.Request{
		Method: http.MethodPost, RequestURI: method, URL: &url.URL{Path: method}, Header: http.Header{}, Body: http.NoBody,
	}
	md, _ := metadata.FromIncomingContext(ctx)
	for name, values := range md {
		for _, value := range values {
			switch {
			case name == ":authority":
				r.Host = value
			case strings.HasSuffix(name, "-bin"):
				r.Header.Add(name, base64.RawStdEncoding.EncodeToString([]byte(value)))
			default:
				r.Header.Add(name, value)
			}
		}
	}
	return r.WithContext(ctx)
}
