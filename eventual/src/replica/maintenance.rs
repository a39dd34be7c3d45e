//! Periodic maintenance of a replica: expiring values, settling records, flushing the table and purging the
//! WAL.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_storage::engine::{Change, Position};
use quorate_types::batches::Batch;
use quorate_types::causal::{Clock, ExpiryRule, Record, has_value};
use quorate_types::{ExpiryClock, Timestamp, probe};

use super::{
    META_CLOCK, META_COPY, META_FILLED, PURGE_ENTRIES, Replica, State, first_expiry, payload_bytes,
};
use crate::error::EventualError;
use crate::replica::log_entry::Step;
use crate::replica::rows::RowKeys;

/// A record that keeps expired amounts for the rest of their counter is checked again after at most
/// this long: that rest may never expire, and may be deleted.
const RECHECK_MICROSECONDS: u64 = 3_600_000_000;

/// Most keys in one expiry step, and the size of their records at which it is full.
const EXPIRED_KEYS_MAX: usize = 256;
const EXPIRED_BYTES_MAX: usize = 4 << 20;
/// Settling rewrites whole records, so it pauses once flushes start, at this share of the memtables' memory.
const SETTLE_MEMORY_PERCENT_MAX: usize = 50;

/// Flushed WAL entries are purged once they have this size, or the smaller one if the WAL is kept compact.
const PURGE_BYTES: u64 = 1 << 20;
const COMPACT_PURGE_BYTES: u64 = 8 << 10;

/// Where searches of the expiry index start. Removed rows stay at its head as tombstones until they are flushed.
/// A row that is added before this position is found after the next flush.
#[derive(Default)]
pub(super) struct ExpiryHead {
    row: Bytes,
    /// The table's durable position when `row` was set.
    durable: Option<Position>,
}

/// When to check a record again of which nothing could be removed at `deadline`; `None` if its usual
/// row in the expiry index is still to come.
fn recheck_at(record: &Record, deadline: Timestamp, rule: ExpiryRule) -> Option<Timestamp> {
    first_expiry(record).filter(|first| *first <= deadline)?;
    let latest = Timestamp(deadline.0.saturating_add(RECHECK_MICROSECONDS));
    let expiries = rule.lifetimes(record.live()).into_iter().filter_map(|it| it.expiry);
    expiries.chain([latest]).min()
}

/// Whether some values of a record expire by the revision time, and all of those have expired.
fn is_due_by_revision_time(record: &Record, clock: ExpiryClock, rule: ExpiryRule) -> bool {
    let mut due = rule.lifetimes(record.live());
    due.retain(|lifetime| lifetime.expiry.is_some_and(|at| at <= clock.now));
    !due.is_empty() && due.into_iter().all(|lifetime| clock.has_expired(lifetime))
}

impl Replica {
    /// Settles all records that are due. In repair, an unsettled record differs from a peer's settled one.
    /// While memory is scarce, it leaves the rest to a later call.
    pub(crate) async fn settle_all(&self) -> Result<(), EventualError> {
        while self.settle_batch()? && !self.table.must_wait(SETTLE_MEMORY_PERCENT_MAX) {
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// The first rows of the expiry index that are due at `deadline`.
    fn expired(&self, state: &mut State, deadline: Timestamp) -> Result<Vec<Bytes>, EventualError> {
        let durable = self.table.durable();
        if state.expiry_head.durable != durable {
            state.expiry_head = ExpiryHead { row: Bytes::new(), durable };
        }
        self.expired_from(&mut state.expiry_head.row, deadline)
    }

    /// Like [`Replica::expired`], starting at the row `from`, which it moves past pages of tombstones.
    fn expired_from(
        &self,
        from: &mut Bytes,
        deadline: Timestamp,
    ) -> Result<Vec<Bytes>, EventualError> {
        let (start, end) = self.rows.expired(deadline);
        while *from < end {
            let rows = (start.clone().max(from.clone()), end.clone());
            let page = self.page_of(rows, Batch::Expiry.size(EXPIRED_KEYS_MAX))?;
            match page.resume {
                Some(next) if page.rows.is_empty() => *from = next,
                Some(_) | None => return Ok(page.rows.into_iter().map(|(row, _)| row).collect()),
            }
        }
        Ok(Vec::new())
    }

    /// Whether any value has expired, or was deleted, at or before `deadline`.
    pub(crate) fn has_expired(&self, deadline: Timestamp) -> Result<bool, EventualError> {
        Ok(!self.expired(&mut self.state.lock(), deadline)?.is_empty())
    }

    /// Removes expired values. They are then dead here and on every replica that joins these records.
    pub(super) fn expire(
        &self,
        state: &mut State,
        deadline: Timestamp,
        keys: &[Bytes],
        rule: ExpiryRule,
        index: u64,
        changes: &mut Vec<Change>,
    ) -> Result<bool, EventualError> {
        let keys: BTreeSet<&Bytes> = keys.iter().collect();
        // Read all records before changing any.
        let records = keys.into_iter().map(|key| Ok((key, self.row(key)?)));
        let records = records.collect::<Result<Vec<_>, EventualError>>()?;
        let due = if rule.whole_counters { self.expired(state, deadline)? } else { Vec::new() };
        for (key, before) in records {
            let after = rule.expire(&state.clock, &before.record, deadline);
            if rule.whole_counters && after.is_none() {
                // The key must not stay at the head of the index, where it would block others.
                let rows = due.iter().filter(|row| RowKeys::key_of_expiry(row) == *key);
                changes.extend(rows.map(|row| self.remove(row.clone(), index)));
                let row =
                    recheck_at(&before.record, deadline, rule).map(|at| self.rows.expiry(at, key));
                changes.extend(row.map(|row| self.put(row, Bytes::new(), index)));
            }
            self.put_record(state, key, &before, after.as_ref(), index, changes);
        }
        Ok(!changes.is_empty())
    }

    /// Removes one batch of values that expired at or before `deadline`, which is this node's time minus the
    /// maximum clock offset; its clock must be within bounds. Returns whether anything changed.
    pub(crate) fn expire_batch(
        &self,
        deadline: Timestamp,
        rule: ExpiryRule,
    ) -> Result<bool, EventualError> {
        // The log of a `mixed` range removes its expired values.
        if self.has_log() {
            return Ok(false);
        }
        let state = &mut *self.state.lock();
        let rows = self.expired(state, deadline)?;
        let (mut keys, mut bytes) = (Vec::new(), 0);
        for key in rows.iter().map(RowKeys::key_of_expiry) {
            bytes += payload_bytes(&self.row(&key)?.record);
            keys.push(key);
            if bytes >= EXPIRED_BYTES_MAX {
                break;
            }
        }
        if keys.is_empty() {
            return Ok(false);
        }
        self.commit_expiry(state, deadline, keys, rule)
    }

    /// Like [`Replica::expire_batch`], for the values that were written ahead of the wall clock.
    pub(crate) fn sweep_expired(
        &self,
        clock: ExpiryClock,
        rule: ExpiryRule,
    ) -> Result<bool, EventualError> {
        if self.has_log() || !clock.has_lead() {
            return Ok(false);
        }
        // Held throughout, so that no record gains an older value after its check.
        let mut state = self.state.lock();
        let Some(mut from) = state.expiry_sweep.start_round() else {
            return Ok(false);
        };
        let rows = self.expired_from(&mut from, clock.now)?;
        let next = rows.last().map(|row| Bytes::from([&row[..], &[0]].concat()));
        state.expiry_sweep.end_round(next);
        let mut keys = Vec::new();
        for key in rows.iter().map(RowKeys::key_of_expiry) {
            if is_due_by_revision_time(&self.row(&key)?.record, clock, rule) {
                keys.push(key);
            }
        }
        Ok(!keys.is_empty() && self.commit_expiry(&mut state, clock.now, keys, rule)?)
    }

    fn commit_expiry(
        &self,
        state: &mut State,
        deadline: Timestamp,
        keys: Vec<Bytes>,
        rule: ExpiryRule,
    ) -> Result<bool, EventualError> {
        let index = state.index;
        let is_deleted = |key: &Bytes| self.row(key).is_ok_and(|it| !has_value(it.record.live()));
        let expired = keys.iter().filter(|key| !(rule.with_winner && is_deleted(key)));
        metrics::counter!("quorate_keys_expired_total").increment(expired.count() as u64);
        probe!("expiry: keys expired without a log");
        let step = Step::Expire { deadline, keys, rule };
        drop(self.commit(state, &step)?);
        Ok(state.index > index)
    }

    /// Settles one batch of the records that are due. Returns whether anything changed.
    pub(crate) fn settle_batch(&self) -> Result<bool, EventualError> {
        let mut state = self.state.lock();
        let index = state.index;
        if !state.unsettled.due(&state.clock, 1).is_empty() {
            let clock = Clock::default().encode();
            drop(self.commit(&mut state, &Step::Merge { clock })?);
        }
        Ok(state.index > index)
    }

    /// Queues the entries of all applied writes in the WAL, without waiting for further writes.
    pub(crate) fn flush_appends(&self) {
        self.appends.flush();
    }

    /// Freezes the table for a flush if one is due.
    pub(crate) fn flush_if_due(&self) {
        let state = self.state.lock();
        if self.table.wants_flush() {
            self.flush_appends();
            let filled = Bytes::copy_from_slice(&[u8::from(state.filled)]);
            self.table.freeze(vec![
                (Bytes::from_static(META_CLOCK), Some(state.clock.encode())),
                (Bytes::from_static(META_FILLED), Some(filled)),
                (Bytes::from_static(META_COPY), state.is_copy.then(Bytes::new)),
            ]);
        }
    }

    /// Purges the WAL entries that the table has on disk.
    pub(crate) fn purge_wal(&self) {
        let state = self.state.lock();
        let durable = self.table.durable().map_or(0, |position| position.index);
        let bytes_max =
            if self.log.node().is_compact() { COMPACT_PURGE_BYTES } else { PURGE_BYTES };
        if (durable >= state.purged + PURGE_ENTRIES
            || self.log.bytes_between(0, durable) >= bytes_max)
            && let Some(id) = self.log.log_id(durable)
        {
            let mut state = state;
            state.purged = durable;
            self.log.purge(id, Box::new(|_| {}));
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::ConflictPolicy;
    use quorate_types::causal::{Actor, Delta, Dot};

    use super::*;
    use crate::replica::transfer::tests::replicas;

    #[tokio::test]
    async fn expiry_does_not_wait_for_a_flush_of_its_own_tombstones() {
        const KEYS: u64 = 2_000;
        let (replica, _) = replicas(false);
        let put = |counter| {
            let dot = Dot::new(Actor { disk: 2, start: 1 }, counter);
            let (value, expiry) = (Some("v".into()), Some(Timestamp(counter)));
            let delta = Delta { value, expiry, ..Delta::no_op(dot) };
            Step::accept(counter.to_string().into(), vec![delta.encode()])
        };
        let expire_all = || {
            let rule = ExpiryRule::of(ConflictPolicy::Siblings);
            while replica.expire_batch(Timestamp(KEYS + 1), rule).unwrap() {}
            replica.stored_bytes().unwrap()
        };
        replica.receive(&Vec::from_iter((1..=KEYS).map(put))).unwrap();
        assert_eq!(expire_all(), (0, 0));

        // This write arrives long after its expiry.
        let dot = Dot::new(Actor { disk: 3, start: 1 }, 1);
        let (value, expiry) = (Some("v".into()), Some(Timestamp(1)));
        let late = Delta { value, expiry, ..Delta::no_op(dot) };
        replica.receive(&[Step::accept("late".into(), vec![late.encode()])]).unwrap();
        replica.table.flush_all(Vec::new()).await.unwrap();
        assert_eq!(expire_all(), (0, 0));
    }
}
