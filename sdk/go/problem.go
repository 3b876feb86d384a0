package holdfast

import (
	"bytes"
	"encoding/json"
	"maps"
	"net/http"
	"strconv"

	"google.golang.org/grpc/codes"
)

// The advice that goes with a code.
const (
	retryable    = 1 << iota
	advisesRetry // The status alone would mislead, so Stripe-Should-Retry is sent.
	rejected     // OASIS clients get Repeatability-Result: rejected.
)

var catalog = map[string]struct {
	status int
	grpc   codes.Code
	advice int
	title  string
}{
	"key-missing":        {400, codes.InvalidArgument, rejected, "The idempotency key is missing"},
	"key-invalid":        {400, codes.InvalidArgument, rejected, "The idempotency key is not valid"},
	"signature-invalid":  {400, codes.InvalidArgument, 0, "The signature of the webhook is not valid"},
	"tenant-missing":     {401, codes.Unauthenticated, 0, "The tenant of the request is unknown"},
	"request-unreadable": {400, codes.InvalidArgument, retryable, "The request cannot be read"},
	"request-timeout":    {408, codes.DeadlineExceeded, retryable, "The request did not arrive in time"},
	"store-unavailable":  {503, codes.Unavailable, retryable, "The store is not available"},
	"gateway-overloaded": {503, codes.ResourceExhausted, retryable, "The service has too many requests"},
	"body-consumed":      {500, codes.Internal, advisesRetry, "The request body was read before it could be compared"},
	"handler-failed":     {500, codes.Internal, advisesRetry, "The service has failed to execute the request"},

	CodeKeyReused:         {409, codes.InvalidArgument, advisesRetry | rejected, "The idempotency key was used for another request"},
	CodeNotComparable:     {409, codes.FailedPrecondition, advisesRetry, "The request cannot be compared with the key's first one"},
	CodeOtherCaller:       {409, codes.FailedPrecondition, advisesRetry, "The idempotency key was used by another caller"},
	CodeInProgress:        {409, codes.Aborted, retryable | advisesRetry, "The same request is being executed"},
	CodeOutcomeUnknown:    {409, codes.FailedPrecondition, advisesRetry, "It is not known whether an earlier attempt was executed"},
	CodeInDoubt:           {503, codes.Unavailable, retryable, "A failed region may have executed the request"},
	CodeSuperseded:        {503, codes.Unavailable, retryable, "This region is behind"},
	CodeKeyExpired:        {400, codes.FailedPrecondition, rejected, "The idempotency key is older than the retention"},
	CodeRateLimited:       {429, codes.ResourceExhausted, retryable, "Too many new keys at a time"},
	CodeQuotaExceeded:     {429, codes.ResourceExhausted, retryable, "A quota of stored keys is used up"},
	CodeReplayUnavailable: {409, codes.FailedPrecondition, advisesRetry, "The request was executed, and its response is not stored"},
	CodeStoreRefused:      {500, codes.Internal, advisesRetry, "The store rejects the call of the service"},
}

// problem is the body of a refusal (RFC 9457).
type problem struct {
	Type      string         `json:"type"`
	Title     string         `json:"title"`
	Status    int            `json:"status"`
	Detail    string         `json:"detail"`
	Code      string         `json:"code"`
	Retryable bool           `json:"retryable"`
	Reason    string         `json:"reason,omitempty"`
	Response  *storedOutcome `json:"response,omitempty"`
	Sealed    bool           `json:"sealed,omitempty"`
	Error     *stripeError   `json:"error,omitempty"`
}

type stripeError struct {
	Type    string `json:"type"`
	Code    string `json:"code"`
	Message string `json:"message"`
}

func (r *Refusal) response(o *Options, epoch string) Response {
	p := problem{o.Pages + r.Code, catalog[r.Code].title, r.status(o), r.Detail, r.Code, r.Retryable(), r.reason, r.outcome, r.sealed, nil}
	if o.Profile == ProfileStripe {
		p.Error = &stripeError{"invalid_request_error", r.Code, r.Detail}
		switch {
		case p.Status >= 500:
			p.Error.Type = "api_error"
		case r.Code == CodeKeyReused:
			p.Error.Type = "idempotency_error"
		case r.Code == CodeInProgress:
			p.Error.Code = "idempotency_key_in_use"
		}
	}
	var body bytes.Buffer
	encoder := json.NewEncoder(&body)
	encoder.SetEscapeHTML(false)
	encoder.Encode(p) // Texts and numbers always have an encoding.
	header := r.headers(o, epoch)
	header.Set("Content-Type", "application/problem+json")
	return Response{p.Status, header, bytes.TrimSpace(body.Bytes())}
}

func (r *Refusal) status(o *Options) int {
	switch {
	case r.ownStatus != 0:
		return r.ownStatus
	case r.Code == CodeKeyReused && o.Profile == ProfileIETF:
		return http.StatusUnprocessableEntity
	case r.Code == CodeKeyReused && (o.Profile == ProfileStripe || o.Profile == ProfileOASIS):
		return http.StatusBadRequest
	case r.Code == CodeKeyExpired && o.Profile == ProfileOASIS:
		return http.StatusPreconditionFailed
	case r.Code == CodeInProgress && o.Locked:
		return http.StatusLocked
	default:
		return catalog[r.Code].status
	}
}

func (r *Refusal) headers(o *Options, epoch string) http.Header {
	header, advice := http.Header{}, catalog[r.Code].advice
	maps.Copy(header, r.header)
	setIf(header, advice&advisesRetry != 0, "Stripe-Should-Retry", strconv.FormatBool(r.Retryable()))
	setIf(header, advice&rejected != 0 && o.Profile == ProfileOASIS, "Repeatability-Result", "rejected")
	setIf(header, epoch != "", "Holdfast-Epoch", epoch)
	setIf(header, r.Code == "key-missing", "Link", "<"+o.Pages+r.Code+`>; rel="describedby"`)
	setIf(header, r.Code == "tenant-missing", "WWW-Authenticate", o.Challenge)
	return header
}

// setIf sets a header, or removes it.
func setIf(header http.Header, condition bool, name, value string) {
	if condition {
		header.Set(name, value)
	} else {
		header.Del(name)
	}
}
