package holdfast

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"unicode/utf8"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

// describedHeaders returns the headers for the store's fingerprint, and whether a node accepts so many. Secrets are
// among them only if the policy compares them, or is unknown.
func (r rules) describedHeaders(header http.Header) ([]*pb.Header, bool) {
	selected := func(name string) bool {
		return r.contract == unknownContract || describesBody(name) || slices.Contains(r.contract.FingerprintHeaders, name)
	}
	// A key keeps the policy that it was granted under, which may compare other headers than today's.
	all := lines(header, func(name string) bool { return !nameOf(name).isSecret || selected(name) })
	if fitsNode(all) {
		return all, true
	}
	few := lines(header, selected)
	return few, fitsNode(few)
}

func fitsNode(lines []*pb.Header) bool {
	size := 0
	for _, line := range lines {
		if size += len(line.Name) + len(line.Value); len(line.Name) > maxNameBytes {
			return false
		}
	}
	return len(lines) <= maxHeaderLines && size <= maxHeaderBytes
}

// targetOf returns path and query as they were sent, whatever routers have stripped from the URL since.
func targetOf(r *http.Request) string {
	target := r.RequestURI
	if !strings.HasPrefix(target, "/") {
		target = r.URL.RequestURI()
	}
	if !utf8.ValidString(target) {
		return percentEncode(target, "")
	}
	return target
}

// correlationID returns the id under which the service probably logs a request, or "".
func correlationID(header http.Header) string {
	id := cmp.Or(header.Get("Correlation-Id"), header.Get("X-Correlation-Id"), header.Get("X-Request-Id"))
	if id == "" {
		_, id, _ = strings.Cut(header.Get("Traceparent"), "-")
		id, _, _ = strings.Cut(id, "-")
	}
	// Protobuf refuses to encode other bytes, which would fail the request.
	return strings.ToValidUTF8(id[:min(len(id), maxCorrelationIDBytes)], "?")
}

// endpointName cuts a name that is too long or not printable, and makes it unique by a digest.
func endpointName(name string) string {
	if len(name) <= maxNameBytes && !strings.ContainsFunc(name, isUnprintable) {
		return name
	}
	printable := strings.Map(func(r rune) rune {
		if isUnprintable(r) {
			return '?'
		}
		return r
	}, name)
	return fmt.Sprintf("%.180s#%x", printable, sha256.Sum256([]byte(name)))
}

// productOf returns the first product of a User-Agent, such as "acme-pay/2.3.1".
func productOf(agent string) string {
	agent = strings.ReplaceAll(agent, "\t", " ")
	if strings.ContainsFunc(agent, isUnprintable) {
		return ""
	}
	product, _, _ := strings.Cut(strings.TrimSpace(agent), " ")
	return product[:min(len(product), maxProductBytes)]
}

// percentEncode encodes the bytes that are not printable, and those in also.
func percentEncode(text, also string) string {
	var encoded []byte
	for _, b := range []byte(text) {
		if isUnprintable(rune(b)) || strings.IndexByte(also, b) >= 0 {
			encoded = fmt.Appendf(encoded, "%%%02X", b)
		} else {
			encoded = append(encoded, b)
		}
	}
	return string(encoded)
}

func isUnprintable(r rune) bool { return r < ' ' || r > '~' }
