//! Disk space in placement: a replica moves only to a node where it fits, and full nodes give up replicas.

use std::collections::BTreeMap;

use quorate_types::{NodeId, RangeId};

use super::{Placement, PlannedMove, all_ranges, can_rebalance};

/// The disk space that nodes have, and that new replicas need.
#[derive(Clone, Debug, Default)]
pub struct Space {
    /// The space that each node has for new replicas. A node without an entry has enough.
    pub spare_bytes: BTreeMap<NodeId, u64>,
    /// The space that a new replica of each range needs.
    pub range_bytes: BTreeMap<RangeId, u64>,
    /// The same for a range that has not been measured.
    pub unknown_range_bytes: u64,
    /// The nodes that have been rejecting writes for lack of space.
    pub full_nodes: Vec<NodeId>,
}

impl Space {
    /// Every replica fits on every node.
    pub const UNLIMITED: Space = Space {
        spare_bytes: BTreeMap::new(),
        range_bytes: BTreeMap::new(),
        unknown_range_bytes: 0,
        full_nodes: Vec::new(),
    };

    pub(super) fn needed_bytes(&self, range: RangeId) -> u64 {
        let unknown = if range == RangeId::META { 0 } else { self.unknown_range_bytes };
        self.range_bytes.get(&range).copied().unwrap_or(unknown)
    }
}

impl Placement<'_> {
    /// Whether a node has space for a replica of a range, in addition to those that are moving to it.
    pub(super) fn fits(&self, range: RangeId, node: NodeId) -> bool {
        let (space, incoming) = (&self.costs.space, self.incoming_bytes.get(&node).unwrap_or(&0));
        space
            .spare_bytes
            .get(&node)
            .is_none_or(|spare| incoming + space.needed_bytes(range) < *spare)
    }

    /// Moves one replica at a time off each full node, the largest first. This may worsen a range's spread: it could
    /// not be written otherwise.
    pub(super) fn moves_for_space(
        mut self,
        is_alive: &impl Fn(NodeId) -> bool,
    ) -> Vec<PlannedMove> {
        let (view, space) = (self.view, &self.costs.space);
        let mut planned: Vec<PlannedMove> = Vec::new();
        for &from in &space.full_nodes {
            let mut ranges = all_ranges(view);
            if ranges.iter().any(|range| view.moves(*range).leaving.contains(&from.0))
                || self.moves.contains_key(&from)
            {
                continue;
            }
            ranges.retain(|range| {
                *range != RangeId::META
                    && view.replicas(*range).contains(&from)
                    && can_rebalance(view, *range, is_alive)
                    && planned.iter().all(|other| other.range != *range)
            });
            ranges.sort_by_key(|range| space.needed_bytes(*range));
            let is_eligible = |node| is_alive(node) && self.can_start_move(node);
            let next_move = ranges.into_iter().rev().find_map(|range| {
                Some(PlannedMove { range, from, to: self.target(range, from, is_eligible)? })
            });
            if let Some(next_move) = next_move {
                self.record_move(next_move);
                planned.push(next_move);
            }
        }
        planned
    }
}
