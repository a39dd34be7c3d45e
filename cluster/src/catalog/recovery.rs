//! Continues a range that has lost its majority from one surviving replica, like `--force-new-cluster` in etcd and
//! unsafe recovery in TiKV.
//!
//! The catalog makes the survivor the only replica, under a new replica ID, so the others cannot reach it. When the
//! survivor opens that replica, it appends a membership with itself as the only voter, in a term that the catalog names.
//! The range then grows back as after a change of its replication factor. Its keyspace starts a
//! [new history](crate::history_start). No I/O.

use std::collections::BTreeSet;

use quorate_proto::internal as wire;
use quorate_types::{Mode, NodeId, RangeId, Revision};

use crate::catalog::history_start::{discard_revisions, restart_history};
use crate::catalog::indexes::check_unique_indexes_again;
use crate::catalog::moves::{clear_fill, keyspace_mode};
use crate::catalog::replica_ids::{disk_in, replica_id};
use crate::catalog::{CatalogError, CatalogView, next_epoch};

/// Prefix of the setting that holds a range's last [`Recovery`]. The range ID follows.
const SETTING: &str = "recovered/";
/// The new term exceeds the survivor's by this much, so that no term of the missing replicas reaches it.
const TERM_GAP: u64 = 1 << 16;

/// The last recovery of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// The survivor's new replica ID.
    pub replica: u64,
    /// The term of the membership entry. A log that ends in an earlier term still lacks that entry.
    pub term: u64,
}

/// A replica from which a range can continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Survivor {
    /// Its node.
    pub node: NodeId,
    /// Its Raft term.
    pub term: u64,
    /// The last revision that it has applied.
    pub revision: Revision,
    /// It has all writes up to this revision, including the parts of transactions. Zero if that is unknown.
    pub complete: Revision,
    /// Whether its data directory is an old copy, which must register as the node's next disk to serve again.
    pub is_old_copy: bool,
}

impl CatalogView {
    /// Whether a range has been recovered from a node's old copy, which has not registered as a new disk yet.
    pub fn awaits_old_copy(&self, range: RangeId, node: NodeId) -> bool {
        self.recovery(range).is_some_and(|recovery| {
            let move_number = self.move_number(range, node);
            recovery.replica == survivor_id(self.wire(), node, true, move_number)
        })
    }

    /// The last recovery of a range, if it has had one.
    pub fn recovery(&self, range: RangeId) -> Option<Recovery> {
        let (replica, term) =
            self.wire().settings.get(&format!("{SETTING}{range}"))?.split_once(' ')?;
        Some(Recovery { replica: replica.parse().ok()?, term: term.parse().ok()? })
    }
}

/// The replica ID of a survivor, on the disk with which it will serve.
fn survivor_id(catalog: &wire::Catalog, node: NodeId, is_old_copy: bool, move_number: u32) -> u64 {
    let disks = disk_in(catalog, node).map_or(0, |disk| disk.added);
    replica_id(node, disks + u32::from(is_old_copy), move_number)
}

/// A range, and the others that take part in its split or merge. They have the same replicas.
fn family_of(catalog: &wire::Catalog, range: RangeId) -> BTreeSet<u64> {
    let mut family = BTreeSet::from([range.0]);
    // A successor is two steps from its sibling.
    for _ in 0..2 {
        let members = catalog.ranges.iter().filter(|it| family.contains(&it.id));
        let relatives: Vec<u64> =
            members.flat_map(|it| it.heirs.iter().chain(&it.parents)).copied().collect();
        family.extend(relatives);
    }
    family
}

/// The next catalog, in which `survivor` is the only replica of a range. `history_start` must exceed all revisions that
/// the other replicas may have issued.
///
/// # Errors
/// [`CatalogError::Refused`] if the survivor has no replica.
pub fn with_range_recovered(
    base: &wire::Catalog,
    range: RangeId,
    survivor: Survivor,
    history_start: Revision,
) -> Result<wire::Catalog, CatalogError> {
    let (view, node) = (CatalogView::new(base.clone())?, survivor.node);
    let Some((keyspace, _)) =
        view.range(range).filter(|_| view.replica_role(range, node).is_some())
    else {
        let reason = format!("range {range} cannot continue from node {node}");
        return Err(CatalogError::Refused(reason));
    };
    // An old copy may predate an earlier recovery.
    let term = survivor.term.max(view.recovery(range).map_or(0, |earlier| earlier.term));
    let mut next = next_epoch(base);
    restart_history(&mut next, keyspace.id.0, history_start);
    discard_revisions(&mut next, keyspace.id.0, survivor.complete);
    // The survivor may lack the write that released a term which another key has taken since.
    check_unique_indexes_again(&mut next, |it| it.id == keyspace.id.0);
    let exists = |id: &str| base.ranges.iter().any(|it| id.parse() == Ok(it.id));
    next.settings.retain(|name, _| name.strip_prefix(SETTING).is_none_or(exists));
    let family = family_of(base, range);
    for existing in &mut next.ranges {
        // A merge that has no successor yet is aborted.
        existing
            .merge
            .take_if(|merge| family.contains(&existing.id) || family.contains(&merge.with));
        if family.contains(&existing.id) {
            let is_strong = keyspace_mode(&base.keyspaces, existing.keyspace) == Some(Mode::Strong);
            let move_number = keep_only(existing, node, !is_strong);
            let replica = survivor_id(base, node, survivor.is_old_copy, move_number);
            let value = format!("{replica} {}", term + TERM_GAP);
            next.settings.insert(format!("{SETTING}{}", existing.id), value);
        }
    }
    Ok(next)
}

/// Removes all other replicas from a range. Returns the survivor's new move number.
fn keep_only(range: &mut wire::CatalogRange, survivor: NodeId, has_eventual_store: bool) -> u32 {
    let moves = range.moves.get_or_insert_default();
    let replicas = std::mem::replace(&mut range.replicas, vec![survivor.0]);
    let former: BTreeSet<u64> =
        replicas.into_iter().chain(moves.leaving.drain(..)).chain(moves.absent.drain(..)).collect();
    range.founders.clear();
    moves.current = None;
    moves.count += 1;
    moves.brought = [(survivor.0, moves.count)].into();
    clear_fill(moves);
    if has_eventual_store {
        // Like dead nodes, they hand off their eventual writes if they return.
        moves.absent = former.into_iter().filter(|node| *node != survivor.0).collect();
        // Replicas still serve coordinators of the previous generation.
        moves.generation += 2;
        moves.filling = survivor.0;
    }
    moves.count
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::first_catalog;
    use crate::catalog::replica_ids::set_disk;
    use crate::catalog::splits::with_split;
    use crate::catalog::tests::nodes;

    const RANGE: RangeId = RangeId(2);

    fn recover(
        base: &wire::Catalog,
        node: u64,
        is_old_copy: bool,
    ) -> Result<CatalogView, CatalogError> {
        let survivor = Survivor {
            node: NodeId(node),
            term: 5,
            revision: Revision(7),
            complete: Revision(6),
            is_old_copy,
        };
        CatalogView::new(with_range_recovered(base, RANGE, survivor, Revision(90))?)
    }

    fn catalog() -> wire::Catalog {
        first_catalog("c", nodes(3), &[NodeId(1)]).unwrap()
    }

    #[test]
    fn each_recovery_starts_a_new_history() {
        let before = CatalogView::new(catalog()).unwrap();
        let once = recover(before.wire(), 2, false).unwrap();
        let twice = recover(once.wire(), 2, false).unwrap();
        let keyspaces = [&before, &once, &twice].map(|view| &view.keyspaces()[0]);
        assert_eq!(keyspaces.map(|it| it.recovered_at().0), [0, 90, 91]);
        assert_eq!(BTreeSet::from(keyspaces.map(|it| it.incarnation)).len(), 3);
    }

    #[test]
    fn only_revisions_between_a_loss_and_its_recovery_are_discarded() {
        let mut wire = catalog();
        let is_discarded = |wire: &wire::Catalog, at| {
            let view = CatalogView::new(wire.clone()).unwrap();
            view.discarded_span(&view.keyspaces()[0], Revision(at)).is_some()
        };
        for base in (1..=17).map(|round| round * 100) {
            let (node, revision, complete) = (NodeId(2), Revision(base + 5), Revision(base));
            let survivor = Survivor { node, term: 5, revision, complete, is_old_copy: false };
            wire = with_range_recovered(&wire, RANGE, survivor, Revision(base + 50)).unwrap();
            let found = [0, 1, 49, 50].map(|offset| is_discarded(&wire, base + offset));
            assert_eq!(found, [false, true, true, false]);
        }
        // The two oldest spans have become one.
        let found = [100, 101, 170, 270, 301].map(|at| is_discarded(&wire, at));
        assert_eq!(found, [false, true, true, false, true]);
    }

    #[test]
    fn old_copy_survives_as_the_next_disk_of_its_node() {
        let node = NodeId(2);
        assert!(!recover(&catalog(), 2, false).unwrap().awaits_old_copy(RANGE, node));
        let view = recover(&catalog(), 2, true).unwrap();
        assert!(view.awaits_old_copy(RANGE, node) && !view.awaits_old_copy(RANGE, NodeId(1)));
        let mut registered = view.wire().clone();
        set_disk(&mut registered, node, &wire::Disk { id: 9, added: 1, ..Default::default() });
        let view = CatalogView::new(registered).unwrap();
        assert!(!view.awaits_old_copy(RANGE, node));
        assert_eq!(view.recovery(RANGE).unwrap().replica, view.replica_id(RANGE, node));
    }

    #[test]
    fn survivor_gets_a_new_id_in_a_range_and_its_successors() {
        let base = catalog();
        assert!(recover(&base, 4, false).is_err());
        let key = CatalogView::new(base.clone()).unwrap().keyspaces()[0].route(b"m").1;
        let view = recover(&with_split(&base, RANGE, &key).unwrap(), 2, false).unwrap();
        for range in (2..=4).map(RangeId) {
            let replica = view.replica_id(range, NodeId(2));
            assert_ne!(replica, 2);
            assert_eq!(view.recovery(range), Some(Recovery { replica, term: 5 + TERM_GAP }));
            assert_eq!(view.replicas(range), [NodeId(2)]);
            assert_eq!(view.moves(range).absent, [1, 3]);
            assert!(!view.accepts_generation(range, NodeId(2), 0));
        }
    }
}
