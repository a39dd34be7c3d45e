//! Applies each kind of command to the keys of its range.

use bytes::Bytes;
use quorate_proto::internal::{
    Conditional, DeleteInterval, RangeOptions, Transaction, TransactionOperation, Write,
    command::Operation, transaction_operation,
};
use quorate_storage::engine::{EngineError, Version};
use quorate_types::causal::{Amendments, StoredValue, Value, log_dot};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Author, ExpiryClock, Revision, Timestamp, invariant, probe};

use super::evaluation::holds;
use super::footprint::{Footprint, Role};
use super::ttl::expiry_of;
use super::{Applied, ApplyOutcome, ApplyRefusal, GetReader, Machine, Results, Store, TxnResult};

impl Machine {
    /// `clock` is the leader's, if the entry has it and the range evaluates keys.
    pub(super) fn apply_operation(
        &mut self,
        mut revision: Revision,
        operation: Operation,
        clock: Option<ExpiryClock>,
        results: Results,
        store: &mut dyn Store,
    ) -> Result<Applied, EngineError> {
        invariant!(
            self.ended.is_none() || is_planted(Bug::ApplyAfterEnd),
            "a range that has ended applies no more operations"
        );
        let footprint = Footprint::of(&operation);
        if self.is_reserved(&footprint) {
            // Stop accepting reservations, or the range might never be free to end.
            if footprint.ends_range {
                self.transactions.set_draining(true);
            }
            return Ok(Applied::refused(revision, ApplyRefusal::Reserved));
        }
        if matches!(footprint.role, Role::Request | Role::Prepare | Role::Decide) {
            self.hide_overdue(revision, clock, store)?;
        }
        let mut touched = None;
        // These steps check and count their local part against quotas themselves.
        if !matches!(footprint.role, Role::Prepare | Role::Decide) {
            touched = self.read_touched(&footprint, store)?;
            if let Some(touched) = &touched
                && let Some(refusal) = self.exceeds_quota(&footprint, touched, store)?
            {
                probe!("quota: write refused");
                return Ok(Applied::refused(revision, refusal));
            }
            if footprint.role != Role::Metadata {
                self.last_change = revision;
            }
        }
        let outcome = match operation {
            Operation::Decide(decide) => return self.decide(revision, decide, results, store),
            Operation::Prepare(prepare) => return self.prepare(revision, prepare, results, store),
            Operation::Put(write) => self.apply_put(revision, write, clock, store)?,
            Operation::Delete(write) => self.apply_delete(revision, write, store)?,
            Operation::Conditional(conditional) => {
                let has_siblings = !conditional.siblings.is_empty();
                let outcome = self.conditional(revision, conditional, clock, store)?;
                if has_siblings {
                    revision = self.last_revision;
                }
                outcome
            }
            Operation::Touch(touch) => {
                let outcome = self.touch(revision, touch, clock, store)?;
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
            Operation::Expire(expire) => self.expire(revision, expire, clock, store)?,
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
                self.deadlines.prune(self.floor);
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
                self.set_options(revision, options, store)?;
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
            Operation::Absorb(absorb) => self.absorb(revision, absorb, clock, store)?,
            Operation::Tentative(tentative) => self.tentative(revision, tentative, clock, store)?,
            Operation::Update(update) => {
                let outcome = self.update(revision, *update, clock, results, store)?;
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
            Operation::SkipEtcdRevisions(start) => {
                self.skip_etcd_revisions(revision, Revision(start), store)
            }
            Operation::Finish(finish) => self.finish(revision, &finish, store)?,
            Operation::Forget(forget) => self.forget(&forget),
            // Handled earlier.
            Operation::CloseRequest(_) => ApplyOutcome::Nothing,
        };
        if let Some(touched) = touched {
            self.update_usage(&touched, store)?;
        }
        Ok(Applied::new(revision, outcome))
    }

    fn set_options(
        &mut self,
        revision: Revision,
        mut options: RangeOptions,
        store: &mut dyn Store,
    ) -> Result<(), EngineError> {
        store.keep_history(options.history > 0);
        if options.conflict.is_empty() {
            // Entries from before cluster version 12 have no policy.
            options.conflict = std::mem::take(&mut self.options.conflict);
        }
        let policy = options.conflict.parse().ok();
        if std::mem::replace(&mut self.policy, policy) != policy {
            self.policy_since = revision;
            self.usage = Default::default();
        }
        if options.prunes_expiries && !self.options.prunes_expiries {
            self.prune_expiries(store)?;
        }
        self.options = options;
        self.sync_usage_tracking(store)
    }

    /// Puts a value at `revision`, with `expiry` in place of the write's TTL. `entry` is the revision of the
    /// applying entry, which becomes the value's dot.
    pub(super) fn put(
        &mut self,
        revision: Revision,
        entry: Revision,
        write: Write,
        expiry: Option<u64>,
        store: &mut dyn Store,
    ) {
        self.leases.record_write(&write);
        self.tombstones.remove(&write.key);
        // A plain version's dot is its revision, so the dot is stored only if it differs.
        let explicit_dot = (entry != revision).then(|| {
            let value = Value {
                payload: write.value.clone(),
                timestamp: Timestamp(revision.0),
                expiry: expiry.map(Timestamp),
                author: Author::NONE,
                attempt: None,
                amendments: Amendments::NONE,
            };
            StoredValue::pack(&[(log_dot(entry), value)], revision)
        });
        let causal = explicit_dot.flatten().and_then(|stored| stored.causal);
        let version = Version { revision: revision.0, expiry, value: write.value, causal };
        self.store_version(write.key, version, expiry.as_slice(), store);
    }

    fn conditional(
        &mut self,
        revision: Revision,
        conditional: Conditional,
        clock: Option<ExpiryClock>,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        let mut write = conditional.write.unwrap_or_default();
        let current = self.visible(&write.key, store)?;
        if !holds(conditional.expect.as_ref(), current.as_ref()) {
            return Ok(ApplyOutcome::Compared { succeeded: false, current });
        }
        if let Some(refusal) = self.check_put(&write, store)? {
            return Ok(ApplyOutcome::Refused(refusal));
        }
        self.record_replaced(revision, &write.key, &write.seen);
        if conditional.delete {
            if current.is_some() {
                self.leases.detach(&write.key);
                self.record_delete(revision, &write.key);
                self.store_delete(write.key, revision, store);
            }
        } else if !conditional.amendments.is_empty() {
            self.amend(revision, write.key, &conditional.amendments, store)?;
        } else if conditional.siblings.is_empty() {
            let expiry = self.choose_expiry(revision, &mut write, store)?;
            self.put_unless_expired(revision, write, expiry, clock, store)?;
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
        let footprint = Footprint::of_transaction(Role::Request, Some(&transaction));
        let succeeded = self.all_hold(&footprint, store)?;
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
        let Some(version) = store.get(&key)? else { return Ok(false) };
        let existed = !self.is_hidden(&key, version)?;
        self.store_delete(key, revision, store);
        Ok(existed)
    }

    fn delete_interval(
        &mut self,
        revision: Revision,
        interval: &DeleteInterval,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        let keys = self.gaps.take_keys(
            (&interval.start, &interval.end),
            interval.limit as usize,
            store,
        )?;
        let (all, mut expired) = (keys.len() as u64, 0);
        let may_hide = self.entry_time.is_some()
            || self.expiry.next().is_some_and(|at| at <= self.deadlines.last_revision().0);
        for key in keys {
            expired += u64::from(may_hide && self.visible(&key, store)?.is_none());
            self.leases.detach(&key);
            self.record_delete(revision, &key);
            self.store_delete(key, revision, store);
        }
        Ok(ApplyOutcome::Written { deleted: all - expired, unseen: expired })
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
                    let expiry = expiry_of(revision, &write);
                    self.put(revision, entry, write, expiry, store);
                    TxnResult { revision, ..TxnResult::default() }
                }
                Some(transaction_operation::Operation::Delete(key)) => {
                    reader.invalidate(&key);
                    self.record_delete(revision, &key);
                    TxnResult {
                        found: self.remove(revision, key, store)?,
                        revision,
                        ..TxnResult::default()
                    }
                }
                Some(transaction_operation::Operation::Get(key)) => {
                    reader.get(&key, || self.visible(&key, store))?
                }
                None => TxnResult::default(),
            };
            results.push(result);
        }
        Ok(results)
    }
}
