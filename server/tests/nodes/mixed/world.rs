//! The simulated cluster: five full nodes with gateways, on simulated disks and an unreliable network.
//! Nodes can be partitioned, killed, powered off and restarted.
//!
//! Request helpers are in `requests`, the workload is in `clients`, and the checks are in `ledger` and
//! `checks`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_cluster::environment::{Clock, SimulatedClock};
use quorate_cluster::transport::{FaultRates, SimulatedNetwork};
use quorate_eventual::{EventualOptions, WriteObserver};
use quorate_gateway::Limits;
use quorate_proto::v1;
use quorate_raft::{Group, seed_thread};
use quorate_simulate::{NodeSettings, Process};
use quorate_storage::disk::SimDisk;
use quorate_storage::disk::sim::SeededRng;
use quorate_types::planted::{Bugs, plant_in_thread};
use quorate_types::{NodeId, RangeId};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::mixed::ledger::Ledger;

pub use quorate_simulate::{EPOCH, node_id};

pub const NODES: usize = 5;
/// Default timeout, in simulated time.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// Link quality during a storm.
pub const LOSSY_LINKS: FaultRates = FaultRates {
    lost_per_mille: 10,
    slow_per_mille: 20,
    slow_max_micros: 150_000,
    duplicated_per_mille: 0,
    late_per_mille: 0,
    late_max: Duration::ZERO,
};

/// The cluster's configuration.
#[derive(Clone, Debug)]
pub struct Settings {
    pub eventual: EventualOptions,
    pub planted: Bugs,
    /// Conflict policy of the test keyspace. `None` uses the default keyspace, which keeps siblings.
    pub conflict: Option<&'static str>,
    pub memory_bytes: usize,
    pub segment_bytes: u64,
    pub sync_latency: Duration,
    pub purge_entries: u64,
    pub kept_entries: u64,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            eventual: EventualOptions {
                // Small, so that a round takes several entries.
                absorb_keys_max: 2,
                ..EventualOptions::default()
            },
            planted: Bugs::default(),
            conflict: None,
            memory_bytes: 32 << 10,
            segment_bytes: 128 << 10,
            sync_latency: Duration::from_micros(300),
            purge_entries: 30,
            kept_entries: 10,
        }
    }
}

struct Member {
    disk: SimDisk,
    clock: SimulatedClock,
    process: Option<Process>,
    life: Option<watch::Sender<()>>,
    incarnation: u64,
}

/// A cluster and the violations found in it. Nodes are indexed from 0.
pub struct TestCluster {
    pub seed: u64,
    pub network: SimulatedNetwork,
    pub ledger: Arc<Mutex<Ledger>>,
    /// Number of successful requests.
    pub responses: AtomicU64,
    pub settings: Settings,
    members: Vec<Mutex<Member>>,
    rng: Mutex<SeededRng>,
    /// The last known ID and replicas of the test range.
    placement: Mutex<Option<(RangeId, Vec<NodeId>)>>,
    /// The cluster's name and the keyspace's identity, once known: all nodes may be down when a
    /// context is opened.
    pub binding: OnceLock<(String, [u8; 12])>,
    violations: Mutex<Vec<String>>,
}

pub type SharedCluster = Arc<TestCluster>;

impl TestCluster {
    /// Starts all nodes, and waits until all know the keyspace and it has a leader.
    pub async fn start(seed: u64, settings: Settings) -> SharedCluster {
        seed_thread(Some(seed));
        plant_in_thread(settings.planted);
        let member = || {
            let disk = SimDisk::new();
            disk.set_sync_latency(settings.sync_latency);
            Mutex::new(Member {
                disk,
                clock: SimulatedClock::new(EPOCH),
                process: None,
                life: None,
                incarnation: 0,
            })
        };
        let members = (0..NODES).map(|_| member()).collect();
        let world = Arc::new(TestCluster {
            seed,
            network: SimulatedNetwork::new(seed),
            ledger: Arc::default(),
            responses: AtomicU64::new(0),
            members,
            rng: Mutex::new(SeededRng::new(seed ^ 0x5eed)),
            placement: Mutex::default(),
            binding: OnceLock::new(),
            violations: Mutex::default(),
            settings,
        });
        for at in world.node_indexes() {
            world.restart(at).await;
        }
        world.await_keyspace("default").await;
        if let Some(conflict) = world.settings.conflict {
            world.create(conflict).await;
        }
        world.init_binding();
        world.leader().await;
        world
    }

    async fn create(&self, conflict: &str) {
        let request = v1::CreateKeyspaceRequest {
            name: self.keyspace().to_owned(),
            options: Some(v1::KeyspaceOptions {
                mode: "mixed".to_owned(),
                conflict: conflict.to_owned(),
                ..v1::KeyspaceOptions::default()
            }),
            ..v1::CreateKeyspaceRequest::default()
        };
        let gateway = self.process(0).unwrap().gateway;
        let created = gateway
            .admin()
            .create_keyspace(request, Instant::now() + TIMEOUT);
        created.await.unwrap();
        self.await_keyspace(self.keyspace()).await;
    }

    async fn await_keyspace(&self, name: &str) {
        let knows = |at: usize| {
            let catalog = self.process(at).unwrap().raft.catalog();
            catalog.keyspace(name).is_some()
        };
        self.eventually("the keyspace is known everywhere", || {
            self.node_indexes().all(knows)
        })
        .await;
    }

    pub fn keyspace(&self) -> &'static str {
        self.settings.conflict.map_or("default", |_| "other")
    }

    pub fn node_indexes(&self) -> std::ops::Range<usize> {
        0..NODES
    }

    pub fn random_below(&self, bound: u64) -> u64 {
        self.rng.lock().below(bound)
    }

    pub fn percent(&self, percent: u64) -> bool {
        self.rng.lock().percent(percent)
    }

    pub fn random_node(&self) -> usize {
        self.random_below(NODES as u64) as usize
    }

    pub fn disk(&self, at: usize) -> SimDisk {
        self.members[at].lock().disk.clone()
    }

    pub fn clock(&self, at: usize) -> SimulatedClock {
        self.members[at].lock().clock.clone()
    }

    /// A node's process, or `None` if it is down.
    pub fn process(&self, at: usize) -> Option<Process> {
        self.members[at].lock().process.clone()
    }

    /// The range that holds all test keys, and its primaries.
    pub fn range(&self) -> (RangeId, Vec<usize>) {
        let mut running = self.node_indexes().filter_map(|at| self.process(at));
        let known = running.find_map(|process| {
            let catalog = process.raft.catalog();
            let (range, _) = catalog.keyspace(self.keyspace())?.route(b"");
            Some((range.id, range.replicas.clone()))
        });
        // If no running node has the catalog, use the last known placement: the range never moves.
        let mut placement = self.placement.lock();
        *placement = known.or(placement.take());
        let (range, replicas) = placement.clone().unwrap();
        let at = |node: NodeId| usize::try_from(node.0 - 1).unwrap();
        (range, replicas.into_iter().map(at).collect())
    }

    pub fn primaries(&self) -> Vec<usize> {
        self.range().1
    }

    /// A node's replica of the range.
    pub fn group(&self, at: usize) -> Option<Arc<Group>> {
        let range = self.range().0;
        self.process(at)?.raft.group(range)
    }

    /// The range's leader, once a majority agrees on it.
    pub async fn leader(&self) -> usize {
        let agreed_leader = || {
            let primaries = self.primaries();
            let groups = primaries.iter().filter_map(|at| self.group(*at));
            let leaders: Vec<_> = groups.filter_map(|group| group.leader()).collect();
            let agreed = leaders.iter().find(|leader| {
                leaders.iter().filter(|other| other == leader).count() * 2 > primaries.len()
            });
            let at = usize::try_from(agreed?.0 - 1).unwrap();
            self.process(at).map(|_| at)
        };
        self.eventually("there is a leader", || agreed_leader().is_some())
            .await;
        agreed_leader().unwrap()
    }

    /// Waits until a condition holds, and panics on timeout.
    pub async fn eventually(&self, description: &str, mut condition: impl FnMut() -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !condition() {
            assert!(
                Instant::now() < deadline,
                "seed {}: timed out waiting for: {description}",
                self.seed
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub fn report_violation(&self, description: String) {
        self.violations.lock().push(description);
    }

    /// Adds a timestamped line to the trace.
    pub fn note(&self, description: impl FnOnce() -> String) {
        let at = self.clock(0).now().0.saturating_sub(EPOCH.0);
        self.ledger
            .lock()
            .note(|| format!("-- {at} {}", description()));
    }

    pub fn violations(&self) -> Vec<String> {
        self.violations.lock().clone()
    }

    pub fn count_response(&self) {
        self.responses.fetch_add(1, Ordering::Relaxed);
    }

    /// Partitions one node from all others.
    pub fn isolate(&self, at: usize) {
        let others: Vec<usize> = self.node_indexes().filter(|other| *other != at).collect();
        self.partition(&[at], &others);
    }

    /// Partitions two groups of nodes in both directions.
    pub fn partition(&self, left: &[usize], right: &[usize]) {
        self.note(|| format!("cut {left:?} | {right:?}"));
        self.network.partition(&ids_of(left), &ids_of(right));
    }

    /// Kills a node's process. Its writes survive, whether synced or not.
    pub fn kill(&self, at: usize) {
        self.stop_process(at, SimDisk::process_kill);
    }

    /// Cuts a node's power. Unsynced writes are lost, torn or reordered.
    pub fn cut_power(&self, at: usize) {
        let seed = self.random_below(u64::MAX);
        self.stop_process(at, |disk| disk.power_cut(seed));
    }

    fn stop_process(&self, at: usize, surviving_disk: impl FnOnce(&SimDisk) -> SimDisk) {
        self.note(|| format!("node {at} stops"));
        self.network.crash(node_id(at));
        let mut member = self.members[at].lock();
        member.disk = surviving_disk(&member.disk);
        member.life = None;
        if let Some(process) = member.process.take() {
            process.stop();
        }
    }

    /// Kills nodes whose log or engine has failed, as the server does.
    pub fn reap_failed(&self) {
        for at in self.node_indexes() {
            let failed = self.process(at).is_some_and(|process| {
                let raft = process.raft;
                raft.log().failed().is_some() || raft.engine().failed().is_some()
            });
            if failed {
                self.kill(at);
            }
        }
    }

    /// Starts a stopped node from its disk.
    pub async fn restart(&self, at: usize) {
        if self.process(at).is_some() {
            return;
        }
        self.note(|| format!("node {at} starts"));
        let (alive, life) = watch::channel(());
        match self.open(at, life).await {
            Ok(process) => {
                let mut member = self.members[at].lock();
                member.process = Some(process);
                member.life = Some(alive);
            }
            Err(problem) => self.report_violation(format!("node {at} failed to start: {problem}")),
        }
    }

    async fn open(&self, at: usize, life: watch::Receiver<()>) -> Result<Process, String> {
        let (disk, clock, incarnation) = {
            let mut member = self.members[at].lock();
            member.incarnation += 1;
            (
                member.disk.clone(),
                member.clock.clone(),
                member.incarnation,
            )
        };
        let settings = self.node_settings();
        let process = settings.start(at, incarnation, disk, clock, &self.network, life);
        process.await
    }

    fn node_settings(&self) -> NodeSettings {
        let settings = &self.settings;
        let ledger = self.ledger.clone();
        let record_dots =
            move |_: RangeId, _: &Bytes, deltas: &[Bytes]| ledger.lock().record_dots(deltas);
        NodeSettings {
            nodes: NODES,
            rebuild_after: None,
            has_regions: false,
            seed: self.seed,
            segment_bytes: settings.segment_bytes,
            memory_bytes: settings.memory_bytes,
            flush_interval: Duration::from_millis(300),
            purge_entries: settings.purge_entries,
            kept_entries: settings.kept_entries,
            // Small, so that watches fall behind.
            range_max_bytes: None,
            followed_events_max: Some(12),
            eventual: EventualOptions {
                witness: WriteObserver(Some(Arc::new(record_dots))),
                ..settings.eventual.clone()
            },
            limits: Limits {
                // Small, so that watches stop within revisions.
                watch_events_max: 1,
                ..Limits::default()
            },
        }
    }

    /// Heals the network, restarts stopped nodes and resets the clocks.
    pub async fn heal_all(&self) {
        self.network.heal();
        self.network.set_fault_rates(FaultRates::default());
        self.reap_failed();
        for at in self.node_indexes() {
            self.clock(at).set_offset(0);
            self.restart(at).await;
        }
    }

    /// Kills all nodes, so that the runtime has no tasks left.
    pub fn stop_all(&self) {
        self.node_indexes().for_each(|at| self.kill(at));
    }
}

fn ids_of(node_indexes: &[usize]) -> Vec<NodeId> {
    node_indexes.iter().copied().map(node_id).collect()
}
