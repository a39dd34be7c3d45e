//! The result of a check: a verdict and findings, as text or JSON.

use std::fmt;

use serde_json::{Map, Value as Json, json};

use crate::budget::LimitExceeded;
use crate::history::{Operation, Process, ReadStats};
use crate::picture::Picture;

/// Maximum findings reported in full per anomaly. Further ones are only counted.
pub const FINDINGS_SHOWN_MAX: usize = 5;

/// Whether a history satisfies a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The history satisfies the model.
    Valid,
    /// The history violates the model, as the findings show.
    Invalid,
    /// The check could not decide, for example because it exceeded a limit.
    Unknown,
}

impl Verdict {
    /// Combines the verdicts of two parts: invalid takes precedence over unknown, and unknown over valid.
    pub fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Invalid, _) | (_, Self::Invalid) => Self::Invalid,
            (Self::Unknown, _) | (_, Self::Unknown) => Self::Unknown,
            (Self::Valid, Self::Valid) => Self::Valid,
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Valid => "valid",
            Self::Invalid => "invalid",
            Self::Unknown => "unknown",
        })
    }
}

/// The process that ran an operation, and the operation's lines in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    process: ProcessLabel,
    invoked: u64,
    completed: Option<u64>,
}

/// A compact process identifier. Long histories store one per operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProcessLabel {
    Unnamed,
    Number(i64),
    /// A zero-padded name. Long names keep only their start and end.
    Name([u8; NAME_MAX_BYTES]),
}

/// Bytes of a client's name that are kept.
const NAME_MAX_BYTES: usize = 23;

impl ProcessLabel {
    fn named(name: &str) -> Self {
        const HALF_BYTES: usize = (NAME_MAX_BYTES - '…'.len_utf8()) / 2;
        let shortened;
        let kept = if name.len() <= NAME_MAX_BYTES {
            name
        } else {
            let is_boundary = |at: &usize| name.is_char_boundary(*at);
            let begin = (0..=HALF_BYTES).rev().find(is_boundary);
            let end = (name.len() - HALF_BYTES..name.len()).find(is_boundary);
            let (begin, end) = (begin.unwrap_or_default(), end.unwrap_or(name.len()));
            shortened = format!("{}…{}", &name[..begin], &name[end..]);
            &shortened
        };
        let mut bytes = [0; NAME_MAX_BYTES];
        bytes[..kept.len()].copy_from_slice(kept.as_bytes());
        Self::Name(bytes)
    }
}

impl fmt::Display for ProcessLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unnamed => f.write_str("no process"),
            Self::Number(number) => write!(f, "process {number}"),
            Self::Name(bytes) => {
                let name = String::from_utf8_lossy(bytes);
                write!(f, "process {}", name.trim_end_matches('\0'))
            }
        }
    }
}

impl Location {
    /// Returns the process and lines of `operation`.
    pub fn from_operation(operation: &Operation) -> Self {
        Self {
            process: match &operation.process {
                Process::Client(number) => ProcessLabel::Number(*number),
                Process::Named(name) | Process::Nemesis(name) => ProcessLabel::named(name),
                Process::Unnamed => ProcessLabel::Unnamed,
            },
            invoked: operation.invoked.line,
            completed: operation.completed.map(|moment| moment.line),
        }
    }

    /// The 1-based lines of the invocation and, if there is one, of the completion.
    pub fn lines(&self) -> (u64, Option<u64>) {
        (self.invoked, self.completed)
    }

    /// The process, as a row label for a timeline.
    pub fn row(&self) -> String {
        self.process.to_string()
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.process != ProcessLabel::Unnamed {
            write!(f, "{}, ", self.process)?;
        }
        match self.completed {
            Some(completed) => write!(f, "lines {}–{completed}", self.invoked),
            None => write!(f, "line {}, never completed", self.invoked),
        }
    }
}

/// One anomaly found in a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The anomaly's name, such as `G-single`, `nonlinearizable` or `lost`.
    pub anomaly: String,
    /// The affected key, if keys are checked separately.
    pub key: Option<String>,
    /// A one-sentence description.
    pub summary: String,
    /// The smallest piece of the history that shows it, step by step.
    pub steps: Vec<String>,
    /// An illustration of the steps, if there is one.
    pub picture: Option<Picture>,
    /// The operations that show the anomaly. The last one exposes it. Empty if the checker cannot
    /// attribute the anomaly to particular operations.
    pub operations: Vec<Location>,
}

impl Finding {
    /// Creates a finding without a key, steps or picture.
    pub fn new(anomaly: impl Into<String>, summary: impl Into<String>) -> Self {
        Self {
            anomaly: anomaly.into(),
            key: None,
            summary: summary.into(),
            steps: Vec::new(),
            picture: None,
            operations: Vec::new(),
        }
    }

    /// Sets the steps that demonstrate the anomaly.
    #[must_use]
    pub fn steps(mut self, steps: Vec<String>) -> Self {
        self.steps = steps;
        self
    }

    /// Sets the operations that show the anomaly, ending with the one that exposes it.
    #[must_use]
    pub fn citing(mut self, operations: impl IntoIterator<Item = Location>) -> Self {
        self.operations = operations.into_iter().collect();
        self.operations.dedup();
        self
    }

    /// Sets the illustration.
    #[must_use]
    pub fn picture(mut self, picture: Picture) -> Self {
        self.picture = Some(picture);
        self
    }

    fn to_json(&self) -> Json {
        let mut object = Map::new();
        object.insert("anomaly".into(), json!(self.anomaly));
        if let Some(key) = &self.key {
            object.insert("key".into(), json!(key));
        }
        object.insert("summary".into(), json!(self.summary));
        object.insert("steps".into(), json!(self.steps));
        Json::Object(object)
    }
}

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// Whether the history satisfies the model.
    pub verdict: Verdict,
    /// The number of operations checked.
    pub operations: u64,
    /// The findings, at most [`FINDINGS_SHOWN_MAX`] per anomaly name.
    pub findings: Vec<Finding>,
    /// The number of findings per anomaly name, in order of discovery.
    pub counts: Vec<(String, u64)>,
    /// The weakest consistency models that the anomalies rule out, if the checker determines them.
    pub ruled_out: Vec<&'static str>,
    /// Why the verdict is unknown.
    pub unknown: Option<String>,
    /// Read statistics, if the report covers a whole file.
    pub read: Option<ReadStats>,
    /// Additional notes that do not affect the verdict.
    pub remarks: Vec<String>,
}

impl Report {
    /// Creates a valid report with no findings.
    pub fn valid(operations: u64) -> Self {
        Self {
            verdict: Verdict::Valid,
            operations,
            findings: Vec::new(),
            counts: Vec::new(),
            ruled_out: Vec::new(),
            unknown: None,
            read: None,
            remarks: Vec::new(),
        }
    }

    /// Adds a finding and marks the history invalid.
    pub fn invalid(&mut self, finding: Finding) {
        self.verdict = Verdict::Invalid;
        self.add_finding(finding);
    }

    /// Adds a finding without changing the verdict.
    pub fn add_finding(&mut self, finding: Finding) {
        let at = self.counts.iter().position(|(name, _)| *name == finding.anomaly);
        let at = at.unwrap_or_else(|| {
            self.counts.push((finding.anomaly.clone(), 0));
            self.counts.len() - 1
        });
        self.counts[at].1 += 1;
        if self.counts[at].1 <= FINDINGS_SHOWN_MAX as u64 {
            self.findings.push(finding);
        }
    }

    /// Sets the verdict to unknown because a limit was exceeded, unless it is already invalid.
    pub fn unknown(&mut self, limit: LimitExceeded) {
        self.verdict = self.verdict.and(Verdict::Unknown);
        self.unknown.get_or_insert_with(|| limit.to_string());
    }

    /// Sets the verdict to unknown for a model-specific reason, unless it is already invalid.
    #[must_use]
    pub fn inconclusive(mut self, reason: &str) -> Self {
        self.verdict = self.verdict.and(Verdict::Unknown);
        self.unknown.get_or_insert_with(|| reason.to_owned());
        self
    }

    /// Merges the report of one key into this one.
    pub fn merge(&mut self, key: &str, part: Self) {
        self.verdict = self.verdict.and(part.verdict);
        self.operations += part.operations;
        for (name, count) in part.counts {
            match self.counts.iter_mut().find(|(known, _)| *known == name) {
                Some((_, sum)) => *sum += count,
                None => self.counts.push((name, count)),
            }
        }
        for mut finding in part.findings {
            let shown = self.findings.iter();
            let shown = shown.filter(|other| other.anomaly == finding.anomaly).count();
            if shown < FINDINGS_SHOWN_MAX {
                finding.key = Some(key.to_owned());
                self.findings.push(finding);
            }
        }
        for model in part.ruled_out {
            if !self.ruled_out.contains(&model) {
                self.ruled_out.push(model);
            }
        }
        let remarks = part.remarks.into_iter();
        self.remarks.extend(remarks.map(|remark| format!("key {key}: {remark}")));
        self.remarks.truncate(FINDINGS_SHOWN_MAX);
        self.unknown = self.unknown.take().or(part.unknown);
    }

    /// Formats the report as JSON.
    pub fn to_json(&self, model: &str) -> Json {
        let counts = self.counts.iter();
        let counts: Map<String, Json> =
            counts.map(|(name, count)| (name.clone(), json!(count))).collect();
        let findings: Vec<Json> = self.findings.iter().map(Finding::to_json).collect();
        let read = self.read.map(|tally| {
            json!({
                "events": tally.events,
                "nemesis_events": tally.nemesis_events,
                "open_operations": tally.open_operations,
                "other_lines": tally.other_lines,
            })
        });
        json!({
            "model": model,
            "verdict": self.verdict.to_string(),
            "operations": self.operations,
            "anomalies": counts,
            "findings": findings,
            "ruled_out": self.ruled_out,
            "unknown_because": self.unknown,
            "read": read,
            "remarks": self.remarks,
        })
    }

    /// Formats the report as human-readable text.
    pub fn to_text(&self, model: &str) -> String {
        let mut text = format!("{}: {model}, {} operations\n", self.verdict, self.operations);
        if let Some(tally) = &self.read {
            text += &format!("{tally}\n");
        }
        if let Some(reason) = &self.unknown {
            text += &format!("inconclusive: {reason}\n");
        }
        for finding in &self.findings {
            let key = finding.key.as_ref();
            let key = key.map(|key| format!(" (key {key})")).unwrap_or_default();
            text += &format!("\n{}{key}: {}\n", finding.anomaly, finding.summary);
            for step in &finding.steps {
                text += &format!("  - {step}\n");
            }
        }
        for (name, count) in &self.counts {
            if *count > FINDINGS_SHOWN_MAX as u64 {
                text += &format!("\n{name}: {count} occurrences in total\n");
            }
        }
        if !self.ruled_out.is_empty() {
            let models = self.ruled_out.join(", ");
            text += &format!("\nruled out: {models}, and all stronger models\n");
        }
        for remark in &self.remarks {
            text += &format!("\nremark: {remark}\n");
        }
        text
    }
}
