package quorate

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "quorate/internal/proto"
)

const (
	timeoutMax = time.Hour
	// The server's message size limit. It fits a value of the maximum size, its key and the other fields.
	messageBytesMax = 24 << 20
	// The time after which the first attempt is hedged with another. It doubles after each hedge, timeout or OVERLOADED
	// error. An attempt itself lasts until the request's deadline.
	attemptTime = time.Second
	// A shorter attempt would likely time out, and turn a definite rejection into an unknown outcome.
	retryTimeMin = 50 * time.Millisecond
	backoffFirst = 5 * time.Millisecond
	backoffMax   = 200 * time.Millisecond
	// The upper bound on a retry delay suggested by a server.
	retryAfterMax = 2 * time.Second
	idChangesMax  = 2
)

// sharedState is shared by all clients that use the same connections.
type sharedState struct {
	endpoints *endpoints
	router    router
	detours   detours
	identity  identity
	// Keyspaces whose default level is an eventual one.
	eventualKeyspaces sync.Map
}

// detour returns the endpoint for an attempt: d.index, unless that is cut off and the detour may be used.
func (s *sharedState) detour(d destination, visited map[int]bool) int {
	if detour, ok := s.detours.around(d.index); ok && !visited[detour] && s.router.allowsDetour(detour, d) {
		return detour
	}
	return d.index
}

// markFailed avoids an endpoint temporarily, also as a detour.
func (s *sharedState) markFailed(index int) {
	s.endpoints.markFailed(index)
	s.detours.failed(index)
}

// retryState is the retry policy for one request: the endpoint and hedge delay of each attempt, whether to retry, and
// which error to report. It does no I/O.
//
// Reads are always safe to retry, and so are writes with a request ID, because the range deduplicates them. The
// eventual store deduplicates only per node, so a retry states its age, and the server keeps newer values.
// An increment that may have been received is never retried.
type retryState struct {
	shared   *sharedState
	request  proto.Message
	isWrite  bool
	started  time.Time
	deadline time.Time
	visited  map[int]bool
	to       destination
	gate     retryGate
	// The endpoint that the attempt would have gone to without a detour.
	intended  int
	attempts  int
	timeouts  int
	idChanges int
	// Whether an attempt may have been applied and no later response has ruled that out.
	maybeApplied bool
	// Whether such an attempt has ended. Otherwise all are stalled, and their responses can still rule that out.
	hasUncertainFailure bool
	// The number of stalled attempts in flight.
	stalled int
	// Whether the deadline leaves no time for another attempt.
	isExhausted bool
	best        *failure
	requestID   RequestID
	// Whether the request ID was allocated here, as opposed to taken from an earlier error.
	ownsID bool
	// The moment that the request ID's FirstTried stands for.
	firstTriedAt time.Time
	// The number of attempts before the write's time was corrected, or 0.
	correctedAfter int
}

// newRetryState takes the request ID of an earlier error, or the zero value to allocate one.
func newRetryState(
	shared *sharedState, request proto.Message, deadline time.Time, requestID RequestID,
) (*retryState, error) {
	if size := proto.Size(request); size > messageBytesMax {
		return nil, invalid("request", "%d bytes; allowed: %d", size, messageBytesMax)
	}
	now := time.Now()
	r := &retryState{
		shared: shared, request: request, isWrite: setRequestID(request, nil), started: now, firstTriedAt: now,
		deadline: deadline, visited: map[int]bool{}, requestID: requestID,
		gate: newRetryGate(shared.endpoints.budget, request),
	}
	if r.isWrite {
		r.assignID()
	} else if read, ok := request.(leveledRequest); ok && attemptTime < deadline.Sub(now) {
		r.request = withSharedTime(request, read.GetConsistency().GetRungs())
	}
	return r, nil
}

// withSharedTime gives each rung of a read that has no budget, except the last, half of what is left of attemptTime. The
// server would share the whole timeout, and fall back late.
func withSharedTime(request proto.Message, rungs []*pb.Rung) proto.Message {
	if len(rungs) < 2 {
		return request
	}
	request = proto.Clone(request) // Requests can share their rungs.
	share := attemptTime
	for _, rung := range request.(leveledRequest).GetConsistency().GetRungs()[:len(rungs)-1] {
		if rung.BudgetMs == 0 {
			share /= 2
			rung.BudgetMs = uint32(share.Milliseconds())
		}
	}
	return request
}

// delay returns how long to wait before calling it again, or 0 if begin may follow. A request has at most as many
// attempts in flight as there are endpoints, or two, because they may share one slow link.
func (r *retryState) delay() time.Duration {
	left := time.Until(r.deadline)
	if r.stalled > 0 && (r.isExhausted || left < retryTimeMin || r.stalled >= max(2, len(r.shared.endpoints.addresses))) {
		return retryTimeMin
	}
	return r.gate.delay(left, time.Now())
}

// begin returns the endpoint and hedge delay for the next attempt, or the final error if the deadline has passed.
func (r *retryState) begin() (int, time.Duration, error) {
	left := time.Until(r.deadline)
	// Neither the first attempt nor the corrected one needs a minimum of time.
	if r.isExhausted || r.attempts > r.correctedAfter && left < retryTimeMin {
		return 0, 0, r.finalError(nil, context.DeadlineExceeded)
	}
	r.to = r.shared.router.pick(r.shared.endpoints, r.request, r.isEventualByDefault(), r.visited)
	r.intended = r.to.index
	r.to.index = r.shared.detour(r.to, r.visited)
	r.visited[r.to.index] = true
	r.attempts++
	r.setRetryAge()
	timeout := min(left, attemptTime<<min(r.timeouts, 16))
	if hasIncrements(r.request) { // No attempt can follow one that times out.
		timeout = left
	}
	r.gate.begin(r.to.index, timeout, time.Now())
	return r.to.index, timeout, nil
}

// setRetryAge sends the age of a write that may have been applied, and zero for any other write.
func (r *retryState) setRetryAge() {
	request, ok := r.request.(interface{ GetRequestId() *pb.RequestId })
	if !ok || !r.isWrite {
		return
	}
	var age int64
	if r.maybeApplied || !r.ownsID {
		age = max(1, time.Since(r.firstTriedAt).Microseconds())
	}
	if !r.ownsID {
		age = max(age, r.shared.identity.clusterTimeMicros()-int64(r.requestID.FirstTried))
	}
	request.GetRequestId().RetryAgeUs = proto.Uint64(uint64(age))
}

// failed records a failed attempt. It returns the delay before the next one, or the final error if the request must not
// be retried.
func (r *retryState) failed(last *failure, kept kept) (time.Duration, error) {
	if r.correctTime(last) {
		return 0, nil
	}
	if last.isStalled {
		r.stalled++
		r.request = proto.Clone(r.request) // The attempt may not have serialized it yet.
	} else if last.effect() != EffectNone {
		r.hasUncertainFailure = true
	}
	endpoints := r.shared.endpoints
	hasUntried := len(r.visited) < len(endpoints.addresses)
	delay, shouldRetry := r.retryDelay(last, hasUntried)
	needsNewID := !shouldRetry && r.canReassignID(last)
	if r.ownsID && (needsNewID || isReusedID(last.rejection)) {
		r.shared.identity.retire(r.requestID)
	}
	if !shouldRetry && isDecided(last.rejection) {
		r.maybeApplied = false
	} else if !needsNewID {
		r.maybeApplied = r.maybeApplied || last.effect() != EffectNone
	}
	if shouldRetry && !kept.route {
		isFault := last.rejection == nil && !last.isOverdue() || last.rejection != nil && isNodeFault(last.rejection)
		r.shared.router.failed(r.to, isFault)
		if isFault {
			r.shared.markFailed(r.to.index)
		}
	}
	// An eventual request that runs out of time reports the replicas that it lacks.
	// An overloaded node queues only the writes that have time to wait.
	if last.isTimeout || last.rejection != nil &&
		(last.rejection.Reason == "HOLDERS_MISSING" || last.rejection.Reason == "OVERLOADED") {
		r.timeouts++
	}
	r.record(last)
	if !hasUntried {
		clear(r.visited)
		if r.best.isNodeSpecific() { // All endpoints were tried, and none succeeded.
			return 0, r.finalError(last, nil)
		}
	}
	if needsNewID {
		r.idChanges++
		r.best = nil
		r.close()
		r.requestID = RequestID{}
		r.assignID()
		return 0, nil
	}
	if !shouldRetry && r.stalled > 0 && last.effect() == EffectUnknown {
		r.isExhausted = true // A hedge may be unable to tell the outcome of the attempt that is still in flight.
		return 0, nil
	}
	if !shouldRetry || r.maybeApplied && hasIncrements(r.request) {
		return 0, r.finalError(last, nil)
	}
	if delay > 0 && delay+retryTimeMin >= time.Until(r.deadline) {
		if r.stalled == 0 {
			return 0, r.finalError(last, context.DeadlineExceeded)
		}
		r.isExhausted = true
		return 0, nil
	}
	return jittered(delay), nil
}

// failedLate records that a stalled attempt has failed. It returns the final error if no retry can change that.
// isSending tells whether an attempt is in flight that has not stalled.
func (r *retryState) failedLate(late *failure, isSending bool) error {
	r.stalled--
	r.hasUncertainFailure = r.hasUncertainFailure || late.effect() != EffectNone
	r.maybeApplied = r.hasUncertainFailure || r.stalled > 0
	r.record(late)
	if late.rejection == nil || late.rejection.Retryable || late.isNodeSpecific() {
		return nil
	}
	if r.ownsID && isReusedID(late.rejection) {
		r.shared.identity.retire(r.requestID)
	}
	r.maybeApplied = (r.maybeApplied || isSending) && !isDecided(late.rejection)
	return r.finalError(late, nil)
}

// resume returns to a stalled attempt that has succeeded.
func (r *retryState) resume(to destination) {
	r.to = to
	r.gate.resume(to.index)
}

func (r *retryState) record(last *failure) {
	if r.best == nil || last.priority() >= r.best.priority() {
		r.best = last
	}
}

// stopped returns the error for a request that the caller canceled during an attempt. The endpoint is not penalized.
func (r *retryState) stopped(last *failure, cause error) error {
	r.maybeApplied = r.maybeApplied || last.effect() != EffectNone
	return r.finalError(last, cause)
}

// succeeded updates the shared state from a successful response, and reports whether to refresh routes.
func (r *retryState) succeeded(receipt *pb.Receipt) bool {
	r.shared.endpoints.markHealthy(r.to.index)
	r.gate.succeeded(receipt, time.Now())
	r.shared.identity.observe(receipt.GetRevision())
	if request, ok := r.request.(leveledRequest); ok && len(request.GetConsistency().GetRungs()) == 0 {
		if receipt.GetLevel().GetLevel() == pb.Level_LEVEL_EVENTUAL {
			r.shared.eventualKeyspaces.Store(request.GetKeyspace(), true)
		} else {
			r.shared.eventualKeyspaces.Delete(request.GetKeyspace())
		}
	}
	return r.shared.router.succeeded(r.shared.endpoints, r.to, receipt, time.Now())
}

// close releases the request ID. No further attempts follow.
func (r *retryState) close() {
	if r.ownsID {
		r.shared.identity.finish(r.requestID)
		r.ownsID = false
	}
}

// finalError returns the most informative error, with the combined effect of all attempts. cause is the client-side
// reason for stopping, or nil if a server's response ended the request.
func (r *retryState) finalError(last *failure, cause error) error {
	best := r.best
	isTimeUp := errors.Is(cause, context.DeadlineExceeded)
	if best == nil || cause != nil && !isTimeUp {
		best = &failure{problem: cause.Error()}
	}
	err := best.toError(r.attempts, time.Since(r.started), r.shared.endpoints.String())
	err.cause = cause
	err.Retryable = err.Retryable && (cause == nil || isTimeUp)
	err.Effect = EffectNone
	if r.isWrite {
		err.Request = r.requestID
		if last != nil && last.effect() == EffectApplied {
			err.Effect = EffectApplied
		} else if r.maybeApplied {
			err.Effect = EffectUnknown
		}
	}
	return err
}

// correctTime adopts the cluster's time after CLOCK_SKEW, and reports whether to resend the write at once.
func (r *retryState) correctTime(last *failure) bool {
	clusterTimeMicros, isSkewed := last.clusterTimeMicros()
	if !isSkewed || !r.ownsID || r.correctedAfter > 0 {
		return false
	}
	r.shared.identity.setClusterTime(clusterTimeMicros)
	now := time.Now()
	if !now.Before(r.deadline) {
		return false
	}
	if !r.maybeApplied {
		r.firstTriedAt = now
	}
	r.requestID.FirstTried = uint64(max(0, clusterTimeMicros-now.Sub(r.firstTriedAt).Microseconds()))
	r.correctedAfter = r.attempts
	r.assignID()
	delete(r.visited, r.to.index) // The endpoint is not at fault.
	return true
}

// retryDelay returns false if retrying cannot help.
func (r *retryState) retryDelay(last *failure, hasUntried bool) (time.Duration, bool) {
	delay := backoff(r.attempts - 1)
	switch {
	case last.rejection == nil:
		if hasUntried {
			delay = 0
		}
		return delay, true
	case last.rejection.Retryable:
		if hasUntried && isNodeFault(last.rejection) {
			return 0, true
		}
		// Honor the suggested delay under overload. Otherwise retry soon: a leader may be elected at any time.
		maxDelay := backoffMax
		if last.rejection.Reason == "OVERLOADED" {
			maxDelay = retryAfterMax
		}
		return max(min(last.retryAfter, maxDelay), delay), true
	}
	return 0, hasUntried && last.isNodeSpecific()
}

// canReassignID reports whether the write can be retried under a new request ID: it was definitely not applied, and its
// ID is reused or too old. Only this client can know that, because it chose the ID. BELOW_WINDOW with no effect does
// not qualify: it means that an outcome query closed the ID.
func (r *retryState) canReassignID(last *failure) bool {
	isTooOld := last.rejection != nil && last.rejection.Reason == "BELOW_WINDOW" && last.rejection.Effect != EffectNone
	isTooOld = isTooOld && !hasIncrements(r.request)
	return (isTooOld || isReusedID(last.rejection)) && r.ownsID && !r.maybeApplied && r.idChanges < idChangesMax
}

// isReusedID reports whether the server rejected the attempt because its request ID belongs to a different write.
func isReusedID(rejection *Error) bool {
	return rejection != nil && rejection.Reason == "REQUEST_ID_REUSED" && rejection.Effect == EffectNone
}

func (r *retryState) assignID() {
	if r.requestID == (RequestID{}) {
		r.requestID, r.ownsID = r.shared.identity.allocate(), true
	}
	id := &pb.RequestId{Client: r.requestID.Client, Sequence: r.requestID.Sequence, FirstTried: r.requestID.FirstTried}
	if r.correctedAfter > 0 {
		id.Clock = pb.ClientClock_CLIENT_CLOCK_CORRECTED
	} else if r.ownsID {
		id.Clock = pb.ClientClock_CLIENT_CLOCK_ESTIMATED
	}
	setRequestID(r.request, id)
}

// isEventualByDefault reports whether the default level of the request's keyspace is known to be eventual.
func (r *retryState) isEventualByDefault() bool {
	request, ok := r.request.(leveledRequest)
	if ok {
		_, ok = r.shared.eventualKeyspaces.Load(request.GetKeyspace())
	}
	return ok
}

type leveledRequest interface {
	GetKeyspace() string
	GetConsistency() *pb.Consistency
}

// setRequestID returns false for read-only requests.
func setRequestID(request proto.Message, id *pb.RequestId) bool {
	switch request := request.(type) {
	case *pb.PutRequest:
		request.RequestId = id
	case *pb.DeleteRequest:
		request.RequestId = id
	case *pb.CompareAndSetRequest:
		request.RequestId = id
	case *pb.TouchRequest:
		request.RequestId = id
	case *pb.UpdateRequest:
		request.RequestId = id
	case *pb.TxnRequest:
		if !writesAny(request) {
			return false
		}
		request.RequestId = id
	case *pb.LeaseGrantRequest:
		request.RequestId = id
	case *pb.LeaseRevokeRequest:
		request.RequestId = id
	default:
		return false
	}
	return true
}

// isDecided reports whether the range has recorded a final result for the request ID that all attempts share.
func isDecided(rejection *Error) bool {
	return rejection != nil && rejection.Effect == EffectNone && (rejection.Reason == "COMPARE_FAILED" ||
		rejection.Reason == "ALREADY_EXISTS" || rejection.Reason == "BELOW_WINDOW")
}

func isNodeFault(rejection *Error) bool {
	return rejection.Reason == "NODE_STOPPING" || rejection.Reason == "CLOCK_OFFSET"
}

// backoff returns the exponential backoff, given the number of earlier failures.
func backoff(failures int) time.Duration { return min(backoffFirst<<min(failures, 16), backoffMax) }

// jittered returns a random delay of 50 to 100% of the maximum, so that clients do not retry in lockstep.
func jittered(maxDelay time.Duration) time.Duration {
	return maxDelay/2 + rand.N(maxDelay/2+1)
}
