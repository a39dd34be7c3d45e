//! Replica moves: when a new replica has every acknowledged write, and when a former one may be removed.
//!
//! A write is acknowledged by a majority of the range's primaries at that time. A new replica may therefore
//! serve only after it has compared all keys with enough of them to intersect every majority. A former
//! replica stays until all current primaries serve.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_types::{NodeId, RangeId};

use crate::anti_entropy::repair::{PeerState, Repairer};
use crate::error::EventualError;
use crate::node::{EventualNode, Inner};
use crate::replica::Replica;
use crate::replica::log_entry::Step;
use crate::seam::RangePlacement;

/// A node's in-memory state about ranges that arrive, leave or end.
#[derive(Default)]
pub(crate) struct Moved {
    /// See [`Moved::is_dropping`].
    dropping: Mutex<BTreeSet<RangeId>>,
    /// By range, the peers with which a filling replica has compared all keys.
    sources: Mutex<BTreeMap<RangeId, Sources>>,
    /// Ranges whose local data has been fully handed over to the current primaries.
    handed_over: Mutex<BTreeSet<RangeId>>,
    /// For removed replicas, the last dot counter that this incarnation issued.
    counters: Mutex<BTreeMap<RangeId, u64>>,
    /// Ranges that have ended, with the successors that inherited their local state.
    given: Mutex<BTreeMap<RangeId, Vec<RangeId>>>,
    /// The subset of `given` that was filled, and whose successors continue from their logs.
    given_filled: Mutex<BTreeSet<RangeId>>,
}

#[derive(Debug, Default)]
struct Sources {
    /// The other current and former primaries.
    others: BTreeSet<NodeId>,
    /// Those with which all keys were compared, and whether each was filled.
    compared: BTreeMap<NodeId, bool>,
}

impl Sources {
    /// Whether the compared peers together have every acknowledged write, in a range with `replicas`
    /// primaries. They must include all nodes in `leaving`, because such a node acknowledges writes until it
    /// learns that the range has moved.
    ///
    /// If other replicas were lost too, comparing with all remaining ones is enough, provided that one is
    /// filled.
    fn is_enough(&self, replicas: usize, leaving: &[NodeId]) -> bool {
        if !leaving.iter().all(|node| self.compared.contains_key(node)) {
            return false;
        }
        let filled = self.compared.values().filter(|filled| **filled).count();
        let majority = replicas / 2 + 1;
        let meets_each_majority = filled + majority > replicas;
        meets_each_majority || filled > 0 && self.compared.len() == self.others.len()
    }
}

impl Moved {
    /// Whether a range's stored data is being removed.
    pub(crate) fn is_dropping(&self, range: RangeId) -> bool {
        self.dropping.lock().contains(&range)
    }

    /// The counter from which the next replica of a range continues.
    pub(crate) fn counter(&self, range: RangeId) -> u64 {
        self.counters.lock().get(&range).copied().unwrap_or(0)
    }

    /// The ranges for which [`Moved::counter`] has a value.
    pub(crate) fn counted_ranges(&self) -> Vec<RangeId> {
        self.counters.lock().keys().copied().collect()
    }

    /// The successors that inherited the local state of an ended range.
    pub(crate) fn given(&self, range: RangeId) -> Option<Vec<RangeId>> {
        self.given.lock().get(&range).cloned()
    }

    /// Whether successors have inherited the local state of an ended range.
    pub(crate) fn was_given(&self, range: RangeId) -> bool {
        self.given.lock().contains_key(&range)
    }

    /// Whether that state included every write that this node had acknowledged in the range.
    pub(crate) fn was_given_filled(&self, range: RangeId) -> bool {
        self.given_filled.lock().contains(&range)
    }

    /// Records that `heirs` inherited a range's state, and the last counter that this incarnation issued in
    /// it.
    pub(crate) fn give(&self, range: RangeId, heirs: Vec<RangeId>, counter: u64, is_filled: bool) {
        if is_filled {
            self.given_filled.lock().insert(range);
        }
        self.counters.lock().insert(range, counter);
        self.given.lock().insert(range, heirs);
    }
}

impl EventualNode {
    /// Whether the current primaries of a range that moved away have all of this node's data.
    pub fn has_handed_over(&self, range: RangeId) -> bool {
        let inner = &self.inner;
        // Without a replica or an eventual store there is nothing to hand over.
        inner.place(range).is_err()
            || !self.has(range)
            || inner.moved.handed_over.lock().contains(&range)
    }
}

impl Inner {
    /// Returns the replica that stores writes of a range, whether this node is a primary, and whether its
    /// acknowledgement counts as a primary's.
    pub(crate) fn storing(
        &self,
        range: RangeId,
    ) -> Result<(Arc<Replica>, bool, bool), EventualError> {
        let place = self.place(range)?;
        let primary = place.holders.is_primary(self.node);
        let replica = self.replica(range)?;
        if !primary {
            self.check_hint_room(&replica)?;
        }
        let counts = self.counts(&place, &replica);
        Ok((replica, primary, counts))
    }

    /// Whether this node's acknowledgement counts as a primary's. While a former primary is leaving, a new
    /// one does not count until it is filled; by then the former one knows that it must not acknowledge.
    /// Otherwise two disjoint majorities could acknowledge writes.
    pub(crate) fn counts(&self, place: &RangePlacement, replica: &Replica) -> bool {
        let is_sure = place.leaving.is_empty() || replica.is_filled();
        place.holders.is_primary(self.node) && is_sure
    }

    /// Records that a new replica has compared all keys with a peer. Returns whether it is now filled.
    pub(crate) fn note_source(&self, range: RangeId, peer: PeerState) -> bool {
        let Ok(place) = self.place(range) else {
            return false;
        };
        if !place.holders.is_primary(self.node) {
            return false;
        }
        let others = place.holders.primaries.iter().chain(&place.leaving);
        let others: BTreeSet<NodeId> = others.copied().filter(|node| *node != self.node).collect();
        // A former primary acknowledges writes until it learns that it has left.
        let knows = !place.leaving.contains(&peer.node) || peer.has_left;
        let mut all = self.moved.sources.lock();
        let sources = all.entry(range).or_default();
        if sources.others != others {
            *sources = Sources {
                others,
                ..Sources::default()
            };
        }
        if knows && sources.others.contains(&peer.node) {
            sources.compared.insert(peer.node, peer.is_filled);
        }
        debug_assert!(
            sources
                .compared
                .keys()
                .all(|node| sources.others.contains(node)),
            "a new primary serves no reads: only the range's other replicas count towards filling it"
        );
        let is_complete = sources.is_enough(place.holders.primaries.len(), &place.leaving);
        if is_complete {
            all.remove(&range);
        }
        is_complete
    }

    /// Repair on a node that is not a primary of the range. An incoming replica starts to fill; a former
    /// primary hands over its data, once.
    pub(crate) async fn compare_as_other(&self, replica: &Arc<Replica>, place: &RangePlacement) {
        let range = replica.range;
        if place.comes == Some(self.node) {
            for node in &place.holders.primaries {
                Repairer::new(self).compare(replica, *node).await;
            }
            return;
        }
        let is_leaving = place.leaving.contains(&self.node);
        if !is_leaving {
            self.moved.handed_over.lock().remove(&range);
        }
        let is_done = self.moved.handed_over.lock().contains(&range);
        if (is_leaving && !is_done || replica.is_filled())
            && let Err(error) = self.leave(replica, place).await
        {
            tracing::debug!(%range, %error, "failed to hand off moved range");
        }
    }

    /// Hands a former primary's data to the current primaries, then clears its filled flag. It may hold the
    /// only copy of an acknowledged write.
    async fn leave(
        &self,
        replica: &Arc<Replica>,
        place: &RangePlacement,
    ) -> Result<(), EventualError> {
        let range = replica.range;
        for node in &place.holders.primaries {
            let repaired = Repairer::new(self).repair_with(replica, *node).await?;
            if place.leaving.contains(&self.node) && !repaired.peer_is_filled {
                return Err(EventualError::Filling(range));
            }
        }
        tracing::info!(%range, "handed off all data to the current primaries");
        replica.do_step(&Step::Left)?.wait().await?;
        self.moved.handed_over.lock().insert(range);
        Ok(())
    }

    /// Removes the replica of a range that has moved away, unless it is in use.
    pub(crate) async fn forget_if_left(&self, range: RangeId) {
        if self.take_if_left(range).is_some() {
            self.drop_data(range).await;
        }
    }

    fn take_if_left(&self, range: RangeId) -> Option<()> {
        let place = self.place(range).ok()?;
        let has_part = place.holders.is_primary(self.node)
            || place.comes == Some(self.node)
            || place.leaving.contains(&self.node);
        if has_part {
            return None;
        }
        let _none_opens = self.opening.lock();
        let mut replicas = self.replicas.write();
        // Every user of a replica holds a clone of this `Arc`.
        let is_idle = |replica: &&Arc<Replica>| Arc::strong_count(replica) == 1;
        let replica = replicas.get(&range).filter(is_idle);
        let counter = replica.filter(|one| one.is_left())?.counter();
        self.moved.counters.lock().insert(range, counter);
        self.moved.dropping.lock().insert(range);
        replicas.remove(&range).map(drop)
    }

    /// Removes the replica of a range that no longer exists, and its data.
    pub(crate) async fn drop_replica(&self, range: RangeId) {
        self.moved.dropping.lock().insert(range);
        self.replicas.write().remove(&range);
        self.drop_data(range).await;
    }

    /// Removes the data of a range that is marked as dropping. It may be reopened afterwards.
    async fn drop_data(&self, range: RangeId) {
        let id = crate::replica::rows::plane_id(range);
        self.log.remove_group(id, Box::new(|_| {}));
        if let Err(error) = self.engine.drop_range_apart(id).await {
            tracing::error!(%range, %error, "failed to delete dropped range from the engine");
        }
        self.moved.dropping.lock().remove(&range);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_replica_has_met_every_majority_before_it_answers() {
        let enough = |others: &[u64], compared: &[(u64, bool)], replicas| {
            let sources = Sources {
                others: others.iter().copied().map(NodeId).collect(),
                compared: compared
                    .iter()
                    .map(|(id, all)| (NodeId(*id), *all))
                    .collect(),
            };
            sources.is_enough(replicas, &[])
        };
        // A write that 2 and 3 have acknowledged is not at 1.
        assert!(!enough(&[1, 2], &[(1, true)], 3));
        assert!(enough(&[1, 2], &[(1, true), (2, true)], 3));
        // With the former primary available, one of the others may be down.
        assert!(enough(&[1, 2, 3], &[(1, true), (3, true)], 3));
        // An unfilled replica does not count, unless there is no other.
        assert!(!enough(&[1, 2, 3], &[(1, true), (2, false)], 3));
        assert!(enough(&[1, 2], &[(1, true), (2, false)], 3));
        assert!(!enough(&[1, 2], &[(1, false), (2, false)], 3));
        // A former primary that was not compared may still acknowledge writes.
        let met = BTreeMap::from([(NodeId(1), true), (NodeId(2), true)]);
        let sources = Sources {
            others: [1, 2, 3].map(NodeId).into(),
            compared: met,
        };
        assert!(sources.is_enough(3, &[]) && !sources.is_enough(3, &[NodeId(3)]));
        // A range with a single replica.
        assert!(enough(&[1], &[(1, true)], 1));
        assert!(!enough(&[], &[], 1));
    }
}
