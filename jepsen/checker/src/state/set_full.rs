//! Checks a set that is read throughout the history, tracking each element across the reads.
//!
//! An element is *known* once its add is acknowledged, or once a read that contains it returns. Only
//! reads that start later count. The element is *lost* if the last of them lacks it. It is *stale* if
//! one lacks it and a later one contains it, which is a violation only if reads must be linearizable.

use crate::budget::Budget;
use crate::checker::{Checker, ModelMismatch, read_elements, write_value};
use crate::history::{Operation, Outcome};
use crate::intern::Interner;
use crate::report::{Finding, Location, Report};

/// Checks a set that is read throughout the history.
#[derive(Default)]
pub struct SetFull {
    linearizable: bool,
    elements: Interner,
    adds: Vec<Add>,
    reads: Vec<Read>,
    duplicates: Vec<Finding>,
    operations: u64,
}

struct Add {
    element: u32,
    outcome: Outcome,
    invoked: u64,
    returned: u64,
    time: Option<i64>,
    location: Location,
}

struct Read {
    invoked: u64,
    returned: u64,
    time: Option<i64>,
    seen: Vec<u32>,
    location: Location,
}

/// The history of one element. Reads are in invocation order.
#[derive(Clone, Default)]
struct ElementHistory {
    /// The position and time at which the element became known.
    known: Option<(u64, Option<i64>)>,
    location: Option<Location>,
    /// The invocation position of its first add that did not fail.
    attempted: Option<u64>,
    acknowledged: bool,
    failed: bool,
    /// The indexes of the reads that contain it, ascending.
    seen: Vec<u32>,
}

impl SetFull {
    /// Creates a checker. If `linearizable`, stale reads are violations too.
    pub fn new(linearizable: bool) -> Self {
        Self { linearizable, ..Self::default() }
    }

    fn read(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        let values = read_elements(operation)?;
        let mut seen: Vec<u32> = values.iter().map(|value| self.elements.id(value)).collect();
        seen.sort_unstable();
        for pair in seen.windows(2).filter(|pair| pair[0] == pair[1]) {
            let value = self.elements.value(pair[0]);
            let location = Location::from_operation(operation);
            let summary = format!("a read ({location}) contains {value} more than once");
            self.duplicates.push(Finding::new("duplicated", summary).citing([location]));
        }
        seen.dedup();
        self.reads.push(Read {
            invoked: operation.invoked.position,
            returned: operation.returned(),
            time: operation.invoked.time_nanoseconds,
            seen,
            location: Location::from_operation(operation),
        });
        Ok(())
    }

    fn histories(&self) -> Vec<ElementHistory> {
        let mut histories = vec![ElementHistory::default(); self.elements.len()];
        for add in &self.adds {
            let history = &mut histories[add.element as usize];
            history.location = Some(add.location);
            if add.outcome != Outcome::Fail {
                let first = history.attempted.map_or(add.invoked, |first| first.min(add.invoked));
                history.attempted = Some(first);
            }
            history.failed |= add.outcome == Outcome::Fail;
            if add.outcome == Outcome::Ok {
                history.acknowledged = true;
                history.mark_known(add.returned, add.time);
            }
        }
        for (number, read) in self.reads.iter().enumerate() {
            for element in &read.seen {
                let history = &mut histories[*element as usize];
                history.mark_known(read.returned, None);
                history.seen.push(number as u32);
            }
        }
        histories
    }

    fn classify(
        &self,
        element: u32,
        history: &ElementHistory,
        report: &mut Report,
    ) -> ElementStatus {
        let value = self.elements.value(element);
        let mut seen = history.seen.iter().map(|read| &self.reads[*read as usize]);
        let early =
            seen.find(|read| history.attempted.is_none_or(|invoked| read.returned < invoked));
        if let Some(read) = early {
            let reason = match (history.attempted, history.failed) {
                (Some(_), _) => "its add was invoked later",
                (None, true) => "its add failed",
                (None, false) => "it was never added",
            };
            let summary = format!("element {value} was read ({}), but {reason}", read.location);
            report.invalid(
                Finding::new("unexpected", summary)
                    .citing(history.location.into_iter().chain([read.location])),
            );
        }
        let Some((known, _)) = history.known else {
            return ElementStatus::Unread;
        };
        let mut seen = history.seen.iter().rev().peekable();
        let mut after = None;
        for (number, read) in self.reads.iter().enumerate().rev() {
            if seen.next_if(|last| **last == number as u32).is_some() {
                after = after.or(Some(read));
                continue;
            }
            if read.invoked < known {
                break;
            }
            let location =
                history.location.map(|location| format!(" ({location})")).unwrap_or_default();
            // Without an acknowledgement, only a read proves that the add took effect.
            let witnesses = history.seen.iter().map(|read| &self.reads[*read as usize]);
            let witness = witnesses.filter(|seen| seen.returned < read.invoked).take(1);
            let cited = history
                .location
                .into_iter()
                .chain(witness.map(|seen| seen.location))
                .chain([read.location]);
            let Some(after) = after else {
                let summary = format!(
                    "element {value}, added{location}, is missing from the last read that should contain it \
                     ({})",
                    read.location
                );
                report.invalid(Finding::new("lost", summary).citing(cited));
                return ElementStatus::Lost;
            };
            let summary = format!(
                "element {value}, added{location}, is missing from a read ({}) but present in a later one \
                 ({})",
                read.location, after.location
            );
            let finding = Finding::new("stale", summary).citing(cited);
            if self.linearizable {
                report.invalid(finding)
            } else {
                report.add_finding(finding)
            }
            return ElementStatus::Stale(read.time);
        }
        if history.seen.is_empty() { ElementStatus::Unread } else { ElementStatus::Stable }
    }
}

/// The classification of an element.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ElementStatus {
    Unread,
    Lost,
    /// Missing from a read at this time, but present in a later one.
    Stale(Option<i64>),
    Stable,
}

impl ElementHistory {
    fn mark_known(&mut self, position: u64, time: Option<i64>) {
        if self.known.is_none_or(|(known, _)| position < known) {
            self.known = Some((position, time));
        }
    }
}

impl Checker for SetFull {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        self.operations += 1;
        match &*operation.f {
            "add" => self.adds.push(Add {
                element: self.elements.id(write_value(operation)?),
                invoked: operation.invoked.position,
                outcome: operation.outcome,
                returned: operation.returned(),
                time: operation.completed.and_then(|end| end.time_nanoseconds),
                location: Location::from_operation(operation),
            }),
            "read" if operation.outcome == Outcome::Ok => self.read(operation)?,
            "read" => {}
            _ => return Err(ModelMismatch::unknown_function(operation, "add, read")),
        }
        Ok(())
    }

    fn check(mut self: Box<Self>, _budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(self.operations);
        self.reads.sort_by_key(|read| read.invoked);
        for finding in std::mem::take(&mut self.duplicates) {
            report.invalid(finding);
        }
        let (mut stable, mut unread, mut slowest) = (0u64, 0u64, 0);
        for (element, history) in self.histories().iter().enumerate() {
            match self.classify(element as u32, history, &mut report) {
                ElementStatus::Stable => stable += 1,
                ElementStatus::Unread => unread += u64::from(history.acknowledged),
                ElementStatus::Stale(missing) => {
                    stable += 1;
                    let known = history.known.and_then(|(_, time)| time);
                    let late = missing.zip(known).map_or(0, |(missing, known)| missing - known);
                    slowest = slowest.max(late);
                }
                ElementStatus::Lost => {}
            }
        }
        let slowest_milliseconds = slowest / 1_000_000;
        report.remarks.push(format!(
            "{stable} elements are stable, {unread} were acknowledged but never read; the latest \
             stale read started {slowest_milliseconds} ms after its element was known"
        ));
        match stable {
            0 => report.inconclusive("no element was ever read"),
            _ => report,
        }
    }
}
