//! The simulated cluster: five nodes with real logs, engines and eventual stores on simulated
//! disks. Nodes can be partitioned, killed, lose power or their disk, and restart.
//!
//! Not here: the workload (`clients`) and the correctness checks (`oracle`).

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_eventual::quorum::Holders;
use quorate_eventual::{
    EventualDependencies, EventualNode, EventualOptions, NoLogs, Placements, RangePlacement,
    RangeReport, WriteObserver,
};
use quorate_storage::disk::sim::SeededRng;
use quorate_storage::disk::{Disk, SimDisk};
use quorate_storage::engine::{Engine, EngineOptions};
use quorate_storage::log::{LogIdentity, LogOptions, NodeLog};
use quorate_types::planted::{Bugs, plant_in_thread};
use quorate_types::{ConflictPolicy, NodeId, RangeId};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::network::{FaultRates, Network};
use crate::oracle::Oracle;

pub const NODES: usize = 5;
pub const PRIMARIES: usize = 3;
/// The ranges for keys with siblings, for counters, and for sets.
pub const SIBLINGS: RangeId = RangeId(1);
pub const COUNTERS: RangeId = RangeId(2);
pub const SETS: RangeId = RangeId(3);
/// A key of [`SIBLINGS`] whose range the nodes can look up.
pub const RETRIED_KEY: &[u8] = b"retried";
/// Maximum simulated time for the cluster to recover.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time for a catalog change to reach a node.
const CATALOG_LAG_MAX_MILLIS: u64 = 1_500;

/// Upper bound on how far a node's clock is ahead of the true time.
const CLOCK_AHEAD_MAX_MICROSECONDS: u64 = 100_000;

/// The configuration of a simulated cluster.
#[derive(Clone, Debug)]
pub struct Settings {
    pub planted: Bugs,
    pub options: EventualOptions,
    pub quality: FaultRates,
    /// A planted bug: a primary that lost its disk rejoins empty under its old ID.
    pub rejoin_empty: bool,
    /// A member whose clock is ahead of the others', and how far.
    pub clock_ahead: Option<(usize, Duration)>,
    pub sync_latency: Duration,
    pub memory_bytes: usize,
    pub segment_bytes: u64,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            planted: Bugs::default(),
            options: EventualOptions::default(),
            quality: FaultRates::BAD,
            rejoin_empty: false,
            clock_ahead: None,
            sync_latency: Duration::from_micros(300),
            memory_bytes: 64 << 10,
            segment_bytes: 64 << 10,
        }
    }
}

impl Settings {
    pub fn with_planted(planted: Bugs) -> Settings {
        Settings { planted, ..Settings::default() }
    }
}

/// One node's view of range placement.
struct Catalog(Mutex<Vec<NodeId>>);

impl Placements for Catalog {
    fn any(&self) -> Option<Arc<RangePlacement>> {
        self.place(SIBLINGS)
    }

    fn place(&self, range: RangeId) -> Option<Arc<RangePlacement>> {
        let nodes = self.0.lock().clone();
        let policy = match range {
            SIBLINGS => ConflictPolicy::Siblings,
            COUNTERS => ConflictPolicy::Counter,
            SETS => ConflictPolicy::Set,
            _ => return None,
        };
        Some(Arc::new(RangePlacement {
            holders: Holders {
                primaries: nodes[..PRIMARIES].to_vec(),
                stand_ins: nodes[PRIMARIES..].to_vec(),
                ..Holders::default()
            },
            initial_primaries: (1..=PRIMARIES as u64).map(NodeId).collect(),
            incoming: None,
            change: quorate_eventual::QuorumChange::default(),
            leaving: Vec::new(),
            policy,
            has_log: false,
            ancestors: Vec::new(),
            keys: quorate_types::KeyInterval::default(),
            successors: Vec::new(),
            merge: None,
        }))
    }

    fn was_dropped(&self, _: RangeId) -> bool {
        false
    }

    fn range_of(&self, key: &[u8]) -> Option<RangeId> {
        (key == RETRIED_KEY).then_some(SIBLINGS)
    }
}

struct Member {
    id: NodeId,
    disk: SimDisk,
    catalog: Arc<Catalog>,
    node: Option<EventualNode>,
}

/// A cluster and the violations found in it. Members are indexed from 0, primaries first.
pub struct World {
    pub network: Network,
    pub oracle: Arc<Mutex<Oracle>>,
    /// Number of lost disks.
    pub lost_disks: AtomicU64,
    /// Number of crashes, each of which may have lost unsynced data.
    pub crashes: AtomicU64,
    /// Number of completed client requests.
    pub responses: AtomicU64,
    settings: Settings,
    members: Vec<Mutex<Member>>,
    rng: Mutex<SeededRng>,
    violations: Mutex<Vec<String>>,
}

pub type SharedWorld = Arc<World>;

impl World {
    pub async fn start(seed: u64, settings: Settings) -> SharedWorld {
        plant_in_thread(settings.planted);
        let ids: Vec<NodeId> = (1..=NODES as u64).map(NodeId).collect();
        let member = |id: &NodeId| {
            Mutex::new(Member {
                id: *id,
                disk: new_disk(&settings),
                catalog: Arc::new(Catalog(Mutex::new(ids.clone()))),
                node: None,
            })
        };
        let world = Arc::new(World {
            network: Network::new(seed, settings.quality),
            oracle: Arc::default(),
            lost_disks: AtomicU64::new(0),
            crashes: AtomicU64::new(0),
            responses: AtomicU64::new(0),
            members: ids.iter().map(member).collect(),
            rng: Mutex::new(SeededRng::new(seed ^ 0x5eed)),
            violations: Mutex::default(),
            settings,
        });
        for index in world.all() {
            world.restart(index).await;
        }
        // Wait until all nodes see each other.
        tokio::time::sleep(Duration::from_millis(400)).await;
        world
    }

    pub fn all(&self) -> std::ops::Range<usize> {
        0..NODES
    }

    pub fn random_below(&self, bound: u64) -> u64 {
        self.rng.lock().below(bound)
    }

    pub fn percent(&self, percent: u64) -> bool {
        self.rng.lock().percent(percent)
    }

    pub fn random_index(&self) -> usize {
        self.random_below(NODES as u64) as usize
    }

    pub fn id(&self, index: usize) -> NodeId {
        self.members[index].lock().id
    }

    pub fn disk(&self, index: usize) -> SimDisk {
        self.members[index].lock().disk.clone()
    }

    /// Returns a node if it is running.
    pub fn node(&self, index: usize) -> Option<EventualNode> {
        self.members[index].lock().node.clone()
    }

    pub fn report_violation(&self, violation: String) {
        self.violations.lock().push(violation);
    }

    pub fn violations(&self) -> Vec<String> {
        let mut violations = self.violations.lock().clone();
        violations.extend(self.oracle.lock().problems.clone());
        violations
    }

    pub fn report(&self, index: usize, range: RangeId) -> Option<RangeReport> {
        self.node(index)?.report(range).ok()
    }

    /// Kills a node's process. Its writes survive, whether synced or not.
    pub fn kill(&self, index: usize) {
        self.crash(index, SimDisk::process_kill);
    }

    /// Cuts a node's power. Unsynced writes are lost, torn or reordered.
    pub fn cut_power(&self, index: usize) {
        let seed = self.random_below(u64::MAX);
        self.crash(index, |disk| disk.power_cut(seed));
    }

    fn crash(&self, index: usize, surviving_disk: impl FnOnce(&SimDisk) -> SimDisk) {
        let mut member = self.members[index].lock();
        self.crashes.fetch_add(1, Ordering::Relaxed);
        member.disk = surviving_disk(&member.disk);
        if let Some(node) = member.node.take() {
            self.network.detach(member.id);
            node.stop();
        }
    }

    /// Loses a node's disk. A node with a new ID and an empty disk replaces it, and the others
    /// learn of that after a random delay.
    pub fn lose_disk(self: &Arc<Self>, index: usize) {
        self.kill(index);
        let lost = self.lost_disks.fetch_add(1, Ordering::Relaxed) + 1;
        self.members[index].lock().disk = new_disk(&self.settings);
        if self.settings.rejoin_empty {
            return;
        }
        self.members[index].lock().id = NodeId(NODES as u64 + lost);
        let ids: Vec<NodeId> = self.all().map(|index| self.id(index)).collect();
        for other in self.all() {
            let (world, ids) = (self.clone(), ids.clone());
            let lag = Duration::from_millis(self.random_below(CATALOG_LAG_MAX_MILLIS));
            tokio::spawn(async move {
                tokio::time::sleep(lag).await;
                let catalog = world.members[other].lock().catalog.clone();
                // A later change may have arrived first.
                let mut known = catalog.0.lock();
                if known.iter().max() < ids.iter().max() {
                    *known = ids;
                }
            });
        }
    }

    /// Demotes a running primary by swapping it with the last stand-in.
    pub fn retire(&self, index: usize) {
        let mut leaving = self.members[index].lock();
        let mut incoming = self.members[NODES - 1].lock();
        std::mem::swap(&mut *leaving, &mut *incoming);
        drop((leaving, incoming));
        let ids: Vec<NodeId> = self.all().map(|index| self.id(index)).collect();
        for index in self.all() {
            *self.members[index].lock().catalog.0.lock() = ids.clone();
        }
    }

    /// Starts a stopped node from its disk.
    pub async fn restart(self: &Arc<Self>, index: usize) {
        if self.members[index].lock().node.is_some() {
            return;
        }
        match self.open(index).await {
            Ok(node) => {
                let mut member = self.members[index].lock();
                self.network.attach(member.id, &node);
                member.node = Some(node);
            }
            Err(problem) => {
                self.report_violation(format!("node {index} failed to start: {problem}"))
            }
        }
    }

    async fn open(&self, index: usize) -> Result<EventualNode, String> {
        let (id, disk, catalog) = {
            let member = self.members[index].lock();
            let disk: Arc<dyn Disk> = Arc::new(member.disk.clone());
            (member.id, disk, member.catalog.clone())
        };
        let dir = PathBuf::from(format!("/node{}", id.0));
        disk.create_dir_all(&dir).map_err(|e| e.to_string())?;
        let identity = LogIdentity { cluster: [7; 16], node: id.0 };
        let log_options = LogOptions::small(self.settings.segment_bytes);
        let log = NodeLog::open(disk.clone(), &dir.join("log"), identity, log_options)
            .map_err(|e| format!("{e:?}"))?;
        let engine_options = EngineOptions {
            files: 1,
            cache_bytes: 1 << 20,
            memory_bytes_max: self.settings.memory_bytes,
            flush_interval: Duration::from_millis(400),
            ..EngineOptions::default()
        };
        let engine = Engine::open(disk, &dir.join("engine"), engine_options)
            .map_err(|e| format!("{e:?}"))?;
        let oracle = self.oracle.clone();
        let mut options = self.settings.options.clone();
        options.witness =
            WriteObserver(Some(Arc::new(move |range: RangeId, key: &Bytes, deltas: &[Bytes]| {
                if range == SIBLINGS {
                    oracle.lock().record_write(key, deltas);
                }
            })));
        let ahead = match self.settings.clock_ahead {
            Some((which, ahead)) if which == index => u64::try_from(ahead.as_micros()).unwrap(),
            Some(_) | None => self.random_below(CLOCK_AHEAD_MAX_MICROSECONDS),
        };
        let peers = self.network.link(id, ahead);
        let dependencies = EventualDependencies {
            log,
            engine,
            peers,
            placements: catalog,
            committed_state: Arc::new(NoLogs),
        };
        EventualNode::start(id, dependencies, options).await.map_err(|e| format!("{e:?}"))
    }

    /// Restarts all stopped nodes and removes all network faults.
    pub async fn heal_all(self: &Arc<Self>) {
        self.network.heal();
        self.network.set_fault_rates(FaultRates::GOOD);
        for index in self.all() {
            self.restart(index).await;
        }
    }

    /// Whether all primaries have the same data, and no hints remain.
    pub fn is_converged(&self, range: RangeId) -> bool {
        let reports: Vec<_> = self.all().map(|index| self.report(index, range)).collect();
        let Some(first) = reports[0].and_then(|report| report.hash) else {
            return false;
        };
        let same = |report: &Option<RangeReport>| {
            report.is_some_and(|report| report.filled && report.hash == Some(first))
        };
        reports[..PRIMARIES].iter().all(same)
            && reports.iter().flatten().all(|report| report.hints == 0)
    }

    /// Waits until a range has converged, and returns how long that took.
    pub async fn converge(&self, range: RangeId) -> Duration {
        let started = Instant::now();
        while !self.is_converged(range) {
            if started.elapsed() > RECOVERY_TIMEOUT {
                let reports: Vec<_> = self.all().map(|index| self.report(index, range)).collect();
                self.report_violation(format!(
                    "not converged after {RECOVERY_TIMEOUT:?}: {reports:?}"
                ));
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        started.elapsed()
    }

    /// Kills all nodes, so that the runtime has no tasks left.
    pub fn kill_all(&self) {
        self.all().for_each(|index| self.kill(index));
    }
}

fn new_disk(settings: &Settings) -> SimDisk {
    let disk = SimDisk::new();
    disk.set_sync_latency(settings.sync_latency);
    disk
}
