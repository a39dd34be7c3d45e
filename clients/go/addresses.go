package quorate

// Name resolution that makes the addresses of one endpoint fail over like a list of endpoints. A lookup only adds
// knowledge: while the name server fails or is slow, the last addresses that it returned stay in use.

import (
	"context"
	"net"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/resolver"
)

const (
	// For this long after the start of a lookup, a connection prefers its result to the known addresses.
	lookupWait = 250 * time.Millisecond
	// The minimum time between two lookups for the same connection. A failed request replaces its connection sooner.
	lookupInterval = 30 * time.Second
)

// name holds the addresses of one endpoint. It runs at most one lookup at a time, which outlives the connection that
// started it.
type name struct {
	lookUp func() ([]string, error)

	mu sync.Mutex
	// The sorted result of the last lookup that succeeded.
	addresses []string
	lastError error
	// Closed when the lookup in flight ends, or nil if there is none.
	lookupEnded   chan struct{}
	lookupStarted time.Time
}

// newName takes a valid HOST:PORT.
func newName(authority string) *name {
	host, port, _ := net.SplitHostPort(authority)
	return &name{lookUp: func() ([]string, error) {
		addresses, err := net.LookupHost(host)
		for i, address := range addresses {
			addresses[i] = net.JoinHostPort(address, port)
		}
		return addresses, err
	}}
}

// refresh returns the best known addresses, sorted. If there are none, it returns the last lookup's error.
func (n *name) refresh() ([]string, error) {
	n.mu.Lock()
	if n.lookupEnded == nil {
		n.lookupEnded, n.lookupStarted = make(chan struct{}), time.Now()
		go func() { n.record(n.lookUp()) }()
	}
	ended := n.lookupEnded
	var isLate <-chan time.Time
	if len(n.addresses) > 0 {
		isLate = time.After(lookupWait - time.Since(n.lookupStarted))
	}
	n.mu.Unlock()
	select {
	case <-ended:
	case <-isLate:
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.addresses, n.lastError
}

func (n *name) record(addresses []string, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.lastError = err; err == nil {
		n.addresses = slices.Compact(slices.Sorted(slices.Values(addresses)))
	}
	close(n.lookupEnded)
	n.lookupEnded = nil
}

// rotation gives one connection the addresses of a name, starting at the one with the index turn, modulo their number.
// gRPC tries them in order.
type rotation struct {
	name *name
	turn int
}

func (rotation) Scheme() string { return "dns" }

func (r rotation) Build(_ resolver.Target, to resolver.ClientConn, _ resolver.BuildOptions) (resolver.Resolver, error) {
	ctx, cancel := context.WithCancel(context.Background())
	requests := make(chan struct{}, 1)
	go func() {
		for ctx.Err() == nil {
			r.resolve(to)
			wait(ctx, lookupInterval)
			select {
			case <-requests:
			case <-ctx.Done():
			}
		}
	}()
	return rotationHandle{requests, cancel}, nil
}

func (r rotation) resolve(to resolver.ClientConn) {
	addresses, err := r.name.refresh()
	if len(addresses) == 0 {
		to.ReportError(err)
		return
	}
	var state resolver.State
	for step := range addresses {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: addresses[(r.turn+step)%len(addresses)]})
	}
	_ = to.UpdateState(state) // Only an empty list is rejected.
}

// rotationHandle lets gRPC request another lookup, and end them.
type rotationHandle struct {
	requests chan<- struct{}
	cancel   context.CancelFunc
}

func (h rotationHandle) ResolveNow(resolver.ResolveNowOptions) {
	select {
	case h.requests <- struct{}{}:
	default:
	}
}

func (h rotationHandle) Close() { h.cancel() }
