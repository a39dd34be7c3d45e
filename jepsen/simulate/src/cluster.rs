//! A simulated cluster of whole nodes: their disks, clocks, processes and network. Nodes can be partitioned,
//! killed, powered off and restarted.
//!
//! The simulator and the tests of whole nodes add their own faults, clients and checks.

use std::ops::Range;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_cluster::environment::SimulatedClock;
use quorate_cluster::transport::{SimulatedNetwork, StrangerLink};
use quorate_gateway::GatewayError;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_server::admin::Administer;
use quorate_storage::disk::SimDisk;
use quorate_types::{RangeId, chain, invariant};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::node::{EPOCH, NodeOptions, NodeSettings, Process, node_id};

/// Maximum simulated time for a fault-free cluster to become ready.
pub(crate) const READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

struct Node {
    disk: SimDisk,
    clock: SimulatedClock,
    /// The running process, and the sender whose drop closes [`Process::alive`].
    process: Option<(Process, watch::Sender<()>)>,
    incarnation: u64,
    /// The incarnation that is currently starting, if any.
    starting: Option<u64>,
}

/// The nodes of a cluster. Their indexes start at 0.
pub struct Cluster {
    /// The network between the nodes.
    pub network: SimulatedNetwork,
    settings: NodeSettings,
    nodes: Vec<Mutex<Node>>,
}

/// Polls until `condition` holds.
///
/// # Errors
///
/// It did not hold within `timeout`.
pub async fn wait_until(
    description: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> bool,
) -> Result<(), String> {
    let deadline = Instant::now() + timeout;
    while !condition() {
        if Instant::now() >= deadline {
            return Err(format!("timed out after {timeout:?} waiting until {description}"));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

impl Cluster {
    /// Creates `size` stopped nodes with empty disks. Those beyond the initial members join when they start.
    pub fn new(settings: NodeSettings, size: usize, sync_latency: Duration) -> Cluster {
        // The clocks start together. In tests on real time, clocks that start with their nodes would disagree.
        let node = |_| {
            let disk = SimDisk::new();
            disk.set_sync_latency(sync_latency);
            Mutex::new(Node {
                disk,
                clock: SimulatedClock::new(EPOCH),
                process: None,
                incarnation: 0,
                starting: None,
            })
        };
        Cluster {
            network: SimulatedNetwork::new(settings.seed),
            settings,
            nodes: (0..size).map(node).collect(),
        }
    }

    /// The indexes of all nodes, running or not.
    pub fn all(&self) -> Range<usize> {
        0..self.nodes.len()
    }

    /// A node's disk. A stop replaces it with what survives.
    pub fn disk(&self, at: usize) -> SimDisk {
        self.nodes[at].lock().disk.clone()
    }

    /// A node's wall clock.
    pub fn clock(&self, at: usize) -> SimulatedClock {
        self.nodes[at].lock().clock.clone()
    }

    /// Replaces the wall clock of a stopped node.
    pub fn set_clock(&self, at: usize, clock: SimulatedClock) {
        self.nodes[at].lock().clock = clock;
    }

    /// Whether a node has begun to start, and does not serve clients yet.
    pub fn is_starting(&self, at: usize) -> bool {
        self.nodes[at].lock().starting.is_some()
    }

    /// A node's process, if it is running.
    pub fn process(&self, at: usize) -> Option<Process> {
        let node = self.nodes[at].lock();
        node.process.as_ref().map(|(process, _)| process.clone())
    }

    /// The running processes.
    pub fn processes(&self) -> impl Iterator<Item = Process> {
        self.all().filter_map(|at| self.process(at))
    }

    /// Starts a stopped node from the contents of its disk. Returns `None` if it was stopped again meanwhile,
    /// and an error that describes why it failed to start.
    pub async fn start(&self, at: usize) -> Option<Result<Process, String>> {
        self.start_with(at, |_| ()).await
    }

    /// Like [`Cluster::start`], with options that differ from the cluster's settings.
    pub async fn start_with(
        &self,
        at: usize,
        adjust: impl FnOnce(&mut NodeOptions),
    ) -> Option<Result<Process, String>> {
        let incarnation = {
            let mut node = self.nodes[at].lock();
            invariant!(node.process.is_none() && node.starting.is_none());
            node.incarnation += 1;
            node.starting = Some(node.incarnation);
            node.incarnation
        };
        let mut options = self.settings.options(at, incarnation);
        adjust(&mut options);
        let (sender, alive) = watch::channel(());
        let started =
            options.start(self.disk(at), self.clock(at), self.network.link(node_id(at)), alive);
        let started = Box::pin(started).await;
        let mut node = self.nodes[at].lock();
        if node.starting != Some(incarnation) {
            // The node was killed while it was starting.
            if let Ok(process) = started {
                process.stop();
            }
            return None;
        }
        node.starting = None;
        node.process = started.clone().ok().map(|process| (process, sender));
        Some(started)
    }

    /// Starts another process with a node's ID from `disk`. It advertises `address`, which no member is configured with.
    /// It ends when the returned sender is dropped and [`Process::stop`] is called.
    ///
    /// # Errors
    ///
    /// Why it failed to start.
    pub async fn start_stranger(
        &self,
        at: usize,
        disk: SimDisk,
        address: &str,
    ) -> Result<(Process, watch::Sender<()>), String> {
        let incarnation = {
            let mut node = self.nodes[at].lock();
            node.incarnation += 1;
            node.incarnation
        };
        let mut options = self.settings.options(at, incarnation);
        address.clone_into(&mut options.raft.node.endpoint);
        let (sender, alive) = watch::channel(());
        let link = StrangerLink::new(&self.network, node_id(at));
        Ok((Box::pin(options.start(disk, self.clock(at), link, alive)).await?, sender))
    }

    /// Kills a node's process. Its writes survive, synced or not.
    pub fn kill(&self, at: usize) {
        self.stop(at, SimDisk::process_kill);
    }

    /// Cuts a node's power: unsynced writes are lost, torn or reordered, as `seed` determines.
    pub fn cut_power(&self, at: usize, seed: u64) {
        self.stop(at, |disk| disk.power_cut(seed));
    }

    /// Stops a node without notifying its peers. `surviving_disk` returns the disk of its next process.
    pub fn stop(&self, at: usize, surviving_disk: impl FnOnce(&SimDisk) -> SimDisk) {
        self.network.crash(node_id(at));
        let mut node = self.nodes[at].lock();
        node.disk = surviving_disk(&node.disk);
        node.starting = None;
        if let Some((process, sender)) = node.process.take() {
            drop(sender);
            process.stop();
        }
    }

    /// Partitions two groups of nodes in both directions, until the network is healed.
    pub fn partition(&self, left: &[usize], right: &[usize]) {
        let ids = |side: &[usize]| Vec::from_iter(side.iter().copied().map(node_id));
        self.network.partition(&ids(left), &ids(right));
    }

    /// Partitions one node from all others.
    pub fn isolate(&self, at: usize) {
        self.partition(&[at], &self.others(&[at]));
    }

    /// The nodes that are not among `except`.
    pub fn others(&self, except: &[usize]) -> Vec<usize> {
        self.all().filter(|at| !except.contains(at)).collect()
    }

    /// The node among `replicas` that acts as the leader of a range, if any.
    pub fn leader_among(&self, range: RangeId, replicas: &[usize]) -> Option<usize> {
        let leads = |at: &usize| {
            let group = self.process(*at).and_then(|it| it.raft.group(range));
            group.is_some_and(|group| group.is_leader())
        };
        replicas.iter().copied().find(leads)
    }

    /// Waits until all initial members run and know a keyspace.
    ///
    /// # Errors
    ///
    /// The wait timed out.
    pub async fn await_keyspace(&self, name: &str) -> Result<(), String> {
        let knows = |at: usize| {
            let process = self.process(at);
            process.is_some_and(|process| process.raft.catalog().keyspace(name).is_some())
        };
        let is_known = || (0..self.settings.nodes).all(knows);
        wait_until("a keyspace is known everywhere", READY_TIMEOUT, is_known).await
    }

    /// Creates a keyspace through the first node, and waits until all initial members know it.
    ///
    /// # Errors
    ///
    /// The node rejected the request, or the wait timed out.
    pub async fn create_keyspace(
        &self,
        request: v1::CreateKeyspaceRequest,
    ) -> Result<v1::CreateKeyspaceResponse, String> {
        let name = request.name.clone();
        let created = self.request_keyspace(request).await?;
        self.await_keyspace(&name).await?;
        Ok(created)
    }

    /// Creates a keyspace through the first node. The others may not know it yet.
    pub(crate) async fn request_keyspace(
        &self,
        request: v1::CreateKeyspaceRequest,
    ) -> Result<v1::CreateKeyspaceResponse, String> {
        let gateway = self.process(0).ok_or("node 1 is not running")?.gateway;
        let deadline = Instant::now() + READY_TIMEOUT;
        let created = gateway.admin().boxed().create_keyspace(request, deadline).await;
        created.map_err(|error| chain(&error))
    }

    /// Serves a request through a node's gateway. Returns `None` if the node is down, or stops first.
    pub async fn serve(
        &self,
        at: usize,
        request: Request,
        timeout: Duration,
    ) -> Option<Result<Response, GatewayError>> {
        self.process(at)?.serve(request, timeout).await
    }
}
