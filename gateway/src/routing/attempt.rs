//! The search for a replica that can serve a request: which nodes are tried, in which order, and for how
//! long. The caller sends the request and interprets failures.
//!
//! ```text
//! let mut search = gateway.search(range, policy);
//! while let Some(node) = search.next().await {
//!     match ask(node).await { … }    // a response, or `search.hint(…)`
//! }
//! ```

use std::time::Duration;

use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_raft::{DiskFull, ProposeError, ReadError};
use quorate_types::{NodeId, ReadLevel};
use tokio::time::Instant;

use crate::routing::Router;
use crate::routing::replica_order::{ReplicaOrder, Step};

/// Maximum time that a request waits for an unreachable majority to return before it fails.
const MAJORITY_TIMEOUT: Duration = Duration::from_millis(1500);
/// Rounds over all replicas for a read that any of them may serve.
const ANY_REPLICA_ROUNDS: u32 = 3;

/// Why one replica did not serve a request. `E` is the error type of the client's API.
#[derive(Debug)]
pub enum AttemptError<E> {
    /// No effect. `hint`, or else another replica, may serve it.
    Redirect {
        /// The leader, as far as the replica knows.
        hint: Option<NodeId>,
    },
    /// No effect. Another replica, or a later retry, may serve it.
    Retryable(E),
    /// A final error: no replica will serve it.
    Rejected(E),
    /// The request may have been applied, or may still be.
    Unknown,
}

/// Builds the client's errors for a replica that cannot serve a request.
pub trait ReplicaError {
    /// The request timed out.
    fn timed_out() -> Self;
    /// The entry exceeds the log's size limit.
    fn too_large(error: &ProposeError) -> Self;
    /// The memory for writes that have not reached the disk is exhausted.
    fn memory_full(limit_bytes: usize) -> Self;
    /// A replica has no disk space for new data.
    fn disk_full(error: DiskFull) -> Self;
}

impl<E: ReplicaError> From<ReadError> for AttemptError<E> {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::NotLeader { hint } => AttemptError::Redirect { hint },
            ReadError::NoMajority | ReadError::Stopped => AttemptError::Redirect { hint: None },
            ReadError::TimedOut => AttemptError::Retryable(E::timed_out()),
        }
    }
}

impl<E: ReplicaError> From<ProposeError> for AttemptError<E> {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { hint } => AttemptError::Redirect { hint },
            ProposeError::NoMajority | ProposeError::Stopped => {
                AttemptError::Redirect { hint: None }
            }
            ProposeError::DiskFull(full) => AttemptError::Rejected(E::disk_full(full)),
            ProposeError::Unknown => AttemptError::Unknown,
            ProposeError::Reserved => AttemptError::Retryable(E::timed_out()),
            ProposeError::TooLarge { .. } => AttemptError::Rejected(E::too_large(&error)),
            ProposeError::Overloaded { limit_bytes } => {
                AttemptError::Rejected(E::memory_full(limit_bytes))
            }
        }
    }
}

/// Which replica is tried first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prefer {
    /// The leader; used for writes.
    Leader,
    /// The local replica if there is one, else the leader.
    Local,
    /// The local replica if there is one; any other can serve the request too.
    AnyReplica,
    /// Like `AnyReplica`, but prefers a reachable follower; used for long-running work.
    Follower,
}

impl Prefer {
    /// The preference for a get. With read leases, only the leader can serve a linearizable get without a
    /// round trip.
    pub(crate) fn for_get(keyspace: &KeyspaceView, level: ReadLevel) -> Prefer {
        match (level, keyspace.geography.lease_reads) {
            (ReadLevel::Linearizable, Some(_)) => Prefer::Leader,
            _ => Prefer::for_level(level),
        }
    }

    /// The preference for a read at `level`.
    pub(crate) fn for_level(level: ReadLevel) -> Prefer {
        match level {
            ReadLevel::Linearizable | ReadLevel::Session => Prefer::Local,
            ReadLevel::Bounded(_)
            | ReadLevel::Stale
            | ReadLevel::Eventual(_)
            | ReadLevel::StrictEventual(_) => Prefer::AnyReplica,
        }
    }
}

/// Where a search starts, and when it gives up.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// Which replica is tried first.
    pub prefer: Prefer,
    /// No replica is tried after this time.
    pub deadline: Option<Instant>,
    /// Maximum number of pauses; one follows each round over all replicas.
    pub pauses_max: u32,
    /// After this time, the search ends if no majority is reachable.
    pub majority_deadline: Option<Instant>,
}

impl Policy {
    /// One round over all replicas, however long each takes.
    pub(crate) fn single_round(prefer: Prefer) -> Policy {
        Policy { prefer, deadline: None, pauses_max: 0, majority_deadline: None }
    }

    /// Repeats rounds until the deadline.
    pub fn until(prefer: Prefer, deadline: Instant) -> Policy {
        Policy { deadline: Some(deadline), pauses_max: u32::MAX, ..Policy::single_round(prefer) }
    }

    /// The policy for requests of the native API. It fails early if no majority is reachable, or if no
    /// replica is fresh enough for the level.
    pub(crate) fn for_request(prefer: Prefer, arrived: Instant, deadline: Instant) -> Policy {
        let until = Policy::until(prefer, deadline);
        match prefer {
            Prefer::AnyReplica | Prefer::Follower => {
                Policy { pauses_max: ANY_REPLICA_ROUNDS, ..until }
            }
            Prefer::Leader | Prefer::Local => {
                Policy { majority_deadline: Some(arrived + MAJORITY_TIMEOUT), ..until }
            }
        }
    }
}

/// The state of one search.
pub struct Search<'a> {
    router: &'a Router,
    range: &'a RangeView,
    policy: Policy,
    order: ReplicaOrder<'a>,
    has_tried: bool,
}

impl Search<'_> {
    /// Returns the next node to try, or `None` if the search is over. Pauses after each round.
    pub async fn next(&mut self) -> Option<NodeId> {
        loop {
            let deadline = self.policy.deadline;
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return None;
            }
            match self.order.step() {
                Step::Try(node)
                    if self.is_unreachable_remote(node) || self.avoids_slow_disk(node) => {}
                Step::Try(node) => {
                    self.has_tried = true;
                    return Some(node);
                }
                Step::Pause(pause) => {
                    if self.order.rounds() > self.policy.pauses_max || self.lacks_majority() {
                        return None;
                    }
                    self.probe_leader();
                    self.router.node.pause_for_leader(self.range.id, pause, deadline).await;
                    let first = self.router.first_choice(self.range, self.policy.prefer);
                    self.order.hint(first);
                }
            }
        }
    }

    /// Records a hint about which node may serve the request.
    pub fn hint(&mut self, hint: Option<NodeId>) {
        self.order.hint(hint);
    }

    /// Whether any replica has been tried.
    pub(crate) fn has_tried(&self) -> bool {
        self.has_tried
    }

    /// Whether to skip an unreachable node in another region. If any replica will do, a partitioned region
    /// does not wait for the others, because a lower rung may serve the request.
    fn is_unreachable_remote(&self, node: NodeId) -> bool {
        let local_node = &self.router.node;
        self.policy.prefer == Prefer::AnyReplica
            && !local_node.distances().round_trip_to(node).is_zero()
            && !local_node.is_routable(node)
    }

    /// Whether a read skips `node` because its disk is slow and other replicas can serve the read. Such
    /// a replica may fall behind and make the read wait until its deadline.
    fn avoids_slow_disk(&self, node: NodeId) -> bool {
        let local_node = &self.router.node;
        if self.policy.prefer == Prefer::Leader || !local_node.is_disk_slow(node) {
            return false;
        }
        let replicas = &self.range.replicas;
        let healthy = replicas
            .iter()
            .filter(|replica| {
                local_node.is_routable(**replica) && !local_node.is_disk_slow(**replica)
            })
            .count();
        match self.policy.prefer {
            Prefer::Leader | Prefer::Local => healthy * 2 > replicas.len(),
            Prefer::AnyReplica | Prefer::Follower => healthy > 0 && self.order.rounds() == 0,
        }
    }

    /// After a round that found no leader, the local replica must not stay quiesced.
    fn probe_leader(&self) {
        if matches!(self.policy.prefer, Prefer::Leader | Prefer::Local)
            && let Some(group) = self.router.node.group(self.range.id)
        {
            group.probe_leader();
        }
    }

    fn lacks_majority(&self) -> bool {
        let is_due = |deadline| Instant::now() >= deadline;
        self.policy.majority_deadline.is_some_and(is_due)
            && !has_majority(self.range, &self.router.unreachable_replicas(self.range))
    }
}

/// Whether the replicas that are not in `missing` form a majority.
pub(crate) fn has_majority(range: &RangeView, missing: &[NodeId]) -> bool {
    let voters = range.replicas.len();
    voters - missing.len() > voters / 2
}

impl Router {
    /// Begins a search for a replica of a range.
    pub fn search<'a>(&'a self, range: &'a RangeView, policy: Policy) -> Search<'a> {
        let first = self.first_choice(range, policy.prefer);
        let mut order = ReplicaOrder::new(&range.replicas, first);
        let distances = self.node.distances();
        if distances.has_regions() {
            order.nearest_first(|node| distances.round_trip_to(node));
        }
        Search { router: self, range, policy, order, has_tried: false }
    }

    fn first_choice(&self, range: &RangeView, prefer: Prefer) -> Option<NodeId> {
        let group = self.node.group(range.id);
        let distance = |node| self.node.distances().round_trip_to(node);
        match (prefer, group) {
            (Prefer::Follower, group) => {
                // The first replica is normally the leader.
                let leader =
                    group.map_or(range.replicas.first().copied(), |replica| replica.leader());
                let others = range.replicas.iter().copied();
                let others = others.filter(|replica| {
                    Some(*replica) != leader && self.node.peer_reachable(*replica)
                });
                others.min_by_key(|node| (*node != self.node.node_id(), distance(*node))).or(leader)
            }
            (Prefer::Local | Prefer::AnyReplica, Some(_)) => Some(self.node.node_id()),
            (Prefer::Leader, Some(group)) => group.leader(),
            (Prefer::Leader | Prefer::Local | Prefer::AnyReplica, None) => {
                let is_reachable = |node: &&NodeId| self.node.peer_reachable(**node);
                let reachable = range.replicas.iter().filter(is_reachable).copied();
                let nearest = || reachable.min_by_key(|node| distance(*node));
                // A node in another region is only worth the latency if the leader is needed.
                let is_useful =
                    |node: &NodeId| prefer == Prefer::Leader || distance(*node).is_zero();
                self.last_served(range.id).filter(is_useful).or_else(nearest)
            }
        }
    }

    /// Replicas that this node cannot reach now.
    pub fn unreachable_replicas(&self, range: &RangeView) -> Vec<NodeId> {
        let is_unreachable = |node: &NodeId| !self.node.peer_reachable(*node);
        range.replicas.iter().copied().filter(is_unreachable).collect()
    }
}
