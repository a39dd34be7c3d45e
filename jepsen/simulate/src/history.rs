//! Records a run's operation history in memory and checks it against consistency models.

use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_jepsen::history::operations;
use quorate_jepsen::{Budget, Verdict, check};
use serde_json::{Value as Json, json};

use crate::trace::{CallLine, Trace};
use crate::workload::Workload;
use crate::world::World;

/// Memory limit of one check.
const MEMORY_MAX_BYTES: usize = 1 << 30;
/// Histories are short, so a check's steps are not counted. A check gives up after polling its deadline this
/// many times, which it does every few thousand steps.
const DEADLINE_POLLS_MAX: u64 = 20_000;

/// How a call ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallOutcome {
    /// The call took effect.
    Ok,
    /// The call did not take effect and never will.
    Fail,
    /// The call may or may not have taken effect.
    Unknown,
}

/// A violation found in a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Violation {
    /// A description of the violation.
    pub text: String,
    /// The affected key, if any, prefixed with its keyspace: `mixed/key-3`.
    pub key: Option<String>,
    /// The calls that demonstrate the violation.
    pub steps: Vec<String>,
}

impl Violation {
    /// A violation that no history checker found. It concerns a key if its text starts with a keyspace and names
    /// one, as in `maps: lost element 7 in key-3`.
    pub(crate) fn other(text: String) -> Violation {
        let mut words = text.split([' ', '"', ':']);
        let key = words
            .next()
            .filter(|it| Workload::from_name(it).is_ok())
            .zip(words.find(|it| it.starts_with("key-")));
        Violation {
            key: key.map(|(keyspace, key)| format!("{keyspace}/{key}")),
            text,
            steps: Vec::new(),
        }
    }
}

/// An operation that a client invokes.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) client: u64,
    pub(crate) f: &'static str,
    /// The key, for a single-key call.
    pub(crate) key: Option<i64>,
    pub(crate) value: Json,
}

impl Call {
    /// A call that does not target a single key.
    pub(crate) fn keyless(client: u64, f: &'static str, value: Json) -> Call {
        Call {
            client,
            f,
            key: None,
            value,
        }
    }
}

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
        Recorder {
            workload,
            trace,
            events: Arc::default(),
        }
    }

    pub(crate) fn workload(&self) -> Workload {
        self.workload
    }

    /// Number of calls that took effect.
    pub(crate) fn ok(&self) -> u64 {
        self.events.lock().ok
    }

    pub(crate) fn begin(&self, call: &Call) {
        self.event(call, "invoke", &call.value);
    }

    pub(crate) fn end(&self, call: &Call, end: CallOutcome, value: &Json) {
        let kind = match end {
            CallOutcome::Ok => "ok",
            CallOutcome::Fail => "fail",
            CallOutcome::Unknown => "info",
        };
        self.event(call, kind, value);
        self.events.lock().ok += u64::from(end == CallOutcome::Ok);
    }

    fn event(&self, call: &Call, kind: &str, value: &Json) {
        let Call { client, f, key, .. } = call;
        let workload = self.workload.name();
        let key_suffix = key.map_or(String::new(), |key| format!(" {key}"));
        let mut events = self.events.lock();
        let text = format!("client {client} {kind} {workload} {f}{key_suffix} {value}");
        self.trace.call(&text, || CallLine {
            is_invocation: kind == "invoke",
            client: *client,
            key: match key {
                Some(key) => format!("{}/key-{key}", self.workload.keyspace()),
                None => self.workload.keyspace().to_owned(),
            },
            number: events.count + 1,
            text: describe_call(call, kind, value),
        });
        let mut event = json!({
            "index": events.count,
            "process": client,
            "type": kind,
            "f": f,
            "value": value,
        });
        if let Some(key) = key {
            event["key"] = json!(key);
        }
        events.count += 1;
        events.lines.push_str(&event.to_string());
        events.lines.push('\n');
    }

    /// Checks the history against the workload's model and returns the violations. If the checker cannot
    /// decide, the run is inconclusive.
    pub(crate) fn check_history(&self, world: &World) -> Vec<Violation> {
        let lines = self.events.lock().lines.clone();
        // With fewer clients than workloads, some workloads have no client.
        let Some((model, options)) = self.workload.model().filter(|_| !lines.is_empty()) else {
            return Vec::new();
        };
        let polls = std::cell::Cell::new(0_u64);
        let expired = || {
            polls.set(polls.get() + 1);
            polls.get() > DEADLINE_POLLS_MAX
        };
        let mut budget = Budget::new(&expired, MEMORY_MAX_BYTES);
        let operations = operations(Cursor::new(lines), Path::new("history.jsonl"));
        let name = self.workload.name();
        match check(operations, model, &options, &mut budget) {
            Err(error) => vec![Violation::other(format!(
                "{name}: failed to check the history: {error}"
            ))],
            Ok(report) if report.verdict == Verdict::Invalid => {
                let findings = report.findings.iter();
                let violations = findings.map(|finding| {
                    let key = finding.key.as_deref();
                    let (anomaly, summary) = (&finding.anomaly, &finding.summary);
                    Violation {
                        text: format!("{name}: {anomaly} {}: {summary}", key.unwrap_or("")),
                        key: key.map(|key| format!("{}/key-{key}", self.workload.keyspace())),
                        steps: finding.steps.clone(),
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
fn describe_call(call: &Call, kind: &str, value: &Json) -> String {
    let Call { f, key, .. } = call;
    let key = key.map_or(String::new(), |key| format!(" key-{key}"));
    let written = match value {
        Json::Object(fields) => {
            let value = fields
                .get("value")
                .map_or(String::new(), |value| format!(" = {value}"));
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
