//! This node's replicas: opening them on first use, and inheriting state from ranges that have ended.
//!
//! A `mixed` range that is split or merged leaves unabsorbed overlay rows and hints. Each node passes them to
//! the successor ranges before those serve requests there, together with the clock and the replica's *filled*
//! flag (it has every write that it acknowledged). Writes keep their dots and the node continues its counter,
//! so no dot is issued twice.
//!
//! Not here: how a replica applies the inherited state (`replica`), and replica moves (`moved`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_types::RangeId;
use quorate_types::limits::RANGE_ANCESTORS_MAX;
use quorate_types::planted::{Bug, is_planted};
use tokio::task::AbortHandle;

use crate::anti_entropy::repair::Repairer;
use crate::error::EventualError;
use crate::node::Inner;
use crate::replica::rows::range_of_plane;
use crate::replica::{Opening, Replica, Share};
use crate::seam::{Ending, RangePlacement};

/// How often to check for ranges that have ended or moved away. Deliberately out of step with other periodic
/// tasks, because a replica cannot be removed while another task holds it.
const HAND_ON_INTERVAL: Duration = Duration::from_millis(190);

/// Starts the background task. It waits for peers and disks, so it is separate from the maintenance task that
/// frees memory.
pub(crate) fn start(inner: &Arc<Inner>) -> AbortHandle {
    let weak = Arc::downgrade(inner);
    let task = tokio::spawn(async move {
        loop {
            tokio::time::sleep(HAND_ON_INTERVAL).await;
            let Some(inner) = weak.upgrade() else { return };
            for replica in inner.every_replica() {
                let range = replica.range;
                if inner.is_former(range) {
                    inner.hand_on(&replica).await;
                } else {
                    drop(replica);
                    inner.forget_if_left(range).await;
                }
            }
        }
    });
    task.abort_handle()
}

impl Inner {
    /// Opens every replica that the WAL or the engine has data for.
    pub(crate) fn open_known(&self) -> Result<(), EventualError> {
        if self.peers.former_disks().is_none() {
            return Ok(());
        }
        let stored = self.engine.ranges()?.into_iter().map(|(id, _)| id);
        let mut ids: Vec<u64> = stored.chain(self.log.groups()).collect();
        ids.sort_unstable();
        ids.dedup();
        let _one_at_a_time = self.opening.lock();
        for range in ids.into_iter().filter_map(range_of_plane) {
            self.opened(range)?;
        }
        Ok(())
    }

    /// Where a range lives.
    pub(crate) fn place(&self, range: RangeId) -> Result<Arc<RangePlacement>, EventualError> {
        self.places
            .place(range)
            .ok_or(EventualError::NoRange(range))
    }

    /// This node's replica of a range, opened on first use.
    pub(crate) fn replica(&self, range: RangeId) -> Result<Arc<Replica>, EventualError> {
        if self.old_copy.load(Ordering::Relaxed) {
            return Err(EventualError::OldCopy);
        }
        if self.peers.former_disks().is_none() {
            return Err(EventualError::NotTakenIn);
        }
        if let Some(replica) = self.replicas.read().get(&range)
            && replica.is_whole()
        {
            return Ok(replica.clone());
        }
        let _one_at_a_time = self.opening.lock();
        let replica = self.opened(range)?;
        if !replica.is_whole() {
            self.complete(&replica)?;
        }
        Ok(replica)
    }

    /// Returns the replica of a range, opening it if necessary. The caller must hold `opening`.
    fn opened(&self, range: RangeId) -> Result<Arc<Replica>, EventualError> {
        if let Some(replica) = self.replicas.read().get(&range) {
            return Ok(replica.clone());
        }
        if self.moved.is_dropping(range) {
            return Err(EventualError::Filling(range));
        }
        let served = self.places.place(range);
        let is_whole = served.as_ref().is_some_and(|place| place.before.is_empty());
        let place = served.or_else(|| self.places.former(range));
        let is_founder = place
            .as_ref()
            .is_some_and(|place| place.founders.contains(&self.node));
        // If the catalog has forgotten the range, assume a log: only such ranges pass state to successors.
        let has_log = place
            .as_ref()
            .map_or_else(|| self.places.was_dropped(range), |place| place.has_log);
        let before = place.as_ref().map_or(&[][..], |place| &place.before);
        let opening = Opening {
            range,
            actor: self.actor(),
            is_founder,
            counter: self.last_counter(range, before),
            committed_state: has_log.then(|| self.committed_state.clone()),
        };
        let replica = Arc::new(Replica::open(opening, &self.log, &self.engine)?);
        // An earlier incarnation may have promised to share the counter, so assume that it did.
        if let Some(merge) = place.as_ref().and_then(|place| place.merge.as_ref()) {
            self.count_with(&replica, merge.with);
        }
        if is_whole {
            replica.set_whole();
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
            let held = self.replicas.read().get(range).map(|held| held.counter());
            held.unwrap_or(0).max(self.moved.counter(*range))
        };
        let known = ancestors.iter().chain([&range]).map(counter_of).max();
        let known = known.unwrap_or(0);
        if known > 0 || ancestors.len() < RANGE_ANCESTORS_MAX {
            return known;
        }
        let mut ranges = self.moved.counted_ranges();
        ranges.extend(self.replicas.read().keys());
        let ended = ranges.iter().filter(|one| self.places.was_dropped(**one));
        ended.map(counter_of).max().unwrap_or(0)
    }

    /// All replicas, including those of ranges that have ended.
    pub(crate) fn every_replica(&self) -> Vec<Arc<Replica>> {
        self.replicas.read().values().cloned().collect()
    }

    /// The replicas that have inherited their ancestors' state and have not ended on this node.
    pub(crate) fn all_replicas(&self) -> Vec<Arc<Replica>> {
        let mut replicas = self.every_replica();
        replicas.retain(|replica| replica.is_whole() && !replica.is_over());
        replicas
    }

    /// Completes the inheritance of replicas that were opened before their ranges began to serve.
    pub(crate) fn complete_all(&self) {
        let replicas = self.every_replica().into_iter();
        let waiting = replicas.filter(|replica| !replica.is_whole() && !replica.is_over());
        let opened = waiting
            .map(|replica| replica.range)
            .chain(self.places.begun());
        for range in opened.filter(|range| self.places.place(*range).is_some()) {
            if let Err(error) = self.replica(range) {
                tracing::debug!(%range, %error, "range is not ready on this node yet");
            }
        }
    }

    /// Whether a range has ended or was dropped.
    pub(crate) fn is_former(&self, range: RangeId) -> bool {
        // Most ranges are being served, which is the cheap check.
        self.places.place(range).is_none()
            && (self.places.was_dropped(range) || !self.places.heirs(range).is_empty())
    }

    /// Whether this node still has a replica of any range that has ended.
    pub(crate) fn has_former(&self) -> bool {
        let ranges: Vec<RangeId> = self.replicas.read().keys().copied().collect();
        ranges.into_iter().any(|range| self.is_former(range))
    }

    /// Makes a replica inherit this node's state of its ancestor ranges.
    fn complete(&self, heir: &Arc<Replica>) -> Result<(), EventualError> {
        let Some(place) = self.places.place(heir.range) else {
            // The range is waiting for another one to end, and must not serve requests yet.
            return Ok(());
        };
        for range in &place.before {
            let held = self.replicas.read().get(range).cloned();
            let former = match held {
                Some(former) => former,
                // Nothing was written to it on this node, but its filled flag must still be passed on.
                None if self.committed_state.ending(*range).is_some()
                    && !self.moved.was_given(*range) =>
                {
                    self.opened(*range)?
                }
                None => continue,
            };
            self.give_to_heirs(&former)?;
        }
        heir.set_whole();
        Ok(())
    }

    /// Passes the remaining state of an ended range to its successors, and returns their IDs.
    fn give_to_heirs(&self, former: &Arc<Replica>) -> Result<Vec<RangeId>, EventualError> {
        if let Some(heirs) = self.moved.given(former.range) {
            return Ok(heirs);
        }
        let ending = self.committed_state.ending(former.range);
        let has_others = match ending {
            // Other replicas have applied the range's end, and this node's log soon will.
            Some(Ending::Ahead) => return Err(EventualError::Filling(former.range)),
            // A merged range is complete only once it has inherited from both parents.
            Some(Ending::Joined(neighbour)) => self.moved.was_given_filled(neighbour),
            Some(Ending::Split) | None => true,
        };
        let goes_on = ending.is_some();
        let mut estate = former.end()?;
        if is_planted(Bug::HeirsWithoutRows) {
            estate.rows.clear();
        }
        if is_planted(Bug::HeirsWithoutHints) {
            estate.hints.clear();
        }
        let heirs = self.places.heirs(former.range).into_iter();
        let mut shares: BTreeMap<RangeId, Share> =
            heirs.map(|heir| (heir, Share::default())).collect();
        for (key, state) in estate.rows {
            if let Some(heir) = self.places.range_of(&key) {
                shares.entry(heir).or_default().rows.push((key, state));
            }
        }
        for (dot, hint) in estate.hints {
            if let Some(heir) = self.places.range_of(&hint.key) {
                shares.entry(heir).or_default().hints.push((dot, hint));
            }
        }
        let heirs: Vec<RangeId> = shares.keys().copied().collect();
        let mut is_all = true;
        for (range, mut share) in shares {
            let heir = self.opened(range)?;
            let place = self.places.place(range);
            let holds = place.is_some_and(|place| place.holders.is_primary(self.node));
            share.counter = estate.counter;
            // If the successor's log does not continue from the parent's here, it may know less than the
            // clock claims until repair has filled this replica. A node that no longer holds the range marks
            // its replica as filled, so that it hands over its rows.
            let knows = goes_on || holds && heir.is_filled();
            share.clock = knows.then(|| estate.clock.clone());
            let hands_over = !holds && !share.rows.is_empty();
            share.filled = estate.filled && has_others && (goes_on || hands_over);
            is_all &= knows || !holds;
            heir.inherit(share)?;
        }
        if is_all {
            let (counter, is_filled) = (estate.counter, estate.filled && goes_on);
            self.moved
                .give(former.range, heirs.clone(), counter, is_filled);
        }
        Ok(heirs)
    }

    /// Makes the range's leader learn the inherited dots, including those of writes that now belong to other
    /// ranges. Sessions contain these dots, and wait for a log that knows them.
    async fn tell_leader(&self, range: RangeId) -> Result<(), EventualError> {
        let place = self.places.place(range);
        // A successor that has also ended passes its state on in turn.
        if !place.is_some_and(|place| place.holders.is_primary(self.node)) {
            return Ok(());
        }
        let heir = self.replica(range)?;
        let committed = self.committed_state.taken_in(range);
        if committed.is_some_and(|(committed, _)| heir.clock().dots().is_within(&committed)) {
            return Ok(());
        }
        match self.committed_state.leader(range) {
            Some(leader) if leader == self.node => Ok(()),
            Some(leader) => Repairer::new(self)
                .repair_with(&heir, leader)
                .await
                .map(drop),
            None => Err(EventualError::NoRange(range)),
        }
    }

    /// Passes the state of an ended range to its successors, and removes it once they have it on disk.
    async fn hand_on(&self, former: &Arc<Replica>) {
        let range = former.range;
        if former.has_log() {
            let given = {
                let _one_at_a_time = self.opening.lock();
                self.give_to_heirs(former)
            };
            let heirs = match given {
                Ok(heirs) => heirs,
                Err(error) => {
                    tracing::debug!(%range, %error, "failed to pass state to successor ranges");
                    return;
                }
            };
            for heir in heirs {
                let held = self.replicas.read().get(&heir).cloned();
                let synced = held.map(|heir| heir.all_synced());
                let told = match synced {
                    Some(synced) => synced.wait().await,
                    None => Ok(()),
                };
                if let Err(error) = told.and(self.tell_leader(heir).await) {
                    tracing::debug!(%range, %error, "failed to sync successor range");
                    return;
                }
            }
            if !self.moved.was_given(range) {
                return;
            }
        }
        self.drop_replica(range).await;
    }
}
