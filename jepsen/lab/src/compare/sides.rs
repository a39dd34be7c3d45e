//! Assigns nodes to the sides of the partition. Does no I/O.

use std::collections::BTreeSet;

use quorate_workloads::Random;

use super::options::{LeaderSide, PartitionShape};
use super::sample::Side;
use crate::error::LabError;
use crate::hosts::Link;

/// The cluster's membership and leader when the sides are chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Topology {
    /// All nodes.
    pub(crate) nodes: Vec<usize>,
    /// The nodes that vote.
    pub(crate) primaries: Vec<usize>,
    /// The leader, if known.
    pub(crate) leader: Option<usize>,
}

/// The nodes of both sides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sides {
    pub(crate) majority: Vec<usize>,
    pub(crate) minority: Vec<usize>,
}

impl Sides {
    pub(crate) fn nodes(&self, side: Side) -> &[usize] {
        match side {
            Side::Majority => &self.majority,
            Side::Minority => &self.minority,
        }
    }

    /// All links between the two sides, in both directions.
    pub(crate) fn links_between(&self) -> BTreeSet<Link> {
        let pairs = self.majority.iter().flat_map(|one| {
            let others = self.minority.iter();
            others.map(move |other| (*one, *other))
        });
        let both_ways = |(a, b)| [Link { from: a, to: b }, Link { from: b, to: a }];
        pairs.flat_map(both_ways).collect()
    }
}

/// Chooses the sides. The minority side gets as many primaries as possible without having a majority,
/// and is filled up with non-primaries if there are any.
///
/// # Errors
///
/// Neither side would have a majority.
pub(crate) fn choose(
    topology: &Topology,
    shape: PartitionShape,
    leader_side: LeaderSide,
    random: &mut Random,
) -> Result<Sides, LabError> {
    let primaries = &topology.primaries;
    let minority_size = match shape {
        PartitionShape::Halves => topology.nodes.len() / 2,
        PartitionShape::Leader => 1,
    };
    let wants_leader = shape == PartitionShape::Leader || leader_side == LeaderSide::Minority;
    let minority_primaries_max = primaries.len().saturating_sub(1) / 2;
    let mut order = random.shuffled(primaries.clone());
    // The first nodes in this order go to the minority side.
    order.sort_by_key(|node| (Some(*node) == topology.leader) != wants_leader);
    let non_primaries = topology.nodes.iter().copied();
    let non_primaries: Vec<usize> =
        non_primaries.filter(|node| !primaries.contains(node)).collect();
    let (few, rest) = order.split_at(minority_primaries_max.min(minority_size));
    let mut minority = few.to_vec();
    minority.extend(random.shuffled(non_primaries).into_iter().chain(rest.iter().copied()));
    minority.truncate(minority_size);
    minority.sort_unstable();
    let others = topology.nodes.iter().copied();
    let majority: Vec<usize> = others.filter(|node| !minority.contains(node)).collect();
    let majority_primaries = primaries.iter().filter(|node| majority.contains(node));
    if 2 * majority_primaries.count() <= primaries.len() {
        let message = format!(
            "splitting {} nodes with {} replicas into halves leaves no side with a majority",
            topology.nodes.len(),
            primaries.len()
        );
        return Err(LabError::refused(message, "use an odd number of nodes, such as --nodes 5"));
    }
    Ok(Sides { majority, minority })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn topology(nodes: usize, primaries: &[usize], leader: usize) -> Topology {
        Topology {
            nodes: (1..=nodes).collect(),
            primaries: primaries.to_vec(),
            leader: Some(leader),
        }
    }

    fn sides(topology: &Topology, leader_side: LeaderSide, seed: u64) -> Sides {
        let mut random = Random::new(seed, 0);
        choose(topology, PartitionShape::Halves, leader_side, &mut random).unwrap()
    }

    #[test]
    fn minority_side_has_a_primary_and_a_stand_in() {
        let topology = topology(5, &[1, 3, 5], 3);
        for seed in 0..20 {
            let sides = sides(&topology, LeaderSide::Minority, seed);
            assert_eq!((sides.majority.len(), sides.minority.len()), (3, 2));
            let primaries = |nodes: &[usize]| nodes.iter().filter(|node| *node % 2 == 1).count();
            assert_eq!(primaries(&sides.minority), 1, "{sides:?}");
            assert!(sides.minority.contains(&3), "{sides:?}");
            assert_eq!(sides.links_between().len(), 12);
        }
    }

    #[test]
    fn leader_is_on_the_requested_side() {
        let topology = topology(5, &[1, 2, 3, 4, 5], 2);
        for seed in 0..20 {
            let with_few = sides(&topology, LeaderSide::Minority, seed);
            assert!(with_few.minority.contains(&2), "{with_few:?}");
            let with_many = sides(&topology, LeaderSide::Majority, seed);
            assert!(with_many.majority.contains(&2), "{with_many:?}");
            assert_eq!(with_many.minority.len(), 2);
        }
        let random = &mut Random::new(1, 0);
        let alone =
            choose(&topology, PartitionShape::Leader, LeaderSide::Majority, random).unwrap();
        assert_eq!(alone.minority, [2]);
    }

    #[test]
    fn partition_without_a_majority_is_rejected() {
        let random = &mut Random::new(1, 0);
        let even = topology(4, &[1, 2, 3, 4], 1);
        assert!(choose(&even, PartitionShape::Halves, LeaderSide::Minority, random).is_err());
        let three = topology(4, &[1, 2, 3], 1);
        assert!(choose(&three, PartitionShape::Halves, LeaderSide::Minority, random).is_ok());
    }
}
