//! Waiting for keys that cross-range transactions have reserved (locked) in two-phase commit. Writers retry
//! once the keys are free. Readers wait if the transaction may already be committed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use quorate_proto::internal::command::Operation;
use quorate_proto::internal::transaction_operation::Operation::Delete;
use quorate_proto::internal::{Decision, Expire, TransactionOperation, WriteBatch};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Revision, probe};
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use super::{Group, ProposeError, ReadError, ReadPoint};
use crate::consensus::state_machine::AppliedState;
use crate::machine::footprint::Footprint;
use crate::machine::transactions::{Attempt, Verdict};

/// The leader's FIFO queue for reserved keys. Without it, a series of read-only reservations could keep a key
/// locked forever.
#[derive(Default)]
pub(crate) struct ReservationQueue {
    /// Checked before each new proposal.
    length: AtomicUsize,
    waiting: Mutex<Waiters>,
    /// Notified when a waiter leaves the queue.
    departed: Notify,
}

#[derive(Default)]
struct Waiters {
    next: u64,
    /// The keys that each waiter needs, and whether it writes them.
    claims: BTreeMap<u64, Vec<(Bytes, bool)>>,
}

/// Holds a position in the queue until dropped.
pub(super) struct QueueTicket<'a> {
    queue: &'a ReservationQueue,
    ticket: u64,
}

impl Drop for QueueTicket<'_> {
    fn drop(&mut self) {
        self.queue.waiting.lock().claims.remove(&self.ticket);
        self.queue.length.fetch_sub(1, Ordering::Relaxed);
        self.queue.departed.notify_waiters();
    }
}

impl ReservationQueue {
    fn join(&self, operation: Option<&Operation>) -> QueueTicket<'_> {
        self.length.fetch_add(1, Ordering::Relaxed);
        let claims = operation.map(Footprint::of).unwrap_or_default().claims();
        let claims = claims.map(|(key, writes)| (key.clone(), writes)).collect();
        let mut waiting = self.waiting.lock();
        let ticket = waiting.next;
        waiting.next += 1;
        waiting.claims.insert(ticket, claims);
        drop(waiting);
        QueueTicket { queue: self, ticket }
    }

    /// Whether a waiter ahead of `ticket` conflicts with the operation.
    fn conflicts_with_earlier(&self, operation: &Operation, ticket: u64) -> bool {
        let wanted = Vec::from_iter(Footprint::of(operation).claims());
        let waiting = self.waiting.lock();
        let earlier = waiting.claims.range(..ticket).flat_map(|(_, keys)| keys);
        earlier.into_iter().any(|(key, writes)| {
            let mut same = wanted.iter().filter(|(wanted, _)| *wanted == key);
            same.any(|(_, wants_to_write)| *writes || *wants_to_write)
        })
    }

    /// Whether a new operation must queue after existing waiters.
    pub(super) fn must_queue(&self, operation: Option<&Operation>) -> bool {
        self.length.load(Ordering::Relaxed) > 0
            && operation.is_some_and(|operation| self.conflicts_with_earlier(operation, u64::MAX))
    }
}

/// A transaction attempt's reservation in this range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReservationInfo {
    /// The attempt that holds the reservation.
    pub attempt: Attempt,
    /// An encoded key of the home range, which decides the outcome.
    pub home: Bytes,
    /// The revision at which the keys were reserved.
    pub since: Revision,
}

impl Group {
    /// Waits until the operation conflicts with no reservation and no earlier waiter, and the range would accept it.
    pub(super) async fn await_turn<'a>(
        &'a self,
        operation: Option<&Operation>,
        mut queued: Option<QueueTicket<'a>>,
        deadline: Instant,
    ) -> Result<QueueTicket<'a>, ProposeError> {
        let mut watch = self.watch_applied();
        loop {
            let departed = self.queue.departed.notified();
            let awaits_end = |it| self.shared.machine.lock().is_closed_to(&Footprint::of(it));
            if operation.is_some_and(awaits_end) {
                // Other writes of its keys need not wait for the split or merge.
                probe!("transaction: prepare waited for its range to end");
                queued = None;
            } else {
                let ticket = queued.take().unwrap_or_else(|| self.queue.join(operation));
                let must_wait = |operation| {
                    self.queue.conflicts_with_earlier(operation, ticket.ticket)
                        || self.shared.machine.lock().is_reserved(&Footprint::of(operation))
                };
                if !operation.is_some_and(must_wait) {
                    return Ok(ticket);
                }
                queued = Some(ticket);
            }
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(deadline) => return Err(ProposeError::Reserved),
                changed = watch.changed() => changed.map_err(|_| ProposeError::Stopped)?,
                () = departed => {}
            }
        }
    }

    /// Repeats the removal of values whose keys were reserved. It queues as a delete does, or a series of shared
    /// reservations would keep them forever.
    pub(crate) async fn expire_reserved(
        &self,
        expire: Expire,
        deadline: Instant,
    ) -> Result<(), ProposeError> {
        let delete = |key| TransactionOperation { operation: Some(Delete(key)) };
        let operations = expire.items.iter().map(|it| delete(it.key.clone())).collect();
        let deletes = Operation::Batch(WriteBatch { operations });
        let _turn = self.await_turn(Some(&deletes), None, deadline).await?;
        self.propose_operation(Operation::Expire(expire), deadline).await.map(drop)
    }

    /// Makes a confirmed read of one key, or of the whole range, wait for transactions that may be committed
    /// but are not yet applied here, and for the expiry of overdue values.
    pub(super) async fn await_transactions(
        &self,
        key: Option<&[u8]>,
        mut at: AppliedState,
        deadline: Instant,
    ) -> Result<ReadPoint, ReadError> {
        if let Some(since) = at.overdue_at.filter(|it| *it <= self.clock.expiry_clock().wall()) {
            // Boxed: this is rare, and would enlarge the future of every read.
            at = Box::pin(self.await_overdue_values(at, since, deadline)).await?;
        }
        if at.may_write && !is_planted(Bug::ReadReserved) {
            let awaited: Vec<Attempt> = {
                let machine = self.shared.machine.lock();
                let transactions = machine.transactions();
                match key {
                    Some(key) => transactions.writer_of(key).into_iter().collect(),
                    None => transactions.writers().collect(),
                }
            };
            let is_done = |_: &AppliedState| {
                let machine = self.shared.machine.lock();
                let transactions = machine.transactions();
                !awaited.iter().any(|attempt| transactions.has_reserved(*attempt))
            };
            at = self.wait_applied_until(is_done, deadline).await?;
            // The read may also see these transactions in other ranges, so no lower revision may be missing.
            if key.is_none() {
                let wanted = at.revision;
                let is_complete = |at: &AppliedState| at.closed >= wanted;
                let complete_revision = self.wait_applied_until(is_complete, deadline).await?;
                at.has_ended = complete_revision.has_ended;
            }
        }
        // The successor ranges may have accepted writes since.
        if at.has_ended {
            return Err(ReadError::Stopped);
        }
        Ok(ReadPoint { revision: at.revision, index: at.index })
    }

    /// The revision up to which this replica's applied state is complete.
    pub fn complete_revision(&self) -> Revision {
        self.shared.machine.lock().complete_revision()
    }

    /// Whether this range has reservations, or keeps decisions for other ranges.
    pub fn has_transactions(&self) -> bool {
        let machine = self.shared.machine.lock();
        let transactions = machine.transactions();
        !transactions.is_free() || transactions.decided().next().is_some()
    }

    /// Whether a transaction has reserved the key, as applied on this replica.
    pub fn is_reserved(&self, key: &[u8]) -> bool {
        self.shared.machine.lock().is_key_reserved(key)
    }

    /// Calls `read` between two batches of entries, so it must not wait for the disk. Also returns the last revision
    /// of that state, and the revision up to which no prepared transaction can write one of `keys`.
    pub fn read_between_entries<T>(
        &self,
        keys: &[&[u8]],
        read: impl FnOnce() -> T,
    ) -> (T, Revision, Revision) {
        let machine = self.shared.machine.lock();
        let is_reserved = keys.iter().any(|key| machine.transactions().writer_of(key).is_some());
        let last = machine.last_revision();
        (read(), last, if is_reserved { machine.complete_revision() } else { last })
    }

    /// All reservations, as applied on this replica.
    pub fn reserved(&self) -> Vec<ReservationInfo> {
        let machine = self.shared.machine.lock();
        let reserved = machine.transactions().reserved();
        let reserved = reserved.map(|(attempt, home, since)| ReservationInfo {
            attempt,
            home: home.clone(),
            since,
        });
        reserved.collect()
    }

    /// Up to `limit` decisions that this range still keeps for other ranges, of attempts whose deadline was
    /// before `now`.
    pub fn decided_before(&self, now: Revision, limit: usize) -> Vec<(Attempt, Decision)> {
        let machine = self.shared.machine.lock();
        let decided = machine.transactions().decided();
        let expired = decided.take_while(|(attempt, _)| attempt.until < now);
        expired.take(limit).map(|(attempt, decision)| (attempt, decision.clone())).collect()
    }

    /// Returns the outcome of an attempt whose home is this range. Only the leader can close the deadline of
    /// an undecided attempt.
    ///
    /// # Errors
    /// As [`Group::read_barrier`].
    pub async fn verdict(&self, attempt: Attempt, deadline: Instant) -> Result<Verdict, ReadError> {
        self.confirm_read(deadline).await?;
        let verdict = self.shared.machine.lock().verdict(attempt);
        if verdict != Verdict::Pending || self.clock.now().0 <= attempt.until.0 {
            return Ok(verdict);
        }
        // On an idle range, the closed timestamp may not have passed the attempt's deadline yet.
        self.propose_ceiling(attempt.until, deadline).await?;
        Ok(self.shared.machine.lock().verdict(attempt))
    }
}
