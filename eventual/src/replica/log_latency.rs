//! Tells a slow log from a failed one. A write that gives up on the log takes a costlier path, which would add to the
//! load that has made the log slow.

use std::time::Duration;

use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

/// A write waits for this multiple of the last latency.
const LATENCY_FACTOR: u32 = 4;

/// A log counts as alive for at most this long after a sign of life. It outlasts an election on an overloaded cluster.
const ALIVE_FOR_MAX: Duration = Duration::from_secs(2);
const ALIVE_FOR_MIN: Duration = Duration::from_millis(250);

/// How a range's log has responded to this node's writes.
#[derive(Debug, Default)]
pub(crate) struct LogLatency(Mutex<Responses>);

#[derive(Debug, Default)]
struct Responses {
    /// It is zero once the log has stopped responding.
    latency: Duration,
    alive_at: Option<Instant>,
}

impl LogLatency {
    /// Records how long a write has waited for the log, and whether it got a response.
    pub(crate) fn record(&self, waited: Duration, has_responded: bool) {
        let mut last = self.0.lock();
        if has_responded {
            *last = Responses { latency: waited, alive_at: Some(Instant::now()) };
        } else if waited > 2 * last.latency {
            // A write with little time says nothing about a slow log.
            last.latency = Duration::ZERO;
        }
    }

    /// Records that the log has applied an entry, or that this process was paused and so cannot tell.
    pub(crate) fn record_sign_of_life(&self) {
        self.0.lock().alive_at = Some(Instant::now());
    }

    /// How long to wait for the log: `usual`, or longer while it responds slowly.
    pub(crate) fn timeout(&self, usual: Duration) -> Duration {
        usual.max(self.0.lock().latency * LATENCY_FACTOR)
    }

    /// Whether the log has recently shown a sign of life. A step that has timed out then had too little time. The
    /// nearer a write's `deadline` is, the shorter a silence it accepts, so that it has time to fall back.
    pub(crate) fn is_alive(&self, deadline: Instant) -> bool {
        let now = Instant::now();
        let silence_max = ((deadline - now) / 2).clamp(ALIVE_FOR_MIN, ALIVE_FOR_MAX);
        self.0.lock().alive_at.is_some_and(|at| now - at < silence_max)
    }
}
