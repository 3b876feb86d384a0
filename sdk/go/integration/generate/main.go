// Command generate writes the package holdfastv1 from proto/holdfast/v1 into a folder. It needs no protoc.
package main

import (
	"context"
	"errors"
	"log"
	"os"
	"path/filepath"

	"github.com/bufbuild/protocompile"
	gengo "google.golang.org/protobuf/cmd/protoc-gen-go/internal_gengo"
	"google.golang.org/protobuf/compiler/protogen"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/pluginpb"
)

// A file comes after those that it imports.
var sources = []string{"holdfast/v1/reservations.proto", "holdfast/v1/queries.proto", "holdfast/v1/traffic.proto"}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: generate PROTO_FOLDER OUTPUT_FOLDER")
	}
	if err := generate(os.Args[1], os.Args[2]); err != nil {
		log.Fatal(err)
	}
}

func generate(from, to string) error {
	compiler := protocompile.Compiler{Resolver: &protocompile.SourceResolver{ImportPaths: []string{from}}}
	files, err := compiler.Compile(context.Background(), sources...)
	if err != nil {
		return err
	}
	request := &pluginpb.CodeGeneratorRequest{FileToGenerate: sources}
	for _, file := range files {
		descriptor := protodesc.ToFileDescriptorProto(file)
		descriptor.Options = &descriptorpb.FileOptions{GoPackage: new("holdfast.invalid/holdfast/holdfastv1")}
		request.ProtoFile = append(request.ProtoFile, descriptor)
	}
	plugin, err := protogen.Options{}.New(request)
	if err != nil {
		return err
	}
	for _, file := range plugin.Files {
		gengo.GenerateFile(plugin, file)
	}
	response := plugin.Response()
	if response.Error != nil {
		return errors.New(*response.Error)
	}
	for _, file := range response.File {
		err = errors.Join(err, os.WriteFile(filepath.Join(to, filepath.Base(*file.Name)), []byte(*file.Content), 0o644))
	}
	return err
}
