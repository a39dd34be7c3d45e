//! The cluster of a simulated run. It extends [`Cluster`] with the run's plan, trace and violations, with
//! overlapping partitions, and with the rules for when a node restarts.
//!
//! Fault timing is in `faults`, client requests are in `request` and `workload`, and the checks at the end of
//! a run are in `final_checks`.

pub(crate) mod causes;

use std::collections::BTreeSet;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_cluster::catalog::KeyspaceView;
use quorate_cluster::transport::{DeliveryEvent, FaultRates};
use quorate_eventual::EventualOptions;
use quorate_proto::v1;
use quorate_raft::{Group, seed_thread};
use quorate_storage::disk::sim::{Fault as DiskFault, FaultError, Operation, SeededRng};
use quorate_storage::disk::{Disk, SimDisk};
use quorate_types::planted::{Bug, Bugs, plant_in_thread};
use quorate_types::{RangeId, batches};
use tokio::time::Instant;

use crate::cluster::{Cluster, READY_TIMEOUT, wait_until};
use crate::exemptions::{Exemption, ExemptionCounts};
use crate::faults::{Fault, Part, ScheduledFault, permanent_fault};
use crate::ground_truth::GroundTruth;
use crate::milestones::Milestones;
use crate::node::{NodeOptions, NodeSettings, node_id, node_index};
use crate::plan::Plan;
use crate::receipts::Ledger;
use crate::settings::Settings;
use crate::situations::{Situation, Situations};
use crate::trace::Trace;
use crate::violation::Violation;
use crate::world::causes::Causes;

/// The keyspace that every cluster has. No workload uses it, so its range is idle.
pub(crate) const DEFAULT_KEYSPACE: &str = "default";
/// Polling interval for failed nodes. A real server would notice its failure immediately.
const REAP_INTERVAL: Duration = Duration::from_millis(20);
/// Delay before restarting a node that stopped because of its disk.
const RESTART_DELAY: Duration = Duration::from_millis(300);
/// Messages are redelivered to the next process only within this time. A new process assumes that its first
/// heartbeats are no older, and would otherwise conclude that its clock is wrong.
const MESSAGE_AGE_MAX: Duration = Duration::from_secs(10);
/// The checks' timeouts suffice while a sync and the transfer of a value take this long together.
const ORDINARY_STEP_MS: u64 = 50;
/// Length of the log's tail that bit flips never touch.
const LOG_END_BYTES: u64 = 4_096;

/// With `Bug::LyingSync`, the lying sync is among this many first syncs of each incarnation.
const LYING_SYNC_MAX: u64 = 400;

/// The state of a node that determines whether and how it restarts.
struct Member {
    /// When the latest incarnation began to start.
    started_at: Instant,
    /// The next incarnation receives duplicates of that one's messages.
    redelivers: bool,
    /// The node's disk was corrupted. The node need not restart, but must not return wrong data.
    corrupt: bool,
    /// Disk errors were injected since the node last stopped. It may report one after they have been cleared.
    had_disk_errors: bool,
}

/// A cluster and the violations found in it. Node indexes start at 0.
pub(crate) struct World {
    pub(crate) plan: Plan,
    cluster: Cluster,
    pub(crate) trace: Trace,
    pub(crate) truth: Arc<Mutex<GroundTruth>>,
    pub(crate) ledger: Mutex<Ledger>,
    pub(crate) causes: Causes,
    pub(crate) exemptions: Mutex<ExemptionCounts>,
    pub(crate) situations: Mutex<Situations>,
    /// Why the run lacks the evidence for a verdict.
    pub(crate) inconclusive: Mutex<Vec<String>>,
    /// The node that is permanently lost. It also counts as corrupt.
    pub(crate) lost: OnceLock<usize>,
    /// When the last attempt that a load balancer has held will have ended.
    pub(crate) held_until: Mutex<Option<Instant>>,
    pub(crate) milestones: Arc<Milestones>,
    members: Vec<Mutex<Member>>,
    rng: Mutex<SeededRng>,
    /// The active partitions: each one's number and the links that it blocks.
    partitions: Mutex<Vec<(u64, Links)>>,
    faults: AtomicU64,
    pub(crate) violations: Mutex<Vec<Violation>>,
    /// The cluster has been healed. From then on, nodes with corrupt disks stay down.
    healed: AtomicBool,
    /// The node that is not an initial member may start.
    joins: AtomicBool,
    /// The run is over, and no node starts any more.
    finished: AtomicBool,
}

/// With lying syncs, also disables the node's own detection of lost data, so that readers see the loss.
fn effective_bugs(requested: Bugs) -> Bugs {
    if requested.has(Bug::LyingSyncs) || requested.has(Bug::LyingSync) {
        requested.and(Bug::TrustAnyDisk)
    } else {
        requested
    }
}

fn node_settings(plan: &Plan) -> NodeSettings {
    let settings = &plan.settings;
    let defaults = EventualOptions::default();
    let mut node = NodeSettings {
        has_regions: settings.has_regions,
        segment_bytes: settings.segment_bytes.max(plan.segment_bytes_min()),
        memory_bytes: settings.memory_bytes,
        flush_interval: settings.flush_interval,
        purge_entries: settings.purge_entries,
        kept_entries: settings.kept_entries,
        rebuild_after: plan.rebuild_after(),
        range_max_bytes: Some(settings.split_bytes).filter(|bytes| *bytes > 0),
        eventual: EventualOptions {
            absorb_keys_max: settings.absorb_keys_max,
            message_max_bytes: plan.message_max_bytes(),
            best_effort_hints_max_bytes: settings.spare_hint_bytes,
            log_first: !settings.forces_fallback,
            close_interval: if settings.closes_at_once {
                Duration::ZERO
            } else {
                defaults.close_interval
            },
            ..defaults
        },
        ..NodeSettings::new(plan.initial_members(), plan.execution_seed)
    };
    if settings.has_small_watch_buffers {
        node.followed_events_max = Some(12);
        node.limits.watch_events_max = 1;
    }
    node
}

type Sides = (Vec<usize>, Vec<usize>);
/// Directed links, as the indexes of sender and receiver.
pub(crate) type Links = BTreeSet<(usize, usize)>;

pub(crate) type SharedWorld = Arc<World>;

impl Deref for World {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl World {
    /// Starts all nodes, creates the keyspaces, and waits until they are known everywhere and have leaders. With
    /// `early-start`, it waits only for the first node.
    pub(crate) async fn start(plan: Plan, trace: Trace) -> Result<SharedWorld, String> {
        seed_thread(Some(plan.execution_seed));
        plant_in_thread(effective_bugs(plan.planted));
        batches::lower_in_thread(plan.settings.batches);
        trace.begin();
        let cluster = Cluster::new(node_settings(&plan), plan.nodes, plan.settings.sync_latency);
        for disk in cluster.all().map(|at| cluster.disk(at)) {
            if let Some(bytes) = plan.disk_capacity() {
                disk.set_capacity(bytes);
            }
            disk.lie_about_sync(plan.planted.has(Bug::LyingSyncs));
        }
        let member = || {
            Mutex::new(Member {
                started_at: Instant::now(),
                redelivers: false,
                corrupt: false,
                had_disk_errors: false,
            })
        };
        let network = &cluster.network;
        network.set_bandwidth(plan.settings.link_bytes_per_second);
        let observer = trace.clone();
        let milestones = Arc::new(Milestones::new());
        let announcer = milestones.clone();
        let truth = Arc::new(Mutex::new(GroundTruth::new(plan.nodes)));
        let observed = truth.clone();
        network.watch(move |from, to, _, envelope, passage| {
            observed.lock().observe(node_index(from), node_index(to), envelope, passage);
            observer.message(from, to, envelope, passage);
            if let (Some(body), DeliveryEvent::Sent) = (&envelope.body, passage) {
                announcer.observe(node_index(from), node_index(to), body);
            }
        });
        let replays = |it: &ScheduledFault| matches!(it.fault, Fault::ReplayAfterRestart(_));
        if plan.settings.redelivers_after_restart || plan.faults.iter().any(replays) {
            network.record_startups();
        }
        let world = Arc::new(World {
            members: (0..plan.nodes).map(|_| member()).collect(),
            rng: Mutex::new(SeededRng::new(plan.execution_seed ^ 0x5eed)),
            plan,
            cluster,
            trace,
            truth,
            situations: Mutex::default(),
            ledger: Mutex::default(),
            causes: Causes::default(),
            exemptions: Mutex::default(),
            lost: OnceLock::new(),
            held_until: Mutex::default(),
            inconclusive: Mutex::default(),
            milestones,
            partitions: Mutex::default(),
            faults: AtomicU64::new(0),
            violations: Mutex::default(),
            healed: AtomicBool::new(false),
            joins: AtomicBool::new(false),
            finished: AtomicBool::new(false),
        });
        world.all().for_each(|at| world.delay_inbound(at, Duration::ZERO));
        for at in world.all() {
            world.restart(at).await;
        }
        world.create_keyspaces().await?;
        world.monitor_conditions();
        Ok(world)
    }

    async fn create_keyspaces(&self) -> Result<(), String> {
        let Settings { starts_early, has_regions, .. } = self.plan.settings;
        // Placement in regions needs all nodes.
        if starts_early && !has_regions {
            let is_ready = || {
                self.process(0)
                    .is_some_and(|it| it.raft.catalog().keyspace(DEFAULT_KEYSPACE).is_some())
            };
            self.eventually("the first node has a catalog", READY_TIMEOUT, is_ready).await?;
        } else {
            self.await_keyspace(DEFAULT_KEYSPACE).await?;
        }
        for work in &self.plan.workloads {
            let name = work.keyspace();
            if self.process(0).is_some_and(|it| it.raft.catalog().keyspace(name).is_some()) {
                continue;
            }
            let geography = self.geography(*work);
            let request =
                v1::CreateKeyspaceRequest { geography, ..work.create_request(&self.plan) };
            self.request_keyspace(request).await?;
            if !starts_early {
                self.await_keyspace(name).await?;
            }
        }
        let has_leader = |(range, primaries): (RangeId, Vec<usize>)| {
            self.leader_among(range, &primaries).is_some()
        };
        self.trace.update_names(|names| {
            let known = self.process(0).map(|process| process.raft.catalog());
            let keyspaces = self.plan.workloads.iter().map(|work| work.keyspace());
            let found =
                keyspaces.filter_map(|name| Some((known.as_ref()?.keyspace(name)?.id, name)));
            names.keyspaces = found.map(|(id, name)| (id.0, name.to_owned())).collect();
        });
        self.eventually("all ranges have leaders", READY_TIMEOUT, || {
            starts_early || self.ranges().into_iter().all(has_leader)
        })
        .await
    }

    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    /// The ranges of all keyspaces with their primaries, according to the catalog of a running node.
    pub(crate) fn ranges(&self) -> Vec<(RangeId, Vec<usize>)> {
        let Some(process) = self.processes().next() else {
            return Vec::new();
        };
        let catalog = process.raft.catalog();
        let keyspaces = self.plan.workloads.iter().map(|work| work.keyspace());
        let mut ranges: Vec<_> = keyspaces
            .chain([DEFAULT_KEYSPACE])
            .filter_map(|name| catalog.keyspace(name))
            .flat_map(KeyspaceView::all_ranges)
            .map(|range| (range.id, range.replicas.iter().copied().map(node_index).collect()))
            .collect();
        ranges.sort();
        ranges.dedup();
        ranges
    }

    /// A node's replica of a range.
    pub(crate) fn group(&self, at: usize, range: RangeId) -> Option<Arc<Group>> {
        self.process(at)?.raft.group(range)
    }

    /// Scales a timeout that suits ordinary hardware to the slowest disk and the bandwidth.
    pub(crate) fn scaled(&self, timeout: Duration) -> Duration {
        let Settings { value_max_bytes, link_bytes_per_second, .. } = self.plan.settings;
        let transfer_ms = (value_max_bytes * 1_000).checked_div(link_bytes_per_second).unwrap_or(0);
        let sync = self.all().map(|at| self.disk(at).sync_latency()).max().unwrap_or_default();
        let step_ms = (sync.as_millis() as u64 + transfer_ms).max(ORDINARY_STEP_MS);
        timeout * step_ms as u32 / ORDINARY_STEP_MS as u32
    }

    /// Polls until `condition` holds, or fails after the scaled `timeout`.
    pub(crate) async fn eventually(
        &self,
        description: &str,
        timeout: Duration,
        condition: impl FnMut() -> bool,
    ) -> Result<(), String> {
        wait_until(description, self.scaled(timeout), condition).await
    }

    pub(crate) fn report_inconclusive(&self, reason: String) {
        self.inconclusive.lock().push(reason);
    }

    pub(crate) fn reach(&self, situation: Situation) {
        self.situations.lock().record(situation);
    }

    pub(crate) fn reach_if(&self, is_reached: bool, situation: Situation) {
        if is_reached {
            self.reach(situation);
        }
    }

    pub(crate) fn count_fault(&self) {
        self.faults.fetch_add(1, Ordering::Relaxed);
    }

    /// Number of faults injected so far.
    pub(crate) fn faults(&self) -> u64 {
        self.faults.load(Ordering::Relaxed)
    }

    /// Partitions two groups of nodes for `duration`, in one or both directions. Other partitions are
    /// unaffected.
    pub(crate) async fn partition_for(&self, (left, right): Sides, both: bool, duration: Duration) {
        let crosses = |from, to| left.contains(&from) && right.contains(&to);
        let links = self.links_where(|from, to| crosses(from, to) || both && crosses(to, from));
        self.block_for(links, duration).await;
    }

    /// The links for whose sender and receiver `is_selected` returns true.
    pub(crate) fn links_where(&self, is_selected: impl Fn(usize, usize) -> bool) -> Links {
        let all = self.all().flat_map(|from| self.all().map(move |to| (from, to)));
        all.filter(|(from, to)| from != to && is_selected(*from, *to)).collect()
    }

    /// Blocks links for `duration`. Other partitions are unaffected.
    pub(crate) async fn block_for(&self, links: Links, duration: Duration) {
        let number = {
            let mut partitions = self.partitions.lock();
            let number = partitions.last().map_or(0, |(last, _)| last + 1);
            partitions.push((number, links));
            number
        };
        self.apply_partitions();
        tokio::time::sleep(duration).await;
        self.partitions.lock().retain(|(other, _)| *other != number);
        self.apply_partitions();
    }

    pub(crate) fn blocked_links(&self) -> Links {
        let partitions = self.partitions.lock();
        partitions.iter().flat_map(|(_, links)| links).copied().collect()
    }

    fn apply_partitions(&self) {
        self.network.heal();
        for (from, to) in self.blocked_links() {
            self.network.block(node_id(from), node_id(to));
        }
        self.change_truth(|_| ());
    }

    pub(crate) fn break_connections(&self, one: usize, other: usize) {
        self.network.break_connections(node_id(one), node_id(other));
    }

    /// Asks range leaders to transfer leadership to a node. Like `move-leader`, skips those that know it to be unreachable.
    pub(crate) async fn transfer_leadership(&self, to: usize) {
        for (range, primaries) in self.ranges() {
            let nodes = primaries.iter().filter_map(|at| self.process(*at)).map(|it| it.raft);
            let mut groups =
                nodes.filter(|it| it.peer_reachable(node_id(to))).filter_map(|it| it.group(range));
            let leader = groups.find(|group| group.is_leader());
            if let Some(leader) = leader.filter(|_| primaries.contains(&to)) {
                let deadline = Instant::now() + Duration::from_secs(1);
                // If the transfer fails, the current leader stays.
                let _ = leader.transfer_leadership(node_id(to), deadline).await;
            }
        }
    }

    /// Fails every such operation on the files whose path contains `path`, until the node stops.
    pub(crate) fn fail_disk(&self, at: usize, path: &str, operation: Operation, error: FaultError) {
        let path_contains = path.to_owned();
        self.disk(at).inject(DiskFault { path_contains, ..permanent_fault(operation, error) });
        self.members[at].lock().had_disk_errors = true;
        // The node can fail before the next sample.
        self.sample_conditions();
    }

    /// Kills a node's process. Its writes survive, synced or not.
    pub(crate) fn kill(&self, at: usize) {
        self.stop_node(at, SimDisk::process_kill);
        if self.plan.settings.refuses_connections {
            self.network.refuse_connections(node_id(at));
        }
    }

    /// Makes a node's next process receive duplicates of the messages of its current one.
    pub(crate) fn redeliver_after_restart(&self, at: usize) {
        self.members[at].lock().redelivers = true;
    }

    /// Cuts a node's power: unsynced writes are lost, torn or reordered.
    pub(crate) fn cut_power(&self, at: usize) {
        let seed = self.rng.lock().next_u64();
        self.stop_node(at, |disk| disk.power_cut(seed));
    }

    fn stop_node(&self, at: usize, crash_disk: impl FnOnce(&SimDisk) -> SimDisk) {
        self.trace.line(|| format!("node {} stops", node_id(at)));
        self.change_truth(|truth| truth.nodes[at].lost_copies.clear());
        self.sample_conditions();
        self.members[at].lock().had_disk_errors = false;
        self.cluster.stop(at, crash_disk);
    }

    /// Stops nodes whose log or engine has failed, as the real server does, and restarts them. Runs until
    /// dropped.
    pub(crate) async fn reap(self: Arc<Self>) {
        loop {
            tokio::time::sleep(REAP_INTERVAL).await;
            for at in self.all().filter(|at| self.has_failed(*at)) {
                self.check_survives_full_disk(at);
                self.kill(at);
                // Do not restart a node that has read corrupt data.
                if !self.is_corrupt(at) {
                    self.restart_after(at, RESTART_DELAY);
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
                && !self.is_corrupt(at)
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
        {
            let mut member = self.members[at].lock();
            let runs = self.process(at).is_some() || self.is_starting(at);
            let stays_down = member.corrupt && self.healed.load(Ordering::Relaxed)
                || self.lost.get() == Some(&at);
            let finished = self.finished.load(Ordering::Relaxed) || stays_down;
            let waits = at >= self.plan.initial_members() && !self.joins.load(Ordering::Relaxed);
            if runs || finished || waits || self.disk(at).is_powered_off() {
                return;
            }
            let age = std::mem::replace(&mut member.started_at, Instant::now()).elapsed();
            let redelivers = self.plan.settings.redelivers_after_restart || member.redelivers;
            if redelivers && age < MESSAGE_AGE_MAX && !self.healed.load(Ordering::Relaxed) {
                self.network.replay_startup(node_id(at));
            }
            member.redelivers = false;
        }
        self.trace.line(|| format!("node {} starts", node_id(at)));
        if self.plan.planted.has(Bug::LyingSync) {
            let after = self.rng.lock().below(LYING_SYNC_MAX);
            self.disk(at).lie_once_after(after);
        }
        self.sample_conditions();
        let settings = &self.plan.settings;
        let started = self.cluster.start_with(at, |NodeOptions { raft, engine, log, .. }| {
            (raft.purge_bytes, raft.retained_bytes) =
                (settings.purge_bytes, settings.purge_bytes / 2);
            raft.peer_budget_bytes = settings.peer_budget_bytes;
            raft.merge_after = settings.merge_after;
            engine.files = settings.engine_files;
            log.segments_kept_target = settings.kept_segments;
        });
        let started = started.await;
        self.change_truth(|_| ());
        let Some(started) = started else { return };
        match started {
            Ok(process) => {
                let disk = process.eventual.actor().disk;
                self.trace.update_names(|names| {
                    names.disks.insert(disk, node_id(at).0);
                });
                // The node can replace the outdated catalog from its disk before the next sample.
                self.sample_conditions();
            }
            Err(_) if self.disk(at).is_powered_off() => {}
            Err(problem) if self.is_corrupt(at) => {
                let name = node_id(at);
                self.trace.line(|| format!("node {name} refuses to start: {problem}"));
            }
            // Act as an operator who repairs the disk and restarts the server.
            Err(problem)
                if self.lacks_space_to_start(at, &problem)
                    || self.members[at].lock().had_disk_errors =>
            {
                self.kill(at);
                self.restart_after(at, RESTART_DELAY);
            }
            Err(problem) => {
                self.report_violation(format!("node {} failed to start: {problem}", node_id(at)));
            }
        }
    }

    /// Heals the cluster: clears network, disk and clock faults, and restarts all nodes with intact disks.
    pub(crate) async fn heal_all(self: &Arc<Self>) {
        self.trace.line(|| "all faults are healed".to_owned());
        self.healed.store(true, Ordering::Relaxed);
        self.partitions.lock().clear();
        self.network.heal();
        self.network.cancel_redeliveries();
        self.set_fault_rates(FaultRates::default());
        for at in self.all() {
            let disk = self.disk(at);
            disk.clear_faults();
            self.free_disk(at);
            disk.set_sync_latency(self.plan.settings.sync_latency);
            if disk.is_powered_off() {
                self.cut_power(at);
            }
            if self.has_failed(at) {
                self.kill(at);
            }
            self.set_clock_offset(at, 0);
            self.slow_down(at, Duration::ZERO);
            self.delay_inbound(at, Duration::ZERO);
            self.set_stalled(at, false);
            // While a node with a corrupt disk runs, it could spread data that no other node has.
            if self.is_corrupt(at) {
                self.kill(at);
            }
            self.restart(at).await;
        }
    }

    /// The nodes whose disks are not corrupt. All checks apply to them.
    pub(crate) fn healthy_nodes(&self) -> impl Iterator<Item = usize> + '_ {
        self.all().filter(|at| !self.is_corrupt(*at))
    }

    /// The node for final reads.
    pub(crate) fn healthy_node(&self) -> usize {
        self.healthy_nodes().next().unwrap_or(0)
    }

    /// Whether a node's disk is faulty, so that reads from it may fail.
    pub(crate) fn has_faulty_disk(&self, at: usize) -> bool {
        let disk = self.disk(at);
        self.is_corrupt(at) || disk.has_faults() || disk.is_powered_off()
    }

    pub(crate) fn is_corrupt(&self, at: usize) -> bool {
        self.members[at].lock().corrupt
    }

    /// Marks a node's disk as corrupt unless one already is, so that a majority of the copies of all data
    /// survives. Returns whether it did.
    pub(crate) fn mark_corrupt(&self, at: usize) -> bool {
        let is_first = self.healthy_nodes().count() == self.len();
        if is_first {
            self.members[at].lock().corrupt = true;
        }
        is_first
    }

    /// Flips bits in one of a stopped node's log or engine files.
    pub(crate) fn flip_bits(&self, at: usize, part: Part, bits: u64) {
        let disk = self.disk(at);
        let dir = PathBuf::from(format!("/node{}", node_id(at))).join(part.dir());
        let Ok(names) = disk.list(&dir) else { return };
        let last = names.last().cloned();
        let used = |name: String| {
            let path = dir.join(&name);
            let data = disk.read_whole(&path).ok()?;
            let used = data.iter().rposition(|byte| *byte != 0)? as u64;
            // Corruption at the very end of a log is indistinguishable from a torn write.
            let is_end = self
                .exempt(Exemption::UndetectableRollback, part == Part::Log && Some(name) == last);
            let used = if is_end { used.saturating_sub(LOG_END_BYTES) } else { used };
            (used > 0).then_some((path, used))
        };
        let files: Vec<_> = names.into_iter().filter_map(used).collect();
        let mut rng = self.rng.lock();
        let chosen = rng.below(files.len() as u64) as usize;
        let Some((path, used)) = files.get(chosen) else {
            return;
        };
        for _ in 0..bits {
            let (offset, bit) = (rng.below(*used), rng.below(8) as u8);
            // This cannot fail: the offset is within an existing file.
            let _ = disk.flip_bit(path, offset, bit);
        }
    }

    /// A hash of the operations on each disk.
    pub(crate) fn disks_digest(&self) -> Vec<u64> {
        self.all().map(|at| self.disk(at).digest()).collect()
    }

    /// Stops all processes, so that the runtime has no tasks left.
    pub(crate) fn stop_all(&self) {
        self.finished.store(true, Ordering::Relaxed);
        self.all().for_each(|at| self.kill(at));
    }
}
