//! Checks the values that reads of one key returned.
//!
//! Values are unique, so each identifies its write. A read must not return a value that a write which
//! it sees has certainly replaced. It must return every value that it sees, unless some write may have
//! replaced it. Both rules are conservative: concurrent calls may take effect in any order.

use std::ptr;

use super::call::{Call, Health, Read, Replaces, Write};
use super::guarantee::{Guarantee, Violation, continues, sees_write};

/// Writes that are closer in time than this may get their timestamps in either order.
const TIMESTAMP_ERROR_NS: u64 = 2_000_000;

/// A write that may have taken effect.
pub(super) struct Version<'a> {
    pub(super) call: &'a Call,
    pub(super) write: &'a Write,
    /// The calls that returned its value.
    readers: Vec<&'a Call>,
}

impl Version<'_> {
    pub(super) fn is_in(&self, values: &[i64]) -> bool {
        self.write.value.is_some_and(|it| values.contains(&it))
    }

    /// The guarantee by which `later` sees this write, directly or through an earlier read.
    pub(super) fn visible_to(&self, later: &Call) -> Option<Guarantee> {
        if ptr::eq(self.call, later) {
            return None;
        }
        sees_write(self.call, later)
            .or_else(|| self.readers.iter().find_map(|it| continues(it, later)))
    }

    /// The time by which the write is known to have taken effect.
    fn applied_by_ns(&self) -> u64 {
        let acknowledged = self.call.failure.is_none().then_some(self.call.end_ns);
        let times = self.readers.iter().map(|it| it.end_ns);
        times.chain(acknowledged).chain(self.call.lost_ns).min().unwrap_or(u64::MAX)
    }

    /// The guarantee by which this write replaces `old`, if there is one.
    pub(super) fn must_replace(&self, old: &Self) -> Option<Guarantee> {
        let guarantee = self.must_replace_a_copy(old)?;
        let sees_all_copies = guarantee == Guarantee::OneCopy && old.call.is_undisturbed();
        (old.call.applies_once() || sees_all_copies).then_some(guarantee)
    }

    /// The guarantee by which this write replaces at least one of the copies that the attempts of `old` have stored.
    fn must_replace_a_copy(&self, old: &Self) -> Option<Guarantee> {
        match &self.write.replaces {
            Replaces::All => old.visible_to(self.call),
            Replaces::Only(values) => old.visible_to(self.call).filter(|_| old.is_in(values)),
            Replaces::Context(values) => old.is_in(values).then_some(Guarantee::Causality),
        }
    }

    /// Whether this write is certain to take effect before `other`, with all its attempts.
    fn is_before(&self, other: &Self) -> bool {
        if self.call.applies_once() || self.call.is_undisturbed() {
            return self.applied_by_ns() <= other.call.start_ns;
        }
        // An attempt that cannot learn of the others is concurrent with the writes that have not seen them either.
        self.call.precedes(other.call)
            || self.visible_to(other.call).is_some()
            || other.must_replace_a_copy(self).is_some()
    }

    pub(super) fn may_replace(&self, old: &Self) -> bool {
        let is_in_scope = match &self.write.replaces {
            Replaces::All => true,
            Replaces::Only(values) => old.is_in(values),
            Replaces::Context(values) => return old.is_in(values),
        };
        let revisions = old.call.log_revision().zip(self.call.log_revision());
        is_in_scope
            && !ptr::eq(self, old)
            && !self.is_before(old)
            && revisions.is_none_or(|(old, new)| old <= new)
            && !self.is_partitioned_from(old)
    }

    /// Whether the writes were on different sides of a partition, and no session connects them.
    fn is_partitioned_from(&self, old: &Self) -> bool {
        let Health::Isolated(node) = self.call.period.health else {
            return false;
        };
        let side =
            |call: &Call| (call.failure.is_none() && !call.retried).then_some(call.node == node);
        let mut witnesses = old.readers.iter().chain([&old.call]);
        self.call.period == old.call.period
            && side(self.call).zip(side(old.call)).is_some_and(|(new, old)| new != old)
            && !witnesses.any(|it| it.shares_session(self.call))
    }
}

/// The writes and reads of one key.
#[derive(Default)]
pub(super) struct KeyHistory<'a> {
    pub(super) writes: Vec<(&'a Call, &'a Write)>,
    pub(super) reads: Vec<(&'a Call, &'a Read)>,
}

impl<'a> KeyHistory<'a> {
    /// Returns the first violation of each guarantee. Later ones usually have the same cause.
    pub(super) fn check(&self) -> Vec<Violation<'a>> {
        let versions = self.versions();
        let mut violations: Vec<Violation<'a>> = Vec::new();
        for &(call, read) in &self.reads {
            let versions = versions.iter().filter(|it| it.call.start_ns < call.end_ns).collect();
            let response = Response { call, read, versions };
            let found = [
                response.unwritten_value(),
                response.replaced_value(),
                response.missing_value(),
                response.older_value_first(),
            ];
            for mut violation in found.into_iter().flatten() {
                if violations.iter().all(|it| it.guarantee != violation.guarantee) {
                    violation.summary = format!("{}: {}", read.key, violation.summary);
                    violations.push(violation);
                }
            }
        }
        violations
    }

    pub(super) fn versions(&self) -> Vec<Version<'a>> {
        let writes = self.writes.iter().filter(|(call, _)| call.may_apply());
        writes.map(|(call, write)| self.version(call, write)).collect()
    }

    fn version(&self, call: &'a Call, write: &'a Write) -> Version<'a> {
        let has_value = |read: &Read| write.value.is_some_and(|it| read.values.contains(&it));
        let readers = self.reads.iter().filter(|(_, read)| has_value(read));
        Version { call, write, readers: readers.map(|(call, _)| *call).collect() }
    }
}

/// One read, and the writes that began before it returned.
struct Response<'a, 'v> {
    call: &'a Call,
    read: &'a Read,
    versions: Vec<&'v Version<'a>>,
}

impl<'a> Response<'a, '_> {
    fn shows(&self, version: &Version<'_>) -> bool {
        version.is_in(&self.read.values)
    }

    fn unwritten_value(&self) -> Option<Violation<'a>> {
        let values = &self.read.values;
        values.iter().enumerate().find_map(|(at, value)| {
            let Some(version) = self.versions.iter().find(|it| it.is_in(&[*value])) else {
                let summary = format!("{value} was never written, or its write was rejected");
                return Some(Violation::new(Guarantee::Durability, summary, &[self.call]));
            };
            values[..at].contains(value).then(|| {
                let guarantee = if version.call.is_linearizable() {
                    Guarantee::Linearizable
                } else {
                    Guarantee::SafeRetry
                };
                Violation::new(guarantee, "a write was applied twice", &[version.call, self.call])
            })
        })
    }

    fn replaced_value(&self) -> Option<Violation<'a>> {
        let shown = self.versions.iter().filter(|it| self.shows(it));
        let mut pairs = shown.flat_map(|old| self.versions.iter().map(move |new| (old, new)));
        pairs.find_map(|(old, new)| {
            let Some(replaced) = new.must_replace(old) else {
                let is_restored = self.call.period.health == Health::Converged
                    && (new.call.precedes(self.call) || self.shows(new))
                    && new.must_replace_a_copy(old).is_some();
                let (summary, calls) =
                    ("a retry restored a value", [old.call, new.call, self.call]);
                return is_restored.then(|| Violation::new(Guarantee::SafeRetry, summary, &calls));
            };
            let guarantee = if self.shows(new) && self.call.is_atomic() {
                replaced
            } else {
                match new.visible_to(self.call)? {
                    _ if new.call.operation == "revoke" => Guarantee::Revocation,
                    Guarantee::Linearizable | Guarantee::Durability => replaced,
                    seen => seen,
                }
            };
            let summary = "a read returned a value that had been replaced";
            Some(Violation::new(guarantee, summary, &[old.call, new.call, self.call]))
        })
    }

    /// The writes whose absence has no explanation. An explanation is a chain of replacements that ends
    /// in a delete or in a returned value, so two puts cannot erase each other.
    fn unexplained(&self) -> Vec<&Version<'a>> {
        // A condition is evaluated before its own write.
        let others = self.versions.iter().copied().filter(|it| !ptr::eq(it.call, self.call));
        let (mut explained, mut rest): (Vec<_>, Vec<_>) =
            others.partition(|it| it.write.value.is_none() || self.shows(it));
        if self.read.has_more || !self.call.is_atomic() {
            explained.extend(rest.iter().copied());
        }
        while let Some(new) = explained.pop() {
            explained.extend(rest.extract_if(.., |old| new.may_replace(old)));
        }
        rest
    }

    fn missing_value(&self) -> Option<Violation<'a>> {
        if self.read.has_more {
            return None;
        }
        let mut missing = self.unexplained().into_iter();
        let (lost, seen) = missing.find_map(|it| Some((it, it.visible_to(self.call)?)))?;
        let cause = self.versions.iter().find_map(|it| {
            let retry = it.applied_by_ns()..it.call.end_ns;
            if it.write.replaces != Replaces::All || it.call.end_ns > self.call.end_ns {
                None
            } else if it.call.retried && retry.contains(&lost.call.start_ns)
                || it.call.held && it.call.precedes(lost.call)
            {
                Some((Guarantee::SafeRetry, it.call))
            } else {
                it.is_partitioned_from(lost).then_some((Guarantee::Causality, it.call))
            }
        });
        let summary = "a read lacks a value that no write was allowed to replace";
        Some(match cause {
            Some((guarantee, cause)) => {
                Violation::new(guarantee, summary, &[lost.call, cause, self.call])
            }
            None => Violation::new(seen, summary, &[lost.call, self.call]),
        })
    }

    fn older_value_first(&self) -> Option<Violation<'a>> {
        if !["get", "scan"].contains(&self.call.operation.as_str()) {
            return None;
        }
        let first = self.read.values.get(..1)?;
        let first = self.versions.iter().find(|it| it.is_in(first))?;
        let mut siblings = if self.read.has_more { self.unexplained() } else { Vec::new() };
        siblings.retain(|it| it.visible_to(self.call).is_some());
        siblings.extend(self.versions.iter().copied().filter(|it| self.shows(it)));
        let is_newer = |call: &Call| {
            first.call.precedes(call) && call.start_ns - first.call.end_ns > TIMESTAMP_ERROR_NS
        };
        let newer = siblings.iter().find(|it| is_newer(it.call))?;
        let summary = "a read shows an older sibling first";
        Some(Violation::new(Guarantee::NewestValue, summary, &[first.call, newer.call, self.call]))
    }
}
