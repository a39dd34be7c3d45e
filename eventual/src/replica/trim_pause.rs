//! Pauses the trimming of an overlay so that a repair comparison can complete.
//!
//! A peer's clock is merged only if no row was trimmed during the comparison. A leader trims constantly, so a
//! long comparison would never succeed. The peer's rows, which wait for that clock to reach the log, would
//! then stay and be compared again forever.

use std::time::Duration;

use tokio::time::Instant;

/// Maximum pause for one comparison.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Trimming is not paused until a comparison is wasted; then the next one gets twice as long as that one
/// took.
#[derive(Debug, Default)]
pub(super) struct TrimPause {
    /// The start of the latest comparison, while it runs.
    started: Option<Instant>,
    duration: Duration,
}

impl TrimPause {
    pub(super) fn on_comparison_start(&mut self) {
        self.started = Some(Instant::now());
    }

    /// `was_wasted`: rows were trimmed during the comparison.
    pub(super) fn on_comparison_end(&mut self, was_wasted: bool) {
        let took = self.started.take().map_or(Duration::ZERO, |at| at.elapsed());
        self.duration =
            if was_wasted { (self.duration.max(took) * 2).min(PAUSE_MAX) } else { Duration::ZERO };
    }

    /// Whether trimming is paused now.
    pub(super) fn is_active(&self) -> bool {
        self.started.is_some_and(|at| at.elapsed() < self.duration)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn trimming_pauses_after_a_wasted_comparison() {
        let (mut pause, second) = (TrimPause::default(), Duration::from_secs(1));
        pause.on_comparison_start();
        assert!(!pause.is_active());
        tokio::time::sleep(second * 4).await;
        pause.on_comparison_end(true);
        assert!(!pause.is_active(), "no comparison is running");
        pause.on_comparison_start();
        tokio::time::sleep(second * 7).await;
        assert!(pause.is_active());
        tokio::time::sleep(second * 2).await;
        assert!(!pause.is_active(), "the peer may be gone");
        pause.on_comparison_end(false);
        pause.on_comparison_start();
        assert!(!pause.is_active());
    }
}
