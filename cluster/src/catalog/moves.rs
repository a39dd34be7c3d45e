//! The catalog's side of moving replicas between nodes.
//!
//! The catalog starts a move, the range's log decides it, and the catalog then records the result.
//! First the catalog names the source and target nodes. The range's leader then catches up the new
//! replica and changes the voters. Finally the catalog lists the new replica as a holder, and the
//! old one as leaving until it has handed off its data. A range has at most one move at a time.
//!
//! Each leader writes its term into the move before it changes the voters. A deposed leader
//! therefore cannot abort or finish a move that its successor has taken over.
//!
//! No I/O; `quorate_raft` drives the steps.

use quorate_proto::internal as wire;
use quorate_proto::internal::{CatalogNode, RangeMove, RangeMoves};
use quorate_types::{Mode, NodeId, RangeId, probe};

use crate::catalog::placement::ranges_on_node;
use crate::catalog::{CatalogError, CatalogView, next_epoch};
use crate::catalog::{dead_nodes, merges, splits};

/// The source of a move that only adds a replica, or the target of one that only removes a replica. See
/// [`super::replication`].
pub const NO_NODE: NodeId = NodeId(0);

/// A range's replicas and move state, in a catalog that is being changed.
struct RangeReplicasMut<'a> {
    replicas: &'a mut Vec<u64>,
    moves: &'a mut RangeMoves,
}

fn range_replicas(catalog: &mut wire::Catalog, range: RangeId) -> Option<RangeReplicasMut<'_>> {
    let (replicas, moves) = if range == RangeId::META {
        (&mut catalog.meta_voters, &mut catalog.meta_moves)
    } else {
        let existing = catalog.ranges.iter_mut().find(|r| r.id == range.0)?;
        (&mut existing.replicas, &mut existing.moves)
    };
    let moves = moves.get_or_insert_default();
    Some(RangeReplicasMut { replicas, moves })
}

fn refused(reason: impl Into<String>) -> CatalogError {
    CatalogError::Refused(reason.into())
}

/// A node's role in a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaRole {
    /// The node is a voter and a primary.
    Voter,
    /// A replica is moving to the node.
    Incoming,
    /// The node's replica has moved away and is handing off its data.
    Outgoing,
}

impl CatalogView {
    /// Whether a node has been drained and holds no range. Such a node may be stopped indefinitely.
    pub fn is_drained(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|known| known.draining) && ranges_on_node(self, node).is_empty()
    }

    /// Whether a node has a role in a range, or has yet to hand off what it held when it died.
    pub fn has_data_on(&self, range: RangeId, node: NodeId) -> bool {
        self.replica_role(range, node).is_some() || self.moves(range).absent.contains(&node.0)
    }

    /// A node's role in a range, or `None` if it has none.
    pub fn replica_role(&self, range: RangeId, node: NodeId) -> Option<ReplicaRole> {
        let moves = self.moves(range);
        if self.replicas(range).contains(&node) {
            Some(ReplicaRole::Voter)
        } else if moves.current.is_some_and(|current| current.to == node.0) {
            Some(ReplicaRole::Incoming)
        } else {
            moves.leaving.contains(&node.0).then_some(ReplicaRole::Outgoing)
        }
    }
}

/// Whether a move, or the fill or handoff that follows it, is in progress.
pub(crate) fn is_pending(moves: &RangeMoves) -> bool {
    moves.current.is_some() || !moves.leaving.is_empty() || moves.filling != NO_NODE.0
}

/// Rejects a change of a range whose last move [`is_pending`].
pub(crate) fn check_not_pending(range: RangeId, moves: &RangeMoves) -> Result<(), CatalogError> {
    Err(refused(match (moves.current, moves.leaving.first()) {
        _ if !is_pending(moves) => return Ok(()),
        (Some(RangeMove { from, to, .. }), _) if ![from, to].contains(&NO_NODE.0) => {
            format!("range {range} is moving from node {from} to node {to}; wait for it to finish")
        }
        (_, Some(node)) => format!("node {node} is still handing off its data of range {range}"),
        (_, None) => format!("the replicas of range {range} are changing; wait for that to finish"),
    }))
}

/// The mode of a range's keyspace. `None` for the meta range.
fn mode_of(catalog: &wire::Catalog, range: RangeId) -> Option<Mode> {
    keyspace_mode(&catalog.keyspaces, catalog.ranges.iter().find(|it| it.id == range.0)?.keyspace)
}

pub(crate) fn keyspace_mode(keyspaces: &[wire::CatalogKeyspace], id: u32) -> Option<Mode> {
    let keyspace = keyspaces.iter().find(|it| it.id == id)?;
    keyspace.options.as_ref()?.mode.parse().ok()
}

/// Rejects a move that would weaken the keyspace's survival goal.
fn check_survival_goal(
    base: &wire::Catalog,
    range: RangeId,
    from: NodeId,
    to: NodeId,
) -> Result<(), CatalogError> {
    if base.keyspaces.iter().all(|it| it.geography.is_none()) {
        return Ok(());
    }
    let view = CatalogView::new(base.clone())?;
    match view.geography(range).survive {
        Some(domain) if !view.keeps_survival_goal(range, from, to) => Err(refused(format!(
            "range {range} would no longer survive the loss of node {to}'s {domain}; choose a node elsewhere"
        ))),
        Some(_) | None => Ok(()),
    }
}

/// Returns a node's entry for editing, unless the node is unknown or removed.
fn active_node_mut(
    catalog: &mut wire::Catalog,
    node: NodeId,
) -> Result<&mut CatalogNode, CatalogError> {
    let existing = catalog.nodes.iter_mut().find(|existing| existing.id == node.0);
    match existing {
        None => Err(refused(format!("node {node} does not exist"))),
        Some(existing) if existing.removed => Err(refused(format!("node {node} was removed"))),
        Some(existing) => Ok(existing),
    }
}

/// Records that a node has nothing left to hand off.
fn clear_handoff(moves: &mut RangeMoves, node: NodeId) {
    moves.leaving.retain(|left| *left != node.0);
    moves.absent.retain(|left| *left != node.0);
    moves.brought.remove(&node.0);
    if moves.replaced == node.0 {
        moves.replaced = NO_NODE.0;
    }
}

/// Stops waiting for the fill of a range's new primary.
pub(crate) fn clear_fill(moves: &mut RangeMoves) {
    (moves.filling, moves.is_growing, moves.replaced) = (NO_NODE.0, false, NO_NODE.0);
}

/// Starts a range's next generation. A primary that an earlier one replaced has missed this change of the quorums.
pub(crate) fn start_generation(moves: &mut RangeMoves) {
    moves.generation += 1;
    moves.replaced = NO_NODE.0;
}

/// The next catalog, which starts moving a range's replica.
///
/// # Errors
/// [`CatalogError::Refused`] explains why it cannot move.
pub fn with_move(
    base: &wire::Catalog,
    range: RangeId,
    from: NodeId,
    to: NodeId,
) -> Result<wire::Catalog, CatalogError> {
    if [from, to].contains(&NO_NODE) {
        return Err(refused(format!("node {NO_NODE} does not exist")));
    }
    with_replica_change(base, range, from, to)
}

/// Like [`with_move`], but either node may be [`NO_NODE`].
pub(crate) fn with_replica_change(
    base: &wire::Catalog,
    range: RangeId,
    from: NodeId,
    to: NodeId,
) -> Result<wire::Catalog, CatalogError> {
    if !merges::is_aligning_move(base, range, from, to) {
        splits::check_not_changing(base, range)?;
        check_survival_goal(base, range, from, to)?;
    }
    let mut next = next_epoch(base);
    if to != NO_NODE && active_node_mut(&mut next, to)?.draining {
        let reason = format!(
            "node {to} is being drained; cancel that with `quorate node drain {to} --cancel`"
        );
        return Err(refused(reason));
    }
    let range_replicas = range_replicas(&mut next, range)
        .ok_or_else(|| refused(format!("range {range} does not exist")))?;
    let moves = range_replicas.moves;
    if !dead_nodes::may_skip_fill(base, moves, from) {
        check_not_pending(range, moves)?;
    }
    if from != NO_NODE && !range_replicas.replicas.contains(&from.0) {
        return Err(refused(format!("node {from} does not hold range {range}")));
    }
    if range_replicas.replicas.contains(&to.0) {
        return Err(refused(format!("node {to} already holds range {range}")));
    }
    if moves.absent.contains(&to.0) {
        let reason = format!("node {to} is still handing off its data of range {range}");
        return Err(refused(reason));
    }
    moves.count += 1;
    moves.current = Some(RangeMove {
        number: moves.count,
        from: from.0,
        to: to.0,
        term: 0,
        awaits_copy: from == NO_NODE && mode_of(base, range) == Some(Mode::Eventual),
    });
    if to != NO_NODE {
        moves.brought.insert(to.0, moves.count);
    }
    Ok(next)
}

/// The next catalog, where the leader of `term` takes ownership of a move.
///
/// # Errors
/// [`CatalogError::Refused`]: the move has ended, or a leader of this or a later term owns it.
pub fn with_move_claimed(
    base: &wire::Catalog,
    range: RangeId,
    number: u32,
    term: u64,
) -> Result<wire::Catalog, CatalogError> {
    let mut next = next_epoch(base);
    let mut current =
        range_replicas(&mut next, range).and_then(|found| found.moves.current.as_mut());
    let is_claimable = |current: &&mut RangeMove| current.number == number && current.term < term;
    match current.take().filter(is_claimable) {
        Some(current) => current.term = term,
        None => return Err(refused("the move has ended or belongs to another leader")),
    }
    Ok(next)
}

/// The next catalog after a move's owner has ended it: completed if `is_done`, otherwise aborted.
///
/// # Errors
/// As [`with_move_claimed`].
pub fn with_move_ended(
    base: &wire::Catalog,
    range: RangeId,
    (number, term): (u32, u64),
    is_done: bool,
) -> Result<wire::Catalog, CatalogError> {
    let mut next = next_epoch(base);
    let found = range_replicas(&mut next, range);
    let is_owned = |found: &RangeReplicasMut<'_>| {
        let current = found.moves.current;
        current.is_some_and(|current| (current.number, current.term) == (number, term))
    };
    let Some(RangeReplicasMut { replicas, moves }) = found.filter(is_owned) else {
        return Err(refused("the move has ended or belongs to another leader"));
    };
    let Some(current) = moves.current.take() else {
        return Ok(next);
    };
    if !is_done {
        probe!("cluster: move aborted");
        moves.brought.remove(&current.to);
        return Ok(next);
    }
    apply_move(replicas, current);
    if current.from != NO_NODE.0 {
        moves.leaving.push(current.from);
    }
    if moves.filling == current.from {
        clear_fill(moves);
    }
    if [current.from, current.to].contains(&NO_NODE.0)
        && mode_of(base, range).is_some_and(|mode| mode != Mode::Strong)
    {
        start_generation(moves);
        if current.to != NO_NODE.0 {
            probe!("cluster: primary added to a range");
            (moves.filling, moves.is_growing) = (current.to, true);
        }
    }
    dead_nodes::postpone_handoffs(&mut next);
    Ok(next)
}

fn apply_move(replicas: &mut Vec<u64>, done: RangeMove) {
    if done.from == NO_NODE.0 {
        replicas.push(done.to);
    }
    for replica in replicas.iter_mut().filter(|node| **node == done.from) {
        *replica = done.to;
    }
    replicas.retain(|node| *node != NO_NODE.0);
}

/// The catalog as it will be once all moves in progress have completed. Only for planning.
pub(crate) fn after_moves(base: &wire::Catalog) -> wire::Catalog {
    let mut settled = base.clone();
    let ranges = settled.ranges.iter_mut();
    let ranges = ranges.map(|range| (&mut range.replicas, &mut range.moves));
    for (replicas, moves) in ranges.chain([(&mut settled.meta_voters, &mut settled.meta_moves)]) {
        let Some(moves) = moves else { continue };
        moves.leaving.clear();
        moves.absent.clear();
        if let Some(current) = moves.current.take() {
            apply_move(replicas, current);
        }
    }
    settled
}

/// The next catalog, where a node has finished its handoff for a range.
///
/// # Errors
/// [`CatalogError::Refused`]: the range does not wait for the node.
pub fn with_handoff_finished(
    base: &wire::Catalog,
    range: RangeId,
    node: NodeId,
) -> Result<wire::Catalog, CatalogError> {
    let mut next = next_epoch(base);
    match range_replicas(&mut next, range).map(|found| found.moves) {
        Some(moves) if owes_handoff(moves, node) => clear_handoff(moves, node),
        Some(_) | None => return Err(refused("the node is not leaving the range")),
    }
    Ok(next)
}

/// Whether a node has left a range and not yet handed off its data.
pub fn owes_handoff(moves: &RangeMoves, node: NodeId) -> bool {
    moves.leaving.contains(&node.0) || moves.absent.contains(&node.0)
}

/// The next catalog, where a range's move no longer waits for its target's first copy.
pub fn with_copy_finished(base: &wire::Catalog, range: RangeId) -> wire::Catalog {
    let mut next = next_epoch(base);
    if let Some(current) = range_replicas(&mut next, range).and_then(|it| it.moves.current.as_mut())
    {
        current.awaits_copy = false;
    }
    next
}

/// The next catalog, where a node has filled its new replica of a range.
///
/// # Errors
/// [`CatalogError::Refused`]: the range does not wait for the node.
pub fn with_fill_finished(
    base: &wire::Catalog,
    range: RangeId,
    node: NodeId,
) -> Result<wire::Catalog, CatalogError> {
    let mut next = next_epoch(base);
    let found = range_replicas(&mut next, range).filter(|it| it.moves.filling == node.0);
    let moves = found.ok_or_else(|| refused("the node is not filling the range"))?.moves;
    clear_fill(moves);
    Ok(next)
}

/// Drops a node's pending handoffs, which it will never complete.
pub(crate) fn clear_handoffs(catalog: &mut wire::Catalog, node: NodeId) {
    let ranges = catalog.ranges.iter_mut().map(|range| &mut range.moves);
    let all = ranges.chain([&mut catalog.meta_moves]);
    for moves in all.flatten() {
        if owes_handoff(moves, node) {
            clear_handoff(moves, node);
        }
        if moves.filling == node.0 {
            clear_fill(moves);
        }
    }
}

/// Puts `replacement` in the place of a lost replica, if the range still lists that, with a number that the range has
/// never used.
pub(crate) fn replace_replica(
    catalog: &mut wire::Catalog,
    range: RangeId,
    old: NodeId,
    replacement: NodeId,
) {
    if let Some(RangeReplicasMut { replicas, moves }) = range_replicas(catalog, range)
        && let Some(replica) = replicas.iter_mut().find(|it| **it == old.0)
    {
        *replica = replacement.0;
        moves.count += 1;
        moves.brought.insert(replacement.0, moves.count);
    }
}

/// The next catalog, which starts or stops draining a node.
///
/// # Errors
/// [`CatalogError::Refused`] if the node is unknown or removed.
pub fn with_draining(
    base: &wire::Catalog,
    node: NodeId,
    draining: bool,
) -> Result<wire::Catalog, CatalogError> {
    let mut next = next_epoch(base);
    active_node_mut(&mut next, node)?.draining = draining;
    Ok(next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::replica_ids::{generation_of, node_of};
    use crate::catalog::tests::nodes as members;
    use crate::catalog::{first_catalog, with_node_removed};

    const RANGE: RangeId = RangeId(2);

    /// Five nodes; range 2 is on three of them.
    fn catalog() -> wire::Catalog {
        let voters = [NodeId(1), NodeId(2), NodeId(3)];
        let base = first_catalog("c", members(5), &voters).unwrap();
        assert_eq!(base.ranges[0].id, RANGE.0);
        base
    }

    /// The nodes that hold the range, and one that does not.
    fn nodes(catalog: &wire::Catalog) -> (Vec<NodeId>, NodeId) {
        let view = CatalogView::new(catalog.clone()).unwrap();
        let replica_nodes = view.range(RANGE).unwrap().1.replicas.clone();
        let free = (1..=5).map(NodeId).find(|node| !replica_nodes.contains(node));
        (replica_nodes, free.unwrap())
    }

    fn role(catalog: &wire::Catalog, node: NodeId) -> Option<ReplicaRole> {
        let view = CatalogView::new(catalog.clone()).unwrap();
        view.replica_role(RANGE, node)
    }

    fn moved(base: &wire::Catalog, from: NodeId, to: NodeId) -> wire::Catalog {
        let started = with_move(base, RANGE, from, to).unwrap();
        let number = started.ranges[0].moves.as_ref().unwrap().count;
        let claimed = with_move_claimed(&started, RANGE, number, 7).unwrap();
        with_move_ended(&claimed, RANGE, (number, 7), true).unwrap()
    }

    #[test]
    fn returning_replica_gets_a_new_id() {
        let base = catalog();
        let (replica_nodes, free) = nodes(&base);
        let number = |catalog: &wire::Catalog, node| {
            let view = CatalogView::new(catalog.clone()).unwrap();
            view.replica_id(RANGE, node)
        };
        let first = number(&base, replica_nodes[0]);
        let away = moved(&base, replica_nodes[0], free);
        assert_eq!(role(&away, replica_nodes[0]), Some(ReplicaRole::Outgoing));
        assert_eq!(number(&away, replica_nodes[0]), first, "its handoff is pending");
        let left = with_handoff_finished(&away, RANGE, replica_nodes[0]).unwrap();
        assert_eq!(role(&left, replica_nodes[0]), None);
        let back = moved(&left, free, replica_nodes[0]);
        let second = number(&back, replica_nodes[0]);
        assert_eq!(node_of(second), replica_nodes[0]);
        assert!(generation_of(second) > generation_of(first));
    }

    #[test]
    fn deposed_leader_cannot_end_a_claimed_move() {
        let base = catalog();
        let (replica_nodes, free) = nodes(&base);
        let started = with_move(&base, RANGE, replica_nodes[1], free).unwrap();
        assert_eq!(role(&started, free), Some(ReplicaRole::Incoming));
        let old = with_move_claimed(&started, RANGE, 1, 4).unwrap();
        let new = with_move_claimed(&old, RANGE, 1, 5).unwrap();
        assert!(with_move_ended(&new, RANGE, (1, 4), false).is_err());
        assert!(with_move_claimed(&new, RANGE, 1, 4).is_err());
        let aborted = with_move_ended(&new, RANGE, (1, 5), false).unwrap();
        assert_eq!(role(&aborted, free), None);
        assert_eq!(nodes(&aborted).0, replica_nodes);
        assert!(with_move_claimed(&aborted, RANGE, 1, 6).is_err());
    }

    #[test]
    fn a_range_moves_once_at_a_time() {
        let base = catalog();
        let (replica_nodes, free) = nodes(&base);
        let error_message =
            |catalog: &wire::Catalog, from, to| match with_move(catalog, RANGE, from, to) {
                Err(error) => error.to_string(),
                Ok(_) => String::new(),
            };
        let started = with_move(&base, RANGE, replica_nodes[0], free).unwrap();
        assert!(error_message(&started, replica_nodes[1], free).contains("is moving"));
        let away = moved(&base, replica_nodes[0], free);
        assert!(error_message(&away, replica_nodes[1], replica_nodes[0]).contains("handing off"));
        assert!(error_message(&base, replica_nodes[0], replica_nodes[1]).contains("already"));
        assert!(error_message(&base, free, replica_nodes[1]).contains("does not hold"));
        let drained = with_draining(&base, free, true).unwrap();
        assert!(error_message(&drained, replica_nodes[0], free).contains("--cancel"));
        let removed = with_node_removed(&away, replica_nodes[0]);
        assert_eq!(role(&removed, replica_nodes[0]), None, "no handoff is awaited");
    }
}
