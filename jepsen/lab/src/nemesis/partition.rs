//! Computes the links to block for each kind of partition. Does no I/O.
//!
//! Modeled on Jepsen's grudges: halves, a ring in which each node sees a majority, and a bridge.

use std::collections::BTreeSet;

use quorate_workloads::Random;

use crate::hosts::Link;

/// A partition's blocked links and its description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Partition {
    pub(super) blocked_links: BTreeSet<Link>,
    pub(super) description: String,
}

fn both_ways(a: usize, b: usize) -> [Link; 2] {
    [Link { from: a, to: b }, Link { from: b, to: a }]
}

/// All links between the two sides, in both directions.
fn between(one: &[usize], other: &[usize]) -> BTreeSet<Link> {
    let pairs = one.iter().flat_map(|a| other.iter().map(|b| (*a, *b)));
    pairs.flat_map(|(a, b)| both_ways(a, b)).collect()
}

fn format_nodes(nodes: &[usize]) -> String {
    let mut nodes = nodes.to_vec();
    nodes.sort_unstable();
    let ids: Vec<String> = nodes.iter().map(usize::to_string).collect();
    ids.join(" ")
}

/// Splits the nodes randomly into two sides, the first with `first` nodes.
pub(super) fn sides(nodes: Vec<usize>, first: usize, random: &mut Random) -> Partition {
    let nodes = random.shuffled(nodes);
    let (one, other) = nodes.split_at(first);
    Partition {
        blocked_links: between(one, other),
        description: format!("{} | {}", format_nodes(one), format_nodes(other)),
    }
}

/// Isolates the nodes that match `is_isolated` from all others.
pub(super) fn isolate(nodes: &[usize], is_isolated: impl Fn(usize) -> bool) -> Partition {
    let (some, others): (Vec<usize>, Vec<usize>) = nodes.iter().partition(|id| is_isolated(**id));
    Partition {
        blocked_links: between(&some, &others),
        description: format!("{} | {}", format_nodes(&some), format_nodes(&others)),
    }
}

/// Isolates one node from all others.
pub(super) fn isolate_node(nodes: &[usize], node: usize) -> Partition {
    isolate(nodes, |id| id == node)
}

/// Arranges the nodes in a ring. Each reaches its neighbours, with which it forms a different majority.
pub(super) fn majority_ring(nodes: Vec<usize>, random: &mut Random) -> Partition {
    let ring = random.shuffled(nodes);
    let count = ring.len();
    let reach = (count / 2).div_ceil(2);
    let mut blocked_links = BTreeSet::new();
    for (index, node) in ring.iter().enumerate() {
        for (other_index, other) in ring.iter().enumerate() {
            let step = index.abs_diff(other_index);
            if step.min(count - step) > reach {
                blocked_links.extend(both_ways(*node, *other));
            }
        }
    }
    let description = ring.iter().map(usize::to_string).collect::<Vec<_>>();
    let description = format!("ring {}", description.join("-"));
    Partition { blocked_links, description }
}

/// Two sides, with one node that reaches both.
pub(super) fn bridge(nodes: Vec<usize>, random: &mut Random) -> Partition {
    let nodes = random.shuffled(nodes);
    let (middle, rest) = nodes.split_at(1);
    let (one, other) = rest.split_at(rest.len() / 2);
    Partition {
        blocked_links: between(one, other),
        description: format!(
            "{} | {} bridged by {}",
            format_nodes(one),
            format_nodes(other),
            format_nodes(middle)
        ),
    }
}

/// Blocks all outgoing or all incoming traffic of one node.
pub(super) fn one_way(nodes: Vec<usize>, random: &mut Random) -> Partition {
    let node = *random.pick(&nodes);
    let others = nodes.into_iter().filter(|id| *id != node);
    if random.percent(50) {
        Partition {
            blocked_links: others.map(|to| Link { from: node, to }).collect(),
            description: format!("{node} cannot send"),
        }
    } else {
        Partition {
            blocked_links: others.map(|from| Link { from, to: node }).collect(),
            description: format!("{node} cannot receive"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reachable_count(partition: &Partition, nodes: usize, node: usize) -> usize {
        let reachable = |from: &usize| {
            *from == node || !partition.blocked_links.contains(&Link { from: *from, to: node })
        };
        (1..=nodes).filter(reachable).count()
    }

    #[test]
    fn ring_nodes_reach_a_majority_but_not_all() {
        for seed in 0..20 {
            for nodes in [4, 5, 7, 9] {
                let mut random = Random::new(seed, 0);
                let partition = majority_ring((1..=nodes).collect(), &mut random);
                for node in 1..=nodes {
                    let reachable = reachable_count(&partition, nodes, node);
                    assert!(reachable > nodes / 2 && reachable < nodes, "{nodes}: {reachable}");
                }
            }
        }
    }

    #[test]
    fn only_the_bridge_reaches_all_nodes() {
        let partition = bridge((1..=5).collect(), &mut Random::new(1, 0));
        let all = (1..=5).filter(|node| reachable_count(&partition, 5, *node) == 5);
        assert_eq!(all.count(), 1);
    }

    #[test]
    fn sides_are_fully_separated() {
        let partition = sides((1..=5).collect(), 2, &mut Random::new(1, 0));
        assert_eq!(partition.blocked_links.len(), 12);
        assert_eq!(isolate_node(&[1, 2, 3], 2).blocked_links.len(), 4);
    }

    #[test]
    fn one_way_blocks_a_single_direction() {
        for seed in 0..10 {
            let partition = one_way(vec![1, 2, 3], &mut Random::new(seed, 0));
            let back = |cut: &&Link| {
                partition.blocked_links.contains(&Link { from: cut.to, to: cut.from })
            };
            assert_eq!(partition.blocked_links.len(), 2);
            assert_eq!(partition.blocked_links.iter().filter(back).count(), 0);
        }
    }
}
