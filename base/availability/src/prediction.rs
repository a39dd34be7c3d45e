//! Predicts the share of a keyspace's keys that each level serves in an outage.
//!
//! The outage is a lasting one: leaders have been elected, staleness bounds have passed, and no replica has been
//! rebuilt yet. The keys are those that were last written before it.

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::{Copies, Ladder, Level, NodeId, Operation, served_ladder};
use serde::Serialize;

use crate::layout::{Layout, LayoutNode};
use crate::range_state::{LevelQuery, RangeState, all_levels};

/// Failures that have not happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outage {
    /// These nodes are down. The others are the only side.
    Down(BTreeSet<NodeId>),
    /// These nodes are the first side of a partition, and the others are the second.
    Partitioned(BTreeSet<NodeId>),
}

/// Shares of a keyspace's keys, from 0 to 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Share {
    /// The keys for which a request succeeds.
    pub served: f64,
    /// The keys for which it succeeds without a fallback and, for a ladder, at its first rung.
    pub guaranteed: f64,
}

/// What a level serves on one side. A share is `None` if the keyspace does not offer the level for that operation.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct LevelPrediction {
    /// The level or ladder.
    pub level: Ladder,
    /// For gets.
    pub read: Option<Share>,
    /// For puts.
    pub write: Option<Share>,
}

/// What the clients of nodes that reach only each other are served.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct SidePrediction {
    /// The nodes of the side. Empty if all nodes are down.
    pub nodes: Vec<NodeId>,
    /// One entry for each level.
    pub levels: Vec<LevelPrediction>,
}

impl Layout {
    /// Predicts the usual levels that the keyspace offers, on each side of an outage.
    pub fn predict(&self, outage: &Outage) -> Vec<SidePrediction> {
        let mut levels: Vec<Level> = Vec::new();
        let local = [Copies::Local, Copies::LocalQuorum].map(Level::eventual);
        let local = local.into_iter().filter(|_| self.has_regions());
        for level in all_levels().into_iter().map(|query| query.level).chain(local) {
            if !levels.contains(&level) {
                levels.push(level);
            }
        }
        self.predict_levels(outage, &Vec::from_iter(levels.into_iter().map(Ladder::from)))
    }

    /// Predicts those of `levels` that the keyspace offers, on each side of an outage.
    pub fn predict_levels(&self, outage: &Outage, levels: &[Ladder]) -> Vec<SidePrediction> {
        let side = |named: &BTreeSet<NodeId>, is_named: bool| {
            let up = self.nodes.iter().filter(|node| node.is_up).map(|node| node.id);
            let nodes = Vec::from_iter(up.filter(|node| named.contains(node) == is_named));
            let levels = levels.iter().map(|level| LevelPrediction {
                level: level.clone(),
                read: self.share(&nodes, Operation::Read, level),
                write: self.share(&nodes, Operation::Write, level),
            });
            let levels = levels.filter(|it| it.read.or(it.write).is_some()).collect();
            SidePrediction { nodes, levels }
        };
        match outage {
            Outage::Down(named) => vec![side(named, false)],
            Outage::Partitioned(named) => vec![side(named, true), side(named, false)],
        }
    }

    /// What a level serves to clients that spread their requests over the nodes of `side`, which reach only each
    /// other. `None` if the keyspace does not offer the level for `operation`.
    pub fn share(&self, side: &[NodeId], operation: Operation, level: &Ladder) -> Option<Share> {
        served_ladder(self.mode, operation, level).ok()?;
        // Thousands of ranges have few distinct sets of primaries.
        let mut weights: BTreeMap<BTreeSet<NodeId>, f64> = BTreeMap::new();
        for range in &self.ranges {
            *weights.entry(range.primaries.iter().copied().collect()).or_default() += range.weight;
        }
        let is_put = !matches!(operation, Operation::Read | Operation::Snapshot);
        let has_local_rung = level.rungs().iter().any(|rung| local_copies(rung.level).is_some());
        let entries = self.nodes.iter().filter(|node| side.contains(&node.id));
        // Only local levels depend on the node that a client calls.
        let entries = Vec::from_iter(entries.take(if has_local_rung { usize::MAX } else { 1 }));
        let (mut sum, mut total) = (Share::default(), 0.0);
        for (primaries, weight) in &weights {
            let range = RangeOnSide { layout: self, primaries, side, is_put };
            for entry in &entries {
                let coordinators = range.coordinators(entry);
                let weight = weight / coordinators.len() as f64;
                for coordinator in coordinators {
                    let mut levels = level.rungs().iter().map(|rung| rung.level);
                    let serves = |level| range.serves(coordinator, level);
                    let first = levels.clone().next();
                    total += weight;
                    if levels.any(serves) {
                        sum.served += weight;
                    }
                    if first.map(without_stand_ins).is_some_and(serves) {
                        sum.guaranteed += weight;
                    }
                }
            }
        }
        let share = |part: f64| if total > 0.0 { part / total } else { 0.0 };
        Some(Share { served: share(sum.served), guaranteed: share(sum.guaranteed) })
    }
}

/// The level that is served exactly if `level` is served without a fallback. A side that has a majority of the
/// primaries elects a leader, so only the fallback `primaries` remains.
const fn without_stand_ins(level: Level) -> Level {
    match level {
        Level::Eventual { copies, ack, .. } => Level::Eventual { copies, strict: true, ack },
        other => other,
    }
}

/// The copies of a level that depends on the locality of its coordinator.
const fn local_copies(level: Level) -> Option<Copies> {
    match level {
        Level::Eventual { copies, .. } if copies.is_local() => Some(copies),
        _ => None,
    }
}

/// Requests for one range on one side.
struct RangeOnSide<'a> {
    layout: &'a Layout,
    primaries: &'a BTreeSet<NodeId>,
    side: &'a [NodeId],
    is_put: bool,
}

impl<'a> RangeOnSide<'a> {
    /// The nodes that may coordinate a request to `entry`. A node without a replica forwards it to a nearest primary.
    fn coordinators(&self, entry: &'a LayoutNode) -> Vec<&'a LayoutNode> {
        let distance = |node: &LayoutNode| (node.id != entry.id, node.region != entry.region);
        let is_candidate =
            |node: &&LayoutNode| self.primaries.contains(&node.id) && self.side.contains(&node.id);
        let mut nodes = Vec::from_iter(self.layout.nodes.iter().filter(is_candidate));
        let Some(least) = nodes.iter().map(|node| distance(node)).min() else {
            return vec![entry];
        };
        nodes.retain(|node| distance(node) == least);
        nodes
    }

    fn serves(&self, coordinator: &LayoutNode, level: Level) -> bool {
        let has_regions = self.layout.has_regions();
        let is_local = |node: &&LayoutNode| {
            if has_regions {
                node.region == coordinator.region
            } else {
                node.zone == coordinator.zone
            }
        };
        let (mut nodes, mut level) = (Vec::from_iter(&self.layout.nodes), level);
        if let (Some(local), Level::Eventual { copies, .. }) = (local_copies(level), &mut level) {
            let nearby = self.layout.nodes.iter().filter(is_local);
            let primaries = nearby.filter(|node| self.primaries.contains(&node.id)).count();
            if primaries > 0 && local == Copies::LocalQuorum {
                *copies = Copies::Count(u8::try_from(primaries / 2 + 1).unwrap_or(u8::MAX));
            }
            // In a cluster without regions, the zone determines only the number of copies.
            if primaries > 0 && has_regions {
                nodes.retain(is_local);
            }
        }
        let nodes = nodes.iter().map(|node| node.id);
        let state = RangeState::settled(nodes, self.primaries, self.side);
        state.availability(&LevelQuery { is_put: self.is_put, level }).problem.is_none()
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::Mode;

    use super::*;
    use crate::layout::LayoutRange;

    /// Nodes in the given regions, and ranges with their primaries and weights.
    fn layout(regions: &[&str], ranges: &[(&[u64], f64)]) -> Layout {
        let node = |(id, region): (u64, &&str)| LayoutNode {
            id: NodeId(id),
            zone: "default".to_owned(),
            region: (*region).to_owned(),
            is_up: true,
        };
        let range = |(primaries, weight): &(&[u64], f64)| LayoutRange {
            primaries: primaries.iter().copied().map(NodeId).collect(),
            weight: *weight,
        };
        let nodes = (1..).zip(regions).map(node).collect();
        Layout { mode: Mode::Mixed, nodes, ranges: ranges.iter().map(range).collect() }
    }

    /// The served and guaranteed percentages of gets, then those of puts.
    fn percentages(layout: &Layout, side: &[u64], level: &str) -> Vec<f64> {
        let side = Vec::from_iter(side.iter().copied().map(NodeId));
        let level = level.parse().expect("a valid level");
        let shares = [Operation::Read, Operation::Write].map(|it| layout.share(&side, it, &level));
        let shares = shares.into_iter().flatten().flat_map(|it| [it.served, it.guaranteed]);
        shares.map(|share| (share * 100.0).round()).collect()
    }

    #[test]
    fn stand_ins_serve_puts_but_gets_need_a_primary() {
        let five = layout(&[""; 5], &[(&[1, 2, 3], 1.0), (&[2, 3, 4], 2.0), (&[3, 4, 5], 1.0)]);
        let minority = |level| percentages(&five, &[1, 2], level);
        assert_eq!(minority("linearizable"), [25.0; 4]);
        assert_eq!(minority("bounded:5s"), [25.0; 2]);
        assert_eq!(minority("stale"), [75.0; 2]);
        assert_eq!(minority("eventual:one"), [75.0, 75.0, 100.0, 75.0]);
        assert_eq!(minority("eventual:quorum"), [75.0, 25.0, 100.0, 25.0]);
        assert_eq!(minority("eventual:quorum,strict"), [25.0; 4]);
        assert_eq!(minority("eventual:all"), [0.0; 4]);
        assert_eq!(minority("linearizable@1s > eventual:one"), [75.0, 25.0, 100.0, 25.0]);
        assert_eq!(percentages(&five, &[1, 2, 3, 4, 5], "eventual:4"), [0.0; 4]);
        assert_eq!(percentages(&five, &[], "eventual:one"), [0.0; 4]);
    }

    #[test]
    fn quorum_gains_nothing_on_three_nodes() {
        let three = layout(&[""; 3], &[(&[1, 2, 3], 1.0)]);
        for side in [&[1][..], &[2, 3]] {
            let at = |level| percentages(&three, side, level);
            assert_eq!(at("eventual:quorum"), at("linearizable"));
        }
    }

    #[test]
    fn local_levels_count_the_region_of_the_coordinator() {
        let regions = layout(&["eu", "eu", "us", "us"], &[(&[1, 2, 3], 1.0)]);
        assert_eq!(percentages(&regions, &[3, 4], "eventual:local_quorum"), [100.0; 4]);
        assert_eq!(percentages(&regions, &[1, 3], "eventual:local_quorum"), [50.0; 4]);
    }

    #[test]
    fn sides_omit_nodes_that_are_down_and_levels_that_are_not_offered() {
        let mut strong = Layout { mode: Mode::Strong, ..layout(&[""; 3], &[(&[1, 2, 3], 1.0)]) };
        strong.nodes[2].is_up = false;
        let sides = strong.predict(&Outage::Down([NodeId(1)].into()));
        assert_eq!(sides[0].nodes, [NodeId(2)]);
        let levels = Vec::from_iter(sides[0].levels.iter().map(|it| it.level.to_string()));
        assert_eq!(levels, ["linearizable", "bounded:5s", "session", "stale"]);
        assert_eq!(sides[0].levels[0].write, Some(Share::default()));
    }
}
