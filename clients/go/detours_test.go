package quorate

// Tests of detours and probe rounds, against mock nodes that can be isolated.

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"

	pb "quorate/internal/proto"
)

const (
	ladder = "linearizable@200ms > stale"
	// How long a test waits for a condition.
	conditionTimeout = 20 * time.Second
)

// member is a mock node. While it is isolated, it serves only the later rungs of a ladder.
type member struct {
	pb.UnimplementedKvServer
	pb.UnimplementedWatchServer
	sentTracker // For the unused methods of a stats handler.
	id          uint64
	endpoint    string
	server      *grpc.Server

	isIsolated, deniesReads atomic.Bool
	accepted, open, probes  atomic.Int32
	// Receives a value when a get of the key `slow` has arrived, and then one that lets it finish.
	slow chan struct{}
}

func startMembers(t *testing.T, count int) (members []*member, endpoints []string) {
	for id := range uint64(count) {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		must(t, err)
		m := &member{id: id + 1, endpoint: listener.Addr().String(), slow: make(chan struct{})}
		m.server = grpc.NewServer(grpc.StatsHandler(m))
		pb.RegisterKvServer(m.server, m)
		pb.RegisterWatchServer(m.server, m)
		go func() { _ = m.server.Serve(listener) }() // Returns after Stop.
		t.Cleanup(m.server.Stop)
		members, endpoints = append(members, m), append(endpoints, m.endpoint)
	}
	return members, endpoints
}

func (m *member) HandleConn(_ context.Context, event stats.ConnStats) {
	if _, ok := event.(*stats.ConnBegin); ok {
		m.accepted.Add(1)
		m.open.Add(1)
	} else {
		m.open.Add(-1)
	}
}

func (m *member) serve(consistency *pb.Consistency) (*pb.Receipt, error) {
	switch {
	case !m.isIsolated.Load():
		return &pb.Receipt{Node: m.id}, nil
	case len(consistency.Rungs) > 1:
		return &pb.Receipt{Node: m.id, Rung: 1}, nil
	case len(consistency.Rungs) == 1 && consistency.Rungs[0].Level == pb.Level_LEVEL_EVENTUAL:
		return &pb.Receipt{Node: m.id, Fallback: "primaries"}, nil
	}
	return nil, reject("NO_MAJORITY", EffectNone)
}

func (m *member) Get(_ context.Context, request *pb.GetRequest) (*pb.GetResponse, error) {
	if rungs := request.Consistency.Rungs; len(rungs) == 1 && rungs[0].BudgetMs > 0 {
		m.probes.Add(1)
	}
	if m.deniesReads.Load() {
		return nil, status.Error(codes.PermissionDenied, "denied")
	}
	if string(request.Key) == "slow" {
		<-m.slow
		<-m.slow
		return &pb.GetResponse{}, nil
	}
	receipt, err := m.serve(request.Consistency)
	return &pb.GetResponse{Receipt: receipt}, err
}

func (m *member) Put(_ context.Context, request *pb.PutRequest) (*pb.PutResponse, error) {
	receipt, err := m.serve(request.Consistency)
	return &pb.PutResponse{Receipt: receipt}, err
}

// Watch sends one event whose revision is the node's ID, and fails once the node is isolated.
func (m *member) Watch(_ *pb.WatchRequest, stream pb.Watch_WatchServer) error {
	err := stream.Send(&pb.WatchResponse{Events: []*pb.WatchEvent{{Entry: &pb.KeyValue{Revision: m.id}}}})
	for err == nil && !m.isIsolated.Load() {
		wait(stream.Context(), 5*time.Millisecond)
		err = stream.Context().Err()
	}
	return reject("NO_MAJORITY", EffectNone)
}

func eventually(t *testing.T, condition func() bool) {
	t.Helper()
	for started := time.Now(); !condition(); time.Sleep(5 * time.Millisecond) {
		if time.Since(started) > conditionTimeout {
			t.Fatal("the condition was not met in time")
		}
	}
}

// servedBy returns the node that serves a put.
func servedBy(t *testing.T, client *Client, level string) uint64 {
	t.Helper()
	written, err := client.Put(withTimeout(t, conditionTimeout), "k", nil, Level(level))
	must(t, err)
	return written.Receipt.Node
}

// awaitRounds sends puts, which must stay at the first node, until it has seen two probe rounds.
func awaitRounds(t *testing.T, client *Client, first *member, level string) {
	t.Helper()
	target := first.probes.Load() + 3 // The current and a new connection are probed.
	eventually(t, func() bool {
		equal(t, servedBy(t, client, level), first.id)
		return first.probes.Load() >= target
	})
}

func TestADetourLastsUntilTheEndpointServesTheFirstRungAgain(t *testing.T) {
	t.Parallel()
	for _, level := range []string{"linearizable@200ms > eventual:one", "eventual:quorum"} {
		members, endpoints := startMembers(t, 3)
		client := connectTo(t, Options{Endpoints: endpoints})
		members[0].isIsolated.Store(true)
		members[1].isIsolated.Store(true)
		eventually(t, func() bool { return servedBy(t, client, level) == 3 })
		recheckNow := func() uint64 {
			detours := &client.link.shared.detours
			detours.mu.Lock()
			detours.checkedAt[0] = time.Time{}
			detours.mu.Unlock()
			return servedBy(t, client, level)
		}
		target := members[0].probes.Load() + 3
		eventually(t, func() bool {
			equal(t, recheckNow(), 3)
			return members[0].probes.Load() >= target
		})
		members[0].isIsolated.Store(false)
		eventually(t, func() bool { return recheckNow() == 1 })
	}
}

func TestRoundRobinSkipsAnEndpointThatIsCutOff(t *testing.T) {
	t.Parallel()
	members, endpoints := startMembers(t, 3)
	client := connectTo(t, Options{Endpoints: endpoints})
	members[1].isIsolated.Store(true)
	streak := 0
	eventually(t, func() bool {
		if streak++; servedBy(t, client, ladder) == 2 {
			streak = 0
		}
		return streak == 10
	})
}

func TestAClientStaysIfNoEndpointIsBetterAndLimitsItsProbes(t *testing.T) {
	t.Parallel()
	members, endpoints := startMembers(t, 2)
	client, started := connectTo(t, Options{Endpoints: endpoints}), time.Now()
	members[0].isIsolated.Store(true)
	members[1].isIsolated.Store(true)
	awaitRounds(t, client, members[0], "eventual:quorum")
	equal(t, members[1].probes.Load() <= int32(time.Since(started)/roundInterval)+1, true)
	eventually(t, func() bool { return members[0].open.Load() == 1 })
}

func TestALocalLevelStaysInItsRegion(t *testing.T) {
	t.Parallel()
	const local = "linearizable@200ms > eventual:local"
	members, endpoints := startMembers(t, 3)
	client := connectTo(t, Options{Endpoints: endpoints})
	for i, region := range []string{"near", "far", "near"} {
		node := &pb.NodeStatus{Id: members[i].id, Region: region}
		client.link.shared.router.recordStatus(i, &pb.StatusResponse{Nodes: []*pb.NodeStatus{node}, AnsweredBy: node.Id})
		members[i].isIsolated.Store(region == "near")
	}
	eventually(t, func() bool { return servedBy(t, client, "eventual:quorum") == 2 })
	awaitRounds(t, client, members[0], local)
	members[2].isIsolated.Store(false)
	eventually(t, func() bool { return servedBy(t, client, local) == 3 })
}

func TestADetourThatFailsOrIsCutOffIsReplaced(t *testing.T) {
	t.Parallel()
	for _, fail := range []func(*member){func(m *member) { m.server.Stop() }, func(m *member) { m.isIsolated.Store(true) }} {
		members, endpoints := startMembers(t, 3)
		client := connectTo(t, Options{Endpoints: endpoints})
		members[0].isIsolated.Store(true)
		members[2].isIsolated.Store(true)
		eventually(t, func() bool { return servedBy(t, client, "eventual:quorum") == 2 })
		members[2].isIsolated.Store(false)
		fail(members[1])
		eventually(t, func() bool { return servedBy(t, client, "eventual:quorum") == 3 })
	}
}

func TestAUserWhoMayOnlyWriteLeavesANodeThatFallsBack(t *testing.T) {
	t.Parallel()
	members, endpoints := startMembers(t, 2)
	client := connectTo(t, Options{Endpoints: endpoints})
	members[0].isIsolated.Store(true)
	members[0].deniesReads.Store(true)
	members[1].deniesReads.Store(true)
	eventually(t, func() bool { return servedBy(t, client, "eventual:quorum") == 2 })
}

func TestAProbeReadsTheFirstKeyAtTheFirstRung(t *testing.T) {
	for level, expected := range map[string]string{
		ladder:                                  "linearizable 200 true",
		"eventual:all,memory@2s > eventual:one": "eventual:all 500 true",
		"session > stale":                       "session 500 false",
	} {
		rungs, err := parseLadder(level)
		must(t, err)
		probe := newProbe(&pb.PutRequest{Consistency: &pb.Consistency{Rungs: rungs, SessionToken: []byte{0}}}).Consistency
		equal(t, len(probe.Rungs), 1)
		equal(t, words(levelText(probe.Rungs[0]), probe.Rungs[0].BudgetMs, probe.SessionToken == nil), expected)
	}
	for request, expected := range map[leveledRequest]string{
		&pb.ScanRequest{Prefix: []byte("p")}: "p", &pb.ScanRequest{Start: []byte("s")}: "s", &pb.QueryRequest{}: "a",
		&pb.TxnRequest{Then: operationsOf([]Operation{OpGet("g"), OpGet("z")})}: "g",
	} {
		equal(t, string(newProbe(request).Key), expected)
	}
}
