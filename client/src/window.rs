//! The limit on a pipeline's requests in flight, which shrinks while nodes lack CPU time.
//!
//! A node needs almost as much CPU time to refuse a pipelined request as to serve it. The excess must therefore wait
//! in the client. Like TCP's congestion window, this one is halved after a refusal, and grows with each success.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout};

use crate::limits::PIPELINE_IN_FLIGHT_MAX;

const SIZE_MIN: usize = 4;
/// The window grows by one after this many successes.
const SUCCESSES_PER_SLOT: usize = 8;
/// Refusals within this time of a reduction have the same cause.
const REDUCTION_INTERVAL: Duration = Duration::from_millis(500);
/// How often a request looks for an unused slot in the second half of its timeout.
const LATE_CHECKS: u32 = 4;

#[derive(Debug)]
pub(crate) struct Window {
    slots: Semaphore,
    /// Whether the window is below its maximum. Otherwise no request takes the lock.
    is_reduced: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    size: usize,
    /// The slots in use that the window no longer has.
    excess: usize,
    successes: usize,
    reduced_at: Option<Instant>,
}

/// One request's place in the window, released on drop.
pub(crate) struct Slot<'a> {
    window: &'a Window,
    permit: Option<SemaphorePermit<'a>>,
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        if self.window.is_reduced.load(Relaxed) {
            let mut state = self.window.state.lock();
            if let Some(permit) = self.permit.take_if(|_| state.excess > 0) {
                state.excess -= 1;
                permit.forget();
            }
        }
    }
}

impl Default for Window {
    fn default() -> Self {
        let size = PIPELINE_IN_FLIGHT_MAX;
        Self {
            slots: Semaphore::new(size),
            is_reduced: AtomicBool::new(false),
            state: Mutex::new(State { size, excess: 0, successes: 0, reduced_at: None }),
        }
    }
}

impl Window {
    pub(crate) fn try_enter(&self) -> Option<Slot<'_>> {
        self.slots.try_acquire().ok().map(|permit| Slot { window: self, permit: Some(permit) })
    }

    /// Waits for a slot, in order of arrival. The caller must enforce `request_timeout`. After half of it, a request
    /// lets all others go first, because they would otherwise all be sent just before their deadlines.
    pub(crate) async fn enter(&self, request_timeout: Duration) -> Slot<'_> {
        if let Ok(Ok(permit)) = timeout(request_timeout / 2, self.slots.acquire()).await {
            return Slot { window: self, permit: Some(permit) };
        }
        loop {
            if let Some(slot) = self.try_enter() {
                return slot;
            }
            sleep(request_timeout / 2 / LATE_CHECKS).await;
        }
    }

    /// Records that a node has refused a request for lack of CPU time.
    pub(crate) fn reduce(&self) {
        let mut state = self.state.lock();
        if state.reduced_at.is_some_and(|at| at.elapsed() < REDUCTION_INTERVAL) {
            return;
        }
        let in_use = state.size.saturating_sub(self.slots.available_permits());
        let size = (in_use / 2).max(SIZE_MIN);
        self.is_reduced.store(true, Relaxed);
        state.excess += state.size - size;
        state.excess -= self.slots.forget_permits(state.excess);
        (state.size, state.reduced_at) = (size, Some(Instant::now()));
    }

    /// Records that a request has succeeded.
    pub(crate) fn grow(&self) {
        if !self.is_reduced.load(Relaxed) {
            return;
        }
        let mut state = self.state.lock();
        state.successes = (state.successes + 1) % SUCCESSES_PER_SLOT;
        if state.successes == 0 && state.size < PIPELINE_IN_FLIGHT_MAX {
            state.size += 1;
            match state.excess.checked_sub(1) {
                Some(excess) => state.excess = excess,
                None => self.slots.add_permits(1),
            }
            self.is_reduced.store(state.size < PIPELINE_IN_FLIGHT_MAX, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn fill(window: &Window) -> Vec<Slot<'_>> {
        std::iter::from_fn(|| window.try_enter()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_halves_the_window_and_successes_restore_it() {
        let window = Window::default();
        let slots = fill(&window);
        window.reduce();
        window.reduce();
        drop(slots);
        assert_eq!(fill(&window).len(), PIPELINE_IN_FLIGHT_MAX / 2);
        sleep(REDUCTION_INTERVAL).await;
        window.reduce();
        assert_eq!(fill(&window).len(), SIZE_MIN);
        (0..2 * SUCCESSES_PER_SLOT * PIPELINE_IN_FLIGHT_MAX).for_each(|_| window.grow());
        assert_eq!(fill(&window).len(), PIPELINE_IN_FLIGHT_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_near_its_deadline_lets_a_newer_one_go_first() {
        let (window, second) = (Window::default(), Duration::from_secs(1));
        let mut slots = fill(&window);
        let old = timeout(8 * second, window.enter(8 * second));
        let new = async {
            sleep(5 * second).await;
            window.enter(8 * second).await
        };
        let release = async {
            sleep(6 * second).await;
            slots.pop();
        };
        let (old, _new, ()) = tokio::join!(old, new, release);
        assert!(old.is_err());
    }
}
