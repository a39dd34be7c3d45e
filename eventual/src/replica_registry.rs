//! This node's replicas: opening them on first use, and inheriting state from ranges that have ended.
//!
//! A `mixed` range that is split or merged leaves unabsorbed overlay rows and hints. Each node passes them to
//! the successor ranges before those serve requests there, together with the clock and the replica's *filled*
//! flag (it has every write that it acknowledged). Writes keep their dots and the node continues its counter,
//! so no dot is issued twice.
//!
//! Not here: how a replica applies the inherited state (`replica`), and replica moves (`move_state`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_types::RangeId;
use quorate_types::limits::RANGE_ANCESTORS_MAX;
use quorate_types::planted::{Bug, is_planted};
use tokio::task::AbortHandle;

use crate::anti_entropy::repair::Repairer;
use crate::dependencies::{RangeEnd, RangePlacement};
use crate::error::EventualError;
use crate::node::Inner;
use crate::replica::rows::range_of_store;
use crate::replica::{InheritedState, OpenParams, Replica};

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
        self.placements
            .place(range)
            .ok_or(EventualError::NoRange(range))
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
    fn get_or_open(&self, range: RangeId) -> Result<Arc<Replica>, EventualError> {
        if let Some(replica) = self.replicas.read().get(&range) {
            return Ok(replica.clone());
        }
        if self.move_state.is_dropping(range) {
            return Err(EventualError::Filling(range));
        }
        let served = self.placements.place(range);
        let has_inherited = served
            .as_ref()
            .is_some_and(|placement| placement.ancestors.is_empty());
        let placement = served.or_else(|| self.placements.former(range));
        let is_initial_member = placement
            .as_ref()
            .is_some_and(|placement| placement.initial_primaries.contains(&self.node));
        // If the catalog has forgotten the range, assume a log: only such ranges pass state to successors.
        let has_log = placement.as_ref().map_or_else(
            || self.placements.was_dropped(range),
            |placement| placement.has_log,
        );
        let ancestor_ids = placement
            .as_ref()
            .map_or(&[][..], |placement| &placement.ancestors);
        let opening = OpenParams {
            range,
            actor: self.actor(),
            is_initial_member,
            counter: self.last_counter(range, ancestor_ids),
            committed_state: has_log.then(|| self.committed_state.clone()),
        };
        let replica = Arc::new(Replica::open(opening, &self.log, &self.engine)?);
        // An earlier incarnation may have promised to share the counter, so assume that it did.
        if let Some(merge) = placement
            .as_ref()
            .and_then(|placement| placement.merge.as_ref())
        {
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
            let open_replica = self
                .replicas
                .read()
                .get(range)
                .map(|open_replica| open_replica.counter());
            open_replica
                .unwrap_or(0)
                .max(self.move_state.counter(*range))
        };
        let known = ancestors.iter().chain([&range]).map(counter_of).max();
        let known = known.unwrap_or(0);
        if known > 0 || ancestors.len() < RANGE_ANCESTORS_MAX {
            return known;
        }
        let mut ranges = self.move_state.counted_ranges();
        ranges.extend(self.replicas.read().keys());
        let ended = ranges
            .iter()
            .filter(|one| self.placements.was_dropped(**one));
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

    /// Completes the inheritance of replicas that were opened before their ranges began to serve.
    pub(crate) fn complete_inheritances(&self) {
        let replicas = self.replicas_including_ended().into_iter();
        let waiting = replicas.filter(|replica| !replica.has_inherited() && !replica.has_ended());
        let ranges = waiting
            .map(|replica| replica.range)
            .chain(self.placements.begun());
        for range in ranges.filter(|range| self.placements.place(*range).is_some()) {
            if let Err(error) = self.replica(range) {
                tracing::debug!(%range, %error, "range is not ready on this node yet");
            }
        }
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

    /// Makes a replica inherit this node's state of its ancestor ranges.
    fn complete_inheritance(&self, successor: &Arc<Replica>) -> Result<(), EventualError> {
        let Some(placement) = self.placements.place(successor.range) else {
            // The range is waiting for another one to end, and must not serve requests yet.
            return Ok(());
        };
        for range in &placement.ancestors {
            let open_replica = self.replicas.read().get(range).cloned();
            let former = match open_replica {
                Some(former) => former,
                // Nothing was written to it on this node, but its filled flag must still be passed on.
                None if self.committed_state.ending(*range).is_some()
                    && !self.move_state.was_inherited(*range) =>
                {
                    self.get_or_open(*range)?
                }
                None => continue,
            };
            self.pass_to_successors(&former)?;
        }
        successor.set_inherited();
        Ok(())
    }

    /// Passes the remaining state of an ended range to its successors, and returns their IDs.
    fn pass_to_successors(&self, former: &Arc<Replica>) -> Result<Vec<RangeId>, EventualError> {
        if let Some(successors) = self.move_state.inherited_by(former.range) {
            return Ok(successors);
        }
        let ending = self.committed_state.ending(former.range);
        let has_all_parents = match ending {
            // Other replicas have applied the range's end, and this node's log soon will.
            Some(RangeEnd::Pending) => return Err(EventualError::Filling(former.range)),
            // A merged range is complete only once it has inherited from both parents.
            Some(RangeEnd::Merged(neighbour)) => self.move_state.was_inherited_filled(neighbour),
            Some(RangeEnd::Split) | None => true,
        };
        let log_continues = ending.is_some();
        let mut final_state = former.end()?;
        if is_planted(Bug::SuccessorsWithoutRows) {
            final_state.rows.clear();
        }
        if is_planted(Bug::SuccessorsWithoutHints) {
            final_state.hints.clear();
        }
        let successors = self.placements.successors(former.range).into_iter();
        let mut shares: BTreeMap<RangeId, InheritedState> = successors
            .map(|successor| (successor, InheritedState::default()))
            .collect();
        for (key, state) in final_state.rows {
            if let Some(successor) = self.placements.range_of(&key) {
                shares.entry(successor).or_default().rows.push((key, state));
            }
        }
        for (dot, hint) in final_state.hints {
            if let Some(successor) = self.placements.range_of(&hint.key) {
                shares.entry(successor).or_default().hints.push((dot, hint));
            }
        }
        let successors: Vec<RangeId> = shares.keys().copied().collect();
        let mut is_complete = true;
        for (range, mut share) in shares {
            let successor = self.get_or_open(range)?;
            let placement = self.placements.place(range);
            let is_primary =
                placement.is_some_and(|placement| placement.holders.is_primary(self.node));
            share.counter = final_state.counter;
            // If the successor's log does not continue from the parent's here, it may know less than the
            // clock claims until repair has filled this replica. A node that no longer holds the range marks
            // its replica as filled, so that it hands over its rows.
            let may_merge_clock = log_continues || is_primary && successor.is_filled();
            share.clock = may_merge_clock.then(|| final_state.clock.clone());
            let must_hand_off = !is_primary && !share.rows.is_empty();
            share.filled =
                final_state.filled && has_all_parents && (log_continues || must_hand_off);
            is_complete &= may_merge_clock || !is_primary;
            successor.inherit(share)?;
        }
        if is_complete {
            let (counter, is_filled) = (final_state.counter, final_state.filled && log_continues);
            self.move_state
                .record_inherited(former.range, successors.clone(), counter, is_filled);
        }
        Ok(successors)
    }

    /// Makes the range's leader learn the inherited dots, including those of writes that now belong to other
    /// ranges. Sessions contain these dots, and wait for a log that knows them.
    async fn sync_with_leader(&self, range: RangeId) -> Result<(), EventualError> {
        let placement = self.placements.place(range);
        // A successor that has also ended passes its state on in turn.
        if !placement.is_some_and(|placement| placement.holders.is_primary(self.node)) {
            return Ok(());
        }
        let successor = self.replica(range)?;
        let committed = self.committed_state.taken_in(range);
        if committed.is_some_and(|(committed, _)| successor.clock().dots().is_subset(&committed)) {
            return Ok(());
        }
        match self.committed_state.leader(range) {
            Some(leader) if leader == self.node => Ok(()),
            Some(leader) => Repairer::new(self)
                .repair_with(&successor, leader)
                .await
                .map(drop),
            None => Err(EventualError::NoRange(range)),
        }
    }

    /// Passes the state of an ended range to its successors, and removes it once they have it on disk.
    async fn retire_ended_replica(&self, former: &Arc<Replica>) {
        let range = former.range;
        if former.has_log() {
            let passed = {
                let _guard = self.opening.lock();
                self.pass_to_successors(former)
            };
            let successors = match passed {
                Ok(successors) => successors,
                Err(error) => {
                    tracing::debug!(%range, %error, "failed to pass state to successor ranges");
                    return;
                }
            };
            for successor in successors {
                let open_replica = self.replicas.read().get(&successor).cloned();
                let synced = open_replica.map(|successor| successor.sync_all());
                let sync_result = match synced {
                    Some(synced) => synced.wait().await,
                    None => Ok(()),
                };
                if let Err(error) = sync_result.and(self.sync_with_leader(successor).await) {
                    tracing::debug!(%range, %error, "failed to sync successor range");
                    return;
                }
            }
            if !self.move_state.was_inherited(range) {
                return;
            }
        }
        self.drop_replica(range).await;
    }
}
