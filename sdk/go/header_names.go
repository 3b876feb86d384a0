package holdfast

import (
	"slices"
	"strings"
	"sync"
	"sync/atomic"
)

// Callers choose the names of headers, so only this many are remembered.
const maxKnownNames = 1024

var (
	// The store would ignore these headers of a sender, so their digests are not computed.
	omittedNames = strings.Fields(`accept accept-charset accept-encoding accept-language cache-control connection
		content-encoding content-length content-type date expect forwarded host keep-alive origin pragma priority referer te
		traceparent tracestate transfer-encoding user-agent via x-forwarded-for x-forwarded-host x-forwarded-port
		x-forwarded-proto x-real-ip x-request-id`)
	omittedPrefixes = strings.Fields("holdfast- idempotency- postman- repeatability- sec-ch- sec-fetch- sec-gpc")
	secretWords     = strings.Fields(`assertion bearer bypass cookie credential credentials hmac jwt login macaroon oidc otp pass
		passcode passphrase passwd password payment pin pwd sc secret session sessionid sig signature totp`)

	knownNames     sync.Map
	knownNameCount atomic.Int32
)

// headerName is what follows from the name of a request header.
type headerName struct {
	field     string // Its name in a sender.
	isOmitted bool   // No sender has it.
	isSecret  bool   // The store gets its value only if the policy compares that.
}

func nameOf(written string) headerName {
	if known, ok := knownNames.Load(written); ok {
		return known.(headerName)
	}
	plain := plainName(written)
	hasPrefix := func(prefix string) bool { return strings.HasPrefix(strings.TrimPrefix(plain, "x-"), prefix) }
	name := headerName{field: fieldName(plain)}
	name.isOmitted = slices.Contains(omittedNames, plain) || slices.ContainsFunc(omittedPrefixes, hasPrefix)
	name.isSecret = !name.isOmitted && slices.ContainsFunc(wordsOf(plain), isSecretWord)
	if len(written) <= maxNameBytes && knownNameCount.Load() < maxKnownNames {
		knownNameCount.Add(1)
		knownNames.Store(strings.Clone(written), name)
	}
	return name
}

func isSecretWord(word string) bool {
	return strings.HasPrefix(word, "auth") || strings.HasSuffix(word, "token") || strings.HasSuffix(word, "key") ||
		slices.Contains(secretWords, word)
}

func wordsOf(name string) []string { return strings.Split(plainName(name), "-") }

func plainName(name string) string { return strings.ReplaceAll(strings.ToLower(name), "_", "-") }
