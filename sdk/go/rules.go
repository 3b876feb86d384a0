package holdfast

import (
	"cmp"
	"errors"
	"net/http"
	"slices"
	"strings"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

const keyHeader = "Idempotency-Key"

// After these the client sends the same key again: later, or when it has done what is requested.
var unstoredStatuses = []int{307, 308, 401, 402, 403, 407, 408, 409, 411, 412, 415, 417, 421, 423, 425, 426, 428, 429, 431}

// Statuses with which a rate limiter, a proxy or a body parser turns a request away before its handler.
var turnedAwayStatuses = []int{407, 411, 415, 417, 421, 425, 426, 428, 429, 431}

// unknownContract applies while that of an endpoint was never fetched.
var unknownContract = &pb.Contract{
	Stage: "optional", Fail: "closed", OnLapse: "regrant",
	RetentionMs: uint64((3 * day).Milliseconds()), MaxBodyBytes: defaultBodyBytes,
	Headers: strings.Fields(`access-control-allow-credentials access-control-allow-origin access-control-expose-headers
		cache-control content-disposition content-language etag last-modified link location vary`),
}

// rules is what applies to one request: the store's contract, with the overrides of the options.
type rules struct {
	*Options
	contract *pb.Contract
}

func (r rules) stage() Stage { return cmp.Or(r.Stage, Stage(r.contract.Stage)) }

func (r rules) failsOpen() bool { return r.contract.Fail == "open" && r.stage() != StageStrict }

func (r rules) failsOpenAfter(err error) bool { return r.failsOpen() && isOutage(err) }

// isOutage is false for a store that rejects a call: failing open would execute every retry. It is also false for an
// overloaded store, which can still show whether a key is in use, and for an answer that is not the store's: a wrong
// address would switch the protection off for ever.
func isOutage(err error) bool {
	if e, ok := errors.AsType[*Error](err); ok && e.foreign {
		return false
	}
	return refusalOf(err).Code == "store-unavailable" && !hasCode(err, "overloaded")
}

func (r rules) protects(method string) bool {
	return r.stage() != StageOff && slices.Contains(r.Methods, method)
}

func (r rules) maxResponseBytes() int { return int(min(r.contract.MaxBodyBytes, maxBodyBytes)) }

func (r rules) keyHeader() string {
	if r.Profile == ProfileOASIS {
		return "Repeatability-Request-Id"
	}
	return keyHeader
}

func (r rules) storesHeader(name string) bool {
	return describesBody(name) || slices.Contains(r.contract.Headers, name)
}

func (r rules) storesStatus(status int) bool {
	switch {
	case r.Key.isWebhook():
		return status/100 == 2 // A sender retries whatever is no success.
	case r.contract.Statuses != nil:
		return slices.Contains(r.contract.Statuses.Statuses, uint32(status))
	case r.Profile == ProfileStripe && (status == http.StatusPaymentRequired || status/100 == 5):
		return true
	default:
		return status >= 200 && status < 500 && !slices.Contains(unstoredStatuses, status)
	}
}

func (r rules) dispositionOfStatus(status int) Disposition {
	switch {
	case r.storesStatus(status):
		return Store
	// Timeout middleware answers 408 after the handler has begun.
	case status == http.StatusRequestTimeout || status/100 == 5:
		return r.dispositionOfFailure()
	// The application refuses a signature, and a forgery must not hold the id of an event.
	case r.Key.unverified && (status == http.StatusUnauthorized || status == http.StatusForbidden):
		return Release
	// A sender retries after any status, so handlers choose theirs freely.
	case r.Key.isWebhook() && status/100 == 4 && !slices.Contains(turnedAwayStatuses, status):
		return r.dispositionOfFailure()
	case keepsMethod(status) || status/100 == 4:
		return Release
	default:
		return Lapse
	}
}

func (r rules) dispositionOfFailure() Disposition {
	if r.contract.OnLapse == "regrant" {
		return cmp.Or(r.OnFailure, lapseNow)
	}
	return cmp.Or(r.OnFailure, Lapse)
}

// dispositionOfUnknownEffect is that of a failure which OnFailure does not vouch for. It never releases the key.
func (r rules) dispositionOfUnknownEffect() Disposition {
	if r.dispositionOfFailure() == Lapse {
		return Lapse
	}
	return r.dispositionOfUnanswered(ByOutcome)
}

// dispositionOfUnanswered is that of a handler that has returned an error to its framework. chosen is what it had set.
func (r rules) dispositionOfUnanswered(chosen Disposition) Disposition {
	switch {
	case chosen == Lapse || r.OnFailure == Lapse:
		return Lapse
	case r.contract.OnLapse == "regrant":
		return lapseNow
	default:
		return holdNow
	}
}

// keepsMethod reports whether a status is a redirect that a client follows with the same request.
func keepsMethod(status int) bool {
	return status == http.StatusTemporaryRedirect || status == http.StatusPermanentRedirect
}

func describesBody(name string) bool { return name == "content-type" || name == "content-encoding" }

func isSafe(method string) bool {
	return method == http.MethodGet || method == http.MethodHead || method == http.MethodOptions || method == http.MethodTrace
}
