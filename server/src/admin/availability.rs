//! Availability across all ranges: which levels can be served now, which would be lost if one more node
//! failed, and which nodes must not fail next.
//!
//! The rules are those of `explain`. Ranges in the same state are evaluated once, so this stays fast with
//! thousands of ranges.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use quorate_availability::range_state::{Health, Holder, LevelQuery, RangeState, all_levels};
use quorate_cluster::catalog::CatalogView;
use quorate_types::{Mode, NodeId, RangeId};
use serde_json::{Value, json};

use crate::admin::Admin;

/// The availability of one level across all ranges whose keyspaces support it.
#[derive(Debug, Default)]
pub(crate) struct LevelAvailability {
    /// `get`, `put`, or `change` for catalog changes.
    pub(crate) operation: &'static str,
    /// The level as users write it.
    pub(crate) level: String,
    /// The level needs every replica, so any failure makes it unavailable.
    needs_all_replicas: bool,
    /// The number of ranges that support the level.
    pub(crate) ranges: usize,
    /// The number of those ranges that refuse it now.
    pub(crate) refused: usize,
    /// The reason why one of them refuses it.
    pub(crate) problem: String,
    /// For each node, the number of ranges that would refuse the level if that node also failed.
    pub(crate) refused_without: BTreeMap<NodeId, usize>,
}

/// The availability of each level, as this node sees it.
#[derive(Debug, Default)]
pub struct ClusterAvailability {
    pub(crate) levels: Vec<LevelAvailability>,
    /// The number of ranges evaluated.
    pub(crate) ranges: usize,
}

/// The state that determines a range's availability. Ranges with equal state are evaluated together.
#[derive(PartialEq, Eq, Hash)]
struct RangeClass {
    mode: Mode,
    holders: Vec<Holder>,
    /// The leader, if it is unreachable.
    lost_leader: Option<NodeId>,
    is_fresh: bool,
    health: Health,
}

impl RangeClass {
    fn new(mode: Mode, state: &RangeState) -> RangeClass {
        let holders = state.holders.clone();
        let is_lost = |leader: &NodeId| {
            !holders.contains(&Holder { node: *leader, is_primary: true, reachable: true })
        };
        RangeClass {
            mode,
            lost_leader: state.leader.filter(is_lost),
            is_fresh: state.is_fresh(),
            health: state.health.clone(),
            holders,
        }
    }
}

impl LevelAvailability {
    fn new(query: &LevelQuery) -> LevelAvailability {
        LevelAvailability {
            operation: if query.is_put { "put" } else { "get" },
            level: query.level.to_string(),
            needs_all_replicas: query.needs_all_replicas(),
            ..LevelAvailability::default()
        }
    }

    /// Adds a group of ranges that are in the same state.
    fn add(
        &mut self,
        ranges: usize,
        problem_of: impl Fn(Option<NodeId>) -> Option<String>,
        nodes: &[NodeId],
    ) {
        self.ranges += ranges;
        if let Some(problem) = problem_of(None) {
            self.refused += ranges;
            // Choose deterministically among several reasons.
            if self.problem.is_empty() || problem < self.problem {
                self.problem = problem;
            }
        }
        for node in nodes {
            let lost = if problem_of(Some(*node)).is_some() { ranges } else { 0 };
            *self.refused_without.entry(*node).or_default() += lost;
        }
    }

    /// Whether some range refuses the level even though it does not need every replica.
    pub(crate) fn is_lost(&self) -> bool {
        self.refused > 0 && !self.needs_all_replicas
    }

    /// Returns the number of additional ranges that would refuse the level if `node` failed.
    fn newly_refused_without(&self, node: NodeId) -> usize {
        let without = self.refused_without.get(&node).copied().unwrap_or(0);
        without.saturating_sub(self.refused)
    }
}

impl ClusterAvailability {
    /// Returns all nodes whose failure would cause additional refusals, ignoring levels that need every replica. Empty
    /// if any single node may fail.
    pub(crate) fn critical_nodes(&self) -> Vec<NodeId> {
        let nodes = self.levels.iter().flat_map(|level| level.refused_without.keys().copied());
        let mut nodes = BTreeSet::from_iter(nodes);
        nodes.retain(|node| self.first_level_lost_without(*node).is_some());
        nodes.into_iter().collect()
    }

    /// Returns the strictest level that more ranges would refuse if `node` failed, and the number of those
    /// ranges.
    pub(crate) fn first_level_lost_without(
        &self,
        node: NodeId,
    ) -> Option<(&LevelAvailability, usize)> {
        let relevant = self.levels.iter().filter(|level| !level.needs_all_replicas);
        let mut lost = relevant.map(|level| (level, level.newly_refused_without(node)));
        lost.find(|(_, ranges)| *ranges > 0)
    }

    /// The levels as JSON, for the console.
    pub fn as_json(&self) -> Value {
        let levels = self.levels.iter().map(|level| {
            let without = level.refused_without.iter();
            let without = without.map(|(node, ranges)| json!({"node": node.0, "refused": ranges}));
            json!({
                "operation": level.operation,
                "level": level.level,
                "ranges": level.ranges,
                "refused": level.refused,
                "problem": level.problem,
                "without": without.collect::<Vec<_>>(),
            })
        });
        let critical_nodes = self.critical_nodes();
        json!({
            "ranges": self.ranges,
            "levels": levels.collect::<Vec<_>>(),
            "must_not_fail": critical_nodes.iter().map(|node| node.0).collect::<Vec<_>>(),
        })
    }
}

impl Admin<'_> {
    /// Evaluates the availability of the catalog and of the keyspaces that `is_visible` accepts.
    pub(crate) fn availability(&self, is_visible: impl Fn(&str) -> bool) -> ClusterAvailability {
        let catalog = self.node().catalog();
        let mut classes: HashMap<RangeClass, (usize, RangeState)> = HashMap::new();
        let mut ranges = 0;
        for keyspace in catalog.keyspaces().iter().filter(|one| is_visible(&one.name)) {
            for range in &keyspace.ranges {
                let state = self.gateway.health().range_state(range.id, &range.replicas);
                let class = RangeClass::new(keyspace.options.mode, &state);
                classes.entry(class).or_insert((0, state)).0 += 1;
                ranges += 1;
            }
        }
        let nodes = active_nodes(&catalog);
        let mut levels: Vec<LevelAvailability> = Vec::new();
        for query in all_levels() {
            let mut summary = LevelAvailability::new(&query);
            let served = classes.iter().filter(|(class, _)| query.is_served_by(class.mode));
            for (_, (count, state)) in served {
                summary.add(*count, |without| state.problem(&query, without), &nodes);
            }
            levels.push(summary);
        }
        levels.retain(|level| level.ranges > 0);
        levels.push(self.catalog_availability(&catalog, &nodes));
        ClusterAvailability { levels, ranges }
    }

    /// Evaluates whether the catalog (keyspaces, nodes, users and range placement) can be changed.
    fn catalog_availability(&self, catalog: &CatalogView, nodes: &[NodeId]) -> LevelAvailability {
        let state = self.gateway.health().range_state(RangeId::META, &catalog.meta_voters());
        let mut summary = LevelAvailability {
            operation: "change",
            level: "linearizable".to_owned(),
            ..LevelAvailability::default()
        };
        let problem_of = |without: Option<NodeId>| match without {
            Some(node) => state.after_failure(node).commit_availability().problem,
            None => state.commit_availability().problem,
        };
        summary.add(1, problem_of, nodes);
        summary
    }
}

/// Returns the nodes that have not been removed from the cluster.
fn active_nodes(catalog: &CatalogView) -> Vec<NodeId> {
    let nodes = catalog.nodes().iter().filter(|node| !node.removed);
    nodes.map(|node| node.id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A range on nodes 1 to 3, of which the given nodes are reachable.
    fn state(reachable: &[u64]) -> RangeState {
        let holder = |node: u64| Holder {
            node: NodeId(node),
            is_primary: true,
            reachable: reachable.contains(&node),
        };
        RangeState {
            health: Health { is_primary: true, ..Health::default() },
            holders: (1..=3).map(holder).collect(),
            leader: Some(NodeId(1)),
            age: None,
        }
    }

    /// Returns the availability of `ranges` ranges that are all in this state.
    fn served(state: &RangeState, ranges: usize) -> ClusterAvailability {
        let nodes: Vec<NodeId> = (1..=3).map(NodeId).collect();
        let level = |query: LevelQuery| {
            let mut summary = LevelAvailability::new(&query);
            summary.add(ranges, |without| state.problem(&query, without), &nodes);
            summary
        };
        ClusterAvailability { levels: all_levels().into_iter().map(level).collect(), ranges }
    }

    #[test]
    fn three_nodes_tolerate_exactly_one_failure() {
        let all = served(&state(&[1, 2, 3]), 4);
        assert!(all.critical_nodes().is_empty());
        let two = served(&state(&[1, 3]), 4);
        assert_eq!(two.critical_nodes(), [NodeId(1), NodeId(3)]);
        let (level, ranges) = two.first_level_lost_without(NodeId(3)).unwrap();
        assert_eq!((&*level.level, ranges), ("linearizable", 4));
        let put_all = two.levels.iter().find(|level| level.needs_all_replicas).unwrap();
        assert_eq!(put_all.refused, 4);
    }

    #[test]
    fn replica_that_cannot_vote_makes_the_others_critical() {
        let mut state = state(&[1, 2, 3]);
        state.health.non_voters.insert(NodeId(3));
        assert_eq!(served(&state, 1).critical_nodes(), [NodeId(1), NodeId(2)]);
    }

    #[test]
    fn node_is_critical_even_if_fewer_ranges_need_it() {
        let mut availability = served(&state(&[1, 3]), 4);
        availability.levels[0].refused_without.insert(NodeId(4), 1);
        assert_eq!(availability.critical_nodes(), [1, 3, 4].map(NodeId));
    }

    #[test]
    fn last_node_serves_single_replica_levels() {
        let one = served(&state(&[1]), 1);
        let refused = one.levels.iter().filter(|level| level.refused > 0);
        let refused: Vec<&str> = refused.map(|level| &*level.level).collect();
        assert!(refused.contains(&"linearizable"), "{refused:?}");
        assert!(!refused.contains(&"stale"), "{refused:?}");
        assert!(!refused.contains(&"eventual:one"), "{refused:?}");
        assert_eq!(one.critical_nodes(), [NodeId(1)]);
    }
}
