package holdfast

import (
	"cmp"
	"net/http"
	"strings"
	"time"

	"holdfast.invalid/holdfast/keys"
)

// readFrom begins the detail of every refusal of a body that cannot be searched for its key.
const readFrom = "the key is read from"

// foundKey is the key of a request, or why the request is refused. The zero value stands for no key.
type foundKey struct {
	key     string
	line    string // What responses echo.
	refusal *Refusal
	// The id of a webhook would be in a list that is empty, as when a sender tests the address.
	hasNoEvent bool
}

func (r rules) findKey(header http.Header, body []byte) foundKey {
	if r.Key.read == nil {
		return readKeyHeader(header, r.keyHeader())
	}
	if r.Key.readStart != nil && len(body) > r.MaxRequestBytes {
		return r.Key.readStart(header, body[:r.MaxRequestBytes])
	}
	if r.Key.needsBody && len(body) > r.MaxRequestBytes {
		return foundKey{refusal: keyInvalid(readFrom+" the body: send at most %d bytes", r.MaxRequestBytes)}
	}
	found := r.Key.read(header, body)
	found.hasNoEvent = found.hasNoEvent && r.Key.isWebhook()
	return found
}

// admit applies stage and profile to what was found. The zero value lets the request pass.
func (r rules) admit(method string, header http.Header, found foundKey, now time.Time) foundKey {
	isOASIS := r.Profile == ProfileOASIS && r.Key.read == nil
	if !r.protects(method, header) || found.hasNoEvent {
		return foundKey{}
	}
	if isOASIS && found.refusal == nil {
		if refusal := r.checkFirstSent(header.Values("Repeatability-First-Sent"), found.key != "", now); refusal != nil {
			return foundKey{refusal: refusal}
		}
	}
	if found == (foundKey{}) && (r.stage() != StageOptional || r.Key.isWebhook()) {
		return foundKey{refusal: keyMissing(r.Key.place)}
	}
	return found
}

func (r rules) checkFirstSent(lines []string, hasKey bool, now time.Time) *Refusal {
	switch {
	case !hasKey && len(lines) == 0:
		return nil
	case !hasKey:
		return keyInvalid("repeatability-request-id is missing: send it with the time")
	case len(lines) == 0:
		return keyInvalid("repeatability-first-sent is missing: send it with the request's id")
	case len(lines) > 1:
		return keyInvalid("repeatability-first-sent was sent more than once: send it once")
	}
	switch sent, ok := parseFixdate(lines[0]); {
	case !ok:
		return keyInvalid("repeatability-first-sent is not a date such as Sun, 06 Nov 1994 08:49:37 GMT")
	case sent.Sub(now) > day:
		return keyInvalid("repeatability-first-sent is over 24 hours ahead: check the clock of the client")
	case now.Sub(sent) > cmp.Or(r.Retention, duration(r.contract.RetentionMs)):
		return keyExpired()
	default:
		return nil
	}
}

// parseFixdate accepts exactly the form of [http.TimeFormat], and leap seconds.
func parseFixdate(text string) (time.Time, bool) {
	var leap time.Duration
	if minute, ok := strings.CutSuffix(text, ":60 GMT"); ok {
		text, leap = minute+":59 GMT", time.Second
	}
	date, err := time.Parse(http.TimeFormat, text)
	return date.Add(leap), err == nil && date.Unix() >= 0 && date.Format(http.TimeFormat) == text
}

func readKeyHeader(header http.Header, name string) foundKey {
	lines := header.Values(name)
	if len(lines) == 0 {
		return foundKey{}
	}
	if len(lines) > 1 {
		const format = "%s was sent %d times: send one key with one request"
		return foundKey{refusal: keyInvalid(format, strings.ToLower(name), len(lines))}
	}
	key, err := keys.FromHeader(lines[0])
	if err != nil {
		return foundKey{refusal: keyInvalid("%v", err)}
	}
	return foundKey{key: key, line: lines[0]}
}
