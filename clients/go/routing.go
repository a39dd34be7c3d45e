package quorate

import (
	"bytes"
	"cmp"
	"context"
	"hash/fnv"
	"slices"
	"sort"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "quorate/internal/proto"
)

// Routing chooses the endpoint that can serve a request without forwarding it. A stale route only costs a hop, because
// any node accepts any request.
//
// A range's replica is the node that the cluster chose for an earlier request. The first eventual request goes to the
// home endpoint, which serves it if it has a replica, and otherwise forwards it to a random one of the nearest. The
// home endpoint also defines the client's region.

const (
	// Routes are fetched only after this many requests could have used them, so short-lived clients save the cost.
	refreshAfterMisses = 16
	refreshPauseMin    = 2 * time.Second
	refreshPauseMax    = 30 * time.Second
	// A node waits 2 s for the reports of its peers.
	refreshTimeout = 3 * time.Second
	// All routes are forgotten when this many keyspaces have some.
	routedKeyspacesMax = 1024
)

// target is the node that serves a level with the fewest hops.
type target int

const (
	targetLeader target = iota
	// An eventual level that waits for the log, if the range has one: the leader, or else a coordinator.
	targetMajority
	// Any other eventual level: the replica that has this client's earlier writes.
	targetCoordinator
	// A weak read of the log: any replica.
	targetReader
)

// route holds the nodes that serve one range; 0: unknown.
type route struct {
	rangeID, leader, coordinator uint64
	// Separate, so that a weak read never moves eventual requests away from the client's writes.
	reader uint64
}

// destination records where an attempt was sent, and why.
type destination struct {
	// Empty if the request has no single range.
	keyspace string
	target   target
	// Whether a rung refers to the region of the node that receives the request.
	isLocal bool
	route   *route
	// A copy of the route at that time.
	sent        route
	home, index int
}

type keyspaceRoutes struct {
	// In the order of buckets, or of keys, with one route each.
	ranges []*pb.RangeStatus
	routes []*route
	misses int
	due    time.Time
	pause  time.Duration
	// The user may not list the ranges, and each further call would be audited.
	isDenied bool
}

// router holds a client's routes. It does no I/O.
type router struct {
	mu sync.Mutex
	// The node of each endpoint that has identified itself since it last failed.
	nodes     [endpointsMax]*pb.NodeStatus
	keyspaces map[string]*keyspaceRoutes
}

// pick selects the endpoint of a request's next attempt.
func (r *router) pick(e *endpoints, request proto.Message, isEventualByDefault bool, visited map[int]bool) destination {
	d, key := describe(request, isEventualByDefault)
	isEventual := d.target == targetMajority || d.target == targetCoordinator
	if isEventual {
		d.home = e.pickSticky(visited)
	} else if d.target != targetLeader || d.isLocal {
		d.home = e.pickSticky(nil)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	d.route = r.keyspaces[d.keyspace].route(key)
	d.sent, d.index = *d.route, d.home
	candidates := [...][2]uint64{
		targetLeader:      {d.sent.leader},
		targetMajority:    {d.sent.leader, d.sent.coordinator},
		targetCoordinator: {d.sent.coordinator},
		targetReader:      {d.sent.reader},
	}
	for _, node := range candidates[d.target] {
		if index, ok := r.endpointOf(node, d); ok && !visited[index] {
			d.index = index
			return d
		}
	}
	if !isEventual && (!d.isLocal || visited[d.home]) {
		if index := e.pick(visited); visited[d.home] || r.nodes[d.home] == nil || r.allows(index, d) {
			d.index = index
		}
	}
	return d
}

// succeeded learns from a receipt, and reports whether to refresh the routes of the keyspace.
func (r *router) succeeded(e *endpoints, d destination, receipt *pb.Receipt, now time.Time) bool {
	if d.keyspace == "" || receipt.GetRange() == 0 || len(e.addresses) == 1 {
		return false
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if receipt.DistanceUs == 0 && r.nodes[d.index].GetRegion() != receipt.Region {
		// Another region received the request, so the endpoint is a load balancer or has a new node.
		r.nodes[d.index] = nil
	}
	if receipt.Range == d.sent.rangeID {
		r.learn(d, receipt)
		// The receipt of an eventual request does not confirm the leader.
		if d.target != targetMajority && !slices.Contains(r.nodes[:len(e.addresses)], nil) {
			return false
		}
	}
	if r.keyspaces[d.keyspace] == nil {
		if r.keyspaces == nil || len(r.keyspaces) >= routedKeyspacesMax {
			r.keyspaces = map[string]*keyspaceRoutes{}
		}
		r.keyspaces[d.keyspace] = &keyspaceRoutes{}
	}
	return r.keyspaces[d.keyspace].recordMiss(now)
}

// failed forgets the nodes that a failed attempt may have been routed to.
func (r *router) failed(d destination, isNodeFault bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch d.target {
	case targetLeader:
		d.route.leader = 0
	case targetMajority:
		*d.route = route{rangeID: d.route.rangeID}
	case targetCoordinator:
		d.route.coordinator = 0
	case targetReader:
		d.route.reader = 0
	}
	if isNodeFault {
		r.nodes[d.index] = nil
	}
}

func (r *router) isIdentified(index int) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.nodes[index] != nil
}

// recordStatus records the node behind an endpoint.
func (r *router) recordStatus(index int, response *pb.StatusResponse) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, node := range response.Nodes {
		if node.Id == response.AnsweredBy {
			r.nodes[index] = node
		}
	}
}

// recordRanges records the result of listing a keyspace's ranges. Known replicas are kept.
func (r *router) recordRanges(name string, ranges []*pb.RangeStatus, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	keyspace := r.keyspaces[name]
	if keyspace == nil {
		return
	}
	if err != nil {
		keyspace.isDenied = status.Code(err) == codes.PermissionDenied
		return
	}
	known := map[uint64]*route{}
	for _, route := range keyspace.routes {
		known[route.rangeID] = route
	}
	keyspace.ranges, keyspace.routes = ranges, make([]*route, len(ranges))
	for i, item := range ranges {
		keyspace.routes[i] = cmp.Or(known[item.Id], &route{rangeID: item.Id})
		keyspace.routes[i].leader = item.Leader
	}
}

func (r *router) learn(d destination, receipt *pb.Receipt) {
	if receipt.Role == pb.Role_ROLE_LEADER {
		d.route.leader = receipt.Node
	} else if receipt.Role == pb.Role_ROLE_FOLLOWER && receipt.Level.GetLevel() == pb.Level_LEVEL_LINEARIZABLE {
		// A follower lists the leader that confirmed its read.
		d.route.leader = 0
		for _, other := range receipt.Replicas {
			if other != receipt.Node {
				d.route.leader = other
			}
		}
	}
	if _, ok := r.endpointOf(receipt.Node, d); !ok || d.target == targetLeader || receipt.Role == pb.Role_ROLE_STAND_IN {
		return
	}
	// A replica is replaced only if it has not changed since the attempt began, or else concurrent requests would keep
	// alternating between two.
	if d.target == targetReader {
		if d.route.reader == d.sent.reader {
			d.route.reader = receipt.Node
		}
	} else if d.route.coordinator == d.sent.coordinator {
		d.route.coordinator, d.route.reader = receipt.Node, receipt.Node
	}
}

// endpointOf returns the node's endpoint, if the attempt may go there.
func (r *router) endpointOf(id uint64, d destination) (int, bool) {
	if id == 0 {
		return 0, false
	}
	index := d.home
	if r.nodes[index].GetId() != id {
		index = slices.IndexFunc(r.nodes[:], func(node *pb.NodeStatus) bool { return node.GetId() == id })
	}
	return index, index >= 0 && r.allows(index, d)
}

// allows reports whether the attempt may go to this endpoint instead of the home endpoint.
func (r *router) allows(index int, d destination) bool {
	if d.target == targetLeader && !d.isLocal {
		return true
	}
	home, other := r.nodes[d.home], r.nodes[index]
	if home == nil || other == nil || home.Region != other.Region {
		return false
	}
	// Without regions, a local level refers to the zone.
	return !d.isLocal || home.Region != "" || home.Zone == other.Zone
}

// allowsDetour reports whether the attempt may go to this endpoint instead of one that is cut off.
func (r *router) allowsDetour(index int, d destination) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return !d.isLocal || index == d.home || r.allows(index, d)
}

// route returns an empty route if the key's range is unknown.
func (k *keyspaceRoutes) route(key []byte) *route {
	if k == nil || len(k.ranges) == 0 {
		return &route{}
	}
	var bucket uint32
	if last := k.ranges[len(k.ranges)-1].Bucket; last > 0 {
		bucket = uint32(stableHash(key) % (uint64(last) + 1))
	}
	next := sort.Search(len(k.ranges), func(i int) bool {
		return cmp.Or(cmp.Compare(k.ranges[i].Bucket, bucket), bytes.Compare(k.ranges[i].Start, key)) > 0
	})
	return k.routes[max(next-1, 0)]
}

// recordMiss reports whether to refresh now: exponential backoff, which restarts after a quiet period.
func (k *keyspaceRoutes) recordMiss(now time.Time) bool {
	k.misses = min(k.misses+1, refreshAfterMisses)
	if k.misses < refreshAfterMisses || now.Before(k.due) || k.isDenied {
		return false
	}
	if now.Sub(k.due) > refreshPauseMax {
		k.pause = 0
	}
	k.pause = max(refreshPauseMin, min(k.pause*2, refreshPauseMax))
	k.misses, k.due = 0, now.Add(k.pause)
	return true
}

// describe returns what a request needs from its destination, and the key that it is routed by.
func describe(request proto.Message, isEventualByDefault bool) (d destination, key []byte) {
	leveled, ok := request.(leveledRequest)
	if !ok {
		return d, nil
	}
	var first *pb.Rung // It decides, because it serves most requests.
	hasEventualRung := false
	for _, rung := range leveled.GetConsistency().GetRungs() {
		hasEventualRung = hasEventualRung || rung.Level == pb.Level_LEVEL_EVENTUAL
		first = cmp.Or(first, rung)
		d.isLocal = d.isLocal || rung.Copies == pb.Copies_COPIES_LOCAL || rung.Copies == pb.Copies_COPIES_LOCAL_QUORUM
	}
	switch first.GetLevel() {
	case pb.Level_LEVEL_LINEARIZABLE:
		// The receipt of a write that may fall back does not name the leader.
		if hasEventualRung {
			d.target = targetMajority
		}
	case pb.Level_LEVEL_UNSPECIFIED:
		if isEventualByDefault {
			d.target = targetCoordinator
		}
	case pb.Level_LEVEL_EVENTUAL:
		d.target = targetCoordinator
		isMajority := first.Copies == pb.Copies_COPIES_QUORUM || first.Copies == pb.Copies_COPIES_ALL
		if isMajority && first.Ack == pb.Ack_ACK_DISK {
			d.target = targetMajority
		}
	default:
		d.target = targetReader
	}
	if key = routingKey(request); len(key) > 0 {
		d.keyspace = cmp.Or(leveled.GetKeyspace(), "default")
	}
	return d, key
}

// routingKey is empty if the request has no single range. A transaction is decided in the range of its greatest key.
func routingKey(request proto.Message) []byte {
	switch request := request.(type) {
	case *pb.TxnRequest:
		keys := [][]byte{nil}
		for _, compare := range request.Compare {
			keys = append(keys, compare.Key)
		}
		for _, item := range slices.Concat(request.Then, request.Otherwise) {
			keys = append(keys, item.GetPut().GetKey(), item.GetDelete().GetKey(), item.GetGet().GetKey())
		}
		return slices.MaxFunc(keys, bytes.Compare)
	case *pb.DeleteRequest:
		if !request.Prefix {
			return request.Key
		}
	case interface{ GetKey() []byte }:
		return request.GetKey()
	}
	return nil
}

// stableHash is the server's hash for partitioning: 64-bit FNV-1a, followed by the splitmix64 mixer.
func stableHash(key []byte) uint64 {
	hash := fnv.New64a()
	hash.Write(key)
	value := hash.Sum64()
	value = (value ^ value>>30) * 0xbf58476d1ce4e5b9
	value = (value ^ value>>27) * 0x94d049bb133111eb
	return value ^ value>>31
}

// refreshRoutes fetches the keyspace's ranges and the endpoints' nodes in the background. Failures are ignored:
// requests work without routes, and the refresh is repeated later.
func (l *link) refreshRoutes(d destination) {
	go func() {
		var response pb.RangesResponse
		err := l.invokeAdmin(d.index, "Ranges", &pb.RangesRequest{Keyspace: d.keyspace}, &response)
		l.shared.router.recordRanges(d.keyspace, response.Ranges, err)
	}()
	l.identifyEndpoints()
}

// identifyEndpoints fetches the unknown nodes of endpoints in the background.
func (l *link) identifyEndpoints() {
	router := &l.shared.router
	for index := range l.pools {
		go func() {
			var response pb.StatusResponse
			if !router.isIdentified(index) && l.invokeAdmin(index, "Status", &pb.StatusRequest{}, &response) == nil {
				router.recordStatus(index, &response)
			}
		}()
	}
}

func (l *link) invokeAdmin(index int, method string, request, response proto.Message) error {
	ctx, cancel := context.WithTimeout(l.lifetime, refreshTimeout)
	defer cancel()
	ctx, _ = l.prepare(ctx)
	connection := l.pools[index].acquire()
	defer connection.release()
	return connection.Invoke(ctx, "/quorate.v1.Admin/"+method, request, response)
}
