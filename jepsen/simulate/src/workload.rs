//! The clients of a run. They run the `model` workload, or one of `quorate-workloads` through the client library.
//! Those in this directory send their requests to the gateways directly.

mod etcd;
mod etcd_model;
mod harness;
mod kinds;
mod large_values;
mod observer;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use quorate_cluster::environment::Clock;
use quorate_proto::v1::{
    Copies, RequestId, pipeline_request::Request, pipeline_response::Response,
};
use quorate_storage::disk::sim::SeededRng;
use quorate_workloads::{Caller, Keys, Random, register};

use self::etcd_model::EtcdModel;
use self::harness::SimulatedHarness;
pub use self::kinds::Workload;
pub(crate) use self::observer::first_page_request;
use crate::client_faults::ClockError;
use crate::history::Recorder;
use crate::milestones::Milestone;
use crate::model::{Generator, Model};
use crate::request::{Failure, Level};
use crate::run::FINAL_CLIENTS;
use crate::situations::Situation;
use crate::violation::Violation;
use crate::world::SharedWorld;

/// Timeout of a final read.
pub(crate) const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The range of the timeouts of other requests.
pub(crate) const TIMEOUTS: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_millis(1_600));
/// Average number of calls on a key before clients move on to new keys.
const CALLS_PER_KEY: u64 = 50;
/// The percentage of a client's turns that it spends on a read for the receipt checks.
const OBSERVE_PERCENT: u64 = 15;

/// The state that all clients of one workload share.
struct Shared {
    world: SharedWorld,
    recorder: Recorder,
    keys: Keys,
    /// `None` for a workload that exists only in the simulator.
    workload: Option<Arc<dyn quorate_workloads::Workload>>,
    model: Option<Arc<Model>>,
    etcd_model: Option<Arc<EtcdModel>>,
    /// The highest revision that a put of the `etcd` workload has returned.
    etcd_revision: AtomicI64,
    /// The number of large values that the `large-values` workload has sent.
    large_values: AtomicU64,
    stop: AtomicBool,
}

impl Shared {
    fn caller(
        &self,
        number: usize,
        nodes: Vec<usize>,
        retries: bool,
        clock: Option<ClockError>,
        timeouts: (Duration, Duration),
    ) -> Caller {
        let mut random = Random::new(self.world.plan.execution_seed, number as u64);
        let harness = SimulatedHarness {
            world: self.world.clone(),
            recorder: self.recorder.clone(),
            nodes,
            retries,
            clock,
            timeouts: (self.world.scaled(timeouts.0), self.world.scaled(timeouts.1)),
            random: Arc::new(Random::new(random.next(), 0).into()),
        };
        let mut caller = Caller::new(number, CLIENT_NUMBER_STRIDE, Arc::new(harness), random);
        caller.home = None;
        caller
    }

    /// A caller that uses only one node of a healthy cluster.
    fn final_caller(&self, at: usize) -> Caller {
        let timeouts = (FINAL_READ_TIMEOUT, FINAL_READ_TIMEOUT);
        self.caller(FINAL_CLIENTS as usize + at, vec![at], true, None, timeouts)
    }
}

/// The clients of one workload.
pub(crate) struct Workers {
    shared: Arc<Shared>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

struct Client {
    caller: Caller,
    generator: Option<Generator>,
    world: SharedWorld,
    shared: Arc<Shared>,
    rng: SeededRng,
    /// Sequence number of the last write.
    sequence: u64,
}

impl Workers {
    /// Creates a workload and writes its initial data.
    pub(crate) async fn prepare(world: &SharedWorld, kind: Workload) -> Workers {
        let keys = Keys::new(world.plan.settings.keys as u64, CALLS_PER_KEY);
        let shared = Arc::new(Shared {
            world: world.clone(),
            recorder: Recorder::new(kind, world.trace.clone()),
            workload: kind.shared(&world.plan, keys.clone()),
            keys,
            model: Model::prepare(world, kind).await,
            etcd_model: (kind == Workload::Etcd).then(|| EtcdModel::new(world.clone())),
            etcd_revision: AtomicI64::new(0),
            large_values: AtomicU64::new(0),
            stop: AtomicBool::new(false),
        });
        let harness = shared.final_caller(0).harness;
        if let Some(workload) = &shared.workload
            && let Err(error) = workload.prepare(&harness.connect(&harness.nodes())).await
        {
            harness.report_stall(format!("failed to prepare the workload: {error}"));
        }
        let tasks = Vec::new();
        Workers { shared, tasks }
    }

    /// Starts the clients with these numbers.
    pub(crate) fn start(&mut self, numbers: Range<usize>) {
        let (shared, world) = (&self.shared, &self.shared.world);
        for number in numbers {
            let mut rng =
                SeededRng::new(world.plan.execution_seed.wrapping_mul(1_000) + number as u64);
            // Retries hide most failures, so only half the clients make them.
            let retries =
                shared.workload.as_ref().is_some_and(|it| it.retries()) && rng.percent(50);
            let settings = &world.plan.settings;
            let mut faults =
                SeededRng::new(world.plan.execution_seed ^ 0xc11e ^ (number as u64) << 32);
            let retries = retries
                || shared.recorder.workload().checks_eventual_retries(settings)
                    && faults.percent(75);
            let clock = ClockError::random(settings, &mut faults);
            world.reach_if(clock.ahead_ms != 0, Situation::WrongClientClock);
            let client = Client {
                caller: shared.caller(
                    number,
                    world.all().collect(),
                    retries,
                    Some(clock),
                    TIMEOUTS,
                ),
                generator: shared.model.clone().map(|model| Generator::new(model, number)),
                world: world.clone(),
                shared: shared.clone(),
                rng,
                sequence: 0,
            };
            self.tasks.push(tokio::spawn(clock.scope(None, client.run())));
        }
    }

    /// Makes the clients stop after their current turn.
    pub(crate) fn signal_stop(&self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }

    /// Waits until the clients have stopped.
    pub(crate) async fn join(&mut self) {
        for task in self.tasks.drain(..) {
            if let Err(error) = task.await {
                let problem = format!("a client task failed: {error}");
                self.shared.world.report_violation(problem);
            }
        }
    }

    /// Performs the final reads at every node, after the cluster is healed.
    pub(crate) async fn finish(&self) {
        let (shared, world) = (&self.shared, &*self.shared.world);
        if let Some(model) = &shared.model {
            model.finish().await;
        } else if let Some(model) = &shared.etcd_model {
            model.finish().await;
        } else if let Some(workload) = &shared.workload {
            let mut callers =
                Vec::from_iter(world.healthy_nodes().map(|at| shared.final_caller(at)));
            join_all(callers.iter_mut().map(|caller| workload.finish(caller))).await;
        }
    }

    /// Number of calls that took effect.
    pub(crate) fn ok(&self) -> u64 {
        self.shared.model.as_ref().map_or(self.shared.recorder.ok(), |model| model.ok())
    }

    /// Returns the violations in the workload's history.
    pub(crate) fn check_history(&self) -> Vec<Violation> {
        let Shared { world, recorder, workload, model, etcd_model, .. } = &*self.shared;
        if let Some(model) = model {
            return model.check();
        }
        // `Etcd` records a history of registers, and `LargeValues` none.
        let model = workload.as_ref().map_or_else(register::model, |it| it.model());
        let mut violations = recorder.check_history(world, model);
        violations.extend(etcd_model.as_ref().and_then(|it| it.check()));
        violations
    }
}

impl Client {
    async fn run(mut self) {
        while !self.shared.stop.load(Ordering::Relaxed) {
            let pause = self.rng.below(self.world.plan.settings.pause_max.as_micros() as u64);
            // The end of a range cuts the pause short, so that requests race with it.
            self.world
                .milestones
                .wait(Duration::from_micros(pause), |it| it == Milestone::End)
                .await;
            if let Some(generator) = &mut self.generator {
                generator.step().await;
                continue;
            }
            if let Some(model) = self.shared.etcd_model.as_ref().filter(|_| self.rng.percent(70)) {
                model.step(&mut self.rng).await;
                continue;
            }
            match self.shared.recorder.workload() {
                _ if self.rng.percent(OBSERVE_PERCENT) => self.observe().await,
                Workload::LargeValues => self.put_large().await,
                Workload::Etcd => self.etcd_register().await,
                _ => {
                    let workload = self.shared.workload.as_ref().expect("all others are shared");
                    workload.step(&mut self.caller).await;
                }
            }
        }
        if let Some(workload) = &self.shared.workload {
            workload.disconnect(&self.caller);
        }
    }

    fn eventual(&mut self) -> Level {
        let copies = match self.rng.below(5) {
            // A single copy could be on the disk that gets corrupted.
            0 | 1 if self.world.plan.corrupts_data() => Copies::Quorum,
            0 | 1 => Copies::One,
            2 | 3 => Copies::Quorum,
            _ => Copies::All,
        };
        let strict = self.rng.percent(40);
        Level::Eventual { copies, strict }
    }

    /// Sends a request to a random node. A put gets a request ID.
    fn send(
        &mut self,
        mut request: Request,
    ) -> impl Future<Output = Result<Response, Failure>> + use<> {
        let (at, timeout) = (self.node(), self.random_timeout());
        if let Request::Put(put) = &mut request {
            put.request_id = Some(self.next_request_id(at));
        }
        let world = self.world.clone();
        async move { world.serve(at, timeout, request).await }
    }

    /// Reports a violation. Its first word names the anomaly.
    fn report(&self, problem: String) {
        self.caller.harness.report_violation(problem);
    }

    fn keyspace(&self) -> &'static str {
        self.shared.recorder.workload().keyspace()
    }

    fn next_request_id(&mut self, at: usize) -> RequestId {
        self.sequence += 1;
        RequestId {
            client: FIRST_CLIENT + self.caller.number as u64,
            sequence: self.sequence,
            first_tried: self.world.clock(at).now().0,
            retry_age_us: None,
            clock: quorate_proto::v1::ClientClock::Unspecified.into(),
        }
    }

    /// A value that no client has written yet.
    fn value(&self) -> i64 {
        self.shared.keys.value()
    }

    /// A random key that is currently in use.
    fn key(&mut self) -> i64 {
        self.shared.keys.key(&mut self.caller.random)
    }

    fn random_timeout(&mut self) -> Duration {
        self.caller.random.between(TIMEOUTS.0, TIMEOUTS.1)
    }

    fn node(&mut self) -> usize {
        self.rng.below(self.world.len() as u64) as usize
    }
}

/// Base of the client IDs in request IDs, chosen not to collide with the gateways' IDs.
pub(crate) const FIRST_CLIENT: u64 = 1 << 56;

/// Added to a client's number after a call with an unknown outcome.
const CLIENT_NUMBER_STRIDE: usize = 1_000;
