//! What a node knows about the other nodes, from their heartbeats, and how it reaches them.

mod addresses;
mod admission;
mod catalog_copies;
mod connectivity;
mod heartbeats;
mod processes;
mod relay;
mod round_trips;
mod routes;
mod signals;
mod status;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_cluster::distances::Distances;
use quorate_cluster::environment::Clock;
use quorate_cluster::failure_detector::FailureDetector;
use quorate_cluster::node_clock::NodeClock;
use quorate_cluster::transport::{Calls, SharedTransport};
use quorate_cluster::version::{CLUSTER_VERSION, ClusterVersion};
use quorate_proto::internal as wire;
use quorate_types::NodeId;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::consensus::pace::RoundTrips;
use crate::consensus::sync_times::SyncTimes;
use crate::node::catalog::CatalogStore;
use crate::node::disk_health::DiskHealth;
use crate::node::peers::connectivity::PeerReports;
use crate::node::peers::heartbeats::PeerState;
pub(crate) use crate::node::peers::processes::Admission;
use crate::node::peers::processes::Processes;
use crate::node::peers::routes::Routes;
use crate::node::{Environment, RaftNodeOptions};

/// For this long after a peer restarts, other nodes may still consider it the leader of its former ranges.
const RESTART_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// A node's view of its peers: their liveness, health, round-trip times and routes.
pub(crate) struct Peers {
    node: NodeId,
    options: Arc<RaftNodeOptions>,
    transport: SharedTransport,
    calls: Arc<Calls>,
    clock: Arc<NodeClock>,
    system_clock: Arc<dyn Clock>,
    catalog: Arc<CatalogStore>,
    disk_health: Arc<DiskHealth>,
    incarnation: u64,
    /// The time origin of heartbeats and of the failure detector.
    started_at: Instant,
    detector: Mutex<FailureDetector>,
    states: Mutex<BTreeMap<NodeId, PeerState>>,
    processes: Mutex<BTreeMap<NodeId, Processes>>,
    /// Set once a majority has checked this node's disk.
    confirmed: OnceLock<()>,
    reports: PeerReports,
    routes: Routes,
    round_trips: Mutex<BTreeMap<NodeId, RoundTrips>>,
    /// Round-trip time to the farthest peer, in microseconds.
    farthest: AtomicU64,
    distances: Arc<Distances>,
    sync_times: Arc<SyncTimes>,
    /// The ranges that heartbeats report as stalled on this node.
    stalled_ranges: Mutex<Vec<u64>>,
    /// The replicas that heartbeats report as unable to vote on this node.
    non_voters: Mutex<Option<wire::NonVoters>>,
    /// The new address that each moved peer has announced, and the incarnation that did.
    announced: Mutex<BTreeMap<NodeId, (u64, String)>>,
    /// See [`Peers::news`].
    news: watch::Sender<()>,
    /// See [`Peers::await_disconnection`].
    disconnection: Notify,
}

impl Peers {
    pub(crate) fn new(
        options: Arc<RaftNodeOptions>,
        env: &Environment,
        calls: Arc<Calls>,
        clock: Arc<NodeClock>,
        catalog: Arc<CatalogStore>,
        disk_health: Arc<DiskHealth>,
    ) -> Peers {
        Peers {
            node: NodeId(options.node.id),
            transport: env.transport.clone(),
            calls,
            clock,
            system_clock: env.clock.clone(),
            catalog,
            disk_health,
            incarnation: env.randomness.next(),
            started_at: Instant::now(),
            detector: Mutex::new(FailureDetector::new(options.phi_max)),
            states: Mutex::default(),
            processes: Mutex::default(),
            confirmed: OnceLock::new(),
            reports: PeerReports::default(),
            routes: Routes::default(),
            round_trips: Mutex::default(),
            farthest: AtomicU64::new(0),
            distances: Arc::new(Distances::new(options.region_bytes_per_second)),
            sync_times: Arc::default(),
            stalled_ranges: Mutex::default(),
            non_voters: Mutex::default(),
            announced: Mutex::default(),
            news: watch::Sender::default(),
            disconnection: Notify::new(),
            options,
        }
    }

    /// Identifies this process among all processes that the node has run.
    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    pub(crate) fn distances(&self) -> &Arc<Distances> {
        &self.distances
    }

    pub(crate) fn sync_times(&self) -> &Arc<SyncTimes> {
        &self.sync_times
    }

    /// The other nodes, in order: those in the catalog, or those on the command line until there is one.
    pub(crate) fn ids(&self) -> Vec<NodeId> {
        let view = self.catalog.current();
        let mut peers: Vec<NodeId> =
            view.nodes().iter().filter(|n| !n.removed).map(|n| n.id).collect();
        if view.epoch() == 0 {
            peers.extend(self.options.bootstrap.iter().map(|n| NodeId(n.id)));
            peers.extend(self.options.join.iter().map(|(id, _)| *id));
        }
        peers.sort_unstable();
        peers.dedup();
        peers.retain(|p| *p != self.node);
        peers
    }

    /// A peer's state, or `None` if no heartbeat has arrived from it.
    pub(crate) fn state(&self, peer: NodeId) -> Option<PeerState> {
        self.states.lock().get(&peer).copied()
    }

    /// The number of ranges that each peer leads.
    pub(crate) fn leader_counts(&self) -> Vec<(NodeId, u32)> {
        let states = self.states.lock();
        states.iter().map(|(node, peer)| (*node, peer.leader_count)).collect()
    }

    /// The version in a node's last heartbeat, or `None` if the node is unreachable.
    pub(crate) fn supported_version(&self, node: NodeId) -> Option<ClusterVersion> {
        if node == self.node {
            return Some(CLUSTER_VERSION);
        }
        let version = self.state(node).map(|peer| peer.version);
        version.filter(|_| self.is_alive(node))
    }

    /// The failure detector's time.
    fn detector_time(&self) -> Duration {
        self.system_clock.last_running().saturating_duration_since(self.started_at)
    }

    /// Whether the failure detector considers a peer alive.
    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        let now = self.detector_time();
        self.detector.lock().is_reachable(node, now)
    }

    /// Whether a peer is alive and has not restarted recently, so that it still leads its ranges.
    fn is_alive_without_restart(&self, node: NodeId) -> bool {
        let since = self.states.lock().get(&node).map(|peer| peer.known_since);
        since.is_some_and(|since| since.elapsed() >= RESTART_GRACE_PERIOD) && self.is_alive(node)
    }

    /// Whether a peer is alive and not flapping.
    pub(crate) fn is_steady(&self, node: NodeId) -> bool {
        let now = self.detector_time();
        self.detector.lock().is_steady(node, now)
    }

    /// Whether a peer is alive and has not just reconnected.
    pub(crate) fn is_stably_connected(&self, node: NodeId) -> bool {
        let now = self.detector_time();
        self.detector.lock().is_stable(node, now)
    }
}
