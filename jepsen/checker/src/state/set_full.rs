//! Checks a set that is read throughout the history, tracking each element across the reads.
//!
//! An element is *known* once its add is acknowledged, or once a read that contains it returns. Only
//! reads that start later count. The element is *lost* if the last of them lacks it. It is *stale* if
//! one lacks it and a later one contains it, which is a violation only if reads must be linearizable.

use crate::budget::Budget;
use crate::checker::{Checker, Misfit, put, saw_elements};
use crate::history::{Operation, Outcome};
use crate::intern::Interner;
use crate::report::{Finding, Place, Report};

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
    place: Place,
}

struct Read {
    invoked: u64,
    returned: u64,
    time: Option<i64>,
    seen: Vec<u32>,
    place: Place,
}

/// The history of one element. Reads are in invocation order.
#[derive(Clone, Default)]
struct Life {
    /// The position and time at which the element became known.
    known: Option<(u64, Option<i64>)>,
    place: Option<Place>,
    /// The invocation position of its first add that did not fail.
    attempted: Option<u64>,
    acknowledged: bool,
    refused: bool,
    /// The indexes of the reads that contain it, ascending.
    seen: Vec<u32>,
}

impl SetFull {
    /// Creates a checker. If `linearizable`, stale reads are violations too.
    pub fn new(linearizable: bool) -> Self {
        Self {
            linearizable,
            ..Self::default()
        }
    }

    fn read(&mut self, operation: &Operation) -> Result<(), Misfit> {
        let values = saw_elements(operation)?;
        let mut seen: Vec<u32> = values.iter().map(|value| self.elements.id(value)).collect();
        seen.sort_unstable();
        for pair in seen.windows(2).filter(|pair| pair[0] == pair[1]) {
            let value = self.elements.value(pair[0]);
            let place = Place::of(operation);
            let summary = format!("a read ({place}) contains {value} more than once");
            self.duplicates.push(Finding::new("duplicated", summary));
        }
        seen.dedup();
        self.reads.push(Read {
            invoked: operation.invoked.position,
            returned: operation.returned(),
            time: operation.invoked.time_nanoseconds,
            seen,
            place: Place::of(operation),
        });
        Ok(())
    }

    fn lives(&self) -> Vec<Life> {
        let mut lives = vec![Life::default(); self.elements.len()];
        for add in &self.adds {
            let life = &mut lives[add.element as usize];
            life.place = Some(add.place);
            if add.outcome != Outcome::Fail {
                let first = life
                    .attempted
                    .map_or(add.invoked, |first| first.min(add.invoked));
                life.attempted = Some(first);
            }
            life.refused |= add.outcome == Outcome::Fail;
            if add.outcome == Outcome::Ok {
                life.acknowledged = true;
                life.know(add.returned, add.time);
            }
        }
        for (number, read) in self.reads.iter().enumerate() {
            for element in &read.seen {
                let life = &mut lives[*element as usize];
                life.know(read.returned, None);
                life.seen.push(number as u32);
            }
        }
        lives
    }

    fn judge(&self, element: u32, life: &Life, report: &mut Report) -> Fate {
        let value = self.elements.value(element);
        let mut seen = life.seen.iter().map(|read| &self.reads[*read as usize]);
        let early = seen.find(|read| life.attempted.is_none_or(|begun| read.returned < begun));
        if let Some(read) = early {
            let why = match (life.attempted, life.refused) {
                (Some(_), _) => "its add was invoked later",
                (None, true) => "its add failed",
                (None, false) => "it was never added",
            };
            let summary = format!("{value} was read ({}), but {why}", read.place);
            report.invalid(Finding::new("unexpected", summary));
        }
        let Some((known, _)) = life.known else {
            return Fate::Unread;
        };
        let mut seen = life.seen.iter().rev().peekable();
        let mut after = None;
        for (number, read) in self.reads.iter().enumerate().rev() {
            if seen.next_if(|last| **last == number as u32).is_some() {
                after = after.or(Some(read));
                continue;
            }
            if read.invoked < known {
                break;
            }
            let place = life
                .place
                .map(|place| format!(" ({place})"))
                .unwrap_or_default();
            let Some(after) = after else {
                let summary = format!(
                    "{value}, added{place}, is missing from the last read that should contain it \
                     ({})",
                    read.place
                );
                report.invalid(Finding::new("lost", summary));
                return Fate::Lost;
            };
            let summary = format!(
                "{value}, added{place}, is missing from a read ({}) but present in a later one \
                 ({})",
                read.place, after.place
            );
            let finding = Finding::new("stale", summary);
            if self.linearizable {
                report.invalid(finding)
            } else {
                report.mention(finding)
            }
            return Fate::Stale(read.time);
        }
        if life.seen.is_empty() {
            Fate::Unread
        } else {
            Fate::Stable
        }
    }
}

/// The classification of an element.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Unread,
    Lost,
    /// Missing from a read at this time, but present in a later one.
    Stale(Option<i64>),
    Stable,
}

impl Life {
    fn know(&mut self, position: u64, time: Option<i64>) {
        if self.known.is_none_or(|(known, _)| position < known) {
            self.known = Some((position, time));
        }
    }
}

impl Checker for SetFull {
    fn operation(&mut self, operation: &Operation) -> Result<(), Misfit> {
        self.operations += 1;
        match &*operation.f {
            "add" => self.adds.push(Add {
                element: self.elements.id(put(operation)?),
                invoked: operation.invoked.position,
                outcome: operation.outcome,
                returned: operation.returned(),
                time: operation.completed.and_then(|end| end.time_nanoseconds),
                place: Place::of(operation),
            }),
            "read" if operation.outcome == Outcome::Ok => self.read(operation)?,
            "read" => {}
            _ => return Err(Misfit::function(operation, "add, read")),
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
        for (element, life) in self.lives().iter().enumerate() {
            match self.judge(element as u32, life, &mut report) {
                Fate::Stable => stable += 1,
                Fate::Unread => unread += u64::from(life.acknowledged),
                Fate::Stale(missing) => {
                    stable += 1;
                    let known = life.known.and_then(|(_, time)| time);
                    let late = missing
                        .zip(known)
                        .map_or(0, |(missing, known)| missing - known);
                    slowest = slowest.max(late);
                }
                Fate::Lost => {}
            }
        }
        let slowest_milliseconds = slowest / 1_000_000;
        report.remarks.push(format!(
            "{stable} elements are stable, {unread} were acknowledged but never read; the latest \
             stale read started {slowest_milliseconds} ms after its element was known"
        ));
        match stable {
            0 => report.not_known("no element was ever read"),
            _ => report,
        }
    }
}
