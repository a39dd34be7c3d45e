//! Continues a range that has lost its majority from one surviving replica, like `--force-new-cluster` in etcd and
//! unsafe recovery in TiKV.
//!
//! The catalog makes the survivor the only replica, under a new replica ID, so the others cannot reach it. When the
//! survivor opens that replica, it appends a membership with itself as the only voter, in a term that the catalog names.
//! The range then grows back as after a change of its replication factor. No I/O.

use std::collections::BTreeSet;

use quorate_proto::internal as wire;
use quorate_types::{Mode, NodeId, RangeId};

use crate::catalog::moves::{NO_NODE, keyspace_mode};
use crate::catalog::replica_ids::replica_id_in;
use crate::catalog::version::{RECOVERY_VERSION, require_version};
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

impl CatalogView {
    /// The last recovery of a range, if it has had one.
    pub fn recovery(&self, range: RangeId) -> Option<Recovery> {
        let (replica, term) =
            self.wire().settings.get(&format!("{SETTING}{range}"))?.split_once(' ')?;
        Some(Recovery { replica: replica.parse().ok()?, term: term.parse().ok()? })
    }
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

/// The next catalog, in which `survivor`, whose Raft term is `term`, has the only replica of a range.
///
/// # Errors
/// [`CatalogError::Refused`] if the survivor has no replica, or the cluster has not finished its upgrade.
pub fn with_range_recovered(
    base: &wire::Catalog,
    range: RangeId,
    survivor: NodeId,
    term: u64,
) -> Result<wire::Catalog, CatalogError> {
    require_version(base, RECOVERY_VERSION, "recovering ranges")?;
    if range == RangeId::META
        || CatalogView::new(base.clone())?.replica_role(range, survivor).is_none()
    {
        let reason = format!("range {range} cannot continue from node {survivor}");
        return Err(CatalogError::Refused(reason));
    }
    let mut next = next_epoch(base);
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
            let replica = replica_id_in(base, survivor, keep_only(existing, survivor, !is_strong));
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
    (moves.filling, moves.is_growing) = (NO_NODE.0, false);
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
    use crate::catalog::splits::with_split;
    use crate::catalog::tests::nodes;
    use crate::catalog::version::with_version_raised;

    const RANGE: RangeId = RangeId(2);

    #[test]
    fn survivor_gets_a_new_id_in_a_range_and_its_successors() {
        let first = first_catalog("c", nodes(3), &[NodeId(1)]).unwrap();
        assert!(with_range_recovered(&first, RANGE, NodeId(2), 5).is_err(), "before the upgrade");
        let base = with_version_raised(&first, |_| Some(RECOVERY_VERSION)).unwrap();
        assert!(with_range_recovered(&base, RANGE, NodeId(4), 5).is_err());
        let key = CatalogView::new(base.clone()).unwrap().keyspaces()[0].route(b"m").1;
        let splitting = with_split(&base, RANGE, &key).unwrap();
        let view = CatalogView::new(with_range_recovered(&splitting, RANGE, NodeId(2), 5).unwrap())
            .unwrap();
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
