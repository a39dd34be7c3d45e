package quorate

// The retry loop of one request. The policy is in attempts.go.
//
// A timer cannot tell a slow node or link from a failed one. So an attempt that is overdue, or whose endpoint seems
// frozen, stalls: it stays in flight while the loop continues. The first conclusive response ends the request.

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "quorate/internal/proto"
)

var errOverdue = errors.New("the response is overdue")

// call is a method of services.
type call[Request, Response any] func(services, context.Context, Request, ...grpc.CallOption) (Response, error)

// attempt is one sending of a request.
type attempt struct {
	to         destination
	connection *connection
	// Valid once the attempt has been received from flight.ended.
	response any
	failure  *failure
}

// flight holds the attempts of one request. Each runs in a goroutine, until ctx is done.
type flight struct {
	link  *link
	retry *retryState
	ctx   context.Context
	call  func(services, context.Context, proto.Message) (any, error)
	// It has room for all attempts in flight.
	ended chan *attempt
}

// run sends a request, and retries until it succeeds, fails permanently or times out.
func run[Request proto.Message, Response interface{ GetReceipt() *pb.Receipt }](
	ctx context.Context, c *Client, request Request, id RequestID, call call[Request, Response],
) (Response, error) {
	var none Response
	retry, err := newRetryState(&c.link.shared, request, c.link.deadline(ctx), id)
	if err != nil {
		return none, err
	}
	defer retry.close()
	limited, cancel := context.WithDeadline(ctx, retry.deadline)
	defer cancel()
	f := flight{link: c.link, retry: retry, ctx: limited, ended: make(chan *attempt, len(c.link.pools)+1)}
	f.call = func(to services, ctx context.Context, request proto.Message) (any, error) {
		return call(to, ctx, request.(Request))
	}
	served, err := f.run(ctx)
	if err != nil {
		return none, err
	}
	response := served.response.(Response)
	served.connection.noteResponse()
	if isDegraded(response.GetReceipt()) {
		c.link.startRound(request, retry.to)
	}
	if retry.succeeded(response.GetReceipt()) {
		c.link.refreshRoutes(retry.to)
	}
	c.remember(response.GetReceipt().GetSessionToken())
	return response, nil
}

// run returns the attempt that succeeded, or the final error. ctx is the caller's.
func (f *flight) run(ctx context.Context) (*attempt, error) {
	l, retry := f.link, f.retry
	for {
		// At the deadline, the stalled attempts end and report their effects.
		cause := l.stopped(ctx)
		if cause != nil && (retry.stalled == 0 || !errors.Is(cause, context.DeadlineExceeded)) {
			return nil, retry.finalError(nil, cause)
		}
		if delay := retry.delay(); delay > 0 {
			if served, err := f.pause(ctx, delay); served != nil || err != nil {
				return served, err
			}
			continue
		}
		index, hedgeDelay, err := retry.begin()
		if err != nil {
			return nil, err
		}
		if index != retry.intended {
			l.recheck(retry.intended)
		}
		alternatives := l.shared.endpoints.others(retry.visited)
		latest := &attempt{to: retry.to, connection: l.pools[index].acquire()}
		served, failure, err := f.send(latest, alternatives, hedgeDelay)
		if failure == nil {
			return served, err
		}
		if cause := l.stopped(ctx); cause != nil && !errors.Is(cause, context.DeadlineExceeded) {
			return nil, retry.stopped(failure, cause)
		}
		if failure.rejection != nil {
			latest.connection.noteResponse()
		}
		kept := retry.gate.failed(failure, len(alternatives) > 0, time.Now())
		if failure.needsNewConnection() && !kept.connection {
			latest.connection.markFailed(failure.isFrozen)
		}
		if failure.isFrozen {
			l.avoidWhileSilent(index)
		}
		pause, err := retry.failed(failure, kept)
		if err != nil {
			return nil, err
		}
		if served, err := f.pause(ctx, pause); served != nil || err != nil {
			return served, err
		}
		l.awaitReplacement(ctx, probeDelay(time.Until(retry.deadline)))
	}
}

// send starts an attempt, and releases its connection when it ends. It returns one of these: any attempt that has
// succeeded, why this one has failed or stalled, or the final error.
func (f *flight) send(latest *attempt, alternatives []int, hedgeDelay time.Duration) (*attempt, *failure, error) {
	connection, request := latest.connection, f.retry.request
	endpoint := liveness{f.link, connection, alternatives, probeDelay(time.Until(f.retry.deadline))}
	isRepeatable := !hasIncrements(request)
	if !isRepeatable && !endpoint.check(f.ctx) {
		connection.release()
		return nil, &failure{problem: errFrozen.Error(), isTimeout: true, isFrozen: true}, nil
	}
	ctx, abandon := context.WithCancelCause(f.ctx)
	ctx, isSent := f.link.prepare(ctx)
	go func() {
		defer abandon(nil)
		var err error
		to := services{pb.NewKvClient(connection), pb.NewLeaseClient(connection)}
		if latest.response, err = f.call(to, ctx, request); err != nil {
			latest.failure = connection.readAttemptFailure(ctx, err, isSent.Load())
		}
		connection.release()
		f.ended <- latest
	}()
	monitored, stall := context.WithCancelCause(f.ctx)
	defer stall(nil)
	if isRepeatable {
		defer endpoint.monitor(monitored, stall).cancel()
		defer f.link.alarms.after(hedgeDelay, func() { stall(errOverdue) }).cancel()
	}
	for stalled := monitored.Done(); ; {
		select {
		case ended := <-f.ended:
			if ended == latest {
				return latest, latest.failure, nil
			}
			if served, err := f.endedLate(ended, true); served != nil || err != nil {
				return served, nil, err
			}
		case <-stalled:
			cause := context.Cause(monitored)
			isFrozen := errors.Is(cause, errFrozen)
			if errors.Is(cause, errOverdue) || isFrozen && isSent.Load() {
				return nil, &failure{
					problem: cause.Error(), isSent: true, isTimeout: true, isFrozen: isFrozen, isStalled: true,
				}, nil
			}
			// It has made no progress that could be lost, or the request has ended.
			abandon(cause)
			stalled = nil
		}
	}
}

// pause waits for up to the given time. It returns a stalled attempt that has succeeded, the final error, or neither.
func (f *flight) pause(ctx context.Context, pause time.Duration) (*attempt, error) {
	if f.retry.stalled == 0 {
		wait(ctx, pause)
		return nil, nil
	}
	select {
	case ended := <-f.ended: // Also when ctx is done.
		return f.endedLate(ended, false)
	case <-time.After(pause):
		return nil, nil
	}
}

// endedLate returns a stalled attempt if it has succeeded, and the final error if no retry can change its failure.
func (f *flight) endedLate(ended *attempt, isSending bool) (*attempt, error) {
	if ended.failure != nil {
		return nil, f.retry.failedLate(ended.failure, isSending)
	}
	f.retry.resume(ended.to)
	return ended, nil
}
