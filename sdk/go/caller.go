package holdfast

import (
	"cmp"
	"crypto/sha256"
	"iter"
	"net/http"
	"slices"
	"strings"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

const (
	fieldDigestBytes, jointDigestBytes = 8, 12
	// Limits of the store for a sender.
	maxHostBytes, maxFieldNameBytes, maxFields = 255, 128, 256
	// Beyond this number all cookies of a request are one field.
	maxNamedCookies = 128

	cookiePrefix = "cookie:"
)

// field is a line of a header, or a cookie. sdk/conformance/vectors/callers.json has examples.
type field struct{ name, value string }

// senderOf describes who has sent a request, without its credentials leaving the service. caller is empty for an
// anonymous one.
func senderOf(key, host, caller string, fields []field) *pb.Sender {
	sender := &pb.Sender{Host: []byte(host)}
	for name, value := range joined(fields) {
		sender.Fields = append(sender.Fields, &pb.SenderField{Name: name, Digest: fieldDigest(key, name, value)})
	}
	if caller != "" {
		sender.Caller = fieldDigest(key, ":caller", caller)
	}
	return sender
}

func fieldDigest(key, name, value string) []byte {
	digest := sha256.Sum256([]byte("holdfast caller v2\x00" + key + "\x00" + name + "\x00" + value))
	return digest[:fieldDigestBytes]
}

// jointDigest is the one digest of the named fields that a key has until version 17 of its cluster.
func jointDigest(key string, fields []field, names []string) []byte {
	var listed []field
	for _, f := range fields {
		if slices.Contains(names, f.name) {
			if strings.HasPrefix(f.name, cookiePrefix) {
				f.name = "cookie"
			}
			listed = append(listed, f)
		}
	}
	sortFields(listed)
	text := "holdfast caller v1\x00" + key
	for name, value := range joined(listed) {
		text += "\x00" + name + ":" + value
	}
	digest := sha256.Sum256([]byte(text))
	return digest[:jointDigestBytes]
}

func hostOf(header http.Header) string {
	host := strings.Trim(header.Get("Host"), " \t")
	for forwarded := range strings.SplitSeq(strings.Join(header["X-Forwarded-Host"], ","), ",") {
		if forwarded = strings.Trim(forwarded, " \t"); forwarded != "" {
			host = forwarded
			break
		}
	}
	return host[:min(len(host), maxHostBytes)]
}

// fieldsOf returns the headers and cookies that may identify a caller, in the order of [sortFields].
func fieldsOf(header http.Header) []field {
	var names []string
	for written := range header {
		if !nameOf(written).isOmitted {
			names = append(names, written)
		}
	}
	// Two spellings may have one name, and the order of a map would change their digest.
	slices.Sort(names)
	var fields []field
	var cookies []string
	for _, written := range names {
		name := nameOf(written).field
		for _, value := range header[written] {
			if name == "cookie" {
				cookies = append(cookies, value)
			} else if value != "" {
				fields = append(fields, field{name, value})
			}
		}
	}
	fields = append(fields, cookieFields(strings.Join(cookies, ";"))...)
	sortFields(fields)
	return fields
}

func cookieFields(line string) (fields []field) {
	for cookie := range strings.SplitSeq(line, ";") {
		if cookie = strings.Trim(cookie, " \t"); cookie != "" {
			name := cookie[:max(strings.IndexByte(cookie, '='), 0)]
			fields = append(fields, field{fieldName(cookiePrefix + name), cookie})
		}
	}
	if len(fields) > maxNamedCookies {
		for i := range fields {
			fields[i].name = cookiePrefix
		}
	}
	return fields
}

// sortFields sorts by name. The lines of a header keep their order, and cookies are sorted by their text.
func sortFields(fields []field) {
	slices.SortStableFunc(fields, func(a, b field) int {
		if isCookie(a.name) {
			return cmp.Or(strings.Compare(a.name, b.name), strings.Compare(a.value, b.value))
		}
		return strings.Compare(a.name, b.name)
	})
}

// joined yields each name of sorted fields once, with all its values.
func joined(fields []field) iter.Seq2[string, string] {
	return func(yield func(name, value string) bool) {
		for rest := fields; len(rest) > 0; {
			name, separator := rest[0].name, ", "
			if isCookie(name) {
				separator = "; "
			}
			var values []string
			for ; len(rest) > 0 && rest[0].name == name; rest = rest[1:] {
				values = append(values, rest[0].value)
			}
			if !yield(name, strings.Join(values, separator)) {
				return
			}
		}
	}
}

func isCookie(name string) bool { return name == "cookie" || strings.HasPrefix(name, cookiePrefix) }

// fieldName makes a name one that the store accepts.
func fieldName(name string) string {
	visible := []byte(name[:min(len(name), maxFieldNameBytes)])
	for i, b := range visible {
		if b <= ' ' || b > '~' {
			visible[i] = '?'
		}
	}
	return string(visible)
}
