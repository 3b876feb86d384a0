package holdfast

import (
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

// The codes of the refusals that [Client.Reserve] and [Client.Do] return.
const (
	CodeKeyReused         = "key-reused"
	CodeNotComparable     = "request-not-comparable"
	CodeOtherCaller       = "other-caller"
	CodeInProgress        = "in-progress"
	CodeOutcomeUnknown    = "outcome-unknown"
	CodeInDoubt           = "in-doubt"
	CodeSuperseded        = "superseded"
	CodeKeyExpired        = "key-expired"
	CodeRateLimited       = "rate-limited"
	CodeQuotaExceeded     = "quota-exceeded"
	CodeReplayUnavailable = "replay-unavailable"
	CodeStoreRefused      = "store-refused"
)

// Refusal says why a request is neither executed now nor replayed. An earlier attempt may have been executed.
type Refusal struct {
	Code       string // It has a page in docs/reference/errors.
	Detail     string
	RetryAfter time.Duration

	header    http.Header
	reason    string
	outcome   *storedOutcome
	sealed    bool
	ownStatus int    // Replaces that of the code, unless it is 0.
	limit     string // The name of the limit that has refused the key.
	isFinal   bool   // No retry helps, whatever the code says.
}

type storedOutcome struct {
	Status int     `json:"status"`
	SHA256 *string `json:"sha256"`
}

func (r *Refusal) Error() string { return "holdfast: " + r.Code + ": " + r.Detail }

// Retryable reports whether a retry with the same key may succeed, after RetryAfter.
func (r *Refusal) Retryable() bool { return catalog[r.Code].advice&retryable != 0 && !r.isFinal }

// Refusals of the middleware, which no application gets to change.
var (
	tenantMissing = refuse("tenant-missing", "the tenant of this request is unknown: send it with credentials")
	unreadable    = refuse("request-unreadable", "the request body ended early: send the request again")
	overloaded    = refuse("gateway-overloaded",
		"this gateway has too many requests in progress. The request was not executed: retry later").after(time.Second)
	bodyConsumed = refuse("body-consumed", "the request body was read before it reached the idempotency middleware. "+
		"The request was not executed: mount the middleware before the body parser")
)

var unquotable = regexp.MustCompile(`[^ -~]|["\\]`)

func refuse(code, format string, values ...any) *Refusal {
	return &Refusal{Code: code, Detail: fmt.Sprintf(format, values...)}
}

func (r *Refusal) after(pause time.Duration) *Refusal {
	r.RetryAfter, r.header = pause, http.Header{"Retry-After": {fmt.Sprint(secondsUp(pause))}}
	return r
}

func keyInvalid(format string, values ...any) *Refusal {
	return refuse("key-invalid", format, values...)
}

func keyMissing(place string) *Refusal {
	if place != "" {
		place = ". The key is " + place
	}
	return refuse("key-missing", "this request needs an idempotency key and has none: "+
		"send a new key for each operation, and the same one for its retries%s", place)
}

func keyReused() *Refusal {
	return refuse(CodeKeyReused, "the key was used for another request: use a new key for a new operation")
}

// messageReused is keyReused for gRPC. A map within an Any or an unknown field is compared in the order of its sender,
// and the advice to use a new key would repeat the effect.
func messageReused() *Refusal {
	return refuse(CodeKeyReused, "the key was used for a message with other bytes. If this is a retry, the message was "+
		"serialized differently, as happens with map fields: send the first bytes again, or serialize deterministically. "+
		"With a new key the operation may be executed twice")
}

func keyExpired() *Refusal {
	return refuse(CodeKeyExpired, "the key is older than the retention, so it is unknown whether it was executed "+
		"before. The request was not executed now")
}

func notComparable() *Refusal {
	return refuse(CodeNotComparable, "this request cannot be compared with the first one of its key, so it may be "+
		"another request. It was not executed: send it the same way as the first one")
}

func otherCaller() *Refusal {
	return refuse(CodeOtherCaller, "the key was first used with other credentials or another host name, and that request "+
		"may have been executed: if it was yours, look up its result, and do not send it again under a new key")
}

// handlerFailed is stored for a handler that has ended without a response.
func handlerFailed(status int) *Refusal {
	r := refuse("handler-failed", "the service failed while it executed this request, and the work may have happened: "+
		"look up its result before you send it again under a new key")
	r.ownStatus = status
	return r
}

func requestTimeout(limit time.Duration) *Refusal {
	return refuse("request-timeout", "the request body did not arrive within %d ms", limit.Milliseconds())
}

func storeUnavailable(detail string, pause time.Duration) *Refusal {
	return refuse("store-unavailable", "%s. The request was not executed: retry with the same key", detail).after(pause)
}

func storeRefused(detail string) *Refusal {
	return refuse(CodeStoreRefused, "the store rejects the call of this service: %s", detail)
}

func replayUnavailable(status int, reason, sha256 string) *Refusal {
	why := "was too large, is not kept by policy, or was erased"
	if reason == streaming {
		why = "was streamed, not stored"
	}
	r := refuse(CodeReplayUnavailable,
		"the request was executed with status %d, and its response %s: do not send it again", status, why)
	r.reason, r.outcome = reason, &storedOutcome{Status: status}
	if sha256 != "" {
		r.outcome.SHA256 = &sha256
	}
	return r
}

// sealedKey names no status in its detail, since that of a seal was never sent by the service.
func sealedKey(status int, reason string) *Refusal {
	r := refuse(CodeReplayUnavailable, "a request with this key was executed, and an operator sealed the key because "+
		"its response was lost: do not send it again, and ask the service for the result")
	r.reason, r.outcome, r.sealed = reason, &storedOutcome{Status: status}, true
	return r
}

func limited(l *pb.Limited) *Refusal {
	r := refuse(CodeRateLimited, "the limit %q allows no new key now: retry later", l.Limit)
	if strings.HasSuffix(l.Limit, "-keys") || strings.HasSuffix(l.Limit, "-bytes") || l.Limit == "endpoints" {
		r = refuse(CodeQuotaExceeded, "the quota %q is used up: retry later, or request a higher quota", l.Limit)
	}
	r.after(duration(l.RetryAfterMs)).limit = l.Limit
	name := unquotable.ReplaceAllString(l.Limit, "")
	r.header.Set("RateLimit", fmt.Sprintf("%q;r=0;t=%d", name, secondsUp(r.RetryAfter)))
	if l.Quota != nil {
		policy := fmt.Sprintf("%q;q=%d", name, *l.Quota)
		if l.WindowS != nil {
			policy += fmt.Sprintf(";w=%d", *l.WindowS)
		}
		r.header.Set("RateLimit-Policy", policy)
	}
	return r
}

// errorOfOutcome returns the refusal for an answer that is neither a grant nor a replay.
func errorOfOutcome(response *pb.ReserveResponse) error {
	switch outcome := response.GetOutcome().(type) {
	case *pb.ReserveResponse_Mismatch:
		return keyReused()
	case *pb.ReserveResponse_OtherCaller:
		return otherCaller()
	case *pb.ReserveResponse_InProgress:
		return refuse(CodeInProgress, "the same request has begun, and its outcome is not known yet: keep the key, and retry with it").
			after(duration(outcome.InProgress.GetRetryAfterMs()))
	case *pb.ReserveResponse_OutcomeUnknown:
		return refuse(CodeOutcomeUnknown, "attempt %d may have been executed, and its outcome is unknown: this is not "+
			"a failure. Keep the key, and check for the effect, or wait until the outcome is resolved",
			outcome.OutcomeUnknown.GetAttempt())
	case *pb.ReserveResponse_InDoubt:
		return refuse(CodeInDoubt, "an earlier request with this key may have been executed by a region that has failed, "+
			"or before the store lost data. This request was not executed: retry with the same key "+
			"until that region returns or is declared lost, or an operator runs `holdfast ctl "+
			"accept-loss`. Use a new key only if this operation was never sent before").after(duration(outcome.InDoubt.GetRetryAfterMs()))
	case *pb.ReserveResponse_Superseded:
		return refuse(CodeSuperseded, "this region is in epoch %d, which is older than that of the key. The request "+
			"was not executed: retry with the same key in another region", outcome.Superseded.GetEpoch()).after(0)
	case *pb.ReserveResponse_Expired:
		return keyExpired()
	case *pb.ReserveResponse_Limited:
		return limited(outcome.Limited)
	default:
		return unknownAnswer()
	}
}

// errorOfJob adds to a refusal what only the author of a job can act on.
func errorOfJob(err error) error {
	switch refusal, ok := err.(*Refusal); {
	case !ok:
	case refusal.Code == CodeOutcomeUnknown:
		refusal.Detail += ". The key waits until it is resolved with `holdfast ctl key resolve`. If such an attempt does " +
			"nothing, let it return ErrNotNow. If the work is safe to repeat, set Repeatable in the Operation"
	// The key is not granted again, so its message would be redelivered until the queue drops it.
	case refusal.limit == "attempts":
		refusal.isFinal = true
	}
	return err
}

// refusalOf returns what a caller learns of an error. Addresses and settings in it are for the operator.
func refusalOf(err error) *Refusal {
	if refusal, ok := errors.AsType[*Refusal](err); ok {
		return refusal
	}
	switch e, ok := errors.AsType[*Error](err); {
	case !ok:
		return storeRefused("input-invalid")
	case e.Code == "key-invalid":
		return keyInvalid("%s", e.Message)
	case e.Code == "client-overloaded", e.Code == "client-closed":
		return overloaded
	case e.Code == "overloaded":
		return storeUnavailable("the store is overloaded", max(e.RetryAfter, time.Second))
	case e.Code == "grant-late":
		return storeUnavailable("the grant arrived after its start deadline", 0)
	case e.foreign:
		return storeUnavailable("something other than the store answered ("+e.Code+")", e.RetryAfter)
	// These are no outage, even if an earlier send of the call had no answer.
	case e.refused, e.Code == "answer-unknown":
		return storeRefused(e.Code)
	default:
		return storeUnavailable("the store did not respond ("+e.Code+")", max(e.RetryAfter, time.Second))
	}
}

func secondsUp(d time.Duration) int64 { return int64((d + time.Second - 1) / time.Second) }
