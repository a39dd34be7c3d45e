package quorate

// Background reads that look for a connection that serves a ladder's first rung, after a response that fell back.

import (
	"cmp"
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "quorate/internal/proto"
)

const (
	probeBudgetMaxMillis = 500
	// How many new connections a round opens if the client has one endpoint, which may be a load balancer.
	newConnectionsOfOnlyEndpoint = 3
)

type probeResult int

const (
	probeFailed probeResult = iota
	// The first rung was served without a fallback.
	probeServed
	// The user may not read the key.
	probeDenied
)

// candidate is a connection that a round probes.
type candidate struct {
	index      int
	connection *connection
	isNew      bool
}

// startRound starts a probe round after a degraded response from d.index, unless it is too early for that.
func (l *link) startRound(request proto.Message, d destination) {
	leveled, ok := request.(leveledRequest)
	if !ok {
		return
	}
	if probe := newProbe(leveled); l.shared.detours.beginRound(probe) {
		go l.runRound(probe, d)
	}
}

// runRound leaves the suspect connection if it fails its probe and another one succeeds.
func (l *link) runRound(probe *pb.GetRequest, suspect destination) {
	detours := &l.shared.detours
	defer detours.endRound()
	ctx, cancel := context.WithCancel(l.lifetime)
	defer cancel()
	own := candidate{index: suspect.index, connection: l.pools[suspect.index].acquire()}
	defer own.connection.release()
	others := l.candidates(suspect)
	results := make(chan *candidate, len(others))
	for _, other := range others {
		defer other.connection.release()
		go func() {
			// A user who may only write cannot compare nodes, and so rotates among them.
			if l.sendProbe(ctx, other, probe) != probeFailed {
				results <- &other
			} else {
				results <- nil
			}
		}()
	}
	if l.sendProbe(ctx, own, probe) == probeServed {
		detours.restore(own.index)
		return
	}
	for range others {
		if winner := <-results; winner != nil && winner.isNew {
			winner.connection.adopt()
			detours.restore(own.index)
			return
		} else if winner != nil {
			detours.divert(own.index, winner.index)
			return
		}
	}
}

// candidates acquires the connections that could replace the suspect one.
func (l *link) candidates(suspect destination) []candidate {
	// Local levels need the regions, which a client learns only after many requests otherwise. Later rounds use them.
	if suspect.isLocal && len(l.pools) > 1 && l.shared.detours.beginIdentifying() {
		l.identifyEndpoints()
	}
	var found []candidate
	for index, pool := range l.pools {
		if index != suspect.index && l.shared.router.allowsDetour(index, suspect) {
			found = append(found, candidate{index: index, connection: pool.acquire()})
		}
	}
	count := 1
	if len(l.pools) == 1 {
		count = newConnectionsOfOnlyEndpoint
	}
	for range count {
		if next := l.pools[suspect.index].acquireNew(); next != nil {
			found = append(found, candidate{index: suspect.index, connection: next, isNew: true})
		}
	}
	return found
}

// recheck probes an endpoint that a request was detoured around, unless it is too early for that.
func (l *link) recheck(index int) {
	probe := l.shared.detours.beginRecheck(index)
	if probe == nil {
		return
	}
	go func() {
		own := candidate{index: index, connection: l.pools[index].acquire()}
		defer own.connection.release()
		if l.sendProbe(l.lifetime, own, probe) == probeServed {
			l.shared.detours.restore(index)
		} else {
			own.connection.markFailed(false) // Its node may be gone for good, and the name may lead to another.
		}
	}()
}

func (l *link) sendProbe(ctx context.Context, to candidate, probe *pb.GetRequest) probeResult {
	timeout := time.Duration(probe.Consistency.Rungs[0].BudgetMs) * time.Millisecond
	if to.connection.GetState() != connectivity.Ready {
		timeout += probeBudgetMaxMillis * time.Millisecond
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	// The mark lets a proxy tell a probe from the program's own reads.
	ctx, _ = l.prepare(metadata.AppendToOutgoingContext(ctx, "quorate-probe", "1"))
	response, err := pb.NewKvClient(to.connection).Get(ctx, probe)
	switch {
	case status.Code(err) == codes.PermissionDenied:
		return probeDenied
	case err != nil || isDegraded(response.Receipt):
		return probeFailed
	}
	return probeServed
}

// newProbe returns a read of the request's key at its first rung.
func newProbe(request leveledRequest) *pb.GetRequest {
	first := &pb.Rung{} // The keyspace's default level.
	if rungs := request.GetConsistency().GetRungs(); len(rungs) > 0 {
		first = readRung(rungs[0])
	}
	first.BudgetMs = min(cmp.Or(first.BudgetMs, probeBudgetMaxMillis), probeBudgetMaxMillis)
	consistency := &pb.Consistency{Rungs: []*pb.Rung{first}, NoSession: true}
	if first.Level == pb.Level_LEVEL_SESSION { // No node serves this level without a token.
		consistency.SessionToken, consistency.NoSession = request.GetConsistency().GetSessionToken(), false
	}
	key := firstKey(request)
	if len(key) == 0 {
		key = []byte("a")
	}
	return &pb.GetRequest{Keyspace: request.GetKeyspace(), Key: key, Consistency: consistency}
}

// firstKey returns the request's first key, prefix or start, which may be empty.
func firstKey(request leveledRequest) []byte {
	switch request := request.(type) {
	case *pb.TxnRequest:
		if len(request.Compare) > 0 {
			return request.Compare[0].Key
		}
		if all := slices.Concat(request.Then, request.Otherwise); len(all) > 0 {
			return slices.Concat(all[0].GetPut().GetKey(), all[0].GetDelete().GetKey(), all[0].GetGet().GetKey())
		}
	case *pb.ScanRequest:
		if len(request.Prefix) == 0 {
			return request.Start
		}
		return request.Prefix
	case *pb.QueryRequest:
		return request.Prefix
	case interface{ GetKey() []byte }:
		return request.GetKey()
	}
	return nil
}
