//! Whether a new replica has received its range's data. Until then its state is empty, or an early prefix of
//! the log, and a weak read would report keys as absent that have long existed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_cluster::catalog::RangeView;

use crate::consensus::state_machine::AppliedState;
use crate::group::Group;

/// A replica that has been open for this long has heard from the replicas that it can reach.
const DISCOVERY_TIME: Duration = Duration::from_secs(2);

/// The successor of a split or merge also starts at index 0, but inherits a closed timestamp with its data.
fn is_empty(at: &AppliedState) -> bool {
    at.index == 0 && at.closed.is_none()
}

impl Group {
    /// Whether this replica lacks writes that were committed before it joined its group. It must then serve
    /// no read that the leader has not confirmed, unless [`Group::may_serve_unfilled`].
    pub fn is_filling(&self) -> bool {
        let at = self.applied();
        is_empty(&at)
            || at.index < self.fill_index.load(Ordering::Relaxed)
            || !self.has_applied_own_addition()
    }

    /// Whether a filling replica may serve weak reads if it reaches no majority. Its state must be one that the range
    /// has had, and no older than any that this node has held: so it is an initial member, or has applied its addition.
    pub fn may_serve_unfilled(&self, range: &RangeView) -> bool {
        let has_past_state = range.initial_replica_ids.contains(&self.id)
            || !is_empty(&self.applied()) && self.has_applied_own_addition();
        has_past_state && self.opened_at.elapsed() >= DISCOVERY_TIME
    }

    /// Records the commit index of an append, before its entries are applied. This covers replicas that no
    /// log entry adds, such as one whose node was down when the range was created.
    pub(crate) fn record_leader_commit(&self, index: u64) {
        if is_empty(&self.applied()) {
            self.fill_index.fetch_max(index, Ordering::Relaxed);
        }
    }
}
