//! The delays that the steps of requests share. Each starts a retry or a fallback. A request fails only at its own
//! deadline, or because its range has no majority or no replica that meets its level.

use std::time::Duration;

use quorate_raft::Group;
use tokio::time::{Instant, sleep, timeout};

/// Time for one replica to catch up with a session or to close a timestamp, among near nodes.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for one replica to become ready for a read before another is tried, among near nodes.
pub(crate) const READY_TIMEOUT: Duration = Duration::from_secs(1);
/// Time without a response after which a step may have been lost, and is probed, resent or left to a later pass.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time after which a long scan of a replica returns what it has, with the position at which to continue.
pub(crate) const SCAN_SLICE: Duration = Duration::from_millis(200);
/// The first pause of a [`Backoff`].
pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(5);
/// Its longest pause; short compared with the second that a failover may take.
pub(crate) const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Exponential backoff between the attempts of one step.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    /// The number of pauses so far.
    pub(crate) pauses: u32,
}

impl Backoff {
    pub(crate) fn next_pause(&mut self) -> Duration {
        self.pauses += 1;
        PAUSE_MIN.saturating_mul(1 << (self.pauses - 1).min(8)).min(PAUSE_MAX)
    }

    /// Pauses, or returns `false` if no time is left for another attempt. The pause ends when `log` applies an
    /// entry, which includes the first one of a new leader.
    pub(crate) async fn wait(&mut self, log: Option<&Group>, deadline: Instant) -> bool {
        let remaining = deadline - Instant::now();
        if remaining <= PAUSE_MIN {
            return false;
        }
        let pause = self.next_pause().min(remaining / 2);
        match log {
            // The group owns the sender, so the channel cannot close.
            Some(group) => _ = timeout(pause, group.watch_applied().changed()).await,
            None => sleep(pause).await,
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn backoff_leaves_time_for_every_attempt_and_uses_all_of_it() {
        let (mut backoff, deadline) = (Backoff::default(), Instant::now() + 10 * PAUSE_MAX);
        while backoff.wait(None, deadline).await {
            assert!(Instant::now() < deadline);
        }
        assert!(deadline - Instant::now() <= PAUSE_MIN);
        assert!(backoff.pauses < 20, "{backoff:?}");
    }
}
