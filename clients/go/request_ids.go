package quorate

import (
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"
)

// A range remembers the results of a bounded window of each client's latest writes. A write that is still being retried
// must stay in that window, so the client switches to a new client ID before the oldest in-flight write and the newest
// one are more than this many sequence numbers apart.
const sequenceSpreadMax = 1024

// identity allocates request IDs, which servers use to deduplicate writes.
type identity struct {
	mu       sync.Mutex
	client   uint64 // 0 until the first write.
	next     uint64
	oldest   uint64
	inFlight map[uint64]bool
	// The highest revision in any response. It is a lower bound for timestamps, so that a slow local clock does not
	// make a request ID look too old.
	newestSeen uint64
	// The cluster's time minus the wall clock, as of the last CLOCK_SKEW.
	clockOffsetMicros atomic.Int64
}

// clusterTimeMicros estimates the cluster's time.
func (ids *identity) clusterTimeMicros() int64 {
	return max(0, time.Now().UnixMicro()+ids.clockOffsetMicros.Load())
}

// setClusterTime records the time that a node has just reported.
func (ids *identity) setClusterTime(micros int64) {
	ids.clockOffsetMicros.Store(micros - time.Now().UnixMicro())
}

// allocate returns the ID of a new write. Release it with finish.
func (ids *identity) allocate() RequestID {
	ids.mu.Lock()
	defer ids.mu.Unlock()
	if ids.client == 0 || ids.next-ids.oldest >= sequenceSpreadMax {
		ids.client = newClientID()
		ids.next, ids.oldest, ids.inFlight = 1, 1, map[uint64]bool{}
	}
	requestID := RequestID{ids.client, ids.next, max(uint64(ids.clusterTimeMicros()), ids.newestSeen)}
	ids.inFlight[ids.next] = true
	ids.next++
	return requestID
}

// finish marks a write as no longer in flight.
func (ids *identity) finish(requestID RequestID) {
	ids.mu.Lock()
	defer ids.mu.Unlock()
	if requestID.Client != ids.client {
		return // The client ID has been retired.
	}
	delete(ids.inFlight, requestID.Sequence)
	for ids.oldest < ids.next && !ids.inFlight[ids.oldest] {
		ids.oldest++
	}
}

// retire gives later writes a new client ID: another process may share that of this write.
func (ids *identity) retire(requestID RequestID) {
	ids.mu.Lock()
	defer ids.mu.Unlock()
	if requestID.Client == ids.client {
		ids.client, ids.oldest, ids.inFlight = newClientID(), ids.next, map[uint64]bool{}
	}
}

// newClientID never returns 0. It mixes in the time, because clones of a VM may share their RNG state.
func newClientID() uint64 { return max(1, rand.Uint64()^uint64(time.Now().UnixNano())) }

// observe records a revision from a response.
func (ids *identity) observe(revision uint64) {
	ids.mu.Lock()
	defer ids.mu.Unlock()
	ids.newestSeen = max(ids.newestSeen, revision)
}
