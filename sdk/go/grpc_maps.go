package holdfast

import (
	"cmp"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// selfEncoding is a message of gogo/protobuf. Its generated code ignores the option Deterministic, and writes maps in a
// random order unless it was generated with stable_marshaler.
type selfEncoding interface{ Marshal() ([]byte, error) }

// wireField is one field of an encoded message. Its slices are parts of that message.
type wireField struct {
	number       protowire.Number
	kind         protowire.Type
	whole, value []byte // With and without tag and length.
}

// sortMaps orders the entries of all maps by their keys, in place. Encoding the message anew would also change the
// bytes, and so the fingerprints of stored keys, of messages whose maps are in order or that have none.
func sortMaps(encoded []byte, message protoreflect.MessageDescriptor) {
	fields := splitFields(encoded)
	for len(fields) > 0 {
		first := fields[0]
		count := slices.IndexFunc(fields, func(f wireField) bool { return f.number != first.number || f.kind != first.kind })
		if count < 0 {
			count = len(fields)
		}
		run, described := fields[:count], message.Fields().ByNumber(first.number)
		fields = fields[count:]
		if described == nil || described.Message() == nil || first.kind != protowire.BytesType {
			continue
		}
		for _, field := range run {
			sortMaps(field.value, described.Message())
		}
		if described.IsMap() {
			sortEntries(run, described.MapKey().Kind())
		}
	}
}

// sortEntries takes fields that follow each other in their message.
func sortEntries(entries []wireField, keyKind protoreflect.Kind) {
	place := entries[0].whole[:0]
	slices.SortStableFunc(entries, func(a, b wireField) int {
		aText, aRank := keyOfEntry(a.value, keyKind)
		bText, bRank := keyOfEntry(b.value, keyKind)
		return cmp.Or(strings.Compare(aText, bText), cmp.Compare(aRank, bRank))
	})
	var sorted []byte
	for _, entry := range entries {
		sorted = append(sorted, entry.whole...)
	}
	copy(place[:len(sorted)], sorted)
}

// keyOfEntry returns a key that is a string, or else a number that has the order of the key. Encoders write the key first.
func keyOfEntry(entry []byte, kind protoreflect.Kind) (text string, rank uint64) {
	const sign = 1 << 63
	_, _, tagBytes := protowire.ConsumeTag(entry)
	key := entry[max(tagBytes, 0):]
	varint, _ := protowire.ConsumeVarint(key)
	fixed32, _ := protowire.ConsumeFixed32(key)
	fixed64, _ := protowire.ConsumeFixed64(key)
	switch kind {
	case protoreflect.StringKind:
		text, _ = protowire.ConsumeString(key)
		return text, 0
	case protoreflect.Int32Kind, protoreflect.Int64Kind:
		return "", varint ^ sign
	case protoreflect.Sint32Kind, protoreflect.Sint64Kind:
		return "", uint64(protowire.DecodeZigZag(varint)) ^ sign
	case protoreflect.Fixed32Kind:
		return "", uint64(fixed32)
	case protoreflect.Sfixed32Kind:
		return "", uint64(int32(fixed32)) ^ sign
	case protoreflect.Fixed64Kind:
		return "", fixed64
	case protoreflect.Sfixed64Kind:
		return "", fixed64 ^ sign
	default:
		return "", varint
	}
}

// splitFields returns nil for bytes that are no message.
func splitFields(encoded []byte) (fields []wireField) {
	for len(encoded) > 0 {
		number, kind, length := protowire.ConsumeField(encoded)
		if length < 0 {
			return nil
		}
		field := wireField{number: number, kind: kind, whole: encoded[:length]}
		if kind == protowire.BytesType {
			_, _, tagBytes := protowire.ConsumeTag(encoded)
			field.value, _ = protowire.ConsumeBytes(encoded[tagBytes:])
		}
		fields, encoded = append(fields, field), encoded[length:]
	}
	return fields
}
