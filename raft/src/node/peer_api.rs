//! The methods of [`RaftNode`] that describe and call other nodes.

use std::time::Duration;

use quorate_cluster::distances::Distances;
use quorate_cluster::failure_detector::PeerLiveness;
use quorate_cluster::transport::{CallError, PeerRequest};
use quorate_cluster::version::ClusterVersion;
use quorate_types::{NodeId, RangeId};

use crate::group::Group;
use crate::node::RaftNode;

impl RaftNode {
    /// Sends a request about a range to a node and waits for the response.
    ///
    /// # Errors
    ///
    /// [`CallError`], which indicates whether the peer may have executed the request.
    pub async fn request<Q: PeerRequest>(
        &self,
        to: NodeId,
        range: RangeId,
        request: Q,
        timeout: Duration,
    ) -> Result<Q::Answer, CallError> {
        self.inner.calls.request(to, range, request, timeout).await
    }

    /// Sends a peer a client's request about a range: directly if the peer is connected, otherwise through
    /// relays. Stops waiting when a link on the way fails.
    ///
    /// # Errors
    ///
    /// A [`CallError`], which states whether the peer may have executed the request.
    pub async fn call_peer<Q: PeerRequest>(
        &self,
        to: NodeId,
        range: RangeId,
        request: Q,
        timeout: Duration,
    ) -> Result<Q::Answer, CallError> {
        let (inner, class, body) = (&self.inner, request.class(), request.into_body());
        let response = if inner.peers.is_connected_to(to) {
            inner.peers.call_direct(to, class, range, body, timeout).await?
        } else {
            inner.peers.call_relayed(to, class, range, body, timeout).await?
        };
        Q::expect_response(response)
    }

    /// Extends `base_timeout`, a timeout for a low-latency network, by the time needed to reach another node and for
    /// that node to reach others.
    pub fn scaled_timeout(&self, base_timeout: Duration) -> Duration {
        self.inner.peers.scaled_timeout(base_timeout)
    }

    /// Network distances to the other nodes.
    pub fn distances(&self) -> &Distances {
        self.inner.peers.distances()
    }

    /// Whether heartbeats arrive in both directions between this node and `node`.
    pub fn peer_reachable(&self, node: NodeId) -> bool {
        self.inner.peers.is_connected_to(node)
    }

    /// Whether `node` is reachable, is not flapping, and has a disk that keeps up.
    pub fn peer_steady(&self, node: NodeId) -> bool {
        self.inner.peers.is_healthy(node)
            && (node == self.inner.node || self.inner.peers.is_steady(node))
    }

    /// Identifies this process among all processes that the node has run.
    pub fn incarnation(&self) -> u64 {
        self.inner.peers.incarnation()
    }

    /// The [`incarnation`](Self::incarnation) in a peer's last heartbeat; `None`: none has arrived.
    pub fn peer_incarnation(&self, node: NodeId) -> Option<u64> {
        self.inner.peers.state(node).map(|peer| peer.incarnation)
    }

    /// The failure detector's view of a peer.
    pub fn peer_liveness(&self, node: NodeId) -> PeerLiveness {
        self.inner.peers.liveness(node)
    }

    /// Whether the local replica is, or is connected to, a leader that is connected to a quorum. This relies on
    /// the nodes' heartbeats, so it also works while the group is quiesced.
    pub fn has_working_leader(&self, group: &Group) -> bool {
        let inner = &self.inner;
        match group.leader() {
            Some(leader) if leader == inner.node => {
                group.is_quorum(|it| inner.peers.is_connected_to(it))
            }
            Some(leader) => inner.peers.keeps_quorum(group, leader),
            None => false,
        }
    }

    /// Which of `nodes` are connected to `node`, which is this node or a routable peer.
    pub fn connected_to(&self, node: NodeId, nodes: &[NodeId]) -> Vec<NodeId> {
        self.inner.peers.connected_to(node, nodes)
    }

    /// Whether `node` is connected and its disk keeps up.
    pub fn is_healthy(&self, node: NodeId) -> bool {
        self.inner.peers.is_healthy(node)
    }

    /// Whether `peer` reports that its replica of `range` makes no progress although it reaches a majority.
    pub fn is_stalled_at(&self, peer: NodeId, range: RangeId) -> bool {
        self.inner.peers.is_stalled_at(peer, range)
    }

    /// Whether client requests reach `node` only through relays.
    pub fn is_relayed(&self, node: NodeId) -> bool {
        self.inner.peers.is_relayed(node)
    }

    /// Whether client requests reach `node`, directly or through relays.
    pub fn is_routable(&self, node: NodeId) -> bool {
        self.peer_reachable(node) || self.is_relayed(node)
    }

    /// The highest cluster version that a node supports, or `None` if the node is unreachable.
    pub fn supported_version(&self, node: NodeId) -> Option<ClusterVersion> {
        self.inner.peers.supported_version(node)
    }
}
