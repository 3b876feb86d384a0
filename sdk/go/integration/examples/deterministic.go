package examples

import (
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
)

// Deterministic is an option for grpc.NewClient. Without it the entries of a map are sent in a random order, so the
// gateway takes a message that is sent again for another one.
var Deterministic = grpc.WithDefaultCallOptions(grpc.ForceCodecV2(sorted{encoding.GetCodecV2("proto")}))

type sorted struct{ encoding.CodecV2 }

func (sorted) Marshal(message any) (mem.BufferSlice, error) {
	encoded, err := proto.MarshalOptions{Deterministic: true}.Marshal(message.(proto.Message))
	return mem.BufferSlice{mem.SliceBuffer(encoded)}, err
}
