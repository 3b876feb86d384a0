// Package keys validates and derives idempotency keys. The packages of all languages compute the same results.
//
// A key is 1 to 255 visible ASCII characters. One that starts with "hf1." is tagged, hf1.<home>.<mint epoch>.<uuid v7>,
// or scoped, hf1.@<digest of the scope>.<key>.
package keys

import (
	"fmt"
	"regexp"
	"strings"
	"unicode/utf8"
)

const (
	maxBytes  = 255
	tagPrefix = "hf1."
)

var (
	scopePattern  = regexp.MustCompile(`^hf1\.@[0-9a-f]{32}\.(.+)`)
	quotedPattern = regexp.MustCompile(`^"(?:[^"\\]|\\["\\])*"$`)
	escaper       = strings.NewReplacer(`\`, `\\`, `"`, `\"`)
	unescaper     = strings.NewReplacer(`\\`, `\`, `\"`, `"`)
)

// Error says why a text is not a key.
type Error struct {
	Reason  string // The broken rule, such as "too_long".
	message string
}

func (e *Error) Error() string { return e.message }

// Validate returns an [*Error] unless key is valid.
func Validate(key string) error {
	if err := checkBytes(key); err != nil {
		return err
	}
	_, err := parseTag(unscoped(key))
	return err
}

// FromHeader returns the key in the value of an Idempotency-Key header: an RFC 8941 string or bare text. It refuses a
// scoped key, because no caller may choose its scope.
func FromHeader(value string) (string, error) {
	key := strings.Trim(value, " \t")
	if len(key) > 2*maxBytes+2 {
		return "", tooLong(key)
	}
	for at, r := range key {
		if r == utf8.RuneError && !strings.HasPrefix(key[at:], string(r)) {
			return "", notVisible(key, at)
		}
	}
	if strings.HasPrefix(key, `"`) {
		if !quotedPattern.MatchString(key) {
			return "", &Error{"quoting", `idempotency key header is not a quoted string: close the quote, ` +
				`escape only \" and \\, add nothing after`}
		}
		key = unescaper.Replace(key[1 : len(key)-1])
	}
	if err := checkBytes(key); err != nil {
		return "", err
	}
	if _, err := parseTag(key); err != nil {
		return "", err
	}
	return key, nil
}

// Quote returns key as the value of an Idempotency-Key header.
func Quote(key string) string { return `"` + escaper.Replace(key) + `"` }

func unscoped(key string) string {
	if match := scopePattern.FindStringSubmatch(key); match != nil {
		return match[1]
	}
	return key
}

func checkBytes(key string) error {
	if key == "" {
		return &Error{"empty", "idempotency key is empty: send 1 to 255 visible ascii characters"}
	}
	if len(key) > maxBytes {
		return tooLong(key)
	}
	if at := strings.IndexFunc(key, isInvisible); at >= 0 {
		return notVisible(key, at)
	}
	return nil
}

func isInvisible(r rune) bool { return r < '!' || r > '~' }

func tooLong(key string) error {
	return &Error{"too_long", fmt.Sprintf("idempotency key has %d bytes: send at most %d", len(key), maxBytes)}
}

func notVisible(key string, at int) error {
	const format = "idempotency key has byte 0x%02x at %d: send visible ascii only (0x21 to 0x7e, no spaces)"
	return &Error{"not_visible", fmt.Sprintf(format, key[at], at)}
}
