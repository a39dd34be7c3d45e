package quorate

// The state of detours. A node that is cut off from the majority keeps serving the later rungs of a ladder, so no
// request fails there. Probes (probes.go) find an endpoint that serves the first rung, which then gets its requests.

import (
	"sync"
	"sync/atomic"
	"time"

	pb "quorate/internal/proto"
)

const (
	// The minimum time between the starts of two probe rounds.
	roundInterval = 500 * time.Millisecond
	// The minimum time between two probes of an endpoint that is cut off.
	recheckInterval = 5 * time.Second
)

// detours records which endpoints are cut off, and where their requests go. It does no I/O.
type detours struct {
	// One bit per endpoint, changed under mu. Only a successful probe clears it, never a timeout: returning blindly
	// would serve stale data again.
	cutOff atomic.Uint64

	mu        sync.Mutex
	detour    int
	hasDetour bool
	// The probe of the latest round.
	probe          *pb.GetRequest
	isRoundRunning bool
	roundStartedAt time.Time
	checkedAt      [endpointsMax]time.Time
	identifiedAt   time.Time
}

// isDegraded reports whether a better connected node might have served the request at a better level.
func isDegraded(receipt *pb.Receipt) bool {
	fallback := receipt.GetFallback()
	return receipt.GetRung() > 0 || fallback == "primaries" || fallback == "leader"
}

// around returns the endpoint that stands in for this one, if there is one.
func (d *detours) around(index int) (int, bool) {
	if d.cutOff.Load()&(1<<index) == 0 {
		return 0, false
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.detour, d.hasDetour
}

// beginRound reports whether a round may start. If so, endRound must follow.
func (d *detours) beginRound(probe *pb.GetRequest) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.isRoundRunning || !isDue(&d.roundStartedAt, roundInterval) {
		return false
	}
	d.isRoundRunning, d.probe = true, probe
	return true
}

func (d *detours) endRound() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.isRoundRunning = false
}

// beginRecheck returns the probe for an endpoint that is cut off, or nil if none is due.
func (d *detours) beginRecheck(index int) *pb.GetRequest {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !isDue(&d.checkedAt[index], recheckInterval) {
		return nil
	}
	return d.probe
}

// beginIdentifying reports whether a round may ask the endpoints for their regions.
func (d *detours) beginIdentifying() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return isDue(&d.identifiedAt, recheckInterval)
}

// divert records that an endpoint is cut off, and that another one serves the first rung.
func (d *detours) divert(from, to int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.detour, d.hasDetour, d.checkedAt[from] = to, true, time.Now()
	d.cutOff.Store(d.cutOff.Load()&^(1<<to) | 1<<from)
}

// restore records that an endpoint serves the first rung.
func (d *detours) restore(index int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.cutOff.And(^(uint64(1) << index))
}

// failed drops the detour if it is this endpoint.
func (d *detours) failed(index int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.hasDetour = d.hasDetour && d.detour != index
}

// isDue reports whether the interval has passed since last, and then sets last to now.
func isDue(last *time.Time, interval time.Duration) bool {
	if time.Since(*last) < interval {
		return false
	}
	*last = time.Now()
	return true
}
