//! Searches for one execution that explains all reads of a key.
//!
//! An execution states which writes replace which, without a cycle, and which writes each read sees. A read returns
//! the values that it sees and that no write which it sees replaces. The search starts with what the guarantees
//! demand, and greedily adds a replacement for each value that a read lacks. It does not try every execution.
//!
//! Retries and ladders can apply a write several times, with different effects. Only `values` checks such writes.

use std::collections::BTreeSet;
use std::ptr;

use super::call::{Call, Read};
use super::guarantee::continues;
use super::values::{KeyHistory, Version};
use crate::budget::{Budget, LimitExceeded};

/// Maximum number of searches. Each starts with the read at which the previous one failed.
const SEARCHES_MAX: usize = 8;

/// Indexes of versions.
type Versions = BTreeSet<usize>;

/// The choices so far.
#[derive(Clone)]
struct Execution {
    /// For each version, those that replace it.
    replaced_by: Vec<Versions>,
    /// For each read, the versions that it sees.
    seen: Vec<Versions>,
}

impl Execution {
    /// Adds a replacement. Returns false if it closes a cycle.
    fn replace(&mut self, old: usize, new: usize) -> bool {
        let (mut later, mut open) = (Versions::from([new]), vec![new]);
        while let Some(version) = open.pop() {
            open.extend(self.replaced_by[version].iter().copied().filter(|it| later.insert(*it)));
        }
        self.replaced_by[old].insert(new);
        !later.contains(&old)
    }

    fn hides(&self, read: usize, version: usize) -> bool {
        !self.replaced_by[version].is_disjoint(&self.seen[read])
    }
}

struct Search<'a> {
    /// The writes that take effect at most once.
    versions: Vec<Version<'a>>,
    /// The other writes.
    repeated: Vec<Version<'a>>,
    reads: Vec<(&'a Call, &'a Read)>,
}

/// Whether the search finds an execution. `history` must have passed [`KeyHistory::check`].
pub(super) fn is_found(
    history: &KeyHistory<'_>,
    budget: &mut Budget<'_>,
) -> Result<bool, LimitExceeded> {
    let (versions, repeated): (Vec<_>, Vec<_>) = history
        .versions()
        .into_iter()
        .partition(|it| it.call.applies_once() && !it.call.ladder.contains('>'));
    let mut reads = history.reads.clone();
    reads.retain(|(call, _)| call.is_atomic());
    let mut order = Vec::from_iter(0..reads.len());
    let search = Search { versions, repeated, reads };
    budget.check_deadline()?;
    let Some(required) = search.required() else {
        return Ok(false);
    };
    'searches: for _ in 0..SEARCHES_MAX {
        let mut execution = required.clone();
        for (position, read) in order.clone().into_iter().enumerate() {
            budget.check_deadline()?;
            let mut seen = required.seen[read].iter();
            if !seen.all(|it| search.explain(&mut execution, read, *it, &mut Versions::new())) {
                order[..=position].rotate_right(1);
                continue 'searches;
            }
        }
        return Ok(true);
    }
    Ok(false)
}

impl Search<'_> {
    fn shows(&self, read: usize, version: usize) -> bool {
        self.versions[version].is_in(&self.reads[read].1.values)
    }

    /// What every execution contains; `None` if that is contradictory.
    fn required(&self) -> Option<Execution> {
        let mut execution = Execution {
            replaced_by: vec![Versions::new(); self.versions.len()],
            seen: vec![Versions::new(); self.reads.len()],
        };
        for (old, version) in self.versions.iter().enumerate() {
            for (new, other) in self.versions.iter().enumerate() {
                if version.write.value.is_some()
                    && other.must_replace(version).is_some()
                    && !(other.may_replace(version) && execution.replace(old, new))
                {
                    return None;
                }
            }
            let readers = (0..self.reads.len()).filter(|read| {
                self.shows(*read, old) || version.visible_to(self.reads[*read].0).is_some()
            });
            self.see(&mut execution, readers.collect(), old);
        }
        self.keeps_returned_values(&execution).then_some(execution)
    }

    /// Makes some reads, and all reads that continue them, see a version.
    fn see(&self, execution: &mut Execution, mut readers: Vec<usize>, version: usize) {
        readers.retain(|read| execution.seen[*read].insert(version));
        let mut others = Vec::from_iter(0..self.reads.len());
        others.retain(|read| !execution.seen[*read].contains(&version));
        while let Some(read) = readers.pop() {
            execution.seen[read].insert(version);
            readers.extend(others.extract_if(.., |later| {
                continues(self.reads[read].0, self.reads[*later].0).is_some()
            }));
        }
    }

    fn keeps_returned_values(&self, execution: &Execution) -> bool {
        let mut reads = execution.seen.iter().enumerate();
        reads.all(|(read, seen)| {
            !seen.iter().any(|it| self.shows(read, *it) && execution.hides(read, *it))
        })
    }

    /// Extends `execution` so that a read returns the version `old` or sees it replaced. Returns false, and changes
    /// nothing, if it finds no way. `tried` has the versions whose own absence has been searched for.
    fn explain(
        &self,
        execution: &mut Execution,
        read: usize,
        old: usize,
        tried: &mut Versions,
    ) -> bool {
        let ((call, response), version) = (self.reads[read], &self.versions[old]);
        // A condition is evaluated before its own write.
        let is_possible = |new: &Version<'_>| {
            new.call.start_ns < call.end_ns && !ptr::eq(new.call, call) && new.may_replace(version)
        };
        if response.has_more
            || version.write.value.is_none()
            || self.shows(read, old)
            || execution.hides(read, old)
            || self.repeated.iter().any(is_possible)
        {
            return true;
        }
        if !tried.insert(old) {
            return false;
        }
        let mut candidates = Vec::from_iter(0..self.versions.len());
        candidates.retain(|new| is_possible(&self.versions[*new]));
        // Prefer the choices that constrain other reads least.
        candidates
            .sort_by_key(|new| (!self.shows(read, *new), !execution.seen[read].contains(new)));
        for new in candidates {
            let mut extended = execution.clone();
            self.see(&mut extended, vec![read], new);
            if extended.replace(old, new)
                && self.keeps_returned_values(&extended)
                && self.explain(&mut extended, read, new, tried)
            {
                *execution = extended;
                return true;
            }
        }
        false
    }
}
