//! One sequential user of the cluster: its clients and sessions, and the recording of its calls.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_client::observer::{Exchange, Observer};
use quorate_client::{Client, ClientError, Code, Receipt, SESSION_BEGIN};
use quorate_jepsen::levels::{Call, Failure, Level, Period};
use quorate_types::rng::SeededRng;
use quorate_types::{Effect, Reason};
use tokio::time::Instant;

use crate::keys::Keyspace;
use crate::request::Request;
use crate::workload::{HISTORY, Workload};

/// The number of recent revisions from which a watch may start.
const REVISIONS_MAX: usize = 12;

/// A call of the client library that has not begun.
pub type PendingCall<'a> =
    Pin<Box<dyn Future<Output = Result<Option<Receipt>, ClientError>> + Send + 'a>>;

/// How often the writes of a worker are disturbed.
#[derive(Clone, Copy, Debug)]
pub struct ClientFaults {
    /// The percentage of writes whose first successful response is dropped.
    pub loss_percent: u64,
    /// The percentage of writes whose first attempt [`Harness::send`] is asked to hold.
    pub hold_percent: u64,
    /// The minimum and maximum time for which it is held.
    pub hold_times: (Duration, Duration),
}

impl Default for ClientFaults {
    fn default() -> Self {
        Self { loss_percent: 12, hold_percent: 0, hold_times: Default::default() }
    }
}

/// The environment of the workload: the simulator or the lab.
pub trait Harness: Send + Sync {
    /// The IDs of the nodes.
    fn nodes(&self) -> Vec<u64>;
    /// Creates a client with retries, whose endpoints are `nodes` in this order.
    fn connect(&self, nodes: &[u64]) -> Client;
    /// The current period of the cluster's health.
    fn period(&self) -> Period;
    /// The faults that the next writes should get.
    fn client_faults(&self) -> ClientFaults {
        ClientFaults::default()
    }
    /// Runs a call with the worker's clock, and holds the first attempt of a write for the given time.
    fn send<'a>(&self, call: PendingCall<'a>, _hold: Option<Duration>) -> PendingCall<'a> {
        call
    }
    /// Records that a call begins.
    fn begin(&self, call: &Call);
    /// Records a completed call.
    fn end(&self, call: Call);
}

/// Makes one call at a time.
pub struct Worker {
    pub(crate) workload: Arc<Workload>,
    pub(crate) harness: Arc<dyn Harness>,
    pub(crate) rng: SeededRng,
    /// The node that a client which can fail over tries first. `None` picks one for each call.
    pub(crate) home: Option<u64>,
    /// By their endpoints.
    clients: BTreeMap<Vec<u64>, Client>,
    /// The number and token of the session in each keyspace.
    sessions: BTreeMap<Keyspace, (u64, Bytes)>,
}

impl Worker {
    /// Creates a worker whose choices `seed` determines.
    pub fn new(workload: Arc<Workload>, harness: Arc<dyn Harness>, seed: u64) -> Self {
        let unrecorded = std::mem::take(&mut workload.state.lock().unrecorded);
        for call in unrecorded {
            harness.begin(&call);
            harness.end(call);
        }
        Self {
            workload,
            harness,
            rng: SeededRng::new(seed),
            home: None,
            clients: BTreeMap::new(),
            sessions: BTreeMap::new(),
        }
    }

    /// Discards the session tokens, so that the next requests begin new sessions.
    pub fn end_sessions(&mut self) {
        self.sessions.clear();
    }

    pub(crate) fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.rng.below(choices.len() as u64) as usize].clone()
    }

    pub(crate) fn client(&mut self, keyspace: Keyspace, pinned_to: Option<u64>) -> Client {
        let mut nodes = pinned_to.map_or_else(|| self.harness.nodes(), |node| vec![node]);
        let first = self.home.unwrap_or_else(|| self.pick(&nodes));
        nodes.sort_by_key(|node| node.wrapping_sub(first));
        let client =
            self.clients.entry(nodes).or_insert_with_key(|nodes| self.harness.connect(nodes));
        client.keyspace(keyspace.name()).expect("the keyspace's name is valid")
    }

    /// Sends and records a request. If it read a key, returns the context and the values.
    pub(crate) async fn call(&mut self, request: Request) -> Option<(Bytes, Vec<i64>)> {
        let (workload, keyspace) = (self.workload.clone(), request.keyspace);
        let attempts = Arc::new(Attempts {
            workload: workload.clone(),
            loss: request.loss,
            seen: Mutex::default(),
        });
        let client = self.client(keyspace, request.pinned_to).with_observer(attempts.clone());
        let begin = || (workload.unique().unsigned_abs(), SESSION_BEGIN);
        let session =
            request.in_session.then(|| self.sessions.entry(keyspace).or_insert_with(begin).clone());
        let (session, token) = session.unzip();
        let (started, period) = (Instant::now(), self.harness.period());
        let mut call = Call { session, start_ns: workload.now_ns(), ..request.invocation() };
        self.harness.begin(&call);
        let pending = Box::pin(request.send(&client, token.unwrap_or_default(), &mut call));
        let result = self.harness.send(pending, request.hold).await;
        call.end_ns = workload.now_ns();
        if self.harness.period() == period {
            call.period = period;
        }
        let (count, lost_ns) = *attempts.seen.lock();
        (call.retried, call.lost_ns) = (count > 1, lost_ns);
        call.failure = result
            .as_ref()
            .err()
            .map(|error| failure(error, &call, started.elapsed(), client.timeout()));
        self.remember_write(&request, &call, started);
        let values = call.reads.first().map(|read| read.values.clone());
        self.harness.end(call);
        let receipt = result.ok()??;
        if let Some(number) = session.filter(|_| !receipt.session_token.is_empty()) {
            self.sessions.insert(keyspace, (number, receipt.session_token));
        }
        Some((receipt.context, values?))
    }

    fn remember_write(&self, request: &Request, call: &Call, started: Instant) {
        if call.writes.is_empty() {
            return;
        }
        let mut state = self.workload.state.lock();
        state.written.extend(request.keys.iter().map(|key| (request.keyspace, key.clone())));
        if request.keyspace == Keyspace::Values
            && call.level == Some(Level::Linearizable)
            && call.revision > 0
        {
            state.revisions.push_front((started, call.revision));
            state.revisions.truncate(REVISIONS_MAX);
        }
    }
}

fn failure(error: &ClientError, call: &Call, elapsed: Duration, timeout: Duration) -> Failure {
    let reason = error.reason();
    let is_transient = match reason {
        // A watch starts up to half the history in the past.
        Some(Reason::RevisionCollected) => elapsed > HISTORY / 2,
        // The client corrects the time and resends the write, unless its time is up.
        Some(Reason::ClockSkew) => elapsed >= timeout,
        // A node that has restarted since the request was sent cannot rule out a duplicate.
        Some(Reason::BelowWindow) => {
            call.operation == "increment" || call.retried && call.ladder != "linearizable"
        }
        Some(
            Reason::NotCaughtUp
            | Reason::StalenessExceeded
            | Reason::IndexBuilding
            | Reason::Overloaded,
        ) => true,
        _ => matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Aborted),
    };
    Failure {
        message: format!("{}: {error}", reason.map_or("NO_RESPONSE", |it| it.as_str())),
        may_apply: error.effect() != Effect::None,
        is_transient,
        is_snapshot_expired: reason == Some(Reason::RevisionCollected) && call.revision > 0,
    }
}

/// Counts the attempts of one write, and drops a response.
struct Attempts {
    workload: Arc<Workload>,
    loss: Option<Duration>,
    /// The number of attempts, and when the response was dropped.
    seen: Mutex<(u32, Option<u64>)>,
}

impl std::fmt::Debug for Attempts {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Attempts")
    }
}

impl Observer for Attempts {
    fn observe(&self, _: &Exchange<'_>) {}

    fn on_attempt(&self, request: &quorate_client::Request) {
        self.seen.lock().0 += u32::from(request.is_write());
    }

    fn intercept(&self, request: &quorate_client::Request, succeeded: bool) -> Option<Duration> {
        let (_, lost_ns) = &mut *self.seen.lock();
        let delay = self.loss.filter(|_| request.is_write() && succeeded && lost_ns.is_none())?;
        *lost_ns = Some(self.workload.now_ns());
        Some(delay)
    }
}
