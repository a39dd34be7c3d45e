//! Checks transactions that read and write per-key registers. Each value is written once.
//!
//! Values do not reveal the version order, so it is inferred. Nil comes first, and a transaction's
//! write follows the version that it read. If the requested model guarantees session or real-time
//! order, versions also follow the order of the transactions that access them. Each rule applies only
//! under the models that imply it.

use super::components::components;
use super::cycles::{Cycles, cycles};
use super::graph::{Assumption, Dependency, EdgeFilter, EdgeKind, Edges};
use super::lattice;
use super::register_order::{KeyAccess, order_by_access};
use super::store::{StepAction, Store, UNREAD};
use super::verdict::{Claim, StepSyntax};
use crate::budget::{Budget, LimitExceeded};
use crate::checker::{Checker, ModelMismatch};
use crate::hash::FastMap;
use crate::history::{Operation, Outcome};
use crate::report::{Finding, Report};
use crate::value::Value;

const STEP_SYNTAX: StepSyntax = StepSyntax { write: "w", lists: false };

/// Marks a version that has no writer.
const NONE: u32 = u32::MAX;

/// Checks read-write register transactions.
pub struct RwRegister {
    consistency: &'static str,
    closed: bool,
    store: Store,
    versions: Vec<Version>,
    numbers: FastMap<(u32, u32), u32>,
}

/// One value of one key.
#[derive(Clone, Debug)]
struct Version {
    key: u32,
    value: u32,
    /// The writing transaction. `NONE` for nil, and for values that the history does not write.
    writer: u32,
    /// Whether this is its transaction's last write to the key.
    last: bool,
    /// The transactions that read it before writing the key themselves (external reads).
    readers: Vec<u32>,
}

impl RwRegister {
    /// Creates a checker for the consistency model `consistency` (see [`super::parse_consistency`]). If
    /// `closed`, only the history's clients write, so reading a value that was never written is an
    /// anomaly.
    pub fn new(consistency: &'static str, closed: bool) -> Self {
        Self {
            consistency,
            closed,
            store: Store::default(),
            versions: Vec::new(),
            numbers: FastMap::default(),
        }
    }

    fn version(&mut self, key: u32, value: u32) -> u32 {
        let next = self.versions.len() as u32;
        let number = *self.numbers.entry((key, value)).or_insert(next);
        if number == next {
            self.versions.push(Version {
                key,
                value,
                writer: NONE,
                last: false,
                readers: Vec::new(),
            });
        }
        number
    }

    fn is_nil(&self, version: u32) -> bool {
        let version = &self.versions[version as usize];
        version.writer == NONE && self.store.values.value(version.value).is_nil()
    }

    fn describe(&self, number: u32) -> String {
        self.store.describe(number, STEP_SYNTAX.write, STEP_SYNTAX.lists)
    }

    fn run(
        &mut self,
        report: &mut Report,
        budget: &mut Budget<'_>,
    ) -> Result<Cycles, LimitExceeded> {
        let mut accesses = Vec::new();
        let mut garbage = 0;
        for number in 0..self.store.rows.len() as u32 {
            self.transaction(number, &mut accesses, &mut garbage, report);
        }
        budget.check_deadline()?;
        self.lost_updates(&accesses, report);
        self.report_garbage(garbage, report);
        let assumption = lattice::assumption(self.consistency);
        let committed: Vec<bool> = self.committed();
        accesses.retain(|access| committed[access.transaction as usize]);
        let order = self.version_order(&accesses, assumption);
        self.report_cyclic_versions(&order, assumption, report);
        let mut edges = Edges::new(self.store.rows.len() as u32);
        self.edges(&order, &committed, &mut edges);
        self.store.add_order_edges(&mut edges, assumption, &|number| committed[number as usize]);
        budget.check_deadline()?;
        cycles(&edges.into_graph(), assumption, budget)
    }

    /// For each transaction, whether it is known to have committed: it succeeded, or a read observed it.
    fn committed(&self) -> Vec<bool> {
        let rows = 0..self.store.rows.len() as u32;
        let mut committed: Vec<bool> = rows.map(|number| self.store.is_ok(number)).collect();
        for version in &self.versions {
            if version.writer != NONE && !version.readers.is_empty() {
                let outcome = self.store.rows[version.writer as usize].outcome;
                committed[version.writer as usize] |= outcome == Outcome::Unknown;
            }
        }
        committed
    }

    /// Checks a transaction's internal consistency and records the keys that it accesses.
    fn transaction(
        &mut self,
        number: u32,
        accesses: &mut Vec<KeyAccess>,
        garbage: &mut u64,
        report: &mut Report,
    ) {
        let steps = self.store.steps(number).to_vec();
        let begin = accesses.len();
        for step in steps {
            let at = accesses[begin..].iter().position(|access| access.key == step.key);
            let at = at.map_or_else(
                || {
                    accesses.push(KeyAccess::new(&self.store, number, step.key));
                    accesses.len() - 1
                },
                |at| begin + at,
            );
            let access = &mut accesses[at];
            match step.action {
                StepAction::Read(UNREAD, _) => {}
                StepAction::Write(value) => {
                    access.wrote = Some(self.numbers[&(step.key, value)]);
                }
                StepAction::Read(begin, _) => {
                    let version = self.version(step.key, self.store.read_values[begin as usize]);
                    let expected = access.wrote.or(access.read);
                    if expected.is_none() {
                        access.read = Some(version);
                        self.external_read(number, version, garbage, report);
                    } else if expected != Some(version) {
                        let key = self.store.keys.value(step.key);
                        let summary = format!(
                            "a transaction's read of key {key} contradicts its earlier reads and \
                             writes"
                        );
                        let steps = vec![self.describe(number)];
                        report.add_finding(
                            Finding::new("internal", summary)
                                .citing(self.store.locations([number]))
                                .steps(steps),
                        );
                    }
                }
            }
        }
    }

    /// Records and checks an external read: one that precedes the transaction's own writes of the key.
    fn external_read(&mut self, number: u32, version: u32, garbage: &mut u64, report: &mut Report) {
        self.versions[version as usize].readers.push(number);
        let Version { key, value, writer, last, .. } = self.versions[version as usize];
        if writer == NONE {
            *garbage += u64::from(!self.is_nil(version));
            return;
        }
        let failed = self.store.rows[writer as usize].outcome == Outcome::Fail;
        let (anomaly, message) = match (failed, writer == number) {
            (true, _) => ("G1a", "whose transaction failed"),
            (false, true) => ("future-read", "which the same transaction writes later"),
            (false, false) if !last => ("G1b", "which its transaction later overwrote"),
            (false, false) => return,
        };
        let (key, value) = (self.store.keys.value(key), self.store.values.value(value));
        let summary = format!("a read of key {key} returned {value}, {message}");
        let steps = vec![self.describe(writer), self.describe(number)];
        report.add_finding(
            Finding::new(anomaly, summary)
                .citing(self.store.locations([writer, number]))
                .steps(steps),
        );
    }

    /// Reports pairs of transactions that read the same version and both overwrote it.
    fn lost_updates(&self, accesses: &[KeyAccess], report: &mut Report) {
        let mut updates: FastMap<u32, u32> = FastMap::default();
        for access in accesses {
            let (Some(read), Some(_)) = (access.read, access.wrote) else {
                continue;
            };
            let first = *updates.entry(read).or_insert(access.transaction);
            if first != access.transaction {
                let key = self.store.keys.value(access.key);
                let summary = format!(
                    "two transactions read the same version of key {key}, and both wrote it"
                );
                let steps = vec![self.describe(first), self.describe(access.transaction)];
                report.add_finding(
                    Finding::new("lost-update", summary)
                        .citing(self.store.locations([first, access.transaction]))
                        .steps(steps),
                );
            }
        }
    }

    fn report_garbage(&self, count: u64, report: &mut Report) {
        match (count, self.closed) {
            (0, _) => {}
            (_, true) => {
                let summary = format!("{count} reads returned values that were never written");
                report.add_finding(Finding::new("garbage-read", summary));
            }
            (_, false) => report.remarks.push(format!(
                "{count} reads returned values that no transaction in the history wrote"
            )),
        }
    }

    /// Infers ordered pairs of versions. Nil is omitted, because it precedes all versions.
    fn version_order(
        &mut self,
        accesses: &[KeyAccess],
        assumption: Assumption,
    ) -> Vec<(u32, u32, Assumption)> {
        let mut order = Vec::new();
        if lattice::allows_dirty_reads(self.consistency) {
            return order;
        }
        for access in accesses {
            if let (Some(read), Some(wrote)) = (access.read, access.wrote) {
                order.push((read, wrote, Assumption::Values));
            }
        }
        // Weaker models allow stale reads.
        if lattice::implies(self.consistency, "snapshot-isolation") {
            order_by_access(accesses, assumption, &mut order);
        }
        // Skip versions without a writer: they have no node in the graph.
        let has_writer = |version: u32| self.versions[version as usize].writer != NONE;
        order.retain(|(before, after, _)| {
            before != after && has_writer(*before) && has_writer(*after)
        });
        order.sort_unstable();
        order.dedup_by_key(|(before, after, _)| (*before, *after));
        order
    }

    fn report_cyclic_versions(
        &self,
        order: &[(u32, u32, Assumption)],
        assumption: Assumption,
        report: &mut Report,
    ) {
        let mut edges = Edges::new(self.versions.len() as u32);
        for (before, after, assumption) in order {
            edges.add(*before, *after, EdgeKind::assuming(Dependency::WriteWrite, *assumption));
        }
        let graph = edges.into_graph();
        for assumption in Assumption::ALL.into_iter().filter(|at| *at <= assumption) {
            let allowed = EdgeFilter { dependency: Dependency::WriteWrite, assumption };
            for component in components(&graph, allowed, None) {
                let key = self.versions[component[0] as usize].key;
                let values = component.iter().map(|version| self.versions[*version as usize].value);
                let values = values.map(|value| self.store.values.value(value).to_string());
                let values = values.collect::<Vec<_>>().join(", ");
                let suffix = match assumption {
                    Assumption::Values => "",
                    Assumption::Session => "-process",
                    Assumption::Realtime => "-realtime",
                };
                let key = self.store.keys.value(key);
                let summary = format!("the version order of key {key} is cyclic: {values}");
                report.add_finding(Finding::new(format!("cyclic-versions{suffix}"), summary));
            }
            if !report.findings.is_empty() {
                return;
            }
        }
    }

    fn edges(&self, order: &[(u32, u32, Assumption)], committed: &[bool], edges: &mut Edges) {
        for version in self.versions.iter().filter(|version| version.writer != NONE) {
            for reader in &version.readers {
                edges.add(version.writer, *reader, EdgeKind::new(Dependency::WriteRead));
            }
        }
        for (before, after, assumption) in order {
            let (before, after) =
                (&self.versions[*before as usize], &self.versions[*after as usize]);
            if !committed[after.writer as usize] {
                continue;
            }
            edges.add(
                before.writer,
                after.writer,
                EdgeKind::assuming(Dependency::WriteWrite, *assumption),
            );
            for reader in &before.readers {
                edges.add(
                    *reader,
                    after.writer,
                    EdgeKind::assuming(Dependency::ReadWrite, *assumption),
                );
            }
        }
        let mut writers: FastMap<u32, Vec<u32>> = FastMap::default();
        for version in self.versions.iter().filter(|version| version.last) {
            if committed[version.writer as usize] {
                writers.entry(version.key).or_default().push(version.writer);
            }
        }
        for (number, version) in self.versions.iter().enumerate() {
            let Some(writers) = writers.get_mut(&version.key) else {
                continue;
            };
            if self.is_nil(number as u32) {
                writers.sort_unstable();
                edges.add_all(&version.readers, writers, EdgeKind::new(Dependency::ReadWrite));
            }
        }
    }
}

impl Checker for RwRegister {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        let number = self.store.add(operation, STEP_SYNTAX.write, STEP_SYNTAX.lists)?;
        let steps = self.store.steps(number).to_vec();
        for (at, step) in steps.iter().enumerate() {
            let StepAction::Write(value) = step.action else {
                continue;
            };
            if self.store.values.value(value) == &Value::Nil {
                return Err(ModelMismatch::new(
                    operation,
                    "cannot write nil: it denotes the initial state",
                ));
            }
            let version = self.version(step.key, value);
            let version = &mut self.versions[version as usize];
            if version.writer != NONE {
                let (key, value) =
                    (self.store.keys.value(step.key), self.store.values.value(value));
                let message =
                    format!("{value} is written to key {key} twice: values must be unique");
                return Err(ModelMismatch::new(operation, message));
            }
            version.writer = number;
            version.last = !steps[at + 1..]
                .iter()
                .any(|later| later.key == step.key && matches!(later.action, StepAction::Write(_)));
        }
        Ok(())
    }

    fn check(mut self: Box<Self>, budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(self.store.rows.len() as u64);
        let cycles = self.run(&mut report, budget);
        let claim = Claim {
            store: &self.store,
            syntax: &STEP_SYNTAX,
            consistency: self.consistency,
            closed: self.closed,
        };
        claim.decide(report, cycles, budget)
    }
}
