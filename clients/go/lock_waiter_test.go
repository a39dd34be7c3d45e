package quorate

// Tests of waiting for a lock, against a mock node that fails as scripted.

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	pb "quorate/internal/proto"
)

// lockNode grants leases numbered from 1. A lock's token is the ID of its lease.
type lockNode struct {
	pb.UnimplementedKvServer
	pb.UnimplementedLeaseServer
	// Returns the error of a grant or a compare-and-set.
	script           func(request any) error
	granted, revoked atomic.Uint64
}

func startLockNode(t *testing.T, script func(request any) error) (*lockNode, *Client) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	n, server := &lockNode{script: script}, grpc.NewServer()
	pb.RegisterKvServer(server, n)
	pb.RegisterLeaseServer(server, n)
	go func() { _ = server.Serve(listener) }() // Returns after Stop.
	t.Cleanup(server.Stop)
	return n, connectTo(t, Options{Endpoints: []string{listener.Addr().String()}, Timeout: 200 * time.Millisecond})
}

func (n *lockNode) Grant(_ context.Context, request *pb.LeaseGrantRequest) (*pb.LeaseGrantResponse, error) {
	if err := n.script(request); err != nil {
		return nil, err
	}
	return &pb.LeaseGrantResponse{Id: n.granted.Add(1), TtlMs: request.TtlMs}, nil
}

func (n *lockNode) Revoke(_ context.Context, request *pb.LeaseRevokeRequest) (*pb.LeaseRevokeResponse, error) {
	n.revoked.Store(request.Id)
	return &pb.LeaseRevokeResponse{}, nil
}

func (n *lockNode) CompareAndSet(_ context.Context, request *pb.CompareAndSetRequest) (*pb.CompareAndSetResponse, error) {
	return &pb.CompareAndSetResponse{Succeeded: true, Revision: request.Lease}, n.script(request)
}

// lockWithoutDeadline ends the wait by cancellation, so that each request has the client's own timeout.
func lockWithoutDeadline(t *testing.T, client *Client, ttl time.Duration) (*Lock, error) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	defer time.AfterFunc(conditionTimeout, cancel).Stop()
	return client.Lock(ctx, "lock", nil, ttl)
}

func TestAWaiterOutlastsAnOutageAndRepeatsAnUnknownWrite(t *testing.T) {
	t.Parallel()
	var first atomic.Pointer[pb.RequestId]
	var failUntil atomic.Int64
	failUntil.Store(time.Now().UnixMilli() + 500)
	_, client := startLockNode(t, func(request any) error {
		if swap, ok := request.(*pb.CompareAndSetRequest); ok && first.CompareAndSwap(nil, swap.RequestId) {
			failUntil.Store(time.Now().UnixMilli() + 500)
		} else if ok && swap.RequestId.Sequence != first.Load().Sequence {
			return reject("COMPARE_FAILED", EffectNone) // The first write has taken the lock.
		}
		if time.Now().UnixMilli() < failUntil.Load() {
			return reject("NO_MAJORITY", EffectUnknown)
		}
		return nil
	})
	_, err := lockWithoutDeadline(t, client, time.Minute)
	must(t, err)
}

func TestAWaiterReplacesALeaseThatHasEnded(t *testing.T) {
	t.Parallel()
	for _, reason := range []string{"LEASE_NOT_FOUND", "BELOW_WINDOW"} {
		_, client := startLockNode(t, func(request any) error {
			if swap, ok := request.(*pb.CompareAndSetRequest); ok && swap.Lease < 3 {
				return reject(reason, EffectNone)
			}
			return nil
		})
		lock, err := lockWithoutDeadline(t, client, time.Minute)
		must(t, err)
		equal(t, lock.Token >= 3 && lock.Token == lock.Lease.ID, true)
	}
}

func TestAWaiterDoesNotHoldALockUnderAnExpiredLease(t *testing.T) {
	t.Parallel()
	const ttl = 500 * time.Millisecond
	n, client := startLockNode(t, func(request any) error {
		if swap, ok := request.(*pb.CompareAndSetRequest); ok && swap.Lease == 1 {
			time.Sleep(ttl) // The mock renews no lease.
		}
		return nil
	})
	lock, err := client.Lock(withTimeout(t, conditionTimeout), "lock", nil, ttl)
	must(t, err)
	equal(t, lock.Token > 1 && n.revoked.Load() > 0, true)
}

func TestAWaiterReturnsPermanentErrorsAndKeepsItsDeadline(t *testing.T) {
	t.Parallel()
	for _, reason := range []string{"PERMISSION_DENIED", "KEYSPACE_NOT_FOUND", "FIELD_INVALID"} {
		_, client := startLockNode(t, func(any) error { return reject(reason, EffectNone) })
		_, err := lockWithoutDeadline(t, client, time.Minute)
		equal(t, failed(t, err).Reason, reason)
	}
	_, client := startLockNode(t, func(any) error { return reject("NO_MAJORITY", EffectNone) })
	_, err := client.Lock(withTimeout(t, 300*time.Millisecond), "lock", nil, time.Minute)
	equal(t, errors.Is(err, context.DeadlineExceeded), true)
}
