//! Drains the overlay of a `mixed` range into its log before a split or merge ends the range.
//!
//! Rows that remain are rewritten for the successor ranges, repaired and absorbed again, which costs several
//! times the original work. Under a bulk load each split would leave a larger backlog for the next. So the
//! leader waits until few rows remain, and writes are throttled while there are many.

use tokio::time::Instant;

use crate::dependencies::RangePlacement;
use crate::registry::Replicas;
use crate::replica::Replica;
use crate::timing::RECHECK_INTERVAL;

/// Writes wait while the overlay has more rows than this.
const ROWS_MAX: usize = 256;

impl Replicas {
    /// Delays a write while a range drains, for at most one step. Without a majority
    /// nothing can be absorbed, so writes do not wait.
    pub(crate) async fn await_drained(
        &self,
        replica: &Replica,
        placement: &RangePlacement,
        deadline: Instant,
    ) {
        let until = Instant::now() + self.host.step_timeout(placement, deadline);
        replica.set_ending(true);
        while replica.is_draining()
            && replica.overlay_rows() > ROWS_MAX
            && self.host.has_majority(placement)
            && Instant::now() < until
        {
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }
}
