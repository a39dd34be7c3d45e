package quorate

import (
	"context"
	"errors"
	"strings"
	"time"
)

// The delays before background work is retried after a transient and a permanent error.
const (
	transientRetryDelay = time.Second
	permanentRetryDelay = time.Minute
	// After an error that a restore or a new token ends.
	recoveryRetryDelay = 4 * time.Second
)

// wakeup wakes one waiting goroutine. Several calls of set may cause a single wakeup.
type wakeup chan struct{}

func newWakeup() wakeup { return make(wakeup, 1) }

func (w wakeup) set() {
	select {
	case w <- struct{}{}:
	default:
	}
}

// wait returns after set, after the timeout, or when ctx is done.
func (w wakeup) wait(ctx context.Context, timeout time.Duration) {
	select {
	case <-w:
	case <-time.After(timeout):
	case <-ctx.Done():
	}
}

// notifyChanges sets changed whenever the watched keys may have changed, until ctx is done or the client is closed. The
// receiver must also poll, because a watch can lag or fail.
func (c *Client) notifyChanges(ctx context.Context, changed wakeup, prefix string, options ...Option) {
	for c.link.stopped(ctx) == nil {
		watch, err := c.Watch(ctx, prefix, options...)
		if err == nil {
			// The first iteration is for changes from before the watch started.
			for event := (Event{}); err == nil; event, err = watch.Next(ctx) {
				if prefix != "" || !strings.HasPrefix(event.Key, reservedPrefix) {
					changed.set()
				}
			}
			watch.Close()
		}
		wait(ctx, backgroundRetryDelay(err))
	}
}

func backgroundRetryDelay(err error) time.Duration {
	// A new lease or a new watch does not have these problems.
	if isRetryable(err) || hasReason(err, "LEASE_NOT_FOUND") || hasReason(err, "REVISION_COLLECTED") {
		return jittered(transientRetryDelay)
	}
	if hasReason(err, "KEYSPACE_NOT_FOUND") || hasReason(err, "UNAUTHENTICATED") {
		return recoveryRetryDelay
	}
	return permanentRetryDelay
}

func isRetryable(err error) bool {
	var failure *Error
	return errors.As(err, &failure) && failure.Retryable
}

func hasReason(err error, reason string) bool {
	var failure *Error
	return errors.As(err, &failure) && failure.Reason == reason
}
