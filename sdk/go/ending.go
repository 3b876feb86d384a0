package holdfast

import (
	"net/http"
	"slices"

	"google.golang.org/grpc/codes"
)

// These refuse the form or the address of a message, before its handler has run.
var formStatuses = []int{307, 308, 407, 411, 415, 417, 421, 425, 426, 428, 431}

// The HTTP status like which each gRPC code ends.
var statusOfCode = [...]int{200, 500, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 415, 500, 503, 500, 401}

// answer is what decides the ending of a request. docs/reference/endings.md has the rules.
type answer struct {
	status         int
	invitesRetry   bool // It has Retry-After.
	hasCredentials bool // Of the request.
	isPassedOn     bool // The status is that of another service, so it does not show that the handler did nothing.
	isCall         bool // Lists of HTTP statuses do not apply to gRPC.
}

func (r rules) dispositionOf(a answer) Disposition {
	disposition := r.dispositionOfOwn(a)
	runsAgain := disposition == Release || disposition == storeForCaller
	if a.isPassedOn && !keepsMethod(a.status) && (runsAgain || a.status == http.StatusTooManyRequests) {
		a.status = http.StatusInternalServerError
		return r.dispositionOfFailure(a)
	}
	return disposition
}

func (r rules) dispositionOfOwn(a answer) Disposition {
	status, hasList := a.status, r.listsStatuses(a)
	// Timeout middleware answers 408 after the handler has begun.
	hasFailed := status >= 500 || status == http.StatusRequestTimeout
	switch {
	case hasList && r.isListed(status):
	case slices.Contains(formStatuses, status), a.invitesRetry && (status/100 == 4 || status == http.StatusServiceUnavailable):
		return Release
	case hasFailed:
		return r.dispositionOfFailure(a)
	case status < 200 || status < 400 && hasList:
		return Lapse
	// The application refuses a signature, and a forgery must not hold the id of an event.
	case r.Key.unverified && (status == http.StatusUnauthorized || status == http.StatusForbidden):
		return Release
	// A sender retries after any status, so handlers choose theirs freely.
	case r.Key.isWebhook():
		return r.dispositionOfFailure(a)
	case hasList:
		return Release
	}
	switch {
	case hasFailed:
		return storeFailure
	case status == http.StatusPaymentRequired && r.Profile == ProfileStripe:
		return Store
	// Anyone could fill the store with these.
	case status == http.StatusUnauthorized && !a.hasCredentials:
		return Release
	case status >= http.StatusUnauthorized && status <= http.StatusForbidden:
		return storeForCaller
	default:
		return Store
	}
}

func (r rules) dispositionOfFailure(a answer) Disposition {
	switch hasList := r.listsStatuses(a); {
	case r.Profile == ProfileStripe && !hasList && a.status != http.StatusRequestTimeout:
		return storeFailure
	case r.OnFailure != ByOutcome:
		return r.OnFailure
	case r.regrants():
		return lapseNow
	case r.contract.HoldByDefault && !hasList:
		return storeFailure
	default:
		return Lapse
	}
}

// storesPanic reports whether a handler that ends without a response gets handler-failed stored in its place.
func (r rules) storesPanic(isCall bool) bool {
	return r.contract.HoldByDefault && !r.regrants() && r.OnFailure == ByOutcome && !r.listsStatuses(answer{isCall: isCall})
}

// dispositionOfUnknownEffect is that of a failure which OnFailure does not vouch for. It never releases the key.
func (r rules) dispositionOfUnknownEffect() Disposition {
	switch {
	case r.OnFailure == Lapse, r.OnFailure == ByOutcome && !r.regrants():
		return Lapse
	case r.regrants():
		return lapseNow
	default:
		return holdNow
	}
}

// regrants reports whether a key runs again after an attempt without an outcome.
func (r rules) regrants() bool {
	return r.contract.OnLapse == "regrant" || r.contract.HoldByDefault && r.Repeatable
}

func (r rules) listsStatuses(a answer) bool {
	return r.Key.isWebhook() || r.contract.Statuses != nil && !a.isCall
}

func (r rules) isListed(status int) bool {
	if r.Key.isWebhook() {
		return status/100 == 2 // A sender retries whatever is no success.
	}
	return slices.Contains(r.contract.Statuses.GetStatuses(), uint32(status))
}

func answerOfCode(code codes.Code) answer {
	if int(code) >= len(statusOfCode) {
		code = codes.Unknown
	}
	return answer{status: statusOfCode[code], isCall: true}
}

// keepsMethod reports whether a status is a redirect that a client follows with the same request.
func keepsMethod(status int) bool {
	return status == http.StatusTemporaryRedirect || status == http.StatusPermanentRedirect
}
