//! The adaptive limit on the requests that a node executes at a time. Pure code: the caller passes the time.
//!
//! While the CPU is saturated, the limit falls to what the node completes within [`TARGET_LATENCY`]. By Little's law,
//! that is then the latency of an admitted request. Otherwise the limit grows as needed, however long requests take.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The limit exceeds the recent completions by this much, so that throughput can grow.
pub(super) const LIMIT_MIN: usize = 32;
/// Fewer requests are never congestion. They would share too few log entries, and so cost more CPU time each.
const CONGESTION_MIN: usize = LIMIT_MIN * 3 / 4;
/// The limit at the start of a burst.
pub(super) const LIMIT_INITIAL: usize = 256;
/// Well below the timeouts after which Raft, eventual writes and clients suspect a failure.
const TARGET_LATENCY: Duration = Duration::from_millis(150);
/// Completions are counted over this time, which spans several periods of a container's CPU limit.
pub(super) const WINDOW: Duration = Duration::from_millis(250);
/// The CPU is saturated if a task that is due waits longer than this.
const SCHEDULING_DELAY_MAX: Duration = Duration::from_millis(15);
/// A runtime that works for less than this share of one thread's time is delayed by other programs, not by requests.
const BUSY_SHARE_MIN: f64 = 0.25;

/// The totals of a node at one time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) at: Instant,
    pub(super) completed: u64,
    /// The time that the runtime's threads have spent on tasks.
    pub(super) busy: Duration,
}

/// The limit of one node.
#[derive(Debug)]
pub(super) struct Limit {
    requests: usize,
    /// The requests that the node completes within [`TARGET_LATENCY`].
    completions: usize,
    /// The samples of the last [`WINDOW`], and one earlier sample.
    samples: VecDeque<Sample>,
    saturated_at: Option<Instant>,
}

impl Default for Limit {
    fn default() -> Limit {
        Limit {
            requests: LIMIT_INITIAL,
            completions: 0,
            samples: VecDeque::new(),
            saturated_at: None,
        }
    }
}

impl Limit {
    /// The number of requests that may execute.
    pub(super) fn get(&self) -> usize {
        self.requests
    }

    /// Whether the CPU has been saturated lately. Otherwise the limit is growing, and a queue will soon be gone.
    pub(super) fn is_saturated(&self, now: Instant) -> bool {
        self.saturated_at.is_some_and(|at| now - at < 4 * WINDOW)
    }

    /// Whether `requests` in flight are more than a saturated node needs. That is just below the limit, so that clients
    /// slow down before a queue forms. A lower value would throttle requests that wait for a slow disk or a rung's budget.
    pub(super) fn is_congested(&self, requests: usize, now: Instant) -> bool {
        self.is_saturated(now) && requests > CONGESTION_MIN + self.completions
    }

    /// Adjusts the limit. `scheduling_delay` is how late the sample was taken.
    pub(super) fn adjust(&mut self, sample: Sample, scheduling_delay: Duration, has_waiters: bool) {
        self.samples.push_back(sample);
        while self.samples.get(1).is_some_and(|it| sample.at - it.at >= WINDOW) {
            self.samples.pop_front();
        }
        let first = self.samples[0];
        let span = sample.at - first.at;
        let share = TARGET_LATENCY.div_duration_f64(span.max(WINDOW));
        self.completions = ((sample.completed - first.completed) as f64 * share) as usize;
        let is_saturated = scheduling_delay > SCHEDULING_DELAY_MAX
            && sample.busy.saturating_sub(first.busy) >= span.mul_f64(BUSY_SHARE_MIN);
        self.saturated_at = self.saturated_at.max(is_saturated.then_some(sample.at));
        let wanted = match (is_saturated, has_waiters) {
            (true, _) => self.requests / 2,
            (false, true) => self.requests + self.requests / 16,
            (false, false) => self.requests,
        };
        self.requests = wanted.max(LIMIT_MIN + self.completions);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(50);

    /// The limit after two seconds with waiting requests.
    fn settled(per_second: u64, scheduling_delay: Duration, busy_share: f64) -> Limit {
        let (mut limit, start) = (Limit::default(), Instant::now());
        for elapsed in (0..40).map(|step| INTERVAL * step) {
            let completed = per_second * elapsed.as_millis() as u64 / 1_000;
            let sample =
                Sample { at: start + elapsed, completed, busy: elapsed.mul_f64(busy_share) };
            limit.adjust(sample, scheduling_delay, true);
        }
        limit
    }

    #[test]
    fn a_saturated_node_admits_what_it_completes_within_the_target_latency() {
        assert_eq!(settled(0, INTERVAL, 1.0).get(), LIMIT_MIN);
        assert_eq!(settled(400, INTERVAL, 1.0).get(), LIMIT_MIN + 60);
        assert_eq!(settled(40_000, INTERVAL, 1.0).get(), LIMIT_MIN + 6_000);
    }

    #[test]
    fn the_limit_grows_while_requests_wait_for_something_else_than_the_cpu() {
        assert!(settled(0, Duration::ZERO, 1.0).get() > 4 * LIMIT_INITIAL);
        assert!(settled(0, INTERVAL, 0.1).get() > 4 * LIMIT_INITIAL, "the node is mostly idle");
    }

    #[test]
    fn only_a_saturated_node_is_congested_and_before_it_reaches_its_limit() {
        let limit = settled(400, INTERVAL, 1.0);
        let now = limit.samples[limit.samples.len() - 1].at;
        assert!(limit.is_congested(limit.get() - 1, now));
        assert!(!limit.is_congested(400 / 5, now), "400 a second that each wait for 200 ms");
        assert!(limit.is_congested(limit.get(), now + WINDOW));
        assert!(!limit.is_congested(limit.get(), now + 4 * WINDOW));
        assert!(!settled(400, Duration::ZERO, 1.0).is_congested(usize::MAX, now));
    }
}
