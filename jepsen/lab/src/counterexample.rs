//! The few operations that show a run's first anomaly, each with its node, time and active faults.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;
use std::time::Duration;

use quorate_jepsen::{Finding, Report, Verdict};
use serde::Serialize;
use serde_json::Value as Json;

use crate::nemesis::Fault;

/// Lists with more elements are shown by their length and last elements.
const ELEMENTS_SHOWN_MAX: usize = 6;
const CALL_MAX_CHARS: usize = 200;

/// An anomaly and its operations, in order of invocation.
#[derive(Debug, Serialize)]
pub(crate) struct Counterexample {
    pub(crate) anomaly: String,
    pub(crate) summary: String,
    pub(crate) operations: Vec<CitedOperation>,
}

/// One operation of a counterexample.
#[derive(Debug, Serialize)]
pub(crate) struct CitedOperation {
    /// The line of its invocation in the history.
    pub(crate) line: u64,
    /// The node that the client called; `None` for a client that fails over between nodes.
    node: Option<u64>,
    pub(crate) begin_ms: u64,
    end_ms: u64,
    /// The function, key, value and outcome.
    pub(crate) call: String,
    /// The faults that overlapped it.
    faults: Vec<String>,
    /// The last fault that ended before it.
    previous_fault: Option<String>,
    pub(crate) exposes_anomaly: bool,
}

impl Counterexample {
    /// Looks up a finding's operations in the history. Returns `None` unless the verdict is invalid.
    pub(crate) fn read(
        history: &Path,
        report: &Report,
        faults: &[Fault],
    ) -> io::Result<Option<Self>> {
        // Stale reads of a set come last, because not every level forbids them.
        let rank = |finding: &&Finding| (finding.anomaly == "stale", finding.operations.is_empty());
        let finding = report.findings.iter().min_by_key(rank);
        let Some(finding) = finding.filter(|_| report.verdict == Verdict::Invalid) else {
            return Ok(None);
        };
        let cited = finding.operations.iter().map(|location| location.lines());
        let cited: BTreeMap<u64, u64> =
            cited.map(|(first, last)| (first, last.unwrap_or(first))).collect();
        let lines = cited.keys().chain(cited.values());
        let mut events: BTreeMap<u64, Json> = lines.map(|line| (*line, Json::Null)).collect();
        for (line, text) in (1u64..).zip(BufReader::new(File::open(history)?).lines()) {
            let text = text?;
            if let Some(event) = events.get_mut(&line) {
                *event = serde_json::from_str(&text)?;
            }
        }
        let exposing = finding.operations.last().map(|location| location.lines().0);
        let describe_fault =
            |fault: &Fault| format!("{}: {}", fault.nemesis.name(), fault.description);
        let operations = cited.iter().map(|(first, last)| {
            let time = |line: &u64| {
                Duration::from_nanos(events[line]["time"].as_u64().unwrap_or_default())
            };
            let (begin, end) = (time(first), time(last));
            let active = faults.iter().filter(|fault| fault.begin <= end && begin <= fault.end);
            let ended = faults.iter().filter(|fault| fault.end < begin);
            CitedOperation {
                line: *first,
                node: events[first]["node"].as_u64(),
                begin_ms: begin.as_millis() as u64,
                end_ms: end.as_millis() as u64,
                call: describe_call(&events[last]),
                faults: active.map(describe_fault).collect(),
                previous_fault: ended.max_by_key(|fault| fault.end).map(describe_fault),
                exposes_anomaly: exposing == Some(*first),
            }
        });
        Ok(Some(Self {
            anomaly: finding.anomaly.clone(),
            summary: finding.summary.clone(),
            operations: operations.collect(),
        }))
    }

    /// Formats the anomaly with one line per operation.
    pub(crate) fn to_text(&self) -> String {
        let mut text = format!("counterexample ({}): {}\n", self.anomaly, self.summary);
        for operation in &self.operations {
            let marker = if operation.exposes_anomaly { '>' } else { ' ' };
            let (time, node, faults) = (operation.time(), operation.node(), operation.faults());
            text += &format!("{marker} {time}  {node}  {}  ({faults})\n", operation.call);
        }
        text
    }
}

impl CitedOperation {
    pub(crate) fn time(&self) -> String {
        let [begin, end] = [self.begin_ms, self.end_ms].map(|ms| ms as f64 / 1e3);
        format!("{begin:.3}–{end:.3} s")
    }

    pub(crate) fn node(&self) -> String {
        self.node.map_or("any node".to_owned(), |node| format!("node {node}"))
    }

    pub(crate) fn faults(&self) -> String {
        match &self.previous_fault {
            _ if !self.faults.is_empty() => format!("during {}", self.faults.join("; ")),
            Some(fault) => format!("after {fault}"),
            None => "no fault".to_owned(),
        }
    }
}

fn describe_call(completion: &Json) -> String {
    let f = completion["f"].as_str().unwrap_or_default();
    let key = completion.get("key").map(|key| format!(" key {key}:"));
    let mut value = abbreviate(&completion["value"]);
    if let Some((end, _)) = value.char_indices().nth(CALL_MAX_CHARS) {
        value.replace_range(end.., "…");
    }
    let outcome = match completion["type"].as_str() {
        Some("ok") => "ok",
        Some("fail") => "failed",
        _ => "unknown",
    };
    format!("{f}{} {value}, {outcome}", key.unwrap_or_default())
}

fn abbreviate(value: &Json) -> String {
    let Json::Array(elements) = value else {
        return value.to_string();
    };
    let hidden = elements.len().saturating_sub(ELEMENTS_SHOWN_MAX);
    let shown = elements[hidden..].iter().map(abbreviate);
    let prefix = (hidden > 0).then(|| format!("({hidden} more)"));
    format!("[{}]", prefix.into_iter().chain(shown).collect::<Vec<_>>().join(" "))
}
