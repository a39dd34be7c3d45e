//! The loop of a nemesis: wait, inject a fault, heal it, and repeat until the run ends.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_workloads::Random;
use serde_json::json;
use tokio::sync::{OwnedMutexGuard, watch};

use super::disks::DiskFailure;
use super::failover::{Failover, Leadership};
use super::partition::{self, Partition};
use super::{Fault, Nemesis};
use crate::cluster::Cluster;
use crate::error::LabError;
use crate::plan::Plan;
use crate::record::Recorder;
use crate::regions::region_of;
use crate::schedule::{Schedule, ScheduledFault};

/// The pause between two faults.
const FAULT_INTERVAL: (Duration, Duration) =
    (Duration::from_millis(400), Duration::from_millis(2000));
/// The duration of a partition: long enough to trigger elections, failure detection and timeouts.
pub(super) const FAULT_DURATION: (Duration, Duration) =
    (Duration::from_millis(1500), Duration::from_millis(4000));
pub(super) const DOWNTIME: (Duration, Duration) =
    (Duration::from_millis(50), Duration::from_millis(2000));
const PAUSE_DURATION: (Duration, Duration) =
    (Duration::from_millis(300), Duration::from_millis(3000));
const FLAP: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(400));
const FLAPS: usize = 12;
/// The maximum clock offset, in either direction.
pub(super) const OFFSET_MAX_MS: usize = 2000;
/// The minimum observed offset that counts as evidence. A smaller one could be message latency.
const OFFSET_SEEN_MIN_MS: i64 = 100;
const STROBE: (Duration, Duration) = (Duration::from_millis(30), Duration::from_millis(150));
const STROBES: usize = 25;

/// The state shared by all nemeses.
pub(crate) struct NemesisContext {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) keyspace: String,
    /// The keyspace is never merged into fewer ranges than this.
    pub(crate) ranges_min: usize,
    /// Whether the keyspace's mode supports merges.
    pub(crate) may_merge: bool,
    pub(crate) faults: Mutex<Vec<Fault>>,
    /// Held from the choice of a leader until its failover. Two such faults together can leave no majority, and each
    /// would then be held until the other has ended.
    pub(crate) failover_turn: Arc<tokio::sync::Mutex<()>>,
    pub(crate) plan: Plan,
    /// The faults started so far.
    pub(crate) schedule: Mutex<Vec<ScheduledFault>>,
    /// Becomes true when the nemeses must heal their faults and stop.
    pub(crate) stopped: watch::Receiver<bool>,
}

/// One running nemesis.
pub(super) struct NemesisRunner {
    pub(super) context: Arc<NemesisContext>,
    pub(super) nemesis: Nemesis,
    /// Its index among the run's nemeses.
    pub(super) number: usize,
    pub(super) random: Random,
    /// The leader that the current fault hits, and the resulting failover.
    pub(super) leadership: Option<Leadership>,
    pub(super) failover: Option<Failover>,
    pub(super) failover_turn: Option<OwnedMutexGuard<()>>,
    /// How much longer than usual the last fault was held. The store gets as much more time to recover.
    pub(super) extension: Duration,
    pub(super) stopped: watch::Receiver<bool>,
}

/// Injects faults until the run ends. Each fault is healed before the next one, and before returning.
///
/// # Errors
///
/// The lab failed to inject or heal a fault.
pub(crate) async fn run_nemesis(
    context: Arc<NemesisContext>,
    nemesis: Nemesis,
    number: usize,
    seed: u64,
) -> Result<(), LabError> {
    let mut runner = NemesisRunner {
        stopped: context.stopped.clone(),
        random: Random::new(seed, 1000 + number as u64),
        context,
        nemesis,
        number,
        leadership: None,
        failover: None,
        failover_turn: None,
        extension: Duration::ZERO,
    };
    if let Some(schedule) = runner.context.plan.options.replay.clone() {
        return runner.replay(&schedule).await;
    }
    let mut isolates_leader = false;
    while runner.wait_between_faults().await {
        runner.inject_fault(isolates_leader).await?;
        isolates_leader = runner.owes_failover();
    }
    Ok(())
}

impl NemesisRunner {
    /// Sleeps for a random time in the given range. Returns false if the run ends first.
    pub(super) async fn sleep_unless_stopped(&mut self, (min, max): (Duration, Duration)) -> bool {
        let time = self.random.between(min, max);
        let stopped = self.stopped.wait_for(|stopped| *stopped);
        tokio::time::timeout(time, stopped).await.is_err()
    }

    /// Returns false if the run ends first.
    async fn wait_between_faults(&mut self) -> bool {
        let usual = (FAULT_INTERVAL.0 + self.extension, FAULT_INTERVAL.1 + self.extension);
        let requested = self.context.plan.options.timing.interval;
        self.sleep_unless_stopped(requested.map_or(usual, |range| range.bounds())).await
    }

    /// Injects this nemesis's faults of an earlier run, at the same times and with the same random choices.
    async fn replay(&mut self, schedule: &Schedule) -> Result<(), LabError> {
        let (number, stream) = (self.number, self.random.clone());
        for fault in schedule.faults.iter().filter(|fault| fault.nemesis == number) {
            let wait =
                Duration::from_millis(fault.at_ms).saturating_sub(self.context.recorder.elapsed());
            if !self.sleep_unless_stopped((wait, wait)).await {
                break;
            }
            self.random = stream.clone().advanced_to(fault.draws);
            self.inject_fault(fault.isolates_leader).await?;
        }
        Ok(())
    }

    async fn inject_fault(&mut self, isolates_leader: bool) -> Result<(), LabError> {
        if isolates_leader || self.nemesis.targets_leader() {
            self.failover_turn = Some(self.context.failover_turn.clone().lock_owned().await);
        }
        let is_running = !*self.stopped.borrow();
        let result = if is_running { self.apply_fault(isolates_leader).await } else { Ok(()) };
        self.failover_turn = None;
        result
    }

    async fn apply_fault(&mut self, isolates_leader: bool) -> Result<(), LabError> {
        let start = ScheduledFault {
            nemesis: self.number,
            at_ms: self.context.recorder.elapsed().as_millis() as u64,
            draws: self.random.draws(),
            isolates_leader,
        };
        self.context.schedule.lock().expect("lock is not poisoned").push(start);
        self.context.recorder.announce_fault();
        self.failover = None;
        let ids = self.ids();
        match if isolates_leader { Nemesis::IsolateLeader } else { self.nemesis } {
            Nemesis::Halves => {
                let partition = self.halves();
                self.apply_partition(partition).await
            }
            Nemesis::Minority => {
                let random_minority = self.random_minority();
                let partition = partition::sides(ids, random_minority.len(), &mut self.random);
                self.apply_partition(partition).await
            }
            Nemesis::MajorityRing => {
                let partition = partition::majority_ring(ids, &mut self.random);
                self.apply_partition(partition).await
            }
            Nemesis::Bridge => {
                let partition = partition::bridge(ids, &mut self.random);
                self.apply_partition(partition).await
            }
            Nemesis::OneWay => {
                let partition = partition::one_way(ids, &mut self.random);
                self.apply_partition(partition).await
            }
            Nemesis::IsolateLeader => {
                let leader = self.leader().await;
                self.apply_partition(partition::isolate_node(&ids, leader)).await
            }
            Nemesis::IsolateRegion => {
                let region = region_of(*self.random.pick(&ids));
                self.apply_partition(partition::isolate(&ids, |id| region_of(id) == region)).await
            }
            Nemesis::Flapping => self.flap().await,
            Nemesis::KillOne => {
                let targets = self.random_node();
                self.kill(targets).await
            }
            Nemesis::KillLeader => {
                let targets = vec![self.leader().await];
                self.kill(targets).await
            }
            Nemesis::KillMajority => {
                let majority = ids.len() / 2 + 1;
                let mut targets = self.random.shuffled(ids);
                targets.truncate(majority);
                self.kill(targets).await
            }
            Nemesis::KillAll => self.kill(ids).await,
            Nemesis::PauseOne => {
                let targets = self.random_node();
                self.pause(targets).await
            }
            Nemesis::PauseLeader => {
                let targets = vec![self.leader().await];
                self.pause(targets).await
            }
            Nemesis::PauseAll => self.pause(ids).await,
            Nemesis::RollingRestart => self.restart().await,
            Nemesis::ClockSkew => {
                let targets = self.random_minority();
                let requested = self.context.plan.options.timing.duration;
                self.skew_clocks(
                    targets,
                    1,
                    requested.map_or(FAULT_DURATION, |range| range.bounds()),
                )
                .await
            }
            Nemesis::ClockStrobe => {
                let targets = self.random_node();
                self.skew_clocks(targets, STROBES, STROBE).await
            }
            Nemesis::PowerCut => {
                let targets = self.random_node();
                self.power_cut(targets).await
            }
            Nemesis::PowerCutAll => self.power_cut(ids).await,
            Nemesis::DiskSlow => {
                let targets = self.random_minority();
                self.slow_disks(targets).await
            }
            Nemesis::DiskFull => self.failing_disk(DiskFailure::Full).await,
            Nemesis::SyncError => self.failing_disk(DiskFailure::Sync).await,
            Nemesis::BitFlip => self.flip_bits().await,
            Nemesis::TransferLeader => self.transfer_leader().await,
            Nemesis::Move => self.move_replica().await,
            Nemesis::Split => self.change_ranges().await,
            Nemesis::Drain => self.drain().await,
            Nemesis::Join => self.join().await,
            Nemesis::Upgrade => self.upgrade().await,
            Nemesis::Delay => self.delay_links().await,
            Nemesis::SlowLink => self.throttle_links().await,
            Nemesis::Loss => self.lossy_links().await,
            Nemesis::Reset => self.reset_links().await,
        }
    }

    pub(super) fn ids(&self) -> Vec<usize> {
        self.context.cluster.ids()
    }

    /// The leader, or a random node if there is none.
    async fn leader(&mut self) -> usize {
        self.leadership = self.context.leadership().await;
        let leader = self.leadership.as_ref().map(|it| it.node);
        // Draw from a copy, so that the fault's duration does not depend on whether there was a leader.
        leader.unwrap_or_else(|| *self.random.clone().pick(&self.context.cluster.ids()))
    }

    /// One random node.
    pub(super) fn random_node(&mut self) -> Vec<usize> {
        vec![*self.random.pick(&self.context.cluster.ids())]
    }

    /// A random minority of the nodes, at least one.
    pub(super) fn random_minority(&mut self) -> Vec<usize> {
        let ids = self.ids();
        let random_minority = 1 + self.random.below(((ids.len() - 1) / 2).max(1));
        let mut targets = self.random.shuffled(ids);
        targets.truncate(random_minority);
        targets
    }

    fn halves(&mut self) -> Partition {
        let ids = self.ids();
        let half = ids.len() / 2;
        partition::sides(ids, half, &mut self.random)
    }

    async fn apply_partition(&mut self, partition: Partition) -> Result<(), LabError> {
        let cluster = self.context.cluster.clone();
        let before = cluster.hosts().held().await?;
        let begin = self.begin(&partition.description);
        cluster.block_links(self.number, partition.blocked_links).await?;
        self.hold(FAULT_DURATION).await;
        let blocked = cluster.hosts().held().await?.saturating_sub(before);
        cluster.block_links(self.number, Default::default()).await?;
        self.end(begin, partition.description, blocked_proof(blocked));
        Ok(())
    }

    async fn flap(&mut self) -> Result<(), LabError> {
        let partition = self.halves();
        let cluster = self.context.cluster.clone();
        let before = cluster.hosts().held().await?;
        let begin = self.begin(&partition.description);
        for _ in 0..FLAPS {
            cluster.block_links(self.number, partition.blocked_links.clone()).await?;
            let is_running = self.sleep_unless_stopped(FLAP).await;
            cluster.block_links(self.number, Default::default()).await?;
            if !is_running || !self.sleep_unless_stopped(FLAP).await {
                break;
            }
        }
        let blocked = cluster.hosts().held().await?.saturating_sub(before);
        self.end(begin, partition.description, blocked_proof(blocked));
        Ok(())
    }

    async fn kill(&mut self, targets: Vec<usize>) -> Result<(), LabError> {
        let description = format!("nodes {targets:?}");
        let begin = self.begin(&description);
        let cluster = self.context.cluster.clone();
        let mut before = Vec::new();
        for id in &targets {
            before.push(cluster.node(*id).await.kill().await?);
        }
        self.hold(DOWNTIME).await;
        let mut proof = Vec::new();
        for (id, before) in targets.iter().zip(before) {
            cluster.start_node(*id).await?;
            let after = cluster.node(*id).await.process_id();
            if let (Some(before), Some(after)) = (before, after)
                && before != after
            {
                proof.push(format!("node {id}: process {before} → {after}"));
            }
        }
        let proven = proof.len() == targets.len();
        self.end(begin, description, proven.then(|| proof.join(", ")));
        Ok(())
    }

    async fn pause(&mut self, targets: Vec<usize>) -> Result<(), LabError> {
        let description = format!("nodes {targets:?}");
        let begin = self.begin(&description);
        let cluster = self.context.cluster.clone();
        for id in &targets {
            cluster.node(*id).await.pause()?;
        }
        self.hold(PAUSE_DURATION).await;
        let mut paused = 0;
        for id in &targets {
            let mut node = cluster.node(*id).await;
            // Systems without /proc cannot confirm the pause.
            paused += usize::from(node.is_stopped() || !cfg!(target_os = "linux"));
            node.resume()?;
        }
        let proof = format!("{paused} of {} were paused", targets.len());
        self.end(begin, description, (paused == targets.len()).then_some(proof));
        Ok(())
    }

    async fn restart(&mut self) -> Result<(), LabError> {
        let begin = self.begin("all nodes in turn");
        let cluster = self.context.cluster.clone();
        let mut restarted = 0;
        for id in self.ids() {
            let before = cluster.node(id).await.stop().await?;
            cluster.start_node(id).await?;
            let after = cluster.node(id).await.process_id();
            restarted += usize::from(before.is_some() && before != after);
            if !self.wait_between_faults().await {
                break;
            }
        }
        let proof = (restarted > 0).then(|| format!("{restarted} nodes were restarted"));
        self.end(begin, "all nodes in turn".to_owned(), proof);
        Ok(())
    }

    async fn skew_clocks(
        &mut self,
        targets: Vec<usize>,
        steps: usize,
        step: (Duration, Duration),
    ) -> Result<(), LabError> {
        let description = format!("nodes {targets:?}");
        let begin = self.begin(&description);
        let cluster = self.context.cluster.clone();
        let mut seen_ms = 0;
        for _ in 0..steps {
            for id in &targets {
                let offset_ms = self.random.below(2 * OFFSET_MAX_MS + 1) as i64;
                cluster.set_clock(*id, offset_ms - OFFSET_MAX_MS as i64)?;
            }
            let is_running = self.sleep_unless_stopped(step).await;
            if let Some(offset_ms) = cluster.clock_offset(&targets).await {
                seen_ms = offset_ms.abs().max(seen_ms);
            }
            if !is_running {
                break;
            }
        }
        for id in &targets {
            cluster.set_clock(*id, 0)?;
        }
        let proof = format!("peers observed a clock offset of {seen_ms} ms");
        self.end(begin, description, (seen_ms >= OFFSET_SEEN_MIN_MS).then_some(proof));
        Ok(())
    }

    /// Makes the leader transfer its ranges' leadership, and leaves it running.
    async fn transfer_leader(&mut self) -> Result<(), LabError> {
        let leader = self.leader().await;
        let description = format!("node {leader}");
        let begin = self.begin(&description);
        let transferred = self.context.cluster.transfer_leadership(leader).await;
        let proof = transferred.filter(|(_, transferred)| *transferred > 0);
        let proof = proof.map(|(led, transferred)| {
            format!("node {leader} led {led} ranges and transferred {transferred} of them")
        });
        self.end(begin, description, proof);
        Ok(())
    }

    /// Moves a replica to a node that has none. The fault ends when the move completes.
    async fn move_replica(&mut self) -> Result<(), LabError> {
        let cluster = self.context.cluster.clone();
        let choice = (self.random.below(usize::MAX), self.random.below(usize::MAX));
        let planned = cluster.planned_move(&self.context.keyspace, choice).await;
        let Some(planned) = planned else {
            return Ok(());
        };
        let description = planned.to_string();
        let begin = self.begin(&description);
        let mut progress = String::new();
        let stopped = self.stopped.wait_for(|stopped| *stopped);
        tokio::select! {
            () = cluster.move_replica(planned, &mut progress) => {}
            _ = stopped => {}
        }
        // An accepted move counts as a fault even if the run ends before it completes.
        let proof = (!progress.is_empty()).then_some(progress);
        self.end(begin, description, proof);
        Ok(())
    }

    pub(super) fn begin(&self, description: &str) -> Duration {
        let value = json!(format!("begin: {description}"));
        self.context.recorder.annotate("nemesis", self.nemesis.name(), &value);
        self.context.recorder.elapsed()
    }

    pub(super) fn end(&self, begin: Duration, description: String, proof: Option<String>) {
        self.end_with_violation(begin, description, proof, None);
    }

    /// Records the end of a fault, with any violation that the store committed during it.
    pub(super) fn end_with_violation(
        &self,
        begin: Duration,
        description: String,
        proof: Option<String>,
        violation: Option<String>,
    ) {
        let value = json!(format!("end: {description}"));
        self.context.recorder.annotate("nemesis", self.nemesis.name(), &value);
        let fault = Fault {
            nemesis: self.nemesis,
            begin,
            end: self.context.recorder.elapsed(),
            description,
            proof,
            failover: self.failover,
            violation,
        };
        let faults = self.context.faults.lock();
        faults.expect("lock is not poisoned").push(fault);
    }
}

fn blocked_proof(blocked: u64) -> Option<String> {
    (blocked > 0).then(|| format!("{blocked} packets or chunks blocked"))
}
