//! Nodes that have been unreachable for so long that their replicas are rebuilt elsewhere.
//!
//! A rebuild is a [move](super::moves) whose handoff is postponed: the dead node becomes *absent* from the
//! range, and hands off its eventual writes if it returns. A handoff also proves that the node no longer
//! counts towards quorums. Here the range's *generation* does that, as a fencing token: see
//! [`CatalogView::accepts_generation`]. No I/O.

use quorate_proto::internal as wire;
use quorate_proto::internal::RangeMoves;
use quorate_types::{Mode, NodeId, RangeId, Ring, probe};

use crate::catalog::moves::{NO_NODE, keyspace_mode, start_generation, with_draining};
use crate::catalog::placement::{check_drainable, ranges_on_node};
use crate::catalog::{CatalogError, CatalogView, next_epoch};

/// The value of a dead node's setting if an operator has given up its data.
const LOST: &str = "lost";

/// Setting: present while an operator has paused rebuilds.
const SETTING_PAUSED: &str = "rebuilds-paused";

/// Setting: present while `node` is dead.
fn setting(node: NodeId) -> String {
    format!("dead/{node}")
}

pub(crate) fn dead_nodes_in(catalog: &wire::Catalog) -> Vec<NodeId> {
    let nodes = catalog.nodes.iter().map(|node| NodeId(node.id));
    nodes.filter(|node| catalog.settings.contains_key(&setting(*node))).collect()
}

/// Whether an operator has given up a dead node's data.
pub fn is_lost(catalog: &wire::Catalog, node: NodeId) -> bool {
    catalog.settings.get(&setting(node)).is_some_and(|it| it == LOST)
}

impl CatalogView {
    /// The nodes that have been declared dead, and have neither returned nor been removed.
    pub fn dead_nodes(&self) -> &[NodeId] {
        &self.dead_nodes
    }

    /// Whether a node is one of the [`CatalogView::dead_nodes`].
    pub fn is_dead(&self, node: NodeId) -> bool {
        self.dead_nodes.contains(&node)
    }

    /// Whether an operator has paused rebuilds. Only the nodes that an operator removes or replaces are then rebuilt.
    pub fn are_rebuilds_paused(&self) -> bool {
        self.wire().settings.contains_key(SETTING_PAUSED)
    }

    /// The ranges whose handoff a node has to perform when it returns.
    pub fn postponed_handoffs(&self, node: NodeId) -> impl Iterator<Item = RangeId> {
        let ranges = self.keyspaces().iter().flat_map(|it| &it.ranges);
        ranges.filter(move |it| it.moves.absent.contains(&node.0)).map(|it| it.id)
    }

    /// The number of a dead node's replicas that have no filled replacement yet.
    pub fn ranges_to_rebuild(&self, node: NodeId) -> usize {
        let filling =
            self.postponed_handoffs(node).filter(|it| self.moves(*it).filling != NO_NODE.0);
        ranges_on_node(self, node).len() + filling.count()
    }

    /// Whether a replica may serve a coordinator that knows the range's primaries as of `generation`.
    ///
    /// The previous generation is accepted, so that requests succeed while a change spreads. Its majorities
    /// overlap the current ones unless they count an absent node. A live primary stops counting that node
    /// before the replacement is filled, but nothing waits for other coordinators.
    pub fn accepts_generation(&self, range: RangeId, sender: NodeId, generation: u32) -> bool {
        let moves = self.moves(range);
        match moves.generation.saturating_sub(generation) {
            0 => true,
            1 => {
                let is_live =
                    self.node(sender).is_some_and(|it| !it.removed) && !self.is_dead(sender);
                is_live && (moves.absent.is_empty() || self.replica_role(range, sender).is_some())
            }
            _ => false,
        }
    }

    /// The ring that places new ranges. It has only as many nodes that are dead or `down` as the others lack.
    pub(crate) fn ring_for_new_ranges(&self, replication: u8, down: &[NodeId]) -> Ring {
        let mut nodes = Vec::from_iter(self.staying_nodes().map(|node| node.id));
        let rank = |node: &NodeId| (self.is_dead(*node), down.contains(node));
        nodes.sort_by_key(rank);
        let running = nodes.partition_point(|node| rank(node) == (false, false));
        nodes.truncate(running.max(replication.into()));
        self.filtered_ring(|node| nodes.contains(&node.id))
    }
}

/// The next catalog, in which a node is dead, or alive again.
pub fn with_dead(base: &wire::Catalog, node: NodeId, is_dead: bool) -> wire::Catalog {
    let mut next = next_epoch(base);
    if is_dead {
        probe!("cluster: node declared dead");
        next.settings.entry(setting(node)).or_default();
        postpone_handoffs(&mut next);
    } else {
        probe!("cluster: dead node returned");
        next.settings.remove(&setting(node));
    }
    next
}

/// The next catalog, in which rebuilds are paused or resumed.
pub fn with_rebuilds_paused(base: &wire::Catalog, is_paused: bool) -> wire::Catalog {
    let mut next = next_epoch(base);
    if is_paused {
        next.settings.insert(SETTING_PAUSED.to_owned(), String::new());
    } else {
        next.settings.remove(SETTING_PAUSED);
    }
    next
}

/// The next catalog, in which a node is dead and draining, and no range waits for its data.
///
/// # Errors
/// [`CatalogError::Refused`] if the other nodes cannot take its replicas.
pub fn with_lost(base: &wire::Catalog, node: NodeId) -> Result<wire::Catalog, CatalogError> {
    check_drainable(&with_dead(base, node, true), node)?;
    let mut next = with_draining(base, node, true)?;
    next.settings.insert(setting(node), LOST.to_owned());
    postpone_handoffs(&mut next);
    Ok(next)
}

/// Forgets the state of a node that is being removed.
pub(crate) fn forget_node(next: &mut wire::Catalog, node: NodeId) {
    next.settings.remove(&setting(node));
}

/// Whether the replica on `from` may move although the range waits for a fill. A fill that needs a second
/// dead node goes on waiting, because a quorum write may exist only on those two.
pub(crate) fn may_skip_fill(catalog: &wire::Catalog, moves: &RangeMoves, from: NodeId) -> bool {
    let has_died_filling = moves.filling == from.0 && catalog.settings.contains_key(&setting(from));
    moves.current.is_none()
        && moves.leaving.is_empty()
        && (has_died_filling || is_lost(catalog, from))
}

/// Stops all ranges from waiting for the handoffs of dead nodes.
pub(crate) fn postpone_handoffs(next: &mut wire::Catalog) {
    for node in dead_nodes_in(next) {
        let is_lost = is_lost(next, node);
        let ranges = next.ranges.iter_mut();
        let ranges = ranges.map(|it| (&it.replicas, &mut it.moves, it.keyspace));
        for (replicas, moves, keyspace) in
            ranges.chain([(&next.meta_voters, &mut next.meta_moves, 0)])
        {
            let Some(moves) = moves.as_mut().filter(|it| it.leaving.contains(&node.0)) else {
                continue;
            };
            let added = replicas.iter().find(|it| moves.brought.get(*it) == Some(&moves.count));
            let is_eventual =
                keyspace_mode(&next.keyspaces, keyspace).is_some_and(|it| it != Mode::Strong);
            let was_only_copy = is_eventual && added.is_some() && replicas.len() == 1;
            if was_only_copy && !is_lost {
                continue;
            }
            moves.leaving.retain(|left| *left != node.0);
            if is_eventual {
                probe!("cluster: handoff of a dead node postponed");
                moves.absent.push(node.0);
                // A removal has already started a generation.
                if let Some(added) = added {
                    start_generation(moves);
                    (moves.filling, moves.is_growing) = (*added, false);
                    moves.replaced = node.0;
                }
            }
            // The replica's ID shows whether it is an initial one, which needs no filling.
            if moves.replaced != node.0 {
                moves.brought.remove(&node.0);
            }
        }
    }
}
