package quorate

// Tests of listing one level below a prefix.

import (
	"context"
	"fmt"
	"iter"
	"net"
	"strings"
	"testing"

	"google.golang.org/grpc"

	pb "quorate/internal/proto"
)

// listingText formats keys as KEY=VALUE, and sub-prefixes as [PREFIX].
func listingText(t *testing.T, items iter.Seq2[Listed, error]) string {
	t.Helper()
	var texts []string
	for item, err := range items {
		must(t, err)
		if item.IsPrefix {
			texts = append(texts, "["+item.Key+"]")
		} else {
			texts = append(texts, fmt.Sprintf("%s=%s", item.Key, item.Value))
		}
	}
	return strings.Join(texts, " ")
}

func TestListMergesKeysAndSubPrefixes(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t), withTimeout(t, conditionTimeout)
	for _, key := range []string{"a", "a/1", "a/2/x", "b::c"} {
		_, err := client.Put(ctx, "ls/"+key, []byte("v"))
		must(t, err)
	}
	equal(t, listingText(t, client.List(ctx, "ls/")), "ls/a=v [ls/a/] ls/b::c=v")
	equal(t, listingText(t, client.List(ctx, "ls/b", Delimiter("::"))), "[ls/b::]")
	_, err := readOptions(lists, []Option{Delimiter("")})
	equal(t, hasReason(err, "FIELD_INVALID"), true)
}

// pagedNode is a mock node that returns fixed pages, by their token.
type pagedNode struct {
	pb.UnimplementedKvServer
	pages map[string]*pb.ScanResponse
}

func (n *pagedNode) Scan(_ context.Context, request *pb.ScanRequest) (*pb.ScanResponse, error) {
	if string(request.Delimiter) != "/" {
		return &pb.ScanResponse{}, nil
	}
	return n.pages[string(request.PageToken)], nil
}

func TestListContinuesAfterShortPages(t *testing.T) {
	t.Parallel()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	server := grpc.NewServer()
	pb.RegisterKvServer(server, &pagedNode{pages: map[string]*pb.ScanResponse{
		"":  {Entries: []*pb.KeyValue{{Key: []byte("b")}}, Prefixes: [][]byte{[]byte("a/")}, NextPageToken: []byte("1")},
		"1": {NextPageToken: []byte("2")},
		"2": {Prefixes: [][]byte{[]byte("c/")}, NextPageToken: []byte("3")},
		"3": {Entries: []*pb.KeyValue{{Key: []byte("d")}}},
	}})
	go func() { _ = server.Serve(listener) }() // Returns after Stop.
	t.Cleanup(server.Stop)
	client := connectTo(t, Options{Endpoints: []string{listener.Addr().String()}, Timeout: conditionTimeout})
	equal(t, listingText(t, client.List(t.Context(), "")), "[a/] b= [c/] d=")
}
