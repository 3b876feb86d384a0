package holdfast

import (
	"maps"
	"net/http"
	"slices"
	"strings"

	"golang.org/x/net/http/httpguts"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

var wireOnFailure = map[Disposition]pb.OnFailure{Release: pb.OnFailure_ON_FAILURE_RELEASE, Lapse: pb.OnFailure_ON_FAILURE_LAPSE}

// factsOf describes a response for the store, which decides what it means for the key. stored is what a retry would get,
// or nil if there is no response. header has all headers of the response.
func (x *exchange) factsOf(stored *pb.Envelope, header http.Header) *pb.EndRequest {
	facts := &pb.EndRequest{Response: stored, OnFailure: wireOnFailure[x.OnFailure], Profile: string(x.Profile)}
	if stored == nil {
		return facts
	}
	// A response with megabytes of headers would not even reach the store.
	if fitting := fittingLines(stored.Headers); len(fitting) < len(stored.Headers) {
		stored.Headers, facts.Unavailable = fitting, sizeExceeded
	}
	if stored.Status/100 == 2 && !strings.HasPrefix(strings.ToLower(valueOf(stored, "content-type")), grpcType) {
		return facts
	}
	facts.OtherHeaders = otherHeaders(header, stored)
	if !x.observed {
		facts.Sender = x.call.sender
	}
	if !x.Key.isWebhook() {
		facts.Path = x.path()
	}
	return facts
}

// factsOfPanic describes a handler that has panicked. stored stands for its response, and may be nil.
func (x *exchange) factsOfPanic(stored *pb.Envelope) *pb.EndRequest {
	facts := x.factsOf(stored, nil)
	facts.Exception, facts.MayContinue = exceptionOfPanic, true
	return facts
}

// factsOfBreak describes a response that has broken off.
func factsOfBreak() *pb.EndRequest {
	return &pb.EndRequest{Interruption: pb.Interruption_INTERRUPTION_DISCONNECT}
}

// otherHeaders returns the lines that stored lacks, without credentials.
func otherHeaders(header http.Header, stored *pb.Envelope) (other []*pb.Header) {
	for _, written := range slices.Sorted(maps.Keys(header)) {
		name := strings.ToLower(written)
		if httpguts.ValidHeaderFieldName(name) && !isReserved(name) && !isCredential(name) && valueOf(stored, name) == "" {
			for _, value := range header[written] {
				other = append(other, &pb.Header{Name: name, Value: []byte(value)})
			}
		}
	}
	return fittingLines(other)
}

// fittingLines leaves out the lines that exceed the limits of a node.
func fittingLines(lines []*pb.Header) []*pb.Header {
	if fitsNode(lines) {
		return lines
	}
	var fitting []*pb.Header
	for _, line := range lines {
		if fitsNode(append(fitting, line)) {
			fitting = append(fitting, line)
		}
	}
	return fitting
}
