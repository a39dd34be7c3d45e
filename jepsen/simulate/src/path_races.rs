//! An episode of the scenario `levels`: requests of a majority race with faults that aim at the switch between the log
//! and the overlays. Random faults rarely hit these windows, which last about one round trip.

use std::time::Duration;

use futures::future::join_all;
use quorate_levels::Worker;
use quorate_proto::internal::envelope::Body;
use quorate_storage::disk::sim::SeededRng;
use quorate_types::RangeId;
use tokio::time::{Instant, sleep};

use crate::node::{node_id, node_index};
use crate::plan::one_of;
use crate::world::SharedWorld;

/// Each round has new keys. Within it, the faults of consecutive phases overlap.
const ROUNDS: usize = 2;
const PHASES: usize = 4;
/// How often a leader fails before these rounds.
const LEADER_FAILURES: usize = 2;
/// Enough for a range to serve quorums through its log again.
const RECOVERY_TIME: Duration = Duration::from_millis(1_500);
/// The keys of a round, each with a worker of its own.
pub(crate) const KEYS: usize = 8;
/// How long messages are lost. The longer time outlasts a request's wait for the log.
const LOSS_TIMES_MS: [u64; 2] = [150, 900];
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// A link is late by more than a request waits for the log.
const LINK_DELAY: Duration = Duration::from_millis(900);
/// With this delay, followers learn of a commit only after the response has reached the client.
const COMMIT_DELAY: Duration = Duration::from_millis(30);
/// A put at this level does not read its key first.
const BLIND: &str = "eventual:quorum";

/// The range of a round's keys, at the start of a phase. Nodes are given by their indexes.
struct Phase<'a> {
    world: &'a SharedWorld,
    prefix: &'a str,
    range: RangeId,
    leader: usize,
    replicas: Vec<usize>,
}

/// Runs the episode. The caller must heal the network afterwards.
pub(crate) async fn run(world: &SharedWorld, workers: &mut [Worker], rng: &mut SeededRng) {
    sleep(RECOVERY_TIME).await;
    let Some(phase) = Phase::await_leader(world, "b/overtaken").await else { return };
    phase.overtake_attempt(&mut workers[0], rng).await;
    for round in 0..LEADER_FAILURES {
        let prefix = &format!("b/failure-{round}");
        sleep(RECOVERY_TIME).await;
        let Some(phase) = Phase::await_leader(world, prefix).await else { return };
        phase.fail_leader_after_put(&mut workers[0], rng).await;
        world.network.heal();
    }
    for round in 0..ROUNDS {
        let prefix = &format!("b/race-{round}");
        sleep(RECOVERY_TIME).await;
        for _ in 0..PHASES {
            let Some(phase) = Phase::await_leader(world, prefix).await else { return };
            phase.force_fallbacks(workers, rng).await;
        }
    }
    sleep(RECOVERY_TIME).await;
    let Some(phase) = Phase::await_leader(world, "b/unapplied").await else { return };
    if rng.percent(50) {
        phase.put_at_new_leader(&mut workers[0]).await;
    } else {
        phase.put_at_lagging_follower(&mut workers[0]).await;
    }
}

/// Returns as soon as one of `replicas` leads the range.
async fn await_leader_among(
    world: &SharedWorld,
    range: RangeId,
    replicas: &[usize],
) -> Option<usize> {
    let deadline = Instant::now() + LEADER_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(leader) = world.leader_among(range, replicas) {
            return Some(leader);
        }
        sleep(Duration::from_millis(2)).await;
    }
    None
}

impl<'a> Phase<'a> {
    /// Waits until the range of `prefix` has a leader.
    async fn await_leader(world: &'a SharedWorld, prefix: &'a str) -> Option<Phase<'a>> {
        let catalog = world.any_process()?.raft.catalog();
        let (range, _) = catalog.keyspace(Worker::RACE_KEYSPACE)?.route(prefix.as_bytes());
        let replicas = Vec::from_iter(range.replicas.iter().copied().map(node_index));
        let leader = await_leader_among(world, range.id, &replicas).await?;
        Some(Phase { world, prefix, range: range.id, leader, replicas })
    }

    /// Makes two requests for each key while the log is out of reach of some coordinators.
    async fn force_fallbacks(&self, workers: &mut [Worker], rng: &mut SeededRng) {
        let (network, leader) = (&self.world.network, node_id(self.leader));
        let loss_time = Duration::from_millis(one_of(rng, &LOSS_TIMES_MS));
        if rng.percent(40) {
            self.lose_appends(one_of(rng, &self.replicas), loss_time);
        }
        match rng.below(3) {
            0 => network.lose_matching(leader, |it| matches!(it, Body::Eventual(_)), loss_time),
            1 => network.set_link_latency(node_id(one_of(rng, &self.replicas)), leader, LINK_DELAY),
            _ => {}
        }
        let steps = workers.iter_mut().enumerate().map(|(number, worker)| {
            let steps = [60, 50].map(|puts| (rng.percent(puts), one_of(rng, &self.replicas)));
            async move {
                for (is_put, at) in steps {
                    let key = format!("{}-{number}", self.prefix);
                    worker.majority_step(&key, is_put, node_id(at).0).await;
                }
            }
        });
        join_all(Vec::from_iter(steps)).await;
        self.world.delay_inbound(self.leader, Duration::ZERO);
    }

    /// Isolates the leader before its followers know that the last put is committed, and reads the key.
    async fn fail_leader_after_put(&self, worker: &mut Worker, rng: &mut SeededRng) {
        let mut step =
            async |is_put, at| worker.majority_step(self.prefix, is_put, node_id(at).0).await;
        let followers = self.others(self.leader);
        if followers.is_empty() {
            return;
        }
        let lagging = rng.percent(70).then(|| one_of(rng, &followers));
        for at in followers.iter().filter(|at| Some(**at) != lagging) {
            self.world.delay_inbound(*at, COMMIT_DELAY);
        }
        lagging.into_iter().for_each(|at| self.lose_appends(at, Duration::from_millis(300)));
        step(true, self.leader).await;
        if let Some(at) = lagging {
            step(true, at).await;
        }
        self.isolate(self.leader);
        step(false, one_of(rng, &followers)).await;
        followers.iter().for_each(|at| self.world.delay_inbound(*at, Duration::ZERO));
    }

    /// Overwrites a value at a new leader that has not applied it yet, and reads the key without that leader.
    async fn put_at_new_leader(&self, worker: &mut Worker) {
        let followers = self.others(self.leader);
        followers.iter().for_each(|at| self.world.delay_inbound(*at, COMMIT_DELAY));
        worker.step_at(self.prefix, true, BLIND, node_id(self.leader).0).await;
        self.isolate(self.leader);
        let Some(leader) = await_leader_among(self.world, self.range, &followers).await else {
            return;
        };
        worker.step_at(self.prefix, true, BLIND, node_id(leader).0).await;
        self.world.network.heal();
        self.isolate(leader);
        self.read_without_leader(worker, self.leader).await;
    }

    /// Overwrites a value at a follower that lacks it. The leader then fails, and the follower restarts.
    async fn put_at_lagging_follower(&self, worker: &mut Worker) {
        let [lagging, other, ..] = self.others(self.leader)[..] else { return };
        self.world.delay_inbound(other, COMMIT_DELAY);
        self.lose_appends(lagging, LINK_DELAY);
        worker.step_at(self.prefix, true, BLIND, node_id(self.leader).0).await;
        worker.step_at(self.prefix, true, BLIND, node_id(lagging).0).await;
        self.isolate(self.leader);
        self.world.kill(lagging);
        self.world.restart(lagging).await;
        self.read_without_leader(worker, other).await;
    }

    /// Prevents elections, so that a read of a majority has to rely on unapplied entries.
    async fn read_without_leader(&self, worker: &mut Worker, at: usize) {
        for replica in self.replicas.iter().copied().map(node_id) {
            let is_vote = |body: &Body| matches!(body, Body::Vote(_));
            self.world.network.lose_matching(replica, is_vote, RECOVERY_TIME * 2);
        }
        sleep(RECOVERY_TIME).await;
        worker.step_at(self.prefix, false, "eventual:quorum,strict", node_id(at).0).await;
        sleep(RECOVERY_TIME).await;
    }

    /// Delays a ladder's attempt until the ladder has fallen back, and a linearizable put has followed it.
    async fn overtake_attempt(&self, worker: &mut Worker, rng: &mut SeededRng) {
        let (key, leader) = (self.prefix, node_id(self.leader));
        let coordinator = node_id(one_of(rng, &self.replicas));
        let ladder = "linearizable@100ms > eventual:one";
        // The coordinator learns the leader's clock, so that its next attempt is sent at once.
        worker.step_at(key, true, ladder, coordinator.0).await;
        for to in self.world.all() {
            self.world.network.set_link_latency(coordinator, node_id(to), LINK_DELAY / 3);
        }
        worker.step_at(key, true, ladder, coordinator.0).await;
        worker.step_at(key, true, "linearizable", leader.0).await;
        self.world.all().for_each(|at| self.world.delay_inbound(at, Duration::ZERO));
    }

    fn others(&self, except: usize) -> Vec<usize> {
        self.replicas.iter().copied().filter(|at| *at != except).collect()
    }

    fn isolate(&self, at: usize) {
        self.world.trace.line(|| format!("node {} is isolated", node_id(at)));
        self.world.isolate(at);
    }

    fn lose_appends(&self, at: usize, time: Duration) {
        self.world.network.lose_matching(node_id(at), |it| matches!(it, Body::Append(_)), time);
    }
}
