//! The clients of a run. Most workloads are in `quorate-workloads`, and use the client library. Those in this
//! directory exist only in the simulator, and send their requests to the gateways directly.

mod conflicts;
mod default_ttl;
mod etcd;
mod harness;
mod kinds;
mod observer;
mod outcomes;
mod prefixes;
mod sequential;
mod size_limits;
mod tentative;
mod tokens;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use quorate_client::SESSION_BEGIN;
use quorate_cluster::environment::Clock;
use quorate_proto::v1::{
    Copies, KeyValue, RequestId, pipeline_request::Request, pipeline_response::Response,
};
use quorate_storage::disk::sim::SeededRng;
use quorate_workloads::{Caller, Keys, Random, register};

use self::conflicts::ExpectedMaps;
use self::harness::SimulatedHarness;
pub use self::kinds::Workload;
use crate::client_faults::ClockError;
use crate::history::{Recorder, Violation};
use crate::request::{Failure, Level};
use crate::run::FINAL_CLIENTS;
use crate::situations::Situation;
use crate::world::SharedWorld;

/// Timeout of a final read.
pub(crate) const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The range of the timeouts of other requests.
const TIMEOUTS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(1_600));
/// Average number of calls on a key before clients move on to new keys.
const CALLS_PER_KEY: u64 = 50;
/// The percentage of a client's turns that it spends on a read for the receipt checks.
const OBSERVE_PERCENT: u64 = 15;

/// Maps consecutive numbers to distinct keys that are spread over all ranges.
fn scattered(number: i64) -> i64 {
    (number * 37).rem_euclid(89) * 1_000_000 + 10_000_000 + number.abs()
}

/// The state that all clients of one workload share.
struct Shared {
    world: SharedWorld,
    recorder: Recorder,
    keys: Keys,
    /// `None` for a workload that exists only in the simulator.
    workload: Option<Arc<dyn quorate_workloads::Workload>>,
    maps: ExpectedMaps,
    /// The highest revision that a put of the `etcd` workload has returned.
    etcd_revision: AtomicI64,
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
            timeouts,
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
    /// The client library, once a workload of this directory has used it.
    library: Option<quorate_client::Client>,
    world: SharedWorld,
    shared: Arc<Shared>,
    rng: SeededRng,
    /// Sequence number of the last write.
    sequence: u64,
    /// The client's session token.
    token: Bytes,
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
            maps: ExpectedMaps::default(),
            etcd_revision: AtomicI64::new(0),
            stop: AtomicBool::new(false),
        });
        let harness = shared.final_caller(0).harness;
        if let Some(workload) = &shared.workload
            && let Err(error) = workload.prepare(&harness.connect(&harness.nodes())).await
        {
            harness.report_violation(format!("failed to prepare the workload: {error}"));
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
                library: None,
                world: world.clone(),
                shared: shared.clone(),
                rng,
                sequence: 0,
                token: SESSION_BEGIN,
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
        match (shared.recorder.workload(), &shared.workload) {
            (Workload::Maps, _) => shared.maps.finish(world).await,
            (Workload::Quota, _) => _ = size_limits::finish_quota(world).await,
            (Workload::Cache, _) => {
                _ = size_limits::finish_cache(world, shared.keys.newest()).await
            }
            (_, Some(workload)) => {
                let mut callers =
                    Vec::from_iter(world.healthy_nodes().map(|at| shared.final_caller(at)));
                join_all(callers.iter_mut().map(|caller| workload.finish(caller))).await;
            }
            (_, None) => {}
        }
    }

    /// Number of calls that took effect.
    pub(crate) fn ok(&self) -> u64 {
        self.shared.recorder.ok()
    }

    /// Returns the violations in the workload's history.
    pub(crate) fn check_history(&self) -> Vec<Violation> {
        let Shared { world, recorder, workload, .. } = &*self.shared;
        // Of the other workloads only `Etcd` records a history. The rest check their responses, or the ledger does.
        let model = workload.as_ref().map_or_else(register::model, |it| it.model());
        recorder.check_history(world, model)
    }
}

impl Client {
    async fn run(mut self) {
        while !self.shared.stop.load(Ordering::Relaxed) {
            let pause = self.rng.below(self.world.plan.settings.pause_max.as_micros() as u64);
            tokio::time::sleep(Duration::from_micros(pause)).await;
            if self.rng.percent(OBSERVE_PERCENT) {
                self.observe().await;
                continue;
            }
            match self.shared.recorder.workload() {
                Workload::Tokens => self.use_session().await,
                Workload::Await if self.rng.percent(15) => _ = self.watch_tentative().await,
                Workload::Await => _ = self.await_write().await,
                Workload::Outcomes if self.rng.percent(75) => self.add_and_resolve().await,
                Workload::Prefixes => _ = self.delete_prefix().await,
                Workload::Maps => self.update_map().await,
                Workload::LastWriteWins => self.put_latest().await,
                Workload::Counters => _ = self.count_until_expiry().await,
                Workload::Leases => _ = self.hold_leased_key().await,
                Workload::Quota => _ = self.use_quota().await,
                Workload::Cache => self.fill_cache().await,
                Workload::LargeValues => self.put_large().await,
                Workload::Etcd => self.etcd_register().await,
                Workload::Sequential => self.write_during_scan().await,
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

    fn any_write_level(&mut self) -> Level {
        if self.rng.percent(35) { Level::Linearizable } else { self.eventual() }
    }

    /// Sends a request to a random node. A put, delete or update gets a request ID.
    fn send(
        &mut self,
        request: Request,
    ) -> impl Future<Output = Result<Response, Failure>> + use<> {
        let at = self.node();
        self.send_to(at, request)
    }

    /// Like `send`, to the node with index `at`.
    fn send_to(
        &mut self,
        at: usize,
        mut request: Request,
    ) -> impl Future<Output = Result<Response, Failure>> + use<> {
        let timeout = self.random_timeout();
        match &mut request {
            Request::Put(it) => it.request_id = Some(self.next_request_id(at)),
            Request::Delete(it) => it.request_id = Some(self.next_request_id(at)),
            Request::Update(it) => it.request_id = Some(self.next_request_id(at)),
            _ => {}
        }
        let world = self.world.clone();
        async move { world.serve(at, timeout, request).await }
    }

    /// Scans a prefix at a random node. `None` if that fails.
    async fn scan(&mut self, prefix: &str) -> Option<Vec<KeyValue>> {
        let (at, timeout) = (self.node(), self.random_timeout());
        self.world.scan(at, self.shared.recorder.workload(), prefix, timeout).await.ok()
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
const FIRST_CLIENT: u64 = 1 << 56;

/// Added to a client's number after a call with an unknown outcome.
const CLIENT_NUMBER_STRIDE: usize = 1_000;
