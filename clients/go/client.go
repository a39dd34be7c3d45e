// Package quorate is a client for Quorate, a distributed key-value store with per-request consistency levels.
package quorate

import (
	"context"
	"iter"
	"slices"
	"sync"
	"time"

	pb "quorate/internal/proto"
)

// Client is a client for one keyspace of a cluster, created by Connect. It is safe for concurrent use by multiple
// goroutines, and requests do not block each other.
//
// Requests that are safe to retry are retried, failing over to other nodes, until the context's deadline or, without
// one, for Options.Timeout. Errors have the type *Error, whose Effect reports whether a write was applied.
type Client struct {
	link     *link
	keyspace string
	session  *session // Nil outside a session.
	isOwner  bool
}

// session holds the token that records what a client has seen.
type session struct {
	mu    sync.Mutex
	token []byte
}

// Close closes the connections, which are shared with this client's sessions and keyspace clients. Calling Close on one
// of those is a no-op. It first ends the live configurations in an orderly way.
func (c *Client) Close() {
	if c.isOwner {
		c.link.close()
	}
}

// Keyspace returns a client for another keyspace that shares this client's connections, but not its session.
func (c *Client) Keyspace(name string) (*Client, error) {
	if err := checkKeyspace(name); err != nil {
		return nil, err
	}
	return &Client{link: c.link, keyspace: name}, nil
}

// Session returns a client whose requests see all of its earlier reads and writes, on any node. Its reads default to
// the level `session`. Concurrent requests may not see each other's effects.
//
// Pass the Token of an earlier session to resume it, or nil to start a new one.
func (c *Client) Session(token []byte) *Client {
	if len(token) == 0 {
		token = []byte{0} // The token of a session that has not seen anything yet.
	}
	return &Client{link: c.link, keyspace: c.keyspace, session: &session{token: slices.Clone(token)}}
}

// Token returns the token for resuming the session, even in another process. It returns nil outside a session.
func (c *Client) Token() []byte {
	if c.session == nil {
		return nil
	}
	c.session.mu.Lock()
	defer c.session.mu.Unlock()
	return slices.Clone(c.session.token)
}

// Get reads a key. A missing key is not an error; check Got.Found.
//
// Options: Level, At, Fence, BestAvailable.
func (c *Client) Get(ctx context.Context, key string, options ...Option) (*Got, error) {
	set, err := readOptions(gets, options)
	if err != nil {
		return nil, err
	}
	request := &pb.GetRequest{
		Keyspace: c.keyspace, Key: []byte(key), AtRevision: set.revision, Consistency: c.consistency(set, true),
	}
	response, err := run(ctx, c, request, set.requestID, services.Get)
	if err != nil {
		return nil, err
	}
	c.link.singleValues.record(c.keyspace, key, response)
	return readGot(key, response), nil
}

// Put writes a key.
//
// Options: Level, TTL, KeepTTL, WithLease, Seen, Fence, As.
func (c *Client) Put(ctx context.Context, key string, value []byte, options ...Option) (*Written, error) {
	set, err := readOptions(puts, options)
	if err != nil {
		return nil, err
	}
	return c.put(ctx, key, value, set)
}

func (c *Client) put(ctx context.Context, key string, value []byte, set *settings) (*Written, error) {
	request := &pb.PutRequest{
		Keyspace: c.keyspace, Key: []byte(key), Value: value, TtlMs: set.ttlMillis, Context: set.seen,
		KeepTtl: set.keepTTL, ExpiresAt: set.expiresAtMicros, Lease: set.lease, Consistency: c.consistency(set, false),
	}
	response, err := run(ctx, c, request, set.requestID, services.Put)
	if err != nil {
		return nil, err
	}
	return &Written{Revision: response.Revision, Dot: response.Dot, Receipt: readReceipt(response.Receipt)}, nil
}

// Touch gives a key a new TTL, and keeps its values. The default is the keyspace's TTL, which must then exist.
// A missing key is not an error; check Touched.Found. It is linearizable only, so it needs a strong or mixed keyspace.
//
// Options: Level, TTL, Fence, As.
func (c *Client) Touch(ctx context.Context, key string, options ...Option) (*Touched, error) {
	set, err := readOptions(touches, options)
	if err != nil {
		return nil, err
	}
	request := &pb.TouchRequest{
		Keyspace: c.keyspace, Key: []byte(key), TtlMs: set.ttlMillis, Consistency: c.consistency(set, false),
	}
	response, err := run(ctx, c, request, set.requestID, services.Touch)
	if err != nil {
		return nil, err
	}
	return &Touched{Found: response.Found, Revision: response.Revision, Receipt: readReceipt(response.Receipt)}, nil
}

// Delete deletes a key. Deleting a key that does not exist succeeds.
//
// Options: Level, IfRevision, ReplaceSiblings, Seen, Fence, As.
func (c *Client) Delete(ctx context.Context, key string, options ...Option) (*Deleted, error) {
	set, err := readOptions(deletes, options)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithDeadline(ctx, c.link.deadline(ctx))
	defer cancel()
	if err := c.refuseSiblings(ctx, set, keyVersion{key, set.revision}); err != nil {
		return nil, err
	}
	request := &pb.DeleteRequest{
		Keyspace: c.keyspace, Key: []byte(key), IfRevision: set.revision, Context: set.seen,
		Consistency: c.consistency(set, false),
	}
	response, err := run(ctx, c, request, set.requestID, services.Delete)
	if err != nil {
		return nil, err
	}
	return &Deleted{
		Existed: response.Deleted > 0, Revision: response.Revision, Receipt: readReceipt(response.Receipt),
	}, nil
}

// Expect is the expected state of a key in a compare-and-set or transaction. The zero value equals Absent().
type Expect struct{ wire *pb.Expect }

// Absent expects that the key does not exist.
func Absent() Expect { return Expect{&pb.Expect{State: &pb.Expect_Absent{Absent: true}}} }

// Present expects that the key exists.
func Present() Expect { return Expect{&pb.Expect{State: &pb.Expect_Present{Present: true}}} }

// Value expects exactly this value.
func Value(value []byte) Expect { return Expect{&pb.Expect{State: &pb.Expect_Value{Value: value}}} }

// Revision expects exactly this revision. To replace its siblings, a write needs ReplaceSiblings.
func Revision(revision uint64) Expect {
	return Expect{&pb.Expect{State: &pb.Expect_Revision{Revision: revision}}}
}

func (e Expect) state() *pb.Expect {
	if e.wire == nil {
		return Absent().wire
	}
	return e.wire
}

// CompareAndSet writes a key if it is in the expected state. A mismatch is not an error; check Swapped.Succeeded.
//
// Options: Level, TTL, KeepTTL, WithLease, ReplaceSiblings, Fence, As.
func (c *Client) CompareAndSet(
	ctx context.Context, key string, expect Expect, value []byte, options ...Option,
) (*Swapped, error) {
	set, err := readOptions(swaps, options)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithDeadline(ctx, c.link.deadline(ctx))
	defer cancel()
	if err := c.refuseSiblings(ctx, set, keyVersion{key, expect.wire.GetRevision()}); err != nil {
		return nil, err
	}
	return c.compareAndSet(ctx, key, expect, value, set)
}

func (c *Client) compareAndSet(
	ctx context.Context, key string, expect Expect, value []byte, set *settings,
) (*Swapped, error) {
	request := &pb.CompareAndSetRequest{
		Keyspace: c.keyspace, Key: []byte(key), Expect: expect.state(), Value: value, TtlMs: set.ttlMillis,
		KeepTtl: set.keepTTL, ExpiresAt: set.expiresAtMicros, Lease: set.lease, Consistency: c.consistency(set, false),
	}
	response, err := run(ctx, c, request, set.requestID, services.CompareAndSet)
	if err != nil {
		return nil, err
	}
	return &Swapped{
		Succeeded: response.Succeeded, Revision: response.Revision, Current: readOptional(response.Current),
		Receipt: readReceipt(response.Receipt),
	}, nil
}

// Scan iterates in key order over the keys that start with prefix, reading from one snapshot. The iteration ends after
// the first error.
//
// Options: Level, At, Between, Limit, Reverse, KeysOnly.
func (c *Client) Scan(ctx context.Context, prefix string, options ...Option) iter.Seq2[Entry, error] {
	return entriesOf(c.ScanPages(ctx, prefix, options...))
}

// ScanPages is like Scan, but yields pages with their receipts. Pages are fetched on demand. If the context has no
// deadline, Options.Timeout applies to each page.
func (c *Client) ScanPages(ctx context.Context, prefix string, options ...Option) iter.Seq2[*Page, error] {
	return paginate(scans, options, func(set *settings, pageToken []byte) (pageResponse, error) {
		request := &pb.ScanRequest{
			Keyspace: c.keyspace, Prefix: []byte(prefix), Start: []byte(set.start), End: []byte(set.end),
			Reverse: set.reverse, KeysOnly: set.keysOnly, Limit: uint32(max(0, set.limit)),
			AtRevision: set.revision, PageToken: pageToken, Consistency: c.consistency(set, true),
		}
		return run(ctx, c, request, RequestID{}, services.Scan)
	})
}

// withoutSession returns a client for background requests, whose responses could replace a newer session token.
func (c *Client) withoutSession() *Client { return &Client{link: c.link, keyspace: c.keyspace} }

func (c *Client) consistency(set *settings, isRead bool) *pb.Consistency {
	token, rungs := c.Token(), set.rungs
	if token != nil && isRead && len(rungs) == 0 {
		rungs = []*pb.Rung{{Level: pb.Level_LEVEL_SESSION}}
	}
	return &pb.Consistency{
		Rungs: rungs, SessionToken: token, Fence: set.fence, BestAvailable: set.bestAvailable,
		NoSession: len(token) == 0,
	}
}

// services combines the unary RPC methods.
type services struct {
	pb.KvClient
	pb.LeaseClient
}

func (c *Client) remember(token []byte) {
	if c.session != nil && len(token) > 0 {
		c.session.mu.Lock()
		defer c.session.mu.Unlock()
		c.session.token = token
	}
}

// wait sleeps for the given time, or until the context is done.
func wait(ctx context.Context, pause time.Duration) {
	timer := time.NewTimer(pause)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-timer.C:
	}
}

func earlier(a, b time.Time) time.Time {
	if a.Before(b) {
		return a
	}
	return b
}
