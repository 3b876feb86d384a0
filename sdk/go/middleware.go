package holdfast

import (
	"context"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/grpc/codes"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/advice"
	"holdfast.invalid/holdfast/internal/memory"
	"holdfast.invalid/holdfast/internal/running"
)

// Middleware executes a request with a key once, and gives every retry the first response. It belongs after
// authentication, so that replays are authenticated too, and before anything that reads the body. If several find
// the same tenant and key in a request, the first one applies.
type Middleware struct {
	client              *Client
	options             *Options
	requests, responses memory.Budget
	protected, observed slots
	advice              advice.Log
}

// NewMiddleware returns an error only for invalid options.
func NewMiddleware(client *Client, options Options) (*Middleware, error) {
	if err := options.validate(); err != nil {
		return nil, err
	}
	o := options.withDefaults()
	return &Middleware{
		client: client, options: o, advice: advice.Log{Logger: client.log},
		requests: memory.Budget{Limit: o.MaxBufferedBytes}, responses: memory.Budget{Limit: o.MaxBufferedBytes},
		protected: make(slots, o.MaxProtected), observed: make(slots, o.MaxObserved),
	}, nil
}

// Handler protects next, which finds its [Execution] with [FromContext].
//
// The context of a protected request has the caller's values, but not its deadline. It ends with the caller's only once
// the outcome is known or the work limit has passed.
//
// Handler panics if next is a Gin engine, which hides the failures of its handlers: use holdfastgin.
func (m *Middleware) Handler(next http.Handler) http.Handler {
	if isFrom(next, "github.com/gin-gonic/gin") {
		panic("holdfast: the middleware wraps a Gin engine, so a panic that the engine recovers could be stored as a success: " +
			"mount it with engine.Use(holdfastgin.Middleware(m)), after gin.Recovery")
	}
	return http.HandlerFunc(func(w http.ResponseWriter, original *http.Request) {
		if isSafe(original.Method) && !slices.Contains(m.options.Methods, original.Method) {
			next.ServeHTTP(w, original)
			return
		}
		x := m.arrive(original)
		r := original.WithContext(running.MarkRequest(original.Context()))
		// The server removes the files of a form, and outer middleware reads the route, only from its own request.
		defer func() { original.MultipartForm, original.Pattern = r.MultipartForm, r.Pattern }()
		var body requestBody
		defer m.requests.Free(&body.share)
		if x.needsBody() {
			body.buffer(x, w, r)
		}
		refusal := x.classify(r, body.bytes, body.refusal)
		switch {
		case refusal != nil:
		case x.key == "":
			tee(r, x.comparison())
			next.ServeHTTP(w, r)
		case x.observed:
			x.observeHTTP(w, r, next)
		default:
			refusal = x.protectHTTP(w, r, next, &body)
		}
		if refusal != nil {
			refusal.response(x.Options, x.epoch).ServeHTTP(w, r)
		}
	})
}

func (x *exchange) observeHTTP(w http.ResponseWriter, r *http.Request, next http.Handler) {
	s := x.newShadow()
	tee(r, s.receive)
	s.run(func() observation {
		var seen observation
		upload, watched := watchUpload(r), &statusWriter{wrapper: wrapper{w, r.Context()}}
		watched.beforeHeader = func() {
			seen = observation{&pb.Envelope{Status: uint32(watched.status)}, w.Header().Clone(), upload.state()}
			addLine(seen.response, "content-type", seen.header.Get("Content-Type"))
		}
		next.ServeHTTP(watched, r)
		watched.begin(http.StatusOK)
		return seen
	})
}

func (x *exchange) protectHTTP(w http.ResponseWriter, r *http.Request, next http.Handler, body *requestBody) *Refusal {
	// The status of such a call is in its trailers, so a failure would be stored as a 200.
	if kind := r.Header.Get("Content-Type"); strings.HasPrefix(kind, grpcType) && !strings.HasPrefix(kind, webType) {
		x.report(CodeNotComparable, nil)
		Response{Header: http.Header{
			"Content-Type": {grpcType}, "Grpc-Status": {strconv.Itoa(int(codes.Unimplemented))},
			"Grpc-Message": {"the HTTP middleware does not protect gRPC calls: mount the interceptor"},
		}}.ServeHTTP(w, r)
		return nil
	}
	if !x.m.protected.take() {
		return x.refuse(overloaded)
	}
	defer x.m.protected.free()
	if !x.needsBody() {
		body.buffer(x, w, r)
	}
	if body.refusal != nil {
		return x.refuse(body.refusal)
	}
	if x.Key.isWebhook() && len(body.bytes) <= x.MaxRequestBytes {
		x.delivery = body
	}
	switch execution, replay, refusal := x.reserve(r.Context(), body.bytes); {
	case refusal != nil && refusal.postponesEvent() && x.keepDelivery():
		x.acknowledge(w)
	case refusal != nil && refusal.Code == CodeKeyReused && isWebCall(r.Header):
		return messageReused()
	case refusal != nil:
		return refusal
	case replay != nil:
		return x.replayHTTP(w, r, replay)
	case execution == nil:
		mark := func() { x.mark(w.Header(), Unprotected, completion{}) }
		mark()
		next.ServeHTTP(&statusWriter{wrapper: wrapper{w, r.Context()}, beforeHeader: mark}, r)
	default:
		ctx, cancel := execution.shield(r.Context())
		defer cancel()
		var rest *upload
		if len(body.bytes) > x.MaxRequestBytes {
			rest = hashUpload(r)
		}
		recorder := newRecorder(x, execution, rest, wrapper{w, ctx})
		execution.run(ctx, func(ctx context.Context) {
			*r = *r.WithContext(ctx)
			defer recorder.catchNotNow()
			next.ServeHTTP(recorder, r)
		}, recorder.abort)
		recorder.finish()
	}
	return nil
}

func (x *exchange) replayHTTP(w http.ResponseWriter, r *http.Request, replay *pb.Replay) *Refusal {
	if stored := valueOf(replay.Envelope, requestDigestHeader); stored != "" && x.isPartial() {
		if refusal := x.compareUpload(w, r, stored); refusal != nil {
			return x.refuse(refusal)
		}
	}
	response, refusal := decode(replay.Envelope)
	switch {
	case refusal == nil:
	// A sender reads only the status, and would retry a refusal for days.
	case x.Key.isWebhook() && refusal.outcome != nil && refusal.outcome.Status/100 == 2:
		response = Response{Status: refusal.outcome.Status, Header: http.Header{}}
	default:
		markReplay(w.Header(), replay.Envelope)
		return x.refuse(refusal)
	}
	var share memory.Share
	if !x.m.responses.Take(&share, len(response.Body)) {
		return x.refuse(overloaded)
	}
	defer x.m.responses.Free(&share)
	x.replayed(response.Header, replay)
	x.replayCookies(w.Header(), replay.Envelope)
	response.ServeHTTP(w, nil)
	return nil
}

// slots counts requests against a limit.
type slots chan struct{}

func (s slots) take() bool {
	select {
	case s <- struct{}{}:
		return true
	default:
		return false
	}
}

func (s slots) free() { <-s }
