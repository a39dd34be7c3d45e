package quorate

import (
	"math/rand/v2"
	"sync"
	"time"
)

// A range remembers the results of a bounded window of each client's latest writes. A write that is still being retried
// must stay in that window, so the client switches to a new client ID before the oldest in-flight write and the newest
// one are more than this many sequence numbers apart.
const sequenceSpreadMax = 1024

// identity allocates request IDs, which servers use to deduplicate writes.
type identity struct {
	lock     sync.Mutex
	client   uint64 // 0 until the first write.
	next     uint64
	oldest   uint64
	onTheWay map[uint64]bool
	// The highest revision in any response. It is a lower bound for timestamps, so that a slow local clock does not
	// make a request ID look too old.
	newestSeen uint64
}

// allocate returns the ID of a new write. Release it with finish.
func (it *identity) nameWrite() RequestID {
	it.lock.Lock()
	defer it.lock.Unlock()
	if it.client == 0 || it.next-it.oldest >= sequenceSpreadMax {
		it.client = drawClientID()
		it.next, it.oldest, it.onTheWay = 1, 1, map[uint64]bool{}
	}
	name := RequestID{it.client, it.next, max(uint64(time.Now().UnixMicro()), it.newestSeen)}
	it.onTheWay[it.next] = true
	it.next++
	return name
}

// finish marks a write as no longer in flight.
func (it *identity) finish(name RequestID) {
	it.lock.Lock()
	defer it.lock.Unlock()
	if name.Client != it.client {
		return // The client ID has been retired.
	}
	delete(it.onTheWay, name.Sequence)
	for it.oldest < it.next && !it.onTheWay[it.oldest] {
		it.oldest++
	}
}

// retire gives later writes a new client ID: another process may share that of this write.
func (it *identity) retire(name RequestID) {
	it.lock.Lock()
	defer it.lock.Unlock()
	if name.Client == it.client {
		it.client, it.oldest, it.onTheWay = drawClientID(), it.next, map[uint64]bool{}
	}
}

// newClientID never returns 0. It mixes in the time, because clones of a VM may share their RNG state.
func drawClientID() uint64 { return max(1, rand.Uint64()^uint64(time.Now().UnixNano())) }

// observe records a revision from a response.
func (it *identity) observe(revision uint64) {
	it.lock.Lock()
	defer it.lock.Unlock()
	it.newestSeen = max(it.newestSeen, revision)
}
