//! A `mixed` range that is about to end lets its log catch up first.
//!
//! Rows that are left at the end are written again for the heirs, compared, and absorbed once more: several
//! times the work that they were. Under a bulk load one split would leave more for the next, and so on. So the
//! leader waits until few are left, and writes wait while there are many.

use std::time::Duration;

use quorate_types::RangeId;
use tokio::time::Instant;

use crate::node::{EventualNode, Inner};
use crate::replica::Replica;
use crate::seam::RangePlacement;

/// Beside more rows than this a write waits.
const ROWS_MAX: usize = 256;
/// What one write waits at the most.
const WAIT_MAX: Duration = Duration::from_millis(500);
const LOOK_PAUSE: Duration = Duration::from_millis(10);

impl Inner {
    /// Holds a write back while a range drains, for at most half of the time until `deadline`. Without a
    /// majority nothing is absorbed, and nothing waits.
    pub(crate) async fn await_drained(
        &self,
        replica: &Replica,
        place: &RangePlacement,
        deadline: Instant,
    ) {
        let now = Instant::now();
        let until = now + (deadline.saturating_duration_since(now) / 2).min(WAIT_MAX);
        replica.note_ending(true);
        while replica.is_draining()
            && replica.overlay_rows() > ROWS_MAX
            && self.has_majority(place)
            && Instant::now() < until
        {
            tokio::time::sleep(LOOK_PAUSE).await;
        }
    }
}

impl EventualNode {
    /// Whether a range that is about to end need not wait for this node's rows any longer.
    pub fn is_drained(&self, range: RangeId) -> bool {
        let replica = self.inner.replicas.read().get(&range).cloned();
        replica.is_none_or(|replica| {
            replica.note_ending(true);
            replica.is_drained()
        })
    }
}
