//! Replica moves: when a new replica has every acknowledged write, and when a former one may be removed.
//!
//! A write is acknowledged by a majority of the range's primaries at that time. A new replica may therefore
//! serve only after it has compared all keys with enough of them to intersect every majority. A former
//! replica stays until all current primaries serve.
//!
//! A primary that is added, or that replaces a dead one, compares with all live primaries, after each has learned
//! of it, unless it makes their number even. The dead node hands off its data when it returns. If its replacement is
//! not filled by then, it takes the part of a leaving primary, except that the fill does not wait for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_types::{NodeId, RangeId, invariant, probe};
use tracing_mutex::parkinglot::Mutex;

use crate::anti_entropy::repair::{PeerState, Repairer};
use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::replica::log_entry::Step;
use crate::replica::{Phase, Replica};

/// A node's in-memory state about ranges that arrive or leave.
#[derive(Default)]
pub(super) struct MoveState {
    /// By range, the peers with which a filling replica has compared all keys.
    sources: Mutex<BTreeMap<RangeId, FillSources>>,
    /// Ranges whose local data has been fully handed over to the current primaries.
    handed_off: Mutex<BTreeSet<RangeId>>,
    /// Incoming replicas that have compared all keys with a primary.
    copied: Mutex<BTreeSet<RangeId>>,
}

#[derive(Debug, Default)]
struct FillSources {
    /// The range's generation, in which all comparisons began.
    generation: u32,
    /// The other current and leaving primaries.
    others: BTreeSet<NodeId>,
    /// Those with which all keys were compared, and whether each was filled.
    compared: BTreeMap<NodeId, bool>,
    /// Whether all keys were compared with the replaced primary, which was filled and knew that it had left.
    has_replaced: bool,
}

impl FillSources {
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
        let filled = self.compared.values().filter(|filled| **filled).count()
            + usize::from(self.has_replaced);
        let majority = replicas / 2 + 1;
        let intersects_every_majority = filled + majority > replicas;
        intersects_every_majority || filled > 0 && self.compared.len() == self.others.len()
    }
}

impl Repairer {
    /// Whether an incoming replica has compared all keys with a primary. Opens the replica, so that it does.
    pub(crate) fn has_copied(&self, range: RangeId) -> bool {
        self.replicas.get(range).is_ok() && self.move_state.copied.lock().contains(&range)
    }

    /// Whether the current primaries of a range that moved away have all of this node's data.
    pub(crate) fn has_handed_off(&self, range: RangeId) -> bool {
        if self.host.placement(range).is_err() {
            // The range has no eventual store.
            return true;
        }
        // Open even an unused replica: its handoff makes the new primary fill. Otherwise further moves could
        // leave the range without any filled replica.
        let has_no_replica = self.replicas.get(range).is_err() && !self.replicas.is_open(range);
        // The rows of ranges that split while this node was dead may still arrive, and then set the flag again.
        let is_absent =
            self.host.placement(range).is_ok_and(|it| it.change.absent.contains(&self.host.node));
        if is_absent && self.replicas.has_ended_replicas()
            || self.replicas.get(range).is_ok_and(|it| it.is_filled())
        {
            return false;
        }
        has_no_replica || self.move_state.handed_off.lock().contains(&range)
    }

    /// Records that a new replica has compared all keys with a peer. Returns whether it is now filled.
    pub(crate) fn record_fill_source(&self, range: RangeId, peer: PeerState) -> bool {
        let Ok(placement) = self.host.placement(range) else {
            return false;
        };
        if placement.incoming == Some(self.host.node) {
            self.move_state.copied.lock().insert(range);
        } else {
            self.move_state.copied.lock().remove(&range);
        }
        let change = &placement.change;
        if !placement.holders.is_primary(self.host.node) || peer.generation != change.generation {
            return false;
        }
        self.move_state.handed_off.lock().remove(&range);
        let others = placement.holders.primaries.iter().chain(&placement.leaving);
        let others: BTreeSet<NodeId> =
            others.copied().filter(|node| *node != self.host.node).collect();
        // A former primary acknowledges writes until it learns that it has left.
        let is_usable = !placement.is_predecessor(peer.node) || peer.has_left;
        let is_added = change.filling == Some(self.host.node);
        let mut all = self.move_state.sources.lock();
        let sources = all.entry(range).or_default();
        if sources.others != others || sources.generation != change.generation {
            *sources =
                FillSources { generation: change.generation, others, ..FillSources::default() };
        }
        if is_usable && is_added && change.replaced == Some(peer.node) && peer.is_filled {
            probe!("move: replacement compared with the returned primary");
            sources.has_replaced = true;
        }
        if is_usable && sources.others.contains(&peer.node) {
            sources.compared.insert(peer.node, peer.is_filled);
        }
        invariant!(
            sources.compared.keys().all(|node| sources.others.contains(node)),
            "a new primary serves no reads: only the range's other replicas count towards filling it"
        );
        // Release 2 could move all replicas of a `mixed` range without filling any. No other node has its writes.
        let has_all_sources = placement.has_log && sources.compared.len() == sources.others.len();
        let mut live = sources.others.iter().filter(|node| !change.dead.contains(node));
        // A majority of an even number contains a majority of the others, so it overlaps all earlier ones. It also
        // needs the new primary as soon as another one fails.
        let grows_to_even =
            change.is_growing && placement.holders.primaries.len().is_multiple_of(2);
        // The live primaries must stop counting a dead one, unless that one knows itself that it has left.
        let needs_all_live = is_added && !grows_to_even && !sources.has_replaced;
        if needs_all_live && !live.all(|node| sources.compared.contains_key(node)) {
            return false;
        }
        let replicas_before =
            placement.holders.primaries.len() - usize::from(is_added && change.is_growing);
        let is_complete = has_all_sources || sources.is_enough(replicas_before, &placement.leaving);
        invariant!(
            !is_complete
                || placement
                    .leaving
                    .iter()
                    .all(|node| *node == self.host.node || sources.compared.contains_key(node)),
            "a new primary serves no reads until it has compared with every leaving one"
        );
        if is_complete {
            all.remove(&range);
        }
        is_complete
    }

    /// Compares an unfilled replica with all its sources, because only its own comparisons count towards filling it.
    pub(super) async fn fill(&self, replica: &Arc<Replica>, placement: &RangePlacement) {
        let mut sources = self.other_primaries(replica.range, placement);
        if replica.phase(placement) != Phase::Incoming {
            // The only primary serves what it has, once an operator has given up the node that it replaces.
            if placement.change.filling == Some(self.host.node)
                && sources.is_empty()
                && placement.leaving.is_empty()
            {
                if let Err(error) = replica.submit_step(&Step::Filled) {
                    tracing::debug!(range = %replica.range, %error, "failed to mark the replica as filled");
                }
                return;
            }
            sources.extend(placement.predecessors().filter(|node| **node != self.host.node));
        } else if !placement.owes_handoff(self.host.node) {
            self.move_state.handed_off.lock().remove(&replica.range);
        }
        for node in sources {
            self.compare(replica, node, replica.permits(placement).serves).await;
        }
    }

    /// Hands off a former primary's data, unless that was done and it has not been filled again.
    pub(super) async fn hand_off_once(&self, replica: &Arc<Replica>, placement: &RangePlacement) {
        let range = replica.range;
        let is_done = self.move_state.handed_off.lock().contains(&range);
        if (!is_done || replica.phase(placement) == Phase::Leaving)
            && let Err(error) = self.hand_off(replica, placement).await
        {
            tracing::debug!(%range, %error, "failed to hand off moved range");
        }
    }

    /// Hands a former primary's data to the current primaries, then clears its filled flag. It may hold the
    /// only copy of an acknowledged write.
    async fn hand_off(
        &self,
        replica: &Arc<Replica>,
        placement: &RangePlacement,
    ) -> Result<(), EventualError> {
        let range = replica.range;
        // A dead primary can be replaced only after this handoff.
        let mut recipients = placement.holders.primaries.clone();
        recipients.retain(|node| !placement.change.dead.contains(node));
        if recipients.len() * 2 <= placement.holders.primaries.len() {
            return Err(EventualError::Peer("too many primaries are dead".to_owned()));
        }
        for node in &recipients {
            let repaired = self.repair_with(replica, *node).await?;
            let is_source = placement.leaving.contains(&self.host.node)
                || placement.change.replaced == Some(self.host.node)
                    && placement.change.filling == Some(*node)
                    && replica.phase(placement) == Phase::Leaving;
            if is_source && !repaired.peer_is_filled {
                return Err(EventualError::Filling(range));
            }
        }
        probe!("move: former primary handed off its rows");
        tracing::info!(%range, "handed off all data to the current primaries");
        replica.leave(placement)?.wait().await?;
        self.move_state.handed_off.lock().insert(range);
        Ok(())
    }

    /// Removes the replica of a range that has moved away, unless it is in use.
    pub(crate) async fn remove_if_moved_away(&self, range: RangeId) {
        if self.host.placement(range).is_ok_and(|placement| !placement.has_role(self.host.node)) {
            self.move_state.handed_off.lock().remove(&range);
            self.replicas.drop_if_leftover(range).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_replica_must_intersect_every_majority_before_serving() {
        let enough = |others: &[u64], compared: &[(u64, bool)], replicas| {
            let sources = FillSources {
                others: others.iter().copied().map(NodeId).collect(),
                compared: compared.iter().map(|(id, all)| (NodeId(*id), *all)).collect(),
                ..FillSources::default()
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
        let compared_peers = BTreeMap::from([(NodeId(1), true), (NodeId(2), true)]);
        let sources = FillSources {
            others: [1, 2, 3].map(NodeId).into(),
            compared: compared_peers,
            ..FillSources::default()
        };
        assert!(sources.is_enough(3, &[]) && !sources.is_enough(3, &[NodeId(3)]));
        // A range with a single replica.
        assert!(enough(&[1], &[(1, true)], 1));
        assert!(!enough(&[], &[], 1));
    }

    #[test]
    fn returned_primary_counts_as_one_source() {
        let others = [1, 2].map(NodeId).into();
        let mut sources = FillSources { others, has_replaced: true, ..FillSources::default() };
        // It lacks the writes that 1 and 2 have acknowledged.
        assert!(!sources.is_enough(3, &[]));
        sources.compared.insert(NodeId(1), true);
        assert!(sources.is_enough(3, &[]) && !sources.is_enough(5, &[]));
    }
}
