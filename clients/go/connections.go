package quorate

// The connections to one endpoint. An endpoint can be a load balancer or a name with several addresses, so a new
// connection may reach another node. Each grpc.ClientConn has its own TCP connection.

import (
	"context"
	"math"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/resolver"
)

const (
	// The minimum time between two new connections to an endpoint because of failures.
	reconnectInterval = 500 * time.Millisecond
	// The time that a replacement has to connect. Until then, the old connection stays in use.
	replacementTimeout = 3 * time.Second
)

// dialer creates a connection, which is established on first use.
type dialer func(resolver.Builder, *refusal) (*grpc.ClientConn, error)

// connection is reference-counted, so that calls in flight finish after it has been replaced.
type connection struct {
	*grpc.ClientConn
	pool    *pool
	refusal refusal
	// The users, and the pool while this is its current connection. Guarded by pool.mu.
	references int
	// The time of the last response, since pool.created, or 0.
	respondedAtNanos atomic.Int64
	// The latest health check, or nil. Guarded by pool.mu.
	healthCheck *healthCheck
}

// pool holds an endpoint's current connection, and the others that are still in use.
type pool struct {
	dial    dialer
	name    *name
	created time.Time

	mu      sync.Mutex
	current *connection
	// Nil after close.
	open map[*connection]bool
	turn int
	// Closed when the replacement in flight is adopted or given up, or nil if there is none.
	replacementEnded chan struct{}
	reconnectedAt    time.Time
}

func newPool(dial dialer, name *name) (*pool, error) {
	// A random start spreads clients over the addresses of a name.
	p := &pool{dial: dial, name: name, created: time.Now(), open: map[*connection]bool{}, turn: rand.N(math.MaxUint16)}
	var err error
	p.current, err = p.add()
	return p, err
}

// acquire returns the current connection. The caller must release it.
func (p *pool) acquire() *connection {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.current.references++
	return p.current
}

// acquireNew returns a connection that is not the current one, or nil after close. The caller must release it.
func (p *pool) acquireNew() *connection {
	p.mu.Lock()
	defer p.mu.Unlock()
	next, _ := p.add() // The first connection had the same options.
	return next
}

// acquireOther returns the successor of a connection, or else a new one, or nil if it is too early for that. The caller
// must release it.
func (p *pool) acquireOther(than *connection) *connection {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.current == than {
		return p.addIfDue()
	}
	p.current.references++
	return p.current
}

// close closes all connections, and thereby ends their calls.
func (p *pool) close() {
	p.mu.Lock()
	open := p.open
	p.open = nil
	p.mu.Unlock()
	for c := range open {
		_ = c.Close() // Fails only if it is already closed.
	}
}

// establish replaces a failed connection with next, once that has connected. A node without a majority still serves
// the weak levels, so only a frozen connection is also replaced by one that has not connected.
func (p *pool) establish(next, failed *connection, isFrozen bool) {
	ctx, cancel := context.WithTimeout(context.Background(), replacementTimeout)
	defer cancel()
	next.Connect()
	next.WaitForStateChange(ctx, connectivity.Idle)
	next.WaitForStateChange(ctx, connectivity.Connecting) // Closing is a change too.
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.current == failed && (isFrozen || next.GetState() == connectivity.Ready) {
		p.replace(next)
	} else {
		next.unreference()
	}
	close(p.replacementEnded)
	p.replacementEnded = nil
}

// awaitReplacement delays a retry by up to limit, if it would return to the node that failed.
func (l *link) awaitReplacement(ctx context.Context, limit time.Duration) {
	only := l.pools[0]
	only.mu.Lock()
	ended := only.replacementEnded
	only.mu.Unlock()
	if ended == nil || len(l.pools) > 1 {
		return
	}
	select {
	case <-ended:
	case <-time.After(limit):
	case <-ctx.Done():
	}
}

// add creates a connection with one reference. Like addIfDue, replace and unreference, it needs p.mu.
func (p *pool) add() (*connection, error) {
	if p.open == nil {
		return nil, ErrClosed
	}
	c := &connection{pool: p, references: 1}
	var err error
	if c.ClientConn, err = p.dial(rotation{p.name, p.turn}, &c.refusal); err != nil {
		return nil, err
	}
	p.open[c] = true
	p.turn++
	return c, nil
}

func (p *pool) addIfDue() *connection {
	if time.Since(p.reconnectedAt) < reconnectInterval {
		return nil
	}
	p.reconnectedAt = time.Now()
	next, _ := p.add() // The first connection had the same options.
	return next
}

// replace takes over a reference to next.
func (p *pool) replace(next *connection) {
	p.current.unreference()
	p.current = next
}

func (c *connection) unreference() {
	if c.references--; c.references == 0 {
		delete(c.pool.open, c)
		go c.Close() // It can wait for a frozen peer.
	}
}

// release ends one use of the connection.
func (c *connection) release() {
	c.pool.mu.Lock()
	defer c.pool.mu.Unlock()
	c.unreference()
}

// adopt makes this the endpoint's current connection. The caller must still release it.
func (c *connection) adopt() {
	c.pool.mu.Lock()
	defer c.pool.mu.Unlock()
	if c != c.pool.current {
		c.references++
		c.pool.replace(c)
		c.pool.reconnectedAt = time.Now()
	}
}

// markFailed starts to replace the connection, unless that is done, in flight or recent.
func (c *connection) markFailed(isFrozen bool) {
	p := c.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	if c != p.current || p.replacementEnded != nil {
		return
	}
	if next := p.addIfDue(); next != nil {
		p.replacementEnded = make(chan struct{})
		go p.establish(next, c, isFrozen)
	}
}

// noteResponse records that the node's process is running.
func (c *connection) noteResponse() { c.respondedAtNanos.Store(int64(time.Since(c.pool.created))) }

// respondedWithin reports whether the node has responded to any request within the period before now.
func (c *connection) respondedWithin(period time.Duration) bool {
	at := time.Duration(c.respondedAtNanos.Load())
	return at > 0 && time.Since(c.pool.created)-at < period
}
