//! How long the WAL syncs of each node take, for the timeouts of calls that wait for a disk.
//!
//! Node heartbeats carry the duration of the sender's latest sync. A stall is soon forgotten, because the WAL
//! follows every batch with another sync.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::NodeId;
use tracing_mutex::parkinglot::RwLock;

/// A disk whose sync takes longer is stalled, and is not waited for.
pub(crate) const SYNC_TIME_MAX: Duration = Duration::from_secs(3);
/// A write waits for the sync in progress, and then for its own.
const SYNCS_PER_WRITE: u32 = 2;
/// The longest step of Raft takes two writes in a row: a follower stores a new leader's vote and then its entries,
/// and a vote is stored first by the candidate and then by the voter.
const WRITES_PER_STEP: u32 = 2;

/// The duration of the latest WAL sync of each node, including this one.
#[derive(Debug, Default)]
pub(crate) struct SyncTimes(RwLock<BTreeMap<NodeId, Duration>>);

impl SyncTimes {
    /// Records the duration of a node's latest sync, up to [`SYNC_TIME_MAX`].
    pub(crate) fn record(&self, node: NodeId, sync_time: Duration) {
        self.0.write().insert(node, sync_time.min(SYNC_TIME_MAX));
    }

    /// The time to allow for the disk of `node` in one step of Raft: at most 12 s, and zero if it is unknown.
    pub(crate) fn margin(&self, node: NodeId) -> Duration {
        let sync_time = self.0.read().get(&node).copied().unwrap_or_default();
        sync_time * SYNCS_PER_WRITE * WRITES_PER_STEP
    }

    /// The margin that suffices for a majority of `voters`, among those for which `is_available` is true. Zero if
    /// they are no majority.
    pub(crate) fn majority_margin(
        &self,
        voters: &[NodeId],
        is_available: impl Fn(NodeId) -> bool,
    ) -> Duration {
        let available = voters.iter().filter(|node| is_available(**node));
        let mut margins: Vec<_> = available.map(|node| self.margin(*node)).collect();
        margins.sort_unstable();
        margins.get(voters.len() / 2).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_disk_counts_only_if_the_majority_needs_it() {
        let (times, voters) = (SyncTimes::default(), [1, 2, 3].map(NodeId));
        for (node, millis) in voters.into_iter().zip([1, 60_000, 5]) {
            times.record(node, Duration::from_millis(millis));
        }
        let without = |down: &[u64]| times.majority_margin(&voters, |it| !down.contains(&it.0));
        assert_eq!(without(&[]), Duration::from_millis(20));
        assert_eq!(without(&[1]), Duration::from_secs(12));
        assert_eq!(without(&[1, 3]), Duration::ZERO);
    }
}
