//! Checks siblings: no write is lost, no replaced value is resurrected, and replicas converge.
//!
//! A write lists the values that its client had seen. It replaces them and, transitively, the values
//! that they replaced. Values are unique per key. Reads may be arbitrarily stale, but must not return a
//! value together with one that replaced it. A `final-read` runs after the cluster has healed and
//! converged, and must return exactly the values that were written and not replaced.
//!
//! A write with `"may_retry": true` can have a copy on each side of a partition. Only a `final-read` must lack
//! both once one was replaced.

use super::{context, key, parse_write, read_values};
use crate::budget::Budget;
use crate::checker::{Checker, ModelMismatch};
use crate::hash::{FastMap, FastSet};
use crate::history::{Operation, Outcome};
use crate::intern::Interner;
use crate::report::{Finding, Location, Report};
use crate::value::Value;

/// Marks a value that has no writer.
const NONE: u32 = u32::MAX;

/// Checks siblings, one key at a time.
#[derive(Default)]
pub struct Siblings {
    keys: FastMap<Value, Key>,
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
    reads: Vec<(Vec<u32>, Location)>,
    final_reads: Vec<(Vec<u32>, Location)>,
}

/// A write, or a delete if `value` is `None`.
struct Write {
    value: Option<u32>,
    replaces: Vec<u32>,
    outcome: Outcome,
    may_retry: bool,
    location: Location,
}

impl Checker for Siblings {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        self.operations += 1;
        let name = key(operation)?;
        if !self.keys.contains_key(&name) {
            self.names.push(name.clone());
        }
        let key = self.keys.entry(name).or_default();
        match (&*operation.f, operation.outcome) {
            ("write", _) => {
                let (value, context) = parse_write(operation)?;
                key.write(operation, Some(&value), &context)
            }
            ("delete", _) => key.write(operation, None, &context(operation)?),
            ("read" | "final-read", Outcome::Ok) => {
                let ids = read_values(operation)?.iter().map(|value| key.values.id(value));
                let mut ids: Vec<u32> = ids.collect();
                ids.sort_unstable();
                ids.dedup();
                let read = (ids, Location::from_operation(operation));
                match &*operation.f {
                    "read" => key.reads.push(read),
                    _ => key.final_reads.push(read),
                }
                Ok(())
            }
            ("read" | "final-read", Outcome::Fail | Outcome::Unknown) => Ok(()),
            _ => Err(ModelMismatch::unknown_function(operation, "read, write, delete, final-read")),
        }
    }

    fn check(mut self: Box<Self>, budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(self.operations);
        for name in &self.names {
            if let Err(limit) = budget.check_deadline() {
                report.unknown(limit);
                break;
            }
            if let Some(key) = self.keys.get_mut(name) {
                report.merge(&name.label(), key.check());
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
    ) -> Result<(), ModelMismatch> {
        let id = value.map(|value| self.values.id(value));
        let replaces = context.iter().map(|value| self.values.id(value)).collect();
        if let (Some(id), Some(value)) = (id, value) {
            let at = id as usize;
            self.writers.resize(self.writers.len().max(at + 1), NONE);
            if self.writers[at] != NONE {
                let message =
                    format!("{value} is written twice: the values of a key must be unique");
                return Err(ModelMismatch::new(operation, message));
            }
            self.writers[at] = self.writes.len() as u32;
        }
        self.writes.push(Write {
            value: id,
            replaces,
            outcome: operation.outcome,
            may_retry: matches!(operation.input.field("may_retry"), Some(Value::Bool(true))),
            location: Location::from_operation(operation),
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
        for (reads, is_final) in [(&self.reads, false), (&self.final_reads, true)] {
            for (read, location) in reads {
                self.check_unwritten(read, *location, &mut report);
                self.check_resurrected(read, is_final, *location, &mut report);
            }
        }
        let mut final_reads = self.final_reads.iter();
        let Some((end, location)) = final_reads.next() else {
            report.remarks.push("no final-read: lost writes cannot be detected".to_owned());
            return report;
        };
        for (other, other_location) in final_reads.filter(|(other, _)| other != end) {
            let (one, other) = (self.format_values(end), self.format_values(other));
            let summary =
                format!("final reads differ: {one} ({location}) and {other} ({other_location})");
            report.invalid(Finding::new("diverged", summary).citing([*location, *other_location]));
        }
        self.check_final_read(end, *location, &mut report);
        report
    }

    fn format_values(&self, values: &[u32]) -> String {
        let values = values.iter().map(|id| self.values.value(*id).to_string());
        format!("[{}]", values.collect::<Vec<_>>().join(" "))
    }

    fn check_unwritten(&self, read: &[u32], location: Location, report: &mut Report) {
        for value in read {
            let reason = match self.writer(*value).map(|write| (write.outcome, write.location)) {
                None => "was never written".to_owned(),
                Some((Outcome::Fail, location)) => {
                    format!("was written by a failed write ({location})")
                }
                Some((Outcome::Ok | Outcome::Unknown, _)) => continue,
            };
            let value = self.values.value(*value);
            let summary = format!("a read ({location}) returned {value}, which {reason}");
            report.invalid(Finding::new("unwritten", summary).citing([location]));
        }
    }

    /// All values that the write of `value` replaced, directly or transitively.
    fn replaced(&self, value: u32) -> FastSet<u32> {
        let mut replaced = FastSet::default();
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
    fn check_resurrected(
        &self,
        read: &[u32],
        is_final: bool,
        location: Location,
        report: &mut Report,
    ) {
        if read.len() < 2 {
            return;
        }
        for value in read {
            let replaced = self.replaced(*value);
            for other in read.iter().filter(|other| replaced.contains(other)) {
                if !is_final && self.writer(*other).is_some_and(|it| it.may_retry) {
                    continue;
                }
                let (value, other) = (self.values.value(*value), self.values.value(*other));
                let summary = format!(
                    "a read ({location}) returned {other} together with {value}, whose writer had \
                     seen and replaced it"
                );
                report.invalid(Finding::new("resurrected", summary).citing([location]));
            }
        }
    }

    /// Checks that a final read has every acknowledged, unreplaced value, and no replaced value.
    fn check_final_read(&self, end: &[u32], location: Location, report: &mut Report) {
        let mut maybe_replaced: FastSet<u32> = FastSet::default();
        let mut surely_replaced: FastMap<u32, Location> = FastMap::default();
        for write in self.writes.iter().filter(|write| write.outcome != Outcome::Fail) {
            let seen = write.value.is_some_and(|value| end.contains(&value));
            let direct = write.replaces.iter();
            let replaced: Vec<u32> = direct
                .flat_map(|before| self.replaced(*before).into_iter().chain([*before]))
                .collect();
            if write.outcome == Outcome::Ok || seen {
                surely_replaced.extend(replaced.iter().map(|value| (*value, write.location)));
                maybe_replaced.extend(replaced);
            } else if write.value.is_none() && !replaced.iter().any(|value| end.contains(value)) {
                // Only a delete can take effect without a trace. A write that was replaced in turn is covered by the
                // context of its successor.
                maybe_replaced.extend(replaced);
            }
        }
        for write in self.writes.iter().filter(|write| write.outcome == Outcome::Ok) {
            let lost =
                write.value.filter(|value| !end.contains(value) && !maybe_replaced.contains(value));
            if let Some(value) = lost {
                let value = self.values.value(value);
                let summary = format!(
                    "{value} was acknowledged ({}) and never replaced, but is missing from the \
                     final read ({location})",
                    write.location
                );
                report.invalid(
                    Finding::new("lost-update", summary).citing([write.location, location]),
                );
            }
        }
        for value in end {
            if let Some(by) = surely_replaced.get(value) {
                let value = self.values.value(*value);
                let summary = format!(
                    "{value} was seen and replaced ({by}), but is present in the final read \
                     ({location})"
                );
                report.invalid(Finding::new("resurrected", summary).citing([*by, location]));
            }
        }
    }
}
