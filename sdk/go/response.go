package holdfast

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"

	"golang.org/x/net/http/httpguts"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

// An envelope has no field for the fact that its body was not stored. No header of an application has these names.
const (
	unavailableHeader = "holdfast-replay-unavailable"
	sha256Header      = "holdfast-body-sha256"
	withheldHeader    = "holdfast-withheld"
	trailerPrefix     = "holdfast-trailer-"
)

const (
	// outcomeHeader marks the envelope of a failure, after which the work may have happened.
	outcomeHeader, unknownOutcome = "holdfast-outcome", "unknown"
	// requestDigestHeader has the digest of a whole request of which the store has compared only the beginning.
	requestDigestHeader = "holdfast-request-sha256"
)

// It has the digest of what the JSON of a job's request omits. The fingerprint cannot have it: all versions of this
// module have to compute the same one.
const omittedHeader = "holdfast-unexported-sha256"

// Why a body is not stored.
const sizeExceeded, streaming = "size-exceeded", "streaming"

// They belong to one connection, moment, caller or trace.
var neverStored = strings.Fields(`b3 connection content-length date keep-alive proxy-authenticate proxy-authorization
	proxy-connection server server-timing set-cookie set-cookie2 te traceparent tracestate trailer transfer-encoding
	uber-trace-id upgrade x-amzn-trace-id x-b3-flags x-b3-parentspanid x-b3-sampled x-b3-spanid
	x-b3-traceid x-cloud-trace-context x-correlation-id x-request-id`)

// Headers with these endings hand out a credential. Whoever may look up keys could act as the caller with one.
var credentialEndings = strings.Fields(`access-token api-key api-token auth-token authorization csrf-token id-token jwt
	private-token refresh-token secret security-token session-id session-token set-cookie set-cookie2 subject-token
	vault-token x-token xsrf-token`)

// Response is what every retry of a key gets.
type Response struct {
	Status int // An HTTP status. Default: 200.
	Header http.Header
	Body   []byte
}

// JSON returns a response with the JSON encoding of value. A reader is an error: its JSON would be {}, and whatever work
// reading it does would never be done.
func JSON(status int, value any) (Response, error) {
	_, encodesItself := value.(json.Marshaler)
	if _, isStream := value.(io.Reader); isStream && !encodesItself {
		return Response{}, fmt.Errorf("holdfast: a %T is a stream, which cannot be stored: read it, and pass what it has", value)
	}
	body, err := json.Marshal(value)
	return Response{status, http.Header{"Content-Type": {"application/json"}}, body}, err
}

// ServeHTTP sends the response.
func (r Response) ServeHTTP(w http.ResponseWriter, _ *http.Request) {
	maps.Copy(w.Header(), r.Header.Clone())
	w.WriteHeader(cmp.Or(r.Status, http.StatusOK))
	w.Write(r.Body)
}

// Storable returns the response without the headers that are never stored, such as Set-Cookie, or an error if it is not
// valid HTTP.
func (r Response) Storable() (Response, error) {
	stored, refusal := decode(r.encode(anyHeader))
	if refusal != nil || stored.Status < 200 || stored.Status > 599 {
		return Response{}, errors.New("holdfast: the response needs a status of 200 to 599 and valid headers")
	}
	return stored, nil
}

func (r Response) encode(keeps func(name string) bool) *pb.Envelope {
	return &pb.Envelope{Status: uint32(cmp.Or(r.Status, http.StatusOK)), Headers: lines(r.Header, keeps), Body: r.Body}
}

// withoutResponse returns the outcome of an envelope that the store refuses. That always fits.
func withoutResponse(envelope *pb.Envelope) *pb.Envelope {
	outcome := &pb.Envelope{Status: envelope.Status}
	if outcome.Status < 100 || outcome.Status > 599 {
		outcome.Status = http.StatusOK
	}
	addLine(outcome, unavailableHeader, sizeExceeded)
	return outcome
}

// addLine ignores an empty value.
func addLine(envelope *pb.Envelope, name, value string) {
	if value != "" {
		envelope.Headers = append(envelope.Headers, &pb.Header{Name: name, Value: []byte(value)})
	}
}

func isFailure(envelope *pb.Envelope) bool { return valueOf(envelope, outcomeHeader) == unknownOutcome }

// decode drops headers that are never stored, since other clients may have stored them.
func decode(envelope *pb.Envelope) (Response, *Refusal) {
	response := Response{int(envelope.GetStatus()), http.Header{}, envelope.GetBody()}
	valid := response.Status >= 100 && response.Status <= 999
	if reason := valueOf(envelope, unavailableHeader); valid && (reason == sizeExceeded || reason == streaming) {
		if valueOf(envelope, withheldHeader) == "sealed" {
			return Response{}, sealedKey(response.Status, reason)
		}
		return Response{}, replayUnavailable(response.Status, reason, valueOf(envelope, sha256Header))
	}
	for _, line := range envelope.GetHeaders() {
		name, value := strings.ToLower(line.Name), string(line.Value)
		valid = valid && name != unavailableHeader
		if !isNeverStored(name) {
			valid = valid && httpguts.ValidHeaderFieldName(name) && httpguts.ValidHeaderFieldValue(value)
			response.Header.Add(name, value)
		}
	}
	if !valid {
		return Response{}, storeRefused("the response that is stored for the key is not a valid http response")
	}
	return response, nil
}

func valueOf(envelope *pb.Envelope, name string) string {
	for _, line := range envelope.GetHeaders() {
		if line.Name == name {
			return string(line.Value)
		}
	}
	return ""
}

// lines returns the headers that keeps selects by their names in lower case, in a stable order.
func lines(header http.Header, keeps func(name string) bool) []*pb.Header {
	var kept []*pb.Header
	for _, written := range slices.Sorted(maps.Keys(header)) {
		if name := strings.ToLower(written); keeps(name) && !isNeverStored(name) {
			for _, value := range header[written] {
				kept = append(kept, &pb.Header{Name: name, Value: []byte(value)})
			}
		}
	}
	return kept
}

func anyHeader(string) bool { return true }

func isNeverStored(name string) bool { return isReserved(name) || slices.Contains(neverStored, name) }

// isReserved reports whether a header is one of the protocol's own.
func isReserved(name string) bool {
	switch name[:strings.IndexByte(name, '-')+1] {
	case "holdfast-", "idempotency-", "idempotent-", "repeatability-":
		return true
	default:
		return false
	}
}
