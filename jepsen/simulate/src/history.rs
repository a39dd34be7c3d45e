//! Records a run's operation history in memory and checks it against consistency models.

use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_jepsen::history::operations;
use quorate_jepsen::{Budget, Model, Options, Verdict, check};
use quorate_workloads::{CallOutcome, Event};
use serde_json::Value as Json;

use crate::trace::{CallLine, Trace};
use crate::violation::Violation;
use crate::workload::Workload;
use crate::world::World;

/// Memory limit of one check.
const MEMORY_MAX_BYTES: usize = 1 << 30;
/// Histories are short, so a check's steps are not counted. A check gives up after polling its deadline this
/// many times, which it does every few thousand steps.
const DEADLINE_POLLS_MAX: u64 = 20_000;

/// The history of one workload. Clones share the same history.
#[derive(Clone)]
pub(crate) struct Recorder {
    workload: Workload,
    trace: Trace,
    events: Arc<Mutex<Events>>,
}

#[derive(Default)]
struct Events {
    lines: String,
    count: u64,
    ok: u64,
}

impl Recorder {
    pub(crate) fn new(workload: Workload, trace: Trace) -> Recorder {
        Recorder { workload, trace, events: Arc::default() }
    }

    pub(crate) fn workload(&self) -> Workload {
        self.workload
    }

    /// Number of calls that took effect.
    pub(crate) fn ok(&self) -> u64 {
        self.events.lock().ok
    }

    pub(crate) fn begin(&self, call: &Event<'_>) {
        self.event(call, "invoke");
    }

    pub(crate) fn end(&self, call: &Event<'_>, outcome: CallOutcome) {
        self.event(call, outcome.event_type());
        self.events.lock().ok += u64::from(outcome == CallOutcome::Ok);
    }

    fn event(&self, call: &Event<'_>, kind: &str) {
        let Event { f, key, value, .. } = call;
        let client = call.process as u64;
        let workload = self.workload.name();
        let key_suffix = key.map_or(String::new(), |key| format!(" {key}"));
        let mut events = self.events.lock();
        let text = format!("client {client} {kind} {workload} {f}{key_suffix} {value}");
        self.trace.call(&text, || CallLine {
            is_invocation: kind == "invoke",
            client,
            key: match key {
                Some(key) => format!("{}/key-{key}", self.workload.keyspace()),
                None => self.workload.keyspace().to_owned(),
            },
            number: events.count + 1,
            text: describe_call(call, kind),
        });
        let event = call.to_json(events.count, kind);
        events.count += 1;
        events.lines.push_str(&event.to_string());
        events.lines.push('\n');
    }

    /// Checks the history against the workload's model and returns the violations. If the checker cannot
    /// decide, the run is inconclusive.
    pub(crate) fn check_history(
        &self,
        world: &World,
        (model, options): (Model, Options),
    ) -> Vec<Violation> {
        let lines = self.events.lock().lines.clone();
        // With fewer clients than workloads, some workloads have no client.
        if lines.is_empty() {
            return Vec::new();
        }
        let polls = std::cell::Cell::new(0_u64);
        let expired = || {
            polls.set(polls.get() + 1);
            polls.get() > DEADLINE_POLLS_MAX
        };
        let mut budget = Budget::new(&expired, MEMORY_MAX_BYTES);
        let operations = operations(Cursor::new(lines), Path::new("history.jsonl"));
        let name = self.workload.name();
        match check(operations, model, &options, &mut budget) {
            Err(error) => {
                vec![Violation::safety(format!("{name}: failed to check the history: {error}"))]
            }
            Ok(report) if report.verdict == Verdict::Invalid => {
                let findings = report.findings.iter();
                let violations = findings.map(|finding| {
                    let key = finding.key.as_deref();
                    let (anomaly, summary) = (&finding.anomaly, &finding.summary);
                    Violation {
                        text: format!("{name}: {anomaly} {}: {summary}", key.unwrap_or("")),
                        key: key.map(|key| format!("{}/key-{key}", self.workload.keyspace())),
                        steps: finding.steps.clone(),
                        ..Violation::default()
                    }
                });
                violations.collect()
            }
            Ok(report) => {
                if report.verdict == Verdict::Unknown {
                    let reason = report.unknown.unwrap_or_default();
                    world.report_inconclusive(format!("{name}: {reason}"));
                }
                Vec::new()
            }
        }
    }
}

/// Describes a call's invocation or completion for the trace.
fn describe_call(call: &Event<'_>, kind: &str) -> String {
    let Event { f, key, value, .. } = call;
    let key = key.map_or(String::new(), |key| format!(" key-{key}"));
    let written = match value {
        Json::Object(fields) => {
            let value = fields.get("value").map_or(String::new(), |value| format!(" = {value}"));
            let seen = fields.get("context").and_then(Json::as_array);
            let seen = seen.filter(|seen| !seen.is_empty());
            let seen = seen.map(|seen| format!(", context {}", Json::from(seen.clone())));
            format!("{value}{}", seen.unwrap_or_default())
        }
        Json::Null => String::new(),
        other => format!(" = {other}"),
    };
    match kind {
        "invoke" => format!("{f}{key}{written}"),
        "ok" if f.ends_with("read") => format!("{}{written}", key.trim_start()),
        "ok" => format!("{f}{key}{written} succeeded"),
        "fail" => format!("{f}{key}{written} failed"),
        _ => format!("{f}{key}{written} has an unknown outcome"),
    }
}
