//! Sums up the runs of a test, by key prefix and level. Its size does not grow with the number of requests.

mod text;

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::time::Duration;

use quorate_types::Level;
use serde::Serialize;
use serde_json::{Value as Json, json};

use super::TestOptions;
use super::analysis::{self, Anomaly};
use super::fault::{FaultKind, RunPlan};
use super::finding::FindingKind;
use super::history::{Action, Event, History, Key};
use super::probes::{Probe, Tallies};
use super::run::RunResult;
use super::timeline::{self, Step, printable};
use crate::plan::shell_argument;
use crate::results::Outcome;

/// Maximum number of groups. The keys of further ones count as one more group for each level.
const GROUPS_MAX: usize = 100;
const OTHER_PREFIXES: &str = "(other)";

/// The requests at one level for the keys with one prefix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct Group {
    pub(super) keyspace: String,
    /// A key up to its first `/` or `:`.
    pub(super) prefix: String,
    pub(super) level: String,
}

/// What happened to a group in all runs.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) requests: usize,
    /// The requests that a lower rung of their ladder served.
    pub(super) fallbacks: usize,
    pub(super) findings: BTreeMap<FindingKind, Finding>,
}

/// All cases of one kind of anomaly in one group.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) count: usize,
    /// The greatest age of a stale read.
    pub(super) age_max: Option<Duration>,
    /// The index of the last run that had a case, and that run's first case.
    pub(super) run: usize,
    pub(super) timeline: Vec<Step>,
}

/// One run of the command.
#[derive(Debug)]
pub struct RunSummary {
    pub(super) fault: Option<FaultKind>,
    repetition: u32,
    pub(super) requests: usize,
    /// The requests that the fault affected.
    pub(super) faulted_requests: usize,
    /// How the command failed, if it did.
    pub(super) failure: Option<String>,
    pub(super) findings: BTreeMap<FindingKind, usize>,
    pub(super) took: Duration,
}

/// The results of a test.
pub struct Report {
    options: TestOptions,
    pub(super) runs: Vec<RunSummary>,
    pub(super) skipped: Vec<(FaultKind, &'static str)>,
    pub(super) groups: BTreeMap<Group, Counts>,
    pub(super) probes: BTreeMap<FaultKind, Tallies>,
    /// The level of requests that name none, by keyspace.
    default_levels: HashMap<String, Level>,
    unrecorded_requests: usize,
    is_interrupted: bool,
    /// The end of the last run's output. It may contain secrets, so only the terminal shows it.
    output: String,
}

impl Report {
    pub(super) fn new(options: &TestOptions) -> Self {
        Self {
            options: options.clone(),
            runs: Vec::new(),
            skipped: Vec::new(),
            groups: BTreeMap::new(),
            probes: BTreeMap::new(),
            default_levels: HashMap::new(),
            unrecorded_requests: 0,
            is_interrupted: false,
            output: String::new(),
        }
    }

    pub(super) fn interrupt(&mut self) {
        self.is_interrupted = true;
    }

    pub(super) fn skip(&mut self, skipped: Vec<(FaultKind, &'static str)>) {
        self.skipped = skipped;
    }

    pub(super) fn add(&mut self, plan: &RunPlan, result: RunResult) -> &RunSummary {
        let RunResult { failure, output, took, history, probes, .. } = result;
        self.default_levels.extend(history.default_levels.clone());
        for (key, events) in &history.keys {
            for event in events.iter().filter(|event| event.is_first) {
                let counts = self.counts_of(key, event);
                counts.requests += 1;
                counts.fallbacks += usize::from(event.fell_back);
            }
        }
        let mut findings = BTreeMap::new();
        for (key, anomalies) in analysis::anomalies(&history) {
            for anomaly in anomalies {
                *findings.entry(anomaly.kind).or_default() += 1;
                self.add_anomaly(&history, key, &anomaly);
            }
        }
        for (fault, (probe, tally)) in plan.fault.into_iter().cycle().zip(probes) {
            let total = self.probes.entry(fault).or_default().entry(probe).or_default();
            (total.served, total.sent) = (total.served + tally.served, total.sent + tally.sent);
        }
        self.unrecorded_requests += history.unrecorded_calls;
        self.output = output;
        self.runs.push(RunSummary {
            fault: plan.fault,
            repetition: plan.repetition,
            requests: history.profile.calls,
            faulted_requests: history.faulted_calls,
            failure,
            findings,
            took,
        });
        &self.runs[self.runs.len() - 1]
    }

    fn counts_of(&mut self, key: &Key, event: &Event) -> &mut Counts {
        let end = key
            .name
            .iter()
            .position(|byte| b"/:".contains(byte))
            .map_or(key.name.len(), |at| at + 1);
        let prefix = match event.access.action {
            Action::Other("lease") => "(leases)".to_owned(),
            _ => printable(&key.name[..end]),
        };
        let default_level = self.default_levels.get(&key.keyspace).map(Level::to_string);
        let mut group = Group {
            keyspace: printable(key.keyspace.as_bytes()),
            prefix,
            level: event.level.clone().or(default_level).unwrap_or_else(|| "default".to_owned()),
        };
        if self.groups.len() >= GROUPS_MAX && !self.groups.contains_key(&group) {
            (group.keyspace, group.prefix) = (OTHER_PREFIXES.to_owned(), OTHER_PREFIXES.to_owned());
            if self.groups.len() >= 2 * GROUPS_MAX {
                group.level = OTHER_PREFIXES.to_owned();
            }
        }
        self.groups.entry(group).or_default()
    }

    fn add_anomaly(&mut self, history: &History, key: &Key, anomaly: &Anomaly<'_>) {
        let run = self.runs.len();
        let new = || Finding { count: 0, age_max: None, run, timeline: Vec::new() };
        let finding =
            self.counts_of(key, anomaly.event).findings.entry(anomaly.kind).or_insert_with(new);
        if finding.count == 0 || finding.run != run {
            (finding.run, finding.timeline) = (run, timeline::of(history, key, anomaly));
        }
        finding.count += 1;
        finding.age_max = finding.age_max.max(anomaly.age);
    }

    fn denied_kinds(&self) -> Vec<&'static str> {
        let kinds = self.runs.last().into_iter().flat_map(|run| run.findings.keys());
        kinds.filter(|kind| self.options.denied.contains(kind)).map(|kind| kind.name()).collect()
    }

    /// Whether the last run has failed. No other follows such a run.
    pub(super) fn has_failed(&self) -> bool {
        self.runs.last().is_some_and(|run| run.failure.is_some()) || !self.denied_kinds().is_empty()
    }

    /// Whether the application passed, failed, or was not tested.
    pub fn outcome(&self) -> Outcome {
        if self.has_failed() {
            Outcome::Broken
        } else if self.is_interrupted || self.runs.iter().all(|run| run.faulted_requests == 0) {
            Outcome::Open
        } else {
            Outcome::Held
        }
    }

    pub(super) fn outcome_name(&self) -> &'static str {
        match self.outcome() {
            Outcome::Held => "passed",
            Outcome::Broken => "failed",
            Outcome::Open => "inconclusive",
        }
    }

    /// The reason for the outcome, in one sentence.
    pub(super) fn headline(&self) -> String {
        let Some(last) = self.runs.last().filter(|_| !self.is_interrupted) else {
            return "the test was interrupted".to_owned();
        };
        let circumstances = last.fault.map_or("without any fault".to_owned(), |fault| {
            format!("under `{}`: {}", fault.name(), fault.description())
        });
        match (self.outcome(), &last.failure) {
            (Outcome::Broken, Some(failure)) => format!("the command failed ({failure}) {circumstances}"),
            (Outcome::Broken, None) => format!("--deny {} applies {circumstances}", self.denied_kinds().join(",")),
            (Outcome::Held, _) => {
                let runs = self.runs.iter().filter(|run| run.faulted_requests > 0).count();
                format!("the command succeeded in {runs} run(s) in which its requests met a fault")
            }
            (Outcome::Open, _) if self.runs[0].requests == 0 => {
                "the command sent no request, so it met no fault. It must connect to $QUORATE_ENDPOINTS or \
                 $QUORATE_HTTP, or to the ports in --port. If it is `go test`, add -count=1"
                    .to_owned()
            }
            (Outcome::Open, _) => "no request of the command met a fault".to_owned(),
        }
    }

    /// The findings, first those of a failed run, and among them the most specific.
    pub(super) fn findings(&self) -> Vec<(FindingKind, &Group, &Finding)> {
        let groups = self.groups.iter();
        let mut all = Vec::from_iter(groups.flat_map(|(group, counts)| {
            counts.findings.iter().map(move |(kind, it)| (*kind, group, it))
        }));
        let is_denied = |kind| self.options.denied.contains(&kind);
        all.sort_by_key(|(kind, _, finding)| {
            (!self.is_in_failed_run(finding), !is_denied(*kind), *kind)
        });
        all
    }

    pub(super) fn is_in_failed_run(&self, finding: &Finding) -> bool {
        self.has_failed() && finding.run + 1 == self.runs.len()
    }

    /// What the probes under a finding's fault say about its remedy, if there were any.
    pub(super) fn cost_of(&self, kind: FindingKind, finding: &Finding) -> Option<String> {
        let tallies = self.probes.get(&self.runs[finding.run].fault?)?;
        let describe = |probe: &Probe| {
            let tally = tallies.get(probe)?;
            Some(format!(
                "{} of {} {}s at `{}`",
                tally.served,
                tally.sent,
                probe.operation(),
                probe.level()
            ))
        };
        let served = Vec::from_iter(kind.probes().iter().filter_map(describe));
        (!served.is_empty())
            .then(|| format!("At the same moments, the same nodes served {}.", served.join(", ")))
    }

    /// The command line that repeats the fault of a failed run.
    pub(super) fn repeat_command(&self) -> Option<String> {
        let last = self.runs.last().filter(|_| self.has_failed())?;
        let (fault, runs, seed) = (last.fault?.name(), last.repetition + 1, self.options.seed);
        let mut flags = format!("--seed {seed} --fault {fault} --runs {runs}");
        flags.extend(
            (!self.denied_kinds().is_empty())
                .then(|| format!(" --deny {}", self.denied_kinds().join(","))),
        );
        flags.extend((self.options.port != 0).then(|| format!(" --port {}", self.options.port)));
        Some(format!("quorate dev test {flags} -- {}", self.command()))
    }

    pub(super) fn command(&self) -> String {
        let arguments = self.options.command.iter().map(|it| shell_argument(&it.to_string_lossy()));
        Vec::from_iter(arguments).join(" ")
    }

    /// A remark on the requests that were not analyzed, if there were any.
    pub(super) fn incompleteness(&self) -> Option<String> {
        (self.unrecorded_requests > 0).then(|| {
            format!(
                "{} requests exceeded the history of their run, and were not analyzed",
                self.unrecorded_requests
            )
        })
    }

    /// The path of the HTML page.
    pub(super) fn page_path(&self) -> PathBuf {
        self.options.dir.join(crate::run::REPORT)
    }

    /// The content of `results.json`.
    pub fn to_json(&self) -> Json {
        let run = |run: &RunSummary| {
            json!({
                "fault": run.fault.map(FaultKind::name),
                "requests": run.requests,
                "faulted_requests": run.faulted_requests,
                "failure": run.failure,
                "findings": BTreeMap::from_iter(run.findings.iter().map(|(kind, count)| (kind.name(), count))),
                "took_ms": run.took.as_millis() as u64,
            })
        };
        let group = |(group, counts): (&Group, &Counts)| {
            let mut object = json!(group);
            (object["requests"], object["fallbacks"]) =
                (json!(counts.requests), json!(counts.fallbacks));
            let count_of = |kind: FindingKind| {
                (kind.name(), counts.findings.get(&kind).map_or(0, |it| it.count))
            };
            object["findings"] = json!(BTreeMap::from(FindingKind::ALL.map(count_of)));
            object
        };
        let finding = |(kind, group, finding): (FindingKind, &Group, &Finding)| {
            json!({
                "kind": kind.name(),
                "keyspace": group.keyspace,
                "prefix": group.prefix,
                "level": group.level,
                "count": finding.count,
                "age_max_ms": finding.age_max.map(|age| age.as_millis() as u64),
                "run": finding.run,
                "in_failed_run": self.is_in_failed_run(finding),
                "timeline": finding.timeline,
                "remedy": kind.remedy(),
            })
        };
        let probes = self.probes.iter().flat_map(|(fault, tallies)| {
            tallies.iter().map(|(probe, tally)| {
                let (operation, level) = (probe.operation(), probe.level().to_string());
                json!({"fault": fault.name(), "operation": operation, "level": level, "served": tally.served, "sent": tally.sent})
            })
        });
        json!({
            "outcome": self.outcome_name(),
            "headline": self.headline(),
            "seed": self.options.seed,
            "repeat": self.repeat_command(),
            "runs": Vec::from_iter(self.runs.iter().map(run)),
            "skipped": BTreeMap::from_iter(self.skipped.iter().map(|(fault, reason)| (fault.name(), reason))),
            "groups": Vec::from_iter(self.groups.iter().map(group)),
            "findings": Vec::from_iter(self.findings().into_iter().map(finding)),
            "probes": Vec::from_iter(probes),
            "unrecorded_requests": self.unrecorded_requests,
        })
    }
}
