//! Plans the moves that give each range its wanted number of live replicas.

use std::cmp::Reverse;

use quorate_types::{NodeId, RangeId};

use super::{Placement, PlannedMove, all_ranges, can_rebalance, is_busy};
use crate::catalog::CatalogView;
use crate::catalog::dead_nodes::{is_lost, may_skip_fill};
use crate::catalog::meta_voters::VOTERS_FEW;
use crate::catalog::moves::{NO_NODE, is_pending};

impl CatalogView {
    /// Whether a draining node's replica can be removed instead of moved.
    pub fn can_remove_replica(&self, range: RangeId, node: NodeId) -> bool {
        self.has_surplus(range) || range == RangeId::META && self.can_remove_meta_voter(node)
    }

    fn has_surplus(&self, range: RangeId) -> bool {
        self.replicas(range).len() > self.wanted_replicas(range)
    }
}

impl Placement<'_> {
    /// The meta range goes first, because every other repair depends on it. Then come the ranges that the
    /// next failure would stop.
    pub(super) fn moves_for_repair(
        mut self,
        is_alive: &impl Fn(NodeId) -> bool,
    ) -> Vec<PlannedMove> {
        let view = self.view;
        let live =
            |range: RangeId| view.replicas(range).iter().filter(|it| !view.is_dead(**it)).count();
        let mut ranges = all_ranges(view);
        ranges.retain(|range| {
            view.has_surplus(*range) || live(*range) < view.wanted_replicas(*range)
        });
        ranges.sort_by_key(|range| (*range != RangeId::META, live(*range) != 2, live(*range)));
        let mut planned = Vec::new();
        for range in ranges {
            let mut dead = view.replicas(range).iter().filter(|it| view.is_dead(**it));
            let rebuild = dead.find_map(|from| self.rebuild(range, *from, is_alive));
            if let Some(next_move) = rebuild.or_else(|| self.resize(range, is_alive)) {
                self.record_move(next_move);
                planned.push(next_move);
            }
        }
        planned
    }

    /// Replaces or removes the replica on a dead node.
    fn rebuild(
        &self,
        range: RangeId,
        from: NodeId,
        is_alive: &impl Fn(NodeId) -> bool,
    ) -> Option<PlannedMove> {
        let view = self.view;
        let (holders, moves) = (view.replicas(range), view.moves(range));
        let has_majority = holders.iter().filter(|it| is_alive(**it)).count() * 2 > holders.len();
        let skips_fill = is_pending(moves)
            && may_skip_fill(view.wire(), moves, from)
            && !view.splitting().contains(&range);
        let is_requested = is_lost(view.wire(), from) || view.replacement_of(from).is_some();
        let is_paused = view.are_rebuilds_paused() && !is_requested;
        if is_paused || !has_majority || is_busy(view, range) && !skips_fill {
            return None;
        }
        let is_draining = view.node(from).is_some_and(|node| node.draining);
        // A dead voter that no node can replace only makes the majority larger.
        let may_shrink = is_draining || holders.len() > VOTERS_FEW;
        let to = if view.has_surplus(range) || may_shrink && view.can_remove_replica(range, from) {
            self.can_start_move(from).then_some(NO_NODE)?
        } else {
            self.best_target(range, from, is_alive)?
        };
        Some(PlannedMove { range, from, to })
    }

    /// Adds or removes one replica of a range whose replicas are all alive.
    fn resize(&self, range: RangeId, is_alive: &impl Fn(NodeId) -> bool) -> Option<PlannedMove> {
        let view = self.view;
        let (holders, wanted) = (view.replicas(range), view.wanted_replicas(range));
        if holders.len() == wanted || !can_rebalance(view, range, is_alive) {
            return None;
        }
        if holders.len() > wanted {
            let nodes = holders.iter().filter_map(|node| view.node(*node));
            let from = nodes
                .min_by_key(|node| {
                    let crowding = view.crowding(range, Some((node.id, NO_NODE)));
                    (!node.draining, crowding, Reverse((self.weighted_load(node), node.id)))
                })?
                .id;
            return self.can_start_move(from).then_some(PlannedMove { range, from, to: NO_NODE });
        }
        // An even number tolerates no more failures than the odd one below it, so do not get stuck there.
        let needed = (wanted - holders.len()).min(1 + holders.len() % 2);
        let spares = self.candidates(range, NO_NODE).filter(|it| is_alive(it.id)).count();
        let to = self.best_target(range, NO_NODE, is_alive).filter(|_| spares >= needed)?;
        Some(PlannedMove { range, from: NO_NODE, to })
    }

    /// The operator's replacement for `from`, or else the best live target. `None` while that node is busy:
    /// another one could be in a worse zone.
    fn best_target(
        &self,
        range: RangeId,
        from: NodeId,
        is_alive: &impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let replacement = self.view.replacement_of(from);
        let chosen = self.target(range, from, |node| Some(node) == replacement && is_alive(node));
        chosen
            .or_else(|| self.target(range, from, is_alive))
            .filter(|node| self.can_start_move(*node))
    }
}
