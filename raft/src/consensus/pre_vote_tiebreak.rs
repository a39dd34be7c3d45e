//! Pre-vote tie-break: if two replicas request pre-votes at the same time, one of them yields.
//!
//! Otherwise each would grant the other's pre-vote and then vote for itself. If every remaining replica is
//! needed for a majority, as after the loss of a region, the result is a split vote, and more often the
//! farther apart they are. A replica yields once per term, so a rival that cannot win delays the election
//! only briefly. Safety does not depend on this.

use std::time::Duration;

use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

/// Time for a rival to become a candidate, excluding network delay.
const CAMPAIGN_TIME: Duration = Duration::from_millis(20);

/// The term in which this replica yields, and until when.
#[derive(Debug, Default)]
pub(crate) struct PreVoteTiebreak(Mutex<Option<(u64, Instant)>>);

impl PreVoteTiebreak {
    /// Records that this replica granted a pre-vote for `term` to a rival with higher priority, or that leadership is being
    /// transferred to one. `delay` is the time to allow for the network or the rival's disk.
    pub(crate) fn yield_to_rival(&self, term: u64, delay: Duration) {
        let mut yielded = self.0.lock();
        if yielded.is_none_or(|(before, _)| before < term) {
            *yielded = Some((term, Instant::now() + CAMPAIGN_TIME + delay));
        }
    }

    /// Whether this replica must currently ignore the pre-votes that it receives for `term`.
    pub(crate) fn is_yielding(&self, term: u64) -> bool {
        let yielded = *self.0.lock();
        yielded.is_some_and(|(yielded, until)| yielded == term && Instant::now() < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn yields_only_once_per_term() {
        let (tiebreak, network_delay) = (PreVoteTiebreak::default(), Duration::from_millis(160));
        tiebreak.yield_to_rival(5, network_delay);
        assert!(tiebreak.is_yielding(5) && !tiebreak.is_yielding(6));
        tokio::time::sleep(CAMPAIGN_TIME + network_delay).await;
        tiebreak.yield_to_rival(5, network_delay);
        assert!(!tiebreak.is_yielding(5));
        tiebreak.yield_to_rival(6, network_delay);
        assert!(tiebreak.is_yielding(6));
    }
}
