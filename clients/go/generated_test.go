package quorate

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"

	pb "quorate/internal/proto"
)

func TestGeneratedCodeMatchesTheProtoFiles(t *testing.T) {
	protoc, err := exec.LookPath("protoc")
	if err != nil {
		t.Skip("protoc is not installed (Debian: protobuf-compiler)")
	}
	for _, generated := range []protoreflect.FileDescriptor{
		pb.File_quorate_v1_kv_proto, pb.File_quorate_v1_lease_proto, pb.File_quorate_v1_watch_proto, pb.File_topology_proto,
	} {
		out := filepath.Join(t.TempDir(), "descriptors")
		command := exec.Command(protoc, "-I../../proto/proto", "-I..", "--descriptor_set_out="+out, generated.Path())
		text, err := command.CombinedOutput()
		if err != nil {
			t.Fatalf("%v: %s", err, text)
		}
		bytes, err := os.ReadFile(out)
		must(t, err)
		var expected descriptorpb.FileDescriptorSet
		must(t, proto.Unmarshal(bytes, &expected))
		if !proto.Equal(protodesc.ToFileDescriptorProto(generated), expected.File[0]) {
			t.Errorf("%s has changed: run clients/go/generate", generated.Path())
		}
	}
}

func TestReadmeExampleMatchesTheTestedExample(t *testing.T) {
	readme, err := os.ReadFile("README.md")
	must(t, err)
	tested, err := os.ReadFile("example_test.go")
	must(t, err)
	blocks := strings.Split(string(readme), "```go\n")[1:]
	equal(t, len(blocks), 2)
	for _, block := range blocks {
		example, _, _ := strings.Cut(block, "```")
		equal(t, strings.Contains(strings.ReplaceAll(string(tested), "\n\t", "\n"), example+"// Output:"), true)
	}
}
