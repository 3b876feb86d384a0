package holdfast

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Between a signed time and the clock, as in the senders' own libraries.
const signatureToleranceSeconds = 300

// StripeWebhook takes the id of a signed delivery as its key. Any other request that may change something is refused,
// at every stage. A signature by any of the secrets counts, so that one can be rotated.
//
// It needs [Options.Endpoint], with a name that no other receiver of the tenant has.
func StripeWebhook(secrets ...string) KeySource {
	return webhook(secrets, BodyKey("stripe", "/id").read, func(header http.Header) claims {
		line := single(header, "Stripe-Signature")
		at := append(labelled(line, ",", "t="), "")[0]
		return claims{at + ".", &at, labelled(line, ",", "v1="), hex.DecodeString}
	})
}

// GitHubWebhook is like [StripeWebhook], for GitHub.
func GitHubWebhook(secrets ...string) KeySource {
	return webhook(secrets, idInHeader("github", "X-GitHub-Delivery"), func(header http.Header) claims {
		return claims{"", nil, labelled(single(header, "X-Hub-Signature-256"), ",", "sha256="), hex.DecodeString}
	})
}

// StandardWebhook is like [StripeWebhook], for senders that follow Standard Webhooks, also with the header names of Svix.
func StandardWebhook(secrets ...string) KeySource {
	var decoded []string
	for _, secret := range secrets {
		key, err := decodeBase64(strings.TrimPrefix(secret, "whsec_"))
		if err != nil {
			return KeySource{err: errors.New("holdfast: a secret of Standard Webhooks is whsec_ and base64: copy it again")}
		}
		decoded = append(decoded, string(key))
	}
	read := func(header http.Header, body []byte) foundKey {
		return idInHeader("standard", standardPrefix(header)+"Id")(header, body)
	}
	return webhook(decoded, read, func(header http.Header) claims {
		prefix := standardPrefix(header)
		id := single(header, prefix+"Id")
		at := single(header, prefix+"Timestamp")
		return claims{id + "." + at + ".", &at, labelled(single(header, prefix+"Signature"), " ", "v1,"), decodeBase64}
	})
}

// UnverifiedWebhookHeader applies the rules of a webhook to any sender that has the id of a delivery in a header. The
// application checks the signature: before the middleware, or behind it with the answer 401 or 403. Each service that
// gets the same events needs another name as receiver.
func UnverifiedWebhookHeader(receiver, header string) KeySource {
	source := HeaderKey(header)
	source.read = idInHeader(receiver, header)
	return unverifiedWebhook(receiver, source)
}

// UnverifiedWebhookBody is like [UnverifiedWebhookHeader], for an id of 1 to 8 members of the body, as in [BodyKey].
func UnverifiedWebhookBody(receiver string, members ...string) KeySource {
	return unverifiedWebhook(receiver, BodyKey(receiver, members...))
}

func unverifiedWebhook(receiver string, source KeySource) KeySource {
	if receiver == "" {
		return KeySource{err: errors.New(`holdfast: the webhook has no receiver: name this service, such as "billing"`)}
	}
	source.unverified = true
	return source
}

// standardPrefix selects one set of headers, so that the id is always the signed one.
func standardPrefix(header http.Header) string {
	if single(header, "Webhook-Signature") == "" {
		return "Svix-"
	}
	return "Webhook-"
}

// claims is what the headers of a delivery state.
type claims struct {
	prefix     string  // It is signed before the body.
	signedAt   *string // Nil if the sender signs no time.
	signatures []string
	decode     func(string) ([]byte, error)
}

func webhook(secrets []string, read func(http.Header, []byte) foundKey, claimsOf func(http.Header) claims) KeySource {
	if len(secrets) == 0 || slices.Contains(secrets, "") {
		return KeySource{err: errors.New("holdfast: a secret of the webhook is missing: copy it from the sender")}
	}
	secrets = slices.Clone(secrets)
	verify := func(header http.Header, body []byte, now time.Time) *Refusal {
		c := claimsOf(header)
		if !slices.ContainsFunc(secrets, func(secret string) bool { return c.isSignedBy(secret, body) }) {
			return refuse("signature-invalid",
				"no signature of the delivery matches: check the secret, and that nothing changes the body")
		}
		if c.signedAt == nil {
			return nil
		}
		at, err := strconv.ParseUint(*c.signedAt, 10, 62)
		if age := now.Unix() - int64(at); err != nil || max(age, -age) > signatureToleranceSeconds {
			return refuse("signature-invalid",
				"the signed time is over %d s from now: check the clock of the receiver", signatureToleranceSeconds)
		}
		return nil
	}
	return KeySource{place: "the id of the delivery", needsBody: true, read: read, verify: verify}
}

func (c claims) isSignedBy(secret string, body []byte) bool {
	mac := hmac.New(sha256.New, []byte(secret))
	mac.Write([]byte(c.prefix))
	mac.Write(body)
	expected := mac.Sum(nil)
	return slices.ContainsFunc(c.signatures, func(encoded string) bool {
		signature, err := c.decode(encoded)
		return err == nil && hmac.Equal(signature, expected)
	})
}

func idInHeader(sender, name string) func(http.Header, []byte) foundKey {
	return func(header http.Header, _ []byte) foundKey {
		if id := single(header, name); id != "" {
			return keyOfParts(sender, id)
		}
		return foundKey{}
	}
}

// single takes a repeated header for a missing one: the application might read another line than the verified one.
func single(header http.Header, name string) string {
	if lines := header.Values(name); len(lines) == 1 {
		return lines[0]
	}
	return ""
}

func labelled(list, separator, label string) []string {
	var values []string
	for item := range strings.SplitSeq(list, separator) {
		if value, ok := strings.CutPrefix(strings.TrimSpace(item), label); ok {
			values = append(values, value)
		}
	}
	return values
}

func decodeBase64(text string) ([]byte, error) {
	return base64.RawStdEncoding.DecodeString(strings.TrimRight(text, "="))
}
