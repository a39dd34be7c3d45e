package quorate

import (
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
)

// A frozen endpoint accepts connections but never responds. An attempt that is merely slow must keep its whole
// timeout, so a slow response alone proves nothing. The client sends the endpoint a health check, which a running node
// answers at once, and leaves the endpoint only if it stays silent while another endpoint answers one.
// If the client has only one endpoint, a new connection to it takes the place of another endpoint.
// Concurrent attempts share their health checks.

const (
	// The probe delay is how long an attempt waits before its endpoint is sent a health check, and how long the
	// endpoint has to answer that. It is the remaining timeout divided by this, within the bounds below.
	probeDelaysPerTimeout = 8
	probeDelayMin         = 10 * time.Millisecond
	probeDelayMax         = 250 * time.Millisecond
	// The probe delay of an open watch. It doubles while the watch's streams stall.
	probeDelayOfStreams = time.Second
	// A request that cannot be retried is preceded by a health check, unless its endpoint responded within this time.
	responseFreshness = time.Second

	healthCheckMethod = "/grpc.health.v1.Health/Check"
)

var errFrozen = errors.New("the endpoint did not respond to a health check")

// liveness monitors the endpoint of one attempt.
type liveness struct {
	link       *link
	connection *connection
	// The endpoints that the request could go to instead.
	alternatives []int
	delay        time.Duration
}

// probeDelay returns the probe delay for a request with the given remaining timeout.
func probeDelay(left time.Duration) time.Duration {
	return max(probeDelayMin, min(left/probeDelaysPerTimeout, probeDelayMax))
}

// monitor calls abandon with errFrozen once the endpoint is frozen, until ctx is done. The alarm must be canceled.
func (l liveness) monitor(ctx context.Context, abandon context.CancelCauseFunc) *alarm {
	return l.link.alarms.after(l.delay, func() {
		for l.hasAlternative() && ctx.Err() == nil {
			if !l.connection.respondedWithin(l.delay) && l.isFrozen(ctx) {
				abandon(errFrozen)
				return
			}
			wait(ctx, l.delay)
		}
	})
}

func (l liveness) hasAlternative() bool { return len(l.alternatives) > 0 || len(l.link.pools) == 1 }

// check reports whether a request that cannot be retried may be sent to the endpoint.
func (l liveness) check(ctx context.Context) bool {
	if !l.hasAlternative() || l.connection.respondedWithin(responseFreshness) {
		return true
	}
	return !l.isFrozen(ctx) && ctx.Err() == nil
}

// isFrozen reports whether another endpoint answers a health check first, despite being probed later. An endpoint whose
// connection fails is not frozen, because attempts there fail promptly. Neither is one that responds to other requests
// meanwhile.
func (l liveness) isFrozen(ctx context.Context) bool {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	started := time.Now()
	isSilent := func() bool { return !l.connection.respondedWithin(time.Since(started)) }
	timer := time.AfterFunc(l.delay, func() {
		for _, other := range l.alternatives {
			go func() {
				connection := l.link.pools[other].acquire()
				defer connection.release()
				if l.probe(ctx, connection) {
					cancel(errFrozen)
				}
			}()
		}
		if len(l.link.pools) == 1 {
			l.reconnect(ctx, isSilent)
			cancel(errFrozen)
		}
	})
	defer timer.Stop()
	return !l.probe(ctx, l.connection) && errors.Is(context.Cause(ctx), errFrozen) && isSilent()
}

// reconnect replaces the connection with one that answers a health check. It gives up when ctx is done, or the
// connection is no longer silent.
func (l liveness) reconnect(ctx context.Context, isSilent func() bool) {
	for ; ctx.Err() == nil && isSilent(); wait(ctx, l.delay) {
		other := l.connection.pool.acquireOther(l.connection)
		if other == nil {
			continue
		}
		limited, cancel := context.WithTimeout(ctx, reconnectInterval+l.delay)
		isRunning := l.probe(limited, other)
		cancel()
		if isRunning && isSilent() {
			other.adopt()
		}
		other.release()
		if isRunning {
			return
		}
	}
}

// avoidWhileSilent keeps requests away from a frozen endpoint until a health check ends there. Each would otherwise
// have to find out again.
func (l *link) avoidWhileSilent(index int) {
	if len(l.pools) == 1 || !l.shared.endpoints.setSilent(index, true) {
		return
	}
	go func() {
		defer l.shared.endpoints.setSilent(index, false)
		for isSilent := true; isSilent && l.lifetime.Err() == nil; {
			ctx, cancel := context.WithTimeout(l.lifetime, replacementTimeout)
			connection := l.pools[index].acquire()
			liveness{link: l}.probe(ctx, connection)
			if isSilent = ctx.Err() != nil; isSilent {
				connection.markFailed(true)
			}
			connection.release()
			cancel()
		}
	}()
}

// healthCheck is shared by concurrent attempts, and canceled when none waits for it.
type healthCheck struct {
	sent   time.Time
	cancel context.CancelFunc
	// Guarded by pool.mu.
	waiters int
	// hasResponded is valid once done is closed.
	done         chan struct{}
	hasResponded bool
}

// probe sends a health check, or joins a recent one, and reports whether it gets a response before ctx is done.
func (l liveness) probe(ctx context.Context, connection *connection) bool {
	mu := &connection.pool.mu
	mu.Lock()
	check := connection.healthCheck
	if check == nil || check.waiters == 0 || time.Since(check.sent) >= l.delay {
		check = l.sendHealthCheck(connection)
		connection.healthCheck = check
	}
	check.waiters++
	mu.Unlock()
	defer func() {
		mu.Lock()
		defer mu.Unlock()
		if check.waiters--; check.waiters == 0 {
			check.cancel()
		}
	}()
	select {
	case <-check.done:
		return check.hasResponded
	case <-ctx.Done():
		return false
	}
}

// sendHealthCheck starts one in the background. Any status from the server counts as a response.
func (l liveness) sendHealthCheck(connection *connection) *healthCheck {
	ctx, cancel := context.WithCancel(context.Background())
	check := &healthCheck{sent: time.Now(), cancel: cancel, done: make(chan struct{})}
	go func() {
		defer close(check.done)
		ctx, _ := l.link.prepare(ctx)
		switch status.Code(connection.Invoke(ctx, healthCheckMethod, &emptypb.Empty{}, &emptypb.Empty{})) {
		case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled:
		default:
			check.hasResponded = true
			connection.noteResponse()
			l.link.shared.endpoints.budget.noteResponse(slices.Index(l.link.pools, connection.pool), time.Now())
		}
	}()
	return check
}

// readAttemptFailure classifies the error of a call that was monitored under ctx.
func (c *connection) readAttemptFailure(ctx context.Context, err error, isSent bool) *failure {
	if status.Code(err) == codes.Canceled && errors.Is(context.Cause(ctx), errFrozen) {
		return &failure{problem: errFrozen.Error(), isSent: isSent, isTimeout: true, isFrozen: true}
	}
	if rejection := c.refusal.asError(); rejection != nil && !isSent && status.Code(err) == codes.Unavailable {
		return &failure{problem: rejection.Message, rejection: rejection}
	}
	return readFailure(err, isSent)
}
