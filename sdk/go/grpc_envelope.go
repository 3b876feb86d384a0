package holdfast

import (
	"cmp"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/emptypb"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

const (
	grpcType, webType = "application/grpc", "application/grpc-web"
	// Before each message: the flag for compression, and the length.
	framePrefixBytes = 5
)

// Without these, the replay of a gRPC-Web call has no status, or a message that cannot be decoded.
var webHeaders = []string{"grpc-encoding", "grpc-message", "grpc-status", "grpc-status-details-bin"}

// isWebCall reports whether a request or a response is one of gRPC-Web.
func isWebCall(header http.Header) bool {
	return strings.HasPrefix(strings.ToLower(header.Get("Content-Type")), webType)
}

// frame encodes a message as on the wire, but with the entries of maps in a stable order.
func frame(value any) ([]byte, error) {
	message, ok := value.(protoadapt.MessageV1)
	if !ok {
		return nil, fmt.Errorf("%T is not a protobuf message", value)
	}
	options, adapted := proto.MarshalOptions{Deterministic: true}, protoadapt.MessageV2Of(message)
	framed, err := options.MarshalAppend(make([]byte, framePrefixBytes), adapted)
	if err != nil {
		return nil, err
	}
	if _, ok := value.(selfEncoding); ok {
		sortMaps(framed[framePrefixBytes:], adapted.ProtoReflect().Descriptor())
	}
	binary.BigEndian.PutUint32(framed[1:], uint32(len(framed)-framePrefixBytes))
	return framed, nil
}

// encodeCall returns the HTTP/2 response of a call, as the tower layer and the gateway store it.
func encodeCall(reply any, ended *status.Status) (envelope *pb.Envelope, err error) {
	envelope = &pb.Envelope{Status: http.StatusOK}
	add := func(name, value string) {
		envelope.Headers = append(envelope.Headers, &pb.Header{Name: name, Value: []byte(value)})
	}
	add("content-type", grpcType)
	if ended.Code() == codes.OK {
		add(trailerPrefix+"grpc-status", "0")
		envelope.Body, err = frame(reply)
		return envelope, err
	}
	add("grpc-status", strconv.Itoa(int(ended.Code())))
	add("grpc-message", percentEncode(ended.Message(), "% "))
	if whole := ended.Proto(); len(whole.Details) > 0 {
		var details []byte
		details, err = proto.Marshal(whole)
		add("grpc-status-details-bin", base64.RawStdEncoding.EncodeToString(details))
	}
	return envelope, err
}

// decodeCall returns the reply or the status that an envelope has.
func decodeCall(method string, envelope *pb.Envelope) (any, *status.Status, *Refusal) {
	if _, refusal := decode(envelope); refusal != nil {
		return nil, nil, refusal
	}
	field := func(name string) string {
		return cmp.Or(valueOf(envelope, trailerPrefix+name), valueOf(envelope, name))
	}
	invalid := storeRefused("the response that is stored for the key is not an uncompressed reply of this method")
	code, err := strconv.ParseUint(field("grpc-status"), 10, 31)
	if err != nil {
		return nil, nil, invalid
	}
	if codes.Code(code) != codes.OK {
		var ended spb.Status
		if details, err := decodeBase64(field("grpc-status-details-bin")); err != nil || proto.Unmarshal(details, &ended) != nil {
			ended.Reset()
		}
		ended.Code = int32(code)
		if ended.Message, err = url.PathUnescape(field("grpc-message")); err != nil {
			ended.Message = field("grpc-message")
		}
		return nil, status.FromProto(&ended), nil
	}
	body, reply := envelope.Body, newReply(method)
	if len(body) < framePrefixBytes || body[0] != 0 || binary.BigEndian.Uint32(body[1:]) != uint32(len(body)-framePrefixBytes) ||
		proto.Unmarshal(body[framePrefixBytes:], reply) != nil {
		return nil, nil, invalid
	}
	return reply, nil, nil
}

// newReply returns a reply of the type that outer interceptors expect. For a method that is not registered it returns a
// message that keeps all fields as unknown ones.
func newReply(method string) proto.Message {
	name := protoreflect.FullName(strings.ReplaceAll(strings.TrimPrefix(method, "/"), "/", "."))
	descriptor, _ := protoregistry.GlobalFiles.FindDescriptorByName(name)
	if found, ok := descriptor.(protoreflect.MethodDescriptor); ok {
		if output, err := protoregistry.GlobalTypes.FindMessageByName(found.Output().FullName()); err == nil {
			return output.New().Interface()
		}
	}
	return &emptypb.Empty{}
}
