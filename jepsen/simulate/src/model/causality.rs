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

    /// The touches that may have changed the expiry of a part.
    fn touches(&self, part: Change<'a>) -> impl Iterator<Item = Change<'a>> {
        let touches = self.changes.iter().copied().filter(|it| it.write.is_touch);
        touches.filter(move |it| it.call.found != Some(0) && !it.call.precedes(part.call))
    }

    /// The earliest time at which a part may disappear without a write, by any clock.
    pub(super) fn earliest_end(&self, part: Change<'a>) -> u64 {
        let own_end = |it: Change<'_>| {
            let lease = self.record.leases.get(&it.write.lease).map_or(NEVER, |it| it.alive_until);
            let expiry =
                (it.call.start + it.write.ttl_us).saturating_sub(self.record.clock_error_us);
            if it.write.ttl_us > 0 { lease.min(expiry) } else { lease }
        };
        // An increment expires with its counter, and a loser with its winner.
        let is_shared = part.write.keeps_ttl
            || part.write.adds.is_some_and(|id| id < 0)
            || self.record.profile.policy == ConflictPolicy::LastWriteWins;
        let others = self.changes.iter().copied().filter(|_| is_shared);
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

    fn may_replace(&self, new: Change<'_>, old: Change<'_>) -> bool {
        let covers_loser = self.record.profile.policy == ConflictPolicy::LastWriteWins
            && matches!(new.write.replaces, Replaces::Context(_, at) if old.call.start <= at);
        let is_earlier = (1..old.call.revision).contains(&new.call.revision);
        (Self::is_in_scope(new.write, old.write) || covers_loser)
            && !new.call.precedes(old.call)
            && !is_earlier
    }

    fn must_replace(new: Change<'_>, old: Change<'_>) -> bool {
        let Call { is_retried, start, end, .. } = *new.call;
        let keeps_siblings = new.call.fallback == "retry"
            && new.write.adds.is_some()
            && (is_retried || end - start > PROMPT_US);
        let has_seen = matches!(new.write.replaces, Replaces::Context(..))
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

    /// A value of the log that a linearizable read has seen gone never returns, whatever the clocks do.
    pub(super) fn check_not_revived(
        &self,
        key: &str,
        read: &Call,
        parts: &[Part],
    ) -> Result<(), Problem> {
        let is_linearizable = |call: &Call| call.served == Served::Linearizable;
        let writes = parts.iter().filter_map(|it| self.adding(it.id));
        for Change { call, write } in writes.filter(|it| it.call.is_logged && is_linearizable(read))
        {
            let shows_nothing = |(name, view): &(String, View)| {
                name == key && matches!(view, View::All(parts) if parts.is_empty())
            };
            let mut between =
                self.record.calls.iter().filter(|it| call.precedes(it) && it.precedes(read));
            if let Some(gone) =
                between.find(|it| is_linearizable(it) && it.reads.iter().any(shows_nothing))
            {
                let id = write.adds.unwrap_or(0);
                return Err(("revived".into(), format!("{id} was absent for {}", gone.text)));
            }
        }
        Ok(())
    }

    fn check_not_replaced(&self, view: &Observation<'_>, old: Change<'a>) -> Result<(), Problem> {
        // The attempts of an eventual write may leave copies until the nodes have reconciled them.
        let may_have_copies = old.call.is_retried && !old.call.is_logged;
        if may_have_copies && !view.read.is_some_and(|it| it.is_final) {
            return Ok(());
        }
        let is_seen = |new: &&Change<'_>| view.shows(**new) || (view.sees)(**new);
        let Some(new) =
            self.changes.iter().filter(is_seen).find(|new| Self::must_replace(**new, old))
        else {
            return Ok(());
        };
        let id = old.write.adds.unwrap_or(0);
        Err(("undone".into(), format!("{id} was replaced by {}", new.call.text)))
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
            if write.ttl_us == 0 { expires_at == 0 } else { times.contains(&expires_at) }
        };
        if !self.record.profile.policy.is_typed()
            && !part.write.keeps_ttl
            && expires_at != NEVER
            && !explains(part)
            && !self.touches(part).any(explains)
        {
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
        let loses_to = |part: Change<'_>, winner: &Change<'_>| {
            self.record.profile.policy == ConflictPolicy::LastWriteWins
                && winner.call.end + self.record.clock_error_us + CLOCK_OFFSET_US >= part.call.start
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
                || shown.iter().any(|winner| loses_to(*it, winner))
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
