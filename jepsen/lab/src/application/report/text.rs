//! The cells and sentences of a report, and its form for a terminal.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use super::{Counts, Finding, Group, Report, RunSummary};
use crate::application::COMMAND_LOG;
use crate::application::coverage::RunPlan;
use crate::application::timeline::Step;
use crate::compare::table::time;

/// Maximum number of findings that a terminal shows in full.
const TIMELINES_MAX: usize = 2;
/// The number of last lines of a failed run's output that a terminal shows.
const OUTPUT_LINES_MAX: usize = 12;
/// Maximum number of uncovered patterns that a terminal names.
const GAPS_MAX: usize = 50;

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
            self.coverage
                .skipped
                .iter()
                .map(|fault| format!("{} ({})", fault.name(), fault.obstacle())),
        );
        (has_requests && !reasons.is_empty()).then(|| format!("skipped: {}", reasons.join(", ")))
    }

    /// A line for a run that is in progress.
    pub(in crate::application) fn progress(
        &self,
        plan: &RunPlan,
        elapsed: Duration,
        requests: usize,
    ) -> String {
        let fault = plan.trial.map_or("no fault", |trial| trial.fault().name());
        let expected =
            self.runs.first().map(|run| format!(" of about {}", run.requests)).unwrap_or_default();
        format!(
            "{fault:<15} {:<12} {:>5.1} s  {requests}{expected} requests",
            "running",
            elapsed.as_secs_f64()
        )
    }

    /// A line for the latest run, with the work that is left.
    pub(in crate::application) fn last_run(&self) -> String {
        let run = self.runs.last().map(RunSummary::to_string).unwrap_or_default();
        let left: usize = self.coverage.gaps.values().map(BTreeSet::len).sum();
        if self.has_failed() || left == 0 {
            run
        } else {
            format!("{run}  (pairs of pattern and fault left: {left})")
        }
    }

    /// How many access patterns have met their faults, unless a failure has ended the test.
    pub(in crate::application) fn coverage_summary(&self) -> Option<String> {
        let coverage = Some(&self.coverage).filter(|it| it.patterns > 0 && !self.has_failed())?;
        let faults = if self.options.faults.is_empty() { "fault" } else { "selected fault" };
        let reason = match coverage.limit {
            _ if coverage.gaps.is_empty() || self.is_interrupted => String::new(),
            Some(option) => format!("; the others need a higher {option}"),
            None => "; the others did not occur again under these faults".to_owned(),
        };
        let (covered, all) = (coverage.covered(), coverage.patterns);
        Some(format!(
            "{covered} of {all} access patterns met every {faults} that can affect them{reason}"
        ))
    }

    /// A line for each pattern that has not met all its faults, unless a failure has ended the test.
    pub(in crate::application) fn gaps(&self) -> Vec<String> {
        let gaps = self.coverage.gaps.iter().filter(|_| !self.has_failed());
        gaps.map(|(pattern, faults)| {
            format!("{pattern}: {}", Vec::from_iter(faults.iter().map(|it| it.name())).join(", "))
        })
        .collect()
    }

    /// The heading of the requests that a failed run shows.
    pub(in crate::application) fn requests_heading(&self) -> &'static str {
        if self.failure.requests.iter().any(|step| step.is_marked) {
            "Requests around the fault"
        } else {
            "Requests before the failure"
        }
    }

    /// Whether a finding is at least as close to the failure as any request.
    pub(in crate::application) fn is_explained(&self) -> bool {
        self.findings().first().is_some_and(|(.., it)| {
            self.is_suspect(it) && it.relevance.closeness >= self.failure.closeness
        })
    }

    fn is_suspect(&self, finding: &Finding) -> bool {
        self.is_in_failed_run(finding)
            && (finding.relevance.has_effect || finding.relevance.is_denied)
    }

    /// The findings and the requests of a failed run.
    fn explanation(&self) -> Vec<String> {
        let (mut paragraphs, mut remedies) = (Vec::new(), BTreeSet::new());
        let findings = self.findings().into_iter().filter(|(.., finding)| self.is_suspect(finding));
        for (kind, group, finding) in findings.take(TIMELINES_MAX) {
            let mut lines = vec![format!(
                "{} on {} at {}. {}",
                kind.name(),
                group.keys(),
                group.level,
                kind.description()
            )];
            lines.extend(finding.timeline.iter().map(Step::to_string));
            if remedies.insert(kind.remedy(finding.api)) {
                lines.push(format!("Remedy: {}", kind.remedy(finding.api)));
                lines.extend(self.cost_of(kind, finding));
            }
            paragraphs.push(lines.join("\n"));
        }
        if !self.failure.requests.is_empty() {
            let steps =
                Vec::from_iter(self.failure.requests.iter().map(Step::to_string)).join("\n");
            let index = if self.is_explained() { paragraphs.len() } else { 0 };
            paragraphs.insert(index, format!("{}:\n{steps}", self.requests_heading()));
        }
        paragraphs
    }

    /// The output, the findings and the requests of a failed run, without secrets.
    pub(in crate::application) fn masked_explanation(&self) -> String {
        let repeat =
            self.repeat_command(&self.masked_command).map(|command| format!("repeat: {command}"));
        let paragraphs =
            [self.failure.output.clone()].into_iter().chain(self.explanation()).chain(repeat);
        Vec::from_iter(paragraphs).join("\n\n")
    }

    /// What follows the table in a terminal: the output and the findings of a failed run, the coverage and the outcome.
    pub fn summary(&self) -> String {
        let mut paragraphs = Vec::new();
        let output = Vec::from_iter(
            self.failure
                .output
                .lines()
                .map(|line| format!("\n  | {}", line.replace(char::is_control, " "))),
        );
        if self.runs.last().is_some_and(|run| run.failure.is_some()) && !output.is_empty() {
            let last = output[output.len().saturating_sub(OUTPUT_LINES_MAX)..].concat();
            paragraphs
                .push(format!("{} ends with:{last}", self.options.dir.join(COMMAND_LOG).display()));
        }
        paragraphs.extend(self.explanation());
        let mut lines =
            Vec::from_iter(self.skipped_faults().into_iter().chain(self.incompleteness()));
        lines.extend(self.coverage_summary().map(|summary| format!("coverage: {summary}")));
        let gaps = self.gaps();
        lines.extend(gaps.iter().take(GAPS_MAX).map(|gap| format!("  {gap}")));
        lines.extend(
            (gaps.len() > GAPS_MAX)
                .then(|| format!("  and {} more in the report", gaps.len() - GAPS_MAX)),
        );
        lines.push(format!("{}: {}", self.outcome().label(), self.headline()));
        lines.push(format!("report: {}", self.page_path().display()));
        lines.extend(
            self.repeat_command(&self.command()).map(|command| format!("repeat: {command}")),
        );
        paragraphs.push(lines.join("\n"));
        paragraphs.join("\n\n")
    }
}
