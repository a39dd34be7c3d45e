//! Runs the workload of `quorate-levels` on the lab's cluster.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use quorate_client::{Client, ClientError};
use quorate_jepsen::levels::{Call, Health, Period};
use quorate_jepsen::{Model, Options};
use quorate_levels::{Harness, Keyspace, Worker};
use serde_json::{Value as Json, json};

use super::Workload;
use crate::caller::{Caller, ConnectionOptions};
use crate::record::{CallOutcome, Event, Recorder};

/// The share of the first caller's steps that split, merge or move a range.
const RANGE_CHANGE_PERCENT: usize = 15;
/// Ranges change only in the first quarter of each such cycle. Some are then idle for longer than the history.
const CYCLE_SECONDS: u64 = 40;

/// The `levels` workload.
pub(super) struct Levels {
    workload: Arc<quorate_levels::Workload>,
    /// The workers between their steps, by the number of their caller.
    workers: Mutex<BTreeMap<usize, Worker>>,
}

impl Levels {
    pub(super) fn new() -> Self {
        Self {
            workload: Arc::new(quorate_levels::Workload::new(&Keyspace::OPTIONAL)),
            workers: Mutex::default(),
        }
    }

    fn worker(&self, caller: &mut Caller, has_converged: bool) -> Worker {
        let harness = LabHarness {
            connection: caller.connection.clone(),
            recorder: caller.recorder.clone(),
            has_converged,
        };
        Worker::new(
            self.workload.clone(),
            Arc::new(harness),
            caller.random.next(),
        )
    }
}

#[async_trait]
impl Workload for Levels {
    async fn prepare(&self, client: &Client) -> Result<(), ClientError> {
        self.workload.prepare(client).await
    }

    async fn step(&self, caller: &mut Caller) {
        let idle = self
            .workers
            .lock()
            .expect("lock is not poisoned")
            .remove(&caller.number);
        let mut worker = idle.unwrap_or_else(|| self.worker(caller, false));
        let changes_ranges =
            caller.recorder.elapsed().as_secs() % CYCLE_SECONDS < CYCLE_SECONDS / 4;
        if caller.number == 0 && changes_ranges && caller.random.percent(RANGE_CHANGE_PERCENT) {
            worker.change_ranges().await;
        } else {
            worker.step().await;
        }
        self.workers
            .lock()
            .expect("lock is not poisoned")
            .insert(caller.number, worker);
    }

    async fn finish(&self, caller: &mut Caller) {
        self.worker(caller, true).final_reads().await;
    }

    fn model(&self) -> (Model, Options) {
        (Model::Levels, Options::default())
    }
}

struct LabHarness {
    connection: ConnectionOptions,
    recorder: Arc<Recorder>,
    has_converged: bool,
}

/// Each call is a process of its own, because the checker orders calls by time and session.
fn event<'a>(call: &'a Call, value: &'a Json) -> Event<'a> {
    let is_read = ["get", "typed-get", "scan", "query"].contains(&call.operation.as_str());
    Event {
        process: json!(call.start_ns),
        node: call.pinned_to.map(|node| node as usize),
        f: if is_read { "read" } else { &call.operation },
        key: None,
        value,
    }
}

impl Harness for LabHarness {
    fn nodes(&self) -> Vec<u64> {
        self.connection
            .nodes
            .iter()
            .map(|node| *node as u64)
            .collect()
    }

    fn connect(&self, nodes: &[u64]) -> Client {
        let all = self.nodes();
        let indexes = nodes
            .iter()
            .filter_map(|node| all.iter().position(|it| it == node));
        let client = self.connection.connect(
            indexes
                .map(|at| self.connection.endpoints[at].clone())
                .collect(),
        );
        client.expect("these options already worked for the run's first client")
    }

    fn period(&self) -> Period {
        let health = if self.has_converged {
            Health::Converged
        } else if self.recorder.has_faults() {
            // The pauses between faults are too short for a full recovery.
            Health::Faulty
        } else {
            Health::Healthy
        };
        Period { number: 0, health }
    }

    fn begin(&self, call: &Call) {
        self.recorder.invoke(&event(call, &json!(call)));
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
        let reason = call
            .failure
            .as_ref()
            .and_then(|it| it.message.split(':').next());
        self.recorder
            .end(&event(&call, &json!(call)), outcome, reason);
    }
}
