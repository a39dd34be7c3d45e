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
	// No server takes a larger one. A value of the greatest size fits with its key and what goes with it.
	messageBytesMax = 24 << 20
	// Time of the first attempt; each that runs out of time doubles it for the next.
	attemptTime = time.Second
	// A shorter attempt would only be cut off, and put an unknown outcome in the place of a clear refusal.
	retryTimeMin = 50 * time.Millisecond
	backoffFirst = 5 * time.Millisecond
	backoffMax   = 200 * time.Millisecond
	// The longest pause that a server's suggestion is followed for.
	retryAfterMax = 2 * time.Second
	renamesMax    = 2
)

// known is what a client learns by the way, shared by all that have its connections.
type known struct {
	endpoints *endpoints
	identity  identity
	// Keyspaces whose default level is an eventual one.
	eventualKeyspaces sync.Map
}

// errand is one request through all its attempts: where each goes, how long it may take, whether another one may
// follow, and what is said when none succeeds. It neither waits nor sends.
//
// A named write may be sent any number of times, for the range knows its name; reads change nothing. The eventual
// store remembers names at one node only: there puts and deletes may be applied again, which does no harm.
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
	// Some attempt may have been applied, and no answer has said otherwise since.
	maybeApplied bool
	told         *failure
	name         RequestID
	// The name is this client's own, and not from an earlier error.
	ownsName bool
}

// newErrand begins with a name from an earlier error, or with the zero one.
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

// begin returns the endpoint of the next attempt, and how long it may take; or what went wrong, if time is up.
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

// failed takes note of a failed attempt. It returns the pause before the next one; or what went wrong, if there is
// to be none.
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
		if it.told.isOneNodesView() { // One node has said so, and no other knows better.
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

// stopped says what became of a request whose caller has ended it during an attempt. That says nothing of its
// endpoint.
func (it *errand) stopped(last *failure, cause error) error {
	it.maybeApplied = it.maybeApplied || last.effect() != EffectNone
	return it.giveUp(last, cause)
}

// answered takes note of what an answer tells by the way.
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

// close says that the request is not tried any more.
func (it *errand) close() {
	if it.ownsName {
		it.known.identity.finish(it.name)
		it.ownsName = false
	}
}

// giveUp says what went wrong, with what all attempts together may have done. The cause is what has ended them on
// this side; nil: a server's answer has.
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

// pauseAfter returns false if there is no use in trying again.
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
		// Of an overload the suggestion protects the server. Else a leader may be there any moment.
		longest := backoffMax
		if last.refusal.Reason == "OVERLOADED" {
			longest = retryAfterMax
		}
		return max(min(last.retryAfter, longest), pause), true
	}
	return 0, hasUntried && last.isOneNodesView()
}

// mayRename says whether the write is surely not done, and its request ID is taken or too old: only this client can
// know, because it chose the ID. BELOW_WINDOW with no effect is different: a query for the outcome closed the ID.
func (it *errand) mayRename(last *failure) bool {
	isTooOld := last.refusal != nil && last.refusal.Reason == "BELOW_WINDOW" && last.refusal.Effect != EffectNone
	return (isTooOld || isReusedID(last.refusal)) && it.ownsName && !it.maybeApplied && it.renames < renamesMax
}

// isReusedID says whether the server rejected the attempt because its request ID belongs to a different write.
func isReusedID(refusal *Error) bool {
	return refusal != nil && refusal.Reason == "REQUEST_ID_REUSED" && refusal.Effect == EffectNone
}

func (it *errand) giveName() {
	if it.name == (RequestID{}) {
		it.name, it.ownsName = it.known.identity.nameWrite(), true
	}
	setName(it.request, it.name)
}

// isEventual says whether the request goes to the eventual store alone.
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

// setName returns false for requests that write nothing.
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

// isDecided says whether the range itself has decided on the name that all attempts carried, and remembers it.
func isDecided(refusal *Error) bool {
	return refusal != nil && refusal.Effect == EffectNone && (refusal.Reason == "COMPARE_FAILED" ||
		refusal.Reason == "ALREADY_EXISTS" || refusal.Reason == "BELOW_WINDOW")
}

func isNodesTrouble(refusal *Error) bool {
	return refusal.Reason == "NODE_STOPPING" || refusal.Reason == "CLOCK_OFFSET"
}

// backoff is the pause after so many failures before this one.
func backoff(failures int) time.Duration { return min(backoffFirst<<min(failures, 16), backoffMax) }

// jittered is between half and whole, so that clients that failed together do not come back together.
func jittered(longest time.Duration) time.Duration {
	return longest/2 + rand.N(longest/2+1)
}
