//! When a replica beside a log keeps its rows, so that a comparison can end.
//!
//! A peer's clock is taken over only if no row went during the comparison. A leader lets rows go all the time,
//! so a long comparison would never end that way, and the peer's rows, which wait for that clock to reach the
//! log, would stay and be compared again for ever.

use std::time::Duration;

use tokio::time::Instant;

/// Rows are kept for one comparison no longer than this.
const STILL_MAX: Duration = Duration::from_secs(60);

/// Nothing is kept until a comparison was in vain; then for twice as long as that one took.
#[derive(Debug, Default)]
pub(super) struct Stillness {
    /// Of the comparison that began last, while it goes on.
    began: Option<Instant>,
    lasts: Duration,
}

impl Stillness {
    pub(super) fn comparison_begins(&mut self) {
        self.began = Some(Instant::now());
    }

    /// `in_vain`: rows went meanwhile.
    pub(super) fn comparison_ends(&mut self, in_vain: bool) {
        let took = self.began.take().map_or(Duration::ZERO, |at| at.elapsed());
        self.lasts = if in_vain {
            (self.lasts.max(took) * 2).min(STILL_MAX)
        } else {
            Duration::ZERO
        };
    }

    /// Whether no row is to go now.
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
        assert!(!still.is_kept(), "none goes on");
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
