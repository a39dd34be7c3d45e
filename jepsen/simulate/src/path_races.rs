//! An episode of the scenario `levels`: requests of a majority race with faults that aim at the switch between the log
//! and the overlays. Random faults rarely hit these windows, which last about one round trip.

use std::time::Duration;

use futures::future::join_all;
use quorate_levels::Worker;
use quorate_proto::internal::envelope::Body;
use quorate_storage::disk::sim::SeededRng;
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

/// The range of a round's keys, at the start of a phase. Nodes are given by their indexes.
struct Phase<'a> {
    world: &'a SharedWorld,
    prefix: &'a str,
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
}

impl<'a> Phase<'a> {
    /// Waits until the range of `prefix` has a leader.
    async fn await_leader(world: &'a SharedWorld, prefix: &'a str) -> Option<Phase<'a>> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        while Instant::now() < deadline {
            let catalog = world.any_process()?.raft.catalog();
            let (range, _) = catalog.keyspace(Worker::RACE_KEYSPACE)?.route(prefix.as_bytes());
            let replicas = Vec::from_iter(range.replicas.iter().copied().map(node_index));
            if let Some(leader) = world.leader_among(range.id, &replicas) {
                return Some(Phase { world, prefix, leader, replicas });
            }
            sleep(Duration::from_millis(10)).await;
        }
        None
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
        let mut followers = self.replicas.clone();
        followers.retain(|at| *at != self.leader);
        if followers.is_empty() {
            return;
        }
        let lagging = rng.percent(70).then(|| one_of(rng, &followers));
        // The commit index then reaches them only after the response has reached the client.
        for at in followers.iter().filter(|at| Some(**at) != lagging) {
            self.world.delay_inbound(*at, Duration::from_millis(30));
        }
        lagging.into_iter().for_each(|at| self.lose_appends(at, Duration::from_millis(300)));
        step(true, self.leader).await;
        if let Some(at) = lagging {
            step(true, at).await;
        }
        self.world.trace.line(|| format!("node {} is isolated", self.leader + 1));
        for (from, to) in self.world.links_where(|from, to| [from, to].contains(&self.leader)) {
            self.world.network.block(node_id(from), node_id(to));
        }
        step(false, one_of(rng, &followers)).await;
        followers.iter().for_each(|at| self.world.delay_inbound(*at, Duration::ZERO));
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

    fn lose_appends(&self, at: usize, time: Duration) {
        self.world.network.lose_matching(node_id(at), |it| matches!(it, Body::Append(_)), time);
    }
}
