//! What this node can serve now. Readiness probes, the etcd port and operators' commands all rely on it.
//!
//! `quorate_availability` has the rules for one range, and `reports` asks the other nodes about themselves.

pub mod reports;

use std::sync::Arc;

use quorate_availability::range_state::{Health, Holder, RangeState};
use quorate_eventual::EventualNode;
use quorate_eventual::staleness::ReplicaMeasurements;
use quorate_raft::RaftNode;
use quorate_types::{Mode, NodeId, RangeId};

use crate::lifecycle::Lifecycle;
use crate::routing::Router;

/// Evaluates this node's view of the cluster, without contacting another node.
pub struct NodeHealth {
    pub(crate) node: RaftNode,
    pub(crate) eventual_store: EventualNode,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) router: Arc<Router>,
}

quorate_types::send_and_sync!(NodeHealth: node, eventual_store, lifecycle, router);

impl NodeHealth {
    /// Checks whether this node is ready to serve.
    ///
    /// # Errors
    ///
    /// The reason why it is not.
    pub fn ready(&self) -> Result<(), String> {
        if self.lifecycle.is_stopping() {
            return Err("the node is stopping".to_owned());
        }
        if let Some(trouble) = self.node.problem() {
            return Err(trouble);
        }
        if let Some(problem) = self.node.certificate_problem() {
            return Err(problem);
        }
        if self.node.is_disk_stalled() {
            return Err("the disk is stalled".to_owned());
        }
        if self.node.catalog().epoch() == 0 {
            return Err("the catalog has not been loaded yet".to_owned());
        }
        // The other replicas are quiesced under a leader.
        let groups = self.node.active_groups();
        let knows_leader = groups.len() < self.node.group_count()
            || groups.iter().any(|group| group.leader().is_some());
        if !groups.is_empty() && !knows_leader && !self.serves_through_relays() {
            return Err("no range on this node has a leader".to_owned());
        }
        Ok(())
    }

    /// Whether a partial partition hides the leaders from this node, although its requests reach them.
    fn serves_through_relays(&self) -> bool {
        let catalog = self.node.catalog();
        let has_relays = catalog.nodes().iter().any(|it| self.node.is_relayed(it.id));
        has_relays && self.check_linearizable().is_ok()
    }

    /// Whether every range can serve linearizable requests through this node, by the rules of `explain`.
    ///
    /// # Errors
    ///
    /// The first range that cannot, and the reason.
    pub fn check_linearizable(&self) -> Result<(), String> {
        let catalog = self.node.catalog();
        let keyspaces = catalog.keyspaces().iter();
        let with_log = keyspaces.filter(|keyspace| keyspace.options.mode != Mode::Eventual);
        for range in with_log.flat_map(|keyspace| &keyspace.ranges) {
            if let Some(problem) =
                self.range_state(range.id, &range.replicas).commit_availability().problem
            {
                return Err(format!("range {}: {problem}", range.id));
            }
        }
        Ok(())
    }

    /// Returns why a range refuses linearizable requests now, by the rules of `explain`. `None` if it serves
    /// them, or if its keyspace does not support them.
    pub fn linearizable_problem(&self, range: RangeId) -> Option<String> {
        let catalog = self.node.catalog();
        let keyspace = catalog.range(range).map(|(keyspace, _)| keyspace);
        if keyspace.is_some_and(|keyspace| keyspace.options.mode == Mode::Eventual) {
            return None;
        }
        let meta = catalog.meta_voters();
        let replicas = if range == RangeId::META { &meta[..] } else { catalog.replicas(range) };
        self.range_state(range, replicas).commit_availability().problem
    }

    /// Returns the measurements of a range's primaries, which are `replicas`, and of its stand-ins.
    pub fn measurements(&self, range: RangeId, replicas: &[NodeId]) -> Vec<ReplicaMeasurements> {
        let local_id = self.node.node_id();
        let without_eventual_store = || {
            let holder = |node: &NodeId| ReplicaMeasurements {
                node: *node,
                is_primary: true,
                reachable: *node == local_id || self.node.peer_reachable(*node),
                ..ReplicaMeasurements::default()
            };
            replicas.iter().map(holder).collect()
        };
        let holders = self.eventual_store.measurements(range);
        let mut holders: Vec<ReplicaMeasurements> =
            holders.unwrap_or_else(|_| without_eventual_store());
        holders.iter_mut().for_each(|it| it.reachable &= self.node.has_valid_disk(it.node));
        holders
    }

    /// Returns the state of a range whose primaries are `replicas`.
    pub fn range_state(&self, range: RangeId, replicas: &[NodeId]) -> RangeState {
        let local_id = self.node.node_id();
        let group = self.node.group(range);
        let age = group.as_ref().and_then(|group| group.age_bound());
        let measured = self.measurements(range, replicas).into_iter();
        let holders = Vec::from_iter(measured.map(|it| Holder {
            node: it.node,
            is_primary: it.is_primary,
            reachable: it.reachable,
        }));
        let leader = match &group {
            Some(group) => group.leader(),
            // The node that served the last request may have lost leadership since.
            None => self
                .router
                .last_served(range)
                .filter(|node| replicas.contains(node) && self.node.peer_reachable(*node)),
        };
        let mut nodes: Vec<NodeId> = holders.iter().map(|holder| holder.node).collect();
        nodes.retain(|node| self.node.has_valid_disk(*node));
        let mut slow_disks = nodes.clone();
        slow_disks.retain(|node| self.node.is_disk_unresponsive(*node));
        // Requests bypass a local replica whose disk is slow, so its state says nothing about them.
        let is_bypassed = self.node.is_disk_slow(local_id);
        let leader = leader.filter(|leader| !is_bypassed || self.node.peer_reachable(*leader));
        let is_peer = |node: &&NodeId| {
            **node != local_id && self.node.is_routable(**node) && self.node.has_valid_disk(**node)
        };
        let peer_connections = replicas
            .iter()
            .filter(is_peer)
            .map(|peer| (*peer, self.node.connected_to(*peer, &nodes)));
        let health = Health {
            peer_connections: peer_connections.collect(),
            stalled_peers: replicas
                .iter()
                .copied()
                .filter(|it| self.node.is_stalled_at(*it, range))
                .collect(),
            is_primary: replicas.contains(&local_id),
            is_stalled: !is_bypassed && group.is_some_and(|it| it.is_stalled()),
            slow_disks,
            non_voters: self.node.quorum(&self.node.catalog(), range).missing(),
        };
        RangeState { holders, leader, age, health }
    }
}
