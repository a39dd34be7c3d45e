//! Applies each kind of command to the keys of its range.

use bytes::Bytes;
use quorate_proto::internal::{
    Conditional, DeleteInterval, Expire, RangeOptions, Transaction, TransactionOperation, Write,
    command::Operation, transaction_operation,
};
use quorate_proto::v1::{Compare, Expect, expect::State};
use quorate_storage::engine::{EngineError, Version};
use quorate_types::causal::{StoredValue, Value, log_dot};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Author, KeyInterval, Revision, Timestamp, invariant, probe};

use super::dedup::bounding_interval;
use super::transactions::claims;
use super::ttl::inherit_ttl;
use super::{
    Applied, ApplyOutcome, ApplyRefusal, GetReader, Machine, Results, Store, TxnResult, live_values,
};

/// The key span of a write that may be one of several per-range parts, or `None` if it is applied as a whole.
pub(super) fn partial_write_span(operation: &Operation) -> Option<KeyInterval> {
    match operation {
        Operation::DeleteInterval(interval) => {
            Some(KeyInterval::new(interval.start.clone(), interval.end.clone()))
        }
        Operation::Put(_)
        | Operation::Delete(_)
        | Operation::Conditional(_)
        | Operation::Update(_)
        | Operation::Touch(_)
        | Operation::Batch(_) => {
            bounding_interval(claims(operation).into_iter().map(|(key, _)| key))
        }
        _ => None,
    }
}

impl Machine {
    pub(super) fn apply_operation(
        &mut self,
        mut revision: Revision,
        operation: Operation,
        results: Results,
        store: &mut dyn Store,
    ) -> Result<Applied, EngineError> {
        invariant!(
            self.ended.is_none() || is_planted(Bug::ApplyAfterEnd),
            "a range that has ended applies no more operations"
        );
        if self.is_reserved(&operation) {
            // Stop accepting reservations, or the range might never be free to end.
            if matches!(operation, Operation::End(_)) {
                self.transactions.set_draining(true);
            }
            return Ok(Applied::refused(revision, ApplyRefusal::Reserved));
        }
        // These steps check and count their local part against quotas themselves.
        let operation = match operation {
            Operation::Decide(decide) => return self.decide(revision, decide, results, store),
            Operation::Prepare(prepare) => return self.prepare(revision, prepare, results, store),
            operation => operation,
        };
        let touched = self.read_touched(&operation, store)?;
        if let Some(touched) = &touched
            && let Some(refusal) = self.exceeds_quota(&operation, touched, store)?
        {
            probe!("quota: write refused");
            return Ok(Applied::refused(revision, refusal));
        }
        let is_maintenance = matches!(
            operation,
            Operation::CollectBelow(_)
                | Operation::Ceiling(_)
                | Operation::Options(_)
                | Operation::LeaseGrant(_)
                | Operation::LeaseRenew(_)
                | Operation::LeaseCheckpoint(_)
                | Operation::End(_)
                | Operation::Forget(_)
                | Operation::Hold(_)
                | Operation::Guard(_)
                | Operation::ReadLease(_)
        );
        if !is_maintenance {
            self.last_change = revision;
        }
        let outcome = match operation {
            Operation::Put(write) => self.apply_put(revision, write, store)?,
            Operation::Delete(write) => self.apply_delete(revision, write, store)?,
            Operation::Conditional(conditional) => {
                let has_siblings = !conditional.siblings.is_empty();
                let outcome = self.conditional(revision, conditional, store)?;
                if has_siblings {
                    revision = self.last_revision;
                }
                outcome
            }
            Operation::Touch(touch) => {
                let outcome = self.touch(revision, touch, store)?;
                revision = revision.max(self.last_revision);
                outcome
            }
            Operation::Transaction(transaction) => {
                self.transact(revision, transaction, results, store)?
            }
            Operation::Batch(mut batch) => {
                let mut operations = batch.operations.iter();
                if let Some(refusal) = operations.find_map(|one| self.check_lease(one)) {
                    return Ok(Applied::refused(revision, refusal));
                }
                let count = batch.operations.len();
                if is_planted(Bug::HalfBatches) && revision.0.is_multiple_of(8) {
                    batch.operations.truncate(count / 2);
                }
                let mut results =
                    self.run_operations(revision, batch.operations, results, store)?;
                results.resize_with(count, TxnResult::default);
                ApplyOutcome::Transacted { succeeded: true, results }
            }
            Operation::Load(load) => self.load(revision, *load, store)?,
            // During a restore, a row of the key may still arrive with a revision older than this entry's.
            Operation::Expire(_) | Operation::LeaseExpire(_) | Operation::LeaseCut(_)
                if self.is_restoring() =>
            {
                ApplyOutcome::Nothing
            }
            Operation::Expire(expire) => self.expire(revision, expire, store)?,
            // In an etcd keyspace, only compaction removes history.
            Operation::CollectBelow(_) if self.etcd.is_some() => ApplyOutcome::Nothing,
            Operation::CollectBelow(floor) => {
                let floor = self.cap_below_reservations(Revision(floor.min(revision.0)));
                invariant!(
                    floor <= self.complete_revision(),
                    "a range is complete only up to its oldest reservation: collection must stop there"
                );
                self.floor = self.floor.max(floor);
                store.collect_below(self.floor);
                self.leases.past.prune(self.floor);
                ApplyOutcome::Nothing
            }
            Operation::Ceiling(ceiling) => {
                self.ceiling = self.ceiling.max(Revision(ceiling));
                ApplyOutcome::Nothing
            }
            Operation::DeleteInterval(interval) => {
                self.delete_interval(revision, &interval, store)?
            }
            Operation::Options(options) => {
                self.set_options(options, store)?;
                ApplyOutcome::Nothing
            }
            Operation::End(end) => {
                invariant!(
                    self.transactions.is_free() || is_planted(Bug::EndWhileReserved),
                    "a transaction that may have committed is never aborted: a range must not end with reservations"
                );
                self.ended = Some(end);
                ApplyOutcome::Nothing
            }
            Operation::Hold(hold) => {
                self.hold_log(&hold);
                ApplyOutcome::Nothing
            }
            Operation::Guard(guard) => {
                self.guard = self.guard.max(guard);
                ApplyOutcome::Nothing
            }
            Operation::ReadLease(declared) => {
                self.read_lease =
                    super::read_lease::next_lease(self.read_lease, declared, store.term());
                ApplyOutcome::Nothing
            }
            Operation::Absorb(absorb) => self.absorb(revision, absorb, store)?,
            Operation::Tentative(tentative) => self.tentative(revision, tentative, store)?,
            Operation::Update(update) => {
                let outcome = self.update(revision, *update, results, store)?;
                revision = self.last_revision;
                outcome
            }
            Operation::LeaseGrant(grant) => self.grant(revision, grant),
            Operation::LeaseRenew(renew) => self.renew(revision, renew),
            Operation::LeaseRevoke(revoke) => self.revoke(revision, &revoke, store)?,
            Operation::LeaseExpire(expire) => self.expire_leases(revision, expire, store)?,
            Operation::LeaseCheckpoint(checkpoint) => self.checkpoint(&checkpoint),
            Operation::LeaseCut(cut) => self.end_foreign_leases(revision, cut, store)?,
            Operation::Etcd(command) => self.etcd_command(revision, command, results, store)?,
            Operation::Finish(finish) => self.finish(revision, &finish, store)?,
            Operation::Forget(forget) => self.forget(&forget),
            // Handled earlier.
            Operation::CloseRequest(_) | Operation::Prepare(_) | Operation::Decide(_) => {
                ApplyOutcome::Nothing
            }
        };
        if let Some(touched) = touched {
            self.update_usage(&touched, store)?;
        }
        Ok(Applied::new(revision, outcome))
    }

    fn set_options(
        &mut self,
        options: RangeOptions,
        store: &mut dyn Store,
    ) -> Result<(), EngineError> {
        store.keep_history(options.history > 0);
        self.options = options;
        self.sync_usage_tracking(store)
    }

    /// Puts a value at `revision`. `entry` is the revision of the applying entry, which becomes the value's
    /// dot.
    pub(super) fn put(
        &mut self,
        revision: Revision,
        entry: Revision,
        write: Write,
        store: &mut dyn Store,
    ) {
        self.leases.record_write(&write);
        let expiry = expiry_of(&write, revision);
        if let Some(at) = expiry {
            self.expiry.insert(at, write.key.clone());
        }
        // A plain version's dot is its revision, so the dot is stored only if it differs.
        let explicit_dot = (entry != revision).then(|| {
            let value = Value {
                payload: write.value.clone(),
                timestamp: Timestamp(revision.0),
                expiry: expiry.map(Timestamp),
                author: Author::NONE,
                attempt: None,
            };
            StoredValue::pack(&[(log_dot(entry), value)], revision)
        });
        store.put(
            write.key,
            Version {
                revision: revision.0,
                expiry,
                value: write.value,
                causal: explicit_dot.flatten().and_then(|stored| stored.causal),
            },
        );
    }

    fn conditional(
        &mut self,
        revision: Revision,
        conditional: Conditional,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        let mut write = conditional.write.unwrap_or_default();
        let current = store.get(&write.key)?;
        if !holds(conditional.expect.as_ref(), current.as_ref()) {
            return Ok(ApplyOutcome::Compared { succeeded: false, current });
        }
        if let Some(refusal) = self.leases.check_write(&write) {
            return Ok(ApplyOutcome::Refused(refusal));
        }
        self.record_replaced(revision, &write.key, &write.seen);
        if conditional.delete {
            if current.is_some() {
                self.leases.detach(&write.key);
                store.delete(write.key, revision);
            }
        } else if conditional.siblings.is_empty() {
            inherit_ttl(revision, &mut write, store)?;
            self.put(revision, revision, write, store);
        } else {
            // Each value needs a log dot of its own, which raises the entry's revision, as for an update.
            let mut live = Vec::new();
            for (counter, value) in (revision.0..).zip(conditional.siblings) {
                self.last_revision = Revision(counter);
                live.push((log_dot(self.last_revision), Value::from(value)));
            }
            self.last_change = self.last_revision;
            self.leases.detach(&write.key);
            self.write_live_values(self.last_revision, write.key, &live, store)?;
        }
        Ok(ApplyOutcome::Compared { succeeded: true, current: None })
    }

    fn transact(
        &mut self,
        revision: Revision,
        transaction: Transaction,
        results: Results,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        let succeeded = all_hold(&transaction.compare, store)?;
        let operations = if succeeded { transaction.then } else { transaction.otherwise };
        if let Some(refusal) = operations.iter().find_map(|one| self.check_lease(one)) {
            return Ok(ApplyOutcome::Refused(refusal));
        }
        let results = self.run_operations(revision, operations, results, store)?;
        Ok(ApplyOutcome::Transacted { succeeded, results })
    }

    pub(super) fn check_lease(&self, operation: &TransactionOperation) -> Option<ApplyRefusal> {
        match &operation.operation {
            Some(transaction_operation::Operation::Put(write)) => self.leases.check_write(write),
            Some(
                transaction_operation::Operation::Delete(_)
                | transaction_operation::Operation::Get(_),
            )
            | None => None,
        }
    }

    /// Deletes a key and detaches it from its lease. Returns whether it existed.
    pub(super) fn remove(
        &mut self,
        revision: Revision,
        key: Bytes,
        store: &mut dyn Store,
    ) -> Result<bool, EngineError> {
        self.leases.detach(&key);
        let existed = store.get(&key)?.is_some();
        if existed {
            store.delete(key, revision);
        }
        Ok(existed)
    }

    fn delete_interval(
        &mut self,
        revision: Revision,
        interval: &DeleteInterval,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        let keys = store.keys(&interval.start, &interval.end, interval.limit as usize)?;
        let deleted = keys.len() as u64;
        for key in keys {
            self.leases.detach(&key);
            store.delete(key, revision);
        }
        Ok(ApplyOutcome::Written { deleted, unseen: 0 })
    }

    pub(super) fn run_operations(
        &mut self,
        revision: Revision,
        operations: Vec<TransactionOperation>,
        results: Results,
        store: &mut dyn Store,
    ) -> Result<Vec<TxnResult>, EngineError> {
        self.run_operations_at(revision, revision, operations, results, store)
    }

    /// Runs operations at `revision`, which another range may have decided. `entry` is the revision of the
    /// entry that applies them.
    pub(super) fn run_operations_at(
        &mut self,
        revision: Revision,
        entry: Revision,
        operations: Vec<TransactionOperation>,
        results: Results,
        store: &mut dyn Store,
    ) -> Result<Vec<TxnResult>, EngineError> {
        let mut reader = GetReader::new(results);
        let mut results = Vec::with_capacity(operations.len());
        for operation in operations {
            let result = match operation.operation {
                Some(transaction_operation::Operation::Put(write)) => {
                    reader.invalidate(&write.key);
                    self.put(revision, entry, write, store);
                    TxnResult { revision, ..TxnResult::default() }
                }
                Some(transaction_operation::Operation::Delete(key)) => {
                    reader.invalidate(&key);
                    TxnResult {
                        found: self.remove(revision, key, store)?,
                        revision,
                        ..TxnResult::default()
                    }
                }
                Some(transaction_operation::Operation::Get(key)) => {
                    reader.get(&key, || store.get(&key))?
                }
                None => TxnResult::default(),
            };
            results.push(result);
        }
        Ok(results)
    }

    /// Deletes the listed values if they are unchanged and have expired as of the entry's revision.
    fn expire(
        &mut self,
        revision: Revision,
        expire: Expire,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        let mut deleted = 0;
        for item in expire.items {
            let is_reserved = self.is_key_reserved(&item.key) && !is_planted(Bug::ExpireReserved);
            if item.at > revision.0 || is_reserved {
                probe!("expiry: reserved or early key postponed");
                continue;
            }
            self.expiry.remove(item.at, &item.key);
            let current = store.get(&item.key)?;
            let Some(current) = current else { continue };
            if is_planted(Bug::ExpireNewer) {
                self.leases.detach(&item.key);
                store.delete(item.key, revision);
                continue;
            }
            if current.causal.is_some() {
                probe!("expiry: key with eventual writes");
                let is_deleted =
                    self.expire_values(revision, item, expire.whole_counters, current, store)?;
                deleted += u64::from(is_deleted == Some(true));
            } else if current.revision == item.revision && current.expiry == Some(item.at) {
                self.leases.detach(&item.key);
                store.delete(item.key, revision);
                deleted += 1;
            } else if current.expiry == Some(item.at) {
                // A put has kept the expiry since the leader read the key. The leader must propose it again.
                self.expiry.insert(item.at, item.key);
            }
        }
        Ok(ApplyOutcome::Written { deleted, unseen: 0 })
    }
}

/// When the value that `write` puts at `revision` expires; `None`: never.
pub(super) fn expiry_of(write: &Write, revision: Revision) -> Option<u64> {
    match write.expires_at {
        0 => (write.ttl > 0).then(|| revision.0.saturating_add(write.ttl)),
        at => Some(at),
    }
}

/// Whether all compares hold. Reads each key at most once, however many compares refer to it.
pub(super) fn all_hold(compares: &[Compare], store: &mut dyn Store) -> Result<bool, EngineError> {
    let mut by_key: Vec<&Compare> = compares.iter().collect();
    by_key.sort_by_key(|compare| &compare.key);
    for same_key in by_key.chunk_by(|left, right| left.key == right.key) {
        let current = store.get(&same_key[0].key)?;
        let is_met = |compare: &&Compare| holds(compare.expect.as_ref(), current.as_ref());
        if !same_key.iter().all(is_met) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a key's current state meets the expectation. An absent expectation always holds.
pub(super) fn holds(expect: Option<&Expect>, current: Option<&Version>) -> bool {
    match expect.and_then(|e| e.state.as_ref()) {
        None => true,
        Some(State::Revision(revision)) => current.is_some_and(|v| v.revision == *revision),
        Some(State::Value(value)) => {
            current.is_some_and(|v| v.value == *value && has_single_value(v))
        }
        Some(State::Absent(_)) => current.is_none(),
        Some(State::Present(_)) => current.is_some(),
    }
}

/// Whether a version has a single value, without siblings.
fn has_single_value(version: &Version) -> bool {
    version.causal.is_none()
        || live_values(&[], Some(version.clone()))
            .is_ok_and(|live| quorate_types::causal::count_writes(&live) == 1)
}
