package holdfast

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/retry"
)

const (
	// An outcome is retried for this time. The long pause applies while the retry budget is used up.
	completionLimit                      = 5 * time.Minute
	completionPause, longCompletionPause = 250 * time.Millisecond, 5 * time.Second
)

const refusedResponse = "the store refuses a response, so retries learn only that it was executed: " +
	"if it is too large, raise max_envelope_body_bytes on every node"

// Verdict says what happened to a request. The constants are the values of the header Idempotency-Status.
type Verdict string

const (
	Executed    Verdict = "executed"    // Executed now, and the outcome is stored.
	Replayed    Verdict = "replayed"    // The response is that of another attempt.
	Released    Verdict = "released"    // A retry is executed. After a refusal of its credentials it needs other ones.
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
	verdict     Verdict
	err         error
	expires     time.Time
	unavailable string     // Why retries do not get the body, if they do not.
	isFailure   bool       // The work may have happened.
	isUnsettled bool       // The key is left to its lease.
	first       *pb.Replay // The response of another attempt, if that was recorded first.
}

func (c completion) result(own Response) Result {
	if c.first != nil {
		if first, refusal := decode(c.first.Envelope); refusal == nil {
			return Result{first, Replayed}
		}
	}
	return Result{own, c.verdict}
}

func (g *Grant) complete(ctx context.Context, envelope *pb.Envelope) completion {
	request := &pb.CompleteRequest{Tenant: g.Tenant, Key: g.Key, Token: g.Token, Envelope: envelope, RetentionMs: g.retentionMs()}
	if g.omitted != "" {
		headers := append(slices.Clone(envelope.Headers), &pb.Header{Name: omittedHeader, Value: []byte(g.omitted)})
		request.Envelope = &pb.Envelope{Status: envelope.Status, Headers: headers, Body: envelope.Body}
	}
	answer, err := g.call(ctx, &pb.SessionCall{Call: &pb.SessionCall_Complete{Complete: request}})
	done := completion{verdict: Unrecorded, err: err}
	if isRefused(envelope, err) {
		g.client.log.Warn(refusedResponse, "error", err)
		return g.complete(ctx, withoutResponse(envelope))
	}
	if err != nil {
		return done
	}
	g.setFinishBy(time.Time{})
	switch completed := answer.GetComplete().GetCompleted(); completed.GetRecorded() {
	case pb.Recorded_RECORDED_ANSWER, pb.Recorded_RECORDED_REPEATED:
		done.verdict = Executed
	case pb.Recorded_RECORDED_LATE:
		// Without the record the verdict is Unrecorded. A definite error of Lookup would deny the completion.
		record, _ := g.client.Lookup(ctx, g.Tenant, g.Key)
		done.first = &pb.Replay{Envelope: record.GetEnvelope()}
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

// record reports the result of a job, and waits at most timeout.
func (e *Execution) record(envelope *pb.Envelope, timeout time.Duration) completion {
	// The application may reuse its buffer while the retries go on.
	envelope.Body = bytes.Clone(envelope.Body)
	return e.settle(timeout, func(answered func(completion)) {
		answered(e.sendWithRetries(func() completion { return e.grant.complete(context.Background(), envelope) }))
	})
}

// settle runs the last calls of an execution in the background, and waits at most timeout for their answer.
func (e *Execution) settle(timeout time.Duration, calls func(answered func(completion))) completion {
	result := make(chan completion, 1)
	go func() {
		calls(func(done completion) { result <- done })
		e.renewal.stop()
		e.markEnded()
		e.settled()
	}()
	if isClosed(e.stopped) {
		e.markEnded()
	}
	select {
	case done := <-result:
		return done
	case <-time.After(timeout):
		err := &Error{Code: "deadline-passed", Message: "the outcome is not confirmed yet, and is sent again", Retryable: true}
		return completion{verdict: Unrecorded, err: err}
	}
}

// sendWithRetries keeps the lease alive meanwhile, so that other attempts wait.
func (e *Execution) sendWithRetries(send func() completion) completion {
	client := e.grant.client
	e.renewal.setLimit(completionLimit)
	for {
		done := send()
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
