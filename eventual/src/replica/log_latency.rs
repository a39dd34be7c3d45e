//! Tells a slow log from a failed one. A write that gives up on the log takes a costlier path, which would add to the
//! load that has made the log slow.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A write waits for this multiple of the last latency.
const LATENCY_FACTOR: u32 = 4;

/// The latency of a range's log, in microseconds. It is zero after a write has got no response.
#[derive(Debug, Default)]
pub(crate) struct LogLatency(AtomicU64);

impl LogLatency {
    /// Records how long the log took to respond; `None`: it did not.
    pub(crate) fn record(&self, latency: Option<Duration>) {
        self.0.store(latency.map_or(0, |it| it.as_micros() as u64), Ordering::Relaxed);
    }

    /// How long to wait for the log: `usual`, or longer while it responds slowly.
    pub(crate) fn timeout(&self, usual: Duration) -> Duration {
        usual.max(Duration::from_micros(self.0.load(Ordering::Relaxed)) * LATENCY_FACTOR)
    }
}
