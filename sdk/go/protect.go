package holdfast

import (
	"context"
	"net/http"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/rpc"
)

// reserve returns one of its results, or none if the request is to be executed unprotected. It reports the verdict
// unless it returns an execution or a replay.
func (x *exchange) reserve(caller context.Context, body []byte) (*Execution, *pb.Replay, *Refusal) {
	if refusal := x.describe(x.key, body); refusal != nil {
		return nil, nil, x.refuse(refusal)
	}
	defer x.m.client.tasks.add(nil)()
	first := x.call
	first.passesGate = x.failsOpen()
	// The call outlives the caller of the request, so that a grant is released and does not lapse.
	d := x.m.client.reserve(rpc.NewRequest(), first)
	x.epoch = d.epoch
	if d.replay != nil {
		return nil, d.replay, nil
	}
	if d.err != nil && !d.isGateOpen {
		return nil, nil, x.refuse(d.err)
	}
	if caller.Err() != nil {
		if d.grant != nil {
			d.grant.drop()
		}
		x.report("caller-gone", d.err)
		// After a deadline the caller may still listen, and must not get an empty 200.
		return nil, nil, storeUnavailable("the request ended before the store responded", 0)
	}
	if d.grant == nil {
		x.report(Unprotected, d.err)
		return nil, nil, nil
	}
	execution, err := d.grant.execute(x.WorkLimit, x.header)
	if err != nil {
		return nil, nil, x.refuse(err)
	}
	execution.request, x.execution = x, execution
	execution.outer = FromContext(caller)
	return execution, nil, nil
}

// replayed reports a replay, and marks its header.
func (x *exchange) replayed(header http.Header, replay *pb.Replay) {
	x.completed = time.UnixMilli(int64(replay.CompletedAtUnixMs))
	x.report(Replayed, nil)
	x.mark(header, Replayed, completion{
		expires: time.UnixMilli(int64(replay.ExpiresAtUnixMs)), unavailable: valueOf(replay.Envelope, unavailableHeader),
	})
	markReplay(header, replay.Envelope)
}

// markReplay adds what a retry has to know about a stored failure or 429, also if it gets a refusal in place of that.
func markReplay(header http.Header, stored *pb.Envelope) {
	markFailure(header, isFailure(stored))
	if stored.GetStatus() == http.StatusTooManyRequests && !isFailure(stored) {
		header.Set("Idempotency-Hint", "a 429 is final for its key unless it has Retry-After: let the rate limiter send that header")
	}
}

// end reports how the execution has ended, before its caller is answered, so that a retry finds the key that way.
// requestDigest may be empty. If another attempt was recorded first, the result has its response.
func (x *exchange) end(facts *pb.EndRequest, requestDigest string) completion {
	if facts.Response != nil {
		addLine(facts.Response, requestDigestHeader, requestDigest)
	}
	done := x.execution.end(facts, x.RecordTimeout)
	switch {
	case x.delivery == nil:
	// The caller has waited for the store long enough.
	case done.err != nil:
		x.m.client.tasks.start(func() { x.keepDelivery() })
	case done.verdict == Released || done.verdict == Unknown:
		x.keepDelivery()
	}
	return done
}

// ended reports an execution whose caller gets its own response, and marks the header of that.
func (x *exchange) ended(header http.Header, done completion) {
	x.report(done.verdict, done.err)
	x.mark(header, done.verdict, done)
}

// died is like ended, for a handler that has failed without a response.
func (x *exchange) died(header http.Header, done completion) {
	if done.verdict == Unknown {
		x.report("died", nil)
	} else {
		x.ended(header, done)
	}
}

// failure returns the envelope for a handler that has no response.
func (x *exchange) failure(status int) *pb.Envelope {
	return handlerFailed(status).response(x.Options, "").encode(anyHeader)
}

// mark writes the headers that say what happened to the key. They replace those of the application.
func (x *exchange) mark(header http.Header, verdict Verdict, done completion) {
	protected := verdict != Unprotected
	expires := protected && !done.expires.IsZero()
	accepted := expires && (verdict == Executed || verdict == Replayed)
	header.Set("Idempotency-Status", string(verdict))
	if protected {
		header.Set(x.keyHeader(), x.line)
	}
	setIf(header, verdict == Replayed, "Idempotent-Replayed", "true")
	setIf(header, expires, "Idempotency-Expires", done.expires.UTC().Format(time.RFC3339))
	setIf(header, protected && x.epoch != "", "Holdfast-Epoch", x.epoch)
	setIf(header, protected && done.unavailable != "", "Idempotency-Replay-Unavailable", done.unavailable)
	markFailure(header, done.isFailure)
	setIf(header, accepted && x.Profile == ProfileOASIS, "Repeatability-Result", "accepted")
}

// markFailure tells a caller that the work may have happened, and that no retry changes the response.
func markFailure(header http.Header, isFailure bool) {
	if setIf(header, isFailure, "Idempotency-Outcome", unknownOutcome); isFailure {
		header.Set("Stripe-Should-Retry", "false")
	}
}
