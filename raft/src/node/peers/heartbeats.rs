//! Builds node heartbeats, and records those that arrive.

use std::time::Duration;

use quorate_cluster::version::ClusterVersion;
use quorate_proto::internal as wire;
use quorate_types::{NodeId, Timestamp};
use tokio::time::Instant;

use crate::node::peers::Peers;

/// A peer's state, from its last heartbeat.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerState {
    /// The peer's incarnation. A change means that it restarted.
    pub(crate) incarnation: u64,
    /// Whether that process is known to be the one at the peer's address.
    pub(crate) is_verified: bool,
    /// When that incarnation was first seen.
    pub(super) known_since: Instant,
    /// The highest cluster version that the peer's binary supports.
    pub(crate) version: ClusterVersion,
    pub(crate) catalog_epoch: u64,
    /// The epoch of the catalog on the peer's disk.
    pub(crate) saved_catalog_epoch: u64,
    /// When the peer last reported a catalog no newer than this node's.
    pub(crate) catalog_current_at: Option<Instant>,
    /// The peer's disk.
    pub(crate) disk: wire::Disk,
    /// Whether the peer belongs to a cluster.
    pub(crate) member: bool,
    /// The number of ranges that the peer leads.
    pub(crate) leader_count: u32,
    /// The peer's record of this node's disk.
    pub(crate) recorded_disk: Option<wire::Disk>,
    /// The send timestamp of the peer's last heartbeat.
    sent_at: u64,
    /// When that heartbeat arrived.
    received_at: Instant,
}

impl Peers {
    /// The fields of a heartbeat to `peer` that describe this node's connections, health and timing.
    pub(crate) fn heartbeat_to(&self, peer: NodeId) -> wire::NodeBeat {
        wire::NodeBeat {
            started: self.incarnation,
            unheard: self.unheard_peers(),
            unheard_by: self.reports.peers_not_hearing(self.node),
            routes: self.routes_for(peer),
            stalled_ranges: self.stalled_ranges.lock().clone(),
            non_voters: self.non_voters.lock().clone(),
            is_disk_slow: self.is_disk_slow(self.node),
            is_slow_disk_responding: self.disk_health.is_slow_but_responding(),
            ..self.heartbeat_timing(peer)
        }
    }

    /// Sets the ranges that heartbeats report as stalled on this node.
    pub(crate) fn set_stalled_ranges(&self, ranges: Vec<u64>) {
        *self.stalled_ranges.lock() = ranges;
    }

    /// Sets the replicas that heartbeats report as unable to vote on this node.
    pub(crate) fn set_non_voters(&self, non_voters: Option<wire::NonVoters>) {
        *self.non_voters.lock() = non_voters;
    }

    /// The timing fields of a heartbeat to a peer.
    fn heartbeat_timing(&self, to: NodeId) -> wire::NodeBeat {
        let (echo, held) = match self.states.lock().get(&to) {
            Some(peer) if peer.sent_at > 0 => (peer.sent_at, peer.received_at.elapsed()),
            Some(_) | None => (0, Duration::ZERO),
        };
        wire::NodeBeat {
            // Read after `held`, so that it lies within the round trip that the peer measures.
            clock: self.clock.local_now().0,
            revision_floor: self.clock.revision_floor().0,
            sent: self.heartbeat_time(),
            echo,
            held: u64::try_from(held.as_micros()).unwrap_or(u64::MAX),
            ..wire::NodeBeat::default()
        }
    }

    /// Microseconds since this process started, plus a random per-process offset, so that an echo of an
    /// earlier process's heartbeat can be recognized.
    fn heartbeat_time(&self) -> u64 {
        let elapsed = u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.incarnation.wrapping_add(elapsed)
    }

    /// Records the round trip that a heartbeat completes. Returns the earliest time it can have been sent.
    fn record_round_trip(&self, from: NodeId, heartbeat: &wire::NodeBeat) -> Option<Instant> {
        let arrived = Instant::now();
        let sent_ago = self.heartbeat_time().wrapping_sub(heartbeat.echo);
        let uptime = u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX);
        if heartbeat.echo == 0 || sent_ago > uptime || heartbeat.held > sent_ago {
            return None;
        }
        let round_trip = Duration::from_micros(sent_ago - heartbeat.held);
        let mut round_trips = self.round_trips.lock();
        round_trips.entry(from).or_default().record(round_trip, heartbeat.echo);
        arrived.checked_sub(round_trip)
    }

    /// Records a heartbeat's timing and connectivity. Returns the peer's new state, which the caller passes to
    /// [`Peers::replace_state`] once it has checked the peer's disk.
    pub(crate) fn record_heartbeat(&self, from: NodeId, heartbeat: &wire::NodeBeat) -> PeerState {
        let not_before = self.record_round_trip(from, heartbeat);
        self.clock.record_heartbeat(from, Timestamp(heartbeat.clock), not_before);
        if heartbeat.cluster == self.catalog.borrow().cluster_id() {
            self.clock.observe_revision(Timestamp(heartbeat.revision_floor));
        }
        self.record_report(from, heartbeat);
        self.sync_times.record(from, Duration::from_micros(heartbeat.sync_micros));
        self.calls.record_heartbeat(from);
        let now = self.detector_time();
        let was_unreachable = self.detector.lock().record_heartbeat(from, now);
        if was_unreachable {
            tracing::info!(peer = %from, "peer heartbeats resumed");
            metrics::counter!("quorate_peer_returns_total", "peer" => from.to_string())
                .increment(1);
        }
        let catalog_current_at = if heartbeat.catalog_epoch <= self.catalog.borrow().epoch() {
            Some(Instant::now())
        } else {
            self.states.lock().get(&from).and_then(|peer| peer.catalog_current_at)
        };
        let known = self.states.lock().get(&from).copied();
        let known = known.filter(|known| known.incarnation == heartbeat.started);
        PeerState {
            catalog_current_at,
            known_since: known.map_or_else(Instant::now, |known| known.known_since),
            incarnation: heartbeat.started,
            is_verified: self.is_verified(from),
            version: ClusterVersion(heartbeat.version),
            catalog_epoch: heartbeat.catalog_epoch,
            saved_catalog_epoch: heartbeat.catalog_epoch.saturating_sub(heartbeat.unsaved_epochs),
            disk: heartbeat.disk.unwrap_or_default(),
            member: heartbeat.member,
            leader_count: heartbeat.leads,
            recorded_disk: heartbeat.met,
            sent_at: heartbeat.sent,
            received_at: Instant::now(),
        }
    }

    /// Sets a peer's state, and returns the previous one.
    pub(crate) fn replace_state(&self, peer: NodeId, state: PeerState) -> Option<PeerState> {
        self.states.lock().insert(peer, state)
    }
}
