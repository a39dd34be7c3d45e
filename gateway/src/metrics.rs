//! The gateway's metrics: requests by operation, level and status code, their latencies, and admission
//! gauges. Metric handles are cached, so counting a request costs two additions.

use std::sync::OnceLock;
use std::thread;
use std::time::Duration;

use metrics::{Counter, Histogram, counter, gauge, histogram};
use metrics_exporter_prometheus::{
    BuildError, Matcher, PrometheusBuilder, PrometheusHandle, PrometheusRecorder,
};
use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::memory::{Budget, BudgetUsage};
use tonic::Code;

use crate::request::admission::Admission;

/// The content type of the Prometheus text format.
pub const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Upper bounds of latency histograms, seconds.
const LATENCY_BUCKETS_SECONDS: &[f64] = &[
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5,
    1.0, 2.5, 5.0,
];

/// Interval at which pending histogram samples are folded into their buckets.
const DRAIN_INTERVAL: Duration = Duration::from_secs(1);

const OPERATIONS: [&str; 28] = [
    "get",
    "put",
    "delete",
    "scan",
    "batch",
    "compare_and_set",
    "txn",
    "history",
    "outcome",
    "update",
    "await_converged",
    "lease_grant",
    "lease_keep_alive",
    "lease_revoke",
    "lease_show",
    "etcd_range",
    "etcd_page",
    "etcd_put",
    "etcd_delete_range",
    "etcd_txn",
    "etcd_compact",
    "etcd_lease_grant",
    "etcd_lease_revoke",
    "etcd_lease_keep_alive",
    "etcd_lease_show",
    "query",
    "aggregate",
    "touch",
];
const LEVELS: [&str; 6] = ["none", "linearizable", "bounded", "session", "stale", "eventual"];

/// Labels for the index of a ladder's rung. The last one covers all further rungs.
const RUNGS: [&str; 5] = ["0", "1", "2", "3", "more"];

/// Keyspaces with IDs below this get their own label in conflict metrics. The others share one.
const KEYSPACE_LABELS_MAX: u32 = 256;

/// Counts a read that found siblings.
pub(crate) fn record_conflict_seen(keyspace: &KeyspaceView) {
    counter!("quorate_conflicts_seen_total", "keyspace" => keyspace_label(keyspace)).increment(1);
}

/// Counts a write whose response reported values concurrent with its own.
pub(crate) fn record_conflict_created(keyspace: &KeyspaceView) {
    counter!("quorate_conflicts_made_total", "keyspace" => keyspace_label(keyspace)).increment(1);
}

fn keyspace_label(keyspace: &KeyspaceView) -> String {
    if keyspace.id.0 < KEYSPACE_LABELS_MAX { keyspace.name.clone() } else { "others".to_owned() }
}

/// Builds a Prometheus recorder, with buckets for every metric whose name ends in `_seconds`.
///
/// # Errors
///
/// None in practice: [`BuildError`] if the list of buckets is empty.
pub fn recorder() -> Result<PrometheusRecorder, BuildError> {
    let buckets = Matcher::Suffix("_seconds".to_owned());
    let builder = PrometheusBuilder::new();
    let builder = builder.set_buckets_for_metric(buckets, LATENCY_BUCKETS_SECONDS)?;
    Ok(builder.build_recorder())
}

/// Installs a [`recorder`] globally. Call it once per process, before creating the first gateway.
///
/// # Errors
///
/// [`BuildError`] if the process has a recorder already, or cannot start a thread.
pub fn install_recorder() -> Result<PrometheusHandle, BuildError> {
    let recorder = recorder()?;
    let handle = recorder.handle();
    metrics::set_global_recorder(recorder)?;
    // `increase()` misses the first increment of a series that does not start at 0.
    counter!("quorate_audit_lost_total").increment(0);
    counter!("quorate_gateway_queue_refused_total").increment(0);
    let thread_handle = handle.clone();
    thread::Builder::new()
        .name("metrics".to_owned())
        .spawn(move || drain_histograms(&thread_handle))
        .map_err(|error| BuildError::FailedToCreateRuntime(error.to_string()))?;
    Ok(handle)
}

/// Histograms keep every sample until it is folded into a bucket. A scrape does that, and so does this loop,
/// for nodes that are never scraped. Like the recorder, it lasts until the process exits.
fn drain_histograms(handle: &PrometheusHandle) {
    loop {
        thread::sleep(DRAIN_INTERVAL);
        handle.run_upkeep();
    }
}

/// The metric label of a consistency level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LevelLabel(usize);

impl LevelLabel {
    /// The read sees every write that was acknowledged before it.
    pub const LINEARIZABLE: LevelLabel = LevelLabel(1);
    /// The read sees the state of one replica.
    pub const STALE: LevelLabel = LevelLabel(4);
}

/// The metric label of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OperationLabel(usize);

impl OperationLabel {
    /// etcd's `Range`.
    pub const ETCD_RANGE: OperationLabel = OperationLabel(15);
    /// One page of a streamed etcd range read.
    pub const ETCD_PAGE: OperationLabel = OperationLabel(16);
    /// etcd's `Put`.
    pub const ETCD_PUT: OperationLabel = OperationLabel(17);
    /// etcd's `DeleteRange`.
    pub const ETCD_DELETE_RANGE: OperationLabel = OperationLabel(18);
    /// etcd's `Txn`.
    pub const ETCD_TXN: OperationLabel = OperationLabel(19);
    /// etcd's `Compact`.
    pub const ETCD_COMPACT: OperationLabel = OperationLabel(20);
    /// etcd's `LeaseGrant`.
    pub const ETCD_LEASE_GRANT: OperationLabel = OperationLabel(21);
    /// etcd's `LeaseRevoke`.
    pub const ETCD_LEASE_REVOKE: OperationLabel = OperationLabel(22);
    /// etcd's `LeaseKeepAlive`.
    pub const ETCD_LEASE_KEEP_ALIVE: OperationLabel = OperationLabel(23);
    /// An etcd request that inspects leases.
    pub const ETCD_LEASE_SHOW: OperationLabel = OperationLabel(24);

    /// The value of the `op` label.
    pub fn name(self) -> &'static str {
        OPERATIONS[self.0]
    }

    /// Returns the label for a request.
    pub fn for_request(request: &Request) -> OperationLabel {
        OperationLabel(match request {
            Request::Get(_) => 0,
            Request::Put(_) => 1,
            Request::Delete(_) => 2,
            Request::Scan(_) => 3,
            Request::Batch(_) => 4,
            Request::CompareAndSet(_) => 5,
            Request::Txn(_) => 6,
            Request::History(_) => 7,
            Request::Outcome(_) => 8,
            Request::Update(_) => 9,
            Request::AwaitConverged(_) => 10,
            Request::LeaseGrant(_) => 11,
            Request::LeaseKeepAlive(_) => 12,
            Request::LeaseRevoke(_) => 13,
            Request::LeaseShow(_) => 14,
            Request::Query(_) => 25,
            Request::Aggregate(_) => 26,
            Request::Touch(_) => 27,
        })
    }
}

struct Meter {
    served: Counter,
    seconds: Histogram,
    rungs: [OnceLock<Counter>; RUNGS.len()],
}

impl Meter {
    fn count(&self, latency: Duration) {
        self.served.increment(1);
        self.seconds.record(latency.as_secs_f64());
    }
}

/// The cached metric handles of one gateway.
pub struct Meters {
    by_operation: [[OnceLock<Meter>; LEVELS.len()]; OPERATIONS.len()],
    forwarded: OnceLock<Counter>,
}

impl Default for Meters {
    fn default() -> Self {
        Self::new()
    }
}

impl Meters {
    /// Handles are looked up on first use, because the recorder may be installed later.
    pub fn new() -> Meters {
        Meters { by_operation: Default::default(), forwarded: OnceLock::new() }
    }

    /// Counts a request that was served.
    pub fn record_served(&self, operation: OperationLabel, response: &Response, latency: Duration) {
        let level = level_of(response);
        let meter = self.meter(operation, level);
        let rung = response.receipt().map_or(0, |receipt| receipt.rung);
        let rung = usize::try_from(rung).map_or(RUNGS.len() - 1, |at| at.min(RUNGS.len() - 1));
        let rung_counter = meter.rungs[rung].get_or_init(|| {
            let (op, level) = (OPERATIONS[operation.0], LEVELS[level]);
            counter!("quorate_gateway_rungs_total", "op" => op, "level" => level, "rung" => RUNGS[rung])
        });
        rung_counter.increment(1);
        meter.count(latency);
    }

    /// Counts a request that was served at a fixed level, without a ladder.
    pub fn record_fixed_level(
        &self,
        operation: OperationLabel,
        level: LevelLabel,
        latency: Duration,
    ) {
        self.meter(operation, level.0).count(latency);
    }

    fn meter(&self, operation: OperationLabel, level: usize) -> &Meter {
        self.by_operation[operation.0][level].get_or_init(|| {
            let (op, level) = (OPERATIONS[operation.0], LEVELS[level]);
            Meter {
                served: counter!("quorate_gateway_requests_total", "op" => op, "level" => level, "code" => "OK"),
                seconds: histogram!("quorate_gateway_request_seconds", "op" => op, "level" => level),
                rungs: Default::default(),
            }
        })
    }

    /// Counts a request that another gateway forwarded to this node.
    pub fn forwarded(&self) {
        let counter = self.forwarded.get_or_init(|| counter!("quorate_gateway_forwarded_total"));
        counter.increment(1);
    }

    /// Counts a request that was refused or failed.
    pub fn record_failure(&self, operation: OperationLabel, code: Code) {
        let op = OPERATIONS[operation.0];
        let code = code_name(code);
        counter!("quorate_gateway_requests_total", "op" => op, "level" => "none", "code" => code)
            .increment(1);
    }
}

/// Updates the gauges of a memory budget. `port` is the port that has it, or empty.
pub fn observe_memory(usage: BudgetUsage, port: &'static str) {
    let labels = [("budget", usage.budget.name()), ("port", port)];
    let labels = Vec::from_iter(labels.into_iter().filter(|(_, value)| !value.is_empty()));
    gauge!("quorate_memory_used_bytes", &labels).set(usage.used_bytes as f64);
    gauge!("quorate_memory_budget_bytes", &labels).set(usage.max_bytes as f64);
}

/// Updates the admission gauges for a scrape.
pub fn observe_admission(admission: &Admission) {
    let set = |name: &'static str, value: usize| gauge!(name).set(value as f64);
    set("quorate_gateway_requests_in_flight", admission.requests());
    set("quorate_gateway_queue_requests", admission.gate().waiting());
    set("quorate_gateway_request_bytes", admission.request_bytes());
    set("quorate_gateway_answer_bytes", admission.response_bytes());
    let (requests, responses) = (Budget::Requests.name(), Budget::Responses.name());
    gauge!("quorate_memory_used_bytes", "budget" => requests).set(admission.request_bytes() as f64);
    gauge!("quorate_memory_used_bytes", "budget" => responses)
        .set(admission.response_bytes() as f64);
}

/// The index of a response's level in [`LEVELS`], which equals its protobuf number.
fn level_of(response: &Response) -> usize {
    let rung: Option<&v1::Rung> = response.receipt().and_then(|receipt| receipt.level.as_ref());
    rung.and_then(|rung| usize::try_from(rung.level).ok())
        .filter(|at| *at < LEVELS.len())
        .unwrap_or(0)
}

/// The canonical gRPC name of a status code.
pub(crate) fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// Forty million samples in all, each of which would take about 20 bytes while it is retained.
    const ROUNDS: usize = 400;
    const SAMPLES: usize = 100_000;
    // Well below the memory that retaining them would take.
    const GROWTH_MAX_KIB: u64 = 160 << 10;

    /// The anonymous resident memory of this process, in KiB.
    fn memory() -> u64 {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
        let number = line.and_then(|line| line.split_whitespace().next());
        number.unwrap().parse().unwrap()
    }

    /// Set in the child process that measures its memory, so that no other test affects the result.
    const CHILD_ENV: &str = "QUORATE_MEASURES_MEMORY";

    #[test]
    #[ignore = "slow"]
    fn samples_that_nobody_reads_take_no_memory() {
        if std::env::var_os(CHILD_ENV).is_none() {
            let name = "metrics::tests::samples_that_nobody_reads_take_no_memory";
            let mut child = std::process::Command::new(std::env::current_exe().unwrap());
            let output = child.args(["--ignored", "--exact", name]).env(CHILD_ENV, "1").output();
            let output = String::from_utf8(output.unwrap().stdout).unwrap();
            assert!(output.contains("ok. 1 passed"), "{output}");
            return;
        }
        let handle = install_recorder().unwrap();
        let histogram = histogram!("quorate_unread_seconds");
        let before = memory();
        for _ in 0..ROUNDS {
            for _ in 0..SAMPLES {
                histogram.record(0.001);
            }
            // Slow enough for the maintenance thread, which only runs periodically.
            thread::sleep(DRAIN_INTERVAL / 50);
        }
        let grown = memory().saturating_sub(before);
        assert!(grown < GROWTH_MAX_KIB, "{grown} KiB");
        // The `metrics` crate can lose samples of a thread that is preempted during a drain, so the count
        // need not be exact.
        let page = handle.render();
        let mut lines = page.lines();
        let count = lines.find_map(|line| line.strip_prefix("quorate_unread_seconds_count "));
        let count: usize = count.unwrap().parse().unwrap();
        let recorded = ROUNDS * SAMPLES;
        assert!((recorded / 2..=recorded).contains(&count), "{count}");
    }
}
