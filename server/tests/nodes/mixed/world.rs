//! The simulated cluster: five full nodes with gateways, on simulated disks and an unreliable network.
//! Nodes can be partitioned, killed, powered off and restarted.
//!
//! Request helpers are in `asking`, the workload is in `clients`, and the checks are in `ledger` and
//! `judge`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_cluster::environment::{Clock, SimulatedClock};
use quorate_cluster::transport::{Quality, SimulatedNetwork};
use quorate_eventual::{EventualOptions, Witness};
use quorate_gateway::Limits;
use quorate_proto::v1;
use quorate_raft::{Group, seed_thread};
use quorate_simulate::{NodeSettings, Process};
use quorate_storage::disk::SimDisk;
use quorate_storage::disk::sim::Dice;
use quorate_types::planted::{Bugs, plant_in_thread};
use quorate_types::{NodeId, RangeId};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::mixed::ledger::Ledger;

pub use quorate_simulate::{EPOCH, id_of};

pub const NODES: usize = 5;
/// Default timeout, in simulated time.
pub const PATIENCE: Duration = Duration::from_secs(60);
/// Link quality during a storm.
pub const BAD: Quality = Quality {
    lost_per_mille: 10,
    slow_per_mille: 20,
    slow_max_micros: 150_000,
    doubled_per_mille: 0,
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
    starts: u64,
}

/// A cluster and the violations found in it. Nodes are indexed from 0.
pub struct World {
    pub seed: u64,
    pub network: SimulatedNetwork,
    pub ledger: Arc<Mutex<Ledger>>,
    /// Number of successful requests.
    pub answered: AtomicU64,
    pub settings: Settings,
    members: Vec<Mutex<Member>>,
    dice: Mutex<Dice>,
    /// The last known ID and replicas of the test range.
    place: Mutex<Option<(RangeId, Vec<NodeId>)>>,
    /// The cluster's name and the keyspace's identity, once known: all nodes may be down when a
    /// context is opened.
    pub binding: OnceLock<(String, [u8; 12])>,
    violations: Mutex<Vec<String>>,
}

pub type Shared = Arc<World>;

impl World {
    /// Starts all nodes, and waits until all know the keyspace and it has a leader.
    pub async fn start(seed: u64, settings: Settings) -> Shared {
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
                starts: 0,
            })
        };
        let members = (0..NODES).map(|_| member()).collect();
        let world = Arc::new(World {
            seed,
            network: SimulatedNetwork::new(seed),
            ledger: Arc::default(),
            answered: AtomicU64::new(0),
            members,
            dice: Mutex::new(Dice::new(seed ^ 0x5eed)),
            place: Mutex::default(),
            binding: OnceLock::new(),
            violations: Mutex::default(),
            settings,
        });
        for at in world.all() {
            world.restart(at).await;
        }
        world.await_keyspace("default").await;
        if let Some(conflict) = world.settings.conflict {
            world.create(conflict).await;
        }
        world.learn_binding();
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
        let created = gateway.create_keyspace(request, Instant::now() + PATIENCE);
        created.await.unwrap();
        self.await_keyspace(self.keyspace()).await;
    }

    async fn await_keyspace(&self, name: &str) {
        let knows = |at: usize| {
            let catalog = self.process(at).unwrap().raft.catalog();
            catalog.keyspace(name).is_some()
        };
        self.eventually("the keyspace is known everywhere", || self.all().all(knows))
            .await;
    }

    pub fn keyspace(&self) -> &'static str {
        self.settings.conflict.map_or("default", |_| "other")
    }

    pub fn all(&self) -> std::ops::Range<usize> {
        0..NODES
    }

    pub fn roll(&self, bound: u64) -> u64 {
        self.dice.lock().below(bound)
    }

    pub fn percent(&self, percent: u64) -> bool {
        self.dice.lock().percent(percent)
    }

    pub fn any(&self) -> usize {
        self.roll(NODES as u64) as usize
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
        let mut running = self.all().filter_map(|at| self.process(at));
        let known = running.find_map(|process| {
            let catalog = process.raft.catalog();
            let (range, _) = catalog.keyspace(self.keyspace())?.route(b"");
            Some((range.id, range.replicas.clone()))
        });
        // If no running node has the catalog, use the last known placement: the range never moves.
        let mut place = self.place.lock();
        *place = known.or(place.take());
        let (range, replicas) = place.clone().unwrap();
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
        let believed = || {
            let primaries = self.primaries();
            let groups = primaries.iter().filter_map(|at| self.group(*at));
            let leaders: Vec<_> = groups.filter_map(|group| group.leader()).collect();
            let agreed = leaders.iter().find(|leader| {
                leaders.iter().filter(|other| other == leader).count() * 2 > primaries.len()
            });
            let at = usize::try_from(agreed?.0 - 1).unwrap();
            self.process(at).map(|_| at)
        };
        self.eventually("there is a leader", || believed().is_some())
            .await;
        believed().unwrap()
    }

    /// Waits until a condition holds, and panics on timeout.
    pub async fn eventually(&self, what: &str, mut so: impl FnMut() -> bool) {
        let deadline = Instant::now() + PATIENCE;
        while !so() {
            assert!(
                Instant::now() < deadline,
                "seed {}: timed out waiting for: {what}",
                self.seed
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub fn report_violation(&self, what: String) {
        self.violations.lock().push(what);
    }

    /// Adds a timestamped line to the trace.
    pub fn note(&self, what: impl FnOnce() -> String) {
        let at = self.clock(0).now().0.saturating_sub(EPOCH.0);
        self.ledger.lock().note(|| format!("-- {at} {}", what()));
    }

    pub fn violations(&self) -> Vec<String> {
        self.violations.lock().clone()
    }

    pub fn count_answer(&self) {
        self.answered.fetch_add(1, Ordering::Relaxed);
    }

    /// Partitions one node from all others.
    pub fn isolate(&self, at: usize) {
        let others: Vec<usize> = self.all().filter(|other| *other != at).collect();
        self.part(&[at], &others);
    }

    /// Partitions two groups of nodes in both directions.
    pub fn part(&self, left: &[usize], right: &[usize]) {
        self.note(|| format!("cut {left:?} | {right:?}"));
        self.network.partition(&ids_of(left), &ids_of(right));
    }

    /// Kills a node's process. Its writes survive, whether synced or not.
    pub fn kill(&self, at: usize) {
        self.end(at, SimDisk::process_kill);
    }

    /// Cuts a node's power. Unsynced writes are lost, torn or reordered.
    pub fn cut_power(&self, at: usize) {
        let seed = self.roll(u64::MAX);
        self.end(at, |disk| disk.power_cut(seed));
    }

    fn end(&self, at: usize, what_is_left: impl FnOnce(&SimDisk) -> SimDisk) {
        self.note(|| format!("node {at} stops"));
        self.network.crash(id_of(at));
        let mut member = self.members[at].lock();
        member.disk = what_is_left(&member.disk);
        member.life = None;
        if let Some(process) = member.process.take() {
            process.end();
        }
    }

    /// Kills nodes whose log or engine has failed, as the server does.
    pub fn reap_failed(&self) {
        for at in self.all() {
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
        let (disk, clock, starts) = {
            let mut member = self.members[at].lock();
            member.starts += 1;
            (member.disk.clone(), member.clock.clone(), member.starts)
        };
        let made = self.node_settings();
        let process = made.start(at, starts, disk, clock, &self.network, life);
        process.await
    }

    fn node_settings(&self) -> NodeSettings {
        let settings = &self.settings;
        let ledger = self.ledger.clone();
        let named = move |_: RangeId, _: &Bytes, deltas: &[Bytes]| ledger.lock().named(deltas);
        NodeSettings {
            nodes: NODES,
            has_regions: false,
            seed: self.seed,
            segment_bytes: settings.segment_bytes,
            memory_bytes: settings.memory_bytes,
            flush_interval: Duration::from_millis(300),
            purge_entries: settings.purge_entries,
            kept_entries: settings.kept_entries,
            // Small, so that watches fall behind.
            followed_events_max: Some(12),
            eventual: EventualOptions {
                witness: Witness(Some(Arc::new(named))),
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
    pub async fn make_whole(&self) {
        self.network.heal();
        self.network.set_quality(Quality::default());
        self.reap_failed();
        for at in self.all() {
            self.clock(at).set_offset(0);
            self.restart(at).await;
        }
    }

    /// Kills all nodes, so that the runtime has no tasks left.
    pub fn end_all(&self) {
        self.all().for_each(|at| self.kill(at));
    }
}

fn ids_of(all: &[usize]) -> Vec<NodeId> {
    all.iter().copied().map(id_of).collect()
}
