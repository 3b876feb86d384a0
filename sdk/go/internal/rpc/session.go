package rpc

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

const (
	connectTimeout = 3 * time.Second
	pingPeriod     = 10 * time.Second
	pingTimeout    = 5 * time.Second
	// With more calls on one session, the node is slower than its callers.
	maxCalls = 16_384
	// A message takes no further call from this size on. With the largest call it stays below the limit of a node.
	batchBytes       = 64 << 10
	maxCallBytes     = 1<<20 + 128<<10
	maxResponseBytes = 8 << 20
	windowBytes      = 2 << 20
)

// session is a connection to a node, with one stream that carries many calls. One that has ended is replaced, so the
// backoff of gRPC never delays the return of a node.
type session struct {
	token    string
	ctx      context.Context // Ends with a *Failure.
	end      context.CancelCauseFunc
	users    atomic.Int64 // The calls, and the node until it replaces the session.
	lastID   atomic.Uint64
	received atomic.Uint64 // Counts the messages of the node.
	onHeard  func(at time.Time)
	endedAt  atomic.Pointer[time.Time] // Set before the calls learn that the connection has ended.
	outbox   chan *pending

	ready  chan struct{} // Closed when the next two fields are set.
	conn   *grpc.ClientConn
	places places

	sent sync.Map // From id to *pending.
}

type pending struct {
	id      uint64
	encoded []byte
	kind    kind
	answer  chan *pb.SessionAnswer
}

func newSession(ctx context.Context, address, token string, config func() *tls.Config, onHeard func(time.Time)) *session {
	s := &session{token: token, onHeard: onHeard, outbox: make(chan *pending), ready: make(chan struct{})}
	s.ctx, s.end = context.WithCancelCause(ctx)
	s.users.Store(1)
	go func() {
		stream, failure := s.open(address, config())
		if failure == nil {
			close(s.ready)
			go s.write(stream)
			failure = s.read(stream)
		}
		s.endedAt.Store(new(time.Now()))
		s.end(failure)
		if s.conn != nil {
			s.conn.Close()
		}
	}()
	return s
}

// heard records that something has come from a node. A caller may wake up to its response after the connection has
// ended. With that time, a dead node would seem to have outlived the calls that it has failed, and keep the gate closed.
func (s *session) heard() {
	at := time.Now()
	if ended := s.endedAt.Load(); ended != nil {
		at = *ended
	}
	s.onHeard(at)
}

func (s *session) leave() {
	if s.users.Add(-1) == 0 {
		s.end(errClosed)
	}
}

func (s *session) open(address string, config *tls.Config) (grpc.ClientStream, *Failure) {
	unreachable := func(why any) *Failure {
		return connectionFailure("unreachable", fmt.Sprintf("cannot reach a node at %s (%v)", address, why))
	}
	defer time.AfterFunc(connectTimeout, func() { s.end(unreachable("no response")) }).Stop()
	security, watcher := insecure.NewCredentials(), &alertWatcher{}
	if config != nil {
		security, watcher.TransportCredentials = watcher, credentials.NewTLS(config)
	}
	// gRPC keeps only the text of this error.
	var lacksMeans, foundNoListener atomic.Bool
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := dialName(ctx, address)
		lacksMeans.CompareAndSwap(false, causedByProcess(err))
		foundNoListener.Store(isConnectionRefused(err))
		return conn, err
	}
	var err error
	s.conn, err = grpc.NewClient("passthrough:///"+address, grpc.WithContextDialer(dial),
		grpc.WithTransportCredentials(security), grpc.WithNoProxy(),
		grpc.WithStaticStreamWindowSize(windowBytes), grpc.WithStaticConnWindowSize(2*windowBytes),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: pingPeriod, Timeout: pingTimeout}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxResponseBytes)))
	if err != nil {
		return nil, unreachable(err)
	}
	var hello pb.SessionResponse
	stream, err := s.conn.NewStream(metadata.AppendToOutgoingContext(s.authorized(s.ctx), "holdfast-follows-limit", "1"),
		&grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, "/holdfast.v1.Reservations/Session")
	if err == nil {
		err = stream.RecvMsg(&hello)
	}
	if watcher.refused.Load() {
		// Another node may trust the certificate, while a CA is replaced.
		return nil, connectionFailure("unauthenticated", "the node at "+address+" requires a valid client certificate")
	}
	if err != nil {
		failure := s.failureOf(err)
		if failure.unresponsive {
			failure = unreachable(failure.Message)
			failure.causedByProcess, failure.foundNoListener = lacksMeans.Load(), foundNoListener.Load()
		}
		failure.unresponsive = failure.Retryable
		return nil, failure
	}
	s.heard()
	s.places.open(int(min(max(hello.MaxInFlight, 1), maxCalls)))
	return stream, nil
}

// failureOf converts an error of gRPC, and records it if it has come from a node.
func (s *session) failureOf(err error) *Failure {
	failure := failureOfStatus(err)
	if failure.isFromNode {
		s.heard()
	}
	return failure
}

// authorized replaces the metadata of ctx: that of the application is not meant for the store.
func (s *session) authorized(ctx context.Context) context.Context {
	md := metadata.MD{}
	if s.token != "" {
		md.Set("authorization", "Bearer "+s.token)
	}
	return metadata.NewOutgoingContext(ctx, md)
}

// admit waits until the session is open. Its failures are definite.
func (s *session) admit(ctx context.Context) *Failure {
	if s.users.Load() > maxCalls {
		return &Failure{Code: "client-overloaded", Message: "too many calls are queued: send fewer concurrently",
			Definite: true, Retryable: true, RetryAfter: 10 * time.Millisecond}
	}
	select {
	case <-s.ready:
	case <-s.ctx.Done():
	case <-ctx.Done():
	}
	return s.interruption(ctx, true)
}

// interruption returns a failure if the session or ctx has ended.
func (s *session) interruption(ctx context.Context, definite bool) *Failure {
	for _, ctx := range []context.Context{s.ctx, ctx} {
		if ctx.Err() != nil {
			return failureOfContext(ctx).withDefinite(definite)
		}
	}
	return nil
}

// takePlace waits for the place of a call, until ctx or the session ends at the latest.
func (s *session) takePlace(ctx context.Context, k kind, patience patience) (hasWaited bool, failure *Failure) {
	if s.places.takeAtOnce(k) {
		return false, nil
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(s.ctx, func() { cancel(context.Cause(s.ctx)) })()
	return true, s.places.await(ctx, k, patience)
}

// call sends a call that has a place, and waits for its answer. The place is free when the node has answered. The
// failure of a call that never reached the writer is definite.
func (s *session) call(ctx context.Context, call *pb.SessionCall, k kind) (*pb.SessionAnswer, *Failure) {
	deadline, _ := ctx.Deadline()
	call.Id, call.TimeoutMs = s.lastID.Add(1), max(Millis(time.Until(deadline)), 1)
	// Each caller encodes its own call, so that an invalid one does not end the session of all.
	encoded, failure := encode(&pb.SessionRequest{Calls: []*pb.SessionCall{call}})
	if failure != nil {
		s.places.free(k)
		return nil, failure
	}
	p, began := &pending{id: call.Id, encoded: encoded, kind: k, answer: make(chan *pb.SessionAnswer, 1)}, time.Now()
	interruption := func(definite bool) *Failure {
		failure := s.interruption(ctx, definite)
		failure.isBehind = s.ctx.Err() == nil && s.places.load().hasDelayed(p.id, began, time.Now())
		return failure
	}
	if !s.offer(ctx, p) {
		s.places.free(k)
		return nil, interruption(true)
	}
	select {
	case answer := <-p.answer:
		if failure := answer.GetFailure(); failure != nil {
			return nil, failureOfAnswer(failure)
		}
		return answer, nil
	case <-s.ctx.Done():
	case <-ctx.Done():
	}
	return nil, interruption(false)
}

// write sends all waiting calls in one message. No call waits for a batch to fill.
func (s *session) write(stream grpc.ClientStream) {
	for {
		var batch []byte
		add := func(p *pending) {
			batch, p.encoded = append(batch, p.encoded...), nil
			s.sent.Store(p.id, p)
		}
		select {
		case p := <-s.outbox:
			add(p)
		case <-s.ctx.Done():
			return
		}
		for more := true; more && len(batch) < batchBytes; {
			select {
			case p := <-s.outbox:
				add(p)
			default:
				more = false
			}
		}
		// Encoded messages in a row are one message with all their calls.
		var request pb.SessionRequest
		request.ProtoReflect().SetUnknown(batch)
		if stream.SendMsg(&request) != nil {
			return // The reader gets the reason.
		}
	}
}

func (s *session) read(stream grpc.ClientStream) *Failure {
	for {
		var response pb.SessionResponse
		if err := stream.RecvMsg(&response); err != nil {
			failure := s.failureOf(err)
			failure.Retryable, failure.unresponsive, failure.endedSession = true, true, true
			return failure
		}
		s.heard()
		s.received.Add(1)
		s.places.record(&response, time.Now())
		for _, answer := range response.Answers {
			if sent, ok := s.sent.LoadAndDelete(answer.Id); ok {
				p := sent.(*pending)
				s.places.free(p.kind)
				p.answer <- answer
			}
		}
	}
}

// offer hands a call to the writer.
func (s *session) offer(ctx context.Context, p *pending) bool {
	select {
	case s.outbox <- p:
		return true
	case <-s.ctx.Done():
	case <-ctx.Done():
	}
	return false
}

func encode(message proto.Message) ([]byte, *Failure) {
	encoded, err := proto.Marshal(message)
	if err != nil {
		return nil, &Failure{Code: "input-invalid", Message: err.Error(), Definite: true}
	}
	if len(encoded) > maxCallBytes {
		text := fmt.Sprintf("the call has %d bytes: send a body of at most 1 MiB", len(encoded))
		return nil, &Failure{Code: "body-too-large", Message: text, Definite: true}
	}
	return encoded, nil
}
