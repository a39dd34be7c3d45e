//! The catalog: the cluster's keyspaces, ranges and nodes, and the placement of replicas.
//!
//! It is one value in the meta range, replaced as a whole by compare-and-set on its epoch. Every
//! node works from a cached copy. No I/O.

pub mod access;
pub mod colocation;
pub mod dead_nodes;
pub mod eviction;
pub mod history_retention;
pub mod history_start;
pub mod indexes;
pub mod keyspace_rules;
pub mod link_retention;
pub mod links;
pub mod merges;
pub mod meta_voters;
pub mod moves;
pub mod placement;
pub mod recovery;
pub mod regions;
pub mod replacement;
pub mod replica_ids;
pub mod replication;
pub mod restores;
pub mod split_policy;
pub mod splits;
pub mod version;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use prost::Message;
use quorate_proto::options::{OptionsError, from_wire, to_wire};
use quorate_proto::{internal as wire, v1};
use quorate_types::{
    KeyInterval, KeyspaceId, KeyspaceOptions, NodeId, RangeId, Revision, Ring, RingNode, Splitting,
    encode_key, probe,
};

use crate::catalog::access::view::AccessView;
use crate::catalog::indexes::IndexView;
use crate::catalog::regions::Geography;
use crate::catalog::replica_ids::{new_keyspace_incarnation, replica_id_in};
use crate::catalog::restores::Restore;
use crate::catalog::splits::Lineage;
use crate::catalog::version::{CLUSTER_VERSION, ClusterVersion, SETTING_VERSION};
use crate::etcd_settings;

/// The key of the meta range that holds the catalog.
pub const CATALOG_KEY: &[u8] = b"\0\0\0\0catalog";
/// The keyspace that always exists.
pub const KEYSPACE_DEFAULT: &str = "default";
/// Maximum number of ranges per cluster. New keyspaces and splits beyond it are rejected.
pub const RANGES_MAX: usize = 20_000;

/// The move state of a range whose replicas have never moved.
static NO_MOVES: wire::RangeMoves = wire::RangeMoves {
    count: 0,
    current: None,
    leaving: Vec::new(),
    brought: BTreeMap::new(),
    generation: 0,
    filling: 0,
    is_growing: false,
    absent: Vec::new(),
    replaced: 0,
};

/// Why a catalog cannot be used or changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CatalogError {
    /// The bytes are not a catalog.
    #[error("failed to decode the catalog: {0}")]
    Corrupt(String),
    /// The keyspace options are invalid.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// The name is taken.
    #[error("keyspace {0:?} already exists")]
    KeyspaceExists(String),
    /// There is no such keyspace.
    #[error("keyspace {0:?} does not exist")]
    KeyspaceMissing(String),
    /// More replicas than nodes.
    #[error("{requested} replicas requested, but only {nodes} nodes are available")]
    TooFewNodes {
        /// The replication factor.
        requested: u8,
        /// The number of nodes that accept ranges.
        nodes: usize,
    },
    /// The change would exceed [`RANGES_MAX`].
    #[error("a cluster has at most {RANGES_MAX} ranges")]
    TooManyRanges,
    /// The change is not allowed; the text explains why.
    #[error("{0}")]
    Refused(String),
    /// The change is not allowed because of one request field.
    #[error("{reason}")]
    Field {
        /// The field's name on the wire.
        field: &'static str,
        /// Why the field was rejected.
        reason: String,
    },
}

impl CatalogError {
    /// Attributes a `Refused` error to a request field. Other errors are unchanged.
    pub fn for_field(field: &'static str) -> impl Fn(CatalogError) -> CatalogError {
        move |error| match error {
            CatalogError::Refused(reason) => CatalogError::Field { field, reason },
            other => other,
        }
    }
}

/// A keyspace, ready for routing.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyspaceView {
    /// Its number, the first part of every encoded key.
    pub id: KeyspaceId,
    /// Its name.
    pub name: String,
    /// Its options.
    pub options: KeyspaceOptions,
    /// Distinguishes this keyspace from others of the same name, including those in other clusters.
    pub incarnation: u64,
    /// Whether its ranges are split automatically, manually or never.
    pub splitting: Splitting,
    /// Whether `splitting` is `auto` although the keyspace's creator did not ask for that.
    pub is_auto_by_default: bool,
    /// Whether its replication factor grows with the cluster.
    pub has_automatic_replication: bool,
    /// Keys that are equal up to this separator stay in one range. Empty if unset.
    pub colocation_separator: String,
    /// Its secondary indexes.
    pub indexes: Vec<IndexView>,
    /// The oldest keys are evicted while keys and values exceed this size. 0 disables eviction.
    pub evict_above_bytes: u64,
    /// Its placement policy for regions and zones.
    pub geography: Geography,
    /// Its link to another cluster.
    pub link: Option<v1::Link>,
    /// The restore that created it, if any.
    pub restore: Option<Restore>,
    /// The revision at which a restore or a recovery last discarded writes. Zero if none did, and after a restore
    /// before cluster version 12. See [`history_start`].
    pub history_start: Revision,
    /// Whether etcd revisions are compacted once they are older than its history.
    pub compacts_automatically: bool,
    /// Its ranges in the order of their intervals (and buckets).
    pub ranges: Vec<RangeView>,
    /// Ranges that do not serve requests: they wait for a parent to end, or have ended.
    pub inactive_ranges: Vec<RangeView>,
}

/// A range and its replicas.
#[derive(Clone, Debug, PartialEq)]
pub struct RangeView {
    /// The ID of the range and of its Raft group.
    pub id: RangeId,
    /// The range's interval of encoded keys.
    pub interval: KeyInterval,
    /// Voters; the first is the preferred leader.
    pub replicas: Vec<NodeId>,
    /// The bucket, in hash-partitioned keyspaces.
    pub bucket: u32,
    /// The replica IDs of the group's initial members: see [`CatalogView::replica_id`].
    pub initial_replica_ids: Vec<u64>,
    /// The state of replica moves between nodes.
    pub moves: wire::RangeMoves,
    /// The range's ancestors, and any split or merge in progress.
    pub lineage: Lineage,
}

/// A node's entry in the catalog.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeView {
    /// The node's ID.
    pub id: NodeId,
    /// Its gRPC address, as `HOST:PORT`.
    pub endpoint: String,
    /// Its HTTP address.
    pub http: String,
    /// Its region. Empty if it has none.
    pub region: String,
    /// Its failure domain within the region.
    pub zone: String,
    /// Its share of ranges, relative to the others'.
    pub weight: u32,
    /// The node was removed or replaced and never serves again under this ID.
    pub removed: bool,
    /// The node is being drained: its replicas move to other nodes.
    pub draining: bool,
}

/// One epoch of the catalog, indexed.
#[derive(Clone, Debug, Default)]
pub struct CatalogView {
    wire: wire::Catalog,
    keyspaces: Vec<KeyspaceView>,
    version: ClusterVersion,
    /// Every request looks up several names and ranges, and a tree search is faster than `SipHash`.
    by_name: BTreeMap<String, usize>,
    /// For each range, the index of its keyspace and its index within that keyspace.
    by_range: BTreeMap<RangeId, (usize, usize)>,
    moving: Vec<RangeId>,
    splitting: Vec<RangeId>,
    meta_replicas: Vec<NodeId>,
    nodes: Vec<NodeView>,
    dead_nodes: Vec<NodeId>,
    access: AccessView,
}

impl CatalogView {
    /// Indexes a catalog.
    pub fn new(wire: wire::Catalog) -> Result<CatalogView, CatalogError> {
        CatalogView::with_ended(wire, &BTreeSet::new())
    }

    /// Like [`CatalogView::new`], where some ranges are known to have ended before the catalog
    /// records it. Their successors serve in their place.
    pub fn with_ended(
        wire: wire::Catalog,
        ended: &BTreeSet<RangeId>,
    ) -> Result<CatalogView, CatalogError> {
        let mut keyspaces = Vec::with_capacity(wire.keyspaces.len());
        for keyspace in &wire.keyspaces {
            let options = keyspace.options.clone().unwrap_or_default();
            let options = from_wire(&options, KeyspaceOptions::default())?;
            let (splitting, is_auto_by_default) = split_policy::stored_policy(keyspace);
            keyspaces.push(KeyspaceView {
                indexes: indexes::index_views(keyspace, &options)?,
                evict_above_bytes: keyspace.evict_above_bytes,
                geography: Geography::from_keyspace(keyspace),
                link: keyspace.link.clone(),
                id: KeyspaceId(keyspace.id),
                name: keyspace.name.clone(),
                options,
                incarnation: keyspace.incarnation,
                splitting,
                is_auto_by_default,
                has_automatic_replication: replication::is_automatic(&wire, keyspace),
                colocation_separator: keyspace.together.clone(),
                restore: restores::restore_record(&wire, keyspace.id),
                history_start: history_start::history_start_in(&wire, keyspace.id),
                compacts_automatically: etcd_settings::compacts_automatically(&wire, keyspace.id),
                ranges: Vec::new(),
                inactive_ranges: Vec::new(),
            });
        }
        let position: HashMap<u32, usize> =
            keyspaces.iter().enumerate().map(|(i, k)| (k.id.0, i)).collect();
        let started_successors = splits::started_successors(&wire, ended);
        for range in &wire.ranges {
            let Some(&i) = position.get(&range.keyspace) else {
                continue;
            };
            let lineage = Lineage::from_range(range);
            let list = if lineage.serves(RangeId(range.id), &started_successors) {
                &mut keyspaces[i].ranges
            } else {
                &mut keyspaces[i].inactive_ranges
            };
            list.push(RangeView {
                id: RangeId(range.id),
                interval: KeyInterval { start: range.start.clone(), end: range.end.clone() },
                replicas: range.replicas.iter().copied().map(NodeId).collect(),
                bucket: range.bucket,
                initial_replica_ids: range.founders.clone(),
                moves: range.moves.clone().unwrap_or_default(),
                lineage,
            });
        }
        for keyspace in &mut keyspaces {
            keyspace.ranges.sort_by(|a, b| a.interval.start.cmp(&b.interval.start));
        }
        let by_name = keyspaces.iter().enumerate().map(|(i, k)| (k.name.clone(), i)).collect();
        let nodes = wire.nodes.iter().map(node_view).collect();
        let ranges = keyspaces.iter().enumerate().flat_map(|(i, keyspace)| {
            let ranges = keyspace.all_ranges().enumerate();
            ranges.map(move |(j, range)| (range, (i, j)))
        });
        let by_range = ranges.map(|(range, at)| (range.id, at)).collect();
        let all = || keyspaces.iter().flat_map(KeyspaceView::all_ranges);
        let splitting = all().filter(|range| range.lineage.is_changing());
        let splitting = splitting.map(|range| range.id).collect();
        let moving = all().filter(|range| moves::is_pending(&range.moves));
        let mut moving: Vec<RangeId> = moving.map(|range| range.id).collect();
        if wire.meta_moves.as_ref().is_some_and(moves::is_pending) {
            moving.push(RangeId::META);
        }
        let meta_replicas = wire.meta_voters.iter().copied().map(NodeId).collect();
        let access = wire.access.as_ref().map(AccessView::new);
        Ok(CatalogView {
            access: access.unwrap_or_default(),
            dead_nodes: dead_nodes::dead_nodes_in(&wire),
            meta_replicas,
            version: version::version_of(&wire),
            wire,
            keyspaces,
            by_name,
            by_range,
            moving,
            splitting,
            nodes,
        })
    }

    /// Decodes and indexes a stored catalog.
    pub fn decode(bytes: Bytes) -> Result<CatalogView, CatalogError> {
        let wire =
            wire::Catalog::decode(bytes).map_err(|e| CatalogError::Corrupt(e.to_string()))?;
        CatalogView::new(wire)
    }

    /// Increases with each change. 0 means that there is no catalog yet.
    pub fn epoch(&self) -> u64 {
        self.wire.epoch
    }

    /// The catalog in its wire and storage format.
    pub fn wire(&self) -> &wire::Catalog {
        &self.wire
    }

    /// Users, roles and permissions.
    pub fn access(&self) -> &AccessView {
        &self.access
    }

    /// A keyspace by name.
    pub fn keyspace(&self, name: &str) -> Option<&KeyspaceView> {
        self.by_name.get(name).map(|i| &self.keyspaces[*i])
    }

    /// All keyspaces.
    pub fn keyspaces(&self) -> &[KeyspaceView] {
        &self.keyspaces
    }

    /// All nodes, removed ones included.
    pub fn nodes(&self) -> &[NodeView] {
        &self.nodes
    }

    /// A node by id.
    pub fn node(&self, id: NodeId) -> Option<&NodeView> {
        self.nodes.iter().find(|n| n.id == id)
    }

    /// A range by id, with its keyspace.
    pub fn range(&self, id: RangeId) -> Option<(&KeyspaceView, &RangeView)> {
        let (keyspace, range) = *self.by_range.get(&id)?;
        let keyspace = &self.keyspaces[keyspace];
        let inactive_ranges = || &keyspace.inactive_ranges[range - keyspace.ranges.len()];
        Some((keyspace, keyspace.ranges.get(range).unwrap_or_else(inactive_ranges)))
    }

    /// Whether a range exists and currently serves its keys.
    pub fn serves(&self, range: RangeId) -> bool {
        let found = self.by_range.get(&range);
        found.is_some_and(|(keyspace, at)| *at < self.keyspaces[*keyspace].ranges.len())
    }

    /// Ranges with a replica move in progress, or with a replica that is still filling or handing off data.
    pub fn moving(&self) -> &[RangeId] {
        &self.moving
    }

    /// Ranges that take part in a split or merge, as parents or as successors.
    pub fn splitting(&self) -> &[RangeId] {
        &self.splitting
    }

    /// Voters of the meta range; empty in a catalog that has never been stored.
    pub fn meta_voters(&self) -> Vec<NodeId> {
        self.wire.meta_voters.iter().copied().map(NodeId).collect()
    }

    /// The nodes that hold a range, which may be the meta range. Empty if the range does not exist.
    pub fn replicas(&self, range: RangeId) -> &[NodeId] {
        if range == RangeId::META {
            return &self.meta_replicas;
        }
        self.range(range).map_or(&[], |(_, range)| &range.replicas)
    }

    /// The replica move state of a range, which may be the meta range.
    pub fn moves(&self, range: RangeId) -> &wire::RangeMoves {
        let moves = if range == RangeId::META {
            self.wire.meta_moves.as_ref()
        } else {
            self.range(range).map(|(_, range)| &range.moves)
        };
        moves.unwrap_or(&NO_MOVES)
    }

    /// The ring of all nodes.
    pub fn ring(&self) -> Ring {
        self.filtered_ring(|_| true)
    }

    /// The ring of the nodes that are not removed and satisfy `is_eligible`.
    fn filtered_ring(&self, is_eligible: impl Fn(&NodeView) -> bool) -> Ring {
        let present = self.nodes.iter().filter(|n| !n.removed && is_eligible(n));
        Ring::new(present.map(|n| RingNode { id: n.id, zone: n.zone.clone(), weight: n.weight }))
    }
}

impl KeyspaceView {
    /// All ranges, including those that do not serve yet or no longer serve.
    pub fn all_ranges(&self) -> impl Iterator<Item = &RangeView> {
        self.ranges.iter().chain(&self.inactive_ranges)
    }

    /// The range of a user key, and the encoded key.
    pub fn route(&self, key: &[u8]) -> (&RangeView, Bytes) {
        let encoded = encode_key(self.id, &self.options.partitioning, key);
        (self.route_encoded(&encoded), encoded)
    }

    /// The range of an encoded key.
    pub fn route_encoded(&self, encoded: &[u8]) -> &RangeView {
        let after = self.ranges.partition_point(|r| r.interval.start.as_ref() <= encoded);
        &self.ranges[after.saturating_sub(1)]
    }
}

fn node_view(node: &wire::CatalogNode) -> NodeView {
    NodeView {
        id: NodeId(node.id),
        endpoint: node.endpoint.clone(),
        http: node.http.clone(),
        region: node.region.clone(),
        zone: node.zone.clone(),
        weight: node.weight,
        removed: node.removed,
        draining: node.draining,
    }
}

/// The first catalog of a cluster: its nodes, the default keyspace, and this binary's version.
pub fn first_catalog(
    cluster: &str,
    nodes: Vec<wire::CatalogNode>,
    meta_voters: &[NodeId],
) -> Result<wire::Catalog, CatalogError> {
    let base = wire::Catalog {
        epoch: 0,
        cluster: Bytes::copy_from_slice(cluster.as_bytes()),
        nodes,
        next_range: RangeId::META.0 + 1,
        next_keyspace: 1,
        meta_voters: meta_voters.iter().map(|n| n.0).collect(),
        settings: [(SETTING_VERSION.to_owned(), CLUSTER_VERSION.to_string())].into(),
        ..wire::Catalog::default()
    };
    let nodes = base.nodes.iter().filter(|n| !n.removed).count();
    let replication = u8::try_from(nodes.min(3)).unwrap_or(3);
    let options = KeyspaceOptions { replication, ..KeyspaceOptions::default() };
    let mut first = with_keyspace(&base, KEYSPACE_DEFAULT, &options)?;
    split_policy::set_default_policy(&mut first, KEYSPACE_DEFAULT, &options);
    Ok(first)
}

/// The next catalog, with one more keyspace.
pub fn with_keyspace(
    base: &wire::Catalog,
    name: &str,
    options: &KeyspaceOptions,
) -> Result<wire::Catalog, CatalogError> {
    with_ranges(base, name, options, |id| options.partitioning.intervals(id))
}

/// Like [`with_keyspace`], with the given initial ranges.
pub(crate) fn with_ranges(
    base: &wire::Catalog,
    name: &str,
    options: &KeyspaceOptions,
    intervals: impl FnOnce(KeyspaceId) -> Vec<KeyInterval>,
) -> Result<wire::Catalog, CatalogError> {
    if base.keyspaces.iter().any(|k| k.name == name) {
        return Err(CatalogError::KeyspaceExists(name.to_string()));
    }
    let ring = CatalogView::new(base.clone())?.ring_for_new_ranges(options.replication, &[]);
    if ring.nodes().len() < usize::from(options.replication) {
        let nodes = ring.nodes().len();
        return Err(CatalogError::TooFewNodes { requested: options.replication, nodes });
    }
    let mut next = next_epoch(base);
    let id = KeyspaceId(next.next_keyspace);
    next.next_keyspace += 1;
    next.keyspaces.push(wire::CatalogKeyspace {
        id: id.0,
        name: name.to_string(),
        options: Some(to_wire(options)),
        incarnation: new_keyspace_incarnation(&next, id.0),
        ..wire::CatalogKeyspace::default()
    });
    for (bucket, interval) in (0..options.partitioning.buckets()).cycle().zip(intervals(id)) {
        let range = RangeId(next.next_range);
        next.next_range += 1;
        let placement = ring.place(range, options.replication);
        next.ranges.push(wire::CatalogRange {
            id: range.0,
            keyspace: id.0,
            start: interval.start,
            end: interval.end,
            replicas: placement.primaries.iter().map(|n| n.0).collect(),
            founders: placement
                .primaries
                .iter()
                .map(|node| replica_id_in(base, *node, 0))
                .collect(),
            bucket: bucket.into(),
            ..wire::CatalogRange::default()
        });
    }
    if next.ranges.len() > RANGES_MAX {
        return Err(CatalogError::TooManyRanges);
    }
    regions::place_new_keyspace(&mut next, name, &[])?;
    Ok(next)
}

/// The next catalog, with new options for a keyspace. Checks nothing: see [`keyspace_rules`].
pub fn with_options(
    base: &wire::Catalog,
    name: &str,
    options: &KeyspaceOptions,
) -> Result<wire::Catalog, CatalogError> {
    let mut next = next_epoch(base);
    keyspace_mut(&mut next, name)?.options = Some(to_wire(options));
    Ok(next)
}

/// A keyspace of a catalog that is being changed.
pub(crate) fn keyspace_mut<'a>(
    next: &'a mut wire::Catalog,
    name: &str,
) -> Result<&'a mut wire::CatalogKeyspace, CatalogError> {
    let keyspace = next.keyspaces.iter_mut().find(|existing| existing.name == name);
    keyspace.ok_or_else(|| CatalogError::KeyspaceMissing(name.to_owned()))
}

/// The next catalog, without a keyspace and its ranges.
pub fn without_keyspace(base: &wire::Catalog, name: &str) -> Result<wire::Catalog, CatalogError> {
    if name == KEYSPACE_DEFAULT {
        let reason = format!("keyspace {KEYSPACE_DEFAULT:?} always exists and cannot be dropped");
        return Err(CatalogError::Refused(reason));
    }
    let mut next = next_epoch(base);
    let missing = || CatalogError::KeyspaceMissing(name.to_string());
    let found = base.keyspaces.iter().find(|k| k.name == name);
    let found = found.ok_or_else(missing)?;
    links::before_drop(&mut next, found)?;
    remove_keyspace(&mut next, found.id);
    Ok(next)
}

/// Removes a keyspace, its ranges and its settings.
pub(crate) fn remove_keyspace(next: &mut wire::Catalog, id: u32) {
    next.keyspaces.retain(|k| k.id != id);
    next.ranges.retain(|r| r.keyspace != id);
    restores::set_restore_record(next, id, None);
    history_start::set_history_start(next, id, Revision::ZERO);
    etcd_settings::set_compaction(next, id, false);
    replication::forget_keyspace(next, id);
    links::forget_keyspace(next, id);
}

/// The next catalog, with `node` registered as given. `None` if it already is, or was removed.
pub fn with_node(base: &wire::Catalog, node: &wire::CatalogNode) -> Option<wire::Catalog> {
    if is_registered(base, node) {
        return None;
    }
    let mut next = next_epoch(base);
    match next.nodes.iter_mut().find(|n| n.id == node.id) {
        // A removed identity stays removed.
        Some(existing) if existing.removed => return None,
        Some(existing) => *existing = merge_registration(existing, node),
        None => next.nodes.push(node.clone()),
    }
    Some(next)
}

/// Whether a node is registered as given.
pub fn is_registered(base: &wire::Catalog, node: &wire::CatalogNode) -> bool {
    let mut nodes = base.nodes.iter();
    nodes.any(|existing| existing.id == node.id && *existing == merge_registration(existing, node))
}

/// Combines the fields that a node reports with those that operators set.
fn merge_registration(existing: &wire::CatalogNode, node: &wire::CatalogNode) -> wire::CatalogNode {
    wire::CatalogNode { draining: existing.draining, ..node.clone() }
}

/// The next catalog, where node `replacement` replaces node `old` in one range.
///
/// # Errors
/// [`CatalogError::Refused`] while the range is moving a replica, splitting or merging, and if both
/// nodes hold it.
pub fn with_replica_replaced(
    base: &wire::Catalog,
    range: RangeId,
    old: NodeId,
    replacement: NodeId,
) -> Result<wire::Catalog, CatalogError> {
    let view = CatalogView::new(base.clone())?;
    replacement::check_is_settled(&view, range)?;
    replacement::check_not_shared(&view, range, old, replacement)?;
    let mut next = next_epoch(base);
    moves::replace_replica(&mut next, range, old, replacement);
    Ok(next)
}

/// The next catalog, where a node is marked as permanently removed.
pub fn with_node_removed(base: &wire::Catalog, node: NodeId) -> wire::Catalog {
    probe!("cluster: node removed");
    let mut next = next_epoch(base);
    for existing in next.nodes.iter_mut().filter(|n| n.id == node.0) {
        existing.removed = true;
    }
    dead_nodes::forget_node(&mut next, node);
    moves::clear_handoffs(&mut next, node);
    replacement::clear_replacement(&mut next, node);
    version::clear_skipped(&mut next, node);
    next
}

/// A copy of the catalog with the next epoch. Every change starts with it.
pub fn next_epoch(base: &wire::Catalog) -> wire::Catalog {
    wire::Catalog { epoch: base.epoch + 1, ..base.clone() }
}

/// The next catalog after applying `change` to each item, all in a single epoch.
///
/// # Errors
/// The first error that `change` returns.
pub fn apply_batch<T>(
    base: &wire::Catalog,
    items: &[T],
    change: impl Fn(&wire::Catalog, &T) -> Result<wire::Catalog, CatalogError>,
) -> Result<wire::Catalog, CatalogError> {
    let mut items = items.iter();
    let next = items.try_fold(base.clone(), |next, item| change(&next, item))?;
    Ok(wire::Catalog { epoch: base.epoch + 1, ..next })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use quorate_types::Partitioning;

    pub(crate) fn nodes(count: u64) -> Vec<wire::CatalogNode> {
        (1..=count)
            .map(|id| wire::CatalogNode {
                id,
                endpoint: format!("127.0.0.1:{}", 7450 + id),
                weight: 1,
                ..wire::CatalogNode::default()
            })
            .collect()
    }

    #[test]
    fn the_first_catalog_has_the_default_keyspace_on_three_nodes() {
        let view = CatalogView::new(first_catalog("c", nodes(5), &[]).unwrap()).unwrap();
        assert_eq!(view.epoch(), 1);
        let keyspace = view.keyspace("default").unwrap();
        assert_eq!(keyspace.ranges.len(), 1);
        assert_eq!(keyspace.ranges[0].replicas.len(), 3);
    }

    #[test]
    fn every_key_has_exactly_one_range() {
        let base = first_catalog("c", nodes(3), &[]).unwrap();
        let options =
            KeyspaceOptions { partitioning: Partitioning::Hash(16), ..Default::default() };
        let view = CatalogView::new(with_keyspace(&base, "h", &options).unwrap()).unwrap();
        let keyspace = view.keyspace("h").unwrap();
        assert_eq!(keyspace.ranges.len(), 16);
        for i in 0..1000u32 {
            let (range, encoded) = keyspace.route(&i.to_be_bytes());
            assert!(range.interval.contains(&encoded));
            let others = keyspace.ranges.iter().filter(|r| r.interval.contains(&encoded));
            assert_eq!(others.count(), 1);
        }
    }

    #[test]
    fn names_are_unique_and_default_cannot_be_dropped() {
        let base = first_catalog("c", nodes(3), &[]).unwrap();
        let again = with_keyspace(&base, "default", &KeyspaceOptions::default());
        assert_eq!(again, Err(CatalogError::KeyspaceExists("default".into())));
        assert!(matches!(without_keyspace(&base, "default"), Err(CatalogError::Refused(_))));
    }

    #[test]
    fn draining_flag_survives_reregistration() {
        let mut base = first_catalog("c", nodes(3), &[]).unwrap();
        base.nodes[1].draining = true;
        let mut me = nodes(3)[1].clone();
        assert_eq!(with_node(&base, &me), None);
        me.endpoint = "127.0.0.1:9".to_string();
        let moved = with_node(&base, &me).unwrap();
        assert!(moved.nodes[1].draining);
        assert_eq!(moved.nodes[1].endpoint, me.endpoint);
    }

    #[test]
    fn a_replaced_node_stays_removed() {
        let base = with_node_removed(&first_catalog("c", nodes(3), &[]).unwrap(), NodeId(2));
        assert_eq!(with_node(&base, &nodes(3)[1]), None);
    }
}
