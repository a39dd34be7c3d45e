//! Which requests a node must serve while a fault lasts, computed from the true state of links, disks and
//! processes. The simulator and the lab compare a cluster's behavior with these rules.
//!
//! The rules know nothing about leaders: they hold whichever replica leads. Callers allow a grace period
//! after each change of state, for failure detection and elections.

use std::collections::BTreeSet;

/// A node must be able to forward a request over this many links.
const HOPS_MAX: usize = 4;

/// The true state of a cluster. Nodes are identified by index, starting at 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterState {
    /// The number of nodes.
    pub nodes: usize,
    /// Nodes whose process is stopped or frozen.
    pub down: BTreeSet<usize>,
    /// Nodes whose disk completes no sync.
    pub stalled: BTreeSet<usize>,
    /// Directed links that drop every message, as (sender, receiver).
    pub blocked: BTreeSet<(usize, usize)>,
}

/// A class of requests with the same requirements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    /// A linearizable read.
    LinearizableRead,
    /// A linearizable write.
    LinearizableWrite,
    /// A read with bounded staleness.
    BoundedRead,
    /// A stale read, or the first read of a session.
    StaleRead,
    /// An eventual read.
    EventualRead {
        /// The number of nodes that must respond.
        copies: usize,
    },
    /// An eventual write, acknowledged from disk.
    EventualWrite {
        /// The number of nodes that must store the write.
        copies: usize,
        /// Whether only the range's replicas count.
        strict: bool,
    },
}

/// What a node must do with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obligation {
    /// The node must serve it.
    Serve,
    /// Either result is correct, for example because it depends on which replica leads.
    Optional,
    /// No correct node can serve it.
    Refuse,
}

impl ClusterState {
    /// A cluster of `nodes` nodes without faults.
    pub fn healthy(nodes: usize) -> ClusterState {
        ClusterState { nodes, ..ClusterState::default() }
    }

    /// Whether both nodes run and messages pass in both directions. A running node is connected to itself.
    pub fn is_connected(&self, one: usize, other: usize) -> bool {
        [(one, other), (other, one)]
            .iter()
            .all(|link| !self.down.contains(&link.0) && !self.blocked.contains(link))
    }

    /// What `node` must do with a request for a range that is stored on `replicas`.
    ///
    /// A linearizable request must be served by a node that can forward it to every replica that could lead.
    /// A weaker level must be served wherever a stronger one must.
    pub fn obligation(&self, node: usize, replicas: &[usize], service: Service) -> Obligation {
        let majority = replicas.len() / 2 + 1;
        let durable = self.with_working_disks(replicas);
        let mut leaders = durable.clone();
        leaders.retain(|leader| self.connected(*leader, &durable) >= majority);
        let routable = self.routable(node);
        let reaches_leader = !leaders.is_empty() && leaders.iter().all(|it| routable.contains(it));
        // A request can be coordinated by the node itself, or by a replica that it forwards to.
        let reaches = |copies, holders: &[usize]| {
            let mut coordinators = holders.iter().filter(|it| routable.contains(it));
            // A node with a stalled disk runs out of memory for the requests that it coordinates.
            !self.stalled.contains(&node) && self.connected(node, holders) >= copies
                || coordinators.any(|it| self.connected(*it, holders) >= copies)
        };
        let all: Vec<usize> = (0..self.nodes).collect();
        let (is_required, is_possible) = match service {
            Service::LinearizableRead => {
                (reaches_leader, self.reachable(node, replicas) >= majority)
            }
            Service::LinearizableWrite => {
                (reaches_leader, self.reachable(node, &durable) >= majority)
            }
            Service::BoundedRead => (reaches_leader, self.reachable(node, replicas) > 0),
            Service::StaleRead => (
                replicas.iter().any(|it| routable.contains(it)),
                self.reachable(node, replicas) > 0,
            ),
            Service::EventualRead { copies } => {
                (reaches(copies, &durable), self.reachable(node, &all) >= copies)
            }
            Service::EventualWrite { copies, strict } => {
                let holders = self.with_working_disks(if strict { replicas } else { &all });
                let stores_alone = copies == 1 && holders.contains(&node);
                (
                    stores_alone || reaches(copies, &durable),
                    self.reachable(node, &holders) >= copies,
                )
            }
        };
        match (is_required, is_possible) {
            (_, false) => Obligation::Refuse,
            (true, true) => Obligation::Serve,
            (false, true) => Obligation::Optional,
        }
    }

    fn with_working_disks(&self, nodes: &[usize]) -> Vec<usize> {
        let nodes = nodes.iter().copied();
        nodes.filter(|node| !self.stalled.contains(node)).collect()
    }

    /// How many of `targets` are connected to `node`.
    fn connected(&self, node: usize, targets: &[usize]) -> usize {
        let targets = targets.iter();
        targets.filter(|it| self.is_connected(node, **it)).count()
    }

    /// The nodes that a path of at most four two-way links connects to `node`.
    pub fn routable(&self, node: usize) -> Vec<usize> {
        (0..HOPS_MAX).fold(vec![node], |reached, _| {
            (0..self.nodes).filter(|next| self.connected(*next, &reached) > 0).collect()
        })
    }

    /// How many of `targets` can receive a message from `node`, over any number of hops.
    fn reachable(&self, node: usize, targets: &[usize]) -> usize {
        let mut reached = BTreeSet::new();
        let mut pending = vec![node];
        while let Some(from) = pending.pop() {
            if !self.down.contains(&from) && reached.insert(from) {
                pending.extend((0..self.nodes).filter(|to| !self.blocked.contains(&(from, *to))));
            }
        }
        targets.iter().filter(|it| reached.contains(it)).count()
    }
}

#[cfg(test)]
mod tests {
    use super::Obligation::{Optional, Refuse, Serve};
    use super::*;

    const ONE: Service = Service::EventualWrite { copies: 1, strict: false };

    fn obligations(state: &ClusterState, service: Service) -> Vec<Obligation> {
        let of = |node| state.obligation(node, &[0, 1, 2], service);
        (0..state.nodes).map(of).collect()
    }

    fn blocked(nodes: usize, links: &[(usize, usize)]) -> ClusterState {
        ClusterState { blocked: links.iter().copied().collect(), ..ClusterState::healthy(nodes) }
    }

    #[test]
    fn one_broken_link_excuses_no_node() {
        let state = blocked(3, &[(0, 1), (1, 0)]);
        assert_eq!(obligations(&state, Service::LinearizableWrite), [Serve; 3]);
    }

    #[test]
    fn a_request_must_cross_four_links_of_a_chain() {
        let shortcuts = (0..7).flat_map(|from| (from + 2..7).map(move |to| (from, to)));
        let state = blocked(7, &shortcuts.collect::<Vec<_>>());
        let writes = obligations(&state, Service::LinearizableWrite);
        assert_eq!(writes, [Serve, Serve, Serve, Serve, Serve, Optional, Optional]);
    }

    #[test]
    fn a_node_that_cannot_send_serves_only_weak_levels() {
        let state = blocked(3, &[(0, 1), (0, 2)]);
        let writes = obligations(&state, Service::LinearizableWrite);
        assert_eq!(writes, [Refuse, Serve, Serve]);
        assert_eq!(obligations(&state, Service::BoundedRead)[0], Optional);
        assert_eq!(obligations(&state, Service::StaleRead), [Serve; 3]);
        assert_eq!(obligations(&state, ONE), [Serve; 3]);
    }

    #[test]
    fn a_stalled_disk_does_not_count_towards_a_majority() {
        let mut state = ClusterState::healthy(3);
        state.stalled.insert(0);
        assert_eq!(obligations(&state, Service::LinearizableWrite), [Serve; 3]);
        state.down.insert(1);
        assert_eq!(obligations(&state, Service::LinearizableWrite), [Refuse; 3]);
        assert_eq!(obligations(&state, ONE), [Serve, Refuse, Serve]);
    }

    #[test]
    fn an_isolated_node_without_a_replica_accepts_writes_but_cannot_read() {
        let state = blocked(4, &[(3, 0), (3, 1), (3, 2)]);
        assert_eq!(obligations(&state, ONE)[3], Serve);
        assert_eq!(obligations(&state, Service::StaleRead)[3], Refuse);
    }
}
