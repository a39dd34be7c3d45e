package quorate

import (
	"context"
	"iter"
	"time"
)

// Election is a leader election. As with `quorate elect`, whose candidates take part too, the leader is the holder of a
// lock.
type Election struct {
	client *Client
	name   string
}

// Election returns the election stored in the key name.
func (c *Client) Election(name string) *Election { return &Election{c, name} }

// Campaign waits until this candidate, identified by value, is elected or ctx is done. It leads while it holds the
// returned lock, and resigns by unlocking it. If this process dies, another candidate is elected after ttl.
func (e *Election) Campaign(ctx context.Context, value []byte, ttl time.Duration) (*Lock, error) {
	return e.client.Lock(ctx, e.name, value, ttl)
}

// Leader returns the leader's entry, whose revision is its fencing token, or nil if there is no leader.
func (e *Election) Leader(ctx context.Context) (*Entry, error) {
	got, err := e.client.Get(ctx, e.name, linearizable)
	if err != nil || !got.Found {
		return nil, err
	}
	return &got.Entry, nil
}

// Observe yields the result of Leader now and whenever it changes. Brief terms may be skipped. It waits while the
// cluster is unavailable. It yields an error and ends when ctx is done, or if the error is not retryable.
func (e *Election) Observe(ctx context.Context) iter.Seq2[*Entry, error] {
	return func(yield func(*Entry, error) bool) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		changed := newWakeup()
		go e.client.notifyChanges(ctx, changed, e.name, OneKey())
		for last, isFirst := uint64(0), true; ; changed.wait(ctx, lockPollInterval) {
			leader, err := e.Leader(ctx)
			if isRetryable(err) && ctx.Err() == nil {
				continue
			}
			if err != nil {
				yield(nil, err)
				return
			}
			var token uint64
			if leader != nil {
				token = leader.Revision
			}
			if (isFirst || token != last) && !yield(leader, nil) {
				return
			}
			last, isFirst = token, false
		}
	}
}
