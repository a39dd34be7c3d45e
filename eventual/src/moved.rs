//! Ranges that come to this node, and that leave it: when a new replica has all that was
//! acknowledged, and when a former one may go.
//!
//! A write is acknowledged by a majority of those who held the range then. So a new replica may
//! answer only after it has compared all keys with so many of them that every majority has one among
//! those. And a former one stays until all who hold the range now do answer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_types::{NodeId, RangeId};

use crate::error::EventualError;
use crate::log_entry::Step;
use crate::node::{EventualNode, Inner};
use crate::repair::PeerState;
use crate::replica::Replica;
use crate::seam::RangePlacement;

/// What a node remembers of ranges that come and go, until it stops.
#[derive(Default)]
pub(crate) struct Moved {
    /// See [`Moved::is_dropping`].
    dropping: Mutex<BTreeSet<RangeId>>,
    /// By range, whom a replica that is being filled has compared all keys with.
    sources: Mutex<BTreeMap<RangeId, Sources>>,
    /// Ranges of which others have all that this node knew.
    handed_over: Mutex<BTreeSet<RangeId>>,
    /// Of replicas that went: the last count that this start gave out as a dot.
    counters: Mutex<BTreeMap<RangeId, u64>>,
    /// Ranges that have ended, with those that have taken over what was here of them.
    given: Mutex<BTreeMap<RangeId, Vec<RangeId>>>,
    /// Those of them that knew all that they had acknowledged, and whose heirs go on from their logs.
    given_filled: Mutex<BTreeSet<RangeId>>,
}

#[derive(Debug, Default)]
struct Sources {
    /// The other holders, and former ones.
    others: BTreeSet<NodeId>,
    /// Those of them with whom all keys were compared, and whether they had all.
    compared: BTreeMap<NodeId, bool>,
}

impl Sources {
    /// Whether a replica that has compared all keys with these has all that was acknowledged, in a range
    /// of so many replicas. Those that `leaving` names must be among them: as long as one does not know
    /// that the range has moved, it acknowledges writes.
    ///
    /// Where others were lost too, those that answer are all that there is.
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
    /// Whether what was stored of a range is being removed.
    pub(crate) fn is_dropping(&self, range: RangeId) -> bool {
        self.dropping.lock().contains(&range)
    }

    /// Where the next replica of a range goes on counting.
    pub(crate) fn counter(&self, range: RangeId) -> u64 {
        self.counters.lock().get(&range).copied().unwrap_or(0)
    }

    /// The ranges for which [`Moved::counter`] has a value.
    pub(crate) fn counted_ranges(&self) -> Vec<RangeId> {
        self.counters.lock().keys().copied().collect()
    }

    /// Who has taken over what was here of a range that has ended.
    pub(crate) fn given(&self, range: RangeId) -> Option<Vec<RangeId>> {
        self.given.lock().get(&range).cloned()
    }

    /// Whether others have taken that over.
    pub(crate) fn was_given(&self, range: RangeId) -> bool {
        self.given.lock().contains_key(&range)
    }

    /// Whether that was all that this node had acknowledged there.
    pub(crate) fn was_given_filled(&self, range: RangeId) -> bool {
        self.given_filled.lock().contains(&range)
    }

    /// Takes note that they have, and of the last count that this start gave out there as a dot.
    pub(crate) fn give(&self, range: RangeId, heirs: Vec<RangeId>, counter: u64, is_filled: bool) {
        if is_filled {
            self.given_filled.lock().insert(range);
        }
        self.counters.lock().insert(range, counter);
        self.given.lock().insert(range, heirs);
    }
}

impl EventualNode {
    /// Whether those who hold a range that has moved away from here have all that this node knew.
    pub fn has_handed_over(&self, range: RangeId) -> bool {
        let inner = &self.inner;
        // Without a replica, or an eventual store, it knew nothing.
        inner.place(range).is_err()
            || !self.has(range)
            || inner.moved.handed_over.lock().contains(&range)
    }
}

impl Inner {
    /// Where this node stores writes of a range, whether it holds it, and whether its word counts as a
    /// holder's.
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

    /// Whether this node's word counts as that of one that holds a range. While a former holder leaves,
    /// a new one's does not until it has all: by then the former one knows that it must not answer.
    /// Else two majorities could acknowledge that do not meet.
    pub(crate) fn counts(&self, place: &RangePlacement, replica: &Replica) -> bool {
        let is_sure = place.leaving.is_empty() || replica.is_filled();
        place.holders.is_primary(self.node) && is_sure
    }

    /// Takes note that a new replica has compared all keys with a peer. Returns whether it has all now.
    pub(crate) fn note_source(&self, range: RangeId, peer: PeerState) -> bool {
        let Ok(place) = self.place(range) else {
            return false;
        };
        if !place.holders.is_primary(self.node) {
            return false;
        }
        let others = place.holders.primaries.iter().chain(&place.leaving);
        let others: BTreeSet<NodeId> = others.copied().filter(|node| *node != self.node).collect();
        // Until a former holder knows that it is one, it acknowledges writes.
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
        let is_complete = sources.is_enough(place.holders.primaries.len(), &place.leaving);
        if is_complete {
            all.remove(&range);
        }
        is_complete
    }

    /// What a node does about a range that it does not hold: as one to which it comes, it begins to
    /// fill its replica; as a former holder it hands over what it knows, once.
    pub(crate) async fn compare_as_other(&self, replica: &Arc<Replica>, place: &RangePlacement) {
        let range = replica.range;
        if place.comes == Some(self.node) {
            for node in &place.holders.primaries {
                self.compare(replica, *node).await;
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
            tracing::debug!(%range, %error, "this node cannot leave yet");
        }
    }

    /// A node that holds a range no more gives those who do what it holds, and forgets that it
    /// knew all: acknowledgements may rest on it alone.
    async fn leave(
        &self,
        replica: &Arc<Replica>,
        place: &RangePlacement,
    ) -> Result<(), EventualError> {
        let range = replica.range;
        for node in &place.holders.primaries {
            let repaired = self.repair_with(replica, *node).await?;
            if place.leaving.contains(&self.node) && !repaired.peer_is_filled {
                return Err(EventualError::Filling(range));
            }
        }
        tracing::info!(%range, "all that was held here is with its holders");
        replica.do_step(&Step::Left)?.wait().await?;
        self.moved.handed_over.lock().insert(range);
        Ok(())
    }

    /// Gives back the room of a range that has moved away, if nobody uses it now.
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
        // Whoever uses one has taken it from here.
        let is_idle = |replica: &&Arc<Replica>| Arc::strong_count(replica) == 1;
        let replica = replicas.get(&range).filter(is_idle);
        let counter = replica.filter(|one| one.is_left())?.counter();
        self.moved.counters.lock().insert(range, counter);
        self.moved.dropping.lock().insert(range);
        replicas.remove(&range).map(drop)
    }

    /// The keyspace is gone, and what is left of it here.
    pub(crate) async fn drop_replica(&self, range: RangeId) {
        self.moved.dropping.lock().insert(range);
        self.replicas.write().remove(&range);
        self.drop_data(range).await;
    }

    /// Removes a range that is noted as being dropped; afterwards it may be opened anew.
    async fn drop_data(&self, range: RangeId) {
        let id = crate::rows::plane_id(range);
        self.log.remove_group(id, Box::new(|_| {}));
        if let Err(error) = self.engine.drop_range_apart(id).await {
            tracing::error!(%range, %error, "a dropped range stays in the engine");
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
        // With the former holder one of the others may be away.
        assert!(enough(&[1, 2, 3], &[(1, true), (3, true)], 3));
        // One that is new itself speaks for nobody, unless there is no other.
        assert!(!enough(&[1, 2, 3], &[(1, true), (2, false)], 3));
        assert!(enough(&[1, 2], &[(1, true), (2, false)], 3));
        assert!(!enough(&[1, 2], &[(1, false), (2, false)], 3));
        // A former holder that was not met may still acknowledge writes.
        let met = BTreeMap::from([(NodeId(1), true), (NodeId(2), true)]);
        let sources = Sources {
            others: [1, 2, 3].map(NodeId).into(),
            compared: met,
        };
        assert!(sources.is_enough(3, &[]) && !sources.is_enough(3, &[NodeId(3)]));
        // The only replica there was.
        assert!(enough(&[1], &[(1, true)], 1));
        assert!(!enough(&[], &[], 1));
    }
}
