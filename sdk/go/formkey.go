package holdfast

import (
	"encoding/hex"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"
)

var (
	fieldPattern     = regexp.MustCompile(`^[\w.-]+$`)
	escapePattern    = regexp.MustCompile(`%[[:xdigit:]]{2}`)
	partHeadStripper = strings.NewReplacer(" ", "", `"`, "")
)

// FormKey takes the key from a field of an HTML form. A request without the field may have it in Idempotency-Key.
func FormKey(field string) KeySource {
	if !fieldPattern.MatchString(field) {
		return KeySource{err: fmt.Errorf("holdfast: %q is not a field name: write one such as idempotency_key", field)}
	}
	return KeySource{
		place:     "the field " + field + " of the form",
		header:    keyHeader,
		needsBody: true,
		read:      func(header http.Header, body []byte) foundKey { return readFormKey(field, header, body, true) },
		readStart: func(header http.Header, start []byte) foundKey { return readFormKey(field, header, start, false) },
	}
}

func readFormKey(field string, header http.Header, body []byte, whole bool) foundKey {
	value, known := "", true
	switch kind := strings.ToLower(header.Get("Content-Type")); {
	case strings.HasPrefix(kind, "application/x-www-form-urlencoded"):
		value, known = fieldInPairs(field, string(body), whole)
	case strings.HasPrefix(kind, "multipart/form-data"):
		value, known = fieldInParts(field, string(body))
	}
	if value != "" {
		return readKeyHeader(http.Header{keyHeader: {value}}, keyHeader)
	}
	found := readKeyHeader(header, keyHeader)
	if found == (foundKey{}) && !known && (!whole || header.Get("Content-Encoding") != "") {
		found.refusal = keyInvalid(readFrom+" the beginning of the form: send %s first, uncompressed", field)
	}
	return found
}

func fieldInPairs(field, text string, whole bool) (value string, found bool) {
	if !whole {
		text = text[:strings.LastIndexByte(text, '&')+1]
	}
	_, value, found = strings.Cut("&"+text, "&"+field+"=")
	value, _, _ = strings.Cut(value, "&")
	// Unlike url.QueryUnescape, this keeps a malformed escape, as browsers and the other implementations do.
	return escapePattern.ReplaceAllStringFunc(strings.ReplaceAll(value, "+", " "), func(escape string) string {
		decoded, _ := hex.DecodeString(escape[1:])
		return string(decoded)
	}), found
}

func fieldInParts(field, text string) (string, bool) {
	_, rest, _ := strings.Cut("\r\n"+text, "\r\n--")
	boundary, _, _ := strings.Cut(rest, "\r\n")
	wanted := "content-disposition:form-data;name=" + strings.ToLower(field)
	parts := strings.Split(rest, "\r\n--"+boundary)
	// What follows the last delimiter is the end of the form, or a part that was cut.
	for _, part := range parts[:len(parts)-1] {
		head, value, _ := strings.Cut(part, "\r\n\r\n")
		if slices.Contains(strings.Split(strings.ToLower(partHeadStripper.Replace(head)), "\r\n"), wanted) {
			return value, true
		}
	}
	return "", false
}
