//! Which levels a range can serve in a given state. These rules mirror those that serve requests (`read_point`
//! and the eventual store's coordinator). No I/O.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_types::{Ack, Copies, Level, Mode, NodeId};

/// The staleness bound used to represent the `bounded` level.
pub const STALENESS_BOUND: Duration = Duration::from_secs(5);

/// One row of the `explain` table: an operation at a level.
#[derive(Clone, Copy)]
pub struct LevelQuery {
    /// Whether it is a put instead of a get.
    pub is_put: bool,
    /// The consistency level.
    pub level: Level,
}

/// Returns the rows of the table, gets first.
pub fn all_levels() -> Vec<LevelQuery> {
    let [one, quorum, all] = [Copies::One, Copies::Quorum, Copies::All].map(Level::eventual);
    let strict = |copies| Level::Eventual { copies, strict: true, ack: Ack::Disk };
    let bounded = Level::Bounded(STALENESS_BOUND);
    let gets = [Level::Linearizable, bounded, Level::Session, Level::Stale, one, quorum, all];
    let puts = [Level::Linearizable, one, quorum, strict(Copies::Quorum), strict(Copies::All)];
    let gets = gets.into_iter().map(|level| LevelQuery { is_put: false, level });
    gets.chain(puts.map(|level| LevelQuery { is_put: true, level })).collect()
}

impl LevelQuery {
    /// Whether keyspaces of a mode offer the level.
    pub fn is_served_by(&self, mode: Mode) -> bool {
        match mode {
            Mode::Strong => !self.level.is_eventual(),
            Mode::Mixed => true,
            Mode::Eventual => self.level.is_eventual(),
        }
    }

    /// Whether the level needs every replica, so that one failure makes it unavailable.
    pub fn needs_all_replicas(&self) -> bool {
        matches!(self.level, Level::Eventual { copies: Copies::All, .. })
    }

    /// Returns the number of copies that the level needs in a range with this many primaries.
    pub fn required_copies(&self, primaries: usize) -> usize {
        let Level::Eventual { copies, .. } = self.level else {
            return 1;
        };
        match copies {
            Copies::All => primaries,
            Copies::Quorum | Copies::LocalQuorum => primaries / 2 + 1,
            Copies::One | Copies::Local => 1,
            Copies::Count(count) => usize::from(count),
        }
    }
}

/// A primary or stand-in of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Holder {
    /// The node.
    pub node: NodeId,
    /// Whether it is a primary; otherwise it is a stand-in.
    pub is_primary: bool,
    /// Whether this node reaches it.
    pub reachable: bool,
}

/// A range as this node sees it.
#[derive(Clone)]
pub struct RangeState {
    /// The primaries and stand-ins.
    pub holders: Vec<Holder>,
    /// The last known leader.
    pub leader: Option<NodeId>,
    /// An upper bound on the staleness of the local replica.
    pub age: Option<Duration>,
    /// The state of the replicas and of their connections.
    pub health: Health,
}

/// What heartbeats and the local replica show about a range, beyond which nodes are reachable.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Health {
    /// Holders whose disks are too slow to acknowledge writes.
    pub slow_disks: Vec<NodeId>,
    /// The other routable primaries, each with the holders that it is connected to. In a partial partition
    /// these differ from the holders that this node is connected to.
    pub peer_connections: Vec<(NodeId, Vec<NodeId>)>,
    /// Whether this node is a primary.
    pub is_primary: bool,
    /// The local replica has no leader or applies nothing.
    pub is_stalled: bool,
    /// The other primaries that report the same.
    pub stalled_peers: Vec<NodeId>,
    /// The primaries whose replicas cannot vote, even if they are reachable.
    pub non_voters: BTreeSet<NodeId>,
}

/// Whether a level can be served, and if not, why.
pub struct Availability {
    /// The nodes that could take part.
    pub through: Vec<NodeId>,
    /// Why the level is refused; `None` if it is served.
    pub problem: Option<String>,
    /// The further failures after which it would be refused.
    pub refused_if: String,
}

impl Availability {
    fn from_reachable(reachable: Vec<NodeId>, required: usize, noun: &str) -> Availability {
        let problem = (reachable.len() < required).then(|| {
            let count = reachable.len();
            format!("needs {required} {noun}, but only {count} can be reached")
        });
        Availability {
            refused_if: describe_fatal_failures(&reachable, required),
            problem,
            through: reachable,
        }
    }
}

impl RangeState {
    /// The state of a range on those of `nodes` that are in `side`, once they have long reached only each other.
    pub(crate) fn settled(
        nodes: impl Iterator<Item = NodeId>,
        primaries: &BTreeSet<NodeId>,
        side: &[NodeId],
    ) -> RangeState {
        let holder = |node: NodeId| Holder {
            node,
            is_primary: primaries.contains(&node),
            reachable: side.contains(&node),
        };
        // The view of a primary, to which the other nodes forward.
        let health = Health { is_primary: true, ..Health::default() };
        RangeState { holders: nodes.map(holder).collect(), leader: None, age: None, health }
    }

    fn reachable(&self, stand_ins: bool) -> Vec<NodeId> {
        let holders = self.holders.iter();
        let eligible = holders.filter(|one| one.reachable && (one.is_primary || stand_ins));
        eligible.map(|one| one.node).collect()
    }

    /// The primaries that requests reach, directly or through relays.
    fn routable(&self) -> Vec<NodeId> {
        let mut nodes = self.reachable(false);
        nodes.extend(self.health.peer_connections.iter().map(|(peer, _)| *peer));
        self.eligible(&nodes, false)
    }

    /// The number of primaries, whether they are reachable or not.
    pub fn primaries(&self) -> usize {
        self.holders.iter().filter(|one| one.is_primary).count()
    }

    /// Those of `nodes` that are primaries or, if `stand_ins` is set, any holders.
    fn eligible(&self, nodes: &[NodeId], stand_ins: bool) -> Vec<NodeId> {
        let holders = self.holders.iter();
        let eligible =
            holders.filter(|one| nodes.contains(&one.node) && (one.is_primary || stand_ins));
        eligible.map(|one| one.node).collect()
    }

    fn durable_count(&self, nodes: &[NodeId]) -> usize {
        let slow_disks = &self.health.slow_disks;
        nodes.iter().filter(|it| !slow_disks.contains(it)).count()
    }

    /// The holders that the best-connected coordinator reaches: this node, or a primary that it forwards to.
    fn coordinated(&self, stand_ins: bool) -> Vec<NodeId> {
        let peers = self.health.peer_connections.iter();
        let views = peers.map(|(_, nodes)| self.eligible(nodes, stand_ins));
        let views = views.chain([self.reachable(stand_ins)]);
        views.max_by_key(|nodes| (self.durable_count(nodes), nodes.len())).unwrap_or_default()
    }

    /// The outlook for a level that needs `required` of the `reachable` nodes to have working disks.
    fn durable_availability(
        &self,
        mut reachable: Vec<NodeId>,
        required: usize,
        noun: &str,
    ) -> Availability {
        let slow_disks = &self.health.slow_disks;
        let slow = slow_disks.iter().find(|node| reachable.contains(node));
        reachable.retain(|node| !slow_disks.contains(node));
        let mut availability = Availability::from_reachable(reachable, required, noun);
        if let (Some(problem), Some(node)) = (&mut availability.problem, slow) {
            problem.push_str(&format!(": the disk of node {node} is stalled"));
        }
        availability
    }

    /// The outlook for a linearizable request. It needs a primary that is connected to a majority.
    pub fn commit_availability(&self) -> Availability {
        let majority = self.primaries() / 2 + 1;
        let reachable = self.reachable(false);
        // For each primary: whether it is stalled, and the primaries that it is connected to.
        let peers = self.health.peer_connections.iter();
        let mut views: Vec<_> = peers
            .map(|(peer, nodes)| {
                (self.health.stalled_peers.contains(peer), self.eligible(nodes, false))
            })
            .collect();
        if self.health.is_primary {
            views.push((self.health.is_stalled, reachable.clone()));
        }
        for (_, nodes) in &mut views {
            nodes.retain(|node| !self.health.non_voters.contains(node));
        }
        // The only primary with a majority cannot be elected if its log is outdated.
        let may_commit = views
            .iter()
            .any(|(is_stalled, nodes)| !is_stalled && self.durable_count(nodes) >= majority);
        let replicas =
            views.into_iter().map(|(_, nodes)| nodes).max_by_key(|it| self.durable_count(it));
        let mut availability =
            self.durable_availability(replicas.unwrap_or_default(), majority, "replicas");
        let non_voter = reachable.iter().find(|node| self.health.non_voters.contains(node));
        if let (Some(problem), Some(node)) = (&mut availability.problem, non_voter) {
            problem.push_str(&format!(": the replica on node {node} cannot vote"));
        }
        // The leader may be a primary that is reached through a relay. The local replica then lags, and
        // its state says nothing about requests.
        let has_relay = self.routable() != reachable;
        if availability.problem.is_some() || has_relay && may_commit {
            return availability;
        }
        if let Some(leader) = self.leader.filter(|it| !has_relay && !reachable.contains(it)) {
            availability.problem = Some(format!(
                "the leader, node {leader}, is unreachable: a new leader is being elected"
            ));
        } else if self.health.is_stalled || !may_commit {
            let problem = "the range is stalled: it has no leader or is not committing entries";
            availability.problem = Some(problem.to_owned());
        }
        availability
    }

    /// Whether the local replica is fresh enough to serve `bounded` without contacting other nodes.
    pub fn is_fresh(&self) -> bool {
        self.age.is_some_and(|age| age <= STALENESS_BOUND)
    }

    fn bounded_availability(&self) -> Availability {
        let mut availability = self.commit_availability();
        if availability.problem.is_some() && self.is_fresh() {
            let left = STALENESS_BOUND.saturating_sub(self.age.unwrap_or_default());
            availability.problem = None;
            availability.refused_if =
                format!("this state lasts another {:.1} s", left.as_secs_f64());
        }
        availability
    }

    /// The outlook for an eventual read. It needs a primary: stand-ins hold only the writes sent to them, and
    /// cannot tell whether any other key exists.
    fn eventual_read_availability(&self, required: usize) -> Availability {
        let mut availability =
            Availability::from_reachable(self.coordinated(true), required, "holders");
        let Some(spare) = availability.through.len().checked_sub(required) else {
            return availability;
        };
        let primaries = self.routable();
        let without_primaries = describe_fatal_failures(&primaries, 1);
        if primaries.is_empty() {
            let problem =
                "no primary is reachable, and stand-ins hold only the writes sent to them";
            availability.problem = Some(problem.to_owned());
        } else if required == 1 {
            availability.refused_if = without_primaries;
        } else if primaries.len() <= spare {
            availability.refused_if = format!("{without_primaries}, or any {} nodes", spare + 1);
        }
        availability
    }

    /// The outlook for an operation at a level.
    pub fn availability(&self, query: &LevelQuery) -> Availability {
        let required = query.required_copies(self.primaries());
        match query.level {
            Level::Linearizable => self.commit_availability(),
            Level::Bounded(_) => self.bounded_availability(),
            Level::Session | Level::Stale => {
                Availability::from_reachable(self.routable(), 1, "replicas")
            }
            // Stand-ins only take the place of primaries.
            Level::Eventual { strict, .. } if strict || required > self.primaries() => {
                self.durable_availability(self.coordinated(false), required, "primaries")
            }
            Level::Eventual { .. } if query.is_put => {
                self.durable_availability(self.coordinated(true), required, "holders")
            }
            Level::Eventual { .. } => self.eventual_read_availability(required),
        }
    }

    /// Returns the view after `node` has also failed and the others have had time to elect a leader.
    pub fn after_failure(&self, node: NodeId) -> RangeState {
        let mut state = self.clone();
        let lost = state.holders.iter_mut().filter(|one| one.node == node);
        lost.for_each(|one| one.reachable = false);
        state.leader = state.leader.filter(|leader| *leader != node);
        let peers = &mut state.health.peer_connections;
        peers.retain(|(peer, _)| *peer != node);
        for (_, connected) in peers {
            connected.retain(|other| *other != node);
        }
        state.age = None;
        state
    }

    /// Returns why a level is refused, now or after `without` also fails. `None` if it is served.
    pub fn problem(&self, query: &LevelQuery, without: Option<NodeId>) -> Option<String> {
        match without {
            Some(node) => self.after_failure(node).availability(query).problem,
            None => self.availability(query).problem,
        }
    }
}

/// Describes the failures that would leave fewer than `required` nodes.
fn describe_fatal_failures(reachable: &[NodeId], required: usize) -> String {
    let Some(spare) = reachable.len().checked_sub(required) else {
        return String::new();
    };
    let nodes = Vec::from_iter(BTreeSet::from_iter(reachable).iter().map(ToString::to_string));
    match (&nodes[..], spare + 1) {
        ([only], _) => format!("node {only} fails"),
        (_, 1) => format!("node {} fails", nodes.join(" or ")),
        (_, count) => format!("{count} of nodes {} fail", nodes.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stand_ins_do_not_raise_the_failures_that_a_get_survives() {
        let nodes = [1, 2, 3, 4, 5].map(NodeId);
        let state = RangeState::settled(nodes.into_iter(), &[1, 2, 3].map(NodeId).into(), &nodes);
        let refused_if = |is_put, copies| {
            state.availability(&LevelQuery { is_put, level: Level::eventual(copies) }).refused_if
        };
        assert_eq!(refused_if(false, Copies::One), "3 of nodes 1, 2, 3 fail");
        assert_eq!(refused_if(false, Copies::Quorum), "3 of nodes 1, 2, 3 fail, or any 4 nodes");
        assert_eq!(refused_if(false, Copies::All), "3 of nodes 1, 2, 3, 4, 5 fail");
        assert_eq!(refused_if(true, Copies::One), "5 of nodes 1, 2, 3, 4, 5 fail");
    }
}
