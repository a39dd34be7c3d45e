//! Availability across all ranges: which levels can be served now, which would be lost if one more node
//! failed, and which nodes must not fail next.
//!
//! The rules are those of `explain`. Ranges in the same state are evaluated once, so this stays fast with
//! thousands of ranges.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use quorate_cluster::catalog::CatalogView;
use quorate_types::{Mode, NodeId, RangeId};
use serde_json::{Value, json};

use super::explain::{Asked, Health, Seen, all_levels};
use crate::gateway::Gateway;
use crate::request::consistency::level_named;

/// The availability of one level across all ranges whose keyspaces support it.
#[derive(Debug, Default)]
pub(crate) struct LevelAcross {
    /// `get`, `put`, or `change` for catalog changes.
    pub(crate) operation: &'static str,
    /// The level as users write it.
    pub(crate) level: String,
    /// The level needs every replica, so any failure makes it unavailable.
    wants_all: bool,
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
pub struct ServedNow {
    pub(crate) levels: Vec<LevelAcross>,
    /// The number of ranges evaluated.
    pub(crate) ranges: usize,
}

/// The state that determines a range's availability. Ranges with equal state are evaluated together.
#[derive(PartialEq, Eq, Hash)]
struct Kind {
    mode: Mode,
    /// For each holder: its ID, whether it is a primary, and whether it is reachable.
    holders: Vec<(NodeId, bool, bool)>,
    /// The leader, if it is unreachable.
    lost_leader: Option<NodeId>,
    is_young: bool,
    health: Health,
}

impl Kind {
    fn of(mode: Mode, seen: &Seen) -> Kind {
        let holders = seen.holders.iter();
        let holders: Vec<_> = holders
            .map(|one| (one.node, one.is_primary, one.reachable))
            .collect();
        let is_lost = |leader: &NodeId| !holders.contains(&(*leader, true, true));
        Kind {
            mode,
            lost_leader: seen.leader.filter(is_lost),
            is_young: seen.is_young(),
            health: seen.health.clone(),
            holders,
        }
    }
}

impl Seen {
    /// Returns the view after `node` has also failed and the others have had time to elect a leader.
    fn without(&self, node: NodeId) -> Seen {
        let mut seen = self.clone();
        let lost = seen.holders.iter_mut().filter(|one| one.node == node);
        lost.for_each(|one| one.reachable = false);
        seen.leader = seen.leader.filter(|leader| *leader != node);
        let at_leader = seen
            .health
            .at_leader
            .take()
            .filter(|_| seen.leader.is_some());
        seen.health.at_leader =
            at_leader.map(|it| it.into_iter().filter(|it| *it != node).collect());
        seen.health.relay = seen
            .health
            .relay
            .filter(|relay| *relay != node && seen.leader.is_some());
        seen.age = None;
        seen
    }

    /// Returns why a level is refused, now or after `without` also fails. `None` if it is served.
    fn problem(&self, asked: &Asked, without: Option<NodeId>) -> Option<String> {
        match without {
            Some(node) => self.without(node).of(asked).problem,
            None => self.of(asked).problem,
        }
    }
}

impl LevelAcross {
    fn of(asked: &Asked) -> LevelAcross {
        let level = level_named(&asked.rung()).map_or_else(String::new, |level| level.to_string());
        LevelAcross {
            operation: if asked.is_put { "put" } else { "get" },
            level,
            wants_all: asked.wants_all(),
            ..LevelAcross::default()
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
            let lost = if problem_of(Some(*node)).is_some() {
                ranges
            } else {
                0
            };
            *self.refused_without.entry(*node).or_default() += lost;
        }
    }

    /// Whether some range refuses the level even though it does not need every replica.
    pub(crate) fn is_lost(&self) -> bool {
        self.refused > 0 && !self.wants_all
    }

    /// Returns the number of additional ranges that would refuse the level if `node` failed.
    fn lost_with(&self, node: NodeId) -> usize {
        let without = self.refused_without.get(&node).copied().unwrap_or(0);
        without.saturating_sub(self.refused)
    }
}

impl ServedNow {
    /// Returns the nodes whose failure would cause the most additional refusals, ignoring levels that need
    /// every replica. Empty if any single node may fail.
    pub(crate) fn must_not_fail(&self) -> Vec<NodeId> {
        let counted = || self.levels.iter().filter(|level| !level.wants_all);
        let nodes: BTreeSet<NodeId> = counted()
            .flat_map(|level| level.refused_without.keys().copied())
            .collect();
        let loss = |node: NodeId| counted().map(|level| level.lost_with(node)).sum::<usize>();
        let most = nodes.iter().map(|node| loss(*node)).max().unwrap_or(0);
        let nodes = nodes
            .into_iter()
            .filter(|node| most > 0 && loss(*node) == most);
        nodes.collect()
    }

    /// Returns the strictest level that more ranges would refuse if `node` failed, and the number of those
    /// ranges.
    pub(crate) fn first_lost_with(&self, node: NodeId) -> Option<(&LevelAcross, usize)> {
        let counted = self.levels.iter().filter(|level| !level.wants_all);
        let mut lost = counted.map(|level| (level, level.lost_with(node)));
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
        let must_not_fail = self.must_not_fail();
        json!({
            "ranges": self.ranges,
            "levels": levels.collect::<Vec<_>>(),
            "must_not_fail": must_not_fail.iter().map(|node| node.0).collect::<Vec<_>>(),
        })
    }
}

impl Gateway {
    /// Whether every range can serve linearizable requests through this node, by the rules of `explain`.
    ///
    /// # Errors
    ///
    /// The first range that cannot, and the reason.
    pub fn serves_linearizable(&self) -> Result<(), String> {
        let catalog = self.node().catalog();
        let keyspaces = catalog.keyspaces().iter();
        let with_log = keyspaces.filter(|keyspace| keyspace.options.mode != Mode::Eventual);
        for range in with_log.flat_map(|keyspace| &keyspace.ranges) {
            if let Some(problem) = self
                .range_seen(range.id, &range.replicas)
                .committed()
                .problem
            {
                return Err(format!("range {}: {problem}", range.id));
            }
        }
        Ok(())
    }

    /// Evaluates the availability of the catalog and of the keyspaces that `may_see` accepts.
    pub(crate) fn served_now(&self, may_see: impl Fn(&str) -> bool) -> ServedNow {
        let catalog = self.node().catalog();
        let mut kinds: HashMap<Kind, (usize, Seen)> = HashMap::new();
        let mut ranges = 0;
        for keyspace in catalog.keyspaces().iter().filter(|one| may_see(&one.name)) {
            for range in &keyspace.ranges {
                let seen = self.range_seen(range.id, &range.replicas);
                let kind = Kind::of(keyspace.options.mode, &seen);
                kinds.entry(kind).or_insert((0, seen)).0 += 1;
                ranges += 1;
            }
        }
        let nodes = standing(&catalog);
        let mut levels: Vec<LevelAcross> = Vec::new();
        for asked in all_levels() {
            let mut across = LevelAcross::of(&asked);
            let served = kinds
                .iter()
                .filter(|(kind, _)| asked.is_served_by(kind.mode));
            for (_, (count, seen)) in served {
                across.add(*count, |without| seen.problem(&asked, without), &nodes);
            }
            levels.push(across);
        }
        levels.retain(|level| level.ranges > 0);
        levels.push(self.catalog_changes(&catalog, &nodes));
        ServedNow { levels, ranges }
    }

    /// Returns why a range refuses linearizable requests now, by the rules of `explain`. `None` if it serves
    /// them, or if its keyspace does not support them.
    pub fn refuses_linearizable(&self, range: RangeId) -> Option<String> {
        let catalog = self.node().catalog();
        let keyspace = catalog.range(range).map(|(keyspace, _)| keyspace);
        if keyspace.is_some_and(|keyspace| keyspace.options.mode == Mode::Eventual) {
            return None;
        }
        let meta = catalog.meta_voters();
        let replicas = if range == RangeId::META {
            &meta[..]
        } else {
            catalog.replicas(range)
        };
        self.range_seen(range, replicas).committed().problem
    }

    /// Evaluates whether the catalog (keyspaces, nodes, users and range placement) can be changed.
    fn catalog_changes(&self, catalog: &CatalogView, nodes: &[NodeId]) -> LevelAcross {
        let seen = self.range_seen(RangeId::META, &catalog.meta_voters());
        let mut across = LevelAcross {
            operation: "change",
            level: "linearizable".to_owned(),
            ..LevelAcross::default()
        };
        let problem_of = |without: Option<NodeId>| match without {
            Some(node) => seen.without(node).committed().problem,
            None => seen.committed().problem,
        };
        across.add(1, problem_of, nodes);
        across
    }
}

/// Returns the nodes that have not been removed from the cluster.
fn standing(catalog: &CatalogView) -> Vec<NodeId> {
    let nodes = catalog.nodes().iter().filter(|node| !node.removed);
    nodes.map(|node| node.id).collect()
}

#[cfg(test)]
mod tests {
    use quorate_eventual::staleness::HolderOutlook;

    use super::*;

    /// A range on nodes 1 to 3, of which the given nodes are reachable.
    fn seen(reachable: &[u64]) -> Seen {
        let holder = |node: u64| HolderOutlook {
            node: NodeId(node),
            is_primary: true,
            reachable: reachable.contains(&node),
            ..HolderOutlook::default()
        };
        Seen {
            health: Health::default(),
            holders: (1..=3).map(holder).collect(),
            leader: Some(NodeId(1)),
            age: None,
        }
    }

    /// Returns the availability of `ranges` ranges that are all in this state.
    fn served(seen: &Seen, ranges: usize) -> ServedNow {
        let nodes: Vec<NodeId> = (1..=3).map(NodeId).collect();
        let level = |asked: Asked| {
            let mut across = LevelAcross::of(&asked);
            across.add(ranges, |without| seen.problem(&asked, without), &nodes);
            across
        };
        ServedNow {
            levels: all_levels().into_iter().map(level).collect(),
            ranges,
        }
    }

    #[test]
    fn any_one_of_three_nodes_may_fail_and_then_none() {
        let all = served(&seen(&[1, 2, 3]), 4);
        assert!(all.must_not_fail().is_empty());
        let two = served(&seen(&[1, 3]), 4);
        assert_eq!(two.must_not_fail(), [NodeId(1), NodeId(3)]);
        let (level, ranges) = two.first_lost_with(NodeId(3)).unwrap();
        assert_eq!((&*level.level, ranges), ("linearizable", 4));
        let put_all = two.levels.iter().find(|level| level.wants_all).unwrap();
        assert_eq!(put_all.refused, 4);
    }

    #[test]
    fn the_last_of_three_nodes_still_serves_what_needs_one() {
        let one = served(&seen(&[1]), 1);
        let refused = one.levels.iter().filter(|level| level.refused > 0);
        let refused: Vec<&str> = refused.map(|level| &*level.level).collect();
        assert!(refused.contains(&"linearizable"), "{refused:?}");
        assert!(!refused.contains(&"stale"), "{refused:?}");
        assert!(!refused.contains(&"eventual:one"), "{refused:?}");
        assert_eq!(one.must_not_fail(), [NodeId(1)]);
    }
}
