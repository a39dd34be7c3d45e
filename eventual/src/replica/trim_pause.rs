//! Pauses the trimming of an overlay so that a repair comparison can complete.
//!
//! A peer's clock is merged only if no row was trimmed during the comparison. A leader trims constantly, so a
//! long comparison would never succeed. The peer's rows, which wait for that clock to reach the log, would
//! then stay and be compared again forever.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::NodeId;
use tokio::time::Instant;

/// Maximum pause for one comparison.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// One of a replica's comparisons. Those with different peers overlap, and differ in duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Comparison {
    /// This node has started it.
    With(NodeId),
    /// The peer has started it.
    By(NodeId),
}

/// Trimming is not paused until a comparison is wasted; then the next such one gets twice as long as that one
/// took.
#[derive(Debug, Default)]
pub(super) struct TrimPause(BTreeMap<Comparison, Pause>);

#[derive(Debug, Default)]
struct Pause {
    /// The start of the latest comparison, while it runs.
    started: Option<Instant>,
    duration: Duration,
}

impl TrimPause {
    pub(super) fn on_comparison_start(&mut self, comparison: Comparison) {
        self.0.entry(comparison).or_default().started = Some(Instant::now());
    }

    /// `was_wasted`: rows were trimmed during the comparison.
    pub(super) fn on_comparison_end(&mut self, comparison: Comparison, was_wasted: bool) {
        if let Some(pause) = self.0.remove(&comparison).filter(|_| was_wasted) {
            let took = pause.started.map_or(Duration::ZERO, |at| at.elapsed());
            let duration = (pause.duration.max(took) * 2).min(PAUSE_MAX);
            self.0.insert(comparison, Pause { started: None, duration });
        }
    }

    /// Whether trimming is paused now.
    pub(super) fn is_active(&self) -> bool {
        self.0.values().any(|pause| pause.started.is_some_and(|at| at.elapsed() < pause.duration))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAR: Comparison = Comparison::With(NodeId(3));

    #[tokio::test(start_paused = true)]
    async fn trimming_pauses_after_a_wasted_comparison() {
        let (mut pause, second) = (TrimPause::default(), Duration::from_secs(1));
        pause.on_comparison_start(FAR);
        assert!(!pause.is_active());
        tokio::time::sleep(second * 4).await;
        pause.on_comparison_end(FAR, true);
        assert!(!pause.is_active(), "no comparison is running");
        pause.on_comparison_start(FAR);
        tokio::time::sleep(second * 7).await;
        assert!(pause.is_active());
        tokio::time::sleep(second * 2).await;
        assert!(!pause.is_active(), "the peer may be gone");
        pause.on_comparison_end(FAR, false);
        pause.on_comparison_start(FAR);
        assert!(!pause.is_active());
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_comparison_does_not_end_the_pause_of_a_long_one() {
        let (mut pause, near) = (TrimPause::default(), Comparison::With(NodeId(2)));
        pause.on_comparison_start(FAR);
        tokio::time::sleep(Duration::from_secs(2)).await;
        pause.on_comparison_end(FAR, true);

        pause.on_comparison_start(FAR);
        pause.on_comparison_start(near);
        pause.on_comparison_end(near, false);
        assert!(pause.is_active());
    }
}
