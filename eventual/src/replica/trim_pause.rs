//! Pauses the trimming of an overlay until a repair comparison has ended.
//!
//! A peer's clock is merged only if no row was trimmed during the comparison. A leader trims constantly, so a
//! long comparison would never succeed. The peer's rows, which wait for that clock to reach the log, would
//! then stay and be compared again forever.

use std::collections::BTreeMap;

use quorate_types::NodeId;
use tokio::time::Instant;

use crate::timing::{SIGNAL_TIMEOUT, SILENCE_TIMEOUT};

/// One of a replica's comparisons. Those with different peers overlap, and differ in duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Comparison {
    /// This node has started it.
    With(NodeId),
    /// The peer has started it.
    By(NodeId),
}

/// What a comparison reports to trimming.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ComparisonEvent {
    Began,
    /// It has exchanged another message.
    Advanced,
    /// It has completed, but rows were trimmed meanwhile.
    Wasted,
    /// It has completed or failed.
    Ended,
}

/// After a wasted comparison, trimming pauses during the next such one. That has an entry, with the times of its start
/// and of its latest message once it has begun.
#[derive(Debug, Default)]
pub(super) struct TrimPause(BTreeMap<Comparison, Option<(Instant, Instant)>>);

impl TrimPause {
    pub(super) fn record(&mut self, comparison: Comparison, event: ComparisonEvent) {
        let now = Instant::now();
        let next = match (event, self.0.remove(&comparison)) {
            (ComparisonEvent::Began, Some(None)) => Some((now, now)),
            (ComparisonEvent::Advanced, Some(Some((started, _)))) => Some((started, now)),
            (ComparisonEvent::Wasted, _) | (_, Some(None)) => None,
            // Comparisons that are abandoned one after another must not pause trimming forever.
            _ => return,
        };
        self.0.insert(comparison, next);
    }

    /// Whether trimming is paused now.
    pub(super) fn is_active(&self) -> bool {
        let mut running = self.0.values().flatten();
        running.any(|(started, latest)| {
            started.elapsed() < SIGNAL_TIMEOUT && latest.elapsed() < SILENCE_TIMEOUT
        })
    }
}

#[cfg(test)]
mod tests {
    use super::ComparisonEvent::{Advanced, Began, Ended, Wasted};
    use super::*;

    const FAR: Comparison = Comparison::By(NodeId(3));

    fn after(events: &[ComparisonEvent]) -> TrimPause {
        let mut pause = TrimPause::default();
        events.iter().for_each(|event| pause.record(FAR, *event));
        pause
    }

    #[test]
    fn trimming_pauses_for_one_comparison_after_a_wasted_one() {
        assert!(!after(&[Began, Advanced]).is_active());
        assert!(!after(&[Began, Wasted, Ended]).is_active());
        assert!(after(&[Began, Wasted, Ended, Began, Advanced]).is_active());
        assert!(!after(&[Wasted, Began, Ended]).is_active());
        assert!(!after(&[Wasted, Began, Ended, Began]).is_active());
        assert!(!after(&[Wasted, Began, Began]).is_active(), "the peer has abandoned it");
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_lasts_while_its_comparison_advances() {
        let (mut pause, started) = (after(&[Wasted, Began]), Instant::now());
        while started.elapsed() < SIGNAL_TIMEOUT {
            assert!(pause.is_active());
            tokio::time::advance(SILENCE_TIMEOUT / 2).await;
            pause.record(FAR, Advanced);
        }
        assert!(!pause.is_active());

        let pause = after(&[Wasted, Began]);
        tokio::time::advance(SILENCE_TIMEOUT).await;
        assert!(!pause.is_active(), "the peer may be gone");
    }

    #[test]
    fn a_short_comparison_does_not_end_the_pause_of_a_long_one() {
        let (mut pause, near) = (after(&[Wasted, Began]), Comparison::With(NodeId(2)));
        pause.record(near, Began);
        pause.record(near, Ended);
        assert!(pause.is_active());
    }
}
