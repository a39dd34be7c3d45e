//! The rules that hold for every view of a key, committed or not (`docs/reference/conflicts.md`).
//!
//! A view must not show a part that a write which it sees has certainly replaced. It must show every part that it
//! sees, unless that may have been replaced or may have expired. Concurrent calls may take effect in any order.

use quorate_types::ConflictPolicy;
use quorate_types::limits::CLOCK_OFFSET_MAX;

use super::call::{Call, Id, NEVER, Part, Replaces, Served, View, Write};
use super::{Problem, Record};

/// A first attempt that ends within this time was not delayed.
const PROMPT_US: u64 = 200_000;

/// A write, with the call that made it.
#[derive(Clone, Copy)]
pub(super) struct Change<'a> {
    pub(super) call: &'a Call,
    pub(super) write: &'a Write,
}

/// The writes of one key.
pub(super) struct KeyWrites<'a> {
    pub(super) record: &'a Record,
    pub(super) changes: Vec<Change<'a>>,
}

/// A view of a key, and what it must reflect.
pub(super) struct Observation<'a> {
    pub(super) parts: &'a [Part],
    /// Whether the key has no other parts.
    pub(super) is_complete: bool,
    /// No write that began after this time can be in it.
    pub(super) end: u64,
    /// The read that returned it, or `None` for a version of the log.
    pub(super) read: Option<&'a Call>,
    pub(super) sees: &'a dyn Fn(Change<'_>) -> bool,
}

impl Observation<'_> {
    fn shows(&self, change: Change<'_>) -> bool {
        self.parts.iter().any(|part| Some(part.id) == change.write.adds)
    }
}

impl<'a> KeyWrites<'a> {
    pub(super) fn adding(&self, id: Id) -> Option<Change<'a>> {
        self.changes.iter().copied().find(|it| it.write.adds == Some(id))
    }

    /// The touches that may have changed the expiry of a part, or of the values that it merges.
    fn touches(&self, part: Change<'a>) -> impl Iterator<Item = Change<'a>> {
        let touches = self.changes.iter().copied().filter(|it| it.write.is_touch);
        touches.filter(move |it| {
            it.call.found != Some(0) && (part.write.is_merge || !it.call.precedes(part.call))
        })
    }

    fn lease_end(&self, write: &Write) -> u64 {
        self.record.leases.get(&write.lease).map_or(NEVER, |it| it.alive_until)
    }

    /// The earliest time at which a lease of a part may end.
    pub(super) fn earliest_lease_end(&self, part: Change<'a>) -> u64 {
        let others = self.changes.iter().filter(|_| part.write.keeps_ttl);
        others.map(|it| self.lease_end(it.write)).fold(self.lease_end(part.write), u64::min)
    }

    /// The earliest time at which a part may disappear without a write, by any clock. A node may have missed any touch.
    pub(super) fn earliest_end(&self, part: Change<'a>) -> u64 {
        let own_end = |Change { call, write }: Change<'_>| {
            let relative = (write.ttl_us > 0).then_some(call.start + write.ttl_us);
            let expiry = write.expires_at.filter(|at| *at > 0).or(relative);
            let expiry = expiry.map_or(NEVER, |at| at.saturating_sub(self.record.clock_error_us));
            self.lease_end(write).min(expiry)
        };
        // An increment expires with its counter, and a loser with its winner.
        let is_shared = part.write.keeps_ttl
            || part.write.adds.is_some_and(|id| id < 0)
            || self.record.profile.policy == ConflictPolicy::LastWriteWins;
        let is_source =
            |it: &Change<'_>| part.write.is_merge && Self::is_in_scope(part.write, it.write);
        let others = self.changes.iter().copied().filter(|it| is_shared || is_source(it));
        others.chain(self.touches(part)).map(own_end).fold(own_end(part), u64::min)
    }

    /// Whether `new` is meant to replace `old`, provided that it sees it.
    pub(super) fn is_in_scope(new: &Write, old: &Write) -> bool {
        let Some(id) = old.adds.filter(|id| new.adds != Some(*id)) else { return false };
        match &new.replaces {
            Replaces::Nothing => false,
            Replaces::All => true,
            Replaces::Register => old.replaces == Replaces::Register,
            Replaces::Element(element) => *element == id,
            Replaces::Context(ids, _) => ids.contains(&id),
        }
    }

    pub(super) fn may_replace(&self, new: Change<'_>, old: Change<'_>) -> bool {
        let covers_loser = self.record.profile.policy == ConflictPolicy::LastWriteWins
            && matches!(new.write.replaces, Replaces::Context(_, at) if old.call.start <= at);
        let is_earlier = (1..old.call.revision).contains(&new.call.revision);
        (Self::is_in_scope(new.write, old.write) || covers_loser)
            && !new.call.precedes(old.call)
            && !is_earlier
    }

    /// Whether last-write-wins may prefer `winner` to `part`.
    fn may_win(&self, winner: Change<'_>, part: Change<'_>) -> bool {
        self.record.profile.policy == ConflictPolicy::LastWriteWins
            && winner.call.end + self.record.clock_error_us + CLOCK_OFFSET_US >= part.call.start
    }

    /// Under last-write-wins, a put or delete beats the puts that are older by every clock, also after its own end.
    fn must_beat(&self, new: Change<'_>, old: Change<'_>) -> bool {
        self.record.profile.policy == ConflictPolicy::LastWriteWins
            && !new.write.is_touch
            && !new.write.is_by_prefix
            && !old.call.may_have_copies()
            && !self.may_win(old, new)
    }

    fn must_replace(new: Change<'_>, old: Change<'_>) -> bool {
        let Call { is_retried, start, end, .. } = *new.call;
        let keeps_siblings = new.call.fallback == "retry"
            && new.write.adds.is_some()
            && (is_retried || end - start > PROMPT_US);
        // Only a primary can rule out a key, and all of them had this value.
        let is_denied = new.call.denies_key
            && old.call.precedes(new.call)
            && old.call.awaited.is_some_and(|at| at < start);
        let has_seen = matches!(new.write.replaces, Replaces::Context(..))
            || is_denied
            || old.call.is_seen_by(new.call) && !keeps_siblings;
        // A concurrent increment brings back all amounts that were folded into it.
        has_seen && Self::is_in_scope(new.write, old.write) && old.write.adds > Some(0)
    }

    pub(super) fn check(&self, view: &Observation<'_>) -> Result<(), Problem> {
        for (at, part) in view.parts.iter().enumerate() {
            let id = part.id;
            let Some(old) = self.adding(id).filter(|it| it.call.start <= view.end) else {
                return Err((
                    "unwritten".into(),
                    format!("no write of {id} can have taken effect"),
                ));
            };
            if view.parts[..at].iter().any(|it| it.id == id) {
                return Err(("duplicated".into(), format!("{id} was applied twice")));
            }
            self.check_not_replaced(view, old)?;
            self.check_lifetime(view, *part, old)?;
        }
        match self.unexplained(view).into_iter().find(|it| (view.sees)(*it) && view.is_complete) {
            Some(lost) => {
                let anomaly = if view.parts.is_empty() { "vanished" } else { "partial" };
                let id = lost.write.adds.unwrap_or(0);
                Err((anomaly.into(), format!("{id} is gone, but no write can have replaced it")))
            }
            None => Ok(()),
        }
    }

    /// A value that an earlier read has seen gone does not return.
    pub(super) fn check_not_revived(
        &self,
        key: &str,
        read: &Call,
        parts: &[Part],
    ) -> Result<(), Problem> {
        for part in parts.iter().filter_map(|it| self.adding(it.id)) {
            let id = part.write.adds.unwrap_or(0);
            let has_losers = self.record.profile.policy == ConflictPolicy::LastWriteWins;
            let lacks_part = |(name, view): &(String, View)| {
                name == key
                    && matches!(view, View::All(parts) if parts.iter().all(|it| it.id != id && !has_losers))
            };
            let is_linearizable = |call: &Call| call.served == Served::Linearizable;
            // This holds whatever the clocks do.
            let is_ordered = part.call.is_logged && is_linearizable(read);
            // A node that has missed a touch hides a value that has not expired.
            let is_in_session = read.session.is_some()
                && id > 0
                && self.record.are_clocks_in_bounds()
                && !part.call.may_have_copies()
                && self.touches(part).next().is_none();
            let end = if is_in_session { self.earliest_end(part) } else { NEVER };
            let calls = self.record.calls.iter();
            for gone in calls.filter(|it| part.call.precedes(it) && it.precedes(read)) {
                let anomaly = if is_ordered && is_linearizable(gone) {
                    "revived"
                } else if end <= gone.end
                    && gone.session == read.session
                    && part.call.is_seen_by(gone)
                {
                    "revived-in-session"
                } else {
                    continue;
                };
                if gone.reads.iter().any(lacks_part) {
                    return Err((anomaly.into(), format!("{id} was absent for {}", gone.text)));
                }
            }
        }
        Ok(())
    }

    fn check_not_replaced(&self, view: &Observation<'_>, old: Change<'a>) -> Result<(), Problem> {
        if old.call.may_have_copies() && !view.read.is_some_and(|it| it.is_final) {
            return Ok(());
        }
        let id = old.write.adds.unwrap_or(0);
        for new in self.changes.iter().filter(|new| view.shows(**new) || (view.sees)(**new)) {
            if Self::must_replace(*new, old) {
                return Err(("undone".into(), format!("{id} was replaced by {}", new.call.text)));
            }
            if self.must_beat(*new, old) && self.record.evicts_from > view.end {
                return Err(("outdated".into(), format!("{id} is older than {}", new.call.text)));
            }
        }
        Ok(())
    }

    fn check_lifetime(
        &self,
        view: &Observation<'_>,
        Part { id, expires_at }: Part,
        part: Change<'a>,
    ) -> Result<(), Problem> {
        let (error, lease) =
            (self.record.clock_error_us, self.record.leases.get(&part.write.lease));
        let explains = |Change { call, write }: Change<'_>| {
            let end = if call.is_retried { NEVER } else { call.end + CLOCK_OFFSET_US };
            let times =
                (call.start + write.ttl_us).saturating_sub(error)..=end + error + write.ttl_us;
            (write.adds.is_some() || write.is_touch)
                && !write.is_merge
                && if write.ttl_us == 0 { expires_at == 0 } else { times.contains(&expires_at) }
        };
        if self.record.has_expired(Part { id, expires_at }, part.call.start) {
            let anomaly = if part.write.keeps_ttl { "inherited-expiry" } else { "stored-expired" };
            return Err((anomaly.into(), format!("{id} had expired before {}", part.call.text)));
        }
        let is_unchecked =
            self.record.profile.policy.is_typed() || part.write.keeps_ttl || expires_at == NEVER;
        let sources = self.changes.iter().copied().filter(|_| part.write.is_merge);
        if !is_unchecked && !sources.chain([part]).chain(self.touches(part)).any(explains) {
            return Err((
                "wrong-expiry".into(),
                format!("no write made {id} expire at {expires_at}"),
            ));
        }
        let Some(read) = view.read.filter(|it| it.served != Served::Other) else { return Ok(()) };
        if lease.is_some_and(|it| it.revoked < read.start) && read.served == Served::Linearizable {
            return Err(("revoked".into(), format!("{id} outlives the revocation of its lease")));
        }
        let Some(since) = read.healthy_since.filter(|_| read.served != Served::Primary) else {
            return Ok(());
        };
        let is_over = |end: u64| end + error + self.record.expiry_delay_us < read.start;
        if expires_at > 0 && is_over(expires_at.max(since)) {
            return Err((
                "late-expiry".into(),
                format!("{id} is readable over a second after its expiry"),
            ));
        }
        if lease
            .is_some_and(|it| is_over(it.renewed.max(since).max(read.leaders_since) + it.ttl_us))
        {
            return Err(("late-expiry".into(), format!("{id} outlives its lease")));
        }
        Ok(())
    }

    /// The parts whose absence has no explanation. An explanation is a chain of replacements that ends in a
    /// delete, in an expiry or in a part of the view, so two puts cannot erase each other.
    fn unexplained(&self, view: &Observation<'_>) -> Vec<Change<'a>> {
        let shown = Vec::from_iter(view.parts.iter().filter_map(|it| self.adding(it.id)));
        // A put replaces a delete that it has seen.
        let may_delete = |delete: &Change<'_>, part: Change<'_>| {
            let is_replaced = part.write.replaces == Replaces::All
                && delete.call.is_seen_by(part.call)
                && !part.call.is_retried
                && part.call.fallback != "retry";
            delete.write.adds.is_none()
                && !delete.write.is_touch
                && delete.call.start <= view.end
                && !is_replaced
        };
        let loses = |part: Change<'a>| {
            let deletes = self.changes.iter().filter(|it| may_delete(it, part));
            self.record.profile.policy == ConflictPolicy::LastWriteWins
                && shown.iter().chain(deletes).any(|winner| self.may_win(*winner, part))
        };
        let has_ended = |part: Change<'a>| {
            let end = self.earliest_end(part);
            let is_counter = part.write.adds < Some(0);
            // A counter expires as a whole, so an increment cannot outlive one that it has seen.
            let outlives = |it: &Change<'_>| {
                it.write.adds < Some(0) && part.call.is_seen_by(it.call) && it.call.end < end
            };
            end <= view.end && !(is_counter && shown.iter().any(outlives))
        };
        let begun = self.changes.iter().copied().filter(|it| it.call.start <= view.end);
        let (mut explained, mut rest): (Vec<_>, Vec<_>) = begun.partition(|it| {
            it.write.adds.is_none()
                || view.shows(*it)
                || has_ended(*it)
                || loses(*it)
                || self.record.evicts_from <= view.end
        });
        while let Some(new) = explained.pop() {
            explained.extend(rest.extract_if(.., |old| self.may_replace(new, *old)));
        }
        rest
    }
}

/// How far a revision or a timestamp may be ahead of its node's clock.
const CLOCK_OFFSET_US: u64 = CLOCK_OFFSET_MAX.as_micros() as u64;
