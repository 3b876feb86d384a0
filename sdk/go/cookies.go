package holdfast

import (
	"crypto/sha256"
	"fmt"
	"net/http"
	"slices"
	"strings"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

// Cookies are credentials, so they are stored under a reserved name, which other readers of an envelope drop and the
// store hides from operators.
const cookieHeader, cookieOwnerHeader = "holdfast-cookie", "holdfast-cookie-owner"

// Without a scope or a named caller, stored cookies are replayed only to a request that has these headers of the first one.
var cookieOwnerHeaders = []string{"authorization", "cookie", "x-api-key", "api-key"}

// storedCookies returns the lines of an envelope for the cookies that outer middleware has not set.
func (x *exchange) storedCookies(header, outer http.Header) []*pb.Header {
	var kept []*pb.Header
	for _, cookie := range header.Values("Set-Cookie") {
		if x.storesHeader("set-cookie") && !slices.Contains(outer.Values("Set-Cookie"), cookie) {
			kept = append(kept, &pb.Header{Name: cookieHeader, Value: []byte(cookie)})
		}
	}
	if kept == nil {
		return nil
	}
	return slices.Insert(kept, 0, &pb.Header{Name: cookieOwnerHeader, Value: []byte(x.cookieOwner(x.caller))})
}

// replayCookies adds the stored cookies to header, if this request may have them.
func (x *exchange) replayCookies(header http.Header, envelope *pb.Envelope) {
	owner := valueOf(envelope, cookieOwnerHeader)
	if owner == "" {
		return
	}
	if owner != x.cookieOwner(x.caller) && owner != x.cookieOwner("") {
		x.warn("a replay lacks its cookies, because the retry has other credentials and its key has no scope")
		return
	}
	for _, line := range envelope.GetHeaders() {
		if line.Name == cookieHeader {
			header.Add("Set-Cookie", string(line.Value))
		}
	}
}

// cookieOwner identifies the caller: by the scope in its key, by its id unless that is empty, or else by its credentials.
func (x *exchange) cookieOwner(id string) string {
	parts := []string{x.call.key}
	switch {
	case x.scope != "":
	case id != "":
		parts = append(parts, "caller", id)
	default:
		for _, name := range cookieOwnerHeaders {
			parts = append(parts, strings.Join(x.header.Values(name), "; "))
		}
	}
	return fmt.Sprintf("%x", sha256.Sum256([]byte(strings.Join(parts, "\n"))))
}
