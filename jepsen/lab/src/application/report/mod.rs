//! Sums up the runs of a test, by key prefix and level. Its size does not grow with the number of requests.

mod json;
mod text;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;
use std::time::Duration;

use quorate_types::Level;
use serde::Serialize;

use super::TestOptions;
use super::analysis::{self, Anomaly};
use super::call::{Api, ETCD_STALE_LEVEL};
use super::closeness::{Closeness, Evidence};
use super::coverage::{Coverage, Divergence, RunPlan};
use super::fault::{FaultKind, Trial};
use super::finding::FindingKind;
use super::history::{Event, History, Key};
use super::masking::{environment_secrets, mask};
use super::probes::{LastingSide, Probe, Tallies};
use super::run::RunResult;
use super::timeline::{self, Step, printable};
use crate::compare::table::percent;
use crate::plan::shell_argument;
use crate::results::Outcome;

/// Maximum number of groups. The keys of further ones count as one more group for each level.
const GROUPS_MAX: usize = 100;
const OTHER_PREFIXES: &str = "(other)";
/// The number of last lines of a failed run's output that are quoted.
const OUTPUT_LINES_MAX: usize = 100;
const WITHHELD: &str = "(not shown: it may contain secrets that cannot be masked)";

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
    /// The index of the last run that had a case, and that run's most relevant case.
    pub(super) run: usize,
    pub(super) timeline: Vec<Step>,
    pub(super) api: Api,
    relevance: Relevance,
}

/// How likely a case is to explain why its run has failed, from the strongest sign to the weakest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Relevance {
    is_denied: bool,
    /// False for a refusal that a retry has overcome.
    has_effect: bool,
    closeness: Closeness,
    kind: Reverse<FindingKind>,
    /// When its key was last used.
    last_use: Duration,
}

/// What a report quotes from a failed run.
#[derive(Default)]
pub(super) struct Failure {
    /// The requests around the fault that is closest to the failure.
    pub(super) requests: Vec<Step>,
    closeness: Closeness,
    /// The end of the command's output, with secrets masked.
    pub(super) output: String,
}

/// One run of the command.
#[derive(Debug)]
pub(super) struct RunSummary {
    pub(super) fault: Option<FaultKind>,
    pub(super) repetition: u32,
    pub(super) requests: usize,
    /// The requests that the fault affected.
    pub(super) faulted_requests: usize,
    /// How the command failed, if it did.
    pub(super) failure: Option<String>,
    pub(super) findings: BTreeMap<FindingKind, usize>,
    /// The kinds of its findings that fail the test.
    denied: BTreeSet<FindingKind>,
    pub(super) took: Duration,
}

/// The results of a test.
pub struct Report {
    options: TestOptions,
    pub(super) runs: Vec<RunSummary>,
    pub(super) coverage: Coverage,
    pub(super) groups: BTreeMap<Group, Counts>,
    pub(super) probes: BTreeMap<FaultKind, Tallies>,
    /// What each fault would serve if it lasted, for its latest run.
    pub(super) lasting: BTreeMap<FaultKind, Vec<LastingSide>>,
    /// The level of requests that name none, by keyspace.
    default_levels: HashMap<String, Level>,
    unrecorded_requests: usize,
    is_interrupted: bool,
    pub(super) failure: Failure,
    /// The command line, with secrets masked.
    pub(super) masked_command: String,
    /// The secrets that the first run stored, which a failed run may print without storing them. `None` if some are
    /// unknown.
    first_secrets: Option<Vec<Vec<u8>>>,
}

impl Report {
    pub(super) fn new(options: &TestOptions) -> Self {
        Self {
            options: options.clone(),
            runs: Vec::new(),
            coverage: Coverage::default(),
            groups: BTreeMap::new(),
            probes: BTreeMap::new(),
            lasting: BTreeMap::new(),
            default_levels: HashMap::new(),
            unrecorded_requests: 0,
            is_interrupted: false,
            failure: Failure::default(),
            masked_command: String::new(),
            first_secrets: None,
        }
    }

    /// Masks the secrets of a run, of the first run, and of the environment.
    fn masked(&self, history: &History, text: &str) -> String {
        let (Some(mut secrets), Some(first)) = (history.secret_values(), &self.first_secrets)
        else {
            return WITHHELD.to_owned();
        };
        secrets.extend(first.iter().map(Vec::as_slice));
        secrets.extend(environment_secrets());
        mask(text, &secrets)
    }

    pub(super) fn interrupt(&mut self) {
        self.is_interrupted = true;
    }

    pub(super) fn add(&mut self, plan: &RunPlan, result: RunResult, divergence: Divergence) {
        let RunResult { failure, output, took, history, probes, lasting } = result;
        let fault = plan.trial.map(Trial::fault);
        self.default_levels.extend(history.default_levels.clone());
        for (key, events) in &history.keys {
            for event in events.iter().filter(|event| event.is_first) {
                let counts = self.counts_of(key, event);
                counts.requests += 1;
                counts.fallbacks += usize::from(event.fell_back);
            }
        }
        let evidence = failure
            .as_ref()
            .map(|_| Evidence::new(&history, &output, divergence))
            .unwrap_or_default();
        let (mut findings, mut denied, mut suspects) =
            (BTreeMap::new(), BTreeSet::new(), HashMap::new());
        for (key, anomalies) in analysis::anomalies(&history) {
            for anomaly in anomalies {
                let (kind, options) = (anomaly.kind, &self.options);
                let relevance = Relevance {
                    is_denied: options.denied.contains(&kind)
                        && !options.exemptions.iter().any(|it| it.covers(kind, key)),
                    has_effect: !anomaly.is_recovered,
                    closeness: evidence.closeness(key),
                    kind: Reverse(kind),
                    last_use: history.keys[key]
                        .iter()
                        .rev()
                        .find(|it| it.source.is_some())
                        .map_or(Duration::ZERO, |it| it.end),
                };
                *findings.entry(kind).or_default() += 1;
                denied.extend(relevance.is_denied.then_some(kind));
                let suspect: &mut (bool, Option<Reverse<FindingKind>>) =
                    suspects.entry(key).or_default();
                *suspect = (*suspect)
                    .max((relevance.is_denied, relevance.has_effect.then_some(relevance.kind)));
                self.add_anomaly(&history, key, &anomaly, relevance);
            }
        }
        for (fault, (probe, tally)) in fault.into_iter().cycle().zip(probes) {
            self.probes.entry(fault).or_default().entry(probe).or_default().add(tally);
        }
        self.lasting.extend(fault.zip(lasting));
        self.unrecorded_requests += history.unrecorded_calls;
        if self.runs.is_empty() {
            let secrets = history.secret_values();
            self.first_secrets = secrets.map(|all| all.into_iter().map(<[u8]>::to_vec).collect());
        }
        self.masked_command = self.masked(&history, &self.command());
        if failure.is_some() || !denied.is_empty() {
            let requests = timeline::around(&history, |key, event| {
                let (is_denied, kind) = suspects.get(key).copied().unwrap_or_default();
                (is_denied, evidence.closeness(key), kind, event.fault.is_some())
            });
            let closeness =
                history.keys.keys().map(|key| evidence.closeness(key)).max().unwrap_or_default();
            let output = self.masked(&history, &output);
            let lines = Vec::from_iter(output.lines());
            let output = lines[lines.len().saturating_sub(OUTPUT_LINES_MAX)..].join("\n");
            self.failure = Failure { requests, closeness, output };
        }
        self.runs.push(RunSummary {
            fault,
            repetition: plan.repetition,
            requests: history.calls,
            faulted_requests: history.faulted_calls,
            failure,
            findings,
            denied,
            took,
        });
    }

    fn counts_of(&mut self, key: &Key, event: &Event) -> &mut Counts {
        let prefix = if event.name.starts_with("lease-") {
            "(leases)".to_owned()
        } else {
            printable(key.prefix())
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

    fn add_anomaly(
        &mut self,
        history: &History,
        key: &Key,
        anomaly: &Anomaly<'_>,
        relevance: Relevance,
    ) {
        let (run, api) = (self.runs.len(), anomaly.event.api);
        let new = || Finding { count: 0, age_max: None, run, timeline: Vec::new(), api, relevance };
        let finding =
            self.counts_of(key, anomaly.event).findings.entry(anomaly.kind).or_insert_with(new);
        if finding.count == 0 || finding.run != run || relevance > finding.relevance {
            (finding.run, finding.api, finding.relevance) = (run, api, relevance);
            finding.timeline = timeline::of(history, key, anomaly);
        }
        finding.count += 1;
        finding.age_max = finding.age_max.max(anomaly.age);
    }

    fn denied_kinds(&self) -> Vec<&'static str> {
        self.runs.last().into_iter().flat_map(|run| &run.denied).map(|kind| kind.name()).collect()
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
        } else if self.options.requires_coverage && !self.coverage.gaps.is_empty() {
            Outcome::Broken
        } else {
            Outcome::Held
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
            (Outcome::Broken, None) if !self.has_failed() => {
                format!("--require-coverage applies: {} access pattern(s) did not meet their faults", self.coverage.gaps.len())
            }
            (Outcome::Broken, None) => format!("--deny {} applies {circumstances}", self.denied_kinds().join(",")),
            (Outcome::Held, _) => {
                let runs = self.runs.iter().filter(|run| run.faulted_requests > 0).count();
                format!("the command succeeded in {runs} run(s) in which its requests met a fault")
            }
            (Outcome::Open, _) if self.runs[0].requests == 0 => {
                "the command sent no request, so it met no fault. It must connect to $QUORATE_ENDPOINTS, \
                 $QUORATE_HTTP or $ETCDCTL_ENDPOINTS, or to the ports in --port or --etcd-port. If it is `go test`, add -count=1"
                    .to_owned()
            }
            (Outcome::Open, _) => "no request of the command met a fault".to_owned(),
        }
    }

    /// The findings, first those of a failed run, and among them those that are closest to the failure.
    pub(super) fn findings(&self) -> Vec<(FindingKind, &Group, &Finding)> {
        let groups = self.groups.iter();
        let mut all = Vec::from_iter(groups.flat_map(|(group, counts)| {
            counts.findings.iter().map(move |(kind, it)| (*kind, group, it))
        }));
        all.sort_by_key(|(.., finding)| {
            Reverse((self.is_in_failed_run(finding), finding.relevance))
        });
        all
    }

    pub(super) fn is_in_failed_run(&self, finding: &Finding) -> bool {
        self.has_failed() && finding.run + 1 == self.runs.len()
    }

    /// What the levels of a finding's remedy would serve if its fault lasted, and how long the fault delayed them.
    pub(super) fn cost_of(&self, kind: FindingKind, finding: &Finding) -> Option<String> {
        let fault = self.runs[finding.run].fault?;
        let (side, tallies) = (self.lasting.get(&fault)?.first()?, self.probes.get(&fault)?);
        let describe = |probe: &Probe| {
            let is_renamed = finding.api == Api::Etcd && *probe == Probe::StaleRead;
            let level =
                if is_renamed { ETCD_STALE_LEVEL.to_owned() } else { probe.level().to_string() };
            Some(format!(
                "{} of {}s at `{level}` (this short fault: {})",
                percent(Some(side.shares.get(probe)?.served)),
                probe.operation(),
                tallies.get(probe)?.delay()
            ))
        };
        let served = Vec::from_iter(kind.probes(finding.api).iter().filter_map(describe));
        (!served.is_empty()).then(|| {
            let is_session = kind == FindingKind::MissedOwnWrite && finding.api != Api::Etcd;
            let session = is_session.then_some(" A side refuses a session whose writes it lacks.");
            let (side, served) = (&side.name, served.join(", "));
            format!("If the fault lasted, {side} would serve {served}.{}", session.unwrap_or(""))
        })
    }

    /// The command line that repeats the fault of a failed run of `command`.
    pub(super) fn repeat_command(&self, command: &str) -> Option<String> {
        let last = self.runs.last().filter(|_| self.has_failed())?;
        let (fault, runs, seed) = (last.fault?.name(), last.repetition + 1, self.options.seed);
        let mut flags = format!("--seed {seed} --fault {fault} --runs {runs}");
        flags.extend(
            (!self.denied_kinds().is_empty())
                .then(|| format!(" --deny {}", self.denied_kinds().join(","))),
        );
        flags.extend((self.options.port != 0).then(|| format!(" --port {}", self.options.port)));
        flags.extend(
            (self.options.etcd_port != 0)
                .then(|| format!(" --etcd-port {}", self.options.etcd_port)),
        );
        let exemptions = self.options.exemptions.iter().filter(|_| !self.denied_kinds().is_empty());
        flags.extend(exemptions.map(|it| format!(" --exempt {}", shell_argument(&it.to_string()))));
        Some(format!("quorate dev test {flags} -- {command}"))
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
}
