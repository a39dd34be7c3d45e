//! The catalog's side of replacing a lost node: which nodes can take its place, and which one has started to.
//!
//! No I/O; `quorate_raft` drives the replacement.

use quorate_proto::internal as wire;
use quorate_types::{NodeId, RangeId};

use crate::catalog::placement::ranges_on_node;
use crate::catalog::replica_ids::node_of;
use crate::catalog::splits::{check_not_changing, refused};
use crate::catalog::{CatalogError, CatalogView, next_epoch};

/// Setting: the node that is replacing `old`.
fn setting(old: NodeId) -> String {
    format!("replacement-of-{old}")
}

impl CatalogView {
    /// The node with which a replacement of `old` was started, unless either has been removed since.
    pub fn replacement_of(&self, old: NodeId) -> Option<NodeId> {
        let id = NodeId(self.wire().settings.get(&setting(old))?.parse().ok()?);
        self.node(id).filter(|node| !node.removed).map(|_| id)
    }

    /// The nodes that could replace `old` and have received ranges, if any, only by moves. Those with the
    /// fewest ranges come first.
    pub fn spares_for(&self, old: NodeId) -> Vec<NodeId> {
        let is_initial_member = |node: NodeId| {
            let mut ranges = self.keyspaces().iter().flat_map(|it| &it.ranges);
            ranges.any(|range| {
                let mut initial = range.initial_replica_ids.iter();
                range.replicas.contains(&node) && initial.any(|id| node_of(*id) == node)
            })
        };
        let mut spares: Vec<NodeId> = self.nodes().iter().map(|node| node.id).collect();
        spares.retain(|node| !is_initial_member(*node) && check(self, old, *node).is_ok());
        spares.sort_by_cached_key(|node| ranges_on_node(self, *node).len());
        spares
    }
}

/// Checks that a range's replicas can be replaced now.
///
/// # Errors
/// [`CatalogError::Refused`] while the range moves a replica, splits or merges.
pub fn check_is_settled(view: &CatalogView, range: RangeId) -> Result<(), CatalogError> {
    if let Some(wire::RangeMove { from, to, .. }) = view.moves(range).current {
        return Err(refused(format!("range {range} is moving from node {from} to node {to}")));
    }
    check_not_changing(view.wire(), range)
}

/// Rejects a replacement in a range that both nodes hold, which would lose a replica.
pub(crate) fn check_not_shared(
    view: &CatalogView,
    range: RangeId,
    old: NodeId,
    replacement: NodeId,
) -> Result<(), CatalogError> {
    if view.replicas(range).contains(&old) && view.has_data_on(range, replacement) {
        return Err(CatalogError::Refused(format!(
            "node {replacement} already holds range {range}, like node {old}; start a node with a new --id \
             and --join, and use that one"
        )));
    }
    Ok(())
}

fn check(view: &CatalogView, old: NodeId, replacement: NodeId) -> Result<(), CatalogError> {
    let problem = match view.node(replacement) {
        None => "does not exist",
        Some(node) if node.id == old => "cannot replace itself",
        Some(node) if node.removed => "was removed",
        Some(node) if node.draining => "is drained; run `quorate node drain --cancel` for it first",
        // The replicas of a dead node are already moving, and may go to any node.
        Some(_) if view.is_dead(old) => return Ok(()),
        Some(_) => {
            let mut ranges = ranges_on_node(view, replacement).into_iter();
            return ranges.try_for_each(|range| check_not_shared(view, range, old, replacement));
        }
    };
    Err(CatalogError::Refused(format!("node {replacement} {problem}")))
}

/// The next catalog, which records that `replacement` is replacing `old`, so that an interrupted replacement
/// resumes with the same node.
///
/// # Errors
/// [`CatalogError::Refused`] if the node cannot take all replicas of `old`.
pub fn with_replacement(
    base: &wire::Catalog,
    old: NodeId,
    replacement: NodeId,
) -> Result<wire::Catalog, CatalogError> {
    check(&CatalogView::new(base.clone())?, old, replacement)?;
    let mut next = next_epoch(base);
    next.settings.insert(setting(old), replacement.to_string());
    Ok(next)
}

/// Forgets the replacement of a node that is being removed.
pub(crate) fn clear_replacement(catalog: &mut wire::Catalog, old: NodeId) {
    catalog.settings.remove(&setting(old));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::tests::nodes;
    use crate::catalog::{first_catalog, with_node_removed, with_replica_replaced};

    const LOST: NodeId = NodeId(3);

    /// Nodes 1 to 3 hold the only keyspace. Node 4 is also a meta voter. Nodes 5 and 6 are empty.
    fn catalog() -> wire::Catalog {
        let mut catalog = first_catalog("c", nodes(3), &[1, 2, 3, 4].map(NodeId)).unwrap();
        catalog.nodes = nodes(6);
        catalog
    }

    fn view(catalog: &wire::Catalog) -> CatalogView {
        CatalogView::new(catalog.clone()).unwrap()
    }

    #[test]
    fn replacement_must_not_share_a_range_with_the_lost_node() {
        let mut base = catalog();
        assert_eq!(view(&base).spares_for(LOST), [5, 6].map(NodeId));
        base.nodes[4].draining = true;
        assert_eq!(view(&base).spares_for(LOST), [NodeId(6)]);
        for node in [1, 3, 4, 5, 7].map(NodeId) {
            assert!(with_replacement(&base, LOST, node).is_err(), "{node}");
        }
        assert!(with_replica_replaced(&base, RangeId::META, LOST, NodeId(4)).is_err());
    }

    #[test]
    fn replacement_is_recorded_until_the_lost_node_is_removed() {
        let started = with_replacement(&catalog(), LOST, NodeId(6)).unwrap();
        let halfway = with_replica_replaced(&started, RangeId(2), LOST, NodeId(6)).unwrap();
        assert_eq!(view(&halfway).replacement_of(LOST), Some(NodeId(6)));
        with_replacement(&halfway, LOST, NodeId(6)).unwrap();
        let done = with_node_removed(&halfway, LOST);
        assert_eq!(view(&done).replacement_of(LOST), None);
    }
}
