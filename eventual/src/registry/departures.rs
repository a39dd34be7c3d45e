//! Replicas that leave this node, because their range has ended or moved away.
//!
//! Not here: when they may leave (`succession`, `anti_entropy::replica_moves`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_types::{RangeId, invariant};
use tracing_mutex::parkinglot::Mutex;

use crate::registry::Replicas;
use crate::replica::Replica;

/// What this incarnation remembers about such replicas.
#[derive(Default)]
pub(super) struct Departures {
    /// See [`Departures::is_dropping`].
    dropping: Mutex<BTreeSet<RangeId>>,
    /// For removed replicas, the last dot counter that this incarnation issued.
    counters: Mutex<BTreeMap<RangeId, u64>>,
    /// Ranges that have ended, with the successors that inherited their local state, and whether that was filled
    /// and they continue from its log.
    inherited_by: Mutex<BTreeMap<RangeId, (Vec<RangeId>, bool)>>,
}

impl Departures {
    /// Whether a range's stored data is being removed.
    pub(super) fn is_dropping(&self, range: RangeId) -> bool {
        self.dropping.lock().contains(&range)
    }

    /// The counter from which the next replica of a range continues.
    pub(super) fn counter(&self, range: RangeId) -> u64 {
        self.counters.lock().get(&range).copied().unwrap_or(0)
    }

    /// Records the last counter of a replica that issues no more dots.
    fn record_counter(&self, range: RangeId, counter: u64) {
        let earlier = self.counters.lock().insert(range, counter);
        invariant!(earlier <= Some(counter), "a dot is used once: a range's counter must not fall");
    }

    /// The ranges for which [`Departures::counter`] has a value.
    pub(super) fn counted_ranges(&self) -> Vec<RangeId> {
        self.counters.lock().keys().copied().collect()
    }

    /// The successors that inherited the local state of an ended range.
    pub(super) fn inherited_by(&self, range: RangeId) -> Option<Vec<RangeId>> {
        self.inherited_by.lock().get(&range).map(|(successors, _)| successors.clone())
    }

    /// Whether that state included every write that this node had acknowledged in the range.
    pub(super) fn was_inherited_filled(&self, range: RangeId) -> bool {
        self.inherited_by.lock().get(&range).is_some_and(|(_, is_filled)| *is_filled)
    }

    /// Records that `successors` inherited a range's state, and the last counter that this incarnation issued in
    /// it.
    pub(super) fn record_inherited(
        &self,
        range: RangeId,
        successors: Vec<RangeId>,
        counter: u64,
        is_filled: bool,
    ) {
        self.record_counter(range, counter);
        self.inherited_by.lock().insert(range, (successors, is_filled));
    }
}

impl Replicas {
    /// Whether successors have inherited the local state of an ended range.
    pub(crate) fn was_inherited(&self, range: RangeId) -> bool {
        self.departures.inherited_by.lock().contains_key(&range)
    }

    /// Removes the replica of a range that has moved away, unless it is in use or still has data to hand off.
    pub(crate) async fn drop_if_leftover(&self, range: RangeId) {
        if self.detach_if_leftover(range).is_some() {
            self.drop_data(range).await;
        }
    }

    fn detach_if_leftover(&self, range: RangeId) -> Option<()> {
        let _guard = self.opening.lock();
        let mut replicas = self.open.write();
        // Every user of a replica holds a clone of this `Arc`.
        let is_idle = |replica: &&Arc<Replica>| Arc::strong_count(replica) == 1;
        let replica = replicas.get(&range).filter(is_idle);
        let counter = replica.filter(|one| one.is_leftover())?.counter();
        self.departures.record_counter(range, counter);
        self.departures.dropping.lock().insert(range);
        replicas.remove(&range).map(drop)
    }

    /// Removes the replica of a range that no longer exists, and its data.
    pub(crate) async fn drop_replica(&self, range: RangeId) {
        self.departures.dropping.lock().insert(range);
        let removed = self.open.write().remove(&range);
        if let Some(replica) = removed {
            // No entry may follow the removal of its log group.
            replica.flush_appends();
        }
        self.drop_data(range).await;
    }

    /// Removes the data of a range that is marked as dropping. It may be reopened afterwards.
    async fn drop_data(&self, range: RangeId) {
        invariant!(
            self.departures.is_dropping(range) && !self.is_open(range),
            "record and clock change atomically: no replica is open while its data is removed"
        );
        let id = crate::replica::rows::store_id(range);
        self.host.log.remove_group(id, Box::new(|_| {}));
        if let Err(error) = self.host.engine.drop_range_in_background(id).await {
            tracing::error!(%range, %error, "failed to delete dropped range from the engine");
        }
        self.departures.dropping.lock().remove(&range);
    }
}
