//! The cells and sentences of a report, and its form for a terminal.

use std::fmt;

use super::{Counts, Finding, Group, Report, RunSummary};
use crate::application::finding::FindingKind;
use crate::application::timeline::Step;
use crate::compare::table::time;

/// Maximum number of findings that a terminal shows in full.
const TIMELINES_MAX: usize = 2;

impl Group {
    /// The prefix, with its keyspace unless that is the default one.
    pub(in crate::application) fn keys(&self) -> String {
        let prefix = if self.prefix.is_empty() { "(all keys)" } else { &self.prefix };
        if self.keyspace == "default" {
            prefix.to_owned()
        } else {
            format!("{prefix} in {}", self.keyspace)
        }
    }
}

impl Finding {
    /// The number of cases, and the greatest age.
    pub(in crate::application) fn tally(&self) -> String {
        let age = self.age_max.map(|age| format!(" (up to {} old)", time(age.as_secs_f64() * 1e3)));
        format!("{}{}", self.count, age.unwrap_or_default())
    }
}

impl RunSummary {
    pub(in crate::application) fn fault_name(&self) -> &'static str {
        self.fault.map_or("no fault", |fault| fault.name())
    }

    /// Whether the command succeeded, and whether that means anything.
    pub(in crate::application) fn result(&self) -> &'static str {
        match (&self.failure, self.fault, self.faulted_requests) {
            (Some(_), ..) => "FAILED",
            (None, Some(_), 0) => "met no fault",
            (None, ..) => "ok",
        }
    }

    pub(in crate::application) fn finding_counts(&self) -> String {
        Vec::from_iter(self.findings.iter().map(|(kind, count)| format!("{count} {}", kind.name())))
            .join(", ")
    }
}

impl fmt::Display for RunSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (fault, result, seconds) = (self.fault_name(), self.result(), self.took.as_secs_f64());
        write!(f, "{fault:<15} {result:<12} {seconds:>5.1} s  {} requests", self.requests)?;
        if self.faulted_requests > 0 {
            write!(f, ", {} affected", self.faulted_requests)?;
        }
        if !self.findings.is_empty() {
            write!(f, ": {}", self.finding_counts())?;
        }
        Ok(())
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { begin_ms, end_ms, client, node, request, result, .. } = self;
        let (mark, time) =
            (if self.is_marked { '>' } else { ' ' }, format!("{begin_ms}–{end_ms} ms"));
        write!(f, "{mark} {time:>13}  {client} at node {node}: {request} → {result}")?;
        self.fault.map_or(Ok(()), |fault| write!(f, "  [{fault}]"))
    }
}

impl Report {
    /// The headings of [`Report::table`].
    pub const HEADINGS: [&str; 5] = ["keys", "level", "requests", "fell back", "findings"];

    /// A line for each key prefix and level.
    pub fn table(&self) -> Vec<[String; 5]> {
        let line = |(group, counts): (&Group, &Counts)| {
            let findings =
                counts.findings.iter().map(|(kind, it)| format!("{} {}", kind.name(), it.tally()));
            let (requests, fallbacks) = (counts.requests.to_string(), counts.fallbacks.to_string());
            [
                group.keys(),
                group.level.clone(),
                requests,
                fallbacks,
                Vec::from_iter(findings).join(", "),
            ]
        };
        self.groups.iter().map(line).collect()
    }

    /// The faults that were not injected, with the reasons.
    pub(in crate::application) fn skipped_faults(&self) -> Option<String> {
        let has_requests = self.runs.first().is_some_and(|run| run.requests > 0);
        let reasons = Vec::from_iter(
            self.skipped.iter().map(|(fault, why)| format!("{} ({why})", fault.name())),
        );
        (has_requests && !reasons.is_empty()).then(|| format!("skipped: {}", reasons.join(", ")))
    }

    fn describe(&self, kind: FindingKind, group: &Group, finding: &Finding) -> String {
        let mut lines = vec![format!(
            "{} on {} at {}. {}",
            kind.name(),
            group.keys(),
            group.level,
            kind.description()
        )];
        lines.extend(finding.timeline.iter().map(Step::to_string));
        lines.push(format!("Remedy: {}", kind.remedy()));
        lines.extend(self.cost_of(kind, finding));
        lines.join("\n")
    }

    /// What follows the table in a terminal: the output and the findings of a failed run, and the outcome.
    pub fn summary(&self) -> String {
        let mut paragraphs = Vec::new();
        if self.runs.last().is_some_and(|run| run.failure.is_some()) && !self.output.is_empty() {
            paragraphs.push(self.output.trim_start().to_owned());
        }
        let findings =
            self.findings().into_iter().filter(|(.., finding)| self.is_in_failed_run(finding));
        paragraphs.extend(
            findings.take(TIMELINES_MAX).map(|(kind, group, it)| self.describe(kind, group, it)),
        );
        let mut lines =
            Vec::from_iter(self.skipped_faults().into_iter().chain(self.incompleteness()));
        lines.push(format!("{}: {}", self.outcome_name(), self.headline()));
        lines.push(format!("report: {}", self.page_path().display()));
        lines.extend(self.repeat_command().map(|command| format!("repeat: {command}")));
        paragraphs.push(lines.join("\n"));
        paragraphs.join("\n\n")
    }
}
