//! Pre-vote tie-break: if two replicas request pre-votes at the same time, one of them yields.
//!
//! Otherwise each would grant the other's pre-vote and then vote for itself. If every remaining replica is
//! needed for a majority, as after the loss of a region, the result is a split vote, and more often the
//! farther apart they are. A replica yields once per term, so a rival that cannot win delays the election
//! only briefly. Safety does not depend on this.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Time for a rival to become a candidate, excluding network delay.
const CAMPAIGN: Duration = Duration::from_millis(20);

/// The term in which this replica yields, and until when.
#[derive(Debug, Default)]
pub(crate) struct Rivals(Mutex<Option<(u64, Instant)>>);

impl Rivals {
    /// Records that this replica granted a pre-vote for `term` to a rival with higher priority. `way` is the
    /// network delay to allow for.
    pub(crate) fn give_way(&self, term: u64, way: Duration) {
        let mut given = self.0.lock();
        if given.is_none_or(|(before, _)| before < term) {
            *given = Some((term, Instant::now() + CAMPAIGN + way));
        }
    }

    /// Whether this replica must currently ignore the pre-votes that it receives for `term`.
    pub(crate) fn gives_way(&self, term: u64) -> bool {
        let given = *self.0.lock();
        given.is_some_and(|(given, until)| given == term && Instant::now() < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_rival_that_never_wins_is_given_way_once_in_a_term() {
        let (rivals, way) = (Rivals::default(), Duration::from_millis(160));
        rivals.give_way(5, way);
        assert!(rivals.gives_way(5) && !rivals.gives_way(6));
        tokio::time::sleep(CAMPAIGN + way).await;
        rivals.give_way(5, way);
        assert!(!rivals.gives_way(5));
        rivals.give_way(6, way);
        assert!(rivals.gives_way(6));
    }
}
