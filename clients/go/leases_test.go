package quorate

import (
	"context"
	"errors"
	"testing"
	"time"
)

func TestLeaseIsKeptAliveAndRevokingItDeletesItsKeys(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t), t.Context()
	lease, err := client.Lease(ctx, time.Second)
	must(t, err)
	_, err = client.Put(ctx, "leased", []byte("v"), WithLease(lease))
	must(t, err)
	// Sleep for longer than the TTL.
	time.Sleep(1500 * time.Millisecond)
	must(t, lease.Err())
	got, err := client.Get(ctx, "leased")
	must(t, err)
	equal(t, got.Found, true)

	must(t, lease.Revoke(ctx))
	equal(t, lease.Err(), ErrLost)
	got, err = client.Get(ctx, "leased")
	must(t, err)
	equal(t, got.Found, false)
	must(t, lease.Revoke(ctx))
}

func TestLeaseRevokedByAnotherClientIsReportedAsLost(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t), t.Context()
	lease, err := client.Lease(ctx, time.Second)
	must(t, err)
	other := &Lease{ID: lease.ID, client: client, cancel: func() {}, stopped: make(chan struct{})}
	close(other.stopped)
	must(t, other.Revoke(ctx))
	select {
	case <-lease.Done():
	case <-time.After(5 * time.Second):
		t.Fatal("the loss of the lease was not reported")
	}
}

func TestLockIsExclusiveAndFencesStaleHolders(t *testing.T) {
	t.Parallel()
	client, ctx := connect(t), t.Context()
	first, err := client.Lock(ctx, "lock", []byte("first"), 10*time.Second)
	must(t, err)
	_, err = first.Put(ctx, "guarded", []byte("1"))
	must(t, err)
	_, err = client.Lock(withTimeout(t, 200*time.Millisecond), "lock", nil, 10*time.Second)
	equal(t, errors.Is(err, context.DeadlineExceeded), true)

	time.AfterFunc(100*time.Millisecond, func() { _ = first.Unlock(ctx) })
	started := time.Now()
	second, err := client.Lock(ctx, "lock", []byte("second"), 10*time.Second)
	must(t, err)
	equal(t, time.Since(started) > 90*time.Millisecond, true)
	equal(t, second.Token > first.Token, true)
	_, err = first.Put(ctx, "guarded", []byte("late"))
	equal(t, err, ErrLost)
	_, err = second.Delete(ctx, "guarded")
	must(t, err)
	must(t, second.Unlock(ctx))
}
