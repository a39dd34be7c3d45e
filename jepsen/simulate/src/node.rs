//! One node of a simulated cluster: a whole process, with storage, consensus, eventual path and
//! gateway, on a simulated disk, clock and network.
//!
//! Not here: what befalls it, and who asks it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::environment::{SeededRandomness, SimulatedClock};
use quorate_cluster::transport::SimulatedNetwork;
use quorate_eventual::{EventualNode, EventualOptions};
use quorate_gateway::{Context, Gateway, GatewayError, GatewayOptions, Limits, start_eventual};
use quorate_proto::internal::CatalogNode;
use quorate_proto::v1::{pipeline_request::Request, pipeline_response::Response};
use quorate_raft::{RaftNode, RaftNodeOptions, Seams};
use quorate_storage::disk::{Disk, SimDisk};
use quorate_storage::engine::{Engine, EngineOptions};
use quorate_storage::log::{LogIdentity, LogOptions, NodeLog};
use quorate_types::{ClientId, NodeId, Timestamp, chain};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::regions::region_of;

/// When every run begins.
pub const EPOCH: Timestamp = Timestamp(1_700_000_000_000_000);

/// What all nodes of a cluster are made with.
#[derive(Clone, Debug)]
pub struct NodeSettings {
    /// How many nodes found the cluster. Others join it.
    pub nodes: usize,
    /// They stand in three regions.
    pub has_regions: bool,
    /// Decides what each start of each node draws.
    pub seed: u64,
    /// Of a file of the log.
    pub segment_bytes: u64,
    /// Of the engine, before it flushes.
    pub memory_bytes: usize,
    /// Of the engine, at the latest.
    pub flush_interval: Duration,
    /// Entries after which the log of a range is purged.
    pub purge_entries: u64,
    /// Entries that are kept behind it.
    pub kept_entries: u64,
    /// Events of a range that are kept in memory for its watches; none: as in a server.
    pub followed_events_max: Option<usize>,
    /// The eventual path's.
    pub eventual: EventualOptions,
    /// The gateway's.
    pub limits: Limits,
}

/// A running process. Cheap to clone.
#[derive(Clone)]
pub struct Process {
    /// Its Raft groups.
    pub raft: RaftNode,
    /// Its eventual path.
    pub eventual: EventualNode,
    /// Its gateway.
    pub gateway: Gateway,
    /// Closes when the process ends.
    pub life: watch::Receiver<()>,
}

/// The id of a node; nodes are counted from 0, ids from 1.
pub fn id_of(at: usize) -> NodeId {
    NodeId(at as u64 + 1)
}

impl NodeSettings {
    /// Starts a node on what its disk holds. `starts`: how often it was started, this time included.
    ///
    /// # Errors
    ///
    /// Why it does not start, in words.
    pub async fn start(
        &self,
        at: usize,
        starts: u64,
        disk: SimDisk,
        clock: SimulatedClock,
        network: &SimulatedNetwork,
        life: watch::Receiver<()>,
    ) -> Result<Process, String> {
        let disk: Arc<dyn Disk> = Arc::new(disk);
        let id = id_of(at);
        let dir = PathBuf::from(format!("/node{id}"));
        disk.create_dir_all(&dir).map_err(|error| chain(&error))?;
        let (log, engine) = self.storage(&disk, &dir, id)?;
        let seed = self.seed.wrapping_mul(31).wrapping_add(id.0) ^ starts << 48;
        let seams = Seams {
            clock: Arc::new(clock),
            randomness: Arc::new(SeededRandomness::new(seed)),
            transport: network.link(id),
            disk,
        };
        let raft = RaftNode::start(self.raft_options(at, dir), seams, log, engine);
        let raft = raft.await.map_err(|error| chain(&error))?;
        let eventual = start_eventual(&raft, self.eventual.clone());
        let eventual = eventual.await.map_err(|error| {
            raft.abandon();
            chain(&error)
        })?;
        let options = GatewayOptions {
            // The low bits are the gateway's: two starts must not give out the same names.
            client: ClientId(id.0 << 32 | starts << 8),
            limits: self.limits,
        };
        let gateway = Gateway::new(raft.clone(), eventual.clone(), options);
        Ok(Process {
            raft,
            eventual,
            gateway,
            life,
        })
    }

    fn storage(
        &self,
        disk: &Arc<dyn Disk>,
        dir: &Path,
        id: NodeId,
    ) -> Result<(NodeLog, Engine), String> {
        let identity = LogIdentity {
            cluster: [7; 16],
            node: id.0,
        };
        let options = LogOptions::small(self.segment_bytes);
        let log = NodeLog::open(disk.clone(), &dir.join("log"), identity, options);
        let log = log.map_err(|error| chain(&error))?;
        let options = EngineOptions {
            files: 1,
            cache_bytes: 1 << 20,
            memory_bytes_max: self.memory_bytes,
            flush_interval: self.flush_interval,
            ..EngineOptions::default()
        };
        let engine = Engine::open(disk.clone(), &dir.join("engine"), options);
        Ok((log, engine.map_err(|error| chain(&error))?))
    }

    fn raft_options(&self, at: usize, dir: PathBuf) -> RaftNodeOptions {
        let node = |at| CatalogNode {
            id: id_of(at).0,
            weight: 1,
            region: if self.has_regions { region_of(at) } else { "" }.to_owned(),
            ..CatalogNode::default()
        };
        let usual = RaftNodeOptions::new(node(at), "simulated", dir);
        let founders = 0..self.nodes;
        let (bootstrap, join) = if founders.contains(&at) {
            (founders.map(node).collect(), Vec::new())
        } else {
            (
                Vec::new(),
                founders.map(|at| (id_of(at), String::new())).collect(),
            )
        };
        RaftNodeOptions {
            // The usual one is nearly over when a new leader is elected, and little would be left to wait out.
            read_lease: usual.read_lease * 2,
            bootstrap,
            join,
            purge_entries: self.purge_entries,
            kept_entries: self.kept_entries,
            followed_events_max: self
                .followed_events_max
                .unwrap_or(usual.followed_events_max),
            ..usual
        }
    }
}

impl Process {
    /// Has the gateway serve a request. `None`: the process ended meanwhile, and the request with it.
    pub async fn serve(
        &mut self,
        request: Request,
        within: Duration,
    ) -> Option<Result<Response, GatewayError>> {
        let now = Instant::now();
        let gateway = self.gateway.clone();
        let served = gateway.serve(request, Context::new(now, now + within));
        self.outlive(served).await
    }

    /// What some work of this process comes to; none: the process ended first.
    pub async fn outlive<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            _ = self.life.changed() => None,
        }
    }

    /// Ends it without a word to its peers.
    pub fn end(self) {
        self.gateway.stop();
        self.eventual.stop();
        self.raft.abandon();
    }
}
