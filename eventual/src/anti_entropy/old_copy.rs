//! The last handoff of a node whose disk is an old copy, such as a restored snapshot.
//!
//! Until it hears a healthy peer, such a node accepts writes like any member that is cut off, and keeps a hint for each.
//! Their dots may have been issued before, because the disk has also lost count of its incarnations. So the node
//! hands them off with the dots of new actors.
//!
//! Not here: how an old copy is detected, and when it is set aside (`quorate_raft`).

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use quorate_proto::internal::{
    HandOver, eventual_request::Request, eventual_response::Response, hand_over::Item,
};
use quorate_types::causal::{Actor, Delta};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId, probe, stable_hash};

use crate::anti_entropy::hinted_handoff::{BATCH_BYTES_MAX, BATCH_HINTS_MAX, HintedHandoff};
use crate::error::EventualError;
use crate::replica::Replica;
use crate::replica::log_entry::Step;
use crate::timing::SILENCE_TIMEOUT;

/// The actor that takes the place of `actor` in one range. `former_disks` tells two restores of one snapshot apart. All
/// old copies choose the same actor, so a write that two of them hold stays one write.
fn substitute(actor: Actor, range: RangeId, former_disks: u32) -> Actor {
    let parts = [actor.disk, actor.start.into(), range.0, former_disks.into()];
    Actor::for_link(stable_hash(&parts.map(u64::to_be_bytes).concat()))
}

impl HintedHandoff {
    /// Stores every hint on a majority of its key's primaries, and deletes it. `former_disks` returns how many disks the
    /// catalog records for a node before its current one. The replicas for which `is_kept` holds stay in use, with their
    /// hints.
    pub(crate) async fn hand_off_old_copy(
        &self,
        former_disks: &(dyn Fn(NodeId) -> u32 + Sync),
        is_kept: &(dyn Fn(RangeId, NodeId) -> bool + Sync),
    ) -> Result<(), EventualError> {
        let mut replicas = self.replicas.including_ended();
        replicas.retain(|replica| !is_kept(replica.range, self.host.node));
        for replica in replicas {
            // Healthy nodes send nothing to an old copy, so only old copies have issued the dots of new hints.
            let new_dots = replica.with_hints(|hints| hints.dots()).without(&replica.hints_at_open);
            let mut doubtful = BTreeSet::from_iter(new_dots.actors().map(|(actor, _)| actor));
            doubtful.insert(self.host.actor());
            let replace = |actor: Actor| {
                if doubtful.contains(&actor) && !is_planted(Bug::OldCopyKeepsDots) {
                    substitute(actor, replica.range, former_disks(NodeId(actor.disk)))
                } else {
                    actor
                }
            };
            while self.hand_off_batch(&replica, &replace).await? {}
        }
        Ok(())
    }

    /// Hands off the next hints of a replica. Returns whether there were any.
    async fn hand_off_batch(
        &self,
        replica: &Replica,
        replace: &(dyn Fn(Actor) -> Actor + Sync),
    ) -> Result<bool, EventualError> {
        let (mut dots, mut bytes) = (Vec::new(), 0);
        let mut batches = BTreeMap::<RangeId, Vec<Item>>::new();
        for dot in replica.with_hints(|hints| hints.first(BATCH_HINTS_MAX)) {
            if bytes >= BATCH_BYTES_MAX {
                break;
            }
            dots.push(dot);
            let Some(hint) = replica.hint(dot)? else { continue };
            bytes += hint.bytes();
            // The range may have been split since the snapshot, or its keyspace dropped.
            if let Some(range) = self.host.placements.range_of(&hint.key) {
                let delta = Delta::decode(&hint.delta)?.map_actors(replace).encode();
                batches.entry(range).or_default().push(Item { key: hint.key, delta });
            }
        }
        if dots.is_empty() {
            return Ok(false);
        }
        for (range, items) in batches {
            self.store_on_majority(
                range,
                HandOver { items, is_from_old_copy: true, has_more: false },
            )
            .await?;
        }
        probe!("hints: handed off by a restored node");
        replica.submit_step(&Step::DeleteHints { dots })?.wait().await?;
        Ok(true)
    }

    async fn store_on_majority(
        &self,
        range: RangeId,
        hints: HandOver,
    ) -> Result<(), EventualError> {
        let placement = self.host.placement(range)?;
        let primaries = placement.holders.primaries.iter().copied();
        let sends = primaries.filter(|node| *node != self.host.node).map(|node| {
            self.transport.request(node, range, Request::HandOver(hints.clone()), SILENCE_TIMEOUT)
        });
        let responses = join_all(Vec::from_iter(sends)).await.into_iter();
        let responded = responses.filter(|it| matches!(it, Ok(Response::Stored(_)))).count();
        let required = placement.majority();
        if responded < required {
            return Err(EventualError::TooFewResponses { range, required, responded });
        }
        Ok(())
    }
}
