//! The rules for the lifetimes of committed values (`docs/reference/conflicts.md`).
//!
//! A write finds no value that had expired when it began. Only a TTL or a touch sets a lifetime: a merge and a put
//! with `keep_ttl` take the one that the log has. A value stays until the expiry that the log last gave it.

use quorate_types::ConflictPolicy;

use super::Problem;
use super::call::{Call, Part, Replaces, Write};
use super::committed::{SIBLINGS_MAX, Store, Version};

/// When the last of some values expires. 0: never.
pub(super) fn last_expiry(parts: &[Part]) -> u64 {
    let expiries = parts.iter().map(|it| it.expires_at);
    expiries.reduce(|one, other| if one.min(other) == 0 { 0 } else { one.max(other) }).unwrap_or(0)
}

impl Store<'_> {
    /// A version without the parts that had expired by every clock at `time`.
    pub(super) fn unexpired(&self, version: &Version, time: u64) -> Version {
        let mut parts = version.parts.clone();
        parts.retain(|it| !self.record.has_expired(*it, time));
        Version { revision: version.revision, exists: !parts.is_empty(), parts }
    }

    /// Checks the expiry of a put that has reached the log, if it depends on the key's values.
    pub(super) fn check_kept_expiry(&self, call: &Call, write: &Write) -> Result<(), Problem> {
        let is_dependent = write.keeps_ttl || write.is_merge;
        if !is_dependent || !self.record.are_clocks_in_bounds() || call.may_have_copies() {
            return Ok(());
        }
        let (key, is_written) = (&write.key, |part: &Part| Some(part.id) == write.adds);
        let first = self.since(key, 0).iter().find(|it| it.parts.iter().any(is_written));
        let revision = first.map_or(call.revision, |it| it.revision);
        if revision == 0 {
            return Ok(());
        }
        let (before, after) = (self.at(key, revision - 1), self.at(key, revision));
        let written = after.parts.iter().find(|it| is_written(it));
        if write.keeps_ttl && write.lease == 0 && written.is_some_and(|it| it.expires_at == 0) {
            let was_permanent = before.parts.iter().any(|it| it.expires_at == 0);
            let problem = || ("made-permanent".into(), format!("{before:?} became {after:?}"));
            return if was_permanent { Ok(()) } else { Err(problem()) };
        }
        let Replaces::Context(ids, _) = &write.replaces else {
            return Ok(());
        };
        let is_source = |part: &Part| {
            let source = self.writes[key.as_str()].adding(part.id);
            ids.contains(&part.id) && source.is_some_and(|it| !it.call.may_have_copies())
        };
        let mut sources = self.certain(key, before, self.time_of(revision));
        sources.retain(is_source);
        let expected = last_expiry(&sources);
        let is_right = match written {
            Some(part) => part.expires_at.abs_diff(expected) <= SIBLINGS_MAX,
            None => self.record.profile.policy == ConflictPolicy::LastWriteWins,
        };
        if is_right || sources.len() < ids.len() {
            return Ok(());
        }
        Err(("touch-undone".into(), format!("a merge of {sources:?} left {after:?}")))
    }

    /// A key that a write did not find between two times must have been absent or expired at one of them.
    pub(super) fn check_missing(&self, key: &str, start: u64, end: u64) -> Result<(), Problem> {
        let versions = self.since(key, start.saturating_sub(self.record.clock_error_us + 1));
        let mut during = versions.iter().take_while(|it| it.revision <= self.time_of(end));
        if during.any(|it| self.certain(key, it, self.time_of(end)).is_empty()) {
            return Ok(());
        }
        Err(("refused".into(), format!("KEY_NOT_FOUND for {:?}", versions[0])))
    }

    /// A sibling leaves the log only when it expires as the log last said, loses its lease, or is replaced.
    pub(super) fn check_removals(
        &self,
        key: &str,
        before: &Version,
        after: &Version,
    ) -> Result<(), Problem> {
        if self.record.profile.policy != ConflictPolicy::Siblings {
            return Ok(());
        }
        let (writes, time) = (&self.writes[key], self.time_of(after.revision));
        let is_erased = |part: &Part| {
            let is_gone = after.parts.iter().all(|it| it.id != part.id);
            let old = writes.adding(part.id).filter(|it| is_gone && !it.call.may_have_copies());
            old.is_some_and(|old| {
                let mut begun = writes.changes.iter().filter(|it| it.call.start <= time);
                writes.earliest_lease_end(old) > time
                    && !begun.any(|new| writes.may_replace(*new, old))
            })
        };
        match self.certain(key, before, time).into_iter().find(is_erased) {
            Some(part) => Err((
                "erased".into(),
                format!("{part:?} is gone before its expiry, but no write had seen it"),
            )),
            None => Ok(()),
        }
    }
}
