//! The congestion window of a pipeline: the limit on its requests in flight.
//!
//! A node that gets more requests than it can serve refuses some and lets others time out, and their retries cost more
//! than the requests did. The excess must therefore wait in the client. This follows TCP's slow start and explicit
//! congestion notification: the window starts small, and each response says whether it may grow or must shrink.
//! Latency is no signal, because slow disks and distant regions need a large window.

use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout};

use crate::limits::PIPELINE_IN_FLIGHT_MAX;

#[cfg(test)]
mod tests;

const SIZE_MIN: usize = 4;
const SIZE_INITIAL: usize = 16;
/// A response changes the window by this many slots: in slow start, after recent congestion, and if it reports congestion.
const SLOW_START_STEP: f64 = 1.0;
const GROWTH_STEP: f64 = 0.1;
const CONGESTION_STEP: f64 = -1.0;
/// Slow start resumes this long after the last report of congestion.
const CONGESTION_TIME: Duration = Duration::from_secs(5);
/// The window keeps unused slots for as many requests as it has served in this time. A steady load so outlasts an
/// election without waiting, but a burst starts slowly.
const RATE_INTERVAL: Duration = Duration::from_secs(1);
/// Without congestion, the window doubles when a request has waited for its timeout divided by this.
const DELAYS_PER_TIMEOUT: u32 = 4;
/// How often a request looks for an unused slot in the second half of its timeout.
const LATE_CHECKS: u32 = 4;

#[derive(Debug)]
pub(crate) struct Window {
    slots: Semaphore,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// In slots. The fraction is not usable.
    size: f64,
    /// The permits of `slots`, used or not. Those beyond `size` are removed once they are released.
    permits: usize,
    congested_at: Option<Instant>,
    responded_at: Option<Instant>,
    doubled_at: Option<Instant>,
    /// The responses since `counted_from`.
    responses: u32,
    counted_from: Instant,
}

impl State {
    fn is_congested(&self) -> bool {
        self.congested_at.is_some_and(|at| at.elapsed() < CONGESTION_TIME)
    }
}

/// One request's place in the window, released on drop.
pub(crate) struct Slot<'a> {
    window: &'a Window,
    permit: Option<SemaphorePermit<'a>>,
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut state = self.window.state.lock();
        if let Some(permit) = self.permit.take_if(|_| state.permits > state.size as usize) {
            state.permits -= 1;
            permit.forget();
        }
    }
}

impl Default for Window {
    fn default() -> Self {
        let state = State {
            size: SIZE_INITIAL as f64,
            permits: SIZE_INITIAL,
            congested_at: None,
            responded_at: None,
            doubled_at: None,
            responses: 0,
            counted_from: Instant::now(),
        };
        Self { slots: Semaphore::new(SIZE_INITIAL), state: Mutex::new(state) }
    }
}

impl Window {
    /// Takes a slot if one is unused.
    pub(crate) fn try_enter(&self) -> Option<Slot<'_>> {
        self.limit_to_recent_rate();
        self.slots.try_acquire().ok().map(|permit| Slot { window: self, permit: Some(permit) })
    }

    /// Waits for a slot, in order of arrival. The caller must enforce `request_timeout`. After half of it, a request
    /// lets all others go first, because they would otherwise all be sent just before their deadlines.
    pub(crate) async fn enter(&self, request_timeout: Duration) -> Slot<'_> {
        let in_order = async {
            let mut acquire = pin!(self.slots.acquire());
            let delay = request_timeout / DELAYS_PER_TIMEOUT;
            if let Ok(permit) = timeout(delay, &mut acquire).await {
                return permit;
            }
            self.double_if_responsive(delay);
            acquire.await
        };
        if let Ok(Ok(permit)) = timeout(request_timeout / 2, in_order).await {
            return Slot { window: self, permit: Some(permit) };
        }
        loop {
            if let Some(slot) = self.try_enter() {
                return slot;
            }
            sleep(request_timeout / 2 / LATE_CHECKS).await;
        }
    }

    /// Records a response, and whether its node has reported congestion.
    pub(crate) fn record_response(&self, is_congested: bool) {
        let mut state = self.state.lock();
        state.responses = state.responses.saturating_add(1);
        state.responded_at = Some(Instant::now());
        let step = if is_congested {
            state.congested_at = Some(Instant::now());
            // Removing unused slots one by one would slow down no request.
            self.remove_unused(&mut state, 0.0);
            CONGESTION_STEP
        } else if state.is_congested() {
            GROWTH_STEP
        } else {
            SLOW_START_STEP
        };
        let size = state.size + step;
        self.resize(&mut state, size);
    }

    fn limit_to_recent_rate(&self) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let intervals = (now - state.counted_from).div_duration_f64(RATE_INTERVAL);
        if intervals >= 1.0 {
            let served = f64::from(state.responses) / intervals;
            self.remove_unused(&mut state, served);
            (state.responses, state.counted_from) = (0, now);
        }
    }

    /// Shrinks the window to the slots in use, but not below `size` or its initial size.
    fn remove_unused(&self, state: &mut State, size: f64) {
        let in_use = state.permits - self.slots.available_permits();
        let kept = size.max(in_use.max(SIZE_INITIAL) as f64);
        if state.size.floor() > kept {
            self.resize(state, kept);
        }
    }

    /// Responses that are slow for another reason than CPU time would grow the window too slowly, so it doubles, once
    /// per `period`. It needs a response in that time: a stalled node reports no congestion, but has no capacity.
    fn double_if_responsive(&self, period: Duration) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now - at < period);
        if is_recent(state.responded_at) && !is_recent(state.doubled_at) && !state.is_congested() {
            let size = state.size * 2.0;
            self.resize(&mut state, size);
            (state.responses, state.counted_from, state.doubled_at) = (0, now, Some(now));
        }
    }

    fn resize(&self, state: &mut State, size: f64) {
        state.size = size.clamp(SIZE_MIN as f64, PIPELINE_IN_FLIGHT_MAX as f64);
        let permits = state.size as usize;
        if permits < state.permits {
            state.permits -= self.slots.forget_permits(state.permits - permits);
        } else {
            self.slots.add_permits(permits - state.permits);
            state.permits = permits;
        }
    }
}
