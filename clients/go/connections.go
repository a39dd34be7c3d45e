package quorate

// The connections to one endpoint. An endpoint can be a load balancer or a name with several addresses, so a new
// connection may reach another node. Each grpc.ClientConn has its own TCP connection.

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/resolver"
)

// The minimum time between two new connections to an endpoint because of failures.
const reconnectInterval = 500 * time.Millisecond

// dialer creates a connection, which is established on first use.
type dialer func(resolver.Builder) (*grpc.ClientConn, error)

// connection is reference-counted, so that calls in flight finish after it has been replaced.
type connection struct {
	*grpc.ClientConn
	pool *pool
	// The users, and the pool while this is its current connection. Guarded by pool.mu.
	references int
	// The time of the last response, since pool.created, or 0.
	respondedAtNanos atomic.Int64
	// The latest health check, or nil. Guarded by pool.mu.
	healthCheck *healthCheck
}

// pool holds an endpoint's current connection, and the others that are still in use.
type pool struct {
	dial      dialer
	names     resolver.Builder
	addresses atomic.Pointer[[]resolver.Address]
	created   time.Time

	mu      sync.Mutex
	current *connection
	// Nil after close.
	open map[*connection]bool
	turn int
	// Whether the next use replaces the current connection.
	hasFailed bool
	// Whether a replacement is being established in the background.
	isReconnecting bool
	reconnectedAt  time.Time
}

func newPool(dial dialer, names resolver.Builder) (*pool, error) {
	p := &pool{dial: dial, names: names, created: time.Now(), open: map[*connection]bool{}}
	var err error
	p.current, err = p.add()
	return p, err
}

// acquire returns the current connection, after replacing one that has failed. The caller must release it.
func (p *pool) acquire() *connection {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.hasFailed && !p.isReconnecting {
		if next := p.addIfDue(); next != nil && p.current.GetState() == connectivity.TransientFailure {
			// Requests keep failing over at once, instead of waiting for an endpoint that is probably still down.
			p.isReconnecting = true
			go p.establish(next)
		} else if next != nil {
			p.replace(next)
		}
	}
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

// establish makes a connection the current one once it has connected or failed.
func (p *pool) establish(next *connection) {
	next.Connect()
	next.WaitForStateChange(context.Background(), connectivity.Connecting) // Closing is a change too.
	p.mu.Lock()
	defer p.mu.Unlock()
	p.isReconnecting = false
	if p.hasFailed {
		p.replace(next)
	} else {
		next.unreference()
	}
}

// add creates a connection with one reference. Like addIfDue, replace and unreference, it needs p.mu.
func (p *pool) add() (*connection, error) {
	if p.open == nil {
		return nil, ErrClosed
	}
	client, err := p.dial(rotatingResolver{p.names, p.turn, &p.addresses})
	if err != nil {
		return nil, err
	}
	c := &connection{ClientConn: client, pool: p, references: 1}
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
	p.current, p.hasFailed = next, false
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

// markFailed makes the endpoint's next use open a new connection, unless this one has been replaced already. One that
// is still being established stays, or else short timeouts could keep any from completing.
func (c *connection) markFailed() {
	c.pool.mu.Lock()
	defer c.pool.mu.Unlock()
	if c == c.pool.current && c.GetState() != connectivity.Connecting {
		c.pool.hasFailed = true
	}
}

// noteResponse records that the node's process is running.
func (c *connection) noteResponse() { c.respondedAtNanos.Store(int64(time.Since(c.pool.created))) }

// respondedWithin reports whether the node has responded to any request within the period before now.
func (c *connection) respondedWithin(period time.Duration) bool {
	at := time.Duration(c.respondedAtNanos.Load())
	return at > 0 && time.Since(c.pool.created)-at < period
}
