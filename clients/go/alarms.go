package quorate

// Delayed calls that share one timer. Almost all are canceled, and a runtime timer for each request would cost a tenth
// of its CPU time.

import (
	"sync"
	"time"
)

// A call may be this late, so that many pending ones do not each cause a pass over all.
const alarmResolution = 2 * time.Millisecond

// alarms holds the pending calls. The zero value is ready for use.
type alarms struct {
	mu      sync.Mutex
	pending map[*alarm]bool
	timer   *time.Timer
	// When the timer fires, or zero. Canceling an alarm leaves it running.
	next time.Time
}

type alarm struct {
	of   *alarms
	due  time.Time
	call func()
}

// after is like time.AfterFunc.
func (s *alarms) after(delay time.Duration, call func()) *alarm {
	a := &alarm{of: s, due: time.Now().Add(delay), call: call}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.timer == nil {
		s.pending, s.timer = map[*alarm]bool{}, time.AfterFunc(delay, s.fire)
	}
	s.pending[a] = true
	s.fireBy(a.due)
	return a
}

// cancel prevents the call, unless it has started.
func (a *alarm) cancel() {
	a.of.mu.Lock()
	defer a.of.mu.Unlock()
	delete(a.of.pending, a)
}

func (s *alarms) fire() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.next = time.Time{}
	now := time.Now()
	for a := range s.pending {
		if a.due.After(now) {
			s.fireBy(now.Add(max(a.due.Sub(now), alarmResolution)))
		} else {
			delete(s.pending, a)
			go a.call()
		}
	}
}

// fireBy needs s.mu.
func (s *alarms) fireBy(due time.Time) {
	if s.next.IsZero() || due.Before(s.next) {
		s.next = due
		s.timer.Reset(time.Until(due))
	}
}
