//! The results of a run: whether it is conclusive, and whether the store passed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use quorate_jepsen::{Model, Verdict};
use quorate_types::Level;
use serde_json::{Value as Json, json};

use crate::check::CheckResult;
use crate::counterexample::Counterexample;
use crate::evidence::{failover_gap, gaps, nemesis_gap, untested_calls};
use crate::logs;
use crate::nemesis::Fault;
use crate::plan::Plan;
use crate::receipts::ReceiptReport;
use crate::record::Counts;
use crate::recovery::Recovery;
use crate::schedule::ScheduledFault;
use crate::workload::{WorkloadKind, WriteAudit};

/// The overall outcome of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The store kept its guarantees and recovered.
    Held,
    /// The store violated a guarantee or did not recover.
    Broken,
    /// Inconclusive: there is no verdict, a nemesis had no confirmed fault, or too few calls succeeded.
    Open,
}

impl Outcome {
    /// The outcome's name in JSON, and its CSS class.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Held => "held",
            Self::Broken => "broken",
            Self::Open => "open",
        }
    }

    /// The outcome's name in text that people read.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Held => "passed",
            Self::Broken => "failed",
            Self::Open => "inconclusive",
        }
    }
}

/// The complete results of a run.
pub struct Results {
    pub(crate) plan: Plan,
    pub(crate) check: CheckResult,
    pub(crate) counterexample: Option<Counterexample>,
    pub(crate) receipts: ReceiptReport,
    pub(crate) write_audit: WriteAudit,
    /// Why the workload's own checks prove too little.
    pub(crate) workload_gap: Option<String>,
    /// Whether an adapter has declared that its store has no compare-and-set.
    pub(crate) lacks_cas: bool,
    pub(crate) schedule: Vec<ScheduledFault>,
    pub(crate) counts: Counts,
    /// The calls before the final reads.
    pub(crate) load_counts: Counts,
    pub(crate) slices: Vec<Counts>,
    pub(crate) problems: BTreeMap<String, u64>,
    pub(crate) faults: Vec<Fault>,
    pub(crate) recovery: Option<Recovery>,
    /// Violations that were detected outside the history check.
    pub(crate) violations: Vec<String>,
    /// How many of them are nodes that exited by themselves.
    pub(crate) crashed_nodes: usize,
    pub(crate) interrupted: bool,
    pub(crate) took: Duration,
}

impl Results {
    /// The overall outcome of the run.
    pub fn outcome(&self) -> Outcome {
        let verdict = self.check.report.verdict;
        let control = self.plan.options.workload.is_control();
        let recovered = self.recovery.as_ref().is_none_or(Recovery::is_complete);
        match verdict {
            _ if !self.violations.is_empty() => Outcome::Broken,
            _ if !recovered => Outcome::Broken,
            Verdict::Invalid if !control => Outcome::Broken,
            Verdict::Unknown => Outcome::Open,
            // A negative control that finds no anomaly is inconclusive.
            Verdict::Valid if control => Outcome::Open,
            Verdict::Valid | Verdict::Invalid if !self.inconclusive_reasons().is_empty() => {
                Outcome::Open
            }
            Verdict::Valid | Verdict::Invalid => Outcome::Held,
        }
    }

    /// The reasons why the run is inconclusive, other than an unknown verdict.
    pub fn inconclusive_reasons(&self) -> Vec<String> {
        let mut reasons = Vec::new();
        if self.interrupted {
            reasons.push("the run was interrupted".to_owned());
        }
        for nemesis in &self.plan.options.nemeses {
            reasons.extend(nemesis_gap(*nemesis, &self.faults, &self.check.evidence));
            reasons.extend(failover_gap(*nemesis, &self.faults, &self.plan));
        }
        // An anomaly is evidence, however few calls it took.
        if self.verdict() != Verdict::Invalid {
            reasons.extend(gaps(&self.check.evidence, self.load_counts, self.counts));
            reasons.extend(untested_calls(&self.check.kinds, self.needs_cas()));
            reasons.extend(self.workload_gap.clone());
            if let unread @ 1.. = self.write_audit.unread {
                reasons.push(format!("{unread} of the acknowledged writes had no final read"));
            }
        }
        let (served, min_percent) =
            (self.counts.served_percent(), self.plan.options.served_min_percent);
        if served < f64::from(min_percent) {
            reasons.push(format!(
                "{served:.0} % of calls got a response; the minimum is {min_percent} %"
            ));
        }
        reasons
    }

    /// Whether the workload includes compare-and-set.
    fn needs_cas(&self) -> bool {
        self.plan.options.workload == WorkloadKind::Register
            && !self.lacks_cas
            && self.eventual_level().is_none()
    }

    /// The requested level, if it is an eventual one.
    fn eventual_level(&self) -> Option<Level> {
        let rung = self.plan.options.level.as_ref()?.rungs().first()?;
        Some(rung.level).filter(Level::is_eventual)
    }

    /// The number of completed calls, and the percentage that got a response.
    pub fn calls(&self) -> (u64, f64) {
        (self.counts.total(), self.counts.served_percent())
    }

    /// The checker's verdict on the history.
    pub fn verdict(&self) -> Verdict {
        self.check.report.verdict
    }

    /// The number of faults confirmed to have taken effect.
    pub fn faults_proven(&self) -> usize {
        let proven = self.faults.iter().filter(|fault| fault.proof.is_some());
        proven.count()
    }

    /// The anomalies with their counts, followed by recovery failures and other violations.
    pub fn findings(&self) -> Vec<String> {
        let counts = self.check.report.counts.iter();
        let anomalies = counts.map(|(name, count)| format!("{name} ×{count}"));
        let recovery = self.recovery.iter().flat_map(Recovery::problems);
        let violations = self.violations.iter().cloned();
        anomalies.chain(recovery).chain(violations).collect()
    }

    /// What the run found, in a few words.
    pub(crate) fn headline(&self) -> String {
        let report = &self.check.report;
        let mut counts =
            Vec::from_iter(report.counts.iter().filter(|_| report.verdict == Verdict::Invalid));
        counts.sort_by_key(|(name, _)| name != "lost");
        let permission =
            self.eventual_level().map(|it| format!(", which {it} permits")).unwrap_or_default();
        let describe = |(name, count): &(String, u64)| {
            let s = if *count == 1 { "" } else { "s" };
            match (self.check.model, name.as_str()) {
                (Model::Watch, "lost") => format!("{count} event{s} not delivered"),
                (_, "lost") | (Model::Causal, "lost-update") => format!("{count} write{s} lost"),
                (_, "stale") => format!("{count} write{s} temporarily missing"),
                (_, "nonlinearizable") => format!("{count} key{s} not linearizable{permission}"),
                (_, "out-of-bounds" | "wrong-total") => {
                    format!("{count} read{s} with an impossible total")
                }
                _ => format!("{count} case{s} of {name}"),
            }
        };
        let mut parts: Vec<String> = counts.into_iter().map(describe).collect();
        // The other writes share their keys, so their loss cannot be counted.
        if let lost @ 1.. = self.write_audit.lost {
            let s = if lost == 1 { "" } else { "s" };
            parts.insert(0, format!("at least {lost} write{s} lost"));
        }
        match self.crashed_nodes {
            0 => {}
            1 => parts.push("a node crashed".to_owned()),
            count => parts.push(format!("{count} nodes crashed")),
        }
        if self.recovery.as_ref().is_some_and(|it| !it.is_complete()) {
            parts.push("the store did not recover".to_owned());
        }
        match self.outcome() {
            _ if !parts.is_empty() => parts.join(", "),
            Outcome::Broken => "a guarantee was violated".to_owned(),
            Outcome::Open => "not enough evidence for a verdict".to_owned(),
            Outcome::Held => "no violation found".to_owned(),
        }
    }

    /// Whether the run was stopped early.
    pub fn was_interrupted(&self) -> bool {
        self.interrupted
    }

    /// The run's output directory.
    pub fn dir(&self) -> &PathBuf {
        &self.plan.options.dir
    }

    /// The run's plan.
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Formats the results as JSON.
    pub fn to_json(&self) -> Json {
        let options = &self.plan.options;
        let model = self.check.model.name();
        let nemeses: Vec<&str> = options.nemeses.iter().map(|nemesis| nemesis.name()).collect();
        let faults: Vec<Json> = self.faults.iter().map(Fault::to_json).collect();
        json!({
            "outcome": self.outcome().name(),
            "headline": self.headline(),
            "doubts": self.inconclusive_reasons(),
            "workload": options.workload.name(),
            "control": options.workload.is_control(),
            "nemeses": nemeses,
            "hosts": self.plan.hosts.name(),
            "nodes": options.nodes,
            "seed": options.seed,
            "level": options.level.as_ref().map(ToString::to_string),
            "command": self.plan.command(),
            "replay": self.plan.replay_command(),
            "schedule": self.schedule,
            "counterexample": self.counterexample,
            "receipts": self.receipts,
            "calls": {
                "reads_ok": self.check.evidence.reads.succeeded,
                "writes_ok": self.check.evidence.writes.succeeded,
                "ok": self.counts.ok,
                "refused": self.counts.refused,
                "failed": self.counts.failed,
                "unknown": self.counts.unknown,
                "served_percent": self.counts.served_percent(),
            },
            "problems": self.problems,
            "faults": faults,
            "breaches": self.violations,
            "recovery": self.recovery.as_ref().map(Recovery::to_json),
            "check": self.check.report.to_json(model),
            "check_ms": self.check.took.as_millis() as u64,
            "took_ms": self.took.as_millis() as u64,
        })
    }

    /// Formats the results as human-readable text.
    pub fn to_text(&self) -> String {
        let options = &self.plan.options;
        let counts = &self.counts;
        let mut text = format!(
            "{}: {} on {} nodes ({}), seed {}: {}\n\
             calls: {} ok, {} refused, {} failed, {} unknown; {:.1} % answered\n",
            self.outcome().label(),
            options.workload.name(),
            options.nodes,
            self.plan.hosts.name(),
            options.seed,
            self.headline(),
            counts.ok,
            counts.refused,
            counts.failed,
            counts.unknown,
            counts.served_percent(),
        );
        for (problem, count) in &self.problems {
            text += &format!("  {problem}: {count}\n");
        }
        text += &format!("faults: {}, {} proven\n", self.faults.len(), self.faults_proven());
        let failovers: Vec<Duration> =
            self.faults.iter().filter_map(|it| Some(it.failover?.after)).collect();
        if let Some(slowest) = failovers.iter().max() {
            text += &format!("failovers: {}, each within {slowest:.1?}\n", failovers.len());
        }
        if let Some(log) = logs::tail(self.dir(), logs::CLIENT_LOG).strip_prefix('\n') {
            text += &format!("{log}\n");
        }
        if options.foreign.is_none() {
            text += &format!(
                "receipts: {} checked, {} invalid\n",
                self.receipts.checked, self.receipts.invalid
            );
        }
        if let Some(recovery) = &self.recovery {
            text += &match (&recovery.converged, recovery.is_complete()) {
                (Some(Ok(after)), true) => {
                    format!("recovery: replicas converged after {after:.1?}\n")
                }
                (None, true) => {
                    "recovery: all nodes return a new write; replicas were not compared\n"
                        .to_owned()
                }
                _ => format!("recovery: {}\n", recovery.problems().join("; ")),
            };
        }
        if self.lacks_cas {
            text += "not tested: `cas`, which the store does not support\n";
        }
        for violation in &self.violations {
            text += &format!("violation: {violation}\n");
        }
        for reason in self.inconclusive_reasons() {
            text += &format!("inconclusive: {reason}\n");
        }
        text += &self.check.report.to_text(self.check.model.name());
        if let Some(counterexample) = &self.counterexample {
            text += &format!("\n{}\n", counterexample.to_text());
        }
        text += &format!("reproduce: {}\n", self.plan.command());
        if self.outcome() == Outcome::Broken && !self.schedule.is_empty() {
            text += &format!("replay the faults: {}\n", self.plan.replay_command());
        }
        text
    }
}
