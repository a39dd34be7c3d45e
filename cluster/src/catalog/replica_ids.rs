//! Replica IDs, derived from the disks recorded in the catalog. When a disk is lost, its replicas'
//! IDs are retired together with their votes.
//!
//! Each node's current disk and the cluster ID are stored in the catalog's `settings`, which all
//! versions preserve.

use std::collections::BTreeSet;

use quorate_proto::internal as wire;
use quorate_proto::internal::Disk;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId, invariant, stable_hash};

use crate::catalog::{CatalogView, next_epoch};

/// Setting: the random ID chosen at bootstrap, in hexadecimal.
const SETTING_CLUSTER: &str = "cluster-id";
/// Prefix of the setting that holds a node's disk. The node ID follows.
const SETTING_DISK: &str = "disk/";

/// The low bits of a replica ID are the node ID. The bits above distinguish the node's successive
/// replicas.
const NODE_BITS: u32 = 32;
/// Of those upper bits, the lowest this many count the node's earlier disks.
const DISK_BITS: u32 = 8;
/// Maximum number of disk replacements under one node ID.
pub const DISKS_MAX: u32 = (1 << DISK_BITS) - 1;

/// The ID of a node's replica in its Raft group. It changes with each disk, and with each move that
/// brings a replica to the node (`move_number` is that move's number, or 0). A new replica does not
/// know its predecessor's votes, so an ID is never reused.
pub const fn replica_id(node: NodeId, disks: u32, move_number: u32) -> u64 {
    let generation = (move_number as u64) << DISK_BITS | disks as u64;
    node.0 | generation << NODE_BITS
}

/// The node that a replica ID belongs to.
pub const fn node_of(replica: u64) -> NodeId {
    NodeId(replica & ((1 << NODE_BITS) - 1))
}

/// The part of a replica ID that distinguishes it from the node's earlier replicas. It only
/// increases.
pub const fn generation_of(replica: u64) -> u32 {
    (replica >> NODE_BITS) as u32
}

/// The replica's ID on the node's current disk, if that disk is newer.
pub fn with_disk_count(replica: u64, disks: u32) -> u64 {
    let generation = generation_of(replica);
    let move_number = generation >> DISK_BITS;
    if disks > generation & DISKS_MAX {
        let next = replica_id(node_of(replica), disks, move_number);
        invariant!(
            disks > DISKS_MAX || generation_of(next) > generation,
            "replica IDs are never reused: a new disk must give a higher ID"
        );
        next
    } else {
        replica
    }
}

impl CatalogView {
    /// A node's current disk. `None` if it has not reported one.
    pub fn disk_of(&self, node: NodeId) -> Option<Disk> {
        disk_in(self.wire(), node)
    }

    /// The current ID of a node's replica of a range.
    pub fn replica_id(&self, range: RangeId, node: NodeId) -> u64 {
        replica_id_in(self.wire(), node, self.move_number(range, node))
    }

    /// The number of the move that brought a range's replica to a node, or 0 if none did.
    pub fn move_number(&self, range: RangeId, node: NodeId) -> u32 {
        if is_planted(Bug::ReuseReplicaNumber) {
            return 0;
        }
        let move_number = self.moves(range).brought.get(&node.0);
        move_number.copied().unwrap_or(0)
    }

    /// The random ID chosen at bootstrap. 0 if unknown.
    pub fn cluster_id(&self) -> u64 {
        cluster_id_in(self.wire())
    }
}

/// The random ID chosen at bootstrap. 0 if unknown.
fn cluster_id_in(catalog: &wire::Catalog) -> u64 {
    let id = catalog.settings.get(SETTING_CLUSTER);
    let id = id.and_then(|id| u64::from_str_radix(id, 16).ok());
    id.unwrap_or(0)
}

/// The incarnation of keyspace `keyspace_id`, created in this epoch. It distinguishes the keyspace
/// from all others, in this cluster and in clusters with the same name. Session tokens and contexts
/// are bound to it, so that a cluster restored from a backup rejects those issued before the
/// disaster.
///
/// The epoch alone is not unique: a change that is composed of several steps passes through epochs
/// that later changes use again. Keyspace IDs are never reused.
pub(crate) fn new_keyspace_incarnation(catalog: &wire::Catalog, keyspace_id: u32) -> u64 {
    match cluster_id_in(catalog) {
        // Versions without cluster IDs distinguished keyspaces by the epoch alone.
        0 => catalog.epoch,
        id => {
            let numbers = [
                id,
                catalog.epoch,
                if is_planted(Bug::SharedIncarnations) { 0 } else { keyspace_id.into() },
            ];
            stable_hash(numbers.map(u64::to_be_bytes).as_flattened())
        }
    }
}

/// The IDs of the keyspaces whose incarnation a later keyspace has too.
///
/// Release 2 gave a link's state keyspace the incarnation of a future epoch. Of the keyspaces that
/// share one, all but the last therefore hold link state, to which no client or other cluster refers.
pub fn duplicate_incarnations(catalog: &wire::Catalog) -> Vec<u32> {
    if is_planted(Bug::SharedIncarnations) {
        return Vec::new();
    }
    let mut seen = BTreeSet::new();
    let newest_first = catalog.keyspaces.iter().rev();
    let duplicates = newest_first.filter(|keyspace| !seen.insert(keyspace.incarnation));
    duplicates.map(|keyspace| keyspace.id).collect()
}

/// The next catalog, with new incarnations for the [`duplicate_incarnations`].
pub fn with_unique_incarnations(base: &wire::Catalog) -> wire::Catalog {
    let mut next = next_epoch(base);
    for id in duplicate_incarnations(base) {
        renew_incarnation(&mut next, id);
    }
    next
}

fn renew_incarnation(catalog: &mut wire::Catalog, keyspace_id: u32) {
    let incarnation = new_keyspace_incarnation(catalog, keyspace_id);
    for keyspace in catalog.keyspaces.iter_mut().filter(|it| it.id == keyspace_id) {
        keyspace.incarnation = incarnation;
    }
}

/// Sets the ID of a cluster that is being bootstrapped, and the incarnations of its first
/// keyspaces.
pub fn init_cluster_id(catalog: &mut wire::Catalog, id: u64) {
    set_cluster_id_if_missing(catalog, id);
    for keyspace_id in 1..catalog.next_keyspace {
        renew_incarnation(catalog, keyspace_id);
    }
}

/// Gives a cluster an id, if it has none.
pub fn set_cluster_id_if_missing(catalog: &mut wire::Catalog, id: u64) {
    let name = SETTING_CLUSTER.to_string();
    let id = format!("{:016x}", id.max(1));
    catalog.settings.entry(name).or_insert(id);
}

/// The ID of the replica that move number `move_number` created, on the node's disk in this catalog.
pub(crate) fn replica_id_in(catalog: &wire::Catalog, node: NodeId, move_number: u32) -> u64 {
    let disks = disk_in(catalog, node).map_or(0, |disk| disk.added);
    replica_id(node, disks, move_number)
}

/// A node's current disk. `None` if it has not reported one.
pub fn disk_in(catalog: &wire::Catalog, node: NodeId) -> Option<Disk> {
    let value = catalog.settings.get(&format!("{SETTING_DISK}{node}"))?;
    let (id, added) = value.split_once(' ')?;
    Some(Disk {
        id: u64::from_str_radix(id, 16).ok()?,
        added: added.parse().ok()?,
        ..Disk::default()
    })
}

/// Records a node's current disk in a catalog. Returns whether that changed the entry.
pub fn set_disk(catalog: &mut wire::Catalog, node: NodeId, disk: &Disk) -> bool {
    let value = format!("{:016x} {}", disk.id, disk.added);
    let name = format!("{SETTING_DISK}{node}");
    let before = catalog.settings.insert(name, value.clone());
    before != Some(value)
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::{Link, link::Kind};
    use quorate_types::KeyspaceOptions;

    use super::*;
    use crate::catalog::links::with_link;
    use crate::catalog::tests::nodes;
    use crate::catalog::{first_catalog, regions, with_keyspace};

    const DISK: Disk = Disk { id: 7, added: 1, reached: 100, started: 5 };

    #[test]
    fn a_replica_keeps_its_move_on_a_new_disk() {
        // IDs without a move number are the same as in the earliest versions.
        assert_eq!(replica_id(NodeId(3), 1, 0), 3 | 1 << 32);
        let move_number = replica_id(NodeId(3), 1, 7);
        let renewed = with_disk_count(move_number, 2);
        assert_eq!(renewed, replica_id(NodeId(3), 2, 7));
        assert!(generation_of(renewed) > generation_of(move_number));
        assert_eq!(with_disk_count(renewed, 1), renewed, "an old catalog changes nothing");
        assert!(generation_of(replica_id(NodeId(3), 0, 8)) > generation_of(renewed));
    }

    #[test]
    fn keyspaces_of_two_clusters_are_never_the_same() {
        let bootstrapped = |id| {
            let mut first = first_catalog("c", nodes(1), &[]).unwrap();
            init_cluster_id(&mut first, id);
            let options = KeyspaceOptions { replication: 1, ..KeyspaceOptions::default() };
            let next = with_keyspace(&first, "more", &options).unwrap();
            let incarnations = next.keyspaces.iter().map(|keyspace| keyspace.incarnation);
            incarnations.collect::<Vec<_>>()
        };
        let (one, two) = (bootstrapped(7), bootstrapped(8));
        let all: BTreeSet<u64> = one.iter().chain(&two).copied().collect();
        assert_eq!(all.len(), 4, "{one:?} {two:?}");
    }

    /// The keyspaces are `default`, `k`, the state of its link, and `orders`.
    fn catalog_with_keyspace_after_link() -> wire::Catalog {
        let mut base = regions::tests::catalog(3);
        init_cluster_id(&mut base, 7);
        let link = Link {
            name: "east".to_owned(),
            keyspace: "k".to_owned(),
            kind: Kind::BothWays.into(),
            ..Link::default()
        };
        let linked = with_link(&base, &link).unwrap();
        with_keyspace(&linked, "orders", &KeyspaceOptions::default()).unwrap()
    }

    #[test]
    fn keyspace_created_after_a_link_has_its_own_incarnation() {
        let keyspaces = catalog_with_keyspace_after_link().keyspaces;
        let all: BTreeSet<u64> = keyspaces.iter().map(|it| it.incarnation).collect();
        assert_eq!(all.len(), 4);
    }

    #[test]
    fn repair_changes_only_the_link_state() {
        let mut base = catalog_with_keyspace_after_link();
        base.keyspaces[2].incarnation = base.keyspaces[3].incarnation;
        assert_eq!(duplicate_incarnations(&base), [base.keyspaces[2].id]);
        let mut repaired = with_unique_incarnations(&base);
        assert_eq!(duplicate_incarnations(&repaired), [0; 0]);
        repaired.keyspaces[2].incarnation = base.keyspaces[2].incarnation;
        assert_eq!(repaired, next_epoch(&base));
    }

    #[test]
    fn catalog_records_disks() {
        let mut catalog = wire::Catalog::default();
        assert_eq!(disk_in(&catalog, NodeId(3)), None);
        assert!(set_disk(&mut catalog, NodeId(3), &DISK));
        assert!(!set_disk(&mut catalog, NodeId(3), &DISK));
        let found = disk_in(&catalog, NodeId(3)).unwrap();
        assert_eq!((found.id, found.added), (7, 1));
    }
}
