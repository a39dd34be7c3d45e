//! This node's replicas: opening them on first use, and finding those whose range has ended or moved away.
//!
//! Not here: what happens to them then (`succession`, `replica_moves`).

pub(crate) mod copying;
mod draining;
mod inheritance;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_types::RangeId;
use quorate_types::limits::RANGE_ANCESTORS_MAX;
use tokio::task::AbortHandle;

use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::node::Inner;
use crate::replica::rows::range_of_store;
use crate::replica::{OpenParams, Replica};

/// How often to check for ranges that have ended or moved away. Deliberately out of step with other periodic
/// tasks, because a replica cannot be removed while another task holds it.
const CLEANUP_INTERVAL: Duration = Duration::from_millis(190);

/// Starts the background task. It waits for peers and disks, so it is separate from the maintenance task that
/// frees memory.
pub(crate) fn start(inner: &Arc<Inner>) -> AbortHandle {
    let weak = Arc::downgrade(inner);
    let task = tokio::spawn(async move {
        loop {
            tokio::time::sleep(CLEANUP_INTERVAL).await;
            let Some(inner) = weak.upgrade() else { return };
            for replica in inner.replicas_including_ended() {
                let range = replica.range;
                if inner.has_ended(range) {
                    inner.retire_ended_replica(&replica).await;
                } else {
                    inner.prepare_split(&replica).await;
                    drop(replica);
                    inner.remove_if_moved_away(range).await;
                }
            }
        }
    });
    task.abort_handle()
}

impl Inner {
    /// Opens every replica that the WAL or the engine has data for.
    pub(crate) fn open_stored_replicas(&self) -> Result<(), EventualError> {
        if self.peers.former_disks().is_none() {
            return Ok(());
        }
        let stored = self.engine.ranges()?.into_iter().map(|(id, _)| id);
        let mut ids: Vec<u64> = stored.chain(self.log.groups()).collect();
        ids.sort_unstable();
        ids.dedup();
        let _guard = self.opening.lock();
        for range in ids.into_iter().filter_map(range_of_store) {
            self.get_or_open(range)?;
        }
        Ok(())
    }

    /// Where a range lives.
    pub(crate) fn placement(&self, range: RangeId) -> Result<Arc<RangePlacement>, EventualError> {
        self.placements.place(range).ok_or(EventualError::NoRange(range))
    }

    /// This node's replica of a range, opened on first use.
    pub(crate) fn replica(&self, range: RangeId) -> Result<Arc<Replica>, EventualError> {
        if self.is_stale_disk.load(Ordering::Relaxed) {
            return Err(EventualError::StaleDisk);
        }
        if self.peers.former_disks().is_none() {
            return Err(EventualError::NotAdmitted);
        }
        if let Some(replica) = self.replicas.read().get(&range)
            && replica.has_inherited()
        {
            return Ok(replica.clone());
        }
        let _guard = self.opening.lock();
        let replica = self.get_or_open(range)?;
        if !replica.has_inherited() {
            self.complete_inheritance(&replica)?;
        }
        Ok(replica)
    }

    /// Returns the replica of a range, opening it if necessary. The caller must hold `opening`.
    pub(crate) fn get_or_open(&self, range: RangeId) -> Result<Arc<Replica>, EventualError> {
        if let Some(replica) = self.replicas.read().get(&range) {
            return Ok(replica.clone());
        }
        if self.move_state.is_dropping(range) {
            return Err(EventualError::Filling(range));
        }
        let served = self.placements.place(range);
        let has_inherited = served.as_ref().is_some_and(|placement| placement.ancestors.is_empty());
        let placement = served.or_else(|| self.placements.former(range));
        let is_initial_member = placement
            .as_ref()
            .is_some_and(|placement| placement.initial_primaries.contains(&self.node));
        // If the catalog has forgotten the range, assume a log, with which replay keeps every row.
        let has_log = placement
            .as_ref()
            .map_or_else(|| self.placements.was_dropped(range), |placement| placement.has_log);
        let ancestor_ids = placement.as_ref().map_or(&[][..], |placement| &placement.ancestors);
        let opening = OpenParams {
            range,
            actor: self.actor(),
            is_initial_member,
            counter: self.last_counter(range, ancestor_ids),
            committed_state: has_log.then(|| self.committed_state.clone()),
        };
        let remember = |write| self.peer_writes.record(range, [&write]);
        let replica = Arc::new(Replica::open(opening, &self.log, &self.engine, &remember)?);
        // An earlier incarnation may have promised to share the counter, so assume that it did.
        if let Some(merge) = placement.as_ref().and_then(|placement| placement.merge.as_ref()) {
            self.share_counter(&replica, merge.neighbour);
        }
        if has_inherited {
            replica.set_inherited();
        }
        self.replicas.write().insert(range, replica.clone());
        Ok(replica)
    }

    /// The highest counter that this incarnation may have issued for the keys of a range.
    ///
    /// A node that missed more splits than the catalog records cannot tell which of its ended ranges
    /// was an ancestor. It continues above all of them, because a reused dot would be dropped as a
    /// duplicate.
    fn last_counter(&self, range: RangeId, ancestors: &[RangeId]) -> u64 {
        let counter_of = |range: &RangeId| {
            let open_replica =
                self.replicas.read().get(range).map(|open_replica| open_replica.counter());
            open_replica.unwrap_or(0).max(self.move_state.counter(*range))
        };
        let known = ancestors.iter().chain([&range]).map(counter_of).max();
        let known = known.unwrap_or(0);
        if known > 0 || ancestors.len() < RANGE_ANCESTORS_MAX {
            return known;
        }
        let mut ranges = self.move_state.counted_ranges();
        ranges.extend(self.replicas.read().keys());
        let ended = ranges.iter().filter(|one| self.placements.was_dropped(**one));
        ended.map(counter_of).max().unwrap_or(0)
    }

    /// All replicas, including those of ranges that have ended.
    pub(crate) fn replicas_including_ended(&self) -> Vec<Arc<Replica>> {
        self.replicas.read().values().cloned().collect()
    }

    /// The replicas that have inherited their ancestors' state and have not ended on this node.
    pub(crate) fn active_replicas(&self) -> Vec<Arc<Replica>> {
        let mut replicas = self.replicas_including_ended();
        replicas.retain(|replica| replica.has_inherited() && !replica.has_ended());
        replicas
    }

    /// Whether a range has ended or was dropped.
    pub(crate) fn has_ended(&self, range: RangeId) -> bool {
        // Most ranges are being served, which is the cheap check.
        self.placements.place(range).is_none()
            && (self.placements.was_dropped(range) || !self.placements.successors(range).is_empty())
    }

    /// Whether this node still has a replica of any range that has ended.
    pub(crate) fn has_ended_replicas(&self) -> bool {
        let ranges: Vec<RangeId> = self.replicas.read().keys().copied().collect();
        ranges.into_iter().any(|range| self.has_ended(range))
    }
}
