//! The scenario `levels`: runs the workload of `quorate-levels` through the real client library and gRPC
//! services, and checks it with the black-box checker.
//!
//! Several guarantees hold only at a certain health, so faults come in episodes that do not overlap.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{join, join_all};
use parking_lot::Mutex;
use quorate_client::{Client, ClientOptions, simulate_in_thread};
use quorate_cluster::transport::FaultRates;
use quorate_jepsen::Budget;
use quorate_jepsen::levels::{Call, Guarantee, Health, Period, violations};
use quorate_levels::{ClientFaults, HISTORY, Harness, Keyspace, PendingCall, Worker, Workload};
use quorate_storage::disk::sim::SeededRng;
use quorate_types::chain;
use tokio::time::{Instant, sleep};

use crate::client_faults::{ClockError, HOLD_PERCENT, HOLD_TIMES, LOSS_PERCENT};
use crate::client_network::ClientNetwork;
use crate::exemptions::Exemption;
use crate::faults::inject;
use crate::flapping;
use crate::node::node_id;
use crate::path_races;
use crate::plan::one_of;
use crate::situations::Situation;
use crate::violation::{Violation, ViolationKind};
use crate::world::SharedWorld;

const CALL_TIMEOUT: Duration = Duration::from_secs(4);
const PREPARE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time that a cluster gets to notice a failure or a recovery, and to elect leaders.
const SETTLE_TIME: Duration = Duration::from_secs(4);
/// The time after the last fault in which all writes must reach all replicas.
const CONVERGENCE_TIME: Duration = Duration::from_secs(15);
/// Longer than the failure detector distrusts a node that has been flapping.
const STEADY_TIMEOUT: Duration = Duration::from_secs(120);
/// Longer than a watch may stay at an isolated node.
const ISOLATION_TIME: Duration = Duration::from_secs(13);
/// Old versions are collected in steps, within this time after they have left the history.
const COLLECTION_DELAY: Duration = Duration::from_secs(17);
/// A burst ends after this many steps of each worker, or after `BURST_TIME_MAX`.
const BURST_STEPS: usize = 8;
const BURST_TIME_MAX: Duration = Duration::from_secs(2);

/// One of this many seeds changes replication factors instead of injecting a fault.
const RESIZE_PERIOD: u64 = 8;
const RESIZE_TIMEOUT: Duration = Duration::from_secs(60);

const FLAPPING_TIME: Duration = Duration::from_secs(6);
/// The number of concurrent writes whose attempts are separated on purpose.
const SEPARATED_WRITES: usize = 12;

/// The state that all workers share.
struct Cluster {
    world: SharedWorld,
    /// False once a held attempt could arrive during the final reads.
    may_hold: AtomicBool,
    period: Mutex<Period>,
    calls: Mutex<Vec<Call>>,
}

/// The simulated cluster, as one worker sees it.
struct WorkerHarness {
    cluster: Arc<Cluster>,
    clock: ClockError,
}

fn address(node: u64) -> String {
    format!("node{node}:7450")
}

fn connect(nodes: &[u64], timeout: Duration) -> Client {
    let endpoints = nodes.iter().copied().map(address).collect();
    Client::connect(ClientOptions { endpoints, timeout, ..ClientOptions::default() })
        .expect("the options are valid")
}

impl Cluster {
    fn nodes(&self) -> Vec<u64> {
        self.world.all().map(|at| node_id(at).0).collect()
    }
}

impl Harness for WorkerHarness {
    fn nodes(&self) -> Vec<u64> {
        self.cluster.nodes()
    }

    fn connect(&self, nodes: &[u64]) -> Client {
        connect(nodes, CALL_TIMEOUT)
    }

    fn period(&self) -> Period {
        *self.cluster.period.lock()
    }

    fn client_faults(&self) -> ClientFaults {
        let holds = self.cluster.may_hold.load(Ordering::Relaxed);
        let loses = self.cluster.world.plan.settings.loses_responses;
        ClientFaults {
            loss_percent: if loses { LOSS_PERCENT } else { ClientFaults::default().loss_percent },
            hold_percent: HOLD_PERCENT * u64::from(holds),
            hold_times: HOLD_TIMES,
        }
    }

    fn send<'a>(&self, call: PendingCall<'a>, hold: Option<Duration>) -> PendingCall<'a> {
        Box::pin(self.clock.scope(hold, call))
    }

    fn begin(&self, _: &Call) {}

    fn end(&self, call: Call) {
        let (world, ahead_ms) = (&self.cluster.world, self.clock.ahead_ms);
        world.trace.line(|| match ahead_ms {
            0 => format!("call {call}"),
            _ => format!("call {call} (client clock {ahead_ms:+} ms)"),
        });
        world.reach_if(call.held, Situation::AttemptHeld);
        world.reach_if(call.lost_ns.is_some(), Situation::ResponseLost);
        world.reach_if(
            call.failure.is_none() && !call.writes.is_empty(),
            Situation::WriteAcknowledged,
        );
        self.cluster.calls.lock().push(call);
    }
}

struct Run {
    world: SharedWorld,
    cluster: Arc<Cluster>,
    network: ClientNetwork,
    workload: Arc<Workload>,
    workers: Vec<Worker>,
    rng: SeededRng,
    /// Chooses the workers' clocks, so that they do not affect other choices.
    clocks: SeededRng,
}

/// Runs the scenario. Returns the number of successful calls, and the violations.
pub(crate) async fn run(world: &SharedWorld) -> (u64, Vec<Violation>) {
    let mut rng = SeededRng::new(world.plan.execution_seed ^ 0x1e7e);
    let network = ClientNetwork::new(rng.next_u64(), world.clock(0));
    simulate_in_thread(Some(Arc::new(network.clone())));
    let cluster = Arc::new(Cluster {
        world: world.clone(),
        may_hold: AtomicBool::new(world.plan.settings.holds_attempts),
        period: Mutex::default(),
        calls: Mutex::default(),
    });
    let workload = Arc::new(Workload::new(&[one_of(&mut rng, &Keyspace::OPTIONAL)]));
    let clocks = SeededRng::new(world.plan.execution_seed ^ 0xc11e);
    let mut run =
        Run { world: world.clone(), cluster, network, workload, workers: Vec::new(), rng, clocks };
    world.run_steps(Box::pin(run.episodes())).await;
    world.all().for_each(|at| run.network.close(&address(node_id(at).0)));
    let calls = run.cluster.calls.lock();
    for call in calls.iter().filter(|it| it.failure.is_some() && it.session.is_some()) {
        world.exempt(Exemption::SessionAfterFault, call.period.health == Health::Healthy);
    }
    let found = violations(&calls, &mut Budget::unbounded()).expect("the budget has no limit");
    let found = found.iter().map(|it| {
        let calls: Vec<_> = it.calls.iter().map(ToString::to_string).collect();
        let were_refused = it.calls.iter().all(|call| call.failure.is_some());
        let kind = match it.guarantee {
            Guarantee::Availability | Guarantee::WatchProgress => ViolationKind::Progress,
            Guarantee::WeakRead | Guarantee::Session if were_refused => ViolationKind::Progress,
            _ => ViolationKind::Safety,
        };
        Violation::new(
            kind,
            format!("{}: {}\n    {}", it.guarantee.name(), it.summary, calls.join("\n    ")),
        )
    });
    (calls.iter().filter(|it| it.failure.is_none()).count() as u64, found.collect())
}

impl Run {
    async fn episodes(&mut self) -> Result<(), String> {
        self.heal().await?;
        let settings = self.world.plan.settings.clone();
        let client = connect(&self.cluster.nodes(), PREPARE_TIMEOUT);
        let has_catalog =
            |at| self.world.process(at).is_some_and(|it| it.raft.catalog().epoch() > 0);
        let all_have_catalog = || self.world.all().all(has_catalog);
        self.world
            .eventually("all nodes have a catalog", PREPARE_TIMEOUT, all_have_catalog)
            .await?;
        let prepared = self.workload.prepare(&client).await;
        prepared.map_err(|error| format!("failed to prepare the workload: {}", chain(&error)))?;
        self.workers = (0..self.world.plan.clients).map(|_| self.worker()).collect();
        sleep(Duration::from_secs(1)).await;
        self.enter(Health::Healthy);
        self.burst().await;
        self.burst().await;
        let separates = settings.holds_attempts || settings.loses_responses;
        if separates {
            self.separate_attempts(0).await;
        }
        let node = self.rng.below(self.world.len() as u64) as usize;
        self.world.count_fault();
        match self.rng.below(8) {
            _ if self.world.plan.seed % RESIZE_PERIOD == 1 => self.resize().await?,
            0 => self.idle_then_minority(node).await,
            1 | 2 => self.isolate(node).await,
            3 | 4 => self.stop(node).await,
            5 => self.delay(node).await,
            _ => self.disrupt().await?,
        }
        self.heal().await?;
        if settings.flaps {
            self.flap().await;
            self.heal().await?;
            let mut workers = Vec::from_iter((0..path_races::KEYS).map(|_| self.worker()));
            path_races::run(&self.world, &mut workers, &mut self.rng).await;
            self.heal().await?;
        }
        if separates {
            self.retry_across_partition().await;
            self.heal().await?;
        }
        let healed = Instant::now();
        self.cluster.may_hold.store(false, Ordering::Relaxed);
        if separates {
            join(self.worker().revisit_separated(), self.burst()).await;
        } else {
            self.burst().await;
        }
        tokio::time::sleep_until(healed + CONVERGENCE_TIME).await;
        // Until then, writes also count a stand-in for a node that has been flapping.
        let world = &self.world;
        let is_steady =
            |(from, to)| world.process(from).is_some_and(|it| it.raft.peer_steady(node_id(to)));
        let are_steady = || world.links_where(|_, _| true).into_iter().all(is_steady);
        world.eventually("no node is flapping", STEADY_TIMEOUT, are_steady).await?;
        self.enter(Health::Healthy);
        self.burst().await;
        sleep(SETTLE_TIME).await;
        self.enter(Health::Converged);
        self.worker().final_reads().await;
        Ok(())
    }

    fn worker(&mut self) -> Worker {
        let clock = ClockError::random(&self.world.plan.settings, &mut self.clocks);
        self.world.reach_if(clock.ahead_ms != 0, Situation::WrongClientClock);
        let harness = Arc::new(WorkerHarness { cluster: self.cluster.clone(), clock });
        Worker::new(self.workload.clone(), harness, self.rng.next_u64())
    }

    fn enter(&self, health: Health) {
        self.world.trace.line(|| format!("the cluster is {health:?}"));
        let mut period = self.cluster.period.lock();
        *period = Period { number: period.number + 1, health };
    }

    /// Ends all faults. Gives each node another latency, so that replicas lag behind each other.
    async fn heal(&mut self) -> Result<(), String> {
        self.enter(Health::Faulty);
        self.world.heal_all().await;
        for at in self.world.all() {
            let process = self.world.process(at).ok_or("a node failed to start")?;
            let handler =
                quorate_server::grpc_handler(&process.gateway).map_err(|error| chain(&error))?;
            let handler = self.world.check_services(at, handler);
            self.network.listen(address(node_id(at).0), handler, process.alive);
            self.world
                .delay_inbound(at, Duration::from_millis(one_of(&mut self.rng, &[0, 0, 2, 8])));
        }
        Ok(())
    }

    fn crash(&mut self, at: usize) {
        self.network.close(&address(node_id(at).0));
        if self.rng.percent(50) {
            self.world.kill(at);
        } else {
            self.world.cut_power(at);
        }
    }

    fn partition(&self, is_left: impl Fn(usize) -> bool) {
        for (from, to) in self.world.links_where(|from, to| is_left(from) != is_left(to)) {
            self.world.network.block(node_id(from), node_id(to));
        }
    }

    /// Runs all workers concurrently, while a range splits, merges or moves.
    async fn burst(&mut self) {
        let deadline = Instant::now() + BURST_TIME_MAX;
        let pause = Duration::from_millis(one_of(&mut self.rng, &[1, 20, 80]));
        let mut operator = self.worker();
        let load = self.workers.iter_mut().map(async |worker| {
            for _ in (0..BURST_STEPS).take_while(|_| Instant::now() < deadline) {
                worker.step().await;
                sleep(pause).await;
            }
        });
        let change = async {
            sleep(pause * 2).await;
            operator.change_ranges().await;
        };
        join(join_all(load), change).await;
    }

    /// Leaves some ranges idle for longer than the history, and then stops all nodes but one.
    async fn idle_then_minority(&mut self, survivor: usize) {
        let (mut worker, deadline) = (self.worker(), Instant::now() + HISTORY + COLLECTION_DELAY);
        while Instant::now() < deadline {
            worker.step().await;
            sleep(Duration::from_secs(1)).await;
        }
        self.burst().await;
        self.enter(Health::Faulty);
        for at in self.world.all().filter(|at| *at != survivor) {
            self.crash(at);
        }
        worker.weak_scans(node_id(survivor).0).await;
        self.burst().await;
    }

    /// Partitions a node that has a watch from all others. Clients still reach it.
    async fn isolate(&mut self, at: usize) {
        let (node, other) = (node_id(at).0, node_id((at + 1) % self.world.len()).0);
        let watch = self.worker().watch_at(node, ISOLATION_TIME);
        let load = async {
            sleep(Duration::from_millis(300)).await;
            self.partition(|it| it == at);
            self.enter(Health::Isolated(node));
            self.burst().await;
            self.worker().long_session(node, other).await;
            for first in [node, node_id((at + self.world.len() - 1) % self.world.len()).0] {
                self.worker().delete_between_attempts(self.worker(), first).await;
            }
            self.burst().await;
        };
        join(watch, load).await;
        // Duplicates of retries must be found without the node's memory.
        if self.rng.percent(50) {
            self.enter(Health::Faulty);
            self.crash(at);
        }
    }

    /// Makes writes of which either the first attempt or the retry goes to the node at index `at`.
    async fn separate_attempts(&mut self, at: usize) {
        let nodes = self.world.len();
        let writes = (0..SEPARATED_WRITES).map(|number| {
            let first = (at + nodes - number % 2) % nodes;
            let (first, second) = (node_id(first).0, node_id((first + 1) % nodes).0);
            self.worker().separate_attempts(self.worker(), first, second)
        });
        join_all(writes).await;
    }

    /// Partitions one or two nodes from the others, and sends the attempts of writes to different sides.
    async fn retry_across_partition(&mut self) {
        let nodes = self.world.len();
        let at = self.rng.below(nodes as u64) as usize;
        let companion = one_of(&mut self.rng, &[at, (at + 2) % nodes]);
        self.partition(|it| it == at || it == companion && nodes > 3);
        for _ in 0..2 {
            self.separate_attempts(at).await;
        }
        sleep(Duration::from_millis(one_of(&mut self.rng, &[0, 3_000]))).await;
        if self.rng.percent(25) {
            self.crash(at);
        }
    }

    /// Runs the workers while leaders are interrupted.
    async fn flap(&mut self) {
        let (world, deadline) = (self.world.clone(), Instant::now() + FLAPPING_TIME);
        let faults = flapping::plan(self.rng.next_u64(), FLAPPING_TIME);
        let faults = join_all(faults.into_iter().map(|fault| inject(world.clone(), fault)));
        let load = self.workers.iter_mut().map(async |worker| {
            while Instant::now() < deadline {
                worker.step().await;
                sleep(Duration::from_millis(80)).await;
            }
        });
        join(faults, join_all(load)).await;
    }

    async fn stop(&mut self, at: usize) {
        self.enter(Health::Faulty);
        self.crash(at);
        sleep(SETTLE_TIME).await;
        self.enter(Health::NodeDown);
        self.workers.iter_mut().for_each(Worker::end_sessions);
        self.burst().await;
        self.burst().await;
    }

    /// Takes one keyspace to a single replica or to all nodes, and back. The cluster counts as healthy.
    async fn resize(&mut self) -> Result<(), String> {
        let world = self.world.clone();
        let catalog = world.any_process().ok_or("no node is running")?.raft.catalog();
        let keyspace = one_of(&mut self.rng, &Vec::from_iter(&catalog.keyspaces()[1..]));
        let first = one_of(&mut self.rng, &[1, world.len() as u32]);
        for replicas in [first, keyspace.options.replication.into()] {
            let request = world.request_replication(&keyspace.name, replicas, None);
            join(request, self.burst()).await;
            self.burst().await;
            let is_resized = || {
                world.any_process().is_some_and(|process| {
                    let catalog = process.raft.catalog();
                    let mut ranges = catalog.keyspaces().iter().flat_map(|it| &it.ranges);
                    ranges.all(|it| it.replicas.len() == catalog.wanted_replicas(it.id))
                })
            };
            world.eventually("all ranges are resized", RESIZE_TIMEOUT, is_resized).await?;
        }
        Ok(())
    }

    /// Makes a node late. It is still reachable, so the cluster counts as healthy.
    async fn delay(&mut self, at: usize) {
        self.world.delay_inbound(at, Duration::from_millis(60));
        self.burst().await;
    }

    /// Loses messages, and partitions and crashes nodes while requests are in flight.
    async fn disrupt(&mut self) -> Result<(), String> {
        for _ in 0..2 {
            self.heal().await?;
            let lost_per_mille = one_of(&mut self.rng, &[0, 10, 50]);
            self.world.set_fault_rates(FaultRates { lost_per_mille, ..FaultRates::default() });
            let (world, sides) = (self.world.clone(), self.rng.next_u64());
            let victim = self.rng.below(2 * world.len() as u64) as usize;
            let delay = Duration::from_millis(self.rng.below(200));
            let faults = async {
                sleep(delay).await;
                if victim < world.len() {
                    world.cut_power(victim);
                }
                let links =
                    world.links_where(|from, to| ((sides >> from) ^ (sides >> to)) & 1 == 1);
                world.block_for(links, delay * 10).await;
            };
            join(self.burst(), faults).await;
        }
        Ok(())
    }
}
