//! Quotas: limits on the live keys and values of a range or a key prefix. Usage is counted only while a quota
//! is set. Counting starts with a scan at the log position that sets the quota, so all replicas agree. Each
//! write is checked in log order, so two writers at the limit cannot both succeed. If a keyspace has been
//! split, its leaders also check the sum of all ranges (`shared_quota`).

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_proto::internal::{PrefixCount, PrefixLimits, RangeOptions, TransactionOperation};
use quorate_proto::v1::PrefixUse;
use quorate_storage::engine::EngineError;
use quorate_types::prefix_end;

use super::footprint::{Footprint, Lookup};
use super::sizes::{Sizes, total};
use super::{ApplyRefusal, Machine, PrefixFull, Store};

/// Usage by live keys and values, as far as quotas need it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Usage {
    /// Bytes in the range, or `None` if the range has no quota and usage is not counted.
    bytes: Option<u64>,
    /// One for each prefix with limits, in the options' order.
    prefixes: Vec<PrefixCount>,
}

impl Usage {
    pub(super) fn restore(bytes: u64, counts: Vec<PrefixCount>, options: &RangeOptions) -> Usage {
        Usage { bytes: (options.quota > 0).then_some(bytes), prefixes: counts }
    }

    pub(super) fn stored(&self) -> u64 {
        self.bytes.unwrap_or(0)
    }

    pub(super) fn prefixes(&self) -> &[PrefixCount] {
        &self.prefixes
    }
}

/// The sizes of the keys that an operation touches, before it is applied.
pub(super) struct TouchedKeys {
    before: Sizes,
}

impl Machine {
    /// Starts or stops counting when quotas change. Existing counts are kept.
    pub(super) fn sync_usage_tracking(&mut self, store: &mut dyn Store) -> Result<(), EngineError> {
        self.usage.bytes = match (self.options.quota, self.usage.bytes) {
            (0, _) => None,
            (_, Some(bytes)) => Some(bytes),
            (_, None) if self.policy.is_none() => Some(store.stored_bytes()?),
            (_, None) => Some(self.count_prefix(&PrefixLimits::default(), store)?.bytes),
        };
        let mut known = std::mem::take(&mut self.usage.prefixes);
        for limits in &self.options.prefixes {
            let at = known.iter().position(|one| one.prefix == limits.prefix);
            let count = match at {
                Some(at) => known.swap_remove(at),
                None => self.count_prefix(limits, store)?,
            };
            self.usage.prefixes.push(count);
        }
        Ok(())
    }

    /// Scans a prefix to count its usage.
    fn count_prefix(
        &self,
        limits: &PrefixLimits,
        store: &mut dyn Store,
    ) -> Result<PrefixCount, EngineError> {
        let mut count = PrefixCount { prefix: limits.prefix.clone(), ..PrefixCount::default() };
        let (end, mut failure) = (prefix_end(&limits.prefix), None);
        store.scan(&limits.prefix, &end, None, &mut |key, version| {
            match self.size(&key, version) {
                Ok(size) => count.bytes += size.saturating_sub(u64::from(limits.unseen)),
                Err(error) => failure = Some(error),
            }
            count.keys += 1;
            ControlFlow::Continue(())
        })?;
        failure.map_or(Ok(count), Err)
    }

    /// The usage of each prefix that has a quota.
    pub fn prefix_usage(&self) -> Vec<PrefixUse> {
        let pairs = self.options.prefixes.iter().zip(&self.usage.prefixes);
        pairs
            .filter(|(limits, _)| limits.history_of.is_empty())
            .map(|(limits, count)| PrefixUse {
                prefix: user_prefix(limits),
                keys: count.keys,
                bytes: count.bytes,
                max_keys: limits.max_keys,
                max_bytes: limits.max_bytes,
            })
            .collect()
    }

    /// Reads the sizes of the keys that an operation touches. Returns `Ok(None)` if there is no quota.
    pub(super) fn read_touched(
        &self,
        footprint: &Footprint<'_>,
        store: &mut dyn Store,
    ) -> Result<Option<TouchedKeys>, EngineError> {
        if self.usage.bytes.is_none() && self.usage.prefixes.is_empty() {
            return Ok(None);
        }
        let mut keys = match &footprint.lookup {
            Some(Lookup::Interval(it)) => store.keys(&it.start, &it.end, it.limit as usize)?,
            Some(Lookup::Expired(expire)) => expire.items.iter().map(|it| it.key.clone()).collect(),
            Some(Lookup::Leases(ids)) => self.keys_of_leases(ids.iter().copied()),
            Some(Lookup::ForeignLeases(cut)) => self.keys_of_foreign_leases(cut),
            Some(Lookup::Reservation(attempt)) => self.keys_of_attempt(*attempt),
            // An etcd request is checked and counted in `charge_prefixes`, once its effects are known.
            Some(Lookup::Etcd(_)) | None => Vec::new(),
        };
        keys.extend(footprint.claims().filter(|(_, writes)| *writes).map(|(key, _)| key.clone()));
        Ok(Some(TouchedKeys { before: self.sizes(keys, &mut |key| store.get(key))? }))
    }

    /// Counts an etcd change, given as stored keys and new value sizes, unless it would exceed a prefix
    /// quota.
    pub(super) fn charge_prefixes(
        &mut self,
        changes: impl Iterator<Item = (Bytes, Option<u64>)>,
        store: &mut dyn Store,
    ) -> Result<Result<(), Box<PrefixFull>>, EngineError> {
        if self.usage.prefixes.is_empty() {
            return Ok(Ok(()));
        }
        let after = changes.map(|(key, value)| {
            let size = value.map(|bytes| key.len() as u64 + bytes);
            (key, size)
        });
        let after: Sizes = after.collect();
        let before = self.sizes(after.keys().cloned(), &mut |key| store.get(key))?;
        if let Some(full) = self.full_prefix(&before, &after) {
            return Ok(Err(Box::new(full)));
        }
        self.update_prefixes(&before, &after);
        Ok(Ok(()))
    }

    /// The first prefix that would grow past its limits.
    fn full_prefix(&self, before: &Sizes, after: &Sizes) -> Option<PrefixFull> {
        let pairs = self.options.prefixes.iter().zip(&self.usage.prefixes);
        let mut full = pairs.filter_map(|(limits, count)| {
            let then = usage_after(limits, count, before, after);
            check_prefix_limits(limits, count, &then)
        });
        full.next()
    }

    fn update_prefixes(&mut self, before: &Sizes, after: &Sizes) {
        let pairs = self.options.prefixes.iter().zip(&mut self.usage.prefixes);
        for (limits, count) in pairs {
            *count = usage_after(limits, count, before, after);
        }
    }

    /// The quota that the command being applied would exceed, if any.
    pub(super) fn exceeds_quota(
        &self,
        footprint: &Footprint<'_>,
        touched: &TouchedKeys,
        store: &mut dyn Store,
    ) -> Result<Option<ApplyRefusal>, EngineError> {
        if !footprint.adds_data() {
            return Ok(None);
        }
        let (branch, mut after) =
            (usize::from(!self.all_hold(footprint, store)?), touched.before.clone());
        let get = &mut |key: &[u8]| store.get(key);
        after.extend(self.sizes_after(self.last_revision, footprint, branch, get)?);
        if let Some(now) = self.used_bytes() {
            let then = now.saturating_sub(total(&touched.before)) + total(&after);
            if grows_past(now, then, self.options.quota) {
                return Ok(Some(ApplyRefusal::QuotaExceeded));
            }
        }
        let full = self.full_prefix(&touched.before, &after);
        Ok(full.map(|full| ApplyRefusal::PrefixFull(Box::new(full))))
    }

    /// Stored bytes plus bytes reserved by prepared transactions, or `None` if the range has no quota.
    fn used_bytes(&self) -> Option<u64> {
        Some(self.usage.bytes? + self.transactions.reserved_bytes())
    }

    /// The bytes by which the larger of two branches would grow the range, or `None` if that exceeds the
    /// quota.
    pub(super) fn space_needed(
        &self,
        branches: [&[TransactionOperation]; 2],
        store: &mut dyn Store,
    ) -> Result<Option<u64>, EngineError> {
        let Some(now) = self.used_bytes() else {
            return Ok(Some(0));
        };
        let (footprint, mut growth) = (Footprint::of_lists(branches), 0);
        let get = &mut |key: &[u8]| store.get(key);
        for branch in [0, 1] {
            let after = self.sizes_after(self.last_revision, &footprint, branch, get)?;
            let before = self.sizes(after.keys().cloned(), get)?;
            growth = growth.max(total(&after).saturating_sub(total(&before)));
        }
        Ok((!grows_past(now, now + growth, self.options.quota)).then_some(growth))
    }

    /// Updates usage after an operation was applied.
    pub(super) fn update_usage(
        &mut self,
        touched: &TouchedKeys,
        store: &mut dyn Store,
    ) -> Result<(), EngineError> {
        let keys = touched.before.keys().cloned();
        let after = self.sizes(keys, &mut |key| store.get(key))?;
        if let Some(bytes) = &mut self.usage.bytes {
            *bytes = bytes.saturating_sub(total(&touched.before)) + total(&after);
        }
        self.update_prefixes(&touched.before, &after);
        Ok(())
    }
}

fn user_prefix(limits: &PrefixLimits) -> Bytes {
    let unseen = (limits.unseen as usize).min(limits.prefix.len());
    limits.prefix.slice(unseen..)
}

/// A prefix's usage after the touched keys change from `before` to `then`.
fn usage_after(
    limits: &PrefixLimits,
    count: &PrefixCount,
    before: &Sizes,
    then: &Sizes,
) -> PrefixCount {
    let mut usage_after = count.clone();
    let of_prefix = |sizes: &Sizes| {
        let of_prefix = sizes.range(limits.prefix.clone()..);
        let of_prefix = of_prefix.take_while(|(key, _)| key.starts_with(&limits.prefix));
        let mut total = (0, 0);
        for size in of_prefix.filter_map(|(_, size)| *size) {
            total.0 += 1;
            total.1 += size.saturating_sub(u64::from(limits.unseen));
        }
        total
    };
    let (removed, added) = (of_prefix(before), of_prefix(then));
    usage_after.keys = usage_after.keys.saturating_sub(removed.0).saturating_add(added.0);
    usage_after.bytes = usage_after.bytes.saturating_sub(removed.1).saturating_add(added.1);
    usage_after
}

/// Whether a count grows past `max` (0 for no limit). It may shrink while above a limit that was lowered.
fn grows_past(now: u64, then: u64, max: u64) -> bool {
    max > 0 && then > max && then > now
}

/// Whether a count grows past its limits.
fn check_prefix_limits(
    limits: &PrefixLimits,
    now: &PrefixCount,
    then: &PrefixCount,
) -> Option<PrefixFull> {
    let is_full = grows_past(now.keys, then.keys, limits.max_keys)
        || grows_past(now.bytes, then.bytes, limits.max_bytes);
    is_full.then(|| PrefixFull {
        prefix: user_prefix(limits),
        history_of: limits.history_of.clone(),
        keys: (now.keys, then.keys),
        bytes: (now.bytes, then.bytes),
        max_keys: limits.max_keys,
        max_bytes: limits.max_bytes,
    })
}

#[cfg(test)]
mod tests {
    use quorate_proto::internal::{
        Command, Conditional, DeleteInterval, RangeOptions, Transaction, Write, command::Operation,
        transaction_operation,
    };
    use quorate_proto::v1::{Compare, Expect, expect::State};

    use super::*;
    use crate::machine::plain_store::PlainStore;
    use crate::machine::{ApplyOutcome, ApplyRefusal};

    fn put(sequence: u64, key: &'static str, bytes: usize) -> Command {
        let write = Write { key: key.into(), value: vec![7; bytes].into(), ..Write::default() };
        let operation = Some(Operation::Put(write));
        Command { client: 1, sequence, first_tried: 1, operation, ..Command::default() }
    }

    fn options(quota: u64) -> Command {
        let options = RangeOptions { quota, window: 100, ..RangeOptions::default() };
        Command { operation: Some(Operation::Options(options)), ..Command::default() }
    }

    #[test]
    fn quota_counts_live_data_and_rejects_excess() {
        let (mut machine, mut store) = (Machine::default(), PlainStore::default());
        let mut apply = |command| machine.apply(command, &mut store).unwrap().outcome;
        let written = ApplyOutcome::Written { deleted: 0, unseen: 0 };
        let refused = ApplyOutcome::Refused(ApplyRefusal::QuotaExceeded);
        assert_eq!(apply(put(1, "a", 99)), written);
        apply(options(300));
        assert_eq!(apply(put(2, "b", 99)), written, "200 of 300");
        assert_eq!(apply(put(3, "c", 100)), refused, "301 of 300");
        assert_eq!(apply(put(4, "b", 199)), written, "the replaced value is freed");
        assert_eq!(apply(put(5, "c", 1)), refused, "302 of 300");
        assert_eq!(apply(put(3, "c", 0)), refused, "a refused write stays refused");
        apply(options(0));
        assert_eq!(apply(put(6, "c", 1000)), written, "no quota");
    }

    #[test]
    fn untaken_branch_frees_no_quota() {
        let (mut machine, mut store) = (Machine::default(), PlainStore::default());
        let mut apply = |operation| {
            let applied = machine.apply(without_request_id(operation), &mut store).unwrap();
            applied.outcome
        };
        apply(options(200).operation.unwrap());
        apply(Operation::Put(one("a", 149)));
        let transaction = |then: &[(&str, usize)], otherwise: &[(&str, usize)]| {
            Operation::Transaction(Transaction {
                compare: vec![Compare { key: "b".into(), expect: absent() }],
                then: puts(then),
                otherwise: puts(otherwise),
            })
        };
        let refused = ApplyOutcome::Refused(ApplyRefusal::QuotaExceeded);
        assert_eq!(
            apply(transaction(&[("b", 149)], &[("a", 0)])),
            refused,
            "`a` stays: 300 of 200"
        );
        assert_ne!(apply(transaction(&[("b", 49)], &[("c", 999)])), refused);
        // With the quota below current usage, writes that do not grow usage succeed.
        apply(options(100).operation.unwrap());
        assert_ne!(apply(Operation::Put(one("a", 148))), refused, "shrinks");
        assert_eq!(apply(Operation::Put(one("a", 149))), refused, "grows");
        assert_eq!(store.stored_bytes().unwrap(), 199);
        assert_eq!(machine.usage.bytes, Some(199));
    }

    /// Sets a quota on `prefix`, whose first byte is hidden from users.
    fn limited(prefix: &'static str, max_keys: u64, max_bytes: u64) -> Command {
        let limits = PrefixLimits {
            prefix: prefix.into(),
            unseen: 1,
            history_of: Bytes::new(),
            max_keys,
            max_bytes,
        };
        let options =
            RangeOptions { window: 100, prefixes: vec![limits], ..RangeOptions::default() };
        without_request_id(Operation::Options(options))
    }

    fn without_request_id(operation: Operation) -> Command {
        Command { operation: Some(operation), ..Command::default() }
    }

    fn one(key: &str, bytes: usize) -> Write {
        Write { key: key.to_owned().into(), value: vec![7; bytes].into(), ..Write::default() }
    }

    fn puts(writes: &[(&str, usize)]) -> Vec<TransactionOperation> {
        let put = |(key, bytes): &(&str, usize)| TransactionOperation {
            operation: Some(transaction_operation::Operation::Put(one(key, *bytes))),
        };
        writes.iter().map(put).collect()
    }

    fn absent() -> Option<Expect> {
        Some(Expect { state: Some(State::Absent(true)) })
    }

    fn is_full(outcome: &ApplyOutcome) -> bool {
        matches!(
            outcome,
            ApplyOutcome::Refused(ApplyRefusal::PrefixFull(full)) if full.prefix == "p"
        )
    }

    #[test]
    fn prefix_quota_is_exact() {
        let (mut machine, mut store) = (Machine::default(), PlainStore::default());
        let mut apply = |operation| {
            let applied = machine.apply(without_request_id(operation), &mut store).unwrap();
            applied.outcome
        };
        apply(Operation::Put(one("xp1", 10)));
        apply(Operation::Put(one("xq", 1_000)));
        apply(limited("xp", 3, 100).operation.unwrap());
        assert!(!is_full(&apply(Operation::Put(one("xp2", 10)))));
        // 24 of 100 bytes are used. A key counts as its two visible bytes plus its value.
        assert!(is_full(&apply(Operation::Put(one("xp3", 75)))), "101");
        assert!(!is_full(&apply(Operation::Put(one("xp3", 74)))), "100");
        assert!(is_full(&apply(Operation::Put(one("xp4", 0)))), "a fourth");
        assert!(!is_full(&apply(Operation::Put(one("xq", 9_999)))));
        assert!(!is_full(&apply(Operation::Put(one("xp3", 74)))), "the same");
        // With the quota below current usage, writes that do not grow usage succeed.
        apply(limited("xp", 1, 50).operation.unwrap());
        assert!(!is_full(&apply(Operation::Put(one("xp3", 73)))), "shrinks");
        assert!(is_full(&apply(Operation::Put(one("xp3", 74)))), "grows");
        apply(Operation::Delete(one("xp3", 0)));
        apply(Operation::Delete(one("xp2", 0)));
        assert!(!is_full(&apply(Operation::Put(one("xp1", 48)))), "50");
        assert!(is_full(&apply(Operation::Put(one("xp1", 49)))), "51");
        assert_eq!(machine.prefix_usage()[0].bytes, 50);
    }

    #[test]
    fn conditional_write_is_charged_by_its_effect() {
        let (mut machine, mut store) = (Machine::default(), PlainStore::default());
        let mut apply = |operation| {
            let applied = machine.apply(without_request_id(operation), &mut store).unwrap();
            applied.outcome
        };
        apply(limited("xp", 1, 0).operation.unwrap());
        apply(Operation::Put(one("xp1", 1)));
        let conditional = |key: &'static str| {
            Operation::Conditional(Conditional {
                write: Some(one(key, 1)),
                expect: absent(),
                delete: false,
                ..Conditional::default()
            })
        };
        assert!(is_full(&apply(conditional("xp2"))));
        let compared = apply(conditional("xp1"));
        assert!(matches!(compared, ApplyOutcome::Compared { succeeded: false, .. }));
        let transaction = |key: &'static str, then: &[(&str, usize)], otherwise: &[_]| {
            Operation::Transaction(Transaction {
                compare: vec![Compare { key: key.into(), expect: absent() }],
                then: puts(then),
                otherwise: puts(otherwise),
            })
        };
        // The branch that does not run neither uses nor frees quota.
        let two = [("xp1", 1), ("xp2", 1)];
        assert!(!is_full(&apply(transaction("xp1", &two, &[("xp1", 2)]))));
        assert!(is_full(&apply(transaction("xp2", &two, &[]))));
        assert!(is_full(&apply(transaction("xp2", &[("xp2", 1)], &[("xp1", 1)]))));
        let mut moves = puts(&[("xp2", 1)]);
        moves.insert(
            0,
            TransactionOperation {
                operation: Some(transaction_operation::Operation::Delete("xp1".into())),
            },
        );
        let moves = Operation::Transaction(Transaction { then: moves, ..Transaction::default() });
        assert!(!is_full(&apply(moves)), "one deleted, one added");
        assert_eq!(machine.prefix_usage()[0].keys, 1);
    }

    #[test]
    fn counts_match_a_full_scan() {
        let (mut machine, mut store) = (Machine::default(), PlainStore::default());
        machine.apply(limited("xp", 6, 90), &mut store).unwrap();
        let mut rng_state: u64 = 1;
        let mut draw = |below: u64| {
            rng_state = rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (rng_state >> 33) % below
        };
        let mut refused = 0;
        for _ in 0..3_000 {
            let key = format!("x{}{}", if draw(4) == 0 { 'q' } else { 'p' }, draw(9));
            let other = format!("xp{}", draw(9));
            let bytes = usize::try_from(draw(30)).unwrap();
            let operation = match draw(6) {
                0 | 1 => Operation::Put(one(&key, bytes)),
                2 => Operation::Delete(one(&key, 0)),
                3 => Operation::Conditional(Conditional {
                    write: Some(one(&key, bytes)),
                    expect: absent(),
                    delete: draw(2) == 0,
                    ..Conditional::default()
                }),
                4 => Operation::Transaction(Transaction {
                    compare: vec![Compare { key: key.clone().into(), expect: absent() }],
                    then: puts(&[(&key, bytes), (&other, 3)]),
                    otherwise: puts(&[(&other, bytes)]),
                }),
                _ => Operation::DeleteInterval(DeleteInterval {
                    start: key.into(),
                    end: "y".into(),
                    limit: 1,
                }),
            };
            let outcome = machine.apply(without_request_id(operation), &mut store).unwrap();
            refused += u64::from(is_full(&outcome.outcome));
            let limits = &machine.options.prefixes[0];
            let scanned = machine.count_prefix(limits, &mut store).unwrap();
            assert_eq!(machine.usage.prefixes[0], scanned);
            assert!(scanned.keys <= 6 && scanned.bytes <= 90, "{scanned:?}");
            if draw(50) == 0 {
                let meta = machine.take_meta().into_iter();
                let kept = meta.filter_map(|(name, value)| Some((name, value?)));
                let restored = Machine::restore(kept).unwrap();
                assert_eq!(restored.prefix_usage(), machine.prefix_usage());
            }
        }
        assert!(refused > 100, "{refused} were refused");
    }
}
