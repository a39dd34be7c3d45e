//! Checks a set's final read: it must contain every acknowledged element, and none that was not added.

use crate::budget::Budget;
use crate::checker::{Checker, ModelMismatch, read_elements, write_value};
use crate::history::{Operation, Outcome};
use crate::intern::Interner;
use crate::report::{Finding, Location, Report};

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
    location: Location,
}

struct Read {
    invoked: u64,
    returned: u64,
    seen: Vec<u32>,
    location: Location,
}

/// The origin of an element that the final read may contain.
#[derive(Clone, Copy)]
enum Origin {
    /// It was never added.
    None,
    /// Adding it failed.
    Failed(Location),
    /// Its add was invoked after the read had returned.
    Late(Location),
    /// It was added, or may have been.
    Added,
}

impl Checker for Set {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        self.operations += 1;
        match &*operation.f {
            "add" => self.adds.push(Add {
                element: self.elements.id(write_value(operation)?),
                outcome: operation.outcome,
                invoked: operation.invoked.position,
                returned: operation.returned(),
                location: Location::from_operation(operation),
            }),
            "read" if operation.outcome == Outcome::Ok => {
                let values = read_elements(operation)?;
                let invoked = operation.invoked.position;
                let last = self.last_read.as_ref();
                if last.is_none_or(|last| last.invoked < invoked) {
                    self.last_read = Some(Read {
                        invoked,
                        returned: operation.returned(),
                        seen: values.iter().map(|value| self.elements.id(value)).collect(),
                        location: Location::from_operation(operation),
                    });
                }
            }
            "read" => {}
            _ => return Err(ModelMismatch::unknown_function(operation, "add, read")),
        }
        Ok(())
    }

    fn check(self: Box<Self>, _budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(self.operations);
        let Some(read) = &self.last_read else {
            return report.inconclusive("the set was never read");
        };
        let mut present = vec![false; self.elements.len()];
        for element in &read.seen {
            present[*element as usize] = true;
        }
        let mut unchecked = 0u64;
        let mut origins = vec![Origin::None; self.elements.len()];
        for add in &self.adds {
            let at = add.element as usize;
            if add.outcome == Outcome::Ok && !present[at] {
                // An add acknowledged after the final read started may have taken effect after that read.
                if add.returned > read.invoked {
                    unchecked += 1;
                    continue;
                }
                let value = self.elements.value(add.element);
                let summary = format!(
                    "element {value} was added ({}) but is missing from the final read ({})",
                    add.location, read.location
                );
                report.invalid(Finding::new("lost", summary));
            }
            origins[at] = match (add.outcome, origins[at]) {
                (_, Origin::Added) => Origin::Added,
                (Outcome::Fail, _) => Origin::Failed(add.location),
                (Outcome::Ok | Outcome::Unknown, _) if add.invoked > read.returned => {
                    Origin::Late(add.location)
                }
                (Outcome::Ok | Outcome::Unknown, _) => Origin::Added,
            };
        }
        for (element, _) in present.iter().enumerate().filter(|(_, is_present)| **is_present) {
            let value = self.elements.value(element as u32);
            let summary = match origins[element] {
                Origin::Added => continue,
                Origin::None => format!("element {value} is present but was never added"),
                Origin::Failed(location) => {
                    format!("element {value} is present, but its add failed ({location})")
                }
                Origin::Late(location) => {
                    format!("element {value} was read before its add was invoked ({location})")
                }
            };
            report.invalid(Finding::new("unexpected", summary));
        }
        if unchecked > 0 {
            report.remarks.push(format!(
                "{unchecked} elements were acknowledged after the final read started, so they \
                 could not be checked for loss"
            ));
        }
        report
    }
}
