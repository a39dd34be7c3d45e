//! One node of a simulated cluster: a complete process with storage, consensus, eventual store and gateway,
//! on a simulated disk, clock and network.
//!
//! Faults and clients are in other modules.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::environment::{SeededRandomness, SimulatedClock};
use quorate_cluster::transport::SharedTransport;
use quorate_eventual::{EventualNode, EventualOptions};
use quorate_gateway::{Context, Gateway, GatewayError, GatewayOptions, Limits, start_eventual};
use quorate_proto::internal::CatalogNode;
use quorate_proto::v1::{pipeline_request::Request, pipeline_response::Response};
use quorate_raft::{Environment, RaftNode, RaftNodeOptions};
use quorate_server::start_gateway;
use quorate_storage::disk::{Disk, ReservedDisk, SimDisk};
use quorate_storage::engine::{DeltaOptions, Engine, EngineOptions};
use quorate_storage::log::{LogIdentity, LogOptions, NodeLog};
use quorate_types::batches::Batch;
use quorate_types::{ClientId, NodeId, Timestamp, chain};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::regions::region_of;

/// The simulated wall-clock time at which every run starts.
pub const EPOCH: Timestamp = Timestamp(1_700_000_000_000_000);
/// Log entries of up to this size fit in the WAL, however small its ordinary segments are.
const LARGE_SEGMENT_BYTES_MIN: u64 = 64 << 10;

/// The configuration shared by all nodes of a cluster.
#[derive(Clone, Debug)]
pub struct NodeSettings {
    /// Number of initial members, which bootstrap the cluster. Other nodes join it.
    pub nodes: usize,
    /// Whether the nodes are spread over three regions.
    pub has_regions: bool,
    /// Seeds the RNG of each incarnation of each node.
    pub seed: u64,
    /// Size of a WAL segment.
    pub segment_bytes: u64,
    /// Amount of data that the engine buffers in memory before it flushes.
    pub memory_bytes: usize,
    /// Maximum time between engine flushes.
    pub flush_interval: Duration,
    /// Number of entries after which a range's log is purged.
    pub purge_entries: u64,
    /// Number of entries that a purge retains, for lagging followers.
    pub kept_entries: u64,
    /// Number of events per range kept in memory for watches. `None` uses the server's default.
    pub followed_events_max: Option<usize>,
    /// Size at which ranges split automatically, where enabled. `None` uses the server's default.
    pub range_max_bytes: Option<u64>,
    /// Time after which an unreachable node's replicas are rebuilt. `None` uses the server's default.
    pub rebuild_after: Option<Duration>,
    /// The eventual store's options.
    pub eventual: EventualOptions,
    /// The gateway's limits.
    pub limits: Limits,
}

/// The configuration of one process. [`NodeSettings`] determine it, and a test may adjust it.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// The cluster's seed.
    pub seed: u64,
    /// Gives each process of a node its own RNG and request IDs.
    pub incarnation: u64,
    /// The log's options.
    pub log: LogOptions,
    /// The engine's options.
    pub engine: EngineOptions,
    /// The node's identity, and the options of its Raft groups.
    pub raft: RaftNodeOptions,
    /// The eventual store's options.
    pub eventual: EventualOptions,
    /// The gateway's limits.
    pub limits: Limits,
}

/// A running process. Cheap to clone.
#[derive(Clone)]
pub struct Process {
    /// The node's Raft groups.
    pub raft: RaftNode,
    /// The node's eventual store.
    pub eventual: EventualNode,
    /// The node's gateway.
    pub gateway: Gateway,
    /// Closes when the process ends.
    pub alive: watch::Receiver<()>,
}

/// The ID of the node at index `at`. Indexes start at 0 and IDs at 1.
pub fn node_id(at: usize) -> NodeId {
    NodeId(at as u64 + 1)
}

/// The inverse of [`node_id`].
pub fn node_index(id: NodeId) -> usize {
    id.0.saturating_sub(1) as usize
}

impl NodeSettings {
    /// Settings for `nodes` initial members, with small logs and otherwise like a server's.
    pub fn new(nodes: usize, seed: u64) -> NodeSettings {
        let engine = EngineOptions::default();
        NodeSettings {
            nodes,
            has_regions: false,
            seed,
            segment_bytes: 1 << 20,
            memory_bytes: engine.memory_bytes_max,
            flush_interval: engine.flush_interval,
            purge_entries: 400,
            kept_entries: 100,
            followed_events_max: None,
            range_max_bytes: None,
            rebuild_after: None,
            eventual: EventualOptions::default(),
            limits: Limits::default(),
        }
    }

    /// The options of one node. `incarnation` counts its starts, including this one.
    pub(crate) fn options(&self, at: usize, incarnation: u64) -> NodeOptions {
        let (id, defaults) = (node_id(at), EngineOptions::default());
        let engine = EngineOptions {
            files: 1,
            cache_bytes: 1 << 20,
            reclaim_bytes_min: 16 << 10,
            flush_step_rows: Batch::Flush.size(defaults.flush_step_rows),
            collect_records_max: Batch::Cleanup.size(defaults.collect_records_max),
            memory_bytes_max: self.memory_bytes,
            flush_interval: self.flush_interval,
            // Replicas then compare both ways to flush.
            deltas: if id.0.is_multiple_of(2) {
                DeltaOptions::EAGER
            } else {
                DeltaOptions::default()
            },
        };
        let mut log = LogOptions::small(self.segment_bytes);
        log.large_segment_bytes = log.large_segment_bytes.max(LARGE_SEGMENT_BYTES_MIN);
        NodeOptions {
            seed: self.seed,
            incarnation,
            log,
            engine,
            raft: self.raft_options(at, PathBuf::from(format!("/node{id}"))),
            eventual: self.eventual.clone(),
            limits: self.limits,
        }
    }

    fn raft_options(&self, at: usize, dir: PathBuf) -> RaftNodeOptions {
        let node = |at| CatalogNode {
            id: node_id(at).0,
            weight: 1,
            region: if self.has_regions { region_of(at) } else { "" }.to_owned(),
            ..CatalogNode::default()
        };
        let defaults = RaftNodeOptions::new(node(at), "simulated", dir);
        let initial_members = 0..self.nodes;
        let (bootstrap, join) = if initial_members.contains(&at) {
            (initial_members.map(node).collect(), Vec::new())
        } else {
            (Vec::new(), initial_members.map(|at| (node_id(at), String::new())).collect())
        };
        RaftNodeOptions {
            // The default lease has nearly expired when a new leader is elected, leaving little to wait out.
            read_lease: defaults.read_lease * 2,
            bootstrap,
            join,
            purge_entries: self.purge_entries,
            retained_entries: self.kept_entries,
            rebuild_after: self.rebuild_after.unwrap_or(defaults.rebuild_after),
            range_max_bytes: self.range_max_bytes.unwrap_or(defaults.range_max_bytes),
            recent_events_max: self.followed_events_max.unwrap_or(defaults.recent_events_max),
            ..defaults
        }
    }
}

impl NodeOptions {
    pub(crate) async fn start(
        self,
        disk: SimDisk,
        clock: SimulatedClock,
        transport: SharedTransport,
        alive: watch::Receiver<()>,
    ) -> Result<Process, String> {
        let disk: Arc<dyn Disk> = Arc::new(disk);
        let (id, dir) = (NodeId(self.raft.node.id), &self.raft.dir);
        disk.create_dir_all(dir).map_err(|error| chain(&error))?;
        let disk = ReservedDisk::wrap(disk, dir, &[], None);
        let identity = LogIdentity { cluster: [7; 16], node: id.0 };
        let log = NodeLog::open(disk.clone(), &dir.join("log"), identity, self.log);
        let log = log.map_err(|error| chain(&error))?;
        let engine = Engine::open(disk.clone(), &dir.join("engine"), self.engine);
        let engine = engine.map_err(|error| chain(&error))?;
        let seed = self.seed.wrapping_mul(31).wrapping_add(id.0) ^ self.incarnation << 48;
        let seams = Environment {
            clock: Arc::new(clock),
            randomness: Arc::new(SeededRandomness::new(seed)),
            transport,
            disk,
        };
        let raft = RaftNode::start(self.raft, seams, log, engine);
        let raft = raft.await.map_err(|error| chain(&error))?;
        let eventual = start_eventual(&raft, self.eventual);
        let eventual = eventual.await.map_err(|error| {
            raft.abandon();
            chain(&error)
        })?;
        let options = GatewayOptions {
            // The gateway uses the low bits. Two incarnations must not issue the same request IDs.
            client: ClientId(id.0 << 32 | self.incarnation << 8),
            limits: self.limits,
        };
        let gateway = start_gateway(raft.clone(), eventual.clone(), options);
        Ok(Process { raft, eventual, gateway, alive })
    }
}

impl Process {
    /// Serves a request through the gateway. Returns `None` if the process ends first.
    pub async fn serve(
        &mut self,
        request: Request,
        timeout: Duration,
    ) -> Option<Result<Response, GatewayError>> {
        let now = Instant::now();
        let gateway = self.gateway.clone();
        let served = gateway.boxed().serve(request, Context::new(now, now + timeout));
        self.run_while_alive(served).await
    }

    /// Runs `work` and returns its result, or `None` if the process ends first.
    pub async fn run_while_alive<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            _ = self.alive.changed() => None,
        }
    }

    /// Stops the process without notifying its peers.
    pub fn stop(self) {
        self.gateway.stop();
        self.eventual.stop();
        self.raft.abandon();
    }
}
