package quorate

// The retry budget, and the distinction between a slow node and a failed one. The caller passes the time.
//
// The budget is a token bucket, as in gRPC's retry throttling, with two differences: a retry waits for a token instead
// of failing, and gets it back unless it fails from load again.

import (
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "quorate/internal/proto"
)

const (
	tokensMax = 10
	// The bucket gains one token in this time. Tokens are counted in that unit.
	tokenTime = 200 * time.Millisecond
	// It also gains one from this many successful requests.
	successesPerToken = 10
)

// retryBudget holds a client's tokens, and the recent activity of its endpoints.
type retryBudget struct {
	mu sync.Mutex
	// When the bucket will be full.
	fullAt      time.Time
	respondedAt []time.Time
	// When each last served a request that an isolated node could not have served.
	servedAt []time.Time
}

func newRetryBudget(endpoints int) *retryBudget {
	return &retryBudget{respondedAt: make([]time.Time, endpoints), servedAt: make([]time.Time, endpoints)}
}

// noteResponse records that the endpoint's process is running.
func (b *retryBudget) noteResponse(index int, now time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.respondedAt[index] = now
}

// isDown reports whether the endpoint has been silent while another one has responded. Like takeToken and deposit, it
// needs b.mu.
func (b *retryBudget) isDown(index int, since time.Time) bool {
	return b.respondedAt[index].Before(since) && !slices.MaxFunc(b.respondedAt, time.Time.Compare).Before(since)
}

func (b *retryBudget) takeToken(now time.Time) bool {
	missing := max(0, b.fullAt.Sub(now)) + tokenTime
	if missing > tokensMax*tokenTime {
		return false
	}
	b.fullAt = now.Add(missing)
	return true
}

func (b *retryBudget) deposit(amount time.Duration) { b.fullAt = b.fullAt.Add(-amount) }

// kept is what a failed attempt leaves in place because its node is only slow.
type kept struct {
	// The endpoint is not avoided, and its routes are not forgotten.
	route      bool
	connection bool
}

// retryGate is one request's use of the budget.
type retryGate struct {
	budget   *retryBudget
	isExempt bool
	// The endpoint, hedge delay and start of the latest attempt.
	index   int
	timeout time.Duration
	began   time.Time
	// Activity since this time shows that the endpoint was running during the failed attempt.
	since      time.Time
	needsToken bool
	hasToken   bool
	// How often the next retry has been delayed.
	delays int
}

// newRetryGate exempts requests that keep a lease, or take or release a lock, from the budget.
func newRetryGate(budget *retryBudget, request proto.Message) retryGate {
	gate := retryGate{budget: budget}
	switch request := request.(type) {
	case *pb.LeaseGrantRequest, *pb.LeaseKeepAliveRequest, *pb.LeaseRevokeRequest:
		gate.isExempt = true
	case *pb.CompareAndSetRequest:
		gate.isExempt = request.Lease != 0
	}
	return gate
}

// begin records the start of an attempt.
func (g *retryGate) begin(index int, timeout time.Duration, now time.Time) {
	g.index, g.timeout, g.began = index, timeout, now
}

// resume returns to an earlier attempt, which has responded first. Its hedge gets no refund.
func (g *retryGate) resume(index int) { g.index, g.hasToken = index, false }

// succeeded records that the attempt succeeded.
func (g *retryGate) succeeded(receipt *pb.Receipt, now time.Time) {
	b := g.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	b.respondedAt[g.index] = now
	if isReplicated(receipt) {
		b.servedAt[g.index] = now
	}
	if g.hasToken {
		b.deposit(tokenTime)
	}
	b.deposit(tokenTime / successesPerToken)
}

// failed records that the attempt failed.
func (g *retryGate) failed(last *failure, hasUntried bool, now time.Time) kept {
	b := g.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	elapsed := now.Sub(g.began)
	// Responses at the start of the attempt may have been sent before the node failed.
	g.since = g.began.Add(elapsed / 4)
	hasRunOut := elapsed >= g.timeout/2
	isServing := !b.servedAt[g.index].Before(g.since)
	reason := ""
	if last.rejection != nil {
		b.respondedAt[g.index], reason = now, last.rejection.Reason
	}
	result, isFromLoad := kept{}, true
	switch {
	case reason == "OVERLOADED":
		result = kept{route: true, connection: true}
	case last.isOverdue(), reason == "TIMED_OUT", reason == "HOLDERS_MISSING" && hasRunOut:
		// An isolated node times out too. As a last resort, a new connection may reach another.
		result = kept{route: isServing, connection: isServing || hasUntried}
	case last.isTimeout && last.isSent && hasRunOut && !last.isFrozen:
		result = kept{route: isServing, connection: !b.respondedAt[g.index].Before(g.since)}
	default:
		isFromLoad = false
	}
	if g.hasToken && !isFromLoad {
		b.deposit(tokenTime)
	}
	g.needsToken, g.hasToken, g.delays = isFromLoad && !g.isExempt, false, 0
	return result
}

// delay returns how long to wait before calling it again. At 0 the retry may be sent, if the time left allows it.
func (g *retryGate) delay(left time.Duration, now time.Time) time.Duration {
	if !g.needsToken || left < retryTimeMin && g.delays == 0 {
		return 0
	}
	if left < retryTimeMin { // No retry can follow, but the budget must not end a request before its timeout.
		return max(0, left)
	}
	b := g.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.isDown(g.index, g.since) {
		return 0
	}
	if b.takeToken(now) {
		g.needsToken, g.hasToken = false, true
		return 0
	}
	g.delays++
	return min(jittered(backoff(g.delays-1)), left)
}

// isReplicated reports whether the response needed a majority of the replicas.
func isReplicated(receipt *pb.Receipt) bool {
	level, copies := receipt.GetLevel().GetLevel(), receipt.GetLevel().GetCopies()
	needsMajority := level == pb.Level_LEVEL_LINEARIZABLE ||
		copies == pb.Copies_COPIES_QUORUM || copies == pb.Copies_COPIES_ALL
	return needsMajority && !isDegraded(receipt)
}
