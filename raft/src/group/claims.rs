//! Claims on unique index terms by in-flight writes, tracked by a range's leader.
//!
//! A writer first registers its claims here, then checks the claims and keys of all ranges. Of two writers of
//! the same index term, at least one therefore sees the other. Claims exist only in the leader's memory. The
//! state machine accepts the write only in that leader's Raft term and up to a deadline revision, and a claim
//! is kept until then or until its write is applied.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal::{UniqueCheck, Write};
use quorate_types::Revision;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use super::{Group, ReadError};
use crate::machine::transactions::Attempt;

/// Maximum time for a uniqueness check and the write that follows it, on a low-latency network.
const CLAIM_DURATION: Duration = Duration::from_secs(2);

/// A key's claim on an index term.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    /// The index's ID.
    pub index: u64,
    /// The encoded index term.
    pub term: Bytes,
    /// The encoded key.
    pub key: Bytes,
}

/// The claims on one range.
#[derive(Default)]
pub(crate) struct Claims(Mutex<ClaimTable>);

#[derive(Default)]
struct ClaimTable {
    next: u64,
    /// Maps a claim and its write's sequence number to the write's transaction, if any.
    claims: BTreeMap<(Claim, u64), Option<Attempt>>,
    /// Writes that may still commit although their caller is gone: Raft term, deadline, claims.
    abandoned: BTreeMap<u64, (u64, Revision, Vec<Claim>)>,
}

impl ClaimTable {
    fn remove(&mut self, number: u64, claims: Vec<Claim>) {
        for claim in claims {
            self.claims.remove(&(claim, number));
        }
    }
}

/// A guard that holds the claims of one write.
pub struct ClaimGuard<'a> {
    group: &'a Group,
    number: u64,
    claims: Vec<Claim>,
    term: u64,
    until: Revision,
    is_in_flight: bool,
}

impl ClaimGuard<'_> {
    /// The Raft term and deadline within which a check made under these claims is valid.
    pub fn check(&self) -> UniqueCheck {
        UniqueCheck { term: self.term, until: self.until.0, ..UniqueCheck::default() }
    }

    /// Sets whether the write may still commit. If so, the claims outlive this guard.
    pub fn set_in_flight(&mut self, is_in_flight: bool) {
        self.is_in_flight = is_in_flight;
    }
}

impl Drop for ClaimGuard<'_> {
    fn drop(&mut self) {
        let claims = std::mem::take(&mut self.claims);
        let mut table = self.group.claims.0.lock();
        if self.is_in_flight {
            let abandoned = (self.term, self.until, claims);
            table.abandoned.insert(self.number, abandoned);
        } else {
            table.remove(self.number, claims);
        }
    }
}

/// Index terms that other writes may be about to add to a range.
#[derive(Debug)]
pub struct PendingTerms {
    /// For each queried claim, whether another key claims the same index term.
    pub is_claimed: Vec<bool>,
    /// The puts of transactions that are prepared in this range.
    pub reserved: Vec<Write>,
}

impl Group {
    /// Registers the claims of a write or transaction attempt. Returns `None` if this replica is not the
    /// leader.
    pub fn claim(&self, claims: Vec<Claim>, attempt: Option<Attempt>) -> Option<ClaimGuard<'_>> {
        let term = self.leader_term()?;
        let closed = self.shared.machine.lock().closed();
        let duration =
            u64::try_from(self.scaled_timeout(CLAIM_DURATION).as_micros()).unwrap_or(u64::MAX);
        let until = Revision(self.clock.tick().0.max(closed.0).saturating_add(duration));
        let mut table = self.claims.0.lock();
        table.next += 1;
        let number = table.next;
        let numbered = claims.iter().map(|claim| ((claim.clone(), number), attempt));
        table.claims.extend(numbered);
        Some(ClaimGuard { group: self, number, claims, term, until, is_in_flight: false })
    }

    /// Returns the claims and reservations made before this call, except those of the attempt `except`. Any
    /// other earlier write is in the table when this returns, or never will be.
    ///
    /// # Errors
    /// As [`Group::read_barrier`]. Only the leader can serve this.
    pub async fn pending(
        &self,
        queried: &[Claim],
        except: Option<Attempt>,
        deadline: Instant,
    ) -> Result<PendingTerms, ReadError> {
        let term = self.leader_term();
        let at = self.confirm_read(deadline).await?;
        let Some(term) = term.filter(|_| self.leader_term() == term) else {
            let hint = self.leader();
            return Err(ReadError::NotLeader { hint });
        };
        if at.has_ended {
            return Err(ReadError::Stopped);
        }
        self.drop_abandoned(term, deadline).await?;
        // Check in the order in which an index term moves: claim, reservation, row.
        let table = self.claims.0.lock();
        let is_claimed = |queried_claim: &Claim| {
            let key = Bytes::new();
            let from = table.claims.range((Claim { key, ..queried_claim.clone() }, 0)..);
            from.take_while(|((claim, _), _)| {
                claim.index == queried_claim.index && claim.term == queried_claim.term
            })
            .any(|((claim, _), attempt)| {
                claim.key != queried_claim.key && (attempt.is_none() || *attempt != except)
            })
        };
        let is_claimed = queried.iter().map(is_claimed).collect();
        drop(table);
        let machine = self.shared.machine.lock();
        Ok(PendingTerms {
            is_claimed,
            reserved: machine.transactions().reserved_puts(except).cloned().collect(),
        })
    }

    /// Drops the claims of writes that can no longer commit. Leadership in `term` must just have been
    /// confirmed.
    async fn drop_abandoned(&self, term: u64, deadline: Instant) -> Result<(), ReadError> {
        let now = Revision(self.clock.now().0);
        let due = {
            let table = self.claims.0.lock();
            let deadlines = table.abandoned.values().map(|(_, until, _)| *until);
            deadlines.filter(|until| *until < now).max()
        };
        // On an idle range, nothing else advances the closed timestamp past their deadline.
        if let Some(due) = due.filter(|due| self.shared.machine.lock().closed() < *due) {
            self.propose_ceiling(due, deadline).await?;
        }
        let closed = self.shared.machine.lock().closed();
        let mut table = self.claims.0.lock();
        for (number, (claim_term, until, claims)) in std::mem::take(&mut table.abandoned) {
            if claim_term < term || until <= closed {
                table.remove(number, claims);
            } else {
                table.abandoned.insert(number, (claim_term, until, claims));
            }
        }
        Ok(())
    }
}
