//! The end of a replica move, when the former primary has left and the new one is not filled yet. The range then
//! lacks one primary, so requests that need it start the last comparisons at once and wait for them.
//!
//! Not here: when a replica counts as filled (`anti_entropy::replica_moves`), and the comparisons
//! (`anti_entropy::takeover`).

use std::time::Duration;

use quorate_types::RangeId;
use tokio::time::{Instant, sleep};

use crate::dependencies::RangePlacement;
use crate::registry::Replicas;
use crate::replica::{RepairRole, Replica};

/// Interval at which a request asks the primaries again, and shortest pause between rounds of comparisons.
pub(crate) const TAKEOVER_INTERVAL: Duration = Duration::from_millis(25);
/// Longest time that a request waits for a new primary if it can fall back instead.
pub(crate) const TAKEOVER_WAIT_MAX: Duration = Duration::from_secs(1);

impl Replicas {
    /// Whether the local replica is a new primary that lacks only the last comparisons.
    pub(crate) fn can_take_over(&self, replica: &Replica, placement: &RangePlacement) -> bool {
        (!placement.leaving.is_empty() || placement.change.filling == Some(self.host.node))
            && self.host.can_reach_all(&placement.leaving)
            && replica.permits(placement).repair == RepairRole::Fill
    }

    /// Starts the last comparisons if the local replica is a new primary.
    pub(crate) fn request_takeover(&self, replica: &Replica, placement: &RangePlacement) {
        if self.can_take_over(replica, placement) {
            self.host.signals.takeover.notify_one();
        }
    }

    /// Pauses a request for which too few primaries have responded, if a move, split or merge can explain that
    /// and no node has failed. Returns whether it should try again. It waits for at most half of its time.
    pub(crate) async fn await_takeover(
        &self,
        range: RangeId,
        started: Instant,
        deadline: Instant,
        has_fallback: bool,
    ) -> bool {
        let (Ok(placement), Ok(replica)) = (self.host.placement(range), self.get(range)) else {
            return false;
        };
        self.request_takeover(&replica, &placement);
        // This node's catalog may be older than that of the former primary. A node without a replica also learns of the
        // end of a range only from the catalog.
        let awaits_end = placement.is_ending() && !placement.holders.is_primary(self.host.node);
        let should_wait = (placement.change.is_pending || awaits_end)
            && self.host.can_reach_all(&placement.holders.primaries)
            && self.host.can_reach_all(&placement.leaving)
            && started.elapsed() + TAKEOVER_INTERVAL < (deadline - started) / 2
            && !(has_fallback && started.elapsed() + TAKEOVER_INTERVAL >= TAKEOVER_WAIT_MAX);
        if should_wait {
            sleep(TAKEOVER_INTERVAL).await;
        }
        should_wait
    }
}
