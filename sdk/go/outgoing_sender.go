package holdfast

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"
)

var (
	// A retry loop may give a header with one of these words another value in each try.
	wordsOfTry = strings.Fields(`attempt b3 baggage correlation datadog date deadline dpop hmac invocation nonce request retry
		sentry sig signature span stainless telemetry time timeout timestamp trace`)
	wordsOfOwner = strings.Fields("account customer org tenant user")
	// One user who acts for two accounts is two callers.
	callerClaims = strings.Fields("iss sub tid org org_id tenant tenant_id account account_id act")

	jwtPayload  = regexp.MustCompile(`^(?:\S+ +)?[\w-]+\.([\w-]+)\.[\w-]*$`)
	accessKeyID = regexp.MustCompile(`^AWS4-\S+ +Credential=([^/]+)/`)
)

// outgoingSender describes who sends a request. It is the same for the tries of a retry loop, even if each has a new token
// or signature.
func outgoingSender(header http.Header) string {
	var text strings.Builder
	for _, f := range fieldsOf(header) {
		if f.name == "authorization" {
			f.value = bearerOf(f.value)
		}
		if !isOfTry(f.name) {
			text.WriteString("\x00" + f.name + ":" + f.value)
		}
	}
	return text.String()
}

func isOfTry(name string) (found bool) {
	for _, word := range wordsOf(strings.TrimPrefix(name, cookiePrefix)) {
		if slices.Contains(wordsOfTry, word) {
			found = true
		} else if slices.Contains(wordsOfOwner, word) || isSecretWord(word) {
			return false
		}
	}
	return found
}

// bearerOf returns whom an Authorization names, or else all of it. It verifies nothing: the result only chooses among the
// keys of this process, and the service still checks the token.
func bearerOf(authorization string) string {
	if found := accessKeyID.FindStringSubmatch(authorization); found != nil {
		return "\x00" + found[1]
	}
	found := jwtPayload.FindStringSubmatch(authorization)
	if found == nil {
		return authorization
	}
	var claims map[string]json.RawMessage
	payload, err := base64.RawURLEncoding.DecodeString(found[1])
	if err != nil || json.Unmarshal(payload, &claims) != nil || slices.Contains([]string{"", "null", `""`}, string(claims["sub"])) {
		return authorization
	}
	var text strings.Builder
	for _, name := range callerClaims {
		fmt.Fprintf(&text, "\x00%s", claims[name])
	}
	return text.String()
}
