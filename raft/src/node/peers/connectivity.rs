//! Two-way connectivity between nodes.
//!
//! The failure detector knows which peers this node receives heartbeats from. Each heartbeat also
//! lists the peers that its sender does not receive heartbeats from. A peer is *connected* only if
//! messages arrive in both directions, because a request needs both.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_cluster::failure_detector::{HEARTBEAT_INTERVAL, PeerLiveness};
use quorate_proto::internal as wire;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId};
use tracing_mutex::parkinglot::RwLock;

use crate::group::Group;
use crate::node::peers::Peers;

/// After a pause, this node sends as many heartbeats as the failure detector lets a peer miss.
const RESUME_HEARTBEATS: u32 = 6;

/// What the latest heartbeat of each peer reported about its health.
#[derive(Debug, Default)]
pub(super) struct PeerReports(RwLock<BTreeMap<NodeId, PeerReport>>);

#[derive(Debug)]
struct PeerReport {
    unheard: Vec<u64>,
    unheard_by: Vec<u64>,
    routes: Vec<wire::Route>,
    stalled_ranges: Vec<u64>,
    non_voters: Option<wire::NonVoters>,
    is_disk_slow: bool,
    is_slow_disk_responding: bool,
    space: Option<wire::SpaceReport>,
}

impl PeerReports {
    /// Records a heartbeat from `peer`, as if `peer` heard the node `excused`.
    fn record(&self, peer: NodeId, heartbeat: &wire::NodeBeat, excused: Option<NodeId>) {
        let unheard = heartbeat.unheard.iter().copied();
        let report = PeerReport {
            unheard: unheard.filter(|node| Some(NodeId(*node)) != excused).collect(),
            unheard_by: heartbeat.unheard_by.clone(),
            routes: heartbeat.routes.clone(),
            stalled_ranges: heartbeat.stalled_ranges.clone(),
            non_voters: heartbeat.non_voters.clone(),
            is_disk_slow: heartbeat.is_disk_slow,
            is_slow_disk_responding: heartbeat.is_slow_disk_responding,
            space: heartbeat.space,
        };
        self.0.write().insert(peer, report);
    }

    /// Whether `peer` receives heartbeats from `sender`; `None` if no heartbeat of `peer` has arrived.
    fn hears(&self, peer: NodeId, sender: NodeId) -> Option<bool> {
        let reports = self.0.read();
        Some(!reports.get(&peer)?.unheard.contains(&sender.0))
    }

    /// Whether `peer` reports that messages pass in both directions between it and `other`.
    fn reaches(&self, peer: NodeId, other: NodeId) -> bool {
        let reports = self.0.read();
        reports
            .get(&peer)
            .is_some_and(|it| !it.unheard.contains(&other.0) && !it.unheard_by.contains(&other.0))
    }

    /// The peers that report that they receive no heartbeats from `node`.
    pub(super) fn peers_not_hearing(&self, node: NodeId) -> Vec<u64> {
        let reports = self.0.read();
        let deaf = reports.iter().filter(|(_, it)| it.unheard.contains(&node.0));
        deaf.map(|(peer, _)| peer.0).collect()
    }

    /// The nodes that `peer` reports it is not connected to.
    pub(super) fn disconnected(&self, peer: NodeId) -> Vec<u64> {
        let reports = self.0.read();
        let report = reports.get(&peer).into_iter();
        report.flat_map(|it| it.unheard.iter().chain(&it.unheard_by)).copied().collect()
    }

    /// The ranges that `peer` reports as stalled.
    pub(super) fn stalled_ranges(&self, peer: NodeId) -> Vec<u64> {
        self.0.read().get(&peer).map_or_else(Vec::new, |it| it.stalled_ranges.clone())
    }

    /// The routes that `peer` offers to this node.
    pub(super) fn offered_routes(&self, peer: NodeId) -> Vec<wire::Route> {
        self.0.read().get(&peer).map_or_else(Vec::new, |it| it.routes.clone())
    }

    /// The space that `peer` reports.
    pub(super) fn space(&self, peer: NodeId) -> Option<wire::SpaceReport> {
        self.0.read().get(&peer)?.space
    }

    /// Whether `peer` reports a slow or stalled disk.
    pub(super) fn is_disk_slow(&self, peer: NodeId) -> bool {
        self.0.read().get(&peer).is_some_and(|it| it.is_disk_slow)
    }
}

impl Peers {
    /// Records what a heartbeat reports. A peer that has stopped hearing this node while it was paused is believed only
    /// if new heartbeats had had time to reach it. The time of a report is when it was sent, however late it is read.
    pub(super) fn record_report(&self, from: NodeId, heartbeat: &wire::NodeBeat) {
        let (now, held) = (self.detector_time(), Duration::from_micros(heartbeat.held));
        let sent_at = self.echoed_uptime(heartbeat).map_or(now, |it| now.min(it + held));
        let is_excused = self.has_just_resumed(sent_at)
            && self.reports.hears(from, self.node) == Some(true)
            && !is_planted(Bug::PauseAsPartition);
        self.reports.record(from, heartbeat, is_excused.then_some(self.node));
    }

    fn has_just_resumed(&self, at: Duration) -> bool {
        let time = self.scaled_timeout(RESUME_HEARTBEATS * HEARTBEAT_INTERVAL);
        self.detector.lock().has_resumed_within(time, at)
    }

    /// Whether this node's own pause explains why it has not heard from a leader, or has not led itself.
    pub(crate) fn excuses_leader(&self, leader: NodeId) -> bool {
        self.has_just_resumed(self.detector_time()) && self.is_connected_to(leader)
    }

    /// Whether `node` is this node or is connected to it.
    pub(crate) fn is_connected_to(&self, node: NodeId) -> bool {
        node == self.node
            || self.is_alive(node) && self.reports.hears(node, self.node) != Some(false)
    }

    /// Whether `peer` and `other` are connected to each other, according to the heartbeats that arrive here.
    fn are_connected(&self, peer: NodeId, other: NodeId) -> bool {
        let reports = &self.reports;
        let is_deaf_to_peer = self.is_alive(other) && reports.hears(other, peer) == Some(false);
        other == self.node || reports.reaches(peer, other) && !is_deaf_to_peer
    }

    /// Whether `node` is connected and its disk keeps up.
    pub(crate) fn is_healthy(&self, node: NodeId) -> bool {
        self.is_connected_to(node) && !self.is_disk_slow(node)
    }

    /// Whether `leader`, a peer, is connected to this node and reports two-way connections to a quorum of `group`.
    pub(crate) fn keeps_quorum(&self, group: &Group, leader: NodeId) -> bool {
        let disconnected = self.reports.disconnected(leader);
        self.is_connected_to(leader) && group.is_quorum(|voter| !disconnected.contains(&voter.0))
    }

    /// Whether `peer` is connected to a quorum of `group` whose disks keep up.
    pub(crate) fn can_lead(&self, group: &Group, peer: NodeId) -> bool {
        let disconnected = self.reports.disconnected(peer);
        group.is_quorum(|voter| !disconnected.contains(&voter.0) && !self.is_disk_slow(voter))
    }

    /// The failure detector's view of `peer`, which counts as reachable only if it is connected.
    pub(crate) fn liveness(&self, peer: NodeId) -> PeerLiveness {
        let now = self.detector_time();
        let heard = self.detector.lock().peer_state(peer, now);
        let reachable = self.is_connected_to(peer);
        PeerLiveness {
            reachable: heard.reachable && reachable,
            steady: heard.steady && reachable,
            ..heard
        }
    }

    /// The peers that this node receives no heartbeats from.
    pub(super) fn unheard_peers(&self) -> Vec<u64> {
        let peers = self.ids().into_iter();
        let unheard = peers.filter(|peer| !self.is_alive(*peer));
        unheard.map(|peer| peer.0).collect()
    }

    /// See [`crate::RaftNode::connected_to`].
    pub(crate) fn connected_to(&self, node: NodeId, nodes: &[NodeId]) -> Vec<NodeId> {
        let has_report = self.reports.hears(node, self.node).is_some();
        let route = self.routes.get(node);
        let is_connected = |other: &NodeId| {
            if let Some(route) = &route {
                !route.disconnected.contains(&other.0)
            } else if has_report {
                self.are_connected(node, *other)
            } else {
                self.is_connected_to(*other)
            }
        };
        nodes.iter().copied().filter(is_connected).collect()
    }

    /// Whether the disk of `node`, which may be this node, is slow or stalled.
    pub(crate) fn is_disk_slow(&self, node: NodeId) -> bool {
        if node == self.node {
            self.disk_health.is_slow() || self.disk_health.is_bypassed()
        } else if let Some(route) = self.routes.get(node) {
            route.is_disk_slow
        } else {
            // The report of a peer that has fallen silent may be outdated.
            self.reports.is_disk_slow(node) && self.is_alive(node)
        }
    }

    /// See [`crate::RaftNode::is_stalled_at`].
    pub(crate) fn is_stalled_at(&self, peer: NodeId, range: RangeId) -> bool {
        self.route_to(peer).is_some_and(|it| it.stalled_ranges.contains(&range.0))
    }

    /// Whether the disk of `node` is slow, and not known to complete its syncs.
    pub(crate) fn is_disk_unresponsive(&self, node: NodeId) -> bool {
        let is_responding = if node == self.node {
            self.disk_health.is_slow_but_responding()
        } else {
            let reports = self.reports.0.read();
            reports.get(&node).is_some_and(|it| it.is_slow_disk_responding)
        };
        self.is_disk_slow(node) && !(is_responding && self.is_connected_to(node))
    }

    /// Whether `node`, which may be this node, reports that its replica of a range cannot vote.
    pub(crate) fn reports_non_voter(&self, node: NodeId, range: RangeId) -> bool {
        let lists = |report: &Option<wire::NonVoters>| {
            report.as_ref().is_some_and(|it| it.is_truncated || it.ranges.contains(&range.0))
        };
        if node == self.node {
            return lists(&self.non_voters.lock());
        }
        let is_listed = self.reports.0.read().get(&node).is_some_and(|it| lists(&it.non_voters));
        // The report of a peer that has fallen silent may be outdated.
        is_listed && self.is_alive(node)
    }

    /// The space that `peer` reports.
    pub(crate) fn reported_space(&self, peer: NodeId) -> Option<wire::SpaceReport> {
        self.reports.space(peer)
    }
}
