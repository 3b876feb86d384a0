package holdfast

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/retry"
	"holdfast.invalid/holdfast/internal/running"
)

const (
	// An outcome is retried for this time. The long pause applies while the retry budget is used up.
	completionLimit                      = 5 * time.Minute
	completionPause, longCompletionPause = 250 * time.Millisecond, 5 * time.Second
	// A record keeps 64 lapsed attempts, and is not granted after more. Those up to this one flag every later grant.
	maxLapsedFailures = 32
)

// Verdict says what happened to a request. The constants are the values of the header Idempotency-Status.
type Verdict string

const (
	Executed    Verdict = "executed"    // Executed now, and the outcome is stored.
	Replayed    Verdict = "replayed"    // The response is that of another attempt.
	Released    Verdict = "released"    // A retry is executed; after a 401, 402 or 403, only with other credentials.
	Unknown     Verdict = "unknown"     // The response is not stored. The lease expires, and the policy decides.
	Unrecorded  Verdict = "unrecorded"  // Executed now, but the store has not confirmed this outcome.
	Kept        Verdict = "kept"        // Not executed: the store has the event of a held webhook, and its sender may stop.
	Unprotected Verdict = "unprotected" // Executed without the store, because the endpoint fails open.
)

// Result is the response of an operation, and where it comes from.
type Result struct {
	Response
	Verdict Verdict
}

// completion is the result of reporting an outcome.
type completion struct {
	err         error
	expires     time.Time
	unavailable string     // Why retries do not get the body, if they do not.
	isFailure   bool       // The work may have happened.
	ofRefusal   Verdict    // Set if the response is kept for one caller only.
	first       *pb.Replay // The response of another attempt, if that was recorded first.
}

func completionOf(envelope *pb.Envelope, err error) completion {
	return completion{err: err, unavailable: valueOf(envelope, unavailableHeader), isFailure: isFailure(envelope)}
}

func (c completion) result(own Response) Result {
	if c.err == nil && c.first == nil {
		return Result{own, Executed}
	}
	if first, refusal := decode(c.first.GetEnvelope()); refusal == nil {
		return Result{first, Replayed}
	}
	return Result{own, Unrecorded}
}

func (g *Grant) complete(ctx context.Context, envelope *pb.Envelope) completion {
	request := &pb.CompleteRequest{Tenant: g.Tenant, Key: g.Key, Token: g.Token, Envelope: envelope}
	if g.omitted != "" {
		headers := append(slices.Clone(envelope.Headers), &pb.Header{Name: omittedHeader, Value: []byte(g.omitted)})
		request.Envelope = &pb.Envelope{Status: envelope.Status, Headers: headers, Body: envelope.Body}
	}
	if g.retention != 0 {
		request.RetentionMs = new(uint64(g.retention.Milliseconds()))
	}
	answer, err := g.call(ctx, &pb.SessionCall{Call: &pb.SessionCall_Complete{Complete: request}})
	done := completionOf(envelope, err)
	if isRefused(envelope, err) {
		g.client.log.Warn("the store refuses a response, so retries learn only that it was executed: "+
			"if it is too large, raise max_envelope_body_bytes on every node", "error", err)
		return g.complete(ctx, withoutResponse(envelope))
	}
	if err != nil {
		return done
	}
	g.setFinishBy(time.Time{})
	switch completed := answer.GetComplete().GetCompleted(); completed.GetRecorded() {
	case pb.Recorded_RECORDED_ANSWER, pb.Recorded_RECORDED_REPEATED:
		done.expires = time.UnixMilli(int64(completed.ExpiresAtUnixMs))
	case pb.Recorded_RECORDED_LATE:
		// Without the record the verdict is Unrecorded. A definite error of Lookup would deny the completion.
		record, _ := g.client.Lookup(ctx, g.Tenant, g.Key)
		done.first = &pb.Replay{
			Envelope: record.GetEnvelope(), CompletedAtUnixMs: record.GetCompletedAtUnixMs(),
			ExpiresAtUnixMs: completed.ExpiresAtUnixMs,
		}
	default:
		done.err = unknownAnswer()
	}
	return done
}

// isRefused reports whether the store may accept the outcome of an envelope in its place. The limits of a node may be
// lower than those of the policy.
func isRefused(envelope *pb.Envelope, err error) bool {
	return hasCode(err, "envelope-too-large", "envelope-invalid", "body-too-large", "input-invalid") &&
		valueOf(envelope, unavailableHeader) == ""
}

// record reports the outcome, and waits at most timeout. Its retries go on after that, and keep the lease alive, so that
// other attempts wait.
func (e *Execution) record(envelope *pb.Envelope, timeout time.Duration) completion {
	close(e.ended)
	e.renewal.setLimit(completionLimit)
	// The application may reuse its buffer while the retries go on.
	envelope.Body = bytes.Clone(envelope.Body)
	result := make(chan completion, 1)
	go func() {
		done := e.completeWithRetries(envelope)
		e.renewal.stop()
		e.settled()
		result <- done
	}()
	select {
	case done := <-result:
		return done
	case <-time.After(timeout):
		err := &Error{Code: "deadline-passed", Message: "the outcome is not confirmed yet, and is sent again", Retryable: true}
		return completionOf(envelope, err)
	}
}

func (e *Execution) completeWithRetries(envelope *pb.Envelope) completion {
	client := e.grant.client
	for {
		done := e.grant.complete(context.Background(), envelope)
		failure, failed := errors.AsType[*Error](done.err)
		if !failed {
			return done
		}
		pause := longCompletionPause
		if client.cluster.Budget.Spend() {
			pause = completionPause
		}
		if failure.Code == "overloaded" {
			pause += failure.RetryAfter
		}
		// A token that is replaced in time still delivers the outcome.
		temporary := failure.Retryable || failure.isAccessDenied()
		if !temporary || e.renewal.left() <= 0 || !retry.Sleep(client.cluster.Context(), pause) {
			client.log.Error("the outcome of an execution was not recorded", "tenant", e.Tenant, "error", failure)
			return done
		}
	}
}

// leave ends the execution without a record. The verdict is Released only if a retry is known to run at once.
func (e *Execution) leave(d Disposition, cause string, timeout time.Duration) (Verdict, error) {
	close(e.ended)
	defer e.settled()
	e.renewal.stop()
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	var err error
	switch {
	// The contract may be outdated or unknown, and the grant says what the store does.
	case d == holdNow, d == lapseNow && e.Holds:
		return Unknown, e.renewal.endWith(ctx, minLease, cause)
	case d == Release, d == lapseNow && e.PossibleDuplicate && e.Number > maxLapsedFailures:
		err = e.grant.Release(ctx)
	case d == lapseNow:
		err = e.renewal.endWith(ctx, minLease, cause)
	default:
		if cause != "" {
			e.renewal.runOut(ctx, cause)
		}
		return Unknown, nil
	}
	if err != nil {
		return Unknown, err
	}
	return Released, nil
}

// refuse ends the execution with a response that is final only for one caller.
func (e *Execution) refuse(refusal *pb.Envelope, caller []byte, timeout time.Duration) (Verdict, error) {
	close(e.ended)
	defer e.settled()
	e.renewal.stop()
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	refusal.Body = bytes.Clone(refusal.Body)
	if err := e.grant.release(ctx, refusal, caller); err != nil {
		return Unknown, err
	}
	return Released, nil
}

// run calls work, and then died if work panics or ends its goroutine. The panic goes on with its own stack.
func (e *Execution) run(ctx context.Context, work func(context.Context), died func()) {
	returned := false
	defer func() {
		if !returned {
			died()
		}
	}()
	running.Run(ctx, &e.grant.client.advice, func(ctx context.Context) {
		e.work.Store(running.Of(ctx))
		work(ctx)
	})
	returned = true
}
