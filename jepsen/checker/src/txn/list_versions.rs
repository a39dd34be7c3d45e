//! Infers the version order of lists. Each element is appended once and a read returns the whole list,
//! so a key's longest read gives the order of its appends. Every other read must be a prefix of it.

use super::graph::{Dependency, EdgeKind, Edges};
use super::store::{StepAction, Store, UNREAD};
use crate::hash::FastMap;
use crate::history::Outcome;
use crate::report::{Finding, Report};

/// Marks a missing transaction or position.
pub(super) const NONE: u32 = u32::MAX;

/// One append.
#[derive(Clone, Copy, Debug)]
pub(super) struct Append {
    pub(super) transaction: u32,
    /// Whether this is its transaction's last append to the key.
    pub(super) last: bool,
    /// Its position in the longest read.
    pub(super) position: u32,
}

/// All appends, by key and element.
pub(super) type Appends = FastMap<(u32, u32), Append>;

/// The order of one key's appends.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Order {
    /// The longest read's offset, length and transaction.
    begin: u32,
    length: u32,
    reader: u32,
    /// Where the key's writers begin in `Versions::writers`.
    writers: usize,
}

/// The orders of all keys.
pub(super) struct Versions {
    orders: Vec<Order>,
    /// For each element of a longest read, the transaction that appended it, or `NONE` if no valid one did.
    writers: Vec<u32>,
    /// For each transaction with an unknown outcome, whether a read observed one of its appends.
    pub(super) observed: Vec<bool>,
    /// The number of elements that were read but never appended.
    pub(super) garbage: u64,
    /// If set, reading an element does not prove that its transaction committed.
    allows_dirty_reads: bool,
}

impl Versions {
    /// Infers the version orders and reports the anomalies found on the way.
    pub(super) fn infer(
        store: &Store,
        appends: &mut Appends,
        allows_dirty_reads: bool,
        report: &mut Report,
    ) -> Self {
        let mut versions = Self {
            orders: longest(store),
            writers: Vec::new(),
            observed: vec![false; store.rows.len()],
            garbage: 0,
            allows_dirty_reads,
        };
        for key in 0..versions.orders.len() as u32 {
            versions.find_writers(store, appends, key, report);
        }
        versions
    }

    /// The elements of a key, in order.
    pub(super) fn order<'a>(&self, store: &'a Store, key: u32) -> &'a [u32] {
        let order = self.orders[key as usize];
        store.list(order.begin, order.length)
    }

    /// The transaction whose read defines the order of a key.
    pub(super) fn reader(&self, key: u32) -> u32 {
        self.orders[key as usize].reader
    }

    /// The transaction that appended each element of a key.
    pub(super) fn writers(&self, key: u32) -> &[u32] {
        let order = self.orders[key as usize];
        &self.writers[order.writers..order.writers + order.length as usize]
    }

    /// Whether a transaction is known to have committed: it succeeded, or a read observed it.
    pub(super) fn is_committed(&self, store: &Store, number: u32) -> bool {
        store.is_ok(number) || (self.observed[number as usize] && !self.allows_dirty_reads)
    }

    /// Finds the writers of a key's elements.
    fn find_writers(
        &mut self,
        store: &Store,
        appends: &mut Appends,
        key: u32,
        report: &mut Report,
    ) {
        self.orders[key as usize].writers = self.writers.len();
        let reader = self.orders[key as usize].reader;
        let mut aborted = None;
        for (position, element) in self.order(store, key).iter().enumerate() {
            let Some(append) = appends.get_mut(&(key, *element)) else {
                self.garbage += 1;
                self.writers.push(NONE);
                continue;
            };
            if append.position != NONE {
                report.add_finding(duplicate(store, key, *element, reader));
                self.writers.push(NONE);
                continue;
            }
            append.position = position as u32;
            let writer = append.transaction;
            match store.rows[writer as usize].outcome {
                Outcome::Fail => {
                    aborted = Some((*element, writer));
                    report.add_finding(aborted_read(store, key, *element, writer, reader));
                    self.writers.push(NONE);
                    continue;
                }
                Outcome::Unknown if self.allows_dirty_reads => {
                    self.writers.push(NONE);
                    continue;
                }
                Outcome::Unknown => self.observed[writer as usize] = true,
                Outcome::Ok => {}
            }
            self.writers.push(writer);
            if let Some((aborted, aborted_writer)) = aborted.take() {
                report.add_finding(dirty_update(store, key, aborted, aborted_writer, writer));
            }
        }
    }

    /// Marks the writers of a read's elements as observed, for a read that contradicts the version order.
    pub(super) fn mark_observed(
        &mut self,
        store: &Store,
        appends: &Appends,
        key: u32,
        list: &[u32],
    ) {
        for element in list {
            if let Some(append) = appends.get(&(key, *element))
                && store.rows[append.transaction as usize].outcome == Outcome::Unknown
            {
                self.observed[append.transaction as usize] = true;
            }
        }
    }

    /// Adds the write-write edges of all keys.
    pub(super) fn write_edges(&self, edges: &mut Edges) {
        for key in 0..self.orders.len() as u32 {
            let mut before = None;
            for writer in self.writers(key).iter().filter(|writer| **writer != NONE) {
                if let Some(before) = before {
                    edges.add(before, *writer, EdgeKind::new(Dependency::WriteWrite));
                }
                before = Some(*writer);
            }
        }
    }
}

fn longest(store: &Store) -> Vec<Order> {
    let mut orders = vec![Order::default(); store.keys.len()];
    for number in 0..store.rows.len() as u32 {
        for step in store.steps(number) {
            let order = &mut orders[step.key as usize];
            if let StepAction::Read(begin, length) = step.action
                && begin != UNREAD
                && length > order.length
            {
                (order.begin, order.length, order.reader) = (begin, length, number);
            }
        }
    }
    orders
}

/// Describes a transaction for a finding.
fn describe(store: &Store, number: u32) -> String {
    store.describe(number, "append", true)
}

fn duplicate(store: &Store, key: u32, element: u32, reader: u32) -> Finding {
    let (key, element) = (store.keys.value(key), store.values.value(element));
    let summary = format!("a read of key {key} contains {element} twice, but it was appended once");
    Finding::new("duplicate-elements", summary)
        .citing(store.locations([reader]))
        .steps(vec![describe(store, reader)])
}

fn aborted_read(store: &Store, key: u32, element: u32, writer: u32, reader: u32) -> Finding {
    let (key, element) = (store.keys.value(key), store.values.value(element));
    let summary = format!("a read of key {key} contains {element}, whose transaction failed");
    Finding::new("G1a", summary).citing(store.locations([writer, reader])).steps(vec![
        format!("failed: {}", describe(store, writer)),
        format!("reader: {}", describe(store, reader)),
    ])
}

fn dirty_update(
    store: &Store,
    key: u32,
    aborted: u32,
    aborted_writer: u32,
    later_writer: u32,
) -> Finding {
    let (key, element) = (store.keys.value(key), store.values.value(aborted));
    let summary =
        format!("a transaction appended to key {key} after {element}, whose transaction failed");
    Finding::new("dirty-update", summary)
        .citing(store.locations([aborted_writer, later_writer]))
        .steps(vec![
            format!("failed: {}", describe(store, aborted_writer)),
            format!("later append: {}", describe(store, later_writer)),
        ])
}
