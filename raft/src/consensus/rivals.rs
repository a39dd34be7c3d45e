//! Of two replicas that ask for pre-votes at the same time, one gives way.
//!
//! Each would grant the other's and then vote for itself. Where every replica that is left is needed, as after
//! the loss of a region, the term is then lost, and the farther they are apart the more often. A replica gives
//! way once in a term, so a rival that cannot win holds up nobody for long. No promise rests on it.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// What a rival needs to become a candidate, beside the way.
const CAMPAIGN: Duration = Duration::from_millis(20);

/// To whom one replica gives way: in which term, and until when.
#[derive(Debug, Default)]
pub(crate) struct Rivals(Mutex<Option<(u64, Instant)>>);

impl Rivals {
    /// This replica has granted a pre-vote for `term` to one that goes before it, and that has `way` to go.
    pub(crate) fn give_way(&self, term: u64, way: Duration) {
        let mut given = self.0.lock();
        if given.is_none_or(|(before, _)| before < term) {
            *given = Some((term, Instant::now() + CAMPAIGN + way));
        }
    }

    /// Whether its own pre-votes for `term` are not to count now.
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
