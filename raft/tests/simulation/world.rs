//! The simulated cluster. Nodes can be partitioned, killed, powered off and restarted, and the violations
//! that clients find are collected here. See `clients` for the workload.

use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::catalog::with_keyspace;
use quorate_cluster::environment::{Clock, SeededRandomness, SimulatedClock};
use quorate_cluster::transport::SimulatedNetwork;
use quorate_proto::internal::CatalogNode;
use quorate_raft::{Environment, Group, RaftNode, RaftNodeOptions, seed_thread};
use quorate_seeds::{any_seed_finds, run_seeds_in_parallel, seeds};
use quorate_storage::disk::sim::SeededRng;
use quorate_storage::disk::{Disk, SimDisk};
use quorate_storage::engine::{Engine, EngineOptions};
use quorate_storage::log::{LogIdentity, LogOptions, NodeLog};
use quorate_types::planted::{Bug, Bugs, plant_in_thread};
use quorate_types::{KeyspaceOptions, NodeId, Timestamp};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

const EPOCH: Timestamp = Timestamp(1_700_000_000_000_000);
/// Maximum simulated time for the cluster to recover once all faults are healed.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The behaviour of disk syncs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncMode {
    /// Syncs work correctly.
    Honest,
    /// Syncs are ignored, so a power cut can lose any data ever written.
    Never,
    /// Syncs are ignored just before all nodes lose power, so only the latest writes are lost.
    Late,
}

/// The configuration of a simulated cluster.
#[derive(Clone, Debug)]
pub struct Settings {
    pub nodes: u64,
    pub planted: Bugs,
    pub syncs: SyncMode,
    /// Small by default, so that the engine flushes constantly and the log has many segments.
    pub memory_bytes: usize,
    pub segment_bytes: u64,
    pub sync_latency: Duration,
    /// Minimum one-way message latency.
    pub distance: Duration,
    pub purge_entries: u64,
    pub kept_entries: u64,
    pub purge_bytes: u64,
    pub kept_bytes: u64,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            nodes: 3,
            planted: Bugs::default(),
            syncs: SyncMode::Honest,
            memory_bytes: 16 << 10,
            segment_bytes: 64 << 10,
            sync_latency: Duration::from_micros(300),
            distance: Duration::ZERO,
            purge_entries: 50,
            kept_entries: 20,
            purge_bytes: 128 << 20,
            kept_bytes: 64 << 20,
        }
    }
}

struct Member {
    disk: SimDisk,
    clock: SimulatedClock,
    raft: Option<RaftNode>,
    incarnation: u64,
    /// Corrupted by the test. The node need not serve, but any data that it returns must be correct.
    is_corrupt: bool,
}

/// A simulated cluster, and the violations found in it.
pub struct World {
    pub seed: u64,
    pub network: SimulatedNetwork,
    settings: Settings,
    members: Vec<Mutex<Member>>,
    rng: Mutex<SeededRng>,
    violations: Mutex<Vec<String>>,
    /// The number of completed reads and writes.
    pub completed: AtomicU64,
}

pub type SharedWorld = Arc<World>;

impl World {
    /// Starts all nodes and waits until the default keyspace is known everywhere.
    pub async fn start(seed: u64, settings: Settings) -> SharedWorld {
        seed_thread(Some(seed));
        // Skip the disk checks, so that readers detect the writes that faulty disks lose.
        plant_in_thread(match settings.syncs {
            SyncMode::Honest => settings.planted,
            _ => settings.planted.and(Bug::TrustAnyDisk),
        });
        let disk = || {
            let disk = SimDisk::new();
            disk.set_sync_latency(settings.sync_latency);
            disk.lie_about_sync(settings.syncs == SyncMode::Never);
            disk
        };
        let member = || Member {
            disk: disk(),
            clock: SimulatedClock::new(EPOCH),
            raft: None,
            incarnation: 0,
            is_corrupt: false,
        };
        let members = (0..settings.nodes).map(|_| Mutex::new(member())).collect();
        let world = Arc::new(World {
            seed,
            network: SimulatedNetwork::new(seed),
            settings,
            members,
            rng: Mutex::new(SeededRng::new(seed ^ 0x5eed)),
            violations: Mutex::default(),
            completed: AtomicU64::new(0),
        });
        world.network.set_base_latency(world.settings.distance);
        for node in world.all() {
            world.restart(node).await.unwrap();
        }
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        while !world.all().all(|node| world.serves_default(node)) {
            assert!(Instant::now() < deadline, "seed {seed}: no catalog");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        world
    }

    /// Whether a power cut loses writes that were synced just before it.
    pub fn syncs_are_ignored(&self) -> bool {
        self.settings.syncs == SyncMode::Late
    }

    /// The nodes, counted from 0.
    pub fn all(&self) -> impl Iterator<Item = usize> + use<> {
        0..self.members.len()
    }

    pub fn random_below(&self, bound: u64) -> u64 {
        self.rng.lock().below(bound)
    }

    pub fn any_node(&self) -> usize {
        self.random_below(self.members.len() as u64) as usize
    }

    /// A node's process, or `None` if it is down.
    pub fn raft(&self, node: usize) -> Option<RaftNode> {
        self.members[node].lock().raft.clone()
    }

    pub fn clock(&self, node: usize) -> SimulatedClock {
        self.members[node].lock().clock.clone()
    }

    /// The current time on a random node's clock.
    pub fn clock_now(&self) -> u64 {
        self.clock(self.any_node()).now().0
    }

    pub fn disk(&self, node: usize) -> SimDisk {
        self.members[node].lock().disk.clone()
    }

    /// Whether a node knows the default keyspace and has opened its replica, if it is assigned one.
    fn serves_default(&self, node: usize) -> bool {
        let Some(raft) = self.raft(node) else {
            return false;
        };
        let catalog = raft.catalog();
        let Some(keyspace) = catalog.keyspace("default") else {
            return false;
        };
        let (range, _) = keyspace.route(b"");
        !range.replicas.contains(&node_id(node)) || raft.group(range.id).is_some()
    }

    /// A node's replica of the default keyspace's only range.
    pub fn group(&self, node: usize) -> Option<Arc<Group>> {
        self.group_of(node, "default", b"").map(|(group, _)| group)
    }

    /// A node's replica of the range that contains a key, and the encoded key.
    pub fn group_of(&self, node: usize, keyspace: &str, key: &[u8]) -> Option<(Arc<Group>, Bytes)> {
        let raft = self.raft(node)?;
        let catalog = raft.catalog();
        let (range, encoded) = catalog.keyspace(keyspace)?.route(key);
        Some((raft.group(range.id)?, encoded))
    }

    /// The leader of the default keyspace's range, according to a majority of nodes.
    pub fn leader(&self) -> Option<usize> {
        let believed: Vec<_> = self
            .all()
            .filter_map(|n| self.group(n)?.leader())
            .map(|id| id.0 as usize - 1)
            .collect();
        let agree = |leader: &usize| {
            let votes = believed.iter().filter(|b| *b == leader).count();
            votes * 2 > self.members.len() && believed.contains(leader)
        };
        self.all().find(agree)
    }

    pub async fn await_leader(&self) -> usize {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            if let Some(leader) = self.leader().filter(|l| self.raft(*l).is_some()) {
                return leader;
            }
            assert!(Instant::now() < deadline, "seed {}: no leader", self.seed);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Adds a keyspace to the catalog through the first node. Other nodes may learn of it later.
    pub async fn create_keyspace(&self, name: &str, options: &KeyspaceOptions) {
        let (raft, deadline) = (self.raft(0).unwrap(), Instant::now() + RECOVERY_TIMEOUT);
        let created = raft.update_catalog(deadline, |base| with_keyspace(base, name, options));
        created.await.unwrap();
    }

    /// Whether all other nodes have purged the entry after `last`, so that node `lagging` needs a snapshot.
    pub fn has_purged_past(&self, lagging: usize, last: u64) -> bool {
        self.all().filter(|n| *n != lagging).all(|node| {
            let Some((raft, group)) = self.raft(node).zip(self.group(node)) else {
                return false;
            };
            let log = raft.log().group(group.range_id().0);
            log.first_index().is_some_and(|first| first > last + 1)
        })
    }

    /// Partitions one node from all others.
    pub fn isolate(&self, node: usize) {
        let others: Vec<NodeId> = self.all().filter(|n| *n != node).map(node_id).collect();
        self.network.partition(&[node_id(node)], &others);
    }

    /// Kills a node's process. Its writes survive, whether synced or not.
    pub fn kill(&self, node: usize) {
        self.stop_node(node, SimDisk::process_kill);
    }

    /// Cuts a node's power. Unsynced writes are lost, torn or reordered.
    pub fn cut_power(&self, node: usize) {
        let seed = self.random_below(u64::MAX);
        self.stop_node(node, |disk| disk.power_cut(seed));
    }

    fn stop_node(&self, node: usize, surviving_disk: impl FnOnce(&SimDisk) -> SimDisk) {
        self.network.crash(node_id(node));
        let mut member = self.members[node].lock();
        member.disk = surviving_disk(&member.disk);
        if let Some(raft) = member.raft.take() {
            raft.abandon();
        }
    }

    /// Starts a node from its disk, unless it is already running.
    pub async fn restart(&self, node: usize) -> Result<(), String> {
        if self.raft(node).is_some() {
            return Ok(());
        }
        let raft = self.open(node).await?;
        self.members[node].lock().raft = Some(raft);
        Ok(())
    }

    async fn open(&self, node: usize) -> Result<RaftNode, String> {
        let (disk, clock, incarnation) = {
            let mut member = self.members[node].lock();
            member.incarnation += 1;
            let disk: Arc<dyn Disk> = Arc::new(member.disk.clone());
            (disk, Arc::new(member.clock.clone()), member.incarnation)
        };
        let id = node_id(node).0;
        let dir = dir(node);
        disk.create_dir_all(&dir).map_err(|e| chain(&e))?;
        let identity = LogIdentity { cluster: [7; 16], node: id };
        let log_options = LogOptions::small(self.settings.segment_bytes);
        let log = NodeLog::open(disk.clone(), &dir.join("log"), identity, log_options)
            .map_err(|e| chain(&e))?;
        let engine = Engine::open(disk.clone(), &dir.join("engine"), self.engine_options())
            .map_err(|e| chain(&e))?;
        let seed = self.seed.wrapping_mul(31).wrapping_add(id) ^ incarnation << 48;
        let seams = Environment {
            clock,
            randomness: Arc::new(SeededRandomness::new(seed)),
            transport: self.network.link(node_id(node)),
            disk,
        };
        RaftNode::start(self.options(node, &dir), seams, log, engine).await.map_err(|e| chain(&e))
    }

    fn engine_options(&self) -> EngineOptions {
        EngineOptions {
            files: 1,
            cache_bytes: 1 << 20,
            memory_bytes_max: self.settings.memory_bytes,
            flush_interval: Duration::from_millis(300),
            ..EngineOptions::default()
        }
    }

    fn options(&self, node: usize, dir: &Path) -> RaftNodeOptions {
        let nodes: Vec<CatalogNode> = self
            .all()
            .map(|n| CatalogNode { id: node_id(n).0, weight: 1, ..CatalogNode::default() })
            .collect();
        let me = nodes[node].clone();
        RaftNodeOptions {
            bootstrap: nodes,
            purge_entries: self.settings.purge_entries,
            retained_entries: self.settings.kept_entries,
            purge_bytes: self.settings.purge_bytes,
            retained_bytes: self.settings.kept_bytes,
            ..RaftNodeOptions::new(me, "simulated", dir.to_owned())
        }
    }

    /// Marks a node as corrupt, so that it is no longer required to serve.
    pub fn mark_corrupt(&self, node: usize) {
        self.members[node].lock().is_corrupt = true;
    }

    pub fn is_corrupt(&self, node: usize) -> bool {
        self.members[node].lock().is_corrupt
    }

    /// Kills nodes whose log or engine has failed, as the server does.
    pub fn reap_failed(&self) {
        let failed: Vec<usize> = self
            .all()
            .filter(|n| {
                let raft = self.raft(*n);
                raft.is_some_and(|r| r.log().failed().is_some() || r.engine().failed().is_some())
            })
            .collect();
        failed.iter().for_each(|node| self.kill(*node));
    }

    /// Records a violation.
    pub fn report_violation(&self, message: String) {
        self.violations.lock().push(message);
    }

    pub fn violations(&self) -> Vec<String> {
        self.violations.lock().clone()
    }

    pub fn count_completed(&self) {
        self.completed.fetch_add(1, Ordering::Relaxed);
    }

    /// Heals the network and restarts all nodes that are down.
    pub async fn heal_all(&self) {
        self.network.heal();
        for node in self.all() {
            if let Err(problem) = self.restart(node).await {
                self.report_violation(format!("node {} failed to start: {problem}", node + 1));
            }
        }
    }

    /// Reports a violation if the nodes' continuous consistency check has found diverged replicas.
    async fn check_replicas_equal(&self) {
        for raft in self.all().filter_map(|node| self.raft(node)) {
            let alarm = raft.local_report(false, "").await.node.unwrap().trouble;
            if alarm.contains("differ") {
                self.report_violation(alarm);
            }
        }
    }

    /// Kills all nodes, so that the runtime has no tasks left.
    pub fn kill_all(&self) {
        self.all().for_each(|node| self.kill(node));
    }
}

pub fn node_id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

pub fn dir(node: usize) -> PathBuf {
    PathBuf::from(format!("/node{}", node + 1))
}

/// Formats an error with its causes.
fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}

/// What one seed showed.
pub struct RunResult {
    pub completed: u64,
    pub violations: Vec<String>,
}

/// Runs one seed in simulated time.
pub fn run<Test>(seed: u64, settings: Settings, test: impl FnOnce(SharedWorld) -> Test) -> RunResult
where
    Test: Future<Output = ()>,
{
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().start_paused(true);
    // Otherwise tokio wakes tasks that wait for the same value in an order independent of the seed.
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_be_bytes()));
    let runtime = builder.build().unwrap();
    runtime.block_on(async {
        let world = World::start(seed, settings).await;
        test(world.clone()).await;
        world.check_replicas_equal().await;
        world.kill_all();
        RunResult {
            completed: world.completed.load(Ordering::Relaxed),
            violations: world.violations(),
        }
    })
}

/// Runs many seeds, and asserts that there are no violations and that enough operations completed. Uses one
/// thread per CPU, so that the longest test does not end up running on a single one.
pub fn run_all<Test>(
    seeds_default: u64,
    settings: &Settings,
    test: impl Fn(SharedWorld) -> Test + Sync,
) where
    Test: Future<Output = ()>,
{
    let selected = seeds(seeds_default);
    let seeds = selected.end - selected.start;
    let completed = run_seeds_in_parallel(selected, |seed| {
        let result = run(seed, settings.clone(), &test);
        assert!(result.violations.is_empty(), "seed {seed}: {:#?}", result.violations);
        result.completed
    });
    println!("{seeds} seeds, {completed} operations");
    assert!(completed >= seeds * 20, "too few operations to be meaningful: {completed}");
}

/// Runs seeds with a planted fault until one produces a violation that matches `is_found`. If `QUORATE_SHARE`
/// is set, runs that many seeds instead and prints how many detect the fault.
pub fn assert_detected<Test>(
    seeds: u64,
    settings: &Settings,
    is_found: impl Fn(&str) -> bool,
    test: impl Fn(SharedWorld) -> Test,
) where
    Test: Future<Output = ()>,
{
    let is_detected = any_seed_finds(0..seeds, |seed| {
        let result = run(seed, settings.clone(), &test);
        result.violations.into_iter().find(|v| is_found(v))
    });
    assert!(is_detected, "none of {seeds} seeds detects {settings:?}");
}
