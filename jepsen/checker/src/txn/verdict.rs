//! Derives the verdict for the requested consistency model from the anomalies, and describes cycles.

use super::cycles::{Cycle, Cycles};
use super::graph::{Assumption, Dependency, EdgeKind};
use super::lattice;
use super::observations::{BadRead, Observations, Unwritten};
use super::store::{StepAction, Store, UNREAD};
use super::witness::{self, NoWitness};
use crate::budget::{Budget, LimitExceeded};
use crate::picture::Picture;
use crate::report::{Finding, Report, Verdict};

/// How a model's steps are described.
pub(super) struct StepSyntax {
    /// The name of a write step.
    pub(super) write: &'static str,
    /// Whether reads return lists.
    pub(super) lists: bool,
}

/// A history, and the model that it is claimed to satisfy.
pub(super) struct Claim<'a> {
    pub(super) store: &'a Store,
    pub(super) syntax: &'a StepSyntax,
    pub(super) consistency: &'static str,
    /// Whether only the history's clients write.
    pub(super) closed: bool,
}

impl Claim<'_> {
    /// Completes a report of inferred anomalies. It stays valid only if there is a witness.
    pub(super) fn decide(
        &self,
        mut report: Report,
        cycles: Result<Cycles, LimitExceeded>,
        budget: &mut Budget<'_>,
    ) -> Report {
        let consistency = self.consistency;
        for (name, cycle) in cycles.iter().flat_map(|cycles| &cycles.found) {
            report.add_finding(finding(name, cycle, self.store, self.syntax));
        }
        report.ruled_out = lattice::ruled_out(report.counts.iter().map(|(name, _)| name.as_str()));
        if report.ruled_out.iter().any(|model| lattice::implies(consistency, model)) {
            report.verdict = Verdict::Invalid;
        }
        if let Err(limit) = cycles {
            report.unknown(limit);
        }
        if report.verdict != Verdict::Valid {
            return report;
        }
        let unwritten = if self.closed { Unwritten::Forbidden } else { Unwritten::Preloaded };
        match self.find_witness(unwritten, budget) {
            Ok(()) if report.ruled_out.is_empty() => {}
            Ok(()) => {
                report.remarks.push(format!("none of the anomalies found rules out {consistency}"))
            }
            Err(NoWitness::Undecided(reason)) => return report.inconclusive(&reason),
            Err(NoWitness::BadRead(read)) => report.invalid(self.bad_read(&read)),
            Err(NoWitness::Impossible) => report.invalid(self.no_order()),
        }
        if report.verdict == Verdict::Invalid {
            report.ruled_out.retain(|model| !lattice::implies(model, consistency));
            report.ruled_out.push(consistency);
        }
        report
    }

    fn find_witness(&self, unwritten: Unwritten, budget: &mut Budget<'_>) -> Result<(), NoWitness> {
        let allows_dirty_reads = lattice::allows_dirty_reads(self.consistency);
        let observations =
            Observations::collect(self.store, self.syntax, unwritten, allows_dirty_reads)
                .map_err(NoWitness::BadRead)?;
        match witness::find(self.store, &observations, self.consistency, budget) {
            Err(NoWitness::BadRead(_) | NoWitness::Impossible) if observations.assumes_preload => {
                self.find_witness(Unwritten::External, budget)?;
                let reason = "the history reads values that it never writes. It is invalid if they were preloaded, \
                              and valid if other clients wrote them meanwhile; add their writes to the history";
                Err(NoWitness::Undecided(reason.to_owned()))
            }
            result => result,
        }
    }

    fn bad_read(&self, read: &BadRead) -> Finding {
        let (store, syntax) = (self.store, self.syntax);
        let [anomaly, problem] = read.anomaly.describe();
        let key = store.keys.value(read.key);
        let writer = read.writer.filter(|writer| (*writer as usize) < store.rows.len());
        let cited = writer.into_iter().chain([read.transaction]);
        Finding::new(anomaly, format!("a transaction's read of key {key} {problem}"))
            .citing(cited.clone().flat_map(|it| store.locations([it])))
            .steps(cited.map(|it| store.describe(it, syntax.write, syntax.lists)).collect())
    }

    fn no_order(&self) -> Finding {
        let anomaly = match self.consistency {
            "serializable" => "no-serial-order",
            "strong-session-serializable" => "no-serial-order-process",
            lattice::STRICT => "no-serial-order-realtime",
            _ => "no-version-order",
        };
        Finding::new(
            anomaly,
            format!(
                "the transactions violate {} under every order of each key's writes",
                self.consistency
            ),
        )
    }
}

fn finding(name: &str, cycle: &Cycle, store: &Store, syntax: &StepSyntax) -> Finding {
    let count = cycle.len();
    let kind = match name.split_once('-').map_or(name, |(base, _)| base) {
        "G0" => "a cycle of write-write dependencies",
        "G1c" => "a cycle of write-write and write-read dependencies",
        "G" if name.starts_with("G-single") => "a cycle with one read-write dependency",
        "G" => "a cycle with non-adjacent read-write dependencies",
        _ => "a cycle with read-write dependencies",
    };
    let summary = format!("{kind}: {count} transactions, each of which must precede the next");
    let mut steps: Vec<String> = Vec::new();
    for (at, (node, _)) in cycle.iter().enumerate() {
        let described = store.describe(*node, syntax.write, syntax.lists);
        steps.push(format!("T{} = {described}", at + 1));
    }
    for (at, (node, kind)) in cycle.iter().enumerate() {
        let next = (at + 1) % count;
        let reason = explain_edge(store, *node, cycle[next].0, *kind, syntax);
        steps.push(format!("T{} < T{}: {reason}", at + 1, next + 1));
    }
    let nodes = steps[..count].iter().cloned();
    let picture = Picture::Cycle(nodes.zip(steps[count..].iter().cloned()).collect());
    let mut cited: Vec<_> = cycle.iter().flat_map(|(node, _)| store.locations([*node])).collect();
    cited.sort_by_key(|location| location.lines());
    Finding::new(name, summary).citing(cited).steps(steps).picture(picture)
}

/// Explains why one transaction precedes another.
fn explain_edge(store: &Store, from: u32, to: u32, kind: EdgeKind, syntax: &StepSyntax) -> String {
    let key = shared_key(store, from, to, kind.dependency);
    let key = key.map(|key| format!(" of key {key}")).unwrap_or_default();
    let explanation = match kind.dependency {
        Dependency::WriteWrite => format!("the second's write{key} came after the first's"),
        Dependency::WriteRead => format!("the second read the first's write{key}"),
        Dependency::ReadWrite if syntax.lists => {
            format!("the first read a version{key} without the second's write")
        }
        Dependency::ReadWrite => {
            format!("the first read a version{key} that the second's write replaced")
        }
        Dependency::Order | Dependency::Link => String::new(),
    };
    let assumption = match kind.assumption {
        Assumption::Values => "",
        Assumption::Session => "one process ran the first before the second",
        Assumption::Realtime => "the first completed before the second started",
    };
    match (explanation.is_empty(), assumption.is_empty()) {
        (false, false) => {
            format!("{explanation} (version order inferred from accesses where {assumption})")
        }
        (false, true) => explanation,
        (true, _) => assumption.to_owned(),
    }
}

/// The keys that both transactions access in the way that `dependency` implies. At least one causes the edge.
fn shared_key(store: &Store, from: u32, to: u32, dependency: Dependency) -> Option<String> {
    let writes = |act: StepAction| matches!(act, StepAction::Write(_));
    let reads = |act: StepAction| matches!(act, StepAction::Read(begin, _) if begin != UNREAD);
    let fits = |first: StepAction, second: StepAction| match dependency {
        Dependency::WriteWrite => writes(first) && writes(second),
        Dependency::WriteRead => writes(first) && reads(second),
        Dependency::ReadWrite => reads(first) && writes(second),
        Dependency::Order | Dependency::Link => false,
    };
    let pairs = store.steps(from).iter().flat_map(|first| {
        let seconds = store.steps(to).iter();
        seconds.map(move |second| (first, second))
    });
    let mut keys: Vec<u32> = pairs
        .filter(|(first, second)| first.key == second.key && fits(first.action, second.action))
        .map(|(first, _)| first.key)
        .collect();
    keys.sort_unstable();
    keys.dedup();
    let keys = keys.iter().map(|key| store.keys.value(*key).to_string());
    let keys: Vec<String> = keys.collect();
    (!keys.is_empty()).then(|| keys.join(" or "))
}
