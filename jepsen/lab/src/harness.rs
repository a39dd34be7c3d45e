//! Connects the workloads' callers to the lab's cluster and history.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::{Client, ClientOptions};
use quorate_workloads::{CallOutcome, Event, Harness};

use crate::certificates;
use crate::receipts::ReceiptChecker;
use crate::record::Recorder;
use crate::workload::KEYSPACE;

/// The timeout of a call. After it, the outcome is unknown.
const CALL_TIMEOUT: Duration = Duration::from_millis(1500);
/// The timeout of one attempt, after which the call is retried if retries are enabled.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

/// The connection settings and the history of callers.
#[derive(Clone)]
pub(crate) struct LabHarness {
    /// One endpoint per node.
    pub(crate) endpoints: Vec<String>,
    /// The ID of the node at each endpoint.
    pub(crate) nodes: Vec<usize>,
    pub(crate) receipts: Arc<ReceiptChecker>,
    pub(crate) recorder: Arc<Recorder>,
    /// Whether to retry failed attempts when that is safe.
    pub(crate) retries: bool,
    /// The certificate directory, if connections use TLS.
    pub(crate) certs_dir: Option<PathBuf>,
}

impl Harness for LabHarness {
    fn nodes(&self) -> Vec<usize> {
        self.nodes.clone()
    }

    fn connect(&self, nodes: &[usize]) -> Client {
        let index = |node| self.nodes.iter().position(|it| it == node);
        let indexes = nodes.iter().filter_map(index);
        let options = ClientOptions {
            endpoints: indexes.map(|at| self.endpoints[at].clone()).collect(),
            keyspace: KEYSPACE.to_owned(),
            timeout: if self.retries { CALL_TIMEOUT } else { ATTEMPT_TIMEOUT },
            attempt_timeout: ATTEMPT_TIMEOUT,
            retries: self.retries,
            ..ClientOptions::default()
        };
        certificates::connect(options, self.certs_dir.as_deref())
            .expect("these options already worked for the run's first client")
            .with_observer(self.receipts.clone())
    }

    fn retries(&self) -> bool {
        self.retries
    }

    fn has_faults(&self) -> bool {
        self.recorder.has_faults()
    }

    fn begin(&self, event: &Event<'_>) {
        self.recorder.invoke(event);
    }

    fn end(&self, event: &Event<'_>, outcome: CallOutcome, problem: Option<&str>) {
        self.recorder.end(event, outcome, problem);
    }

    fn report_violation(&self, violation: String) {
        self.recorder.report_violation(violation);
    }
}
