//! The simulated cluster: complete nodes with gateways, on simulated disks and a simulated network. Nodes can
//! be partitioned, killed, powered off and restarted.
//!
//! Fault timing is in `faults`, client requests are in `ask` and `work`, and the checks at the end of a run
//! are in `final_checks`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_cluster::catalog::KeyspaceView;
use quorate_cluster::environment::SimulatedClock;
use quorate_cluster::transport::{Passage, Quality, SimulatedNetwork};
use quorate_cluster::version::REGIONS_VERSION;
use quorate_eventual::EventualOptions;
use quorate_gateway::Limits;
use quorate_proto::internal::envelope::Body;
use quorate_proto::v1;
use quorate_raft::{Group, seed_thread};
use quorate_storage::disk::sim::{Dice, FaultError, Operation};
use quorate_storage::disk::{Disk, SimDisk};
use quorate_types::planted::{Bug, Bugs, plant_in_thread};
use quorate_types::{NodeId, RangeId, chain};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::faults::{Fault, Part, for_ever};
use crate::node::{EPOCH, NodeSettings, Process, id_of};
use crate::plan::Plan;
use crate::trace::Trace;
use crate::work::Work;
use crate::work::indexes::await_index;

/// Maximum simulated time for a fault-free cluster to become ready.
const READY_MAX: Duration = Duration::from_secs(60);
const LOOK_PAUSE: Duration = Duration::from_millis(10);
/// Polling interval for failed nodes. A real server would notice its failure immediately.
const REAP_PAUSE: Duration = Duration::from_millis(20);
/// Delay before restarting a node that stopped because of its disk.
const RESTART_PAUSE: Duration = Duration::from_millis(300);
/// Length of the log's tail that bit flips never touch.
const LOG_END_BYTES: u64 = 4_096;

/// With `Bug::LyingSync`, the lying sync is among this many first syncs of each incarnation.
const LYING_SYNC_MAX: u64 = 400;

struct Member {
    disk: SimDisk,
    clock: SimulatedClock,
    process: Option<Process>,
    life: Option<watch::Sender<()>>,
    starts: u64,
    /// The incarnation that is currently starting, if any.
    starting: Option<u64>,
    /// The node's disk was corrupted. The node need not restart, but must not return wrong data.
    condemned: bool,
}

/// The most recently sent snapshot chunk: its number, sender and receiver.
#[derive(Clone, Default)]
struct Snapshots {
    last: Arc<Mutex<(u64, (NodeId, NodeId))>>,
    sent: Arc<Notify>,
}

impl Snapshots {
    fn saw(&self, number: u64, way: (NodeId, NodeId)) {
        *self.last.lock() = (number, way);
        self.sent.notify_waiters();
    }
}

/// A cluster and the violations found in it. Node indexes start at 0.
pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) network: SimulatedNetwork,
    pub(crate) trace: Trace,
    members: Vec<Mutex<Member>>,
    dice: Mutex<Dice>,
    snapshots: Snapshots,
    /// The active partitions: each one's number, its two sides, and whether it blocks both directions.
    cuts: Mutex<Vec<(u64, Sides, bool)>>,
    faults: AtomicU64,
    violations: Mutex<Vec<String>>,
    /// The cluster has been healed. From then on, nodes with corrupt disks stay down.
    healed: AtomicBool,
    /// The node that is not an initial member may start.
    joins: AtomicBool,
    /// The run is over, and no node starts any more.
    over: AtomicBool,
}

/// With lying syncs, also disables the node's own detection of lost data, so that readers see the loss.
fn planted_by(asked: Bugs) -> Bugs {
    if asked.has(Bug::LyingSyncs) || asked.has(Bug::LyingSync) {
        asked.and(Bug::TrustAnyDisk)
    } else {
        asked
    }
}

type Sides = (Vec<usize>, Vec<usize>);

pub(crate) type Shared = Arc<World>;

impl World {
    /// Starts all nodes, creates the keyspaces, and waits until they are known everywhere and have leaders.
    pub(crate) async fn start(plan: Plan, trace: Trace) -> Result<Shared, String> {
        seed_thread(Some(plan.course));
        plant_in_thread(planted_by(plan.planted));
        trace.begin();
        let member = || {
            let disk = SimDisk::new();
            disk.set_sync_latency(plan.settings.sync_latency);
            disk.lie_about_sync(plan.planted.has(Bug::LyingSyncs));
            Mutex::new(Member {
                disk,
                clock: SimulatedClock::new(EPOCH),
                process: None,
                life: None,
                starts: 0,
                starting: None,
                condemned: false,
            })
        };
        let network = SimulatedNetwork::new(plan.course);
        let sees = trace.clone();
        let snapshots = Snapshots::default();
        let chunks = snapshots.clone();
        network.watch(move |from, to, _, envelope, passage| {
            sees.message(from, to, envelope, passage);
            if let (Some(Body::Snapshot(chunk)), Passage::Sent) = (&envelope.body, passage) {
                chunks.saw(chunk.number, (from, to));
            }
        });
        if plan
            .faults
            .iter()
            .any(|planned| matches!(planned.fault, Fault::Echo(_)))
        {
            network.keep_beginnings();
        }
        let world = Arc::new(World {
            members: (0..plan.nodes).map(|_| member()).collect(),
            dice: Mutex::new(Dice::new(plan.course ^ 0x5eed)),
            plan,
            network,
            trace,
            snapshots,
            cuts: Mutex::default(),
            faults: AtomicU64::new(0),
            violations: Mutex::default(),
            healed: AtomicBool::new(false),
            joins: AtomicBool::new(false),
            over: AtomicBool::new(false),
        });
        world.lay_oceans();
        for at in world.all() {
            world.restart(at).await;
        }
        world.make_keyspaces().await?;
        // Other indexes are built during the workload. Uniqueness must be enforced from a known point on.
        if world.plan.work.contains(&Work::Unique) {
            await_index(&world, 0, Work::Unique).await?;
        }
        Ok(world)
    }

    async fn make_keyspaces(&self) -> Result<(), String> {
        let knows = |at: usize, name: &str| {
            let process = self.process(at);
            process.is_some_and(|process| process.raft.catalog().keyspace(name).is_some())
        };
        self.eventually("the catalog is known everywhere", READY_MAX, || {
            (0..self.plan.founders()).all(|at| knows(at, "default"))
        })
        .await?;
        for work in &self.plan.work {
            let name = work.keyspace();
            if knows(0, name) {
                continue;
            }
            let geography = self.geography(*work);
            let is_known =
                |process: Process| process.raft.catalog().cluster_version() >= REGIONS_VERSION;
            self.eventually("all nodes support regions", READY_MAX, || {
                geography.is_none() || self.process(0).is_some_and(is_known)
            })
            .await?;
            let request = v1::CreateKeyspaceRequest {
                geography,
                name: name.to_owned(),
                options: Some(v1::KeyspaceOptions {
                    mode: work.mode().to_owned(),
                    replication: self.plan.settings.replication,
                    partitioning: work.partitioning(self.plan.settings.ranges),
                    ..v1::KeyspaceOptions::default()
                }),
                ..v1::CreateKeyspaceRequest::default()
            };
            let gateway = self.process(0).ok_or("node 1 failed to start")?.gateway;
            let created = gateway
                .boxed()
                .create_keyspace(request, Instant::now() + READY_MAX);
            created.await.map_err(|error| chain(&error))?;
            self.eventually("a keyspace is known everywhere", READY_MAX, || {
                (0..self.plan.founders()).all(|at| knows(at, name))
            })
            .await?;
        }
        let led = |(range, primaries): (RangeId, Vec<usize>)| {
            let groups = primaries.iter().filter_map(|at| self.group(*at, range));
            groups.filter(|group| group.is_leader()).count() > 0
        };
        self.trace.learn(|names| {
            let known = self.process(0).map(|process| process.raft.catalog());
            let keyspaces = self.plan.work.iter().map(|work| work.keyspace());
            let found =
                keyspaces.filter_map(|name| Some((known.as_ref()?.keyspace(name)?.id, name)));
            names.keyspaces = found.map(|(id, name)| (id.0, name.to_owned())).collect();
        });
        self.eventually("all ranges have leaders", READY_MAX, || {
            self.ranges().into_iter().all(led)
        })
        .await
    }

    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    pub(crate) fn all(&self) -> std::ops::Range<usize> {
        0..self.len()
    }

    pub(crate) fn disk(&self, at: usize) -> SimDisk {
        self.members[at].lock().disk.clone()
    }

    pub(crate) fn clock(&self, at: usize) -> SimulatedClock {
        self.members[at].lock().clock.clone()
    }

    /// A node's process, if it is running.
    pub(crate) fn process(&self, at: usize) -> Option<Process> {
        self.members[at].lock().process.clone()
    }

    /// The workloads' ranges with their primaries, according to the catalog of a running node.
    pub(crate) fn ranges(&self) -> Vec<(RangeId, Vec<usize>)> {
        let Some(process) = self.all().find_map(|at| self.process(at)) else {
            return Vec::new();
        };
        let catalog = process.raft.catalog();
        let keyspaces = self.plan.work.iter().map(|work| work.keyspace());
        let mut ranges: Vec<_> = keyspaces
            .filter_map(|name| catalog.keyspace(name))
            .flat_map(KeyspaceView::all_ranges)
            .map(|range| {
                let at = |node: &NodeId| usize::try_from(node.0 - 1).unwrap_or_default();
                (range.id, range.replicas.iter().map(at).collect())
            })
            .collect();
        ranges.sort();
        ranges.dedup();
        ranges
    }

    /// A node's replica of a range.
    pub(crate) fn group(&self, at: usize, range: RangeId) -> Option<Arc<Group>> {
        self.process(at)?.raft.group(range)
    }

    /// Polls until the condition `so` holds, or fails after `within`.
    pub(crate) async fn eventually(
        &self,
        what: &str,
        within: Duration,
        mut so: impl FnMut() -> bool,
    ) -> Result<(), String> {
        let deadline = Instant::now() + within;
        while !so() {
            if Instant::now() >= deadline {
                return Err(format!("timed out after {within:?} waiting until {what}"));
            }
            tokio::time::sleep(LOOK_PAUSE).await;
        }
        Ok(())
    }

    pub(crate) fn report_violation(&self, what: String) {
        self.trace.line(|| format!("WRONG: {what}"));
        self.violations.lock().push(what);
    }

    pub(crate) fn violations(&self) -> Vec<String> {
        self.violations.lock().clone()
    }

    pub(crate) fn count_fault(&self) {
        self.faults.fetch_add(1, Ordering::Relaxed);
    }

    /// Number of faults injected so far.
    pub(crate) fn faults(&self) -> u64 {
        self.faults.load(Ordering::Relaxed)
    }

    /// Partitions two groups of nodes for `lasts`, in one or both directions. Other partitions are
    /// unaffected.
    pub(crate) async fn cut_for(&self, sides: Sides, both: bool, lasts: Duration) {
        let number = {
            let mut cuts = self.cuts.lock();
            let number = cuts.last().map_or(0, |(last, _, _)| last + 1);
            cuts.push((number, sides, both));
            number
        };
        self.cut_again();
        tokio::time::sleep(lasts).await;
        self.cuts.lock().retain(|(other, _, _)| *other != number);
        self.cut_again();
    }

    fn cut_again(&self) {
        self.network.heal();
        for (_, (left, right), both) in self.cuts.lock().iter() {
            let pairs = left
                .iter()
                .flat_map(|one| right.iter().map(move |other| (id_of(*one), id_of(*other))));
            for (one, other) in pairs {
                self.network.cut(one, other);
                if *both {
                    self.network.cut(other, one);
                }
            }
        }
    }

    pub(crate) fn pause(&self, at: usize, lasts: Duration) {
        self.network.pause(id_of(at), lasts);
    }

    pub(crate) fn break_connections(&self, one: usize, other: usize) {
        self.network.break_connections(id_of(one), id_of(other));
    }

    /// Asks range leaders to transfer leadership to a node.
    pub(crate) async fn hand_over(&self, to: usize) {
        for (range, primaries) in self.ranges() {
            let mut groups = primaries.iter().filter_map(|at| self.group(*at, range));
            let leader = groups.find(|group| group.is_leader());
            if let Some(leader) = leader.filter(|_| primaries.contains(&to)) {
                let deadline = Instant::now() + Duration::from_secs(1);
                // If the transfer fails, the current leader stays.
                let _ = leader.move_leader(id_of(to), deadline).await;
            }
        }
    }

    pub(crate) fn fail_disk(&self, at: usize, operation: Operation, error: FaultError) {
        self.disk(at).inject(for_ever(operation, error));
    }

    /// Kills a node's process. Its writes survive, synced or not.
    pub(crate) fn kill(&self, at: usize) {
        self.end(at, SimDisk::process_kill);
    }

    /// Cuts a node's power: unsynced writes are lost, torn or reordered.
    pub(crate) fn cut_power(&self, at: usize) {
        let seed = self.dice.lock().any();
        self.end(at, |disk| disk.power_cut(seed));
    }

    fn end(&self, at: usize, what_is_left: impl FnOnce(&SimDisk) -> SimDisk) {
        self.trace.line(|| format!("node {} stops", id_of(at)));
        self.network.crash(id_of(at));
        let mut member = self.members[at].lock();
        member.disk = what_is_left(&member.disk);
        member.life = None;
        member.starting = None;
        if let Some(process) = member.process.take() {
            process.end();
        }
    }

    /// Stops nodes whose log or engine has failed, as the real server does, and restarts them. Runs until
    /// dropped.
    pub(crate) async fn reap(self: Arc<Self>) {
        loop {
            tokio::time::sleep(REAP_PAUSE).await;
            for at in self.all().filter(|at| self.has_failed(*at)) {
                self.kill(at);
                // Do not restart a node that has read corrupt data.
                if !self.is_condemned(at) {
                    self.restart_after(at, RESTART_PAUSE);
                }
            }
        }
    }

    pub(crate) fn has_failed(&self, at: usize) -> bool {
        self.process(at).is_some_and(|process| {
            let raft = process.raft;
            let has_disk_failed = raft.log().failed().is_some() || raft.engine().failed().is_some();
            let failed = raft.failed();
            if let Some(failed) = &failed
                && failed.has_panicked
                && !has_disk_failed
                && !self.is_condemned(at)
                && !self.disk(at).is_powered_off()
            {
                self.report_violation(format!("node {}: {failed}", at + 1));
            }
            has_disk_failed || failed.is_some()
        })
    }

    /// Starts the node that is not an initial member.
    pub(crate) fn join(self: &Arc<Self>) {
        self.joins.store(true, Ordering::Relaxed);
        self.restart_after(self.len() - 1, Duration::ZERO);
    }

    /// Restarts a node after `pause`, in a separate task so that the start cannot be cancelled midway.
    pub(crate) fn restart_after(self: &Arc<Self>, at: usize, pause: Duration) {
        let world = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(pause).await;
            world.restart(at).await;
        });
    }

    /// Starts a stopped node from the contents of its disk.
    pub(crate) async fn restart(self: &Arc<Self>, at: usize) {
        let starts = {
            let mut member = self.members[at].lock();
            let runs = member.process.is_some() || member.starting.is_some();
            let stays_away = member.condemned && self.healed.load(Ordering::Relaxed);
            let over = self.over.load(Ordering::Relaxed) || stays_away;
            let waits = at >= self.plan.founders() && !self.joins.load(Ordering::Relaxed);
            if runs || over || waits || member.disk.is_powered_off() {
                return;
            }
            member.starts += 1;
            member.starting = Some(member.starts);
            member.starts
        };
        self.trace.line(|| format!("node {} starts", id_of(at)));
        if self.plan.planted.has(Bug::LyingSync) {
            let after = self.dice.lock().below(LYING_SYNC_MAX);
            self.disk(at).lie_once_after(after);
        }
        let (alive, life) = watch::channel(());
        let opened = self.open(at, starts, life).await;
        let mut member = self.members[at].lock();
        if member.starting != Some(starts) {
            // The node was killed while it was starting.
            if let Ok(process) = opened {
                process.end();
            }
            return;
        }
        member.starting = None;
        match opened {
            Ok(process) => {
                member.process = Some(process);
                member.life = Some(alive);
            }
            Err(_) if member.disk.is_powered_off() => {}
            Err(problem) if member.condemned => {
                let name = id_of(at);
                self.trace
                    .line(|| format!("node {name} refuses to start: {problem}"));
            }
            // Act as an operator who repairs the disk and restarts the server.
            Err(_) if member.disk.has_faults() => {
                drop(member);
                self.kill(at);
                self.restart_after(at, RESTART_PAUSE);
            }
            Err(problem) => {
                drop(member);
                self.report_violation(format!("node {} failed to start: {problem}", id_of(at)));
            }
        }
    }

    async fn open(
        &self,
        at: usize,
        starts: u64,
        life: watch::Receiver<()>,
    ) -> Result<Process, String> {
        let (disk, clock) = (self.disk(at), self.clock(at));
        let made = self.node_settings();
        let process = made.start(at, starts, disk, clock, &self.network, life);
        let process = process.await?;
        let disk = process.eventual.actor().disk;
        self.trace.learn(|names| {
            names.disks.insert(disk, id_of(at).0);
        });
        Ok(process)
    }

    fn node_settings(&self) -> NodeSettings {
        let settings = &self.plan.settings;
        let usual = EventualOptions::default();
        NodeSettings {
            nodes: self.plan.founders(),
            has_regions: settings.has_regions,
            seed: self.plan.course,
            segment_bytes: settings.segment_bytes,
            memory_bytes: settings.memory_bytes,
            flush_interval: settings.flush_interval,
            purge_entries: settings.purge_entries,
            kept_entries: settings.kept_entries,
            followed_events_max: None,
            eventual: EventualOptions {
                absorb_keys_max: settings.absorb_keys_max,
                close_interval: if settings.closes_at_once {
                    Duration::ZERO
                } else {
                    usual.close_interval
                },
                ..usual
            },
            limits: Limits::default(),
        }
    }

    /// Heals the cluster: clears network, disk and clock faults, and restarts all nodes with intact disks.
    pub(crate) async fn make_whole(self: &Arc<Self>) {
        self.trace.line(|| "all faults are healed".to_owned());
        self.healed.store(true, Ordering::Relaxed);
        self.cuts.lock().clear();
        self.network.heal();
        self.network.end_echoes();
        self.network.set_quality(Quality::default());
        for at in self.all() {
            let disk = self.disk(at);
            disk.clear_faults();
            disk.set_sync_latency(self.plan.settings.sync_latency);
            if disk.is_powered_off() {
                self.cut_power(at);
            }
            if self.has_failed(at) {
                self.kill(at);
            }
            self.clock(at).set_offset(0);
            self.slow_down(at, Duration::ZERO);
            disk.set_sync_latency(self.plan.settings.sync_latency);
            // While a node with a corrupt disk runs, it could spread data that no other node has.
            if self.is_condemned(at) {
                self.kill(at);
            }
            self.restart(at).await;
        }
    }

    /// The nodes whose disks are not corrupt. All checks apply to them.
    pub(crate) fn sound(&self) -> impl Iterator<Item = usize> + '_ {
        self.all().filter(|at| !self.is_condemned(*at))
    }

    /// Whether a node's disk is faulty, so that reads from it may fail.
    pub(crate) fn is_struck(&self, at: usize) -> bool {
        let disk = self.disk(at);
        self.is_condemned(at) || disk.has_faults() || disk.is_powered_off()
    }

    pub(crate) fn is_condemned(&self, at: usize) -> bool {
        self.members[at].lock().condemned
    }

    /// Marks a node's disk as corrupt unless one already is, so that a majority of the copies of all data
    /// survives. Returns whether it did.
    pub(crate) fn mark_damaged(&self, at: usize) -> bool {
        let is_first = self.sound().count() == self.len();
        if is_first {
            self.members[at].lock().condemned = true;
        }
        is_first
    }

    /// Flips bits in one of a stopped node's log or engine files.
    pub(crate) fn flip_bits(&self, at: usize, part: Part, bits: u64) {
        let disk = self.disk(at);
        let dir = PathBuf::from(format!("/node{}", id_of(at))).join(part.folder());
        let Ok(names) = disk.list(&dir) else { return };
        let last = names.last().cloned();
        let used = |name: String| {
            let path = dir.join(&name);
            let data = disk.read_whole(&path).ok()?;
            let used = data.iter().rposition(|byte| *byte != 0)? as u64;
            // Corruption at the very end of a log is indistinguishable from a torn write.
            let is_end = part == Part::Log && Some(name) == last;
            let used = if is_end {
                used.saturating_sub(LOG_END_BYTES)
            } else {
                used
            };
            (used > 0).then_some((path, used))
        };
        let files: Vec<_> = names.into_iter().filter_map(used).collect();
        let mut dice = self.dice.lock();
        let chosen = dice.below(files.len() as u64) as usize;
        let Some((path, used)) = files.get(chosen) else {
            return;
        };
        for _ in 0..bits {
            let (offset, bit) = (dice.below(*used), dice.below(8) as u8);
            // This cannot fail: the offset is within an existing file.
            let _ = disk.flip_bit(path, offset, bit);
        }
    }

    /// Adds latency to a node's messages and syncs.
    pub(crate) fn slow_down(&self, at: usize, by: Duration) {
        self.network.slow_down(id_of(at), by);
        let usual = self.plan.settings.sync_latency;
        self.disk(at).set_sync_latency(usual + by);
    }

    /// Waits for a snapshot transfer to reach chunk number `chunks`. Returns its sender and receiver.
    pub(crate) async fn snapshot_seen(
        &self,
        chunks: u64,
        within: Duration,
    ) -> Option<(usize, usize)> {
        let deadline = Instant::now() + within;
        loop {
            let sent = self.snapshots.sent.notified();
            tokio::time::timeout_at(deadline, sent).await.ok()?;
            let (number, (from, to)) = *self.snapshots.last.lock();
            if number >= chunks {
                let at = |node: NodeId| usize::try_from(node.0 - 1).unwrap_or_default();
                return Some((at(from), at(to)));
            }
        }
    }

    /// A hash of the operations on each disk.
    pub(crate) fn disks_digest(&self) -> Vec<u64> {
        self.all().map(|at| self.disk(at).digest()).collect()
    }

    /// Stops all processes, so that the runtime has no tasks left.
    pub(crate) fn end_all(&self) {
        self.over.store(true, Ordering::Relaxed);
        self.all().for_each(|at| self.kill(at));
    }
}
