package holdfast

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"

	"holdfast.invalid/holdfast/internal/check"
)

// describeMaps returns a message with a list of numbers, and a map from each type of key to such messages.
func describeMaps() protoreflect.MessageDescriptor {
	text := `name: "m.proto" syntax: "proto3" message_type { name: "M" field { name: "list" number: 20 label: LABEL_REPEATED type: TYPE_INT32 }`
	for i, kind := range strings.Fields("STRING BOOL INT32 INT64 UINT32 UINT64 SINT32 SINT64 FIXED32 FIXED64 SFIXED32 SFIXED64") {
		text += fmt.Sprintf(`field { name: "f%d" number: %[1]d label: LABEL_REPEATED type: TYPE_MESSAGE type_name: ".M.F%[1]dEntry" }
			nested_type { name: "F%[1]dEntry" options { map_entry: true }
				field { name: "key" number: 1 label: LABEL_OPTIONAL type: TYPE_%s }
				field { name: "value" number: 2 label: LABEL_OPTIONAL type: TYPE_MESSAGE type_name: ".M" } }`, i+1, kind)
	}
	var file descriptorpb.FileDescriptorProto
	check.Must(&file, prototext.Unmarshal([]byte(text+"}"), &file))
	return check.Must(protodesc.NewFile(&file, nil)).Messages().Get(0)
}

func randomMaps(dice *rand.Rand, described protoreflect.MessageDescriptor, depth int) *dynamicpb.Message {
	message := dynamicpb.NewMessage(described)
	for range dice.IntN(3) {
		message.Mutable(described.Fields().ByName("list")).List().Append(protoreflect.ValueOfInt32(dice.Int32()))
	}
	field := described.Fields().ByNumber(protoreflect.FieldNumber(1 + dice.IntN(12)))
	for range depth * dice.IntN(4) {
		n := int64(dice.Uint64()) >> dice.IntN(64)
		key := map[string]any{
			"string": fmt.Sprint(n), "bool": n < 0, "int32": int32(n), "int64": n, "uint32": uint32(n), "uint64": uint64(n),
		}[fmt.Sprintf("%T", field.MapKey().Default().Interface())]
		message.Mutable(field).Map().Set(protoreflect.ValueOf(key).MapKey(), protoreflect.ValueOf(randomMaps(dice, described, depth-1)))
	}
	return message
}

// Bytes that are in order have to stay as they are: they are the fingerprints of stored keys.
func TestSortedMapsAreThoseOfADeterministicEncoder(t *testing.T) {
	dice, described := check.Dice(t), describeMaps()
	for range rounds / 4 {
		want := check.Must(proto.MarshalOptions{Deterministic: true}.Marshal(randomMaps(dice, described, 2)))
		for _, encoded := range [][]byte{bytes.Clone(want), shuffleMaps(dice, want)} {
			sortMaps(encoded, described)
			check.Equal(t, string(encoded), string(want))
		}
		sortMaps([]byte(check.Damage(dice, string(want)+"\x00")), described)
	}
}

// shuffleMaps takes a message of randomMaps, which has one map, and then its list.
func shuffleMaps(dice *rand.Rand, encoded []byte) (shuffled []byte) {
	fields := splitFields(bytes.Clone(encoded))
	entries := fields
	if last := len(fields) - 1; last >= 0 && fields[last].number == 20 {
		entries = fields[:last]
	}
	dice.Shuffle(len(entries), func(i, j int) { entries[i], entries[j] = entries[j], entries[i] })
	for _, entry := range entries {
		value := splitFields(entry.value)[1].value
		copy(value, shuffleMaps(dice, value))
	}
	for _, field := range fields {
		shuffled = append(shuffled, field.whole...)
	}
	return shuffled
}
