package quorate

import (
	"math/rand/v2"
	"sync"
	"time"
)

// A range remembers the results of a client's newest writes, a bounded number of them. A write that is still
// being tried must not fall out of that window. So between the oldest write on its way and the newest one there
// are never more numbers than this: before that, the client goes on under a fresh id.
const sequenceSpreadMax = 1024

// identity is who a client is to the servers: it names writes, by which each of them is applied once.
type identity struct {
	lock     sync.Mutex
	client   uint64 // 0: none yet.
	next     uint64
	oldest   uint64
	onTheWay map[uint64]bool
	// The newest revision in any answer: a stamp that is no older than what was read is not too old for a slow
	// local clock alone.
	newestSeen uint64
}

// nameWrite names a write that was never tried before. finish ends it.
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

// finish says that the write is not tried any more.
func (it *identity) finish(name RequestID) {
	it.lock.Lock()
	defer it.lock.Unlock()
	if name.Client != it.client {
		return // An id that names nothing new any more.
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

// drawClientID never returns 0. Clones of a VM may share their random state, but hardly the time.
func drawClientID() uint64 { return max(1, rand.Uint64()^uint64(time.Now().UnixNano())) }

// observe takes note of a revision in an answer.
func (it *identity) observe(revision uint64) {
	it.lock.Lock()
	defer it.lock.Unlock()
	it.newestSeen = max(it.newestSeen, revision)
}
