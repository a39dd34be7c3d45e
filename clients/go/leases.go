package quorate

import (
	"context"
	"errors"
	"sync"
	"time"

	pb "quorate/internal/proto"
)

const (
	// A lease is renewed this many times per TTL.
	renewalsPerTTL = 3
	// The delay before retrying a failed keep-alive.
	renewRetryDelay = 100 * time.Millisecond
	// The interval between checks for whether this machine was suspended.
	suspendCheckInterval = time.Second
	// A holder reads its lock's key at this interval, because other clients can delete or overwrite it.
	lockCheckInterval = time.Second
)

// ErrLost means that a lease has ended, or that a lock may have passed to another holder.
var ErrLost = errors.New("the lease or lock is lost")

// Lease keeps its attached keys alive. It is renewed in the background until Revoke is called.
type Lease struct {
	// ID lets other processes refer to the lease.
	ID uint64
	// TTL is the time to live after each renewal.
	TTL time.Duration

	client  *Client
	cancel  context.CancelFunc
	stopped chan struct{}
	// Canceled when the lease is revoked or lost.
	alive context.Context

	mu      sync.Mutex
	renewed time.Time
}

// Lease grants a lease. Keys attached with WithLease are deleted immediately on revocation, or after ttl (at least 1
// ms) if this process dies. The context applies only to the grant request.
func (c *Client) Lease(ctx context.Context, ttl time.Duration) (*Lease, error) {
	if ttl < time.Millisecond {
		return nil, invalid("ttl", "%v; allowed: 1ms or more", ttl)
	}
	// Measure from before the request was sent, so that the lease is certain to be valid until then.
	requestedAt := time.Now()
	request := &pb.LeaseGrantRequest{Keyspace: c.keyspace, TtlMs: uint64(ttl.Milliseconds())}
	response, err := run(ctx, c, request, RequestID{}, services.Grant)
	if err != nil {
		return nil, err
	}
	keepContext, cancel := context.WithCancel(c.link.lifetime)
	lease := &Lease{
		ID: response.Id, TTL: time.Duration(response.TtlMs) * time.Millisecond, client: c, cancel: cancel,
		stopped: make(chan struct{}), alive: keepContext, renewed: requestedAt,
	}
	go func() {
		defer close(lease.stopped)
		defer cancel()
		lease.keepAlive(keepContext)
	}()
	return lease, nil
}

// Done returns a channel that is closed when the lease is revoked or found to be lost.
func (l *Lease) Done() <-chan struct{} { return l.alive.Done() }

// Err returns ErrLost if the lease can no longer be relied on.
func (l *Lease) Err() error {
	if l.alive.Err() != nil || l.remaining() <= 0 {
		return ErrLost
	}
	return nil
}

// Revoke revokes the lease and deletes its keys. Revoking a lease that has already ended succeeds.
func (l *Lease) Revoke(ctx context.Context) error {
	l.cancel()
	<-l.stopped
	request := &pb.LeaseRevokeRequest{Keyspace: l.client.keyspace, Id: l.ID}
	_, err := run(ctx, l.client, request, RequestID{}, services.Revoke)
	if hasReason(err, "LEASE_NOT_FOUND") {
		return nil
	}
	return err
}

// remaining returns how long the lease is certain to stay valid without renewal. The monotonic clock stops during
// suspend and the wall clock can be adjusted, so it uses whichever shows more elapsed time.
func (l *Lease) remaining() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	return l.TTL - max(now.Sub(l.renewed), now.Round(0).Sub(l.renewed.Round(0)))
}

// keepAlive renews the lease until it is lost or revoked.
func (l *Lease) keepAlive(ctx context.Context) {
	pause := l.TTL/renewalsPerTTL - (l.TTL - l.remaining()) // A slow grant has used up a part of the TTL.
	for {
		for until := time.Now().Add(pause); ctx.Err() == nil && time.Now().Before(until) && l.remaining() > 0; {
			wait(ctx, min(suspendCheckInterval, time.Until(until), l.remaining()))
		}
		remaining := l.remaining()
		if ctx.Err() != nil || remaining <= 0 {
			return
		}
		requestedAt := time.Now()
		request := &pb.LeaseKeepAliveRequest{Keyspace: l.client.keyspace, Ids: []uint64{l.ID}}
		renewContext, cancel := context.WithTimeout(ctx, min(remaining, l.client.link.timeout))
		response, err := run(renewContext, l.client, request, RequestID{}, services.Renew)
		cancel()
		if err != nil {
			pause = renewRetryDelay
			continue
		}
		if len(response.Kept) == 0 || response.Kept[0].TtlMs == 0 {
			return // The lease was revoked or has expired.
		}
		l.mu.Lock()
		l.renewed = requestedAt
		l.mu.Unlock()
		pause = l.TTL / renewalsPerTTL
	}
}

// abandon revokes the lease while another error is being returned. If that fails, the lease expires later.
func (l *Lease) abandon(ctx context.Context) {
	_ = l.Revoke(context.WithoutCancel(ctx))
}

// Lock is an acquired lock, stored as a key attached to a lease.
//
// A holder can be paused past its expiry, resume, and overwrite the next holder's writes. To prevent that, write
// protected keys with the lock's Put and Delete, which succeed only while it is still held. Pass Token to external
// systems so that they can reject stale holders.
type Lock struct {
	Name string
	// Token is the fencing token, which increases with each holder.
	Token uint64
	Lease *Lease

	client *Client
	// Canceled when the lock is released or lost.
	held context.Context
	lose context.CancelFunc
}

// Lock acquires the lock stored in the key name, waiting until ctx is done. value identifies the holder to readers of
// that key. If this process dies, the lock is released after ttl.
//
// It keeps waiting while the cluster is unavailable, and replaces its lease if that ends. An error that is not
// retryable, such as PERMISSION_DENIED, is returned at once.
func (c *Client) Lock(ctx context.Context, name string, value []byte, ttl time.Duration) (*Lock, error) {
	waiter := lockWaiter{client: c, name: name, value: value, ttl: ttl}
	token, err := waiter.acquire(ctx)
	lease := waiter.lease
	if err != nil {
		if lease != nil {
			lease.abandon(ctx)
		}
		return nil, err
	}
	lock := &Lock{Name: name, Token: token, Lease: lease, client: c}
	lock.held, lock.lose = context.WithCancel(lease.alive)
	go lock.checkKey()
	return lock, nil
}

// Done returns a channel that is closed when the lock is released, its lease is lost, or its key is deleted or
// overwritten. The key is checked once a second.
func (l *Lock) Done() <-chan struct{} { return l.held.Done() }

// Err returns ErrLost if the lock can no longer be relied on.
func (l *Lock) Err() error {
	if l.held.Err() != nil {
		return ErrLost
	}
	return l.Lease.Err()
}

func (l *Lock) checkKey() {
	client := l.client.withoutSession()
	for l.held.Err() == nil {
		wait(l.held, lockCheckInterval)
		// If the cluster stays unavailable, the lease is lost instead.
		if got, err := client.Get(l.held, l.Name, linearizable); err == nil && got.Revision != l.Token {
			l.lose()
		}
	}
}

// Put writes a key and returns its revision. If the lock is no longer held, it writes nothing and returns ErrLost.
func (l *Lock) Put(ctx context.Context, key string, value []byte) (uint64, error) {
	return l.write(ctx, OpPut(key, value))
}

// Delete deletes a key and returns the revision of the delete. If the lock is no longer held, it deletes nothing and
// returns ErrLost.
func (l *Lock) Delete(ctx context.Context, key string) (uint64, error) {
	return l.write(ctx, OpDelete(key))
}

// Unlock releases the lock.
func (l *Lock) Unlock(ctx context.Context) error { return l.Lease.Revoke(ctx) }

func (l *Lock) write(ctx context.Context, operation Operation) (uint64, error) {
	done, err := l.client.Transact(ctx, Transaction{
		If:   []Condition{{l.Name, Revision(l.Token)}},
		Then: []Operation{operation},
	})
	if err != nil {
		return 0, err
	}
	if !done.Succeeded {
		l.lose()
		return 0, ErrLost
	}
	return done.Revision, nil
}
