//! Runs the workload of `quorate-levels` on the lab's cluster.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

use async_trait::async_trait;
use quorate_client::{Client, ClientError};
use quorate_jepsen::levels::{Call, Health, Period};
use quorate_jepsen::{Model, Options};
use quorate_levels::{Harness, Keyspace, Worker};
use quorate_workloads::{CallOutcome, Caller, Event, Workload};
use serde_json::json;

/// The share of the first caller's steps that split, merge or move a range.
const RANGE_CHANGE_PERCENT: usize = 15;
/// Ranges change only in the first quarter of each such cycle. Some are then idle for longer than the history.
const CYCLE_SECONDS: u64 = 40;

/// The `levels` workload.
pub(super) struct Levels {
    workload: Arc<quorate_levels::Workload>,
    /// The time of the first step.
    started: OnceLock<Instant>,
    /// The workers between their steps, by the number of their caller.
    workers: Mutex<BTreeMap<usize, Worker>>,
}

impl Levels {
    pub(super) fn new() -> Self {
        Self {
            workload: Arc::new(quorate_levels::Workload::new(&Keyspace::OPTIONAL)),
            started: OnceLock::new(),
            workers: Mutex::default(),
        }
    }

    fn worker(&self, caller: &mut Caller, has_converged: bool) -> Worker {
        let harness = LevelsHarness { lab: caller.harness.clone(), has_converged };
        Worker::new(self.workload.clone(), Arc::new(harness), caller.random.next())
    }
}

#[async_trait]
impl Workload for Levels {
    async fn prepare(&self, client: &Client) -> Result<(), ClientError> {
        self.workload.prepare(client).await
    }

    async fn step(&self, caller: &mut Caller) {
        let idle = self.workers.lock().expect("lock is not poisoned").remove(&caller.number);
        let mut worker = idle.unwrap_or_else(|| self.worker(caller, false));
        let elapsed = self.started.get_or_init(Instant::now).elapsed();
        let changes_ranges = elapsed.as_secs() % CYCLE_SECONDS < CYCLE_SECONDS / 4;
        if caller.number == 0 && changes_ranges && caller.random.percent(RANGE_CHANGE_PERCENT) {
            worker.change_ranges().await;
        } else {
            worker.step().await;
        }
        self.workers.lock().expect("lock is not poisoned").insert(caller.number, worker);
    }

    async fn finish(&self, caller: &mut Caller) {
        self.worker(caller, true).final_reads().await;
    }

    fn model(&self) -> (Model, Options) {
        (Model::Levels, Options::default())
    }
}

struct LevelsHarness {
    lab: Arc<dyn quorate_workloads::Harness>,
    has_converged: bool,
}

/// Each call is a process of its own, because the checker orders calls by time and session.
fn event(call: &Call) -> Event<'_> {
    let is_read = ["get", "typed-get", "scan", "query"].contains(&call.operation.as_str());
    Event {
        process: call.start_ns as i64,
        node: call.pinned_to.map(|node| node as usize),
        f: if is_read { "read" } else { &call.operation },
        key: None,
        value: json!(call),
    }
}

impl Harness for LevelsHarness {
    fn nodes(&self) -> Vec<u64> {
        self.lab.nodes().iter().map(|node| *node as u64).collect()
    }

    fn connect(&self, nodes: &[u64]) -> Client {
        let nodes = Vec::from_iter(nodes.iter().map(|node| *node as usize));
        self.lab.connect(&nodes)
    }

    fn period(&self) -> Period {
        let health = if self.has_converged {
            Health::Converged
        } else if self.lab.has_faults() {
            // The pauses between faults are too short for a full recovery.
            Health::Faulty
        } else {
            Health::Healthy
        };
        Period { number: 0, health }
    }

    fn begin(&self, call: &Call) {
        self.lab.begin(&event(call));
    }

    fn end(&self, mut call: Call) {
        // A busy machine can make a node late, which is a fault that the lab has not injected.
        if !call.fallback.is_empty()
            || call.failure.is_some()
            || call.retried && call.lost_ns.is_none()
        {
            call.period = Period::default();
        }
        let outcome = match &call.failure {
            None => CallOutcome::Ok,
            Some(failure) if failure.may_apply => CallOutcome::Unknown,
            Some(_) => CallOutcome::Failed,
        };
        let reason = call.failure.as_ref().and_then(|it| it.message.split(':').next());
        self.lab.end(&event(&call), outcome, reason);
    }
}
