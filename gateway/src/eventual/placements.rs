//! Tells the eventual store where each range's replicas and stand-ins are, from the Raft node's catalog.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use quorate_cluster::catalog::{CatalogView, RangeView};
use quorate_cluster::merges::next_aligning_move;
use quorate_cluster::moves::NO_NODE;
use quorate_eventual::quorum::Holders;
use quorate_eventual::{Merge, Placements, QuorumChange, RangePlacement};
use quorate_raft::RaftNode;
use quorate_types::causal::Dots;
use quorate_types::{Mode, NodeId, RangeId, Ring, Timestamp};
use tracing_mutex::parkinglot::RwLock;

/// The placements derived from one catalog, cached.
#[derive(Default)]
struct PlacementCache {
    /// The source catalog. A node may learn that a range has ended before the catalog records it.
    catalog: Arc<CatalogView>,
    serving: HashMap<RangeId, Arc<RangePlacement>>,
    /// The placements of ranges that have ended, or that are waiting for another range to end.
    inactive: HashMap<RangeId, Arc<RangePlacement>>,
    /// Local ranges whose parents are still in the catalog, or of which this disk is not an initial member.
    eager_ranges: Vec<RangeId>,
    /// Ranges that are to be merged and have no successor yet.
    merging: Vec<RangeId>,
}

/// Derives placements from the Raft node's cached catalog.
pub(super) struct CatalogPlacements {
    raft: RaftNode,
    cache: RwLock<PlacementCache>,
}

impl CatalogPlacements {
    pub(super) fn new(raft: RaftNode) -> CatalogPlacements {
        CatalogPlacements { raft, cache: RwLock::default() }
    }

    fn with_cache<T>(&self, read: impl FnOnce(&PlacementCache) -> T) -> T {
        let catalog = self.raft.catalog();
        {
            let cache = self.cache.read();
            if Arc::ptr_eq(&cache.catalog, &catalog) {
                return read(&cache);
            }
        }
        let mut cache = self.cache.write();
        if !Arc::ptr_eq(&cache.catalog, &catalog) {
            *cache = build_cache(catalog, self.raft.node_id());
        }
        read(&cache)
    }
}

impl Placements for CatalogPlacements {
    fn place(&self, range: RangeId) -> Option<Arc<RangePlacement>> {
        self.with_cache(|cache| cache.serving.get(&range).cloned())
    }

    fn any(&self) -> Option<Arc<RangePlacement>> {
        self.with_cache(|cache| cache.serving.values().next().cloned())
    }

    fn awaited_by_link(&self, range: RangeId) -> Option<Timestamp> {
        let catalog = self.raft.catalog();
        let (keyspace, _) = catalog.range(range)?;
        Some(catalog.link_retention(keyspace, self.raft.expiry_clock())?.from)
    }

    fn was_dropped(&self, range: RangeId) -> bool {
        let catalog = self.raft.catalog();
        catalog.epoch() > 0 && range.0 < catalog.wire().next_range && catalog.range(range).is_none()
    }

    fn former(&self, range: RangeId) -> Option<Arc<RangePlacement>> {
        self.with_cache(|cache| cache.inactive.get(&range).cloned())
    }

    fn successors(&self, range: RangeId) -> Vec<RangeId> {
        let catalog = self.raft.catalog();
        let keyspaces = catalog.keyspaces().iter();
        let successors = keyspaces.flat_map(|keyspace| keyspace.successors_of(range));
        successors.map(|successor| successor.id).collect()
    }

    fn range_of(&self, key: &[u8]) -> Option<RangeId> {
        Some(self.raft.catalog().range_of(key)?.id)
    }

    fn eager_ranges(&self) -> Vec<RangeId> {
        self.with_cache(|cache| cache.eager_ranges.clone())
    }

    fn merging(&self) -> Vec<RangeId> {
        self.with_cache(|cache| cache.merging.clone())
    }

    fn epoch(&self) -> u64 {
        self.raft.catalog().epoch()
    }

    fn has_saved(&self, epoch: u64) -> bool {
        self.raft.saved_catalog_epoch() >= epoch
    }
}

fn build_cache(view: Arc<CatalogView>, local_id: NodeId) -> PlacementCache {
    let catalog = &*view;
    let ring = catalog.ring();
    let has_regions = catalog.has_regions();
    let regions = catalog.nodes().iter().filter(|_| has_regions);
    let regions: Arc<BTreeMap<_, _>> =
        Arc::new(regions.map(|node| (node.id, node.region.clone())).collect());
    let locality_of = |node: NodeId| {
        catalog.node(node).map(|node| if has_regions { &node.region } else { &node.zone })
    };
    let mut cache = PlacementCache::default();
    for keyspace in catalog.keyspaces() {
        if keyspace.options.mode == Mode::Strong {
            continue;
        }
        for range in keyspace.all_ranges() {
            let local = range.replicas.iter();
            let local = local.filter(|node| locality_of(**node) == locality_of(local_id)).count();
            let is_initial_member = |node: &NodeId| {
                range.initial_replica_ids.contains(&catalog.replica_id(range.id, *node))
            };
            let holders = Holders {
                primaries: range.replicas.clone(),
                stand_ins: stand_ins(catalog, &ring, range),
                local,
                regions: regions.clone(),
            };
            let replaced = Some(NodeId(range.moves.replaced)).filter(|node| *node != NO_NODE);
            let placement = RangePlacement {
                keys: range.interval.clone(),
                holders,
                // An initial member that has since lost its disk must be filled like a new replica.
                initial_primaries: (range.replicas.iter().copied())
                    .chain(range.moves.leaving.iter().copied().map(NodeId))
                    .chain(replaced)
                    .filter(is_initial_member)
                    .collect(),
                incoming: range
                    .moves
                    .current
                    .map(|current| NodeId(current.to))
                    .filter(|node| *node != NO_NODE),
                change: QuorumChange {
                    generation: range.moves.generation,
                    filling: Some(NodeId(range.moves.filling)).filter(|node| *node != NO_NODE),
                    is_growing: range.moves.is_growing,
                    replaced,
                    is_pending: !range.has_no_pending_move(),
                    absent: range.moves.absent.iter().copied().map(NodeId).collect(),
                    dead: catalog.dead_nodes().to_vec(),
                },
                leaving: range.moves.leaving.iter().copied().map(NodeId).collect(),
                policy: keyspace.options.conflict,
                has_log: keyspace.options.mode == Mode::Mixed,
                ancestors: range.lineage.ancestors.clone(),
                successors: range.lineage.successors.clone(),
                merge: merge_progress(catalog, range),
            };
            cache.merging.extend(range.lineage.merge.is_some().then_some(range.id));
            let serves = catalog.serves(range.id);
            let lacks_data = !range.lineage.parents.is_empty() || !is_initial_member(&local_id);
            if serves && lacks_data && range.replicas.contains(&local_id) {
                cache.eager_ranges.push(range.id);
            }
            let placements = if serves { &mut cache.serving } else { &mut cache.inactive };
            placements.insert(range.id, Arc::new(placement));
        }
    }
    cache.catalog = view;
    cache
}

/// The progress of a range's merge, if it is being merged.
fn merge_progress(catalog: &CatalogView, range: &RangeView) -> Option<Merge> {
    let Some(merge) = &range.lineage.merge else {
        let parents = catalog.merge_parents(*range.lineage.successors.first()?)?;
        return Some(Merge {
            neighbour: parents.into_iter().find(|parent| *parent != range.id)?,
            number: 0,
            must_collect_old_dots: false,
            old_dots: Dots::new(),
        });
    };
    let (_, neighbour) = catalog.range(RangeId(merge.with))?;
    let are_colocated = next_aligning_move(catalog, range, neighbour).is_none()
        && range.has_no_pending_move()
        && neighbour.has_no_pending_move();
    let is_left = range.interval.end == neighbour.interval.start;
    Some(Merge {
        neighbour: neighbour.id,
        number: merge.number,
        must_collect_old_dots: is_left && are_colocated && merge.old_names.is_empty(),
        old_dots: Dots::from_bytes(&merge.old_names).unwrap_or_default(),
    })
}

/// The nodes without a replica of the range, in ring order, with draining nodes last.
fn stand_ins(catalog: &CatalogView, ring: &Ring, range: &RangeView) -> Vec<NodeId> {
    let primaries = &range.replicas;
    let replication = u8::try_from(primaries.len()).unwrap_or(u8::MAX);
    let placement = ring.place(range.id, replication);
    let walk = placement.primaries.into_iter().chain(placement.stand_ins);
    let mut nodes: Vec<NodeId> = walk.filter(|node| !primaries.contains(node)).collect();
    nodes.sort_by_key(|node| catalog.node(*node).is_some_and(|node| node.draining));
    nodes
}
