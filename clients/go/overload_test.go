package quorate

// A client adds little to the load of a mock node that is overloaded or slow.

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
)

func connectToNode(t *testing.T, n *node, timeout time.Duration) *Client {
	client, err := Connect(Options{Endpoints: []string{n.endpoint}, Timeout: timeout})
	must(t, err)
	t.Cleanup(client.Close)
	return client
}

func TestRefusedRequestsShareAFewRetriesAndLastUntilTheirTimeout(t *testing.T) {
	const requests, timeout = 40, time.Second
	only := startNode(t, func(context.Context) error { return reject("OVERLOADED", EffectNone) })
	client := connectToNode(t, only, timeout)
	started := time.Now()
	var group sync.WaitGroup
	for range requests {
		group.Go(func() {
			_, err := client.Put(t.Context(), "k", nil)
			failure, ok := err.(*Error)
			// A request that was retried just before its timeout may end without another pause.
			if !ok || failure.Reason != "OVERLOADED" || failure.Attempts == 1 && time.Since(started) < timeout {
				t.Errorf("%v after %v", err, time.Since(started))
			}
		})
	}
	group.Wait()
	if attempts := len(only.received()); attempts < requests+10 || attempts > requests+20 {
		t.Errorf("%d attempts", attempts)
	}
}

func TestSlowAttemptOutlastsItsHedge(t *testing.T) {
	var attempts atomic.Int32
	isHedged := make(chan struct{})
	only := startNode(t, func(ctx context.Context) error {
		switch attempts.Add(1) {
		case 1:
			<-isHedged
			return nil
		case 2:
			close(isHedged)
		}
		return hang(ctx)
	})
	_, err := connectToNode(t, only, 30*time.Second).Put(t.Context(), "k", nil)
	must(t, err)
}

func TestRequestsToStalledNodesShareTheirHealthChecks(t *testing.T) {
	const requests = 40
	var checks atomic.Int64
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		if method, _ := grpc.MethodFromServerStream(stream); method == healthCheckMethod {
			checks.Add(1)
		}
		return hang(stream.Context())
	}))
	t.Cleanup(server.Stop)
	options := Options{Timeout: time.Second}
	for range 2 {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		must(t, err)
		options.Endpoints = append(options.Endpoints, listener.Addr().String())
		go func() { _ = server.Serve(listener) }() // Returns after Stop.
	}
	client, err := Connect(options)
	must(t, err)
	defer client.Close()
	var group sync.WaitGroup
	for range requests {
		group.Go(func() { _, _ = client.Get(t.Context(), "k") })
	}
	group.Wait()
	if count := checks.Load(); count == 0 || count >= requests/2 {
		t.Errorf("%d health checks", count)
	}
}
