//! Checks a set's final read: it must contain every acknowledged element, and none that was not added.

use crate::budget::Budget;
use crate::checker::{Checker, Misfit, put, saw_elements};
use crate::history::{Operation, Outcome};
use crate::intern::Interner;
use crate::report::{Finding, Place, Report};

/// Checks a set's final read.
#[derive(Default)]
pub struct Set {
    elements: Interner,
    adds: Vec<Add>,
    last_read: Option<Read>,
    operations: u64,
}

struct Add {
    element: u32,
    outcome: Outcome,
    invoked: u64,
    returned: u64,
    place: Place,
}

struct Read {
    invoked: u64,
    returned: u64,
    seen: Vec<u32>,
    place: Place,
}

/// The origin of an element that the final read may contain.
#[derive(Clone, Copy)]
enum Origin {
    /// It was never added.
    None,
    /// Adding it failed.
    Refused(Place),
    /// Its add was invoked after the read had returned.
    Late(Place),
    /// It was added, or may have been.
    Added,
}

impl Checker for Set {
    fn operation(&mut self, operation: &Operation) -> Result<(), Misfit> {
        self.operations += 1;
        match &*operation.f {
            "add" => self.adds.push(Add {
                element: self.elements.id(put(operation)?),
                outcome: operation.outcome,
                invoked: operation.invoked.position,
                returned: operation.returned(),
                place: Place::of(operation),
            }),
            "read" if operation.outcome == Outcome::Ok => {
                let values = saw_elements(operation)?;
                let invoked = operation.invoked.position;
                let last = self.last_read.as_ref();
                if last.is_none_or(|last| last.invoked < invoked) {
                    self.last_read = Some(Read {
                        invoked,
                        returned: operation.returned(),
                        seen: values.iter().map(|value| self.elements.id(value)).collect(),
                        place: Place::of(operation),
                    });
                }
            }
            "read" => {}
            _ => return Err(Misfit::function(operation, "add, read")),
        }
        Ok(())
    }

    fn check(self: Box<Self>, _budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(self.operations);
        let Some(read) = &self.last_read else {
            return report.not_known("the set was never read");
        };
        let mut present = vec![false; self.elements.len()];
        for element in &read.seen {
            present[*element as usize] = true;
        }
        let mut unjudged = 0u64;
        let mut origins = vec![Origin::None; self.elements.len()];
        for add in &self.adds {
            let at = add.element as usize;
            if add.outcome == Outcome::Ok && !present[at] {
                // An add acknowledged after the final read started may have taken effect after that read.
                if add.returned > read.invoked {
                    unjudged += 1;
                    continue;
                }
                let value = self.elements.value(add.element);
                let summary = format!(
                    "{value} was added ({}) but is missing from the final read ({})",
                    add.place, read.place
                );
                report.invalid(Finding::new("lost", summary));
            }
            origins[at] = match (add.outcome, origins[at]) {
                (_, Origin::Added) => Origin::Added,
                (Outcome::Fail, _) => Origin::Refused(add.place),
                (Outcome::Ok | Outcome::Unknown, _) if add.invoked > read.returned => {
                    Origin::Late(add.place)
                }
                (Outcome::Ok | Outcome::Unknown, _) => Origin::Added,
            };
        }
        for (element, _) in present.iter().enumerate().filter(|(_, here)| **here) {
            let value = self.elements.value(element as u32);
            let summary = match origins[element] {
                Origin::Added => continue,
                Origin::None => format!("{value} is present but was never added"),
                Origin::Refused(place) => {
                    format!("{value} is present, but its add failed ({place})")
                }
                Origin::Late(place) => {
                    format!("{value} was read before its add was invoked ({place})")
                }
            };
            report.invalid(Finding::new("unexpected", summary));
        }
        if unjudged > 0 {
            report.remarks.push(format!(
                "{unjudged} elements were acknowledged after the final read started, so they \
                 could not be checked for loss"
            ));
        }
        report
    }
}
