//! Quorum arithmetic: how many copies a level requires, and which nodes are contacted in which order.
//!
//! Pure code over node IDs; reachability is an argument.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_types::{Copies, NodeId};
use thiserror::Error;

/// A range's placement in one epoch of the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Holders {
    /// The nodes that hold the range.
    pub primaries: Vec<NodeId>,
    /// All others, in the order in which they stand in.
    pub stand_ins: Vec<NodeId>,
    /// The number of primaries in this node's region, or in its zone if there are no regions.
    pub local: usize,
    /// The region of each node; empty if there are no regions.
    pub regions: Arc<BTreeMap<NodeId, String>>,
}

/// The level requires more copies than the range has primaries. No effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("{required} copies requested, but the range has only {primaries} primaries")]
pub struct TooManyCopies {
    /// The number of copies that the level requires.
    pub required: usize,
    /// The number of primaries (N).
    pub primaries: usize,
}

impl Holders {
    /// The primaries, then the stand-ins.
    pub(crate) fn members(&self) -> impl Iterator<Item = &NodeId> {
        self.primaries.iter().chain(&self.stand_ins)
    }

    /// How many nodes a level requires.
    ///
    /// # Errors
    /// [`TooManyCopies`], for a number above N.
    pub fn required_copies(&self, copies: Copies) -> Result<usize, TooManyCopies> {
        let primaries = self.primaries.len();
        let required = match copies {
            Copies::One | Copies::Local => 1,
            Copies::Quorum => primaries / 2 + 1,
            // Without a local primary, fall back to a plain quorum.
            Copies::LocalQuorum if self.local == 0 => primaries / 2 + 1,
            Copies::LocalQuorum => self.local / 2 + 1,
            Copies::All => primaries,
            Copies::Count(count) => usize::from(count),
        };
        if required > primaries {
            return Err(TooManyCopies { required, primaries });
        }
        Ok(required)
    }

    /// `quorum` for a local quorum that is a majority of all primaries, any of which counts. Otherwise `copies`.
    pub(crate) fn canonical(&self, copies: Copies) -> Copies {
        let all = self.primaries.len();
        let counts_all = self.regions.is_empty() || self.local == 0 || self.local == all;
        let is_quorum = copies == Copies::LocalQuorum
            && counts_all
            && self.required_copies(copies) == self.required_copies(Copies::Quorum);
        if is_quorum { Copies::Quorum } else { copies }
    }

    /// Whether a node's response counts towards a level that `me` coordinates. For a local level only nodes
    /// in the same region count, unless the range has no primary there.
    pub fn counts(&self, copies: Copies, me: NodeId, node: NodeId) -> bool {
        !copies.is_local() || self.local == 0 || self.regions.get(&me) == self.regions.get(&node)
    }

    /// Sorts the nearest nodes first, if there are regions. Stand-ins in the region of an unreachable primary
    /// come before all other stand-ins, so that their hints need not cross regions a second time.
    pub fn nearest_first(
        &self,
        mut targets: Targets,
        distance: impl Fn(NodeId) -> Duration,
    ) -> Targets {
        if self.regions.is_empty() {
            return targets;
        }
        let steady = targets.primaries.len() - targets.flapping;
        targets.primaries[..steady].sort_by_cached_key(|node| distance(*node));
        let missing = &targets.missing;
        targets.stand_ins.sort_by_cached_key(|node| {
            let is_near_missing =
                missing.iter().any(|it| self.regions.get(it) == self.regions.get(node));
            (!is_near_missing, distance(*node))
        });
        targets
    }

    /// Whether a node holds the range.
    pub fn is_primary(&self, node: NodeId) -> bool {
        self.primaries.contains(&node)
    }

    /// Whether a node is a member of the cluster.
    pub fn is_member(&self, node: NodeId) -> bool {
        self.is_primary(node) || self.stand_ins.contains(&node)
    }

    /// The nodes that a coordinator contacts, in order. Flapping nodes come after steady ones.
    pub fn targets(&self, me: NodeId, reachability: impl Fn(NodeId) -> Reachability) -> Targets {
        let others = |nodes: &[NodeId]| {
            let others = nodes.iter().copied().filter(|node| *node != me);
            let (mut present, mut flapping, mut unreachable) = (Vec::new(), Vec::new(), Vec::new());
            for node in others {
                match reachability(node) {
                    Reachability::Steady => present.push(node),
                    Reachability::Flapping => flapping.push(node),
                    Reachability::Unreachable => unreachable.push(node),
                }
            }
            let count = flapping.len();
            present.append(&mut flapping);
            (present, count, unreachable)
        };
        let (primaries, flapping, missing) = others(&self.primaries);
        let (stand_ins, _, _) = others(&self.stand_ins);
        Targets { primaries, flapping, missing, stand_ins }
    }
}

/// A node's reachability according to the failure detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reachability {
    /// The node is up.
    Steady,
    /// The node is up, but has recently gone down and come back.
    Flapping,
    /// The node is believed to be down.
    Unreachable,
}

/// The nodes that a write is sent to, other than its coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Targets {
    /// Reachable primaries. The last `flapping` of them are flapping.
    pub primaries: Vec<NodeId>,
    /// The number of flapping primaries. A write is sent to them, and to as many stand-ins.
    pub flapping: usize,
    /// Unreachable primaries.
    pub missing: Vec<NodeId>,
    /// Reachable stand-ins, in order.
    pub stand_ins: Vec<NodeId>,
}

/// The nodes that have acknowledged one write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Acks {
    /// Primaries that have it.
    pub primaries: Vec<NodeId>,
    /// Stand-ins that keep a hint of it.
    pub stand_ins: Vec<NodeId>,
}

impl Acks {
    /// Adds a node. Each node counts once.
    pub fn add(&mut self, node: NodeId, primary: bool) {
        let list = if primary { &mut self.primaries } else { &mut self.stand_ins };
        if !list.contains(&node) {
            list.push(node);
        }
    }

    /// How many count: primaries alone if strict.
    pub fn count(&self, strict: bool) -> usize {
        let stand_ins = if strict { 0 } else { self.stand_ins.len() };
        self.primaries.len() + stand_ins
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holders(local: usize) -> Holders {
        Holders {
            primaries: vec![NodeId(1), NodeId(2), NodeId(3)],
            stand_ins: vec![NodeId(4), NodeId(5)],
            local,
            regions: Arc::default(),
        }
    }

    #[test]
    fn local_levels_count_within_the_region_and_the_nearest_are_asked_first() {
        let regions = (1..).map(NodeId).zip(["eu", "asia", "us", "eu", "asia"].map(str::to_owned));
        let holders = Holders { regions: Arc::new(regions.collect()), ..holders(1) };
        let counts = |copies, node| holders.counts(copies, NodeId(1), NodeId(node));
        assert!(counts(Copies::LocalQuorum, 4) && counts(Copies::Quorum, 2));
        assert!(!counts(Copies::LocalQuorum, 2) && !counts(Copies::Local, 3));
        let distance =
            |node: NodeId| Duration::from_millis([0, 150, 20, 0, 150][node.0 as usize - 1]);
        let without = |unreachable: u64| {
            let reachability = |node: NodeId| {
                if node.0 == unreachable { Reachability::Unreachable } else { Reachability::Steady }
            };
            holders.nearest_first(holders.targets(NodeId(1), reachability), distance)
        };
        assert_eq!(without(0).primaries, [NodeId(3), NodeId(2)]);
        assert_eq!(without(0).stand_ins, [NodeId(4), NodeId(5)]);
        assert_eq!(without(2).stand_ins, [NodeId(5), NodeId(4)]);
    }

    #[test]
    fn a_local_quorum_of_the_same_replicas_is_a_quorum() {
        let regions = Arc::new(BTreeMap::from([(NodeId(1), "eu".to_owned())]));
        let is_quorum = |it: Holders| it.canonical(Copies::LocalQuorum) == Copies::Quorum;
        assert_eq!([0, 1, 2, 3].map(|local| is_quorum(holders(local))), [true, false, true, true]);
        let in_regions = |local| is_quorum(Holders { regions: regions.clone(), ..holders(local) });
        assert_eq!([0, 1, 2, 3].map(in_regions), [true, false, false, true]);
    }

    #[test]
    fn required_copies_follow_the_level() {
        let required = |copies| holders(1).required_copies(copies);
        assert_eq!(required(Copies::One), Ok(1));
        assert_eq!(required(Copies::Quorum), Ok(2));
        assert_eq!(required(Copies::All), Ok(3));
        assert_eq!(required(Copies::LocalQuorum), Ok(1));
        assert_eq!(holders(0).required_copies(Copies::LocalQuorum), Ok(2));
        let refused = TooManyCopies { required: 4, primaries: 3 };
        assert_eq!(required(Copies::Count(4)), Err(refused));
        assert!(refused.to_string().contains("3 primaries"));
    }

    #[test]
    fn a_write_goes_to_reachable_primaries_and_stand_ins_in_order() {
        let only = |present: &'static [u64]| {
            move |node: NodeId| {
                if present.contains(&node.0) {
                    Reachability::Steady
                } else {
                    Reachability::Unreachable
                }
            }
        };
        let targets = holders(1).targets(NodeId(1), only(&[2, 4, 5]));
        assert_eq!(targets.primaries, [NodeId(2)]);
        assert_eq!(targets.missing, [NodeId(3)]);
        assert_eq!(targets.stand_ins, [NodeId(4), NodeId(5)]);
        let targets = holders(0).targets(NodeId(4), only(&[5]));
        assert_eq!(targets.primaries, []);
        assert_eq!(targets.missing.len(), 3);
        assert_eq!(targets.stand_ins, [NodeId(5)]);
    }

    #[test]
    fn flapping_nodes_are_contacted_last() {
        let flapping = |node: NodeId| match node.0 {
            2 | 4 => Reachability::Flapping,
            _ => Reachability::Steady,
        };
        let targets = holders(1).targets(NodeId(1), flapping);
        assert_eq!(targets.primaries, [NodeId(3), NodeId(2)]);
        assert_eq!((targets.flapping, targets.missing.len()), (1, 0));
        assert_eq!(targets.stand_ins, [NodeId(5), NodeId(4)]);
    }

    #[test]
    fn a_holder_counts_once_and_stand_ins_only_if_sloppy() {
        let mut tally = Acks::default();
        tally.add(NodeId(1), true);
        tally.add(NodeId(1), true);
        tally.add(NodeId(4), false);
        assert_eq!((tally.count(true), tally.count(false)), (1, 2));
    }
}
