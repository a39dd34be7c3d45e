//! The state of one run, and the random choice of its steps.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use quorate_backup::Archive;
use quorate_client::{Admin, Client, ClientError, Simulation, simulate_in_thread};
use quorate_cluster::environment::SimulatedClock;
use quorate_raft::seed_thread;
use quorate_simulate::{ClientNetwork, EPOCH, record_panics, seeded_runtime, take_panics};
use quorate_storage::disk::sim::SeededRng;
use quorate_types::planted::{Bugs, plant_in_thread};
use quorate_types::{Reason, Timestamp, chain};
use tokio::task::LocalSet;
use tokio::time::{sleep, timeout};

use crate::backups::{Follower, RestorePoint};
use crate::cluster::Cluster;
use crate::feeds::Feed;
use crate::links::Link;
use crate::mix::{Mix, Step};
use crate::model::Keyspace;

/// The simulated time in which a healthy cluster must complete a request or catch up.
pub const TIMEOUT: Duration = Duration::from_secs(45);
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The simulated time after which a step counts as stuck.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
/// The tasks of a crashed node can run this long before they notice.
const CRASH_CLEANUP: Duration = Duration::from_millis(600);
/// The test, the client and the server share one stack, on which a debug build keeps large futures.
const STACK_BYTES: usize = 16 << 20;
const STEPS: usize = 80;
const CLUSTER_NAMES: [&str; 2] = ["east", "west"];
pub const KEYSPACE_NAMES: [&str; 3] = ["carts", "orders", "stock"];

/// The effects that a long sweep must have had. A step that is always refused would check nothing.
pub const EFFECTS: [&str; 24] = [
    "alter",
    "backup",
    "copy",
    "crash",
    "create",
    "delete",
    "drop",
    "feed",
    "follow",
    "increment",
    "index",
    "lease",
    "link",
    "map",
    "merge",
    "promote",
    "put",
    "recover",
    "replace",
    "restore",
    "revoke",
    "set",
    "split",
    "txn",
];

/// The error describes a violation.
pub type Verdict<T = ()> = Result<T, String>;

pub trait OrViolation<T> {
    fn or_violation(self, action: &str) -> Verdict<T>;
}

impl<T, E: Error + 'static> OrViolation<T> for Result<T, E> {
    fn or_violation(self, action: &str) -> Verdict<T> {
        self.map_err(|error| format!("failed to {action}: {}", chain(&error)))
    }
}

/// A keyspace in one of the two clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    pub cluster: usize,
    pub name: &'static str,
}

impl Target {
    /// The keyspace of the same name in the other cluster.
    pub fn peer(self) -> Target {
        let cluster = 1 - self.cluster;
        Target { cluster, ..self }
    }
}

impl std::fmt::Display for Target {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}/{}", CLUSTER_NAMES[self.cluster], self.name)
    }
}

#[derive(Default)]
pub struct Outcome {
    pub log: Vec<String>,
    pub effects: BTreeMap<&'static str, u64>,
    pub violation: Option<String>,
}

pub struct Run {
    rng: SeededRng,
    pub mix: Mix,
    network: ClientNetwork,
    pub clusters: Vec<Cluster>,
    /// The backup location of each cluster. A cluster's replacement uses the same one.
    pub archives: [Arc<Archive>; 2],
    /// The continuous backups, by cluster.
    pub followers: BTreeMap<usize, Follower>,
    pub model: BTreeMap<Target, Keyspace>,
    pub links: BTreeMap<&'static str, Link>,
    pub restore_points: Vec<RestorePoint>,
    pub feeds: BTreeMap<Target, Feed>,
    pub is_partitioned: bool,
    /// The time of the last step that can restart leases or delay the deletion of expired keys.
    pub disrupted_at: Timestamp,
    /// Steps prefer the keyspace of the previous one, so that they interact.
    focus: Target,
    outcome: Outcome,
}

pub fn run_seed(seed: u64, bugs: Bugs) -> Outcome {
    run_steps(seed, async move |run| {
        plant_in_thread(bugs);
        run.all_steps().await
    })
}

/// Like [`run_seed`], with [`Mix::draw_lifetimes`].
pub fn run_lifetimes_seed(seed: u64, bugs: Bugs) -> Outcome {
    run_steps(seed, async move |run| {
        plant_in_thread(bugs);
        run.mix = Mix::draw_lifetimes(&mut run.rng);
        run.all_steps().await
    })
}

/// Runs `steps` in a new simulation.
pub fn run_steps(
    seed: u64,
    steps: impl AsyncFnOnce(&mut Run) -> Verdict + Send + 'static,
) -> Outcome {
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
    let thread = thread.spawn(move || run_in_this_thread(seed, steps));
    thread.unwrap().join().unwrap()
}

fn run_in_this_thread(seed: u64, steps: impl AsyncFnOnce(&mut Run) -> Verdict) -> Outcome {
    record_panics();
    seed_thread(Some(seed));
    let runtime = seeded_runtime(seed);
    let mut outcome = LocalSet::new().block_on(&runtime, async {
        let mut run = Run::new(seed);
        simulate_in_thread(Some(Arc::new(run.network.clone())));
        run.outcome.violation = Box::pin(steps(&mut run)).await.err();
        std::mem::take(&mut run.outcome)
    });
    outcome.violation = take_panics().into_iter().next().or(outcome.violation);
    drop(runtime);
    simulate_in_thread(None);
    outcome
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut rng = SeededRng::new(seed);
        Run {
            mix: Mix::draw(seed, &mut rng),
            rng,
            network: ClientNetwork::new(!seed, SimulatedClock::new(EPOCH)),
            clusters: Vec::new(),
            archives: [Archive::in_memory(), Archive::in_memory()].map(Arc::new),
            followers: BTreeMap::new(),
            model: BTreeMap::new(),
            links: BTreeMap::new(),
            restore_points: Vec::new(),
            feeds: BTreeMap::new(),
            is_partitioned: false,
            disrupted_at: EPOCH,
            focus: Target { cluster: 0, name: KEYSPACE_NAMES[0] },
            outcome: Outcome::default(),
        }
    }

    pub async fn start_clusters(&mut self, nodes: usize) -> Verdict {
        self.log(format!("two clusters of {nodes} nodes"));
        for cluster in 0..2 {
            let started = self.bootstrap(cluster, nodes).await?;
            self.clusters.push(started);
        }
        Ok(())
    }

    async fn all_steps(&mut self) -> Verdict {
        // Most combinations need no replication, and one node runs several times faster.
        let nodes = if !self.mix.is_narrow && self.one_in(8) { 3 } else { 1 };
        self.start_clusters(nodes).await?;
        let steps = match self.mix {
            Mix { has_lifetimes: true, .. } => STEPS / 6,
            Mix { is_narrow: true, .. } => STEPS / 2,
            Mix { .. } => STEPS,
        };
        for _ in 0..steps {
            let done = timeout(STEP_TIMEOUT, Box::pin(self.step())).await;
            done.or_violation("finish the step")??;
            for cluster in &self.clusters {
                cluster.await_catalog().await?;
            }
        }
        self.compare_all().await?;
        self.await_expiries().await;
        self.compare_all().await?;
        for target in Vec::from_iter(self.feeds.keys().copied()) {
            self.feed(target).await?;
        }
        Ok(())
    }

    async fn step(&mut self) -> Verdict {
        if !self.mix.is_narrow && self.one_in(8) {
            self.focus.name = self.pick(&KEYSPACE_NAMES);
        }
        let uses_peer = !self.mix.is_narrow || self.mix.steps.contains(&Step::Link);
        if uses_peer && self.one_in(5) {
            self.focus = self.focus.peer();
        }
        let target = self.focus;
        if !self.model.contains_key(&target) {
            return match self.below(8) {
                0 => self.create(target).await,
                1 | 2 => self.restore(target).await,
                _ if self.model.contains_key(&target.peer()) => self.link(target).await,
                _ => self.create(target).await,
            };
        }
        match self.pick(&self.mix.steps.clone()) {
            Step::Write => self.write(target).await,
            Step::Follow => self.toggle_follower(target.cluster).await,
            Step::Alter => self.alter(target).await,
            Step::Index => self.index(target).await,
            Step::Split => self.split(target).await,
            Step::Merge => self.merge(target).await,
            Step::Link if self.links.contains_key(target.name) => self.unlink(target.name).await,
            Step::Link => self.link(target).await,
            Step::Backup => self.backup(target.cluster).await,
            Step::Recover => self.recover_keyspace(target).await,
            Step::Replace => self.replace_cluster(target.cluster).await,
            Step::Drop => self.drop_keyspace(target).await,
            Step::Feed => self.feed(target).await,
            Step::Crash => self.crash(target.cluster).await,
            Step::Partition => {
                self.set_partitioned(!self.is_partitioned);
                Ok(())
            }
            Step::Wait => {
                let seconds = self.pick(&[1, 3, 10]);
                self.log(format!("wait {seconds} s"));
                sleep(Duration::from_secs(seconds)).await;
                Ok(())
            }
            Step::Compare => self.compare(target).await,
            Step::Outage => self.outage(target).await,
            Step::SlowBackup => self.slow_backup(target).await,
        }
    }

    pub async fn bootstrap(&self, cluster: usize, nodes: usize) -> Verdict<Cluster> {
        Cluster::bootstrap(CLUSTER_NAMES[cluster], nodes, &self.network).await
    }

    /// Cuts the power of one node or of all, while the previous step's background work is in flight.
    pub async fn crash(&mut self, cluster: usize) -> Verdict {
        sleep(Duration::from_millis(self.below(200))).await;
        let count = self.clusters[cluster].len();
        let one = self.below(count as u64) as usize;
        let nodes = self.pick(&[one..one + 1, 0..count]);
        self.record("crash", format!("{} {nodes:?}", CLUSTER_NAMES[cluster]));
        self.stop_nodes(cluster, nodes).await;
        self.clusters[cluster].start().await?;
        self.disrupt();
        Ok(())
    }

    /// Sometimes breaks the connection between the clusters, while a link may be replicating the last write.
    pub async fn maybe_interrupt(&mut self, target: Target) -> Verdict {
        if !self.links.contains_key(target.name)
            || self.is_partitioned
            || self.below(100) >= self.mix.interruption_percent
        {
            return Ok(());
        }
        if self.mix.is_narrow {
            // Lose a response. The crash keeps the caller from retrying.
            let calls = 1 + self.below(2);
            let _ = timeout(POLL_INTERVAL, self.network.await_calls(calls)).await;
            self.set_partitioned(true);
            return self.crash(target.cluster).await;
        }
        sleep(Duration::from_millis(self.below(120))).await;
        self.set_partitioned(true);
        // Otherwise the partition lasts until a later step ends it.
        if !self.one_in(4) {
            sleep(Duration::from_millis(self.below(500))).await;
            self.set_partitioned(false);
        }
        Ok(())
    }

    pub async fn stop_nodes(&mut self, cluster: usize, nodes: std::ops::Range<usize>) {
        // A crashed node's link must not reach the other cluster any more.
        self.network.partition();
        nodes.for_each(|at| self.clusters[cluster].crash(at));
        sleep(CRASH_CLEANUP).await;
        self.network.heal();
    }

    pub fn set_partitioned(&mut self, is_partitioned: bool) {
        match (self.is_partitioned, is_partitioned) {
            (false, true) => self.network.partition(),
            (true, false) => self.network.heal(),
            _ => return,
        }
        self.is_partitioned = is_partitioned;
        self.log(format!("clusters partitioned: {is_partitioned}"));
        self.disrupt();
    }

    pub fn disrupt(&mut self) {
        self.disrupted_at = self.now();
    }

    pub fn now(&self) -> Timestamp {
        self.network.now()
    }

    pub fn client(&self, target: Target) -> Client {
        self.clusters[target.cluster].client(target.name)
    }

    pub fn admin(&self, target: Target) -> Admin {
        self.client(target).admin()
    }

    pub fn keyspace_mut(&mut self, target: Target) -> &mut Keyspace {
        self.model.get_mut(&target).unwrap()
    }

    /// Returns `None` if the cluster refuses an administrative request as invalid. Which combinations it
    /// supports is its own decision; the model only demands that those it accepts work.
    pub fn unless_refused<T>(
        &mut self,
        what: &str,
        result: Result<T, ClientError>,
    ) -> Verdict<Option<T>> {
        match result {
            Err(error) if error.reason() == Some(Reason::FieldInvalid) => {
                self.log(format!("refused: {what}: {error}"));
                Ok(None)
            }
            result => result.or_violation(what).map(Some),
        }
    }

    pub fn log(&mut self, text: String) {
        let seconds = (self.now().0 - EPOCH.0) as f64 / 1e6;
        self.outcome.log.push(format!("{seconds:8.3} {text}"));
    }

    /// Logs and counts a step that took effect.
    pub fn record(&mut self, effect: &'static str, details: String) {
        *self.outcome.effects.entry(effect).or_default() += 1;
        self.log(format!("{effect} {details}"));
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.rng.below(bound)
    }

    pub fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    pub fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize].clone()
    }
}
