//! Checks transactions that read and append to per-key lists.
//!
//! Every committed append that was read has a position in its key's version order. Appends that were
//! never read follow all that were.

use super::cycles::{Cycles, cycles};
use super::graph::{Dependency, EdgeKind, Edges};
use super::lattice;
use super::list_versions::{Append, Appends, NONE, Versions};
use super::store::{StepAction, Store, UNREAD};
use super::verdict::{Claim, StepSyntax};
use crate::budget::{Budget, LimitExceeded};
use crate::checker::{Checker, ModelMismatch};
use crate::hash::FastMap;
use crate::history::{Operation, Outcome};
use crate::report::{Finding, Report};

const STEP_SYNTAX: StepSyntax = StepSyntax { write: "append", lists: true };

/// Checks list-append transactions.
pub struct ListAppend {
    consistency: &'static str,
    closed: bool,
    store: Store,
    appends: Appends,
}

impl ListAppend {
    /// Creates a checker for the consistency model `consistency` (see [`super::parse_consistency`]). If
    /// `closed`, only the history's clients write, so reading an element that was never appended is an
    /// anomaly.
    pub fn new(consistency: &'static str, closed: bool) -> Self {
        Self { consistency, closed, store: Store::default(), appends: Appends::default() }
    }

    fn run(
        &mut self,
        report: &mut Report,
        budget: &mut Budget<'_>,
    ) -> Result<Cycles, LimitExceeded> {
        let mut versions = Versions::infer(
            &self.store,
            &mut self.appends,
            lattice::allows_dirty_reads(self.consistency),
            report,
        );
        budget.check_deadline()?;
        let mut reads = Reads::default();
        let mut edges = Edges::new(self.store.rows.len() as u32);
        for number in 0..self.store.rows.len() as u32 {
            if self.store.is_ok(number) {
                let mut pass = TransactionPass {
                    store: &self.store,
                    appends: &self.appends,
                    versions: &mut versions,
                    reads: &mut reads,
                    edges: &mut edges,
                    report,
                };
                pass.transaction(number);
            }
        }
        budget.check_deadline()?;
        versions.write_edges(&mut edges);
        self.add_unobserved_edges(&versions, &mut reads, &mut edges);
        let assumption = lattice::assumption(self.consistency);
        let committed = |number: u32| versions.is_committed(&self.store, number);
        self.store.add_order_edges(&mut edges, assumption, &committed);
        self.report_garbage(&versions, report);
        budget.check_deadline()?;
        cycles(&edges.into_graph(), assumption, budget)
    }

    /// Orders unread appends after the key's last observed append, and after all reads of the full list.
    fn add_unobserved_edges(&self, versions: &Versions, reads: &mut Reads, edges: &mut Edges) {
        let mut unread: FastMap<u32, Vec<u32>> = FastMap::default();
        for number in 0..self.store.rows.len() as u32 {
            if !versions.is_committed(&self.store, number) {
                continue;
            }
            for step in self.store.steps(number) {
                if let StepAction::Write(element) = step.action
                    && self.appends[&(step.key, element)].position == NONE
                {
                    let writers = unread.entry(step.key).or_default();
                    if writers.last() != Some(&number) {
                        writers.push(number);
                    }
                }
            }
        }
        for (key, writers) in &unread {
            let read = versions.writers(*key).iter().rev();
            let last = read.copied().find(|writer| *writer != NONE);
            let last: Vec<u32> = last.into_iter().collect();
            edges.add_all(&last, writers, EdgeKind::new(Dependency::WriteWrite));
            if let Some(readers) = reads.full_readers.get_mut(key) {
                readers.dedup();
                edges.add_all(readers, writers, EdgeKind::new(Dependency::ReadWrite));
            }
        }
    }

    fn report_garbage(&self, versions: &Versions, report: &mut Report) {
        let count = versions.garbage;
        match (count, self.closed) {
            (0, _) => {}
            (_, true) => {
                let summary = format!("{count} elements were read but never appended");
                report.add_finding(Finding::new("garbage-read", summary));
            }
            (_, false) => report.remarks.push(format!(
                "{count} elements were read that no transaction of the history appended"
            )),
        }
    }
}

impl Checker for ListAppend {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        let number = self.store.add(operation, STEP_SYNTAX.write, STEP_SYNTAX.lists)?;
        let steps = self.store.steps(number);
        for (at, step) in steps.iter().enumerate() {
            let StepAction::Write(element) = step.action else {
                continue;
            };
            let more = |later: &super::store::Step| {
                later.key == step.key && matches!(later.action, StepAction::Write(_))
            };
            let append = Append {
                transaction: number,
                last: !steps[at + 1..].iter().any(more),
                position: NONE,
            };
            if self.appends.insert((step.key, element), append).is_some() {
                let (key, value) =
                    (self.store.keys.value(step.key), self.store.values.value(element));
                let message =
                    format!("{value} is appended to key {key} twice: elements must be unique");
                return Err(ModelMismatch::new(operation, message));
            }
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

/// Data collected from all reads.
#[derive(Default)]
struct Reads {
    /// For each key, the transactions that read its longest observed list.
    full_readers: FastMap<u32, Vec<u32>>,
    /// For each version (key and length), the first transaction that read it and then wrote the key.
    updates: FastMap<(u32, u32), u32>,
}

/// A transaction's view of one key so far.
struct KeyView {
    key: u32,
    /// The offset and length of the list from its first read.
    read: Option<(u32, u32)>,
    /// The length of the version that it read, as written by other transactions.
    version: Option<u32>,
    appended: Vec<u32>,
}

/// One pass over a committed transaction.
struct TransactionPass<'a> {
    store: &'a Store,
    appends: &'a Appends,
    versions: &'a mut Versions,
    reads: &'a mut Reads,
    edges: &'a mut Edges,
    report: &'a mut Report,
}

impl TransactionPass<'_> {
    fn transaction(&mut self, number: u32) {
        let mut view: Vec<KeyView> = Vec::new();
        for step in self.store.steps(number) {
            let at = view.iter().position(|view| view.key == step.key);
            let at = at.unwrap_or_else(|| {
                view.push(KeyView {
                    key: step.key,
                    read: None,
                    version: None,
                    appended: Vec::new(),
                });
                view.len() - 1
            });
            match step.action {
                StepAction::Write(element) => {
                    view[at].appended.push(element);
                    if let (Some(version), 1) = (view[at].version, view[at].appended.len()) {
                        self.update(number, step.key, version);
                    }
                }
                StepAction::Read(UNREAD, _) => {}
                StepAction::Read(begin, length) => self.read(number, &mut view[at], begin, length),
            }
        }
    }

    fn describe(&self, number: u32) -> String {
        self.store.describe(number, STEP_SYNTAX.write, STEP_SYNTAX.lists)
    }

    /// Reports a lost update if another transaction also read this version and appended to it.
    fn update(&mut self, number: u32, key: u32, version: u32) {
        let first = *self.reads.updates.entry((key, version)).or_insert(number);
        if first != number {
            let key = self.store.keys.value(key);
            let summary = format!(
                "two transactions read the same version of key {key}, and both appended to it"
            );
            let steps = vec![self.describe(first), self.describe(number)];
            self.report.add_finding(
                Finding::new("lost-update", summary)
                    .citing(self.store.locations([first, number]))
                    .steps(steps),
            );
        }
    }

    fn read(&mut self, number: u32, view: &mut KeyView, begin: u32, length: u32) {
        let list = self.store.list(begin, length);
        let is_consistent = match view.read {
            Some((begin, length)) => {
                let before = self.store.list(begin, length);
                list.len() == before.len() + view.appended.len()
                    && list.starts_with(before)
                    && list.ends_with(&view.appended)
            }
            None => list.ends_with(&view.appended),
        };
        if !is_consistent {
            self.report_internal(number, view, list);
        }
        if !is_consistent || view.read.is_some() {
            return;
        }
        let own = view.appended.len() as u32;
        // Track the transaction's own appends from this read onward.
        view.read = Some((begin, length));
        view.appended.clear();
        let order = self.versions.order(self.store, view.key);
        if !order.starts_with(list) {
            self.report_incompatible(number, view.key, list);
            return;
        }
        if own == 0 {
            view.version = Some(length);
        }
        self.version(number, view.key, length - own);
    }

    /// Adds the edges and anomalies implied by a read of a key's first `length` elements.
    fn version(&mut self, number: u32, key: u32, length: u32) {
        let writers = self.versions.writers(key);
        let (before, after) = writers.split_at(length as usize);
        if let Some(writer) = before.iter().rev().find(|writer| **writer != NONE) {
            self.edges.add(*writer, number, EdgeKind::new(Dependency::WriteRead));
        }
        match after.iter().find(|writer| **writer != NONE) {
            Some(writer) => self.edges.add(number, *writer, EdgeKind::new(Dependency::ReadWrite)),
            None => self.reads.full_readers.entry(key).or_default().push(number),
        }
        let last =
            length.checked_sub(1).map(|at| self.versions.order(self.store, key)[at as usize]);
        let append = last.and_then(|element| self.appends.get(&(key, element)));
        let Some(append) = append else {
            return;
        };
        let own = append.transaction == number;
        let failed = self.store.rows[append.transaction as usize].outcome == Outcome::Fail;
        let key = self.store.keys.value(key);
        let (anomaly, message) = match (own, failed, append.last) {
            (true, ..) => ("future-read", "an element that it appends later"),
            (false, false, false) => ("G1b", "an intermediate state of another transaction"),
            (false, true, _) | (false, false, true) => return,
        };
        let summary = format!("a transaction's read of key {key} returned {message}");
        let mut steps = vec![self.describe(append.transaction), self.describe(number)];
        steps.dedup();
        let finding = Finding::new(anomaly, summary)
            .citing(self.store.locations([append.transaction, number]))
            .steps(steps);
        self.report.add_finding(finding);
    }

    fn report_internal(&mut self, number: u32, view: &KeyView, list: &[u32]) {
        let key = self.store.keys.value(view.key);
        let list: Vec<String> =
            list.iter().map(|id| self.store.values.value(*id).to_string()).collect();
        let summary = format!(
            "a transaction's read of key {key}, [{}], contradicts its earlier reads and appends",
            list.join(" ")
        );
        let steps = vec![self.describe(number)];
        self.report.add_finding(
            Finding::new("internal", summary).citing(self.store.locations([number])).steps(steps),
        );
    }

    fn report_incompatible(&mut self, number: u32, key: u32, list: &[u32]) {
        self.versions.mark_observed(self.store, self.appends, key, list);
        let reader = self.versions.reader(key);
        let longest = self.versions.order(self.store, key).iter();
        let longest: Vec<String> =
            longest.map(|id| self.store.values.value(*id).to_string()).collect();
        let key = self.store.keys.value(key);
        let summary = format!("two reads of key {key} imply incompatible append orders");
        let steps = vec![self.describe(number), format!("another read: [{}]", longest.join(" "))];
        self.report.add_finding(
            Finding::new("incompatible-order", summary)
                .citing(self.store.locations([reader, number]))
                .steps(steps),
        );
    }
}
