//! Pauses the trimming of an overlay so that a repair comparison can complete.
//!
//! A peer's clock is merged only if no row was trimmed during the comparison. A leader trims constantly, so a
//! long comparison would never succeed. The peer's rows, which wait for that clock to reach the log, would
//! then stay and be compared again forever.

use std::time::Duration;

use tokio::time::Instant;

/// Maximum pause for one comparison.
const STILL_MAX: Duration = Duration::from_secs(60);

/// Trimming is not paused until a comparison is wasted; then the next one gets twice as long as that one
/// took.
#[derive(Debug, Default)]
pub(super) struct Stillness {
    /// The start of the latest comparison, while it runs.
    began: Option<Instant>,
    lasts: Duration,
}

impl Stillness {
    pub(super) fn comparison_begins(&mut self) {
        self.began = Some(Instant::now());
    }

    /// `in_vain`: rows were trimmed during the comparison.
    pub(super) fn comparison_ends(&mut self, in_vain: bool) {
        let took = self.began.take().map_or(Duration::ZERO, |at| at.elapsed());
        self.lasts = if in_vain {
            (self.lasts.max(took) * 2).min(STILL_MAX)
        } else {
            Duration::ZERO
        };
    }

    /// Whether trimming is paused now.
    pub(super) fn is_kept(&self) -> bool {
        self.began.is_some_and(|at| at.elapsed() < self.lasts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rows_stay_for_the_comparison_after_one_in_vain() {
        let (mut still, second) = (Stillness::default(), Duration::from_secs(1));
        still.comparison_begins();
        assert!(!still.is_kept());
        tokio::time::sleep(second * 4).await;
        still.comparison_ends(true);
        assert!(!still.is_kept(), "no comparison is running");
        still.comparison_begins();
        tokio::time::sleep(second * 7).await;
        assert!(still.is_kept());
        tokio::time::sleep(second * 2).await;
        assert!(!still.is_kept(), "the peer may be gone");
        still.comparison_ends(false);
        still.comparison_begins();
        assert!(!still.is_kept());
    }
}
