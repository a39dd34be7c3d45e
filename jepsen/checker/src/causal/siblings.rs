//! Checks siblings: no write is lost, no replaced value is resurrected, and replicas converge.
//!
//! A write lists the values that its client had seen. It replaces them and, transitively, the values
//! that they replaced. Values are unique per key. Reads may be arbitrarily stale, but must not return a
//! value together with one that replaced it. A `final-read` runs after the cluster has healed and
//! converged, and must return exactly the values that were written and not replaced.

use super::{context, key, shown, written};
use crate::budget::Budget;
use crate::checker::{Checker, Misfit};
use crate::hash::{QuickMap, QuickSet};
use crate::history::{Operation, Outcome};
use crate::intern::Interner;
use crate::report::{Finding, Place, Report};
use crate::value::Value;

/// Marks a value that has no writer.
const NONE: u32 = u32::MAX;

/// Checks siblings, one key at a time.
#[derive(Default)]
pub struct Siblings {
    keys: QuickMap<Value, Key>,
    names: Vec<Value>,
    operations: u64,
}

/// The history of one key.
#[derive(Default)]
struct Key {
    values: Interner,
    writes: Vec<Write>,
    /// For each value, the index of its write.
    writers: Vec<u32>,
    reads: Vec<(Vec<u32>, Place)>,
    last: Vec<(Vec<u32>, Place)>,
}

/// A write, or a delete if `value` is `None`.
struct Write {
    value: Option<u32>,
    replaces: Vec<u32>,
    outcome: Outcome,
    place: Place,
}

impl Checker for Siblings {
    fn operation(&mut self, operation: &Operation) -> Result<(), Misfit> {
        self.operations += 1;
        let name = key(operation)?;
        if !self.keys.contains_key(&name) {
            self.names.push(name.clone());
        }
        let key = self.keys.entry(name).or_default();
        match (&*operation.f, operation.outcome) {
            ("write", _) => {
                let (value, context) = written(operation)?;
                key.write(operation, Some(&value), &context)
            }
            ("delete", _) => key.write(operation, None, &context(operation)?),
            ("read" | "final-read", Outcome::Ok) => {
                let ids = shown(operation)?.iter().map(|value| key.values.id(value));
                let mut ids: Vec<u32> = ids.collect();
                ids.sort_unstable();
                ids.dedup();
                let read = (ids, Place::of(operation));
                match &*operation.f {
                    "read" => key.reads.push(read),
                    _ => key.last.push(read),
                }
                Ok(())
            }
            ("read" | "final-read", Outcome::Fail | Outcome::Unknown) => Ok(()),
            _ => Err(Misfit::function(
                operation,
                "read, write, delete, final-read",
            )),
        }
    }

    fn check(mut self: Box<Self>, budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(self.operations);
        for name in &self.names {
            if let Err(spent) = budget.look() {
                report.unknown(spent);
                break;
            }
            if let Some(key) = self.keys.get_mut(name) {
                report.absorb(&name.label(), key.check());
            }
        }
        report
    }
}

impl Key {
    fn write(
        &mut self,
        operation: &Operation,
        value: Option<&Value>,
        context: &[Value],
    ) -> Result<(), Misfit> {
        let id = value.map(|value| self.values.id(value));
        let replaces = context.iter().map(|value| self.values.id(value)).collect();
        if let (Some(id), Some(value)) = (id, value) {
            let at = id as usize;
            self.writers.resize(self.writers.len().max(at + 1), NONE);
            if self.writers[at] != NONE {
                let what = format!("{value} is written twice: the values of a key must be unique");
                return Err(Misfit::new(operation, what));
            }
            self.writers[at] = self.writes.len() as u32;
        }
        self.writes.push(Write {
            value: id,
            replaces,
            outcome: operation.outcome,
            place: Place::of(operation),
        });
        Ok(())
    }

    fn writer(&self, value: u32) -> Option<&Write> {
        let number = *self.writers.get(value as usize)?;
        self.writes.get(number as usize)
    }

    fn check(&mut self) -> Report {
        let mut report = Report::valid(0);
        self.writers.resize(self.values.len(), NONE);
        for (read, place) in self.reads.iter().chain(&self.last) {
            self.unwritten(read, *place, &mut report);
            self.beside(read, *place, &mut report);
        }
        let mut ends = self.last.iter();
        let Some((end, place)) = ends.next() else {
            report
                .remarks
                .push("no final-read: lost writes cannot be detected".to_owned());
            return report;
        };
        for (other, other_place) in ends.filter(|(other, _)| other != end) {
            let (one, other) = (self.told(end), self.told(other));
            let summary =
                format!("final reads differ: {one} ({place}) and {other} ({other_place})");
            report.invalid(Finding::new("diverged", summary));
        }
        self.end(end, *place, &mut report);
        report
    }

    fn told(&self, values: &[u32]) -> String {
        let values = values.iter().map(|id| self.values.value(*id).to_string());
        format!("[{}]", values.collect::<Vec<_>>().join(" "))
    }

    fn unwritten(&self, read: &[u32], place: Place, report: &mut Report) {
        for value in read {
            let why = match self
                .writer(*value)
                .map(|write| (write.outcome, write.place))
            {
                None => "was never written".to_owned(),
                Some((Outcome::Fail, place)) => format!("was written by a failed write ({place})"),
                Some((Outcome::Ok | Outcome::Unknown, _)) => continue,
            };
            let value = self.values.value(*value);
            let summary = format!("a read ({place}) returned {value}, which {why}");
            report.invalid(Finding::new("unwritten", summary));
        }
    }

    /// All values that the write of `value` replaced, directly or transitively.
    fn replaced(&self, value: u32) -> QuickSet<u32> {
        let mut replaced = QuickSet::default();
        let mut open = vec![value];
        while let Some(value) = open.pop() {
            for before in self.writer(value).map_or(&[][..], |write| &write.replaces) {
                if replaced.insert(*before) {
                    open.push(*before);
                }
            }
        }
        replaced
    }

    /// Checks that a read returns no value together with one that replaced it.
    fn beside(&self, read: &[u32], place: Place, report: &mut Report) {
        if read.len() < 2 {
            return;
        }
        for value in read {
            let replaced = self.replaced(*value);
            for other in read.iter().filter(|other| replaced.contains(other)) {
                let (value, other) = (self.values.value(*value), self.values.value(*other));
                let summary = format!(
                    "a read ({place}) returned {other} together with {value}, whose writer had \
                     seen and replaced it"
                );
                report.invalid(Finding::new("resurrected", summary));
            }
        }
    }

    /// Checks that a final read has every acknowledged, unreplaced value, and no replaced value.
    fn end(&self, end: &[u32], place: Place, report: &mut Report) {
        let mut maybe: QuickMap<u32, Place> = QuickMap::default();
        let mut surely: QuickMap<u32, Place> = QuickMap::default();
        for write in self
            .writes
            .iter()
            .filter(|write| write.outcome != Outcome::Fail)
        {
            let seen = write.value.is_some_and(|value| end.contains(&value));
            for before in &write.replaces {
                for value in self.replaced(*before).into_iter().chain([*before]) {
                    maybe.insert(value, write.place);
                    if write.outcome == Outcome::Ok || seen {
                        surely.insert(value, write.place);
                    }
                }
            }
        }
        for write in self
            .writes
            .iter()
            .filter(|write| write.outcome == Outcome::Ok)
        {
            let lost = write
                .value
                .filter(|value| !end.contains(value) && !maybe.contains_key(value));
            if let Some(value) = lost {
                let value = self.values.value(value);
                let summary = format!(
                    "{value} was acknowledged ({}) and never replaced, but is missing from the \
                     final read ({place})",
                    write.place
                );
                report.invalid(Finding::new("lost-update", summary));
            }
        }
        for value in end {
            if let Some(by) = surely.get(value) {
                let value = self.values.value(*value);
                let summary = format!(
                    "{value} was seen and replaced ({by}), but is present in the final read \
                     ({place})"
                );
                report.invalid(Finding::new("resurrected", summary));
            }
        }
    }
}
