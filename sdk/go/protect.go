package holdfast

import (
	"context"
	"errors"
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
	d, mayFailOpen := x.decide()
	x.epoch = d.epoch
	if d.replay != nil {
		return nil, d.replay, nil
	}
	if d.err != nil {
		switch code := refusalOf(d.err).Code; {
		case code == CodeKeyReused || code == CodeNotComparable:
			replay, refusal := x.recallRedirect(caller, d.err)
			return nil, replay, refusal
		case d.permission == rpc.Closed:
			return nil, nil, x.refuse(d.err)
		case d.permission == rpc.Open:
		// The remaining cases are for failures that the gate has not judged, as with nodes before 0.9.0.
		case hasCode(d.err, "overloaded") && x.failsOpen() && x.findsKeyUnused():
			// An overloaded store may refuse a replay too, so only such a request fails open.
		case !mayFailOpen || !x.failsOpenAfter(d.err):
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
	execution.request = x
	execution.outer = FromContext(caller)
	return execution, nil, nil
}

// decide outlives the caller of the request, so that a grant is released and does not lapse.
func (x *exchange) decide() (d decision, mayFailOpen bool) {
	if x.Key.isSigned() {
		return x.reserveDelivery()
	}
	first := x.call
	first.passesGate = x.failsOpen()
	return x.m.client.reserve(rpc.NewRequest(), first), true
}

// findsKeyUnused reports whether the store shows that no attempt has the key, and that none has completed it.
func (x *exchange) findsKeyUnused() bool {
	record, err := x.m.client.Lookup(rpc.NewRequest(), x.call.tenant, x.key)
	state := record.GetState()
	isFree := errors.Is(err, ErrNotFound) || state == pb.KeyState_KEY_STATE_ABSENT || state == pb.KeyState_KEY_STATE_RELEASED
	return isFree && (!x.Key.isSigned() || !x.mayHaveSecondReceiver())
}

// replayed reports a replay, and marks its header.
func (x *exchange) replayed(header http.Header, replay *pb.Replay) {
	x.completed = time.UnixMilli(int64(replay.CompletedAtUnixMs))
	x.report(Replayed, nil)
	x.mark(header, Replayed, completion{
		expires:     time.UnixMilli(int64(replay.ExpiresAtUnixMs)),
		unavailable: valueOf(replay.Envelope, unavailableHeader),
	})
}

// recorded reports an execution whose caller gets its own response, and marks the header of that.
func (x *exchange) recorded(header http.Header, done completion) {
	verdict := Executed
	if done.err != nil || done.first != nil {
		verdict = Unrecorded
	}
	x.report(verdict, done.err)
	x.mark(header, verdict, done)
}

// leave ends an execution without a record, before its caller is answered, so that a retry finds the key that way.
func (x *exchange) leave(header http.Header, e *Execution, d Disposition) {
	verdict, err := e.leave(d, x.RecordTimeout)
	x.report(verdict, err)
	x.mark(header, verdict, completion{})
}

// die ends an execution that has no response. A panic stops no other goroutine, so the lease runs out.
func (x *exchange) die(e *Execution) {
	_, err := e.leave(Lapse, x.RecordTimeout)
	x.report("died", err)
}

// leaveUnanswered ends an execution whose error is answered outside the middleware, with a status that stays unseen.
func (x *exchange) leaveUnanswered(header http.Header, e *Execution) {
	if e.Disposition() == Release {
		x.leave(header, e, Release)
		return
	}
	_, err := e.leave(x.dispositionOfUnanswered(e.Disposition()), x.RecordTimeout)
	x.report(Unknown, err)
	x.mark(header, Unknown, completion{})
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
	setIf(header, accepted && x.Profile == ProfileOASIS, "Repeatability-Result", "accepted")
}

// redirectCall reserves the child key under which a 307 or 308 is stored. Such a redirect releases the key, and the
// request that follows it takes the key for another address. A retry at the first address then differs from that.
func (x *exchange) redirectCall() reserveCall {
	call := x.call
	call.key, call.wait = keys.Child(call.key, "redirect "+x.path()), 0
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
