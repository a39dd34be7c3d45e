//! Long forks: two reads of one group of keys that saw two writes in opposite orders.
//!
//! Each key is written once and each read covers a whole group, so of any two reads, one must see all
//! writes that the other saw. (Parallel snapshot isolation allows long forks, snapshot isolation does
//! not: Sovran et al., "Transactional storage for geo-replicated systems", 2011.)

use std::collections::BTreeMap;

use crate::budget::Budget;
use crate::checker::{Checker, Misfit};
use crate::history::{Operation, Outcome};
use crate::report::{Finding, Place, Report};
use crate::value::Value;

/// The default number of keys in a group.
pub const GROUP_SIZE_DEFAULT_KEYS: usize = 2;

/// Checks for long forks.
pub struct LongFork {
    group_size: usize,
    /// For each group of keys, the distinct read results, each with one example.
    groups: BTreeMap<Vec<String>, Vec<(Seen, Place)>>,
    /// The value read for each key. A key must never have a second one.
    values: BTreeMap<String, Value>,
    operations: u64,
}

/// Which keys of a group were written, in the order of the group.
type Seen = Vec<bool>;

impl LongFork {
    /// Creates a checker for reads of `group_size` keys.
    pub fn new(group_size: usize) -> Self {
        Self {
            group_size,
            groups: BTreeMap::new(),
            values: BTreeMap::new(),
            operations: 0,
        }
    }

    fn read(&mut self, operation: &Operation, parts: &[Value]) -> Result<(), Misfit> {
        if parts.len() != self.group_size {
            let (wanted, found) = (self.group_size, parts.len());
            let what = format!("a read must cover a group of {wanted} keys, found {found}");
            return Err(Misfit::new(operation, what));
        }
        let mut seen: BTreeMap<String, bool> = BTreeMap::new();
        for part in parts {
            let Some([_, key, value]) = part.as_list() else {
                return Err(Misfit::new(
                    operation,
                    format!("`{part}` is not [r KEY VALUE]"),
                ));
            };
            let key = key.to_string();
            if !value.is_nil() {
                let known = self
                    .values
                    .entry(key.clone())
                    .or_insert_with(|| value.clone());
                if known != value {
                    let what = format!("key {key} has two values, {known} and {value}");
                    return Err(Misfit::new(operation, what));
                }
            }
            seen.insert(key, !value.is_nil());
        }
        let (keys, seen): (Vec<String>, Seen) = seen.into_iter().unzip();
        let reads = self.groups.entry(keys).or_default();
        if reads.iter().all(|(known, _)| *known != seen) {
            reads.push((seen, Place::of(operation)));
        }
        Ok(())
    }
}

impl Checker for LongFork {
    fn operation(&mut self, operation: &Operation) -> Result<(), Misfit> {
        self.operations += 1;
        let Some(parts) = operation.known().as_list() else {
            let what = format!(
                "expected a list of reads or writes, found `{}`",
                operation.known().shortened()
            );
            return Err(Misfit::new(operation, what));
        };
        let does = |name: &str| {
            let mut names = parts.iter().map(|part| part.as_list()?.first()?.as_text());
            names.all(|found| found == Some(name))
        };
        if does("w") || does("write") {
            return Ok(());
        }
        if !does("r") && !does("read") {
            let what = "expected only reads or only writes: [r KEY VALUE], [w KEY VALUE]";
            return Err(Misfit::new(operation, what));
        }
        if operation.outcome != Outcome::Ok {
            return Ok(());
        }
        if operation.answered.is_nil() {
            let what = "the completion has no value, so the read results are unknown";
            return Err(Misfit::new(operation, what));
        }
        self.read(operation, parts)
    }

    fn check(self: Box<Self>, _budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(self.operations);
        for (keys, reads) in &self.groups {
            for (number, (one, one_place)) in reads.iter().enumerate() {
                for (other, other_place) in &reads[..number] {
                    let first = (0..keys.len()).find(|at| one[*at] && !other[*at]);
                    let second = (0..keys.len()).find(|at| other[*at] && !one[*at]);
                    let Some((first, second)) = first.zip(second) else {
                        continue;
                    };
                    let (first, second) = (&keys[first], &keys[second]);
                    let summary = format!(
                        "one read ({one_place}) saw the write of key {first} but not of key \
                         {second}; another ({other_place}) saw the opposite"
                    );
                    report.invalid(Finding::new("long-fork", summary));
                }
            }
        }
        report
    }
}
