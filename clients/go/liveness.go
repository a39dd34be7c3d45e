package quorate

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
)

// A frozen endpoint accepts connections but never responds. An attempt that is merely slow must keep its whole
// timeout, so a slow response alone proves nothing. The client sends the endpoint a health check, which a running node
// answers at once, and gives up on the endpoint only if that stays unanswered while another endpoint answers one.

const (
	// The probe delay is how long an attempt waits before its endpoint is sent a health check, and how long the
	// endpoint has to answer that. It is the remaining timeout divided by this, within the bounds below.
	probeDelaysPerTimeout = 8
	probeDelayMin         = 10 * time.Millisecond
	probeDelayMax         = 250 * time.Millisecond
	// The probe delay of an open watch. The gRPC library allows keep-alive pings only every 10 s.
	probeDelayOfStreams = time.Second
	// A request that cannot be retried is preceded by a health check, unless its endpoint responded within this time.
	responseFreshness = time.Second

	healthCheckMethod = "/grpc.health.v1.Health/Check"
)

var errFrozen = errors.New("the endpoint did not respond to a health check")

// liveness monitors the endpoint of one attempt.
type liveness struct {
	link  *link
	index int
	// The endpoints that the request could go to instead.
	alternatives []int
	delay        time.Duration
}

// probeDelay returns the probe delay for a request with the given remaining timeout.
func probeDelay(left time.Duration) time.Duration {
	return max(probeDelayMin, min(left/probeDelaysPerTimeout, probeDelayMax))
}

// monitor calls abandon with errFrozen once the endpoint is frozen, unless stop is called first.
func (l liveness) monitor(ctx context.Context, abandon context.CancelCauseFunc) (stop func()) {
	if len(l.alternatives) == 0 {
		return func() {}
	}
	ctx, cancel := context.WithCancel(ctx)
	timer := time.AfterFunc(l.delay, func() {
		for ctx.Err() == nil {
			if !l.link.shared.endpoints.respondedWithin(l.index, l.delay) && l.isFrozen(ctx) {
				abandon(errFrozen)
				return
			}
			wait(ctx, l.delay)
		}
	})
	return func() {
		timer.Stop()
		cancel()
	}
}

// check reports whether a request that cannot be retried may be sent to the endpoint.
func (l liveness) check(ctx context.Context) bool {
	if len(l.alternatives) == 0 || l.link.shared.endpoints.respondedWithin(l.index, responseFreshness) {
		return true
	}
	return !l.isFrozen(ctx) && ctx.Err() == nil
}

// isFrozen reports whether another endpoint answers a health check first, despite being probed later. An endpoint whose
// connection fails is not frozen, because attempts there fail promptly.
func (l liveness) isFrozen(ctx context.Context) bool {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	verdicts := make(chan bool, len(l.alternatives))
	timer := time.AfterFunc(l.delay, func() {
		for _, other := range l.alternatives {
			go func() {
				if l.probe(ctx, other) {
					verdicts <- true
					cancel()
				}
			}()
		}
	})
	defer timer.Stop()
	return !l.probe(ctx, l.index) && len(verdicts) > 0
}

// probe sends a health check. Any status from the server counts as a response.
func (l liveness) probe(ctx context.Context, index int) bool {
	ctx, _ = l.link.prepare(ctx) // Whether the attempt was sent must not depend on this call.
	err := l.link.connections[index].Invoke(ctx, healthCheckMethod, &emptypb.Empty{}, &emptypb.Empty{})
	switch status.Code(err) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled:
		return false
	}
	l.link.shared.endpoints.noteResponse(index)
	return true
}

// readAttemptFailure classifies the error of a call that was monitored under ctx.
func readAttemptFailure(ctx context.Context, err error, isSent bool) *failure {
	if status.Code(err) == codes.Canceled && errors.Is(context.Cause(ctx), errFrozen) {
		return &failure{problem: errFrozen.Error(), isSent: isSent, isTimeout: true}
	}
	return readFailure(err, isSent)
}
