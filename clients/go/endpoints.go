package quorate

import (
	"strings"
	"sync"
	"time"
)

// How long a failed endpoint is avoided while others are healthy.
const avoidDuration = time.Second

// endpoints tracks the health of a client's endpoints, by index.
type endpoints struct {
	addresses []string
	budget    *retryBudget

	mu         sync.Mutex
	avoidUntil []time.Time
	// Frozen endpoints that have not responded since.
	isSilent []bool
	turn     int
	sticky   int
}

func newEndpoints(addresses []string) *endpoints {
	return &endpoints{
		addresses:  addresses,
		budget:     newRetryBudget(len(addresses)),
		avoidUntil: make([]time.Time, len(addresses)),
		isSilent:   make([]bool, len(addresses)),
	}
}

func (e *endpoints) String() string { return strings.Join(e.addresses, ", ") }

// pick selects an endpoint in round-robin order, preferring unvisited and then healthy ones.
func (e *endpoints) pick(visited map[int]bool) int {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.pickNext(visited)
}

// pickSticky selects the home endpoint: the same for as long as it is healthy, so that in the leaderless eventual store
// a write sees this client's earlier writes.
func (e *endpoints) pickSticky(visited map[int]bool) int {
	e.mu.Lock()
	defer e.mu.Unlock()
	for step := range e.addresses {
		if i := (e.sticky + step) % len(e.addresses); !visited[i] && e.isHealthy(i) {
			e.sticky = i
			return i
		}
	}
	return e.pickNext(visited)
}

// markFailed avoids the endpoint temporarily.
func (e *endpoints) markFailed(i int) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.avoidUntil[i] = time.Now().Add(avoidDuration)
}

// setSilent avoids the endpoint indefinitely, or ends that. It reports whether this is a change.
func (e *endpoints) setSilent(i int, isSilent bool) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	wasSilent := e.isSilent[i]
	e.isSilent[i] = isSilent
	return isSilent != wasSilent
}

// markHealthy records that the endpoint served a request.
func (e *endpoints) markHealthy(i int) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.avoidUntil[i] = time.Time{}
}

// others returns the endpoints that were not visited.
func (e *endpoints) others(visited map[int]bool) []int {
	var others []int
	for i := range e.addresses {
		if !visited[i] {
			others = append(others, i)
		}
	}
	return others
}

func (e *endpoints) pickNext(visited map[int]bool) int {
	first := e.turn
	e.turn = (e.turn + 1) % len(e.addresses)
	best, bestRank := first, -1
	for step := range e.addresses {
		i := (first + step) % len(e.addresses)
		rank := 0
		if !visited[i] {
			rank += 2
		}
		if e.isHealthy(i) {
			rank++
		}
		if rank > bestRank {
			best, bestRank = i, rank
		}
	}
	return best
}

func (e *endpoints) isHealthy(i int) bool {
	return !e.isSilent[i] && !e.avoidUntil[i].After(time.Now())
}
