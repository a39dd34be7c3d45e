package quorate

// Name resolution that makes the addresses of one endpoint fail over like a list of endpoints.

import (
	"cmp"
	"slices"
	"sync/atomic"

	"google.golang.org/grpc/resolver"
)

// rotatingResolver resolves a name for one connection. gRPC tries the addresses in order, so each connection gets them
// rotated by one more than the previous one.
type rotatingResolver struct {
	resolver.Builder
	turn int
	// The endpoint's latest addresses. They are used while DNS fails, because the replaced connection had them too.
	known *atomic.Pointer[[]resolver.Address]
}

func (r rotatingResolver) Build(
	target resolver.Target, connection resolver.ClientConn, options resolver.BuildOptions,
) (resolver.Resolver, error) {
	return r.Builder.Build(target, rotatingReceiver{connection, r}, options)
}

// rotatingReceiver passes the results of a rotatingResolver to gRPC.
type rotatingReceiver struct {
	resolver.ClientConn
	from rotatingResolver
}

func (r rotatingReceiver) UpdateState(state resolver.State) error {
	if len(state.Addresses) == 0 {
		return r.ClientConn.UpdateState(state)
	}
	sorted := slices.SortedFunc(slices.Values(state.Addresses), func(a, b resolver.Address) int {
		return cmp.Compare(a.Addr, b.Addr)
	})
	r.from.known.Store(&sorted)
	first := r.from.turn % len(sorted)
	return r.ClientConn.UpdateState(resolver.State{Addresses: slices.Concat(sorted[first:], sorted[:first])})
}

func (r rotatingReceiver) ReportError(err error) {
	if known := r.from.known.Load(); known == nil || r.UpdateState(resolver.State{Addresses: *known}) != nil {
		r.ClientConn.ReportError(err)
	}
}
