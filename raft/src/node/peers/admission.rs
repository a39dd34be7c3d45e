//! Applies the rules of `processes` to the messages and rejections that arrive.

use std::time::Duration;

use quorate_cluster::transport::Rejection;
use quorate_cluster::version::{ClusterVersion, OLDEST_VERSION};
use quorate_proto::internal as wire;
use quorate_types::NodeId;
use quorate_types::planted::{Bug, is_planted};

use crate::node::catalog::is_other_cluster;
use crate::node::peers::Peers;
use crate::node::peers::processes::{Admission, Evidence, Processes};

impl Peers {
    /// Decides whether a process speaks for the node `from`, given its next message if that is a heartbeat.
    pub(crate) fn admit(
        &self,
        from: NodeId,
        incarnation: u64,
        heartbeat: Option<&wire::NodeBeat>,
    ) -> Admission {
        let evidence = heartbeat.map_or_else(Evidence::default, |heartbeat| Evidence {
            version: Some(ClusterVersion(heartbeat.version)),
            echoed: self.echoed_uptime(heartbeat),
            is_foreign: is_other_cluster(self.catalog.borrow().cluster_id(), heartbeat.cluster),
        });
        if is_planted(Bug::TrustAnyProcess) {
            return Admission::Accept;
        }
        let now = self.started_at.elapsed();
        if let Some(version) = evidence.version.filter(|it| *it < OLDEST_VERSION)
            && !self.runs_outdated_release(from)
        {
            tracing::warn!(
                "ignoring node {from}: its binary supports cluster version {version}, and this one needs at least \
                 {OLDEST_VERSION}; start it with this release"
            );
        }
        let admission =
            self.processes.lock().entry(from).or_default().admit(incarnation, evidence, now);
        match admission {
            // A new node cannot tell a copy of its peer from a member of the cluster that had this address before.
            Admission::Reject(Rejection::DuplicateId) if self.catalog.borrow().epoch() == 0 => {
                Admission::Ignore
            }
            admission => admission,
        }
    }

    /// Whether a peer currently runs a release older than the previous one.
    pub(crate) fn runs_outdated_release(&self, peer: NodeId) -> bool {
        self.check_processes(peer, Processes::runs_outdated_release)
    }

    /// This node's uptime when it sent the heartbeat that `heartbeat` echoes.
    pub(super) fn echoed_uptime(&self, heartbeat: &wire::NodeBeat) -> Option<Duration> {
        let uptime = Duration::from_micros(heartbeat.echo.wrapping_sub(self.incarnation));
        (heartbeat.echo != 0 && uptime <= self.started_at.elapsed()).then_some(uptime)
    }

    fn check_processes(
        &self,
        node: NodeId,
        check: impl FnOnce(&Processes, Duration) -> bool,
    ) -> bool {
        self.processes.lock().get(&node).is_some_and(|it| check(it, self.started_at.elapsed()))
    }

    /// Whether the sender of an accepted heartbeat is known to be the process at its node's address.
    pub(super) fn is_verified(&self, from: NodeId) -> bool {
        is_planted(Bug::TrustAnyProcess) || self.check_processes(from, |it, _| it.has_responded())
    }

    /// Whether the process that speaks for a node may announce another address.
    pub(super) fn may_move(&self, node: NodeId) -> bool {
        is_planted(Bug::TrustAnyProcess) || self.check_processes(node, Processes::may_move)
    }

    /// Whether any peer currently sends its messages to this process.
    pub(crate) fn is_dialled(&self) -> bool {
        self.ids().into_iter().any(|peer| self.check_processes(peer, Processes::responds))
    }

    /// Records that a node of another cluster is at a peer's address.
    pub(crate) fn record_other_cluster(&self, peer: NodeId) {
        self.processes.lock().entry(peer).or_default().rejected_at =
            Some(self.started_at.elapsed());
    }

    /// Whether most nodes' addresses lead to another cluster.
    pub(crate) fn are_most_in_other_cluster(&self) -> bool {
        let peers = self.ids();
        let is_replaced =
            |peer: &&NodeId| self.check_processes(**peer, Processes::is_replaced_by_other_cluster);
        peers.iter().filter(is_replaced).count() * 2 > peers.len() + 1
    }

    /// The number of verified peers that have checked this node's disk, and have no newer catalog.
    pub(crate) fn confirming_peers(&self) -> usize {
        let epoch = self.catalog.borrow().epoch();
        let states = self.states.lock();
        states.values().filter(|peer| peer.is_verified && peer.catalog_epoch <= epoch).count()
    }

    /// Whether this node and its confirming peers have formed a majority at any call.
    pub(crate) fn has_been_confirmed(&self) -> bool {
        if self.confirmed.get().is_none() && self.confirming_peers() * 2 >= self.ids().len() {
            self.confirmed.get_or_init(|| ());
        }
        self.confirmed.get().is_some()
    }

    /// The members of an existing cluster that have contacted this node.
    pub(crate) fn calling_members(&self) -> Vec<NodeId> {
        let mut members = Vec::from_iter(self.processes.lock().keys().copied());
        members.retain(|node| self.check_processes(*node, |it, _| it.has_run_outdated_release()));
        let states = self.states.lock();
        members.extend(states.iter().filter(|(_, it)| it.catalog_epoch > 0).map(|(node, _)| *node));
        members
    }
}
