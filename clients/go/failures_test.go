package quorate

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "quorate/internal/proto"
)

// node is a mock node that records puts and responds or fails as scripted.
type node struct {
	pb.UnimplementedKvServer
	handler  func(context.Context) error
	endpoint string
	server   *grpc.Server

	mu   sync.Mutex
	puts []*pb.PutRequest
}

func startNode(t *testing.T, handler func(context.Context) error) *node {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	n := &node{handler: handler, endpoint: listener.Addr().String(), server: grpc.NewServer()}
	pb.RegisterKvServer(n.server, n)
	go func() { _ = n.server.Serve(listener) }() // Returns after Stop.
	t.Cleanup(n.server.Stop)
	return n
}

func (n *node) Put(ctx context.Context, request *pb.PutRequest) (*pb.PutResponse, error) {
	n.mu.Lock()
	n.puts = append(n.puts, request)
	n.mu.Unlock()
	return &pb.PutResponse{Revision: 7}, n.handler(ctx)
}

// received returns the puts received so far.
func (n *node) received() []*pb.PutRequest {
	n.mu.Lock()
	defer n.mu.Unlock()
	return slices.Clone(n.puts)
}

func succeed(context.Context) error { return nil }

func dropConnection(context.Context) error {
	return status.Error(codes.Unavailable, "the connection broke")
}

func hang(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

// reject returns an error in the server's format.
func reject(reason string, effect Effect) error {
	st, err := status.New(codes.Unavailable, reason).WithDetails(&errdetails.ErrorInfo{
		Reason: reason, Domain: "quorate", Metadata: map[string]string{"effect": string(effect), "field": "key"},
	})
	if err != nil {
		panic(err)
	}
	return st.Err()
}

// clockSkew returns the error of a node whose time differs from that of the write.
func clockSkew(clusterTimeMicros int64) error {
	st, err := status.New(codes.FailedPrecondition, "skew").WithDetails(&errdetails.ErrorInfo{
		Reason: "CLOCK_SKEW", Domain: "quorate",
		Metadata: map[string]string{"effect": "none", "cluster_time": fmt.Sprint(clusterTimeMicros)},
	})
	if err != nil {
		panic(err)
	}
	return st.Err()
}

// attemptAndRetry checks that two request IDs differ only in that one is marked as a retry.
func attemptAndRetry(t *testing.T, a, b *pb.RequestId) {
	t.Helper()
	equal(t, RequestID{a.Client, a.Sequence, a.FirstTried}, RequestID{b.Client, b.Sequence, b.FirstTried})
	equal(t, a.GetRetryAgeUs() > 0, b.GetRetryAgeUs() == 0)
}

func TestLostWriteIsRetriedOnAnotherNodeWithTheSameRequestID(t *testing.T) {
	for _, failure := range []func(context.Context) error{dropConnection, hang} {
		first, second := startNode(t, failure), startNode(t, succeed)
		client := connectTo(t, Options{Endpoints: []string{first.endpoint, second.endpoint}})
		written, err := client.Put(t.Context(), "k", []byte("v"))
		must(t, err)
		equal(t, written.Revision, 7)
		equal(t, len(first.received())+len(second.received()), 2)
		attemptAndRetry(t, first.received()[0].RequestId, second.received()[0].RequestId)
		equal(t, first.received()[0].RequestId.Client != 0, true)
	}
}

func TestCallerCanRetryALostWriteWithItsRequestID(t *testing.T) {
	broken, healthyNode := startNode(t, dropConnection), startNode(t, succeed)
	_, err := connectTo(t, Options{Endpoints: []string{broken.endpoint}, Timeout: 200 * time.Millisecond}).
		Put(t.Context(), "k", []byte("v"))
	lost := failed(t, err)
	equal(t, words(lost.Effect, lost.Retryable, errors.Is(err, context.DeadlineExceeded)), "unknown true true")
	equal(t, lost.Attempts, len(broken.received()))
	equal(t, lost.Attempts > 1, true)
	_, err = connectTo(t, Options{Endpoints: []string{healthyNode.endpoint}}).Put(t.Context(), "k", []byte("v"), As(lost.Request))
	must(t, err)
	attemptAndRetry(t, healthyNode.received()[0].RequestId, broken.received()[0].RequestId)
}

func TestUnreachableEndpointHasNoEffect(t *testing.T) {
	gone := startNode(t, succeed)
	gone.server.Stop()
	_, err := connectTo(t, Options{Endpoints: []string{gone.endpoint}}).
		Put(withTimeout(t, 300*time.Millisecond), "k", []byte("v"))
	equal(t, words(failed(t, err).Effect, failed(t, err).Retryable), "none true")
}

func TestCanceledRequestReportsItsEffect(t *testing.T) {
	only := startNode(t, hang)
	client := connectTo(t, Options{Endpoints: []string{only.endpoint}})
	ctx, cancel := context.WithCancel(t.Context())
	time.AfterFunc(100*time.Millisecond, cancel)
	_, err := client.Put(ctx, "k", []byte("v"))
	equal(t, words(failed(t, err).Effect, errors.Is(err, context.Canceled)), "unknown true")
	_, err = client.Put(ctx, "k", []byte("v"))
	equal(t, words(failed(t, err).Effect, errors.Is(err, context.Canceled)), "none true")
	equal(t, len(only.received()), 1)
}

func TestTransientErrorsAreRetriedAndPermanentOnesReturned(t *testing.T) {
	reasons := []string{"NO_LEADER", "NO_LEADER", "KEY_TOO_LONG"}
	only := startNode(t, func(context.Context) error {
		reason := reasons[0]
		reasons = reasons[1:]
		return reject(reason, EffectNone)
	})
	_, err := connectTo(t, Options{Endpoints: []string{only.endpoint}}).Put(t.Context(), "k", []byte("v"))
	reported := failed(t, err)
	equal(t, words(reported.Reason, reported.Effect, reported.Metadata, reported.Attempts), "KEY_TOO_LONG none map[field:key] 3")
}

func TestAccessTokenIsSentAndProxiesAreIgnored(t *testing.T) {
	for _, name := range []string{"http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY"} {
		t.Setenv(name, "http://127.0.0.1:1")
	}
	var headers []string
	only := startNode(t, func(ctx context.Context) error {
		headers = metadata.ValueFromIncomingContext(ctx, "authorization")
		return nil
	})
	client := connectTo(t, Options{Endpoints: []string{only.endpoint}, AccessToken: "qt_1_secret\n"})
	_, err := client.Put(t.Context(), "k", nil)
	must(t, err)
	equal(t, fmt.Sprint(headers), "[Bearer qt_1_secret]")
}

func TestAWriteWithAReusedRequestIDIsResentUnderANewClientID(t *testing.T) {
	var isRejected atomic.Bool
	only := startNode(t, func(context.Context) error {
		if isRejected.CompareAndSwap(false, true) {
			return reject("REQUEST_ID_REUSED", EffectNone)
		}
		return nil
	})
	client := connectTo(t, Options{Endpoints: []string{only.endpoint}})
	for range 2 {
		_, err := client.Put(t.Context(), "k", []byte("v"))
		must(t, err)
	}
	puts := only.received()
	equal(t, len(puts), 3)
	equal(t, puts[1].RequestId.Client != puts[0].RequestId.Client, true)
	equal(t, puts[2].RequestId.Client, puts[1].RequestId.Client)
}

func TestAWriteWithAReusedRequestIDIsNotResentIfItMayHaveBeenApplied(t *testing.T) {
	first := startNode(t, dropConnection)
	second := startNode(t, func(context.Context) error { return reject("REQUEST_ID_REUSED", EffectNone) })
	client := connectTo(t, Options{Endpoints: []string{first.endpoint, second.endpoint}})
	_, err := client.Put(t.Context(), "k", []byte("v"))
	equal(t, words(failed(t, err).Reason, failed(t, err).Effect, len(second.received())), "REQUEST_ID_REUSED unknown 1")
}

func TestClockSkewCorrectsTheWriteAndLaterOnes(t *testing.T) {
	for _, skew := range []time.Duration{-time.Hour, time.Hour} {
		clusterTime := uint64(time.Now().Add(skew).UnixMicro())
		var isRejected atomic.Bool
		only := startNode(t, func(context.Context) error {
			if isRejected.CompareAndSwap(false, true) {
				return clockSkew(int64(clusterTime))
			}
			return nil
		})
		client := connectTo(t, Options{Endpoints: []string{only.endpoint}})
		for range 2 {
			_, err := client.Put(t.Context(), "k", []byte("v"))
			must(t, err)
		}
		_, err := client.Put(t.Context(), "k", []byte("v"), As(RequestID{7, 1, clusterTime}))
		must(t, err)
		puts := only.received()
		equal(t, len(puts), 4)
		refused, resent, later, given := puts[0].RequestId, puts[1].RequestId, puts[2].RequestId, puts[3].RequestId
		equal(t, words(refused.Clock, later.Clock), "CLIENT_CLOCK_ESTIMATED CLIENT_CLOCK_ESTIMATED")
		equal(t, words(resent.Clock, given.Clock), "CLIENT_CLOCK_CORRECTED CLIENT_CLOCK_UNSPECIFIED")
		equal(t, words(resent.Client, resent.Sequence), words(refused.Client, refused.Sequence))
		equal(t, words(resent.FirstTried, resent.GetRetryAgeUs()), words(clusterTime, 0))
		equal(t, later.FirstTried-clusterTime < 60e6, true)
		equal(t, given.GetRetryAgeUs() < 60e6, true)
	}
}

func TestASlowRequestAtARunningEndpointIsNotAbandoned(t *testing.T) {
	first := startNode(t, func(context.Context) error { time.Sleep(700 * time.Millisecond); return nil })
	second := startNode(t, succeed)
	client := connectTo(t, Options{Endpoints: []string{first.endpoint, second.endpoint}})
	_, err := client.Put(t.Context(), "k", []byte("v"))
	must(t, err)
	equal(t, len(second.received()), 0)
}
