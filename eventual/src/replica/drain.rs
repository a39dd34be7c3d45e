//! How long a range waits for its overlay to drain before it ends. The remaining rows are passed to the
//! successors, which serve no eventual requests until then. Not here: throttling writes meanwhile (`draining`).

use std::time::Duration;

use tokio::time::Instant;

use super::overlay::MERGE_ROWS_MAX;

/// With at most this many rows a range ends at once. Allows for the burst of writes that were throttled.
const FEW_ROWS: usize = 1_024;
/// With more rows a range never ends. Its successors could not merge a peer's clock either.
const INHERITED_ROWS_MAX: usize = MERGE_ROWS_MAX;
/// Maximum time to wait for rows to drain: they may be waiting for a repair.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);

/// The drain progress of a range that is about to end.
#[derive(Clone, Copy, Debug)]
pub(super) struct Drain {
    started: Instant,
    /// When rows were last trimmed.
    last_progress: Instant,
}

impl Drain {
    pub(super) fn begin() -> Drain {
        let now = Instant::now();
        Drain { started: now, last_progress: now }
    }

    pub(super) fn record_progress(&mut self) {
        self.last_progress = Instant::now();
    }

    /// Whether to keep trimming eagerly and throttling writes. False once the drain has timed out or stalled.
    pub(super) fn is_active(self, rows: usize) -> bool {
        let since = if rows > INHERITED_ROWS_MAX { self.last_progress } else { self.started };
        since.elapsed() < DRAIN_TIMEOUT
    }

    /// Whether the range may end with this many rows.
    pub(super) fn is_done(self, rows: usize) -> bool {
        rows <= FEW_ROWS || rows <= INHERITED_ROWS_MAX && !self.is_active(rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn backlog_blocks_range_end_and_throttles_only_while_shrinking() {
        let mut drain = Drain::begin();
        let sizes = [FEW_ROWS, INHERITED_ROWS_MAX, 250_000];
        let done = |drain: Drain| sizes.map(|rows| drain.is_done(rows));
        assert_eq!(done(drain), [true, false, false]);
        for _ in 0..10 {
            tokio::time::sleep(DRAIN_TIMEOUT / 2).await;
            assert!(drain.is_active(250_000));
            drain.record_progress();
        }
        assert_eq!(done(drain), [true, true, false]);
        tokio::time::sleep(DRAIN_TIMEOUT).await;
        assert!(!drain.is_active(250_000));
        assert_eq!(done(drain), [true, true, false]);
    }
}
