//! Plans replica moves from the catalog and the costs of ranges. No I/O.

mod repair;
mod space;

use std::collections::BTreeMap;

use quorate_proto::internal as wire;
use quorate_types::{NodeId, RangeId};

pub use self::space::Space;
use crate::catalog::moves::{NO_NODE, after_moves, is_pending, with_replica_change};
use crate::catalog::{CatalogError, CatalogView, NodeView};

/// Maximum number of concurrent moves of large replicas to or from one node.
const MOVES_PER_NODE_MAX: usize = 2;
/// The same limit while the cluster serves client traffic.
const MOVES_UNDER_LOAD_MAX: usize = 1;
/// This many moves of small replicas count as one. They take a few round trips, and next to no bandwidth.
const SMALL_MOVES: usize = 32;
/// A replica is small if it is known to need at most this much space.
const SMALL_REPLICA_BYTES: u64 = 1 << 20;
/// Rebalancing moves replicas to a node only if it is at least this many average ranges below its
/// share. A few ranges never divide evenly, and each move costs a copy.
pub const DEFICIT_MIN: f64 = 2.5;
/// A replica moves if its node has this multiple of its share, or if the target lacks as much. The second case fills a new
/// node, whose share leaves each of many others only slightly overloaded.
const OVERLOAD_FACTOR: f64 = 1.05;
/// A range moves only if the two nodes' excess loads differ by at least this multiple of its cost.
const GAP_MIN: f64 = 1.5;

/// The cost of one replica of each range, by size and load, normalized to a mean of 1. An unknown
/// range costs 1.
#[derive(Clone, Debug, Default)]
pub struct Costs {
    by_range: BTreeMap<RangeId, f64>,
    /// Whether the cluster serves client traffic, so that fewer moves run at once.
    pub is_under_load: bool,
    /// The disk space of nodes and ranges.
    pub space: Space,
}

static EQUAL_COSTS: Costs =
    Costs { by_range: BTreeMap::new(), is_under_load: false, space: Space::UNLIMITED };

impl Costs {
    /// Normalizes positive costs given in any unit.
    pub fn new(mut costs: BTreeMap<RangeId, f64>) -> Costs {
        let mean = costs.values().sum::<f64>() / costs.len() as f64;
        costs.values_mut().for_each(|cost| *cost /= mean);
        Costs { by_range: costs, is_under_load: false, space: Space::UNLIMITED }
    }

    fn get(&self, range: RangeId) -> f64 {
        // The meta range is small and has its own set of nodes.
        if range == RangeId::META {
            return 0.0;
        }
        self.by_range.get(&range).copied().unwrap_or(1.0)
    }
}

/// A planned replica move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlannedMove {
    /// The range whose replica moves.
    pub range: RangeId,
    /// The source node.
    pub from: NodeId,
    /// The target node.
    pub to: NodeId,
}

impl PlannedMove {
    /// The next catalog, which starts this move.
    ///
    /// # Errors
    /// [`CatalogError::Refused`] explains why it cannot start.
    pub fn start(&self, base: &wire::Catalog) -> Result<wire::Catalog, CatalogError> {
        with_replica_change(base, self.range, self.from, self.to)
    }
}

/// Each node's load and number of moves in progress. Computed once and reused for many placement
/// decisions.
pub struct Placement<'a> {
    view: &'a CatalogView,
    costs: &'a Costs,
    load: BTreeMap<NodeId, f64>,
    /// In units of the move of a small replica.
    moves: BTreeMap<NodeId, usize>,
    /// The space that the moves in progress will take on each node.
    incoming_bytes: BTreeMap<NodeId, u64>,
}

impl<'a> Placement<'a> {
    /// Computes the placement of a catalog, with equal cost for all ranges.
    pub fn new(view: &'a CatalogView) -> Placement<'a> {
        Placement::with_costs(view, &EQUAL_COSTS)
    }

    fn with_costs(view: &'a CatalogView, costs: &'a Costs) -> Placement<'a> {
        let mut placement = Placement {
            view,
            costs,
            load: BTreeMap::new(),
            moves: BTreeMap::new(),
            incoming_bytes: BTreeMap::new(),
        };
        for range in all_ranges(view) {
            for node in view.replicas(range) {
                *placement.load.entry(*node).or_default() += costs.get(range);
            }
            if let Some(current) = view.moves(range).current {
                let (from, to) = (NodeId(current.from), NodeId(current.to));
                placement.record_move(PlannedMove { range, from, to });
            }
        }
        placement
    }

    fn can_start_move(&self, node: NodeId) -> bool {
        let max = if self.costs.is_under_load { MOVES_UNDER_LOAD_MAX } else { MOVES_PER_NODE_MAX };
        self.moves.get(&node).copied().unwrap_or(0) < max * SMALL_MOVES
    }

    fn record_move(&mut self, planned: PlannedMove) {
        let cost = self.costs.get(planned.range);
        *self.load.entry(planned.to).or_default() += cost;
        *self.load.entry(planned.from).or_default() -= cost;
        let bytes = self.costs.space.range_bytes.get(&planned.range);
        let is_small = bytes.is_some_and(|bytes| *bytes <= SMALL_REPLICA_BYTES);
        for node in [planned.from, planned.to] {
            *self.moves.entry(node).or_default() += if is_small { 1 } else { SMALL_MOVES };
        }
        *self.incoming_bytes.entry(planned.to).or_default() +=
            self.costs.space.needed_bytes(planned.range);
    }

    fn load(&self, node: NodeId) -> f64 {
        self.load.get(&node).copied().unwrap_or(0.0)
    }

    /// A node's load divided by its weight. The least loaded node gets the next replica.
    fn weighted_load(&self, node: &NodeView) -> u64 {
        // In thousandths, since weights are small numbers.
        (self.load(node.id) * 1_000.0 / f64::from(node.weight.max(1))) as u64
    }

    /// The nodes that could take a range's replica that leaves `from`. One that is replacing another of its holders must
    /// stay free for that replica.
    fn candidates(&self, range: RangeId, from: NodeId) -> impl Iterator<Item = &NodeView> {
        let staying = self.view.replicas(range).iter().filter(|it| **it != from);
        let replaced = staying.filter(|it| !self.view.is_dead(**it));
        let reserved = Vec::from_iter(replaced.filter_map(|it| self.view.replacement_of(*it)));
        self.view.available_nodes().filter(move |node| {
            self.fits(range, node.id)
                && !self.view.has_data_on(range, node.id)
                && !reserved.contains(&node.id)
                && self.view.keeps_survival_goal(range, from, node.id)
        })
    }

    /// Picks the target for a range's replica that leaves `from`, among the nodes that satisfy
    /// `is_eligible` and keep the survival goal. Prefers the best spread over regions and zones, then the
    /// lowest load.
    pub fn target(
        &self,
        range: RangeId,
        from: NodeId,
        is_eligible: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let candidates = self.candidates(range, from).filter(|node| is_eligible(node.id));
        let best = candidates.min_by_key(|node| {
            let crowding = self.view.crowding(range, Some((from, node.id)));
            (crowding, self.weighted_load(node), node.id)
        });
        best.map(|node| node.id)
    }
}

/// All ranges, with the meta range last because everything else depends on it.
pub fn all_ranges(view: &CatalogView) -> Vec<RangeId> {
    let keyspaces = view.keyspaces().iter();
    let ranges = keyspaces.flat_map(|keyspace| keyspace.ranges.iter().map(|range| range.id));
    ranges.chain([RangeId::META]).collect()
}

/// The ranges that a node holds, is receiving, or is still handing off.
pub fn ranges_on_node(view: &CatalogView, node: NodeId) -> Vec<RangeId> {
    let mut ranges = all_ranges(view);
    ranges.retain(|range| view.replica_role(*range, node).is_some());
    ranges
}

/// Checks that other nodes can take all replicas of `node`, once the moves in progress have completed.
///
/// # Errors
/// [`CatalogError::Refused`] names a range that no other node can take.
pub fn check_drainable(base: &wire::Catalog, node: NodeId) -> Result<(), CatalogError> {
    let view = CatalogView::new(after_moves(base))?;
    let placement = Placement::new(&view);
    let remaining = view.staying_nodes().filter(|it| it.id != node).count();
    let is_stuck = |range: &RangeId| {
        let wanted = view.range(*range).map(|(it, _)| view.replication_on(it, remaining).into());
        let needs_target = view.replicas(*range).contains(&node)
            && !view.can_remove_replica(*range, node)
            && wanted.is_none_or(|wanted: usize| wanted >= view.replicas(*range).len());
        wanted.is_some_and(|wanted| wanted > remaining)
            || needs_target && placement.target(*range, node, |_| true).is_none()
    };
    let Some(range) = all_ranges(&view).into_iter().find(is_stuck) else {
        return Ok(());
    };
    let keyspace = view.range(range).map_or("(meta)", |(one, _)| &one.name);
    let alternative = view.range(range).map_or_else(String::new, |_| {
        format!(", or lower that with `quorate keyspace alter {keyspace} --replication N`")
    });
    Err(CatalogError::Refused(format!(
        "range {range} of keyspace {keyspace} has {} replica(s), and no other node can take one; add a node \
         first{alternative}",
        view.wanted_replicas(range)
    )))
}

/// The moves to start now. In order of priority: rebuild and resize ranges, drain nodes, relieve full nodes, spread
/// ranges over regions and zones, and balance load. `is_alive` reports whether a node is reachable.
pub fn plan_moves(
    view: &CatalogView,
    costs: &Costs,
    is_alive: impl Fn(NodeId) -> bool,
) -> Vec<PlannedMove> {
    // A replacement needs its ranges to stay where they are.
    let is_replaced = |node: NodeId| {
        view.replacement_of(node).is_some() && !is_alive(node) && !view.is_dead(node)
    };
    let is_replacing = view.nodes().iter().any(|node| is_replaced(node.id));
    let for_repair = Placement::with_costs(view, costs).moves_for_repair(&is_alive);
    if !for_repair.is_empty() && !is_replacing {
        return for_repair;
    }
    let is_draining = |node: &NodeView| node.draining && !node.removed && !view.is_drained(node.id);
    if view.nodes().iter().any(is_draining) {
        return moves_for_drain(view, costs, is_alive);
    }
    if is_replacing {
        return Vec::new();
    }
    let mut planned = Placement::with_costs(view, costs).moves_for_space(&is_alive);
    if planned.is_empty() {
        planned = moves_for_spread(view, costs, &is_alive);
    }
    // A zone may be unable to take its share of the cluster's load, or to give up any. Its nodes still share its own.
    let mut zones: BTreeMap<_, Vec<&NodeView>> = BTreeMap::new();
    for node in view.available_nodes() {
        zones.entry((&node.region, &node.zone)).or_default().push(node);
    }
    let zones = zones.into_values().filter(|nodes| nodes.len() > 1);
    for nodes in std::iter::once(view.available_nodes().collect()).chain(zones) {
        if planned.is_empty() {
            planned = moves_for_balance(view, costs, &nodes, &is_alive);
        }
    }
    planned
}

/// Moves that improve a range's spread. Applies if the cluster has regions or several zones, or the
/// keyspace has a survival goal.
fn moves_for_spread(
    view: &CatalogView,
    costs: &Costs,
    is_alive: &impl Fn(NodeId) -> bool,
) -> Vec<PlannedMove> {
    let has_zones = view.nodes().windows(2).any(|pair| pair[0].zone != pair[1].zone);
    let has_domains = has_zones || view.has_regions();
    let keyspaces =
        view.keyspaces().iter().filter(|it| has_domains || it.geography.survive.is_some());
    let keyspace_ranges =
        keyspaces.map(|keyspace| Vec::from_iter(keyspace.ranges.iter().map(|range| range.id)));
    let mut loads = Placement::with_costs(view, costs);
    let mut planned = Vec::new();
    let spreads_meta = has_domains || view.geography(RangeId::META).survive.is_some();
    for ranges in spreads_meta.then(|| vec![RangeId::META]).into_iter().chain(keyspace_ranges) {
        let best_crowding = ranges.first().map(|range| view.least_crowding(*range));
        for range in ranges {
            let crowding_now = view.crowding(range, None);
            if Some(crowding_now) <= best_crowding || !can_rebalance(view, range, is_alive) {
                continue;
            }
            let is_eligible = |node: NodeId| is_alive(node) && loads.can_start_move(node);
            let sources = view.replicas(range).iter().copied().filter(|from| is_eligible(*from));
            let candidates =
                sources.filter_map(|from| Some((from, loads.target(range, from, is_eligible)?)));
            let best = candidates
                .map(|candidate| (view.crowding(range, Some(candidate)), candidate))
                .min();
            if let Some((_, (from, to))) =
                best.filter(|(crowding_after, _)| *crowding_after < crowding_now)
            {
                let next_move = PlannedMove { range, from, to };
                loads.record_move(next_move);
                planned.push(next_move);
            }
        }
    }
    planned
}

/// Whether a range is moving, splitting or merging, and must finish that first.
fn is_busy(view: &CatalogView, range: RangeId) -> bool {
    let moves = view.moves(range);
    let splits = view.range(range).is_some_and(|(_, range)| range.lineage.is_changing());
    splits || is_pending(moves)
}

/// Whether an optional move may start. With a replica down, its handoff could not finish, and its target
/// could no longer replace the lost node.
fn can_rebalance(view: &CatalogView, range: RangeId, is_alive: &impl Fn(NodeId) -> bool) -> bool {
    !is_busy(view, range) && view.replicas(range).iter().all(|node| is_alive(*node))
}

/// Moves among the nodes in `present`, from those above their weighted share to those that are several ranges below theirs.
fn moves_for_balance(
    view: &CatalogView,
    costs: &Costs,
    present: &[&NodeView],
    is_alive: &impl Fn(NodeId) -> bool,
) -> Vec<PlannedMove> {
    let mut loads = Placement::with_costs(view, costs);
    let weights: f64 = present.iter().map(|node| f64::from(node.weight)).sum();
    let all: f64 = present.iter().map(|node| loads.load(node.id)).sum();
    let share = |node: &NodeView| all * f64::from(node.weight) / weights.max(1.0);
    let is_underloaded = |node: &&&NodeView| share(node) - loads.load(node.id) >= DEFICIT_MIN;
    let mut targets: Vec<&NodeView> = present.iter().filter(is_underloaded).copied().collect();
    targets.retain(|node| is_alive(node.id));
    if targets.is_empty() {
        return Vec::new();
    }
    let mut planned = Vec::new();
    // Heaviest ranges first, to minimize the number of moves.
    let mut ranges = all_ranges(view);
    ranges.sort_by(|one, other| costs.get(*other).total_cmp(&costs.get(*one)));
    for range in ranges {
        let holders = view.replicas(range);
        if range == RangeId::META || !can_rebalance(view, range, is_alive) {
            continue;
        }
        let overload = |node: NodeId| {
            let known = present.iter().find(|it| it.id == node)?;
            let load_factor = loads.load(node) / share(known).max(1e-9);
            (load_factor > 1.0 && is_alive(node) && loads.can_start_move(node))
                .then_some((node, load_factor))
        };
        let sources = holders.iter().filter_map(|node| overload(*node));
        let Some((from, load_factor)) = sources.max_by(|one, other| one.1.total_cmp(&other.1))
        else {
            continue;
        };
        // The move must narrow the gap substantially, or a heavy range would move back and forth.
        let excess = |node| view.node(node).map_or(0.0, |known| loads.load(node) - share(known));
        let helps = |to| excess(from) - excess(to) >= GAP_MIN * costs.get(range);
        let is_starved = |it: &NodeView| loads.load(it.id) * OVERLOAD_FACTOR <= share(it);
        let is_due = |target: &NodeView| load_factor >= OVERLOAD_FACTOR || is_starved(target);
        let is_eligible = |node: NodeId| {
            targets.iter().any(|target| target.id == node && is_due(target))
                && loads.can_start_move(node)
                && helps(node)
        };
        let to = loads.target(range, from, is_eligible);
        let keeps_spread =
            |to: &NodeId| view.crowding(range, Some((from, *to))) <= view.crowding(range, None);
        if let Some(to) = to.filter(keeps_spread) {
            let next_move = PlannedMove { range, from, to };
            loads.record_move(next_move);
            planned.push(next_move);
        }
    }
    planned
}

/// The moves to start now in order to empty draining nodes.
fn moves_for_drain(
    view: &CatalogView,
    costs: &Costs,
    is_alive: impl Fn(NodeId) -> bool,
) -> Vec<PlannedMove> {
    let drained = view.nodes().iter().filter(|n| n.draining && !n.removed);
    let drained: Vec<NodeId> = drained.map(|node| node.id).collect();
    let mut loads = Placement::with_costs(view, costs);
    let mut planned = Vec::new();
    for range in all_ranges(view) {
        let holders = view.replicas(range);
        let from = holders.iter().copied().find(|node| drained.contains(node));
        let is_busy = is_busy(view, range);
        let Some(from) = from.filter(|from| !is_busy && loads.can_start_move(*from)) else {
            continue;
        };
        // Everything depends on the meta range, so it moves last and alone.
        if range == RangeId::META && (!planned.is_empty() || ranges_on_node(view, from).len() > 1) {
            continue;
        }
        let is_eligible = |node: NodeId| is_alive(node) && loads.can_start_move(node);
        let removal = || {
            let are_others_alive = holders.iter().all(|node| *node == from || is_alive(*node));
            (are_others_alive && view.can_remove_replica(range, from)).then_some(NO_NODE)
        };
        if let Some(to) = loads.target(range, from, is_eligible).or_else(removal) {
            let next_move = PlannedMove { range, from, to };
            loads.record_move(next_move);
            planned.push(next_move);
        }
    }
    planned
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::dead_nodes::{with_dead, with_lost, with_rebuilds_paused};
    use crate::catalog::moves::{with_draining, with_move_ended};
    use crate::catalog::tests::nodes;
    use crate::catalog::{first_catalog, with_keyspace};
    use quorate_types::{KeyspaceOptions, Partitioning};

    /// Four nodes in zones a, b, c, c; 16 ranges on three of them each.
    fn catalog() -> wire::Catalog {
        let mut nodes = nodes(4);
        for (node, zone) in nodes.iter_mut().zip(["a", "b", "c", "c"]) {
            node.zone = zone.to_string();
        }
        let voters = [NodeId(1), NodeId(2), NodeId(3)];
        let base = first_catalog("c", nodes, &voters).unwrap();
        let options =
            KeyspaceOptions { partitioning: Partitioning::Hash(16), ..KeyspaceOptions::default() };
        with_keyspace(&base, "h", &options).unwrap()
    }

    #[test]
    fn draining_moves_two_replicas_at_a_time() {
        let drained = with_draining(&catalog(), NodeId(3), true).unwrap();
        let view = CatalogView::new(drained.clone()).unwrap();
        let planned = plan_moves(&view, &EQUAL_COSTS, |_| true);
        assert_eq!(planned.len(), MOVES_PER_NODE_MAX);
        let in_use = Costs { is_under_load: true, ..Costs::default() };
        assert_eq!(plan_moves(&view, &in_use, |_| true).len(), 1);
        let mut full = Costs::default();
        full.space.spare_bytes.insert(NodeId(4), 0);
        assert_eq!(plan_moves(&view, &full, |_| true), []);
        // The one other node of its zone takes them.
        assert!(planned.iter().all(|one| one.to == NodeId(4)), "{planned:?}");
        assert!(planned.iter().all(|one| one.range != RangeId::META));
        let mut next = drained;
        for one in &planned {
            next = with_replica_change(&next, one.range, one.from, one.to).unwrap();
        }
        let view = CatalogView::new(next).unwrap();
        assert_eq!(plan_moves(&view, &EQUAL_COSTS, |_| true), []);
        assert!(ranges_on_node(&view, NodeId(4)).contains(&planned[0].range));
    }

    #[test]
    fn small_replicas_move_together() {
        let drained = with_draining(&after_join(), NodeId(3), true).unwrap();
        let view = CatalogView::new(drained).unwrap();
        let moves = |bytes| {
            let mut costs = Costs::default();
            costs.space.range_bytes.extend(all_ranges(&view).into_iter().map(|it| (it, bytes)));
            plan_moves(&view, &costs, |_| true).len()
        };
        assert_eq!([SMALL_REPLICA_BYTES, SMALL_REPLICA_BYTES + 1].map(moves), [17, 2]);
    }

    #[test]
    fn new_ranges_have_as_few_replicas_as_possible_on_nodes_that_are_down() {
        let down = [NodeId(1), NodeId(2)];
        for (replication, expected) in [(3, 0), (4, 1), (5, 2)] {
            let partitioning = Partitioning::Hash(16);
            let options =
                KeyspaceOptions { replication, partitioning, ..KeyspaceOptions::default() };
            let base = first_catalog("c", nodes(5), &[]).unwrap();
            let mut next = with_keyspace(&base, "h", &options).unwrap();
            crate::catalog::regions::place_new_keyspace(&mut next, "h", &down).unwrap();
            for range in &CatalogView::new(next).unwrap().keyspace("h").unwrap().ranges {
                assert_eq!(range.replicas.len(), usize::from(replication));
                assert_eq!(range.replicas.iter().filter(|it| down.contains(it)).count(), expected);
            }
        }
    }

    /// Runs planned moves until none is left, and counts them.
    fn run_to_completion(mut catalog: wire::Catalog, costs: &Costs) -> (wire::Catalog, usize) {
        for count in 0.. {
            let view = CatalogView::new(catalog.clone()).unwrap();
            let Some(one) = plan_moves(&view, costs, |_| true).first().copied() else {
                return (catalog, count);
            };
            assert!(count < 100, "placement does not converge");
            let range = catalog.ranges.iter_mut().find(|r| r.id == one.range.0);
            let replicas = range.map_or(&mut catalog.meta_voters, |range| &mut range.replicas);
            let leaving = replicas.iter_mut().filter(|node| **node == one.from.0);
            leaving.for_each(|node| *node = one.to.0);
        }
        unreachable!("the loop only ends by returning")
    }

    #[test]
    fn a_new_node_gets_its_share_by_weight() {
        let mut base = catalog();
        for node in &mut base.nodes {
            node.zone = String::new();
        }
        for range in &mut base.ranges {
            range.replicas = vec![1, 2, 3];
        }
        base.nodes[3].weight = 2;
        let all = 3 * base.ranges.len();
        let (settled, moves) = run_to_completion(base, &EQUAL_COSTS);
        let view = CatalogView::new(settled).unwrap();
        let load = |node| ranges_on_node(&view, NodeId(node)).len() - usize::from(node < 4);
        let share = all * 2 / 5;
        // A node holds at most one replica of a range, so a high weight may not get its full share.
        let possible = share.min(view.wire().ranges.len());
        assert!(load(4) + 3 > possible && load(4) <= possible, "{}", load(4));
        assert_eq!(moves, load(4), "no range moves twice");
    }

    #[test]
    fn a_new_node_of_a_large_cluster_gets_its_share() {
        let mut all = nodes(25);
        all.iter_mut().for_each(|node| node.zone.clear());
        let new = all.pop().unwrap();
        let base = first_catalog("c", all, &[1, 2, 3, 4, 5].map(NodeId)).unwrap();
        let options =
            KeyspaceOptions { partitioning: Partitioning::Hash(255), ..KeyspaceOptions::default() };
        let base = with_keyspace(&base, "h", &options).unwrap();
        let mut base = run_to_completion(base, &EQUAL_COSTS).0;
        base.nodes.push(new);
        let view = CatalogView::new(run_to_completion(base, &EQUAL_COSTS).0).unwrap();
        let count = ranges_on_node(&view, NodeId(25)).len();
        assert!((28..=31).contains(&count), "{count} of 768 replicas");
    }

    #[test]
    fn nodes_of_a_larger_zone_share_its_replicas() {
        let mut base = catalog();
        base.ranges.iter_mut().for_each(|range| range.replicas = vec![1, 2, 3]);
        let view = CatalogView::new(run_to_completion(base, &EQUAL_COSTS).0).unwrap();
        let counts = [1, 2, 3, 4].map(|node| ranges_on_node(&view, NodeId(node)).len());
        // The first three also have the meta range.
        assert_eq!(counts, [18, 18, 11, 7]);
    }

    /// Ranges of 10 bytes, and one node with limited space.
    fn costs_with_space(node: u64, spare_bytes: u64) -> Costs {
        let mut costs = Costs::default();
        costs.space.unknown_range_bytes = 10;
        costs.space.spare_bytes.insert(NodeId(node), spare_bytes);
        costs
    }

    #[test]
    fn rebuild_moves_only_what_fits_and_can_be_paused() {
        let mut base = with_dead(&after_join(), NodeId(3), true);
        base.meta_voters = vec![1, 2, 4];
        let moves = |base: &wire::Catalog, spare_bytes| {
            let view = CatalogView::new(base.clone()).unwrap();
            plan_moves(&view, &costs_with_space(4, spare_bytes), |node| node.0 != 3).len()
        };
        assert_eq!([9, 15, 25].map(|bytes| moves(&base, bytes)), [0, 1, 2]);
        let paused = with_rebuilds_paused(&base, true);
        assert_eq!(moves(&paused, 25), 0);
        assert_eq!(moves(&with_lost(&paused, NodeId(3)).unwrap(), 25), 2);
    }

    #[test]
    fn full_node_gives_up_its_largest_range_that_fits() {
        let view = CatalogView::new(after_join()).unwrap();
        let mut costs = costs_with_space(4, 50);
        costs.space.full_nodes.push(NodeId(2));
        costs.space.range_bytes.extend([(RangeId(5), 40), (RangeId(6), 60)]);
        let expected = PlannedMove { range: RangeId(5), from: NodeId(2), to: NodeId(4) };
        assert_eq!(plan_moves(&view, &costs, |_| true), [expected]);
    }

    #[test]
    fn busy_range_counts_as_several_when_balancing() {
        let mut base = catalog();
        base.nodes.iter_mut().for_each(|node| node.zone.clear());
        for range in &mut base.ranges {
            range.replicas = vec![1, 2, 3];
        }
        let moves = |busy: f64| {
            let ids = base.ranges.iter().map(|range| RangeId(range.id));
            let costs = ids.zip([busy].into_iter().chain(std::iter::repeat(1.0)));
            run_to_completion(base.clone(), &Costs::new(costs.collect())).1
        };
        assert_eq!([1.0, 6.0].map(moves), [11, 9]);
    }

    #[test]
    fn heavy_ranges_spread_and_converge() {
        for heavy in 1..=4 {
            let mut base = catalog();
            for keyspace in &mut base.keyspaces {
                keyspace.options.get_or_insert_default().replication = 1;
            }
            for (at, range) in (0..).zip(&mut base.ranges) {
                range.replicas = vec![1 + at % 4];
            }
            assert_eq!(
                run_to_completion(base.clone(), &EQUAL_COSTS).1,
                0,
                "replica counts are already balanced"
            );
            let ids = base.ranges.iter().map(|range| RangeId(range.id));
            let heavy: Vec<RangeId> = ids.clone().step_by(4).take(heavy).collect();
            let costs = ids.map(|id| (id, if heavy.contains(&id) { 30.0 } else { 1.0 }));
            let costs = Costs::new(costs.collect());
            let view = CatalogView::new(run_to_completion(base, &costs).0).unwrap();
            let holders: std::collections::BTreeSet<_> =
                heavy.iter().map(|id| view.replicas(*id)).collect();
            assert_eq!(holders.len(), heavy.len());
        }
    }

    #[test]
    fn placement_converges_to_the_keyspace_policy() {
        use crate::catalog::regions::set_geography;
        use crate::catalog::regions::tests::{by_region, catalog, geography_with};
        let mut base = catalog(3);
        for (survive, leaders, wanted) in [("zone", "us", [0, 3, 0]), ("region", "", [1, 1, 1])] {
            set_geography(&mut base, "k", &geography_with(survive, leaders)).unwrap();
            base = run_to_completion(base, &EQUAL_COSTS).0;
            let view = CatalogView::new(base.clone()).unwrap();
            for range in &view.keyspace("k").unwrap().ranges {
                assert_eq!(by_region(&view, range.id), wanted);
            }
            assert_eq!(by_region(&view, RangeId::META), [2, 2, 1]);
        }
    }

    #[test]
    fn a_few_ranges_stay_where_they_are() {
        let voters = [1, 2, 3, 4, 5].map(NodeId);
        let base = first_catalog("c", nodes(5), &voters).unwrap();
        let base = with_keyspace(&base, "other", &KeyspaceOptions::default()).unwrap();
        let view = CatalogView::new(base).unwrap();
        assert_eq!(plan_moves(&view, &EQUAL_COSTS, |_| true), []);
    }

    #[test]
    fn unreachable_node_gets_no_replicas() {
        let drained = with_draining(&catalog(), NodeId(3), true).unwrap();
        let view = CatalogView::new(drained).unwrap();
        assert_eq!(plan_moves(&view, &EQUAL_COSTS, |node| node != NodeId(4)), []);
        let range = ranges_on_node(&view, NodeId(3))[0];
        assert_eq!(Placement::new(&view).target(range, NodeId(3), |_| false), None);
    }

    #[test]
    fn meta_range_moves_last() {
        let mut drained = with_draining(&catalog(), NodeId(3), true).unwrap();
        for range in &mut drained.ranges {
            range.replicas = vec![1, 2, 4];
        }
        let view = CatalogView::new(drained).unwrap();
        let planned = plan_moves(&view, &EQUAL_COSTS, |_| true);
        let meta = PlannedMove { range: RangeId::META, from: NodeId(3), to: NodeId(4) };
        assert_eq!(planned, [meta]);
    }

    /// All ranges on nodes 1 to 3, and no zones.
    fn after_join() -> wire::Catalog {
        let mut base = catalog();
        base.nodes.iter_mut().for_each(|node| node.zone.clear());
        for range in &mut base.ranges {
            range.replicas = vec![1, 2, 3];
        }
        base
    }

    #[test]
    fn any_node_can_be_drained_at_each_step_of_a_move() {
        let range = RangeId(2);
        let moving = with_replica_change(&after_join(), range, NodeId(2), NodeId(4)).unwrap();
        let handing_off = with_move_ended(&moving, range, (1, 0), true).unwrap();
        for base in [moving, handing_off] {
            for node in (1..=4).map(NodeId) {
                check_drainable(&base, node).unwrap();
            }
            let drained = with_draining(&base, NodeId(2), true).unwrap();
            assert!(check_drainable(&drained, NodeId(1)).is_err());
        }
    }

    #[test]
    fn a_drain_leaves_the_ranges_of_a_lost_node_to_its_replacement() {
        let mut base = after_join();
        base.nodes.push(nodes(5).remove(4));
        let base = crate::replacement::with_replacement(&base, NodeId(3), NodeId(4)).unwrap();
        let view = CatalogView::new(with_draining(&base, NodeId(2), true).unwrap()).unwrap();
        let planned = plan_moves(&view, &EQUAL_COSTS, |node| node != NodeId(3));
        assert!(!planned.is_empty() && planned.iter().all(|it| it.to == NodeId(5)), "{planned:?}");
    }

    #[test]
    fn drained_node_does_not_stop_rebalancing() {
        let mut base = after_join();
        base.nodes.push(nodes(5).remove(4));
        let view = CatalogView::new(with_draining(&base, NodeId(5), true).unwrap()).unwrap();
        let planned = plan_moves(&view, &EQUAL_COSTS, |node| node != NodeId(5));
        assert_eq!(planned.first().map(|one| one.to), Some(NodeId(4)));
    }

    #[test]
    fn ranges_of_a_lost_node_are_not_rebalanced_to_its_spare() {
        let view = CatalogView::new(after_join()).unwrap();
        assert_eq!(plan_moves(&view, &EQUAL_COSTS, |node| node.0 != 3), []);
    }
}
