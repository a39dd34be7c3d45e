//! Tells a slow log from a failed one. A write that gives up on the log takes a costlier path, which would add to the
//! load that has made the log slow.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A write waits for this multiple of the last latency.
const LATENCY_FACTOR: u32 = 4;

/// The latency of a range's log, in microseconds. It is zero once the log has stopped responding.
#[derive(Debug, Default)]
pub(crate) struct LogLatency(AtomicU64);

impl LogLatency {
    /// Records how long a write has waited for the log, and whether it got a response.
    pub(crate) fn record(&self, waited: Duration, has_responded: bool) {
        let waited = waited.as_micros() as u64;
        // A write with little time says nothing about a slow log.
        if has_responded || waited > 2 * self.0.load(Ordering::Relaxed) {
            self.0.store(if has_responded { waited } else { 0 }, Ordering::Relaxed);
        }
    }

    /// How long to wait for the log: `usual`, or longer while it responds slowly.
    pub(crate) fn timeout(&self, usual: Duration) -> Duration {
        usual.max(Duration::from_micros(self.0.load(Ordering::Relaxed)) * LATENCY_FACTOR)
    }
}
