//! How long a range waits for its overlay to drain before it ends. The remaining rows are passed to the
//! successors in one piece, in memory. Not here: throttling writes meanwhile (`draining`).

use std::time::Duration;

use tokio::time::Instant;

use super::overlay::MERGE_ROWS_MAX;

/// With at most this many rows a range ends at once. Allows for the burst of writes that were throttled.
const FEW_ROWS: usize = 1_024;
/// With more rows a range never ends. Its successors could not merge a peer's clock either.
const HANDED_DOWN_ROWS_MAX: usize = MERGE_ROWS_MAX;
/// Maximum time to wait for rows to drain: they may be waiting for a repair.
const PATIENCE: Duration = Duration::from_secs(15);

/// The drain progress of a range that is about to end.
#[derive(Clone, Copy, Debug)]
pub(super) struct Drain {
    began: Instant,
    /// When rows were last trimmed.
    progressed: Instant,
}

impl Drain {
    pub(super) fn begin() -> Drain {
        let now = Instant::now();
        Drain {
            began: now,
            progressed: now,
        }
    }

    pub(super) fn rows_went(&mut self) {
        self.progressed = Instant::now();
    }

    /// Whether to keep trimming eagerly and throttling writes. False once the drain has timed out or stalled.
    pub(super) fn goes_on(self, rows: usize) -> bool {
        let since = if rows > HANDED_DOWN_ROWS_MAX {
            self.progressed
        } else {
            self.began
        };
        since.elapsed() < PATIENCE
    }

    /// Whether the range may end with this many rows.
    pub(super) fn is_done(self, rows: usize) -> bool {
        rows <= FEW_ROWS || rows <= HANDED_DOWN_ROWS_MAX && !self.goes_on(rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_range_never_ends_beside_a_backlog_and_holds_writes_only_while_that_shrinks() {
        let mut drain = Drain::begin();
        let sizes = [FEW_ROWS, HANDED_DOWN_ROWS_MAX, 250_000];
        let done = |drain: Drain| sizes.map(|rows| drain.is_done(rows));
        assert_eq!(done(drain), [true, false, false]);
        for _ in 0..10 {
            tokio::time::sleep(PATIENCE / 2).await;
            assert!(drain.goes_on(250_000));
            drain.rows_went();
        }
        assert_eq!(done(drain), [true, true, false]);
        tokio::time::sleep(PATIENCE).await;
        assert!(!drain.goes_on(250_000));
        assert_eq!(done(drain), [true, true, false]);
    }
}
