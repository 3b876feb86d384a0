package holdfast

import (
	"bytes"
	"encoding/base64"
	"encoding/binary"
	"net/http"
	"slices"
	"strconv"
	"strings"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

const (
	webType, webTextType = grpcType + "-web", grpcType + "-web-text"
	// Bits in the first byte of a frame.
	compressedFlag, trailersFlag = 0x01, 0x80
)

// Without these, the replay of a call has no status, or a message that cannot be decoded.
var webHeaders = []string{"grpc-encoding", "grpc-message", "grpc-status", "grpc-status-details-bin"}

// webEnding is how a gRPC-Web call has ended. Its HTTP status is 200 even if it has failed.
type webEnding struct {
	status     *status.Status
	hasMessage bool
}

func (r rules) dispositionOfWebCall(ending *webEnding) Disposition {
	// In gRPC these release the key. Handlers that were written for 0.7.0 may return them after an effect.
	switch ending.status.Code() {
	case codes.FailedPrecondition:
		return Store
	case codes.Aborted, codes.ResourceExhausted:
		return r.dispositionOfCode(codes.Unknown)
	}
	disposition := r.dispositionOfCall(ending.status)
	// A handler that has sent a message has run, whatever its code states.
	if disposition == Release && ending.hasMessage {
		return r.dispositionOfFailure()
	}
	return disposition
}

// webTypeOf returns webType or webTextType for the response of a gRPC-Web call, and "" for any other.
func webTypeOf(httpStatus int, header http.Header) string {
	kind := header.Get("Content-Type")
	if end := strings.IndexAny(kind, "+;"); end >= 0 {
		kind = kind[:end]
	}
	if kind = strings.ToLower(strings.TrimSpace(kind)); httpStatus == http.StatusOK && (kind == webType || kind == webTextType) {
		return kind
	}
	return ""
}

func isWebRequest(r *http.Request) bool { return webTypeOf(http.StatusOK, r.Header) != "" }

// webEndingOfHeader returns nil if the headers have no status.
func webEndingOfHeader(header http.Header) *webEnding {
	if len(header.Values("Grpc-Status")) == 0 {
		return nil
	}
	return &webEnding{status: webStatus(header)}
}

// webEndingOfBody reads a whole body. It returns nil if that is not base64, or if its trailers are compressed.
func webEndingOfBody(kind string, body []byte) *webEnding {
	if kind == webTextType {
		var err error
		if body, err = decodeWebText(body); err != nil {
			return nil
		}
	}
	ending := &webEnding{status: status.New(codes.Unknown, "")}
	for len(body) >= framePrefixBytes {
		flags, length, rest := body[0], binary.BigEndian.Uint32(body[1:]), body[framePrefixBytes:]
		switch {
		case uint64(length) > uint64(len(rest)):
			return ending
		case flags&trailersFlag == 0:
			ending.hasMessage, body = true, rest[length:]
		case flags&compressedFlag != 0:
			return nil
		default:
			ending.status = webStatus(parseWebTrailers(string(rest[:length])))
			return ending
		}
	}
	return ending
}

// decodeWebText accepts padding within the text, because servers encode each write separately.
func decodeWebText(text []byte) (decoded []byte, err error) {
	for part := range bytes.SplitSeq(text, []byte("=")) {
		if decoded, err = base64.RawStdEncoding.AppendDecode(decoded, part); err != nil {
			return nil, err
		}
	}
	return decoded, nil
}

func parseWebTrailers(text string) http.Header {
	trailers := http.Header{}
	for line := range strings.Lines(text) {
		name, value, _ := strings.Cut(line, ":")
		trailers.Add(strings.TrimSpace(name), strings.TrimSpace(value))
	}
	return trailers
}

// webStatus returns the code and the details. A code that is missing or invalid counts as Unknown, as it does for clients.
func webStatus(fields http.Header) *status.Status {
	var ended spb.Status
	if details, err := decodeBase64(fields.Get("Grpc-Status-Details-Bin")); err != nil || proto.Unmarshal(details, &ended) != nil {
		ended.Reset()
	}
	code, err := strconv.ParseUint(fields.Get("Grpc-Status"), 10, 31)
	if ended.Code = int32(code); err != nil || codes.Code(code) > codes.Unauthenticated {
		ended.Code = int32(codes.Unknown)
	}
	return status.FromProto(&ended)
}

// isCompressed reports whether the handler has compressed its body. outer has the headers of outer middleware, which
// may set Content-Encoding before it compresses what the handler writes.
func isCompressed(header, outer http.Header) bool {
	encoding := header.Values("Content-Encoding")
	isNamed := slices.ContainsFunc(encoding, func(name string) bool { return name != "" && !strings.EqualFold(name, "identity") })
	return isNamed && !slices.Equal(encoding, outer.Values("Content-Encoding"))
}
