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
	// The timeout of the first attempt. It doubles after each attempt that times out.
	attemptTime = time.Second
	// A shorter attempt would likely time out, and turn a definite rejection into an unknown outcome.
	retryTimeMin = 50 * time.Millisecond
	backoffFirst = 5 * time.Millisecond
	backoffMax   = 200 * time.Millisecond
	// The upper bound on a retry delay suggested by a server.
	retryAfterMax = 2 * time.Second
	renamesMax    = 2
)

// sharedState is shared by all clients that use the same connections.
type known struct {
	endpoints *endpoints
	identity  identity
	// Keyspaces whose default level is an eventual one.
	eventualKeyspaces sync.Map
}

// retryState is the retry policy for one request: the endpoint and timeout of each attempt, whether to retry, and which
// error to report. It does no I/O.
//
// Reads are always safe to retry, and so are writes with a request ID, because the range deduplicates them. The
// eventual store deduplicates only per node, so puts and deletes may be applied twice there, which is harmless.
type errand struct {
	known    *known
	request  proto.Message
	isWrite  bool
	started  time.Time
	deadline time.Time
	visited  map[int]bool
	index    int
	attempts int
	timeouts int
	renames  int
	// Whether an attempt may have been applied and no later response has ruled that out.
	maybeApplied bool
	told         *failure
	name         RequestID
	// Whether the request ID was allocated here, as opposed to taken from an earlier error.
	ownsName bool
}

// newRetryState takes the request ID of an earlier error, or the zero value to allocate one.
func newErrand(known *known, request proto.Message, deadline time.Time, name RequestID) (*errand, error) {
	if size := proto.Size(request); size > messageBytesMax {
		return nil, invalid("request", "%d bytes; allowed: %d", size, messageBytesMax)
	}
	it := &errand{
		known: known, request: request, isWrite: setName(request, RequestID{}), started: time.Now(),
		deadline: deadline, visited: map[int]bool{}, name: name,
	}
	if it.isWrite {
		it.giveName()
	}
	return it, nil
}

// begin returns the endpoint and timeout for the next attempt, or the final error if the deadline has passed.
func (it *errand) begin() (int, time.Duration, error) {
	left := time.Until(it.deadline)
	if it.attempts > 0 && left < retryTimeMin {
		return 0, 0, it.giveUp(nil, context.DeadlineExceeded)
	}
	if it.isEventual() {
		it.index = it.known.endpoints.pickAtHand(it.visited)
	} else {
		it.index = it.known.endpoints.pick(it.visited)
	}
	it.visited[it.index] = true
	it.attempts++
	return it.index, min(left, attemptTime<<min(it.timeouts, 16)), nil
}

// failed records a failed attempt. It returns the delay before the next one, or the final error if the request must not
// be retried.
func (it *errand) failed(last *failure) (time.Duration, error) {
	endpoints := it.known.endpoints
	hasUntried := len(it.visited) < len(endpoints.addresses)
	pause, isAgain := it.pauseAfter(last, hasUntried)
	isRenamed := !isAgain && it.mayRename(last)
	if it.ownsName && (isRenamed || isReusedID(last.refusal)) {
		it.known.identity.retire(it.name)
	}
	if !isAgain && isDecided(last.refusal) {
		it.maybeApplied = false
	} else if !isRenamed {
		it.maybeApplied = it.maybeApplied || last.effect() != EffectNone
	}
	if isAgain && (last.refusal == nil || isNodesTrouble(last.refusal)) {
		endpoints.rest(it.index)
	}
	if last.isTimeout {
		it.timeouts++
	}
	if it.told == nil || last.weight() >= it.told.weight() {
		it.told = last
	}
	if !hasUntried {
		clear(it.visited)
		if it.told.isOneNodesView() { // All endpoints were tried, and none succeeded.
			return 0, it.giveUp(last, nil)
		}
	}
	if isRenamed {
		it.renames++
		it.told = nil
		it.close()
		it.name = RequestID{}
		it.giveName()
		return 0, nil
	}
	if !isAgain {
		return 0, it.giveUp(last, nil)
	}
	if pause > 0 && pause+retryTimeMin >= time.Until(it.deadline) {
		return 0, it.giveUp(last, context.DeadlineExceeded)
	}
	return jittered(pause), nil
}

// stopped returns the error for a request that the caller canceled during an attempt. The endpoint is not penalized.
func (it *errand) stopped(last *failure, cause error) error {
	it.maybeApplied = it.maybeApplied || last.effect() != EffectNone
	return it.giveUp(last, cause)
}

// succeeded updates the shared state from a successful response.
func (it *errand) answered(receipt *pb.Receipt) {
	it.known.endpoints.isFine(it.index)
	it.known.identity.observe(receipt.GetRevision())
	if request, ok := it.request.(levelled); ok && len(request.GetConsistency().GetRungs()) == 0 {
		if receipt.GetLevel().GetLevel() == pb.Level_LEVEL_EVENTUAL {
			it.known.eventualKeyspaces.Store(request.GetKeyspace(), true)
		} else {
			it.known.eventualKeyspaces.Delete(request.GetKeyspace())
		}
	}
}

// close releases the request ID. No further attempts follow.
func (it *errand) close() {
	if it.ownsName {
		it.known.identity.finish(it.name)
		it.ownsName = false
	}
}

// finalError returns the most informative error, with the combined effect of all attempts. cause is the client-side
// reason for stopping, or nil if a server's response ended the request.
func (it *errand) giveUp(last *failure, cause error) error {
	told := it.told
	isTimeUp := errors.Is(cause, context.DeadlineExceeded)
	if told == nil || cause != nil && !isTimeUp {
		told = &failure{problem: cause.Error()}
	}
	err := told.told(it.attempts, time.Since(it.started), it.known.endpoints.String())
	err.cause = cause
	err.Retryable = err.Retryable && (cause == nil || isTimeUp)
	err.Effect = EffectNone
	if it.isWrite {
		err.Request = it.name
		if last != nil && last.effect() == EffectApplied {
			err.Effect = EffectApplied
		} else if it.maybeApplied {
			err.Effect = EffectUnknown
		}
	}
	return err
}

// retryDelay returns false if retrying cannot help.
func (it *errand) pauseAfter(last *failure, hasUntried bool) (time.Duration, bool) {
	pause := backoff(it.attempts - 1)
	switch {
	case last.refusal == nil:
		if hasUntried {
			pause = 0
		}
		return pause, true
	case last.refusal.Retryable:
		if hasUntried && isNodesTrouble(last.refusal) {
			return 0, true
		}
		// Honor the suggested delay under overload. Otherwise retry soon: a leader may be elected at any time.
		longest := backoffMax
		if last.refusal.Reason == "OVERLOADED" {
			longest = retryAfterMax
		}
		return max(min(last.retryAfter, longest), pause), true
	}
	return 0, hasUntried && last.isOneNodesView()
}

// canReassignID reports whether the write can be retried under a new request ID: it was definitely not applied, and its
// ID is reused or too old. Only this client can know that, because it chose the ID. BELOW_WINDOW with no effect does
// not qualify: it means that an outcome query closed the ID.
func (it *errand) mayRename(last *failure) bool {
	isTooOld := last.refusal != nil && last.refusal.Reason == "BELOW_WINDOW" && last.refusal.Effect != EffectNone
	return (isTooOld || isReusedID(last.refusal)) && it.ownsName && !it.maybeApplied && it.renames < renamesMax
}

// isReusedID reports whether the server rejected the attempt because its request ID belongs to a different write.
func isReusedID(refusal *Error) bool {
	return refusal != nil && refusal.Reason == "REQUEST_ID_REUSED" && refusal.Effect == EffectNone
}

func (it *errand) giveName() {
	if it.name == (RequestID{}) {
		it.name, it.ownsName = it.known.identity.nameWrite(), true
	}
	setName(it.request, it.name)
}

// isEventual reports whether the request uses only the eventual store.
func (it *errand) isEventual() bool {
	request, ok := it.request.(levelled)
	if !ok {
		return false
	}
	rungs := request.GetConsistency().GetRungs()
	if len(rungs) == 0 {
		_, isKnown := it.known.eventualKeyspaces.Load(request.GetKeyspace())
		return isKnown
	}
	for _, rung := range rungs {
		if rung.Level != pb.Level_LEVEL_EVENTUAL {
			return false
		}
	}
	return true
}

type levelled interface {
	GetKeyspace() string
	GetConsistency() *pb.Consistency
}

// setRequestID returns false for read-only requests.
func setName(request proto.Message, name RequestID) bool {
	id := &pb.RequestId{Client: name.Client, Sequence: name.Sequence, FirstTried: name.FirstTried}
	switch request := request.(type) {
	case *pb.PutRequest:
		request.RequestId = id
	case *pb.DeleteRequest:
		request.RequestId = id
	case *pb.CompareAndSetRequest:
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
func isDecided(refusal *Error) bool {
	return refusal != nil && refusal.Effect == EffectNone && (refusal.Reason == "COMPARE_FAILED" ||
		refusal.Reason == "ALREADY_EXISTS" || refusal.Reason == "BELOW_WINDOW")
}

func isNodesTrouble(refusal *Error) bool {
	return refusal.Reason == "NODE_STOPPING" || refusal.Reason == "CLOCK_OFFSET"
}

// backoff returns the exponential backoff, given the number of earlier failures.
func backoff(failures int) time.Duration { return min(backoffFirst<<min(failures, 16), backoffMax) }

// jittered returns a random delay of 50 to 100% of the maximum, so that clients do not retry in lockstep.
func jittered(longest time.Duration) time.Duration {
	return longest/2 + rand.N(longest/2+1)
}
