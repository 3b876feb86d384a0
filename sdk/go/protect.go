package holdfast

import (
	"context"
	"net/http"
	"strings"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/keys"
)

// reserve returns one of its results, or none if the request is to be executed unprotected. It reports the verdict
// unless it returns an execution or a replay.
func (x *exchange) reserve(caller context.Context, body []byte) (*Execution, *pb.Replay, *Refusal) {
	if refusal := x.describe(body); refusal != nil {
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
	if d.err != nil {
		switch code := refusalOf(d.err).Code; {
		case code == CodeKeyReused || code == CodeNotComparable || code == CodeOtherCaller:
			replay, refusal := x.recallRedirect(caller, d.err)
			return nil, replay, refusal
		case !d.isGateOpen:
			return nil, nil, x.refuse(d.err)
		}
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
	done := completionOf(replay.Envelope, nil)
	done.expires = time.UnixMilli(int64(replay.ExpiresAtUnixMs))
	x.mark(header, Replayed, done)
	markReplay(header, replay.Envelope)
}

// markReplay adds what a retry has to know about a stored failure or 429, also if it gets a refusal in place of that.
func markReplay(header http.Header, stored *pb.Envelope) {
	markFailure(header, isFailure(stored))
	if stored.GetStatus() == http.StatusTooManyRequests && !isFailure(stored) {
		header.Set("Idempotency-Hint", "a 429 is final for its key unless it has Retry-After: let the rate limiter send that header")
	}
}

// keep ends an execution whose response the store gets. If another attempt was recorded first, the result has its
// response. Report any other result with [exchange.recorded].
func (x *exchange) keep(d Disposition, envelope *pb.Envelope, requestDigest string) completion {
	addLine(envelope, requestDigestHeader, requestDigest)
	if d == storeForCaller {
		verdict, err := x.execution.refuse(envelope, x.call.caller, x.RecordTimeout)
		return completion{err: err, ofRefusal: verdict}
	}
	if d == storeFailure {
		addLine(envelope, outcomeHeader, unknownOutcome)
	}
	return x.execution.record(envelope, x.RecordTimeout)
}

// recorded reports an execution whose caller gets its own response, and marks the header of that.
func (x *exchange) recorded(header http.Header, done completion) {
	verdict := Executed
	if done.ofRefusal != "" {
		verdict = done.ofRefusal
	} else if done.err != nil || done.first != nil {
		verdict = Unrecorded
	}
	x.report(verdict, done.err)
	x.mark(header, verdict, done)
}

// leave ends an execution without a record, before its caller is answered, so that a retry finds the key that way.
func (x *exchange) leave(header http.Header, d Disposition, cause string) {
	verdict, err := x.execution.leave(d, cause, x.RecordTimeout)
	x.keepDelivery()
	x.report(verdict, err)
	x.mark(header, verdict, completion{})
}

// die ends an execution that has no response. A panic stops no other goroutine, so the lease runs out, unless the handler
// has stated that nothing was executed.
func (x *exchange) die(header http.Header, cause string) {
	if x.execution.Disposition() == Release {
		x.leave(header, Release, cause)
		return
	}
	_, err := x.execution.leave(Lapse, cause, x.RecordTimeout)
	x.keepDelivery()
	x.report("died", err)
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

// redirectCall reserves the child key under which a 307 or 308 is stored. Such a redirect releases the key, and the
// request that follows it takes the key for another address. A retry at the first address then differs from that.
func (x *exchange) redirectCall() reserveCall {
	call := x.call
	call.key, call.wait, call.repeatable = keys.Child(call.key, "redirect "+x.path()), 0, true
	call.kind = pb.WorkKind_WORK_KIND_UNSPECIFIED
	return call
}

// rememberRedirect ignores failures: a retry then gets key-reused, and is not executed.
func (x *exchange) rememberRedirect(status int, header http.Header) {
	ctx, cancel := context.WithTimeout(context.Background(), x.RecordTimeout)
	defer cancel()
	if grant := x.m.client.reserve(ctx, x.redirectCall()).grant; grant != nil {
		grant.complete(ctx, Response{Status: status, Header: header}.encode(func(name string) bool {
			return name == "location" || x.storesHeader(name) && !strings.HasPrefix(name, "content-")
		}))
	}
}

// recallRedirect returns the redirect that this request got before, or else refuses it for the mismatch.
func (x *exchange) recallRedirect(ctx context.Context, mismatch error) (*pb.Replay, *Refusal) {
	call := x.redirectCall()
	// A Reserve alone would leave a record for every reused key.
	record, err := x.m.client.Lookup(ctx, call.tenant, call.key)
	if keepsMethod(int(record.GetEnvelope().GetStatus())) {
		d := x.m.client.reserve(context.Background(), call)
		if keepsMethod(int(d.replay.GetEnvelope().GetStatus())) {
			x.epoch = d.epoch
			return d.replay, nil
		}
		if err = d.err; d.grant != nil {
			d.grant.drop()
		}
	}
	// After a restore every absent key gets grant-unknown, which must not turn the refusal into a 500.
	if failure, ok := err.(*Error); ok && failure.Code != "grant-unknown" {
		return nil, x.refuse(failure)
	}
	return nil, x.refuse(mismatch)
}
