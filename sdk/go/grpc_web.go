package holdfast

import (
	"bytes"
	"encoding/base64"
	"encoding/binary"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/grpc/codes"
)

const (
	webType, webTextType = grpcType + "-web", grpcType + "-web-text"
	// Bits in the first byte of a frame.
	compressedFlag, trailersFlag = 0x01, 0x80
)

// Without these, the replay of a call has no status, or a message that cannot be decoded.
var webHeaders = []string{"grpc-encoding", "grpc-message", "grpc-status", "grpc-status-details-bin"}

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

// webCodeOfHeader reports false if the fields have no status. One that is missing or invalid counts as Unknown, as it
// does for clients.
func webCodeOfHeader(fields http.Header) (codes.Code, bool) {
	code, err := strconv.ParseUint(fields.Get("Grpc-Status"), 10, 31)
	if err != nil || codes.Code(code) > codes.Unauthenticated {
		return codes.Unknown, len(fields.Values("Grpc-Status")) > 0
	}
	return codes.Code(code), true
}

// webEndOfBody reads a whole body. It reports false if that is not base64, or if its trailers are compressed.
func webEndOfBody(kind string, body []byte) (callEnd, bool) {
	end := callEnd{code: codes.Unknown}
	if kind == webTextType {
		var err error
		if body, err = decodeWebText(body); err != nil {
			return end, false
		}
	}
	for len(body) >= framePrefixBytes {
		flags, length, rest := body[0], binary.BigEndian.Uint32(body[1:]), body[framePrefixBytes:]
		switch {
		case uint64(length) > uint64(len(rest)):
			return end, true
		case flags&trailersFlag == 0:
			body, end.followsWork = rest[length:], true
		case flags&compressedFlag != 0:
			return end, false
		default:
			end.fields = parseWebTrailers(string(rest[:length]))
			end.code, _ = webCodeOfHeader(end.fields)
			return end, true
		}
	}
	return end, true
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

// isCompressed reports whether the handler has compressed its body. outer has the headers of outer middleware, which
// may set Content-Encoding before it compresses what the handler writes.
func isCompressed(header, outer http.Header) bool {
	encoding := header.Values("Content-Encoding")
	isNamed := slices.ContainsFunc(encoding, func(name string) bool { return name != "" && !strings.EqualFold(name, "identity") })
	return isNamed && !slices.Equal(encoding, outer.Values("Content-Encoding"))
}
