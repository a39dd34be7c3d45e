//! Leader-side steps of a split that the catalog has started, from ending the range to the first entry of its
//! successors. [`quorate_cluster::splits`] describes the catalog's part.
//!
//! The current leader takes each step. A new leader recovers the progress from the catalog and the log.

use std::sync::Arc;

use quorate_cluster::catalog::{CatalogView, RangeView};
use quorate_cluster::replica_ids::node_of;
use quorate_cluster::splits::with_successor_started;
use quorate_proto::internal as wire;
use quorate_proto::internal::{End, command};
use quorate_types::NodeId;

use crate::group::Group;
use crate::node::rebalance::Rebalancer;

impl Rebalancer {
    /// Takes the next step for ranges that this node leads and that are about to end or have just started.
    pub(super) fn advance_splits(self: &Arc<Self>, view: &CatalogView) {
        for range in view.splitting() {
            let (Some(group), Some((_, known))) = (self.groups.get(*range), view.range(*range))
            else {
                continue;
            };
            group.wake_for_change();
            if !known.lineage.successors.is_empty() {
                group.flush_ahead();
            }
            if group.leader_term().is_none() || self.is_busy(&group) {
                continue;
            }
            if let Some(merge) = &known.lineage.merge {
                self.prepare_merge(&group, view, (known, merge));
            } else if !known.lineage.successors.is_empty() {
                self.end_range(&group, view, known);
            } else if !known.lineage.has_started
                && group.has_own_entry()
                // The eventual store must take over the parents' data before they are removed.
                && self.eventual.get().is_none_or(|it| it.has_inherited(*range))
                && !self.awaits_follower(&group)
            {
                let range = *range;
                let mark_started = move |base: &wire::Catalog| with_successor_started(base, range);
                self.update_catalog_in_background(&group, Box::new(mark_started));
            }
        }
    }

    /// Whether a healthy follower may still be applying the log of `successor`'s parent. If the catalog dropped
    /// the parent now, that follower would delete its data and need a snapshot. The successor serves meanwhile.
    fn awaits_follower(&self, successor: &Group) -> bool {
        let mut missing: Vec<NodeId> = successor.raft.voter_ids().map(node_of).collect();
        missing.retain(|node| *node != self.node && !successor.replication.has_responded(*node));
        let is_any_healthy = missing.iter().any(|node| self.peers.is_healthy(*node));
        !missing.is_empty() && successor.split_state.should_await_followers(is_any_healthy)
    }

    /// Proposes the range's end, once the other nodes expect it and the membership is stable.
    fn end_range(self: &Arc<Self>, group: &Arc<Group>, view: &CatalogView, range: &RangeView) {
        let peers = self.peers.ids();
        let knows = |epoch: u64, peer: NodeId| {
            let known = self.peers.state(peer).map_or(0, |peer| peer.catalog_epoch);
            known >= epoch || !self.peers.is_alive(peer)
        };
        let all_know = |epoch| peers.iter().all(|peer| knows(epoch, *peer));
        let (voters, _) = group.next_voters();
        let is_due = group.split_state.is_due(view.epoch(), all_know);
        let is_drained = self.eventual.get().is_none_or(|it| it.is_drained(range.id));
        if group.has_ended() || !is_due || !is_drained || !group.has_voters(&voters) {
            return;
        }
        let successors = range.lineage.successors.iter();
        let parents = successors.clone().find_map(|successor| view.merge_parents(*successor));
        let successors = successors.filter_map(|successor| view.range(*successor));
        let successors = successors.map(|(_, successor)| wire::Heir {
            range: successor.id.0,
            start: successor.interval.start.clone(),
            end: successor.interval.end.clone(),
        });
        let end = End {
            heirs: successors.collect(),
            members: parents.iter().flat_map(|_| voters.clone()).collect(),
            joined: parents.iter().flatten().map(|parent| parent.0).collect(),
        };
        self.spawn_step(group, |rebalancer, group| async move {
            let nodes = voters.iter().copied().map(node_of);
            let followers = nodes.filter(|node| *node != rebalancer.node);
            let followers: Vec<_> = followers.collect();
            group.await_flushed(&followers, |node| rebalancer.peers.is_alive(node)).await;
            group.propose_step(command::Operation::End(end), "end the range").await;
        });
    }
}
