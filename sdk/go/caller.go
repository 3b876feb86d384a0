package holdfast

import (
	"cmp"
	"crypto/sha256"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
)

const (
	credentialsBytes, hostBytes = 12, 4
	// Callers choose the names of headers, so only this many kinds are remembered.
	maxKnownHeaders = 1024
)

// headerKind says whether a request header tells callers apart. sdk/conformance/vectors/callers.json has examples.
type headerKind int

const (
	neutralHeader  headerKind = iota // It may differ between the attempts of one caller.
	identityHeader                   // It names the caller, or is unknown and so may.
	secretHeader                     // Like identityHeader, and its value is not sent to the store.
)

var (
	neutralPrefixes = strings.Fields("holdfast- idempotency- postman- repeatability- sec-ch- sec-fetch- sec-gpc vercel-")
	secretWords     = strings.Fields(`assertion cookie credential credentials hmac jwt login oidc pass passcode password payment
		pin secret session sessionid sig signature`)
	identityWords = strings.Fields(`account cert clientcert consumer customer email groups identity mtls org organization
		principal subject tenant uid user userid username`)
	neutralWords = strings.Fields(`accept akamai amz amzn appengine arr attempt attempts azure b3 baggage cache cdn cf cloudfront
		connection content correlation correlationid country datadog date deadline digest dnt dpop dynatrace early edge encoding
		envoy expect fastly fly forwarded geo grpc heroku host http2 if instana invocation ip keep kong language locale max
		newrelic nonce origin original path port pragma prefer priority proto protocol proxy purpose queue range referer region
		request requested requestid retries retry rndr save scheme sentry span stainless sw8 te telemetry time timeout timestamp
		trace traceid traceparent tracestate trailer transfer upgrade uri url varnish version via`)
	// Scripts and balancers change the cookies with these prefixes between a request and its retry.
	analyticsCookies = strings.Fields(`AWSALB OptanonConsent= __cf_bm= __hssc= __hssrc= __hstc= __stripe_ __utm _cfuvid=
		_clck= _clsk= _dd_s= _fbc= _fbp= _ga= _ga_ _gac_ _gat= _gat_ _gcl_ _gid= _hjSession _pk_id. _pk_ref. _pk_ses.
		_ttp= _uetsid= _uetvid= ajs_ hubspotutk= ph_phc_`)

	knownKinds     sync.Map
	knownKindCount atomic.Int32
)

// callerDigest identifies who has sent a request, without its credentials leaving the service.
func callerDigest(key, host, credentials string) []byte {
	digest := sha256.Sum256([]byte("holdfast caller v1\x00" + key + credentials))
	ofHost := sha256.Sum256([]byte(host))
	return append(digest[:credentialsBytes], ofHost[:hostBytes]...)
}

// hostNameOf returns "" for an IP address and for localhost, which name an instance and not a service.
func hostNameOf(header http.Header) string {
	forwarded, _, _ := strings.Cut(header.Get("X-Forwarded-Host"), ",")
	host, _, _ := strings.Cut(cmp.Or(strings.TrimSpace(forwarded), header.Get("Host")), ":")
	host = strings.TrimSuffix(strings.ToLower(host), ".")
	if strings.HasPrefix(host, "[") || host == "localhost" || strings.Trim(host, "0123456789.") == "" {
		return ""
	}
	return host
}

// credentialsOf returns the headers that tell callers apart, in the form of [callerDigest], or "" if there are none.
func credentialsOf(header http.Header) string {
	var written []string
	for name := range header {
		if kindOf(name) != neutralHeader {
			written = append(written, name)
		}
	}
	slices.SortFunc(written, func(a, b string) int {
		return cmp.Or(strings.Compare(plainName(a), plainName(b)), strings.Compare(a, b))
	})
	var text strings.Builder
	for len(written) > 0 {
		name := plainName(written[0])
		var values []string
		for ; len(written) > 0 && plainName(written[0]) == name; written = written[1:] {
			values = append(values, header[written[0]]...)
		}
		if value := credentialValue(name, values); value != "" {
			text.WriteString("\x00" + name + ":" + value)
		}
	}
	return text.String()
}

func credentialValue(name string, values []string) string {
	if name != "cookie" {
		return strings.Join(slices.DeleteFunc(values, func(value string) bool { return value == "" }), ", ")
	}
	var cookies []string
	for cookie := range strings.SplitSeq(strings.Join(values, ";"), ";") {
		if cookie = strings.Trim(cookie, " \t"); cookie != "" && !hasAnyPrefix(cookie, analyticsCookies) {
			cookies = append(cookies, cookie)
		}
	}
	slices.Sort(cookies)
	return strings.Join(cookies, "; ")
}

func kindOf(name string) headerKind {
	if kind, ok := knownKinds.Load(name); ok {
		return kind.(headerKind)
	}
	kind := findKind(plainName(name))
	if len(name) <= maxNameBytes && knownKindCount.Load() < maxKnownHeaders {
		knownKindCount.Add(1)
		knownKinds.Store(strings.Clone(name), kind)
	}
	return kind
}

func findKind(name string) headerKind {
	words := strings.Split(name, "-")
	hasOneOf := func(list []string) bool {
		return slices.ContainsFunc(words, func(word string) bool { return slices.Contains(list, word) })
	}
	namesSecret := func(word string) bool {
		return strings.HasPrefix(word, "auth") || strings.HasSuffix(word, "token") || strings.HasSuffix(word, "key")
	}
	switch {
	case strings.HasSuffix(name, "user-agent") || hasAnyPrefix(strings.TrimPrefix(name, "x-"), neutralPrefixes):
		return neutralHeader
	case slices.ContainsFunc(words, namesSecret) || hasOneOf(secretWords):
		return secretHeader
	case hasOneOf(identityWords) || !hasOneOf(neutralWords):
		return identityHeader
	default:
		return neutralHeader
	}
}

func plainName(name string) string { return strings.ReplaceAll(strings.ToLower(name), "_", "-") }

func hasAnyPrefix(text string, prefixes []string) bool {
	return slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(text, prefix) })
}
