package holdfast

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/rpc"
)

// A panic is not recovered, so its type is not known.
const exceptionOfPanic = "panic"

var wireDispositions = map[Disposition]pb.Disposition{
	Store: pb.Disposition_DISPOSITION_STORED, Release: pb.Disposition_DISPOSITION_RELEASED, Lapse: pb.Disposition_DISPOSITION_LAPSES,
}

// exceptionOf names the type of an error, behind the wrappers of fmt.Errorf. Its message may have personal data.
func exceptionOf(err error) string {
	name := strings.TrimPrefix(fmt.Sprintf("%T", err), "*")
	if name == "fmt.wrapError" && errors.Unwrap(err) != nil {
		return exceptionOf(errors.Unwrap(err))
	}
	return name
}

// end reports how the execution has ended, and waits at most timeout for what the store decides. The work may still be
// running, as when it streams its response. Unless the store settles the key, the lease then lasts until the work stops.
func (e *Execution) end(facts *pb.EndRequest, timeout time.Duration) completion {
	isRunning := !isClosed(e.stopped)
	// A panic stops no other goroutine.
	facts.MayContinue = facts.MayContinue || isRunning || e.hasPanicked
	facts.ReceivedStatuses, facts.Recoverable = e.receivedStatuses(), e.hasReceipt()
	facts.Disposition = wireDispositions[e.Disposition()]
	if facts.Response != nil {
		// The application may reuse its buffer while the retries go on.
		facts.Response.Body = bytes.Clone(facts.Response.Body)
	}
	send := func() completion { return e.sendEnd(facts) }
	return e.settle(timeout, func(answered func(completion)) {
		workEnd := e.renewal.limit.Load()
		done := e.sendWithRetries(send)
		if answered(done); !isRunning || !done.isUnsettled {
			return
		}
		e.renewal.limit.Store(workEnd)
		<-e.stopped
		facts.MayContinue, facts.Disposition = e.hasPanicked, wireDispositions[e.Disposition()]
		e.sendWithRetries(send)
	})
}

// sendEnd ends the renewals with the last answer.
func (e *Execution) sendEnd(facts *pb.EndRequest) completion {
	isLast := isClosed(e.stopped)
	hasExtended := e.renewal.watch()
	done := e.grant.end(facts)
	// A failure that may be repeated counts as released, and the store ends its lease for that.
	if done.verdict == Released || done.isUnsettled && isLast {
		// An extension that has overtaken the End would make the retry wait for a whole lease.
		if e.renewal.stopAndWait(); hasExtended() {
			e.grant.end(facts)
		}
	}
	return done
}

// end sends facts, with what the grant knows.
func (g *Grant) end(facts *pb.EndRequest) completion {
	facts.Tenant, facts.Key, facts.Token, facts.Kind = g.Tenant, g.Key, g.Token, g.kind
	facts.LeaseMs, facts.RetentionMs = new(rpc.Millis(max(g.Remaining(), minLease))), g.retentionMs()
	answer, err := g.call(context.Background(), &pb.SessionCall{Call: &pb.SessionCall_End{End: facts}})
	if err != nil {
		return completion{verdict: Unrecorded, err: err}
	}
	var done completion
	switch outcome := answer.GetEnd().GetOutcome().(type) {
	case *pb.EndResponse_Held:
		g.warnOfHold(outcome.Held.GetCause())
		return completion{verdict: Unknown, isUnsettled: true}
	case *pb.EndResponse_Lapses:
		return completion{verdict: Unknown, isUnsettled: true}
	case *pb.EndResponse_Stored:
		stored := outcome.Stored
		done = completion{verdict: Executed, unavailable: stored.GetUnavailable(), isFailure: stored.GetOutcomeUnknown()}
		done.expires = time.UnixMilli(int64(stored.GetExpiresAtUnixMs()))
		if done.unavailable != facts.Unavailable && g.client.advice.TakeTurn(refusedResponse) {
			g.client.log.Warn(refusedResponse)
		}
	case *pb.EndResponse_Late:
		done = completion{verdict: Unrecorded, first: outcome.Late.GetFirst()}
	case *pb.EndResponse_Released:
		done = completion{verdict: Released}
		g.withdrawLostReserve(nil)
	case *pb.EndResponse_StaleToken:
		done = completion{verdict: Unknown}
		g.withdrawLostReserve(outcome.StaleToken)
	default:
		return completion{verdict: Unrecorded, err: unknownAnswer()}
	}
	g.setFinishBy(time.Time{})
	return done
}

// warnOfHold logs, once, why the key is about to be held. Without a cause the program has left the completion to others.
func (g *Grant) warnOfHold(cause string) {
	if cause != "" && !g.isQuiet.Swap(true) {
		g.client.log.Warn("an attempt has no outcome, so its key will be held unless a response follows",
			"tenant", g.Tenant, "key", g.Key, "cause", cause)
	}
}
