package holdfast

import (
	"cmp"
	"context"
	"errors"
	"net/http"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/running"
)

// Do calls effect once for the key of an operation, or returns the stored response. It extends the lease meanwhile.
//
// If effect is not called, the error is that of [Client.Reserve] or [Grant.Start]. An error of effect is returned with a
// verdict: with [ErrNotNow] the key is released, after any other error or a panic it lapses, and is then held
// unless the operation is Repeatable. The ErrNotNow of a Do within effect, on its goroutine or with its context, releases
// only the inner key.
//
// After a few held attempts in a row the store pauses the endpoint, or this process: new keys get a retryable [*Refusal]
// until a trial succeeds. That does not apply with the context of a server's request, or of another execution.
//
// Once effect has succeeded Do returns no error, even if ctx has ended. If the store does not confirm the response
// within 5 s, the verdict is [Unrecorded], and the client retries for five minutes.
func (c *Client) Do(ctx context.Context, op Operation, effect func(context.Context, *Execution) (Response, error)) (Result, error) {
	// A shutdown must not close the client between the reservation and the execution.
	defer c.tasks.add(nil)()
	kind := pb.WorkKind_WORK_KIND_JOB
	// A stranger could cause the failures that pause such work, and no queue would deliver it again.
	if FromContext(ctx) != nil || running.IsOfRequest(ctx) {
		kind = pb.WorkKind_WORK_KIND_UNSPECIFIED
	}
	reservation, err := c.reserveOperation(ctx, op, kind)
	if err != nil {
		return Result{}, err
	}
	if reservation.Replay != nil {
		return Result{*reservation.Replay, Replayed}, nil
	}
	e, err := reservation.Grant.execute(cmp.Or(op.WorkLimit, defaultWorkLimit), nil)
	if err != nil {
		return Result{}, err
	}
	e.outer = FromContext(ctx)
	var response Response
	e.run(e.attach(ctx), func(ctx context.Context) { response, err = effect(ctx, e) }, func() {
		e.end(&pb.EndRequest{Exception: exceptionOfPanic}, defaultRecordTimeout)
	})
	if isOwnNotNow(err) {
		if e.SetDisposition(Release); FromContext(ctx) != nil || running.IsOnStack() {
			err = innerNotNow{err}
		}
	}
	disposition := cmp.Or(e.Disposition(), Store)
	if err == nil && disposition == Store {
		envelope := response.encode(anyHeader)
		response.Status = int(envelope.Status)
		return e.record(envelope, defaultRecordTimeout).result(response), nil
	}
	facts := &pb.EndRequest{Response: &pb.Envelope{Status: uint32(cmp.Or(response.Status, http.StatusOK))}}
	if err != nil {
		facts = &pb.EndRequest{Exception: exceptionOf(err), MayContinue: true}
	}
	verdict := Unknown
	if e.end(facts, defaultRecordTimeout).verdict == Released {
		verdict = Released
	}
	// That one call of the effect did nothing must not read as if the whole operation did nothing.
	if inner, ok := errors.AsType[*Error](err); ok && inner.Definite && disposition != Release {
		err = &Error{
			Code: inner.Code, Message: "within the effect: " + err.Error(), Retryable: inner.Retryable, RetryAfter: inner.RetryAfter,
			cause: err, key: inner.key,
		}
	}
	return Result{response, verdict}, err
}
