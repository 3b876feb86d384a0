package holdfast

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"golang.org/x/net/http/httpguts"

	"holdfast.invalid/holdfast/keys"
)

const maxKeyMembers = 8

var (
	pointerPattern   = regexp.MustCompile(`^/([^~]|~[01])*$`)
	pointerUnescaper = strings.NewReplacer("~1", "/", "~0", "~")
	// encoding/json turns half a surrogate pair into U+FFFD, which would give different ids one key.
	pairedSurrogates = regexp.MustCompile(`(?i)^([^\\]|\\[^u]|\\u[^d]|\\ud[0-7]|\\ud[89ab]..\\ud[c-f])*$`)
)

// KeySource says where the key of a request is. [NewMiddleware] reports one that was made of invalid arguments.
type KeySource struct {
	place      string // For the message of key-missing.
	header     string // Where the key is or may be. Empty if it is only in the body, or signed.
	needsBody  bool
	readStart  func(header http.Header, start []byte) foundKey // For a long body. Without it, that is refused.
	read       func(header http.Header, body []byte) foundKey
	verify     func(header http.Header, body []byte, now time.Time) *Refusal
	unverified bool // A webhook whose signature the application checks.
	err        error
}

// HeaderKey takes the key from another header. Idempotency-Key is then ignored.
func HeaderKey(name string) KeySource {
	if !httpguts.ValidHeaderFieldName(name) {
		return KeySource{err: fmt.Errorf("holdfast: %q is not a header name: write one such as X-Order-Id", name)}
	}
	return KeySource{
		place:  "the header " + strings.ToLower(name),
		header: name,
		read:   func(header http.Header, _ []byte) foundKey { return readKeyHeader(header, name) },
	}
}

// BodyKey makes the key of a name and 1 to 8 members of a JSON body, which JSON Pointers select. With
// BodyKey("refund", "/order/id"), the body {"order": {"id": 7}} has the key "refund:7".
func BodyKey(name string, members ...string) KeySource {
	invalid := slices.ContainsFunc(members, func(member string) bool { return !pointerPattern.MatchString(member) })
	if invalid || name == "" || len(members) == 0 || len(members) > maxKeyMembers {
		const format = `holdfast: a key needs a name and 1 to %d JSON Pointers, not %q and %q: write BodyKey("refund", "/id")`
		return KeySource{err: fmt.Errorf(format, maxKeyMembers, name, members)}
	}
	members = slices.Clone(members)
	return KeySource{
		place:     strings.Join(members, ", ") + " of the JSON body",
		needsBody: true,
		read:      func(_ http.Header, body []byte) foundKey { return readBodyKey(name, members, body) },
	}
}

func (s KeySource) isWebhook() bool { return s.isSigned() || s.unverified }

func (s KeySource) isSigned() bool { return s.verify != nil }

// readBodyKey does not take an unreadable body for one without a key: the application may be able to read it.
func readBodyKey(name string, members []string, body []byte) foundKey {
	if len(body) == 0 {
		return foundKey{}
	}
	if body = bytes.TrimPrefix(body, []byte("\ufeff")); !utf8.Valid(body) || !json.Valid(body) {
		return foundKey{refusal: keyInvalid(readFrom + " the body: send uncompressed JSON in UTF-8")}
	}
	values := make([]string, len(members))
	for i, member := range members {
		raw, exact := resolvePointer(body, member)
		switch text := string(raw); {
		case !exact:
			return foundKey{refusal: keyInvalid("%s is part of the key: send its name in exactly this case", member)}
		case text == "" || text == "null" || text == `""`:
			return foundKey{hasNoEvent: slices.ContainsFunc(members, func(m string) bool { return entersEmptyArray(body, m) })}
		case isInteger(text):
			values[i] = text
		case json.Unmarshal(raw, &values[i]) != nil || !pairedSurrogates.Match(raw):
			return foundKey{refusal: keyInvalid("%s is part of the key: send a string or a 64-bit integer", member)}
		}
	}
	return keyOfParts(name, values...)
}

// resolvePointer returns nil for a missing member. exact is false if a name occurs in another case: encoding/json would
// give the handler that member, and so an id that is not the key's.
func resolvePointer(value json.RawMessage, pointer string) (found json.RawMessage, exact bool) {
	for token := range strings.SplitSeq(pointer[1:], "/") {
		var object map[string]json.RawMessage
		if json.Unmarshal(value, &object) == nil {
			token = pointerUnescaper.Replace(token)
			for name := range object {
				if name != token && strings.EqualFold(name, token) {
					return nil, false
				}
			}
			value = object[token]
			continue
		}
		var array []json.RawMessage
		index, _ := strconv.Atoi(token)
		if strconv.Itoa(index) != token || index < 0 || json.Unmarshal(value, &array) != nil || index >= len(array) {
			return nil, true
		}
		value = array[index]
	}
	return value, true
}

func entersEmptyArray(body json.RawMessage, pointer string) bool {
	for end := range len(pointer) {
		if pointer[end] != '/' {
			continue
		}
		value := body
		if end > 0 {
			value, _ = resolvePointer(body, pointer[:end])
		}
		var array []json.RawMessage
		if json.Unmarshal(value, &array) == nil && array != nil && len(array) == 0 {
			return true
		}
	}
	return false
}

func isInteger(literal string) bool {
	_, signed := strconv.ParseInt(literal, 10, 64)
	_, unsigned := strconv.ParseUint(literal, 10, 64)
	return (signed == nil || unsigned == nil) && literal != "-0"
}

func keyOfParts(name string, values ...string) foundKey {
	key, err := keys.FromParts(name, values[0], values[1:]...)
	if err != nil {
		return foundKey{refusal: keyInvalid("%v", err)}
	}
	return foundKey{key: key, line: key}
}
