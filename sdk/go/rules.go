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

// unknownContract applies while that of an endpoint was never fetched.
var unknownContract = &pb.Contract{
	Stage: "optional", Fail: "closed",
	RetentionMs: uint64((3 * day).Milliseconds()), MaxBodyBytes: defaultBodyBytes,
	Headers: []string{"*"},
}

// rules is what applies to one request: the store's contract, with the overrides of the options.
type rules struct {
	*Options
	contract *pb.Contract
}

func (r rules) stage() Stage { return cmp.Or(r.Stage, Stage(r.contract.Stage)) }

func (r rules) failsOpen() bool { return r.contract.Fail == "open" && r.stage() != StageStrict }

// isOutage is false for a store that rejects a call: failing open would execute every retry. It is also false for an
// overloaded store, which can still show whether a key is in use, and for an answer that is not the store's: a wrong
// address would switch the protection off for ever.
func isOutage(err error) bool {
	if e, ok := errors.AsType[*Error](err); ok && e.foreign {
		return false
	}
	return refusalOf(err).Code == "store-unavailable" && !hasCode(err, "overloaded")
}

// protects is also true for any other write that has a key in its header: its caller believes that it may retry.
func (r rules) protects(method string, header http.Header) bool {
	return r.stage() != StageOff && (slices.Contains(r.Methods, method) || !isSafe(method) && r.hasKeyHeader(header))
}

func (r rules) hasKeyHeader(header http.Header) bool {
	if r.Key.read == nil {
		return len(header.Values(r.keyHeader())) > 0
	}
	return r.Key.header != "" && len(header.Values(r.Key.header)) > 0
}

func (r rules) maxResponseBytes() int { return int(min(r.contract.MaxBodyBytes, maxBodyBytes)) }

func (r rules) keyHeader() string {
	if r.Profile == ProfileOASIS {
		return "Repeatability-Request-Id"
	}
	return keyHeader
}

func (r rules) storesHeader(name string) bool {
	return describesBody(name) || slices.Contains(r.contract.Headers, name) ||
		slices.Contains(r.contract.Headers, "*") && !isCredential(name)
}

func isCredential(name string) bool {
	return slices.ContainsFunc(credentialEndings, func(ending string) bool { return strings.HasSuffix(name, ending) })
}

func describesBody(name string) bool { return name == "content-type" || name == "content-encoding" }

func isSafe(method string) bool {
	return method == http.MethodGet || method == http.MethodHead || method == http.MethodOptions || method == http.MethodTrace
}
