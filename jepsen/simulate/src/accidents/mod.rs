//! The scenario `accidents`: an operator's mistakes and losses, one after another. No acknowledged write may be lost, and
//! the healthy members must keep serving.
//!
//! Disks are destroyed only after their writes have had time to spread, because no level survives the loss of its copies.

mod load;

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{join, join_all};
use quorate_cluster::placement::ranges_on_node;
use quorate_proto::v1;
use quorate_raft::{Departure, Redundancy};
use quorate_server::admin::Administer;
use quorate_storage::disk::SimDisk;
use quorate_storage::disk::sim::SeededRng;
use tokio::time::{Instant, sleep, timeout};

use self::load::Load;
use crate::cluster::{Cluster, READY_TIMEOUT};
use crate::exemptions::Exemption;
use crate::node::{NodeSettings, Process, node_id, node_index};
use crate::plan::one_of;
use crate::situations::Situation;
use crate::world::{DEFAULT_KEYSPACE, SharedWorld};

const EPISODES: usize = 3;
/// The time for writes to reach all replicas, and for the members to notice a failure and elect leaders.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Longer than a stranger must wait before it may take over a silent ID.
const STRANGER_TIME: Duration = Duration::from_secs(4);
/// An old copy that has not reset after this long waits for an operator.
const RESET_TIME: Duration = Duration::from_secs(8);
const LOAD_TIME: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// With this many members, the catalog survives the loss of two.
const MEMBERS_FOR_TWO_LOSSES: usize = 5;
const MEMBERS_MIN: usize = 3;

struct Run<'a> {
    world: &'a SharedWorld,
    load: &'a Load<'a>,
    rng: SeededRng,
    /// The nodes that have not been removed.
    members: Vec<usize>,
}

/// Runs the scenario. Returns the number of acknowledged writes.
pub(crate) async fn run(world: &SharedWorld) -> u64 {
    let mut load = None;
    world.run_steps(Box::pin(episodes(world, &mut load))).await;
    // This reports a panic in a Raft core, which may be the cause of the problem.
    for at in world.all().filter(|at| world.has_failed(*at)) {
        world.report_violation(format!("node {} has failed on a healthy disk", node_id(at)));
    }
    let is_member =
        |it: &Process| it.raft.catalog().node(it.raft.node_id()).is_some_and(|it| !it.removed);
    match load.zip(world.processes().find(is_member)) {
        Some((load, process)) => load.check(process).await,
        None => 0,
    }
}

/// Leaves the writes in `load`, also if an episode fails.
async fn episodes<'a>(world: &'a SharedWorld, load: &mut Option<Load<'a>>) -> Result<(), String> {
    let mut rng = SeededRng::new(world.plan.execution_seed ^ 0xacc1);
    let all_have_catalog = || world.processes().all(|it| it.raft.catalog().epoch() > 0);
    world.eventually("all nodes have a catalog", READY_TIMEOUT, all_have_catalog).await?;
    let load = &*load.insert(Load::prepare(world, rng.next_u64()).await?);
    let mut run = Run { world, load, rng, members: world.all().collect() };
    run.await_health().await?;
    for _ in 0..EPISODES {
        run.must_serve(&[], LOAD_TIME).await?;
        world.count_fault();
        world.causes.has_impostor.store(true, Ordering::Relaxed);
        match run.rng.below(5) {
            0 => run.restore_snapshots().await?,
            1 => run.start_other_cluster().await?,
            2 if run.members.len() > MEMBERS_MIN => run.return_removed_node().await?,
            3 if run.members.len() >= MEMBERS_FOR_TWO_LOSSES => run.lose_two_machines().await?,
            _ => run.start_copies().await?,
        }
        run.await_health().await?;
        world.causes.has_impostor.store(false, Ordering::Relaxed);
    }
    Ok(())
}

impl Run<'_> {
    /// The running members, without those in `except`.
    fn processes(&self, except: &[usize]) -> Vec<Process> {
        let members = self.members.iter().filter(|at| !except.contains(at));
        members.filter_map(|at| self.world.process(*at)).collect()
    }

    /// Chooses `count` members.
    fn choose(&mut self, count: usize) -> Vec<usize> {
        let mut left = self.members.clone();
        (0..count).map(|_| left.swap_remove(self.rng.below(left.len() as u64) as usize)).collect()
    }

    /// Writes through the members that are not in `except`, none of which may fail.
    async fn must_serve(&self, except: &[usize], duration: Duration) -> Result<(), String> {
        let written = self.load.write(&self.processes(except), duration).await;
        written.map_err(|error| format!("liveness: a healthy member does not serve: {error}"))
    }

    /// Waits until all ranges have their replicas, and no move or election is due.
    async fn await_health(&self) -> Result<(), String> {
        let is_healthy = |process: &Process| {
            process.raft.problem().is_none()
                && process.raft.redundancy() == Redundancy::default()
                && process.raft.catalog().moving().is_empty()
        };
        for _ in 0..2 {
            let are_healthy = || self.processes(&[]).iter().all(is_healthy);
            self.world
                .eventually("all ranges have their replicas", READY_TIMEOUT, are_healthy)
                .await?;
            sleep(SETTLE_TIME / 2).await;
        }
        Ok(())
    }

    /// Starts snapshots of some running members elsewhere, as in a restore drill, and writes to them too.
    async fn start_copies(&mut self) -> Result<(), String> {
        let count = one_of(&mut self.rng, &[1, 1, self.members.len()]);
        let originals = self.choose(count);
        self.world.trace.line(|| format!("copies of the nodes at {originals:?} start"));
        let disks =
            Vec::from_iter(originals.iter().map(|at| (*at, self.world.disk(*at).snapshot())));
        // Without writes in between, a copy cannot be told from its original by its disk.
        let age = Duration::from_millis(one_of(&mut self.rng, &[0, 300, 2_000]));
        self.must_serve(&[], age).await?;
        let (world, load) = (self.world, self.load);
        let copies = disks.into_iter().map(async |(at, disk)| {
            let (copy, _alive) = world.start_stranger(at, disk, &format!("copy-{at}")).await?;
            copy.raft.await_first_contact().await;
            // It should refuse. What it acknowledges counts like any other write.
            let _ = load.write(std::slice::from_ref(&copy), LOAD_TIME).await;
            let departure = timeout(STRANGER_TIME, copy.raft.await_departure()).await;
            copy.stop();
            match departure {
                _ if world.network.was_dialled(&format!("copy-{at}")) => {
                    world.report_violation(format!(
                        "a copy of node {} has replaced the running original",
                        node_id(at)
                    ));
                    Ok(())
                }
                Ok(Departure::Duplicate(_)) => Ok(()),
                _ => Err(format!("a copy of node {} does not exit", node_id(at))),
            }
        });
        let (served, copies) = join(self.must_serve(&[], STRANGER_TIME), join_all(copies)).await;
        copies.into_iter().fold(served, Result::and)
    }

    /// Starts the nodes of another cluster with the same name, which look for their peers at the members' addresses.
    async fn start_other_cluster(&mut self) -> Result<(), String> {
        self.world.trace.line(|| "another cluster starts".to_owned());
        let other = Cluster::new(
            NodeSettings::new(MEMBERS_MIN, self.rng.next_u64()),
            MEMBERS_MIN,
            Duration::ZERO,
        );
        for at in other.all() {
            other.start(at).await.transpose()?;
        }
        other.await_keyspace(DEFAULT_KEYSPACE).await?;
        sleep(LOAD_TIME).await;
        other.all().for_each(|at| other.kill(at));
        // No process then defends this node's ID.
        let count = self.rng.below(2) as usize;
        let stopped = self.choose(count);
        stopped.iter().for_each(|at| self.world.kill(*at));
        sleep(SETTLE_TIME).await;
        let mut strangers = Vec::new();
        for at in other.all() {
            strangers.push(self.world.start_stranger(at, other.disk(at), "other-cluster").await?);
        }
        let served = self.must_serve(&[], STRANGER_TIME).await;
        for at in stopped {
            self.world.restart(at).await;
        }
        sleep(LOAD_TIME).await;
        strangers.into_iter().for_each(|(process, _)| process.stop());
        served
    }

    /// Rolls back the disks of one or two members, which may be cut off at first. Each starts over only once other nodes
    /// have all its ranges, and the writes that it has accepted.
    async fn restore_snapshots(&mut self) -> Result<(), String> {
        let can_lose_two = self.members.len() >= MEMBERS_FOR_TWO_LOSSES && self.rng.percent(70);
        let restored = self.choose(1 + usize::from(can_lose_two));
        self.world.trace.line(|| format!("the nodes at {restored:?} are restored from snapshots"));
        let snapshots = Vec::from_iter(restored.iter().map(|at| self.world.disk(*at).snapshot()));
        let is_cut_off = self.rng.percent(50);
        if is_cut_off {
            // The snapshots then issue the dots of this incarnation again.
            for at in &restored {
                self.world.kill(*at);
                self.world.restart(*at).await;
            }
            self.await_health().await?;
        }
        self.must_serve(&[], LOAD_TIME * 2).await?;
        sleep(SETTLE_TIME).await;
        for (at, snapshot) in restored.iter().zip(snapshots) {
            self.world.stop(*at, |_| snapshot);
        }
        if is_cut_off {
            // Old copies that reach only each other can form a majority, which no node can detect.
            self.world.exempt(Exemption::UndetectableRollback, can_lose_two);
            restored.iter().for_each(|at| self.world.isolate(*at));
        }
        for at in &restored {
            self.world.restart(*at).await;
        }
        if is_cut_off {
            let old_copies =
                Vec::from_iter(restored.iter().filter_map(|at| self.world.process(*at)));
            join_all(old_copies.iter().map(|it| it.raft.await_first_contact())).await;
            self.load.write_eventual(&old_copies, SETTLE_TIME).await;
            self.world.reach(Situation::OldCopyCutOff);
            self.world.network.heal();
        }
        let mut waiting = self.reset_old_copies(&restored).await?;
        if !waiting.is_empty() {
            self.recover_ranges(&restored).await?;
        }
        let deadline = Instant::now() + READY_TIMEOUT;
        while !waiting.is_empty() && Instant::now() < deadline {
            waiting = self.reset_old_copies(&waiting).await?;
        }
        Ok(())
    }

    /// Restarts each old copy with an empty disk when it asks for that. Returns those that still wait.
    async fn reset_old_copies(&self, nodes: &[usize]) -> Result<Vec<usize>, String> {
        let resets = nodes.iter().map(async |at| {
            let process = self.world.process(*at).ok_or("a restored node has not started")?;
            process.raft.await_first_contact().await;
            let others = std::slice::from_ref(&process);
            let departure = timeout(RESET_TIME, process.raft.await_departure());
            // It refuses, unless its snapshot happens to be complete.
            let (departure, _) = join(departure, self.load.write(others, POLL_INTERVAL)).await;
            if departure.is_err() {
                return Ok(process.raft.problem().map(|_| *at));
            }
            self.check_ranges_survive(&process);
            self.world.stop(*at, |_| SimDisk::new());
            self.world.restart(*at).await;
            Ok(None)
        });
        join_all(resets).await.into_iter().filter_map(Result::transpose).collect()
    }

    /// Checks that each range of a node has a majority of other replicas with data.
    fn check_ranges_survive(&self, process: &Process) {
        let (catalog, node) = (process.raft.catalog(), process.raft.node_id());
        for range in ranges_on_node(&catalog, node) {
            let replicas = catalog.replicas(range);
            let others =
                replicas.iter().filter_map(|other| self.world.group(node_index(*other), range));
            if others.filter(|group| !group.is_filling()).count() * 2 <= replicas.len() {
                return self.world.report_violation(format!(
                    "node {node} discards its data, but range {range} has no majority"
                ));
            }
        }
    }

    /// Recovers all ranges that have no majority, through a member that is not in `except`.
    async fn recover_ranges(&self, except: &[usize]) -> Result<(), String> {
        let process = self.processes(except).swap_remove(0);
        let request = v1::RecoverRangesRequest { ranges: Vec::new(), confirm: true };
        let send = |_| {
            process.gateway.admin().boxed().recover_ranges(&request, Instant::now() + READY_TIMEOUT)
        };
        let recovered = self.world.administer(&process, send).await;
        let recovered = recovered.map_err(|error| format!("failed to recover ranges: {error}"))?;
        self.world.trace.line(|| format!("recovered {:?}", recovered.ranges));
        Ok(())
    }

    /// Stops members once their writes have spread, and waits until the others have noticed.
    async fn lose_machines(&mut self, count: usize) -> Vec<usize> {
        let lost = self.choose(count);
        sleep(SETTLE_TIME).await;
        lost.iter().for_each(|at| self.world.cut_power(*at));
        sleep(SETTLE_TIME).await;
        lost
    }

    /// Removes stopped members with `--force`.
    async fn remove(&mut self, lost: &[usize]) -> Result<(), String> {
        let deadline = Instant::now() + READY_TIMEOUT;
        let mut pending = lost.to_vec();
        loop {
            let mut result = Ok(());
            for at in std::mem::take(&mut pending) {
                let removed = self.world.remove_lost(at).await;
                pending.extend(removed.is_err().then_some(at));
                result = result.and(removed);
            }
            if result.is_ok() || Instant::now() >= deadline {
                self.members.retain(|at| !lost.contains(at));
                return result.map_err(|problem| format!("a lost node is not removed: {problem}"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Loses two machines and recovers their ranges. They are removed, or return with their old replicas.
    async fn lose_two_machines(&mut self) -> Result<(), String> {
        let lost = self.lose_machines(2).await;
        self.recover_ranges(&[]).await?;
        sleep(SETTLE_TIME).await;
        self.must_serve(&[], LOAD_TIME).await?;
        if self.rng.percent(50) {
            return self.remove(&lost).await;
        }
        for at in &lost {
            self.world.restart(*at).await;
        }
        let returned = Vec::from_iter(lost.iter().filter_map(|at| self.world.process(*at)));
        join_all(returned.iter().map(|it| it.raft.await_first_contact())).await;
        // They may fail while they catch up.
        let _ = self.load.write(&returned, LOAD_TIME).await;
        Ok(())
    }

    /// Boots a removed machine. It may be cut off at first, and must later hand off what it has accepted.
    async fn return_removed_node(&mut self) -> Result<(), String> {
        let lost = self.lose_machines(1).await;
        self.remove(&lost).await?;
        let (at, is_cut_off) = (lost[0], self.rng.percent(50));
        self.world
            .trace
            .line(|| format!("removed node {} returns; cut off: {is_cut_off}", node_id(at)));
        if is_cut_off {
            self.world.isolate(at);
        }
        self.world.restart(at).await;
        let removed = [self.world.process(at).ok_or("a removed node has not started")?];
        removed[0].raft.await_first_contact().await;
        let _ = self.load.write(&removed, SETTLE_TIME).await;
        self.world.network.heal();
        self.must_serve(&[], SETTLE_TIME).await?;
        let refused = self.load.write(&removed, POLL_INTERVAL).await;
        if !refused.is_err_and(|error| error.contains("was permanently removed")) {
            self.world
                .report_violation(format!("removed node {} does not refuse writes", node_id(at)));
        }
        self.world.reach(Situation::RemovedNodeReturned);
        self.load.check(self.processes(&[]).swap_remove(0)).await;
        self.world.kill(at);
        Ok(())
    }
}
