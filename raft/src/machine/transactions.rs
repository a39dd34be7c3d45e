//! Two-phase commit for cross-range transactions, as applied in one range. The range of a transaction's last
//! key, its home, decides it in a single entry. The other ranges first prepare by reserving (locking) their
//! keys, and afterwards apply their part at the revision of the decision.
//!
//! Each attempt has a deadline revision, `until`, above which no range prepares or decides it. If the gateway
//! dies, the attempt is therefore aborted once the home passes `until` without a decision. Querying the home
//! for the outcome is implemented elsewhere.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use quorate_proto::internal::command::Operation;
use quorate_proto::internal::{
    self as wire, DecideTransaction, Decision, Finish, Forget, Prepare, Reservation,
    TransactionOperation, transaction_operation,
};
use quorate_storage::engine::{EngineError, Version};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Author, Revision, invariant, probe};

use super::footprint::{Access, Footprint, Lookup, Role};
use super::recent_transactions::RecentTransactions;
use super::{
    Applied, ApplyOutcome, ApplyRefusal, CorruptMeta, GetReader, Machine, Results, Store, TxnResult,
};

/// Metadata key prefix of reservations.
const RESERVED_PREFIX: u8 = b'p';
/// Metadata key prefix of decisions.
const DECIDED_PREFIX: u8 = b'd';
/// Metadata key prefix of attempts that were committed or aborted in this range.
const FINISHED_PREFIX: u8 = b's';

/// Identifies one attempt at a cross-range transaction. It is unique across all gateways.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Attempt {
    /// The deadline: no range prepares or decides the attempt above this revision.
    pub until: Revision,
    /// The incarnation of the coordinating gateway.
    pub gateway: u64,
    /// The attempt's sequence number within that incarnation.
    pub number: u64,
}

impl From<&wire::Attempt> for Attempt {
    fn from(attempt: &wire::Attempt) -> Self {
        Attempt { until: Revision(attempt.until), gateway: attempt.gateway, number: attempt.number }
    }
}

impl From<Attempt> for wire::Attempt {
    fn from(attempt: Attempt) -> Self {
        wire::Attempt { gateway: attempt.gateway, number: attempt.number, until: attempt.until.0 }
    }
}

impl Attempt {
    fn from_wire(attempt: Option<&wire::Attempt>) -> Attempt {
        Attempt::from(attempt.unwrap_or(&wire::Attempt::default()))
    }

    fn meta_key(self, prefix: u8) -> Bytes {
        let words = [self.until.0, self.gateway, self.number].map(u64::to_be_bytes);
        [&[prefix], words.as_flattened()].concat().into()
    }

    fn parse_meta_key(name: &[u8]) -> Option<Attempt> {
        let (words, []) = name.get(1..)?.as_chunks::<8>() else {
            return None;
        };
        let [until, gateway, number] = words else {
            return None;
        };
        Some(Attempt {
            until: Revision(u64::from_be_bytes(*until)),
            gateway: u64::from_be_bytes(*gateway),
            number: u64::from_be_bytes(*number),
        })
    }
}

/// An attempt's status according to its home range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The attempt was committed at this revision. It took the `then` branch if `succeeded`.
    Decided {
        /// The commit revision.
        revision: Revision,
        /// Whether all compares held.
        succeeded: bool,
    },
    /// The attempt may still be decided.
    Pending,
    /// The attempt will never be decided, or all of its parts have finished.
    Closed,
}

/// A range's reservations as a participant, and its decisions as a home.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Transactions {
    reserved: BTreeMap<Attempt, Reservation>,
    /// The attempts that have reserved each key, and whether they write it. Only read reservations are
    /// shared.
    keys: BTreeMap<Bytes, Vec<(Attempt, bool)>>,
    /// Reservations that may write, ordered by revision.
    writing: BTreeSet<(Revision, Attempt)>,
    decided: BTreeMap<Attempt, Decision>,
    /// Attempts that have finished in this range. A late `Prepare` must not reserve their keys again.
    finished: BTreeSet<Attempt>,
    is_draining: bool,
    dirty: BTreeSet<(u8, Attempt)>,
}

impl Transactions {
    /// Whether this range has no reservations.
    pub fn is_free(&self) -> bool {
        self.reserved.is_empty()
    }

    /// The attempts with reservations in this range, each with its home key and the revision of the
    /// reservation.
    pub fn reserved(&self) -> impl Iterator<Item = (Attempt, &Bytes, Revision)> {
        let all = self.reserved.iter();
        all.map(|(attempt, item)| (*attempt, &item.home, Revision(item.revision)))
    }

    /// The prepared parts.
    pub(super) fn parts(&self) -> &BTreeMap<Attempt, Reservation> {
        &self.reserved
    }

    /// Whether an attempt has reserved keys here.
    pub fn has_reserved(&self, attempt: Attempt) -> bool {
        self.reserved.contains_key(&attempt)
    }

    /// The attempt that has reserved a key for writing, if any.
    pub fn writer_of(&self, key: &[u8]) -> Option<Attempt> {
        let holders = self.keys.get(key)?;
        holders.iter().find(|(_, writes)| *writes).map(|(holder, _)| *holder)
    }

    /// The puts of all prepared attempts except `except`.
    pub fn reserved_puts(&self, except: Option<Attempt>) -> impl Iterator<Item = &wire::Write> {
        let others = self.reserved.iter().filter(move |(holder, _)| Some(**holder) != except);
        let accesses = others.flat_map(|(_, item)| footprint_of(item).accesses());
        accesses.filter_map(
            |(_, access)| if let Access::Put(write) = access { Some(write) } else { None },
        )
    }

    /// All keys that are reserved, for reading or writing.
    pub(super) fn reserved_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.keys.keys()
    }

    /// Bytes of the range's quota that are reserved for prepared writes.
    pub(super) fn reserved_bytes(&self) -> u64 {
        let kept = self.reserved.values().map(|item| item.room_bytes);
        kept.filter(|_| !is_planted(Bug::QuotaIgnoresReserved)).sum()
    }

    /// Attempts that may write here.
    pub fn writers(&self) -> impl Iterator<Item = Attempt> {
        self.writing.iter().map(|(_, attempt)| *attempt)
    }

    /// The decisions that this range still keeps as a home, ordered by attempt deadline.
    pub fn decided(&self) -> impl Iterator<Item = (Attempt, &Decision)> {
        self.decided.iter().map(|(attempt, item)| (*attempt, item))
    }

    /// Whether the range is about to end and accepts no new reservations.
    pub(super) fn is_draining(&self) -> bool {
        self.is_draining
    }

    pub(super) fn set_draining(&mut self, is_draining: bool) {
        self.is_draining = is_draining;
    }

    /// The revision of the oldest write reservation, which may still commit below later revisions.
    fn oldest_write(&self) -> Option<Revision> {
        self.writing.first().map(|(revision, _)| *revision)
    }

    fn conflicts(&self, key: &[u8], writes: bool, holder: Option<Attempt>) -> bool {
        let others = self.keys.get(key).into_iter().flatten();
        let mut others = others.filter(|(attempt, _)| Some(*attempt) != holder);
        others.any(|(_, other_writes)| writes || *other_writes)
    }

    fn reserve(&mut self, attempt: Attempt, reservation: Reservation) {
        let mut keys: BTreeMap<&Bytes, bool> = BTreeMap::new();
        for key in &reservation.compared {
            keys.entry(key).or_default();
        }
        for (key, writes) in footprint_of(&reservation).claims() {
            *keys.entry(key).or_default() |= writes;
        }
        if keys.values().any(|writes| *writes) {
            let revision = Revision(reservation.revision);
            self.writing.insert((revision, attempt));
        }
        for (key, writes) in keys {
            self.keys.entry(key.clone()).or_default().push((attempt, writes));
        }
        self.reserved.insert(attempt, reservation);
        self.dirty.insert((RESERVED_PREFIX, attempt));
    }

    fn release(&mut self, attempt: Attempt) -> Option<Reservation> {
        let reservation = self.reserved.remove(&attempt)?;
        self.writing.remove(&(Revision(reservation.revision), attempt));
        let claimed = footprint_of(&reservation).claims().map(|(key, _)| key);
        for key in reservation.compared.iter().chain(claimed) {
            if let Some(holders) = self.keys.get_mut(key) {
                holders.retain(|(holder, _)| *holder != attempt);
                if holders.is_empty() {
                    self.keys.remove(key);
                }
            }
        }
        invariant!(
            self.writers().all(|holder| holder != attempt),
            "a finished transaction must not hold back the closed timestamp"
        );
        invariant!(
            !self.reserved.is_empty() || self.keys.is_empty(),
            "a key is reserved only while its transaction is prepared"
        );
        self.dirty.insert((RESERVED_PREFIX, attempt));
        Some(reservation)
    }

    /// Records a finished attempt until its deadline, and drops the records whose deadline has passed.
    fn mark_finished(&mut self, attempt: Attempt, now: Revision) {
        while let Some(first) = self.finished.first().copied().filter(|item| item.until < now) {
            self.finished.remove(&first);
            self.dirty.insert((FINISHED_PREFIX, first));
        }
        if attempt.until >= now && self.finished.insert(attempt) {
            self.dirty.insert((FINISHED_PREFIX, attempt));
        }
    }

    /// Returns the metadata records that changed since the last call.
    pub(super) fn take_meta(&mut self) -> Vec<(Bytes, Option<Bytes>)> {
        let dirty = std::mem::take(&mut self.dirty).into_iter();
        let records = dirty.map(|(kind, attempt)| {
            let value = match kind {
                RESERVED_PREFIX => self.reserved.get(&attempt).map(Message::encode_to_vec),
                DECIDED_PREFIX => self.decided.get(&attempt).map(Message::encode_to_vec),
                _ => self.finished.contains(&attempt).then(Vec::new),
            };
            (attempt.meta_key(kind), value.map(Bytes::from))
        });
        records.collect()
    }

    /// Restores a metadata record if it belongs to a transaction.
    pub(super) fn restore(&mut self, name: &Bytes, value: &Bytes) -> Result<bool, CorruptMeta> {
        let corrupt = || CorruptMeta { name: name.clone() };
        let kind = match name.first() {
            Some(kind @ (&RESERVED_PREFIX | &DECIDED_PREFIX | &FINISHED_PREFIX)) => *kind,
            _ => return Ok(false),
        };
        let attempt = Attempt::parse_meta_key(name).ok_or_else(corrupt)?;
        match kind {
            RESERVED_PREFIX => {
                let stored = Reservation::decode(value.clone()).map_err(|_| corrupt())?;
                self.reserve(attempt, stored);
            }
            DECIDED_PREFIX => {
                let stored = Decision::decode(value.clone()).map_err(|_| corrupt())?;
                self.decided.insert(attempt, stored);
            }
            _ => {
                self.finished.insert(attempt);
            }
        }
        self.dirty.clear();
        Ok(true)
    }

    /// Checks the invariants.
    pub(super) fn validate(&self) -> Result<(), String> {
        for (key, holders) in &self.keys {
            let writers = holders.iter().filter(|(_, writes)| *writes).count();
            if writers > 1 || (writers == 1 && holders.len() > 1) {
                return Err(format!("key {key:?} has a write reservation and other reservations"));
            }
            if let Some((holder, _)) =
                holders.iter().find(|(holder, _)| !self.has_reserved(*holder))
            {
                return Err(format!("key {key:?} is reserved by unknown attempt {holder:?}"));
            }
        }
        Ok(())
    }
}

/// The lists of a prepared part, without its compares.
fn footprint_of(reservation: &Reservation) -> Footprint<'_> {
    Footprint::of_lists([&reservation.then, &reservation.otherwise])
}

/// If the record is a decision, returns its home key, which determines the successor that inherits it.
pub(super) fn decision_home(name: &[u8], value: &Bytes) -> Option<Result<Bytes, CorruptMeta>> {
    if name.first() != Some(&DECIDED_PREFIX) {
        return None;
    }
    let home = Decision::decode(value.clone()).map(|item| item.home);
    Some(home.map_err(|_| CorruptMeta { name: Bytes::copy_from_slice(name) }))
}

/// Whether a record marks a finished attempt. All successors inherit these, to reject late steps.
pub(super) fn is_finished_record(name: &[u8]) -> bool {
    name.first() == Some(&FINISHED_PREFIX)
}

impl Machine {
    /// This range's reservations, and the decisions that it keeps for other ranges.
    pub fn transactions(&self) -> &Transactions {
        &self.transactions
    }

    /// The latest transactions that this range has committed together with others.
    pub(crate) fn recent_transactions(&self) -> &RecentTransactions {
        &self.recent_transactions
    }

    /// The revision up to which the applied state is complete: neither a later entry nor a prepared
    /// transaction will write at or below it.
    pub fn complete_revision(&self) -> Revision {
        let closed = self.closed();
        match self.transactions.oldest_write() {
            Some(first) if !is_planted(Bug::IgnoreReserved) => closed.min(Revision(first.0 - 1)),
            _ => closed,
        }
    }

    /// The status of an attempt whose home is this range.
    pub fn verdict(&self, attempt: Attempt) -> Verdict {
        match self.transactions.decided.get(&attempt) {
            Some(item) => {
                Verdict::Decided { revision: Revision(item.revision), succeeded: item.succeeded }
            }
            None if self.transactions.finished.contains(&attempt) => Verdict::Closed,
            None if self.closed() >= attempt.until => Verdict::Closed,
            None => Verdict::Pending,
        }
    }

    /// Whether an operation conflicts with a reservation and must be retried.
    pub fn is_reserved(&self, footprint: &Footprint<'_>) -> bool {
        let transactions = &self.transactions;
        if transactions.is_free() {
            return false;
        }
        let any = |keys: Vec<Bytes>| keys.iter().any(|key| transactions.conflicts(key, true, None));
        match &footprint.lookup {
            Some(Lookup::Interval(interval)) => {
                let mut from = transactions.keys.range(interval.start.clone()..);
                let first = from.next().map(|(key, _)| key);
                first.is_some_and(|key| interval.end.is_empty() || *key < interval.end)
            }
            Some(Lookup::Leases(ids)) => any(self.keys_of_leases(ids.iter().copied())),
            Some(Lookup::ForeignLeases(cut)) => any(self.keys_of_foreign_leases(cut)),
            Some(Lookup::Expired(_) | Lookup::Reservation(_) | Lookup::Etcd(_)) => false,
            None if footprint.ends_range => !is_planted(Bug::EndWhileReserved),
            None if footprint.role == Role::Import && is_planted(Bug::AbsorbReserved) => false,
            None => {
                let holder = footprint.attempt.map(Attempt::from);
                // A repeated `Prepare` already holds its keys, and gets the same result.
                let is_repeated_prepare = footprint.role == Role::Prepare
                    && holder.is_some_and(|holder| transactions.has_reserved(holder));
                let mut claims = footprint.claims();
                !is_repeated_prepare
                    && claims.any(|(key, writes)| transactions.conflicts(key, writes, holder))
            }
        }
    }

    /// Whether a command is a new reservation, which the range refuses until it has ended or its merge is aborted.
    pub fn is_closed_to(&self, footprint: &Footprint<'_>) -> bool {
        let is_new = |attempt| !self.transactions.has_reserved(Attempt::from(attempt));
        self.transactions.is_draining
            && self.ended.is_none()
            && footprint.role == Role::Prepare
            && footprint.attempt.is_some_and(is_new)
    }

    /// Whether a reservation blocks writes to a key.
    pub fn is_key_reserved(&self, key: &[u8]) -> bool {
        self.transactions.conflicts(key, true, None)
    }

    /// Caps a garbage collection floor below the oldest write reservation.
    pub(super) fn cap_below_reservations(&self, floor: Revision) -> Revision {
        let first = self.transactions.oldest_write();
        first.map_or(floor, |first| floor.min(Revision(first.0 - 1)))
    }

    /// Reserves the keys of this range's part, and returns the results of both branches. Idempotent while the
    /// reservation exists.
    pub(super) fn prepare(
        &mut self,
        revision: Revision,
        prepare: Prepare,
        results: Results,
        store: &mut dyn Store,
    ) -> Result<Applied, EngineError> {
        let attempt = Attempt::from_wire(prepare.attempt.as_ref());
        let part = prepare.part.unwrap_or_default();
        let known = self.transactions.reserved.get(&attempt);
        let since = known.map(|item| Revision(item.revision));
        if since.is_none() {
            let is_finished = self.transactions.finished.contains(&attempt);
            if revision > attempt.until || is_finished && !is_planted(Bug::PrepareAgain) {
                return Ok(Applied::refused(revision, ApplyRefusal::AttemptExpired));
            }
            if self.transactions.is_draining {
                probe!("transaction: prepare refused by an ending range");
                return Ok(Applied::refused(revision, ApplyRefusal::Reserved));
            }
            let mut branches = part.then.iter().chain(&part.otherwise);
            if let Some(refusal) = branches.find_map(|item| self.check_lease(item)) {
                return Ok(Applied::refused(revision, refusal));
            }
        }
        let succeeded =
            self.all_hold(&Footprint::of_transaction(Role::Prepare, Some(&part)), store)?;
        // After a failed compare the `then` branch does not run, whatever the other ranges find.
        let then_results = if succeeded { results } else { Results::Unwanted };
        let otherwise = self.dry_run(&part.otherwise, results, store)?;
        let mut results = self.dry_run(&part.then, then_results, store)?;
        results.extend(otherwise);
        if since.is_none() {
            let mut reserved_bytes = 0;
            if prepare.needs_room {
                // If a compare fails here, the `then` branch cannot run and needs no quota.
                let then = if succeeded { &part.then[..] } else { &[] };
                let Some(found) = self.space_needed([then, &part.otherwise], store)? else {
                    return Ok(Applied::refused(revision, ApplyRefusal::QuotaExceeded));
                };
                reserved_bytes = found;
            }
            let keys = part.compare.into_iter().map(|compare| compare.key);
            let mut reservation = Reservation {
                attempt: prepare.attempt,
                home: prepare.home,
                revision: revision.0,
                then: part.then,
                otherwise: part.otherwise,
                compared: keys.collect(),
                is_mixed: prepare.is_mixed,
                author: prepare.author,
                room_bytes: reserved_bytes,
            };
            if is_planted(Bug::ReserveOnlyWrites) {
                reservation.compared.clear();
            }
            self.pin_leases(&mut reservation);
            invariant!(
                footprint_of(&reservation)
                    .claims()
                    .all(|(key, writes)| !self.transactions.conflicts(key, writes, Some(attempt))),
                "only read reservations are shared between transactions"
            );
            self.transactions.reserve(attempt, reservation);
            invariant!(
                self.transactions
                    .oldest_write()
                    .is_none_or(|first| self.complete_revision() < first)
                    || is_planted(Bug::IgnoreReserved),
                "a range is complete only up to its oldest reservation"
            );
        }
        let outcome = ApplyOutcome::Transacted { succeeded, results };
        Ok(Applied::new(since.unwrap_or(revision), outcome))
    }

    /// Pins the lease of each prepared put to its grant revision. If that lease ends before the commit, the
    /// key attached to it afterwards is still deleted.
    fn pin_leases(&self, reservation: &mut Reservation) {
        let branches = reservation.then.iter_mut().chain(&mut reservation.otherwise);
        for item in branches {
            if let Some(transaction_operation::Operation::Put(write)) = &mut item.operation
                && write.lease != 0
                && write.lease_granted == 0
                && let Some(lease) = self.leases.get(quorate_types::LeaseId(write.lease))
            {
                write.lease_granted = lease.granted.0;
            }
        }
    }

    /// Decides a transaction on its home range. The local part runs as a single-range transaction, except
    /// that it also takes the `otherwise` branch if a compare failed in another range.
    pub(super) fn decide(
        &mut self,
        revision: Revision,
        decide: DecideTransaction,
        results: Results,
        store: &mut dyn Store,
    ) -> Result<Applied, EngineError> {
        let attempt = Attempt::from_wire(decide.attempt.as_ref());
        let is_late = revision > attempt.until && !is_planted(Bug::DecideLate);
        if is_late || self.transactions.finished.contains(&attempt) {
            return Ok(Applied::refused(revision, ApplyRefusal::AttemptExpired));
        }
        let mut part = decide.part.unwrap_or_default();
        if !decide.holds {
            part.compare.clear();
            part.then = std::mem::take(&mut part.otherwise);
        }
        let mut applied =
            self.apply_operation(revision, Operation::Transaction(part), None, results, store)?;
        if let ApplyOutcome::Transacted { succeeded, .. } = &mut applied.outcome {
            *succeeded &= decide.holds;
            self.recent_transactions
                .record(revision, decide.elsewhere.iter().chain([&decide.home]));
            let decision = Decision {
                attempt: decide.attempt,
                home: decide.home,
                revision: revision.0,
                succeeded: *succeeded,
                elsewhere: decide.elsewhere,
            };
            self.transactions.decided.insert(attempt, decision);
            self.transactions.dirty.insert((DECIDED_PREFIX, attempt));
        }
        Ok(applied)
    }

    /// Releases a reservation. If the transaction committed, applies its part at the commit revision.
    pub(super) fn finish(
        &mut self,
        revision: Revision,
        finish: &Finish,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        let attempt = Attempt::from_wire(finish.attempt.as_ref());
        self.transactions.mark_finished(attempt, revision);
        let Some(reservation) = self.transactions.release(attempt) else {
            return Ok(ApplyOutcome::Nothing);
        };
        if finish.revision > 0 {
            let written = footprint_of(&reservation).claims().find(|(_, writes)| *writes);
            if let Some((key, _)) = written {
                let keys = [key, &reservation.home].into_iter();
                self.recent_transactions.record(Revision(finish.revision), keys);
            }
            let branch = if finish.succeeded { reservation.then } else { reservation.otherwise };
            let decided = Revision(finish.revision);
            invariant!(
                decided <= revision || is_planted(Bug::FinishBelow),
                "revisions increase: a participant must not continue below a transaction's commit"
            );
            let uses_entry_dot = reservation.is_mixed && !is_planted(Bug::DotFromDecision);
            let entry = if uses_entry_dot { revision } else { decided };
            store.set_author(Author(reservation.author));
            self.leases.past.now = decided;
            self.run_operations_at(decided, entry, branch, Results::Unwanted, store)?;
        }
        Ok(ApplyOutcome::Nothing)
    }

    /// The keys that an attempt may write here.
    pub(super) fn keys_of_attempt(&self, attempt: Option<&wire::Attempt>) -> Vec<Bytes> {
        let reserved = self.transactions.reserved.get(&Attempt::from_wire(attempt));
        let claims = reserved.into_iter().flat_map(|item| footprint_of(item).claims());
        claims.filter(|(_, writes)| *writes).map(|(key, _)| key.clone()).collect()
    }

    pub(super) fn forget(&mut self, forget: &Forget) -> ApplyOutcome {
        for attempt in forget.attempts.iter().map(Attempt::from) {
            // Keep the decision until the deadline, because a late step could still ask for it.
            if (self.last_revision > attempt.until || is_planted(Bug::ForgetEarly))
                && self.transactions.decided.remove(&attempt).is_some()
            {
                self.transactions.dirty.insert((DECIDED_PREFIX, attempt));
            }
        }
        ApplyOutcome::Nothing
    }

    /// Evaluates a branch without writing, with each operation seeing the earlier ones. Puts have no revision
    /// yet.
    fn dry_run(
        &self,
        operations: &[TransactionOperation],
        wanted: Results,
        store: &mut dyn Store,
    ) -> Result<Vec<TxnResult>, EngineError> {
        let mut reader = GetReader::new(wanted);
        let mut results = Vec::with_capacity(operations.len());
        for operation in operations {
            let mut result = TxnResult::default();
            match &operation.operation {
                Some(transaction_operation::Operation::Put(write)) => {
                    let version = Version {
                        revision: 0,
                        expiry: None,
                        value: write.value.clone(),
                        causal: None,
                    };
                    reader.set(&write.key, Some(version.into()));
                }
                Some(transaction_operation::Operation::Delete(key)) => {
                    result.found = reader.delete(key, || self.visible(key, store))?;
                }
                Some(transaction_operation::Operation::Get(key)) => {
                    result = reader.get(key, || self.visible(key, store))?;
                }
                None => {}
            }
            results.push(result);
        }
        Ok(results)
    }
}

#[cfg(test)]
mod tests;
