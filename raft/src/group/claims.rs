//! Terms of unique indexes that writes under way are to bring into a range, as its leader knows them.
//!
//! A writer shows its claims here first, and then looks at the claims and the keys of all ranges. So of two
//! writers of one term at least one sees the other. Claims are in the leader's memory alone: the log takes
//! the write only in that leader's term and up to a revision, and a claim stays until then, or until its
//! write is applied.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::internal::{UniqueCheck, Write};
use quorate_types::Revision;
use tokio::time::Instant;

use super::{Group, ReadError};
use crate::machine::transactions::Attempt;

/// How long a check may take, with the way of its write into the log, among near nodes.
const CLAIM_LASTS: Duration = Duration::from_secs(2);

/// A key that is to have a term.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    /// The index's id.
    pub index: u64,
    /// Encoded.
    pub term: Bytes,
    /// Encoded.
    pub key: Bytes,
}

/// Those of a range.
#[derive(Default)]
pub(crate) struct Claims(Mutex<Shown>);

#[derive(Default)]
struct Shown {
    next: u64,
    /// With the number of its write, and that one's transaction.
    claims: BTreeMap<(Claim, u64), Option<Attempt>>,
    /// Writes that the log may still take, though nobody waits for them: term, until, claims.
    abandoned: BTreeMap<u64, (u64, Revision, Vec<Claim>)>,
}

impl Shown {
    fn remove(&mut self, number: u64, claims: Vec<Claim>) {
        for claim in claims {
            self.claims.remove(&(claim, number));
        }
    }
}

/// The claims of one write, for as long as it is there.
pub struct Claimed<'a> {
    group: &'a Group,
    number: u64,
    claims: Vec<Claim>,
    term: u64,
    until: Revision,
    is_in_flight: bool,
}

impl Claimed<'_> {
    /// For how long a check holds that was made under these claims.
    pub fn check(&self) -> UniqueCheck {
        UniqueCheck {
            term: self.term,
            until: self.until.0,
            ..UniqueCheck::default()
        }
    }

    /// Says whether the log may still take the write. While it may, the claims outlast this value.
    pub fn set_in_flight(&mut self, is_in_flight: bool) {
        self.is_in_flight = is_in_flight;
    }
}

impl Drop for Claimed<'_> {
    fn drop(&mut self) {
        let claims = std::mem::take(&mut self.claims);
        let mut shown = self.group.claims.0.lock();
        if self.is_in_flight {
            let abandoned = (self.term, self.until, claims);
            shown.abandoned.insert(self.number, abandoned);
        } else {
            shown.remove(self.number, claims);
        }
    }
}

/// What other writes may be about to bring into a range.
#[derive(Debug)]
pub struct Pending {
    /// For each claim that was asked about: another key claims its term.
    pub is_claimed: Vec<bool>,
    /// What transactions have reserved here.
    pub reserved: Vec<Write>,
}

impl Group {
    /// Shows claims of a write, or of a transaction's attempt; none: this replica does not lead.
    pub fn claim(&self, claims: Vec<Claim>, attempt: Option<Attempt>) -> Option<Claimed<'_>> {
        let term = self.leads_in()?;
        let closed = self.shared.machine.lock().closed();
        let lasts = u64::try_from(self.time_for(CLAIM_LASTS).as_micros()).unwrap_or(u64::MAX);
        let until = Revision(self.clock.tick().0.max(closed.0).saturating_add(lasts));
        let mut shown = self.claims.0.lock();
        shown.next += 1;
        let number = shown.next;
        let numbered = claims.iter().map(|it| ((it.clone(), number), attempt));
        shown.claims.extend(numbered);
        Some(Claimed {
            group: self,
            number,
            claims,
            term,
            until,
            is_in_flight: false,
        })
    }

    /// What others than an attempt had claimed or reserved here before the call. What is not among it is in
    /// the table when this returns, or never will be.
    ///
    /// # Errors
    /// As [`Group::read_barrier`]; only a leader can say.
    pub async fn pending(
        &self,
        wanted: &[Claim],
        but: Option<Attempt>,
        deadline: Instant,
    ) -> Result<Pending, ReadError> {
        let term = self.leads_in();
        let at = self.confirmed(deadline).await?;
        let Some(term) = term.filter(|_| self.leads_in() == term) else {
            let hint = self.leader();
            return Err(ReadError::NotLeader { hint });
        };
        if at.has_ended {
            return Err(ReadError::Stopped);
        }
        self.drop_abandoned(term, deadline).await?;
        // In the order in which a term is handed on: claim, reservation, row.
        let shown = self.claims.0.lock();
        let is_claimed = |one: &Claim| {
            let key = Bytes::new();
            let from = shown.claims.range((Claim { key, ..one.clone() }, 0)..);
            from.take_while(|((it, _), _)| it.index == one.index && it.term == one.term)
                .any(|((it, _), by)| it.key != one.key && (by.is_none() || *by != but))
        };
        let is_claimed = wanted.iter().map(is_claimed).collect();
        drop(shown);
        let machine = self.shared.machine.lock();
        Ok(Pending {
            is_claimed,
            reserved: machine.transactions().reserved_puts(but).cloned().collect(),
        })
    }

    /// Forgets the claims of writes that the log can no longer take, in a term that was just confirmed.
    async fn drop_abandoned(&self, term: u64, deadline: Instant) -> Result<(), ReadError> {
        let now = Revision(self.clock.now().0);
        let due = {
            let shown = self.claims.0.lock();
            let untils = shown.abandoned.values().map(|(_, until, _)| *until);
            untils.filter(|until| *until < now).max()
        };
        // Where nothing else is written, nothing else passes their time.
        if let Some(due) = due.filter(|due| self.shared.machine.lock().closed() < *due) {
            self.propose_ceiling(due, deadline).await?;
        }
        let closed = self.shared.machine.lock().closed();
        let mut shown = self.claims.0.lock();
        for (number, (of, until, claims)) in std::mem::take(&mut shown.abandoned) {
            if of < term || until <= closed {
                shown.remove(number, claims);
            } else {
                shown.abandoned.insert(number, (of, until, claims));
            }
        }
        Ok(())
    }
}
