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
use quorate_types::{NodeId, RangeId};

use crate::catalog::version::{ClusterVersion, all_know, version_of};
use crate::catalog::{CatalogError, CatalogView, advance};
use crate::catalog::{merges, splits};

/// From this cluster version on, all nodes support replica moves.
pub const MOVES_VERSION: ClusterVersion = ClusterVersion(2);

/// A range's replicas and move state, in a catalog that is being changed.
struct Holders<'a> {
    replicas: &'a mut Vec<u64>,
    moves: &'a mut RangeMoves,
}

fn holders(catalog: &mut wire::Catalog, range: RangeId) -> Option<Holders<'_>> {
    let (replicas, moves) = if range == RangeId::META {
        (&mut catalog.meta_voters, &mut catalog.meta_moves)
    } else {
        let known = catalog.ranges.iter_mut().find(|r| r.id == range.0)?;
        (&mut known.replicas, &mut known.moves)
    };
    let moves = moves.get_or_insert_default();
    Some(Holders { replicas, moves })
}

fn refused(why: impl Into<String>) -> CatalogError {
    CatalogError::Refused(why.into())
}

/// A node's role in a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The node is a voter and a primary.
    Holds,
    /// A replica is moving to the node.
    Comes,
    /// The node's replica has moved away and is handing off its data.
    Leaves,
}

impl CatalogView {
    /// A node's role in a range, or `None` if it has none.
    pub fn part_of(&self, range: RangeId, node: NodeId) -> Option<Part> {
        let moves = self.moves(range);
        if self.replicas(range).contains(&node) {
            Some(Part::Holds)
        } else if moves.current.is_some_and(|current| current.to == node.0) {
            Some(Part::Comes)
        } else {
            moves.leaving.contains(&node.0).then_some(Part::Leaves)
        }
    }
}

/// Moves may start only once every node supports them.
fn all_know_moves(base: &wire::Catalog) -> Result<(), CatalogError> {
    all_know(base, MOVES_VERSION, "moves")
}

/// Rejects a move that would weaken the keyspace's survival goal.
fn keeps_promise(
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
        Some(what) if !view.keeps_promise(range, from, to) => Err(refused(format!(
            "range {range} would no longer survive the loss of node {to}'s {what}; choose a node elsewhere"
        ))),
        Some(_) | None => Ok(()),
    }
}

/// Returns a node's entry for editing, unless the node is unknown or removed.
fn present(catalog: &mut wire::Catalog, node: NodeId) -> Result<&mut CatalogNode, CatalogError> {
    let known = catalog.nodes.iter_mut().find(|known| known.id == node.0);
    match known {
        None => Err(refused(format!("node {node} does not exist"))),
        Some(known) if known.removed => Err(refused(format!("node {node} was removed"))),
        Some(known) => Ok(known),
    }
}

/// Records that a node has nothing left to hand off.
fn forget(moves: &mut RangeMoves, node: NodeId) {
    moves.leaving.retain(|left| *left != node.0);
    moves.brought.remove(&node.0);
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
    all_know_moves(base)?;
    if !merges::brings_nearer(base, range, from, to) {
        splits::stays(base, range)?;
        keeps_promise(base, range, from, to)?;
    }
    let mut next = advance(base);
    if present(&mut next, to)?.draining {
        let why = format!(
            "node {to} is being drained; cancel that with `quorate node drain {to} --cancel`"
        );
        return Err(refused(why));
    }
    let holders = holders(&mut next, range)
        .ok_or_else(|| refused(format!("range {range} does not exist")))?;
    let moves = holders.moves;
    if let Some(current) = &moves.current {
        let (from, to) = (current.from, current.to);
        let why =
            format!("range {range} is moving from node {from} to node {to}; wait for it to finish");
        return Err(refused(why));
    }
    if !holders.replicas.contains(&from.0) {
        return Err(refused(format!("node {from} does not hold range {range}")));
    }
    if holders.replicas.contains(&to.0) {
        return Err(refused(format!("node {to} already holds range {range}")));
    }
    if let Some(leaving) = moves.leaving.first() {
        let why = format!("node {leaving} is still handing off its data of range {range}");
        return Err(refused(why));
    }
    moves.count += 1;
    moves.current = Some(RangeMove {
        number: moves.count,
        from: from.0,
        to: to.0,
        term: 0,
    });
    moves.brought.insert(to.0, moves.count);
    Ok(next)
}

/// The next catalog, where the leader of `term` takes ownership of a move.
///
/// # Errors
/// [`CatalogError::Refused`]: the move has ended, or a leader of this or a later term owns it.
pub fn with_move_taken(
    base: &wire::Catalog,
    range: RangeId,
    number: u32,
    term: u64,
) -> Result<wire::Catalog, CatalogError> {
    let mut next = advance(base);
    let mut current = holders(&mut next, range).and_then(|found| found.moves.current.as_mut());
    let free = |current: &&mut RangeMove| current.number == number && current.term < term;
    match current.take().filter(free) {
        Some(current) => current.term = term,
        None => return Err(refused("the move has ended or belongs to another leader")),
    }
    Ok(next)
}

/// The next catalog after a move's owner has ended it: completed if `is_done`, otherwise aborted.
///
/// # Errors
/// As [`with_move_taken`].
pub fn with_move_ended(
    base: &wire::Catalog,
    range: RangeId,
    (number, term): (u32, u64),
    is_done: bool,
) -> Result<wire::Catalog, CatalogError> {
    let mut next = advance(base);
    let found = holders(&mut next, range);
    let own = |found: &Holders<'_>| {
        let current = found.moves.current;
        current.is_some_and(|current| (current.number, current.term) == (number, term))
    };
    let Some(Holders { replicas, moves }) = found.filter(own) else {
        return Err(refused("the move has ended or belongs to another leader"));
    };
    let Some(current) = moves.current.take() else {
        return Ok(next);
    };
    if is_done {
        for replica in replicas.iter_mut().filter(|node| **node == current.from) {
            *replica = current.to;
        }
        moves.leaving.push(current.from);
    } else {
        moves.brought.remove(&current.to);
    }
    Ok(next)
}

/// The next catalog, where a leaving node has finished its handoff for a range.
///
/// # Errors
/// [`CatalogError::Refused`]: the node is not leaving the range.
pub fn with_left(
    base: &wire::Catalog,
    range: RangeId,
    node: NodeId,
) -> Result<wire::Catalog, CatalogError> {
    let mut next = advance(base);
    let found = holders(&mut next, range);
    let Some(found) = found.filter(|found| found.moves.leaving.contains(&node.0)) else {
        return Err(refused("the node is not leaving the range"));
    };
    forget(found.moves, node);
    Ok(next)
}

/// Drops a node's pending handoffs, which it will never complete.
pub(crate) fn forget_leaving(catalog: &mut wire::Catalog, node: NodeId) {
    let ranges = catalog.ranges.iter_mut().map(|range| &mut range.moves);
    let all = ranges.chain([&mut catalog.meta_moves]);
    for moves in all.flatten() {
        if moves.leaving.contains(&node.0) {
            forget(moves, node);
        }
    }
}

/// Gives the replacement of a lost replica a number that its range has never used.
pub(crate) fn number_replacement(catalog: &mut wire::Catalog, range: RangeId, with: NodeId) {
    if version_of(catalog) < MOVES_VERSION {
        return;
    }
    if let Some(Holders { moves, .. }) = holders(catalog, range) {
        moves.count += 1;
        moves.brought.insert(with.0, moves.count);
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
    all_know_moves(base)?;
    let mut next = advance(base);
    present(&mut next, node)?.draining = draining;
    Ok(next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::replica_ids::{added_of, node_of};
    use crate::catalog::tests::nodes as members;
    use crate::catalog::version::with_version_raised;
    use crate::catalog::{first_catalog, with_node_removed, with_replica_replaced};

    const RANGE: RangeId = RangeId(2);

    /// Five nodes; range 2 is on three of them.
    fn catalog() -> wire::Catalog {
        let voters = [NodeId(1), NodeId(2), NodeId(3)];
        let base = first_catalog("c", members(5), &voters).unwrap();
        assert_eq!(base.ranges[0].id, RANGE.0);
        with_version_raised(&base, |_| Some(MOVES_VERSION)).unwrap()
    }

    /// The nodes that hold the range, and one that does not.
    fn nodes(catalog: &wire::Catalog) -> (Vec<NodeId>, NodeId) {
        let view = CatalogView::new(catalog.clone()).unwrap();
        let held = view.range(RANGE).unwrap().1.replicas.clone();
        let free = (1..=5).map(NodeId).find(|node| !held.contains(node));
        (held, free.unwrap())
    }

    fn part(catalog: &wire::Catalog, node: NodeId) -> Option<Part> {
        let view = CatalogView::new(catalog.clone()).unwrap();
        view.part_of(RANGE, node)
    }

    fn moved(base: &wire::Catalog, from: NodeId, to: NodeId) -> wire::Catalog {
        let begun = with_move(base, RANGE, from, to).unwrap();
        let number = begun.ranges[0].moves.as_ref().unwrap().count;
        let taken = with_move_taken(&begun, RANGE, number, 7).unwrap();
        with_move_ended(&taken, RANGE, (number, 7), true).unwrap()
    }

    #[test]
    fn a_replica_that_comes_back_has_a_number_that_none_had() {
        let base = catalog();
        let (held, free) = nodes(&base);
        let number = |catalog: &wire::Catalog, node| {
            let view = CatalogView::new(catalog.clone()).unwrap();
            view.replica_id(RANGE, node)
        };
        let first = number(&base, held[0]);
        let away = moved(&base, held[0], free);
        assert_eq!(part(&away, held[0]), Some(Part::Leaves));
        assert_eq!(number(&away, held[0]), first, "its handoff is pending");
        let left = with_left(&away, RANGE, held[0]).unwrap();
        assert_eq!(part(&left, held[0]), None);
        let back = moved(&left, free, held[0]);
        let second = number(&back, held[0]);
        assert_eq!(node_of(second), held[0]);
        assert!(added_of(second) > added_of(first));
    }

    #[test]
    fn a_leader_that_was_replaced_cannot_end_what_its_successor_has() {
        let base = catalog();
        let (held, free) = nodes(&base);
        let begun = with_move(&base, RANGE, held[1], free).unwrap();
        assert_eq!(part(&begun, free), Some(Part::Comes));
        let old = with_move_taken(&begun, RANGE, 1, 4).unwrap();
        let new = with_move_taken(&old, RANGE, 1, 5).unwrap();
        assert!(with_move_ended(&new, RANGE, (1, 4), false).is_err());
        assert!(with_move_taken(&new, RANGE, 1, 4).is_err());
        let given_up = with_move_ended(&new, RANGE, (1, 5), false).unwrap();
        assert_eq!(part(&given_up, free), None);
        assert_eq!(nodes(&given_up).0, held);
        assert!(with_move_taken(&given_up, RANGE, 1, 6).is_err());
    }

    #[test]
    fn a_range_moves_once_at_a_time() {
        let base = catalog();
        let (held, free) = nodes(&base);
        let why = |catalog: &wire::Catalog, from, to| match with_move(catalog, RANGE, from, to) {
            Err(error) => error.to_string(),
            Ok(_) => String::new(),
        };
        let begun = with_move(&base, RANGE, held[0], free).unwrap();
        assert!(why(&begun, held[1], free).contains("is moving"));
        let away = moved(&base, held[0], free);
        assert!(why(&away, held[1], held[0]).contains("handing off"));
        assert!(why(&base, held[0], held[1]).contains("already"));
        assert!(why(&base, free, held[1]).contains("does not hold"));
        let drained = with_draining(&base, free, true).unwrap();
        assert!(why(&drained, held[0], free).contains("--cancel"));
        let removed = with_node_removed(&away, held[0]);
        assert_eq!(part(&removed, held[0]), None, "no handoff is awaited");
    }

    #[test]
    fn old_programs_are_not_asked_to_move() {
        let mut base = catalog();
        base.settings.clear();
        let (held, free) = nodes(&base);
        assert!(with_move(&base, RANGE, held[0], free).is_err());
        assert!(with_draining(&base, free, true).is_err());
        // Replacing a lost node adds no fields that older nodes would drop.
        let next = with_replica_replaced(&base, RANGE, held[0], free).unwrap();
        assert_eq!(next.ranges[0].moves, None);
    }
}
