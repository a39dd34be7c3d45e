//! A simulated cluster of five nodes with one range under test, and the violations found in it.

use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_eventual::EventualOptions;
use quorate_raft::{Group, seed_thread};
use quorate_simulate::{Cluster, NodeSettings, node_index, wait_until};
use quorate_storage::disk::sim::SeededRng;
use quorate_types::planted::{Bug, Bugs, plant_in_thread};
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::requests::{mixed, new_keyspace};
use crate::tasks::retry;

pub const NODES: usize = 5;
/// Default timeout, in simulated time.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const SYNC_LATENCY: Duration = Duration::from_micros(300);

/// The cluster's configuration.
#[derive(Clone, Debug)]
pub struct Settings {
    pub eventual: EventualOptions,
    pub planted: Bugs,
    /// Conflict policy of the test keyspace. `None` uses the default keyspace, which keeps siblings.
    pub conflict: Option<&'static str>,
    pub memory_bytes: usize,
    pub purge_entries: u64,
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
            purge_entries: 30,
        }
    }
}

impl Settings {
    pub fn with_bug(bug: Bug) -> Settings {
        Settings { planted: bug.into(), ..Settings::default() }
    }

    pub fn with_conflict(conflict: &'static str) -> Settings {
        Settings { conflict: Some(conflict), ..Settings::default() }
    }

    fn node_settings(&self, seed: u64) -> NodeSettings {
        NodeSettings {
            segment_bytes: 128 << 10,
            memory_bytes: self.memory_bytes,
            flush_interval: Duration::from_millis(300),
            purge_entries: self.purge_entries,
            kept_entries: 10,
            eventual: self.eventual.clone(),
            ..NodeSettings::new(NODES, seed)
        }
    }
}

/// A cluster and the violations found in it. Nodes are indexed from 0.
pub struct TestCluster {
    pub seed: u64,
    /// Number of successful requests.
    pub responses: AtomicU64,
    pub settings: Settings,
    cluster: Cluster,
    rng: Mutex<SeededRng>,
    /// The last known ID and replicas of the test range.
    placement: Mutex<Option<(RangeId, Vec<NodeId>)>>,
    /// The cluster's name and the keyspace's identity, once known: all nodes may be down when a
    /// context is opened.
    pub binding: OnceLock<(String, [u8; 12])>,
    violations: Mutex<Vec<String>>,
}

pub type SharedCluster = Arc<TestCluster>;

impl Deref for TestCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl TestCluster {
    /// Starts all nodes, and waits until all know the keyspace and it has a leader.
    pub async fn start(seed: u64, settings: Settings) -> SharedCluster {
        seed_thread(Some(seed));
        plant_in_thread(settings.planted);
        let node_settings = settings.node_settings(seed);
        let world = Arc::new(TestCluster {
            seed,
            responses: AtomicU64::new(0),
            cluster: Cluster::new(node_settings, NODES, SYNC_LATENCY),
            rng: Mutex::new(SeededRng::new(seed ^ 0x5eed)),
            placement: Mutex::default(),
            binding: OnceLock::new(),
            violations: Mutex::default(),
            settings,
        });
        for at in world.all() {
            world.restart(at).await;
        }
        world.await_keyspace("default").await.unwrap();
        if let Some(conflict) = world.settings.conflict {
            let request = new_keyspace(world.keyspace(), mixed(conflict));
            world.create_keyspace(request).await.unwrap();
        }
        world.init_binding();
        world.leader().await;
        world
    }

    pub fn keyspace(&self) -> &'static str {
        self.settings.conflict.map_or("default", |_| "other")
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

    /// The range that holds all test keys, and its primaries.
    pub fn range(&self) -> (RangeId, Vec<usize>) {
        let known = self.processes().find_map(|process| {
            let catalog = process.raft.catalog();
            let (range, _) = catalog.keyspace(self.keyspace())?.route(b"");
            Some((range.id, range.replicas.clone()))
        });
        // If no running node has the catalog, use the last known placement: the range never moves.
        let mut placement = self.placement.lock();
        *placement = known.or(placement.take());
        let (range, replicas) = placement.clone().unwrap();
        (range, replicas.into_iter().map(node_index).collect())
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
            let at = node_index(*agreed?);
            self.process(at).map(|_| at)
        };
        self.eventually("there is a leader", || agreed_leader().is_some()).await;
        agreed_leader().unwrap()
    }

    /// The leader, and the two other primaries.
    pub async fn followers(&self) -> (usize, [usize; 2]) {
        let leader = self.leader().await;
        let mut others = self.primaries();
        others.retain(|at| *at != leader);
        (leader, [others[0], others[1]])
    }

    /// A node without a replica of the range.
    pub fn stand_in(&self) -> usize {
        self.others(&self.primaries())[0]
    }

    /// Polls until `problem` finds none. Reports the one that remains at the deadline, and then returns false.
    pub async fn check_by(
        &self,
        deadline: Instant,
        pause_ms: u64,
        mut problem: impl AsyncFnMut() -> Option<String>,
    ) -> bool {
        let attempt = async || problem().await.map_or(Ok(()), Err);
        let checked = retry(deadline, pause_ms, attempt).await;
        checked.map_err(|it| self.report_violation(it)).is_ok()
    }

    /// Waits until a condition holds, and panics on timeout.
    pub async fn eventually(&self, description: &str, condition: impl FnMut() -> bool) {
        let waited = wait_until(description, TIMEOUT, condition).await;
        waited.unwrap_or_else(|error| panic!("seed {}: {error}", self.seed));
    }

    pub fn report_violation(&self, description: String) {
        self.violations.lock().push(description);
    }

    pub fn violations(&self) -> Vec<String> {
        self.violations.lock().clone()
    }

    pub fn count_response(&self) {
        self.responses.fetch_add(1, Ordering::Relaxed);
    }

    /// Partitions one node from all others.
    pub fn isolate(&self, at: usize) {
        self.partition(&[at], &self.others(&[at]));
    }

    /// Cuts a node's power. Unsynced writes are lost, torn or reordered.
    pub fn cut_power(&self, at: usize) {
        self.cluster.cut_power(at, self.random_below(u64::MAX));
    }

    /// Starts a stopped node from its disk.
    pub async fn restart(&self, at: usize) {
        if self.process(at).is_some() {
            return;
        }
        if let Some(Err(problem)) = self.cluster.start(at).await {
            self.report_violation(format!("node {at} failed to start: {problem}"));
        }
    }

    /// Kills all nodes, so that the runtime has no tasks left.
    pub fn stop_all(&self) {
        self.all().for_each(|at| self.kill(at));
    }
}
