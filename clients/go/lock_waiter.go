package quorate

// Waiting for a lock. A waiter holds nothing, so it outlasts outages and the end of its own lease.

import (
	"context"
	"errors"
	"time"
)

// A waiter is notified when the lock is released, but also polls at this interval.
const lockPollInterval = 2 * time.Second

// lockWaiter is the state of one call of Client.Lock.
type lockWaiter struct {
	client *Client
	name   string
	value  []byte
	ttl    time.Duration

	// Nil until it is granted.
	lease *Lease
	// The write under this lease whose outcome is unknown, or zero. Repeating it reveals whether it took the lock.
	pending  RequestID
	releases *Watch
}

// acquire returns the fencing token once the lock is held under w.lease. After an error, the caller must revoke w.lease
// if it is set.
func (w *lockWaiter) acquire(ctx context.Context) (uint64, error) {
	defer w.stopWatching()
	for failures := 0; ; {
		token, err := w.try(ctx)
		if token != 0 {
			return token, nil
		}
		if err == nil {
			err = w.awaitRelease(ctx)
		}
		if err == nil {
			failures = 0
			continue
		}
		if errors.Is(err, ErrLost) {
			_ = w.lease.Revoke(ctx) // If that fails, the lease expires, with any key that it has.
			if ctx.Err() != nil {
				return 0, ctx.Err()
			}
			w.lease, w.pending, err = nil, RequestID{}, context.DeadlineExceeded
		} else if !isRetryable(err) {
			return 0, err
		}
		pause := jittered(backoff(failures))
		if deadline, ok := ctx.Deadline(); ok && pause+retryTimeMin >= time.Until(deadline) {
			return 0, err
		}
		wait(ctx, pause)
		failures++
	}
}

// try returns the fencing token, or 0 if the lock has another holder, or ErrLost if the lease must be replaced.
func (w *lockWaiter) try(ctx context.Context) (uint64, error) {
	if w.lease == nil {
		var err error
		if w.lease, err = w.client.Lease(ctx, w.ttl); err != nil {
			return 0, err
		}
	}
	if err := w.lease.Err(); err != nil {
		return 0, err
	}
	swapped, err := w.client.CompareAndSet(ctx, w.name, Absent(), w.value, WithLease(w.lease), As(w.pending))
	// Without the outcome, the key may be this waiter's own. Revoking the lease then deletes it.
	if hasReason(err, "LEASE_NOT_FOUND") || hasReason(err, "BELOW_WINDOW") || hasReason(err, "REQUEST_ID_REUSED") {
		return 0, ErrLost
	}
	if err != nil {
		if failure := (*Error)(nil); errors.As(err, &failure) && failure.Effect != EffectNone {
			w.pending = failure.Request
		}
		return 0, err
	}
	w.pending = RequestID{}
	if err := w.lease.Err(); err != nil || !swapped.Succeeded {
		return 0, err
	}
	return swapped.Revision, nil
}

// awaitRelease returns nil when the lock may have been released.
func (w *lockWaiter) awaitRelease(ctx context.Context) (err error) {
	if w.releases == nil {
		// The lock may have been released before the watch started.
		w.releases, err = w.client.Watch(ctx, w.name, OneKey())
		return err
	}
	waitContext, cancel := context.WithTimeout(ctx, jittered(lockPollInterval))
	defer cancel()
	for event := (Event{}); err == nil && !event.Deleted; {
		event, err = w.releases.Next(waitContext)
	}
	if err == nil || waitContext.Err() != nil {
		return ctx.Err()
	}
	w.stopWatching()
	if hasReason(err, "REVISION_COLLECTED") { // A new watch does not need the history.
		return nil
	}
	return err
}

func (w *lockWaiter) stopWatching() {
	if w.releases != nil {
		w.releases.Close()
		w.releases = nil
	}
}
