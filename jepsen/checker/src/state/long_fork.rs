//! Long forks: two reads of one group of keys that saw two writes in opposite orders.
//!
//! Each key is written once and each read covers a whole group, so of any two reads, one must see all
//! writes that the other saw. (Parallel snapshot isolation allows long forks, snapshot isolation does
//! not: Sovran et al., "Transactional storage for geo-replicated systems", 2011.)

use std::collections::BTreeMap;

use crate::budget::Budget;
use crate::checker::{Checker, ModelMismatch};
use crate::history::{Operation, Outcome};
use crate::report::{Finding, Location, Report};
use crate::value::Value;

/// The default number of keys in a group.
pub const GROUP_SIZE_DEFAULT_KEYS: usize = 2;

/// Checks for long forks.
pub struct LongFork {
    group_size: usize,
    /// For each group of keys, the distinct read results, each with one example.
    groups: BTreeMap<Vec<String>, Vec<(WrittenFlags, Location)>>,
    /// The value read for each key. A key must never have a second one.
    values: BTreeMap<String, Value>,
    operations: u64,
}

/// Which keys of a group were written, in the order of the group.
type WrittenFlags = Vec<bool>;

impl LongFork {
    /// Creates a checker for reads of `group_size` keys.
    pub fn new(group_size: usize) -> Self {
        Self { group_size, groups: BTreeMap::new(), values: BTreeMap::new(), operations: 0 }
    }

    fn read(&mut self, operation: &Operation, parts: &[Value]) -> Result<(), ModelMismatch> {
        if parts.len() != self.group_size {
            let (expected, found) = (self.group_size, parts.len());
            let message = format!("a read must cover a group of {expected} keys, found {found}");
            return Err(ModelMismatch::new(operation, message));
        }
        let mut seen: BTreeMap<String, bool> = BTreeMap::new();
        for part in parts {
            let Some([_, key, value]) = part.as_list() else {
                return Err(ModelMismatch::new(
                    operation,
                    format!("`{part}` is not [r KEY VALUE]"),
                ));
            };
            let key = key.to_string();
            if !value.is_nil() {
                let known = self.values.entry(key.clone()).or_insert_with(|| value.clone());
                if known != value {
                    let message = format!("key {key} has two values, {known} and {value}");
                    return Err(ModelMismatch::new(operation, message));
                }
            }
            seen.insert(key, !value.is_nil());
        }
        let (keys, seen): (Vec<String>, WrittenFlags) = seen.into_iter().unzip();
        let reads = self.groups.entry(keys).or_default();
        if reads.iter().all(|(known, _)| *known != seen) {
            reads.push((seen, Location::from_operation(operation)));
        }
        Ok(())
    }
}

impl Checker for LongFork {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        self.operations += 1;
        let Some(parts) = operation.result_or_input().as_list() else {
            let message = format!(
                "expected a list of reads or writes, found `{}`",
                operation.result_or_input().shortened()
            );
            return Err(ModelMismatch::new(operation, message));
        };
        let all_steps_are = |name: &str| {
            let mut names = parts.iter().map(|part| part.as_list()?.first()?.as_text());
            names.all(|found| found == Some(name))
        };
        if all_steps_are("w") || all_steps_are("write") {
            return Ok(());
        }
        if !all_steps_are("r") && !all_steps_are("read") {
            let message = "expected only reads or only writes: [r KEY VALUE], [w KEY VALUE]";
            return Err(ModelMismatch::new(operation, message));
        }
        if operation.outcome != Outcome::Ok {
            return Ok(());
        }
        if operation.output.is_nil() {
            let message = "the completion has no value, so the read results are unknown";
            return Err(ModelMismatch::new(operation, message));
        }
        self.read(operation, parts)
    }

    fn check(self: Box<Self>, _budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(self.operations);
        for (keys, reads) in &self.groups {
            for (number, (one, one_location)) in reads.iter().enumerate() {
                for (other, other_location) in &reads[..number] {
                    let first = (0..keys.len()).find(|at| one[*at] && !other[*at]);
                    let second = (0..keys.len()).find(|at| other[*at] && !one[*at]);
                    let Some((first, second)) = first.zip(second) else {
                        continue;
                    };
                    let (first, second) = (&keys[first], &keys[second]);
                    let summary = format!(
                        "one read ({one_location}) saw the write of key {first} but not of key \
                         {second}; another ({other_location}) saw the opposite"
                    );
                    report.invalid(Finding::new("long-fork", summary));
                }
            }
        }
        report
    }
}
