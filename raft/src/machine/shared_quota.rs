//! One range's side of quotas that several ranges share: its usage, the growth that a write causes, and the
//! result of the leader's check, which the entry carries.
//!
//! A write is rejected through the log, so that a retry of an applied write gets its original result.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_proto::internal::command::Operation;
use quorate_proto::internal::{
    QuotaCheck, QuotaLimit, QuotaQuery, QuotaUsage, TransactionOperation, Write,
};
use quorate_storage::engine::{EngineError, Version};

use super::quota::{Sizes, simulate, size};
use super::transactions::Attempt;
use super::unique::takes_then_branch;
use super::{ApplyRefusal, Machine, Store};

/// The sizes of the keys that a command writes in one range, in bytes and with their values.
#[derive(Debug, Default)]
pub struct WriteSizes {
    /// After each of the command's two lists.
    after: [Sizes; 2],
    /// The keys count as absent until [`WriteSizes::read_current`] has filled this.
    before: Sizes,
}

impl WriteSizes {
    /// The writes of an operation; none if quotas do not apply to it.
    pub fn new(operation: &Operation) -> WriteSizes {
        let sizes = match operation {
            Operation::Put(write) => Some(Self::from_put(write)),
            Operation::Conditional(it) if !it.delete => it.write.as_ref().map(Self::from_put),
            Operation::Batch(batch) => Some(Self::from_lists(&batch.operations, &[])),
            Operation::Transaction(it) => Some(Self::from_lists(&it.then, &it.otherwise)),
            Operation::Decide(decide) => {
                let part = decide.part.as_ref();
                part.map(|it| Self::from_lists(&it.then, &it.otherwise))
            }
            _ => None,
        };
        sizes.unwrap_or_default()
    }

    fn from_put(write: &Write) -> WriteSizes {
        let mut sizes = WriteSizes::default();
        sizes.after[0] = BTreeMap::from([(write.key.clone(), size(&write.key, &write.value))]);
        sizes
    }

    fn from_lists(then: &[TransactionOperation], otherwise: &[TransactionOperation]) -> WriteSizes {
        let mut sizes = WriteSizes::default();
        simulate(&mut sizes.after[0], then);
        simulate(&mut sizes.after[1], otherwise);
        sizes
    }

    /// Reads the keys' current sizes, and returns them as in [`QuotaCheck::sizes`].
    ///
    /// # Errors
    /// The first error of `get`.
    pub fn read_current(
        &mut self,
        mut get: impl FnMut(&[u8]) -> Result<Option<Version>, EngineError>,
    ) -> Result<Vec<u64>, EngineError> {
        let keys: BTreeSet<&Bytes> = self.after.iter().flat_map(BTreeMap::keys).collect();
        for key in keys {
            let current = get(key)?.and_then(|version| size(key, &version.value));
            self.before.insert(key.clone(), current);
        }
        Ok(self.before.values().map(|size| size.unwrap_or(0)).collect())
    }

    /// By how much each list changes the usage of a limit.
    pub fn growth(&self, limit: &QuotaLimit) -> [i64; 2] {
        let amount = |size: Option<u64>| match size {
            None => 0,
            Some(_) if limit.counts_keys => 1,
            Some(bytes) => bytes.saturating_sub(u64::from(limit.unseen)).cast_signed(),
        };
        self.after.each_ref().map(|list| {
            list.range(limit.prefix.clone()..)
                .take_while(|(key, _)| key.starts_with(&limit.prefix))
                .map(|(key, size)| amount(*size) - amount(self.before.get(key).copied().flatten()))
                .sum()
        })
    }

    /// The most that either list adds to the usage of a limit.
    pub fn growth_max(&self, limit: &QuotaLimit) -> u64 {
        let [then, otherwise] = self.growth(limit);
        then.max(otherwise).max(0).unsigned_abs()
    }
}

/// Why the entry being applied must be rejected or checked again, if it must.
pub(super) fn refusal(
    operation: &Operation,
    check: &QuotaCheck,
    store: &mut dyn Store,
) -> Result<Option<ApplyRefusal>, EngineError> {
    // Only the leader of that term shows the write's claim to other ranges.
    if check.term != store.term() {
        return Ok(Some(ApplyRefusal::Unchecked));
    }
    let is_then = check.then == check.otherwise || takes_then_branch(operation, store)?;
    let reason = if is_then { &check.then } else { &check.otherwise };
    if !check.sizes.is_empty() {
        let sizes = WriteSizes::new(operation).read_current(|key| store.get(key))?;
        // Replacing a larger value than assumed adds less, which only matters for a rejection.
        let holds =
            |(size, assumed): (&u64, &u64)| size == assumed || size > assumed && reason.is_empty();
        if !sizes.iter().zip(&check.sizes).all(holds) {
            return Ok(Some(ApplyRefusal::Unchecked));
        }
    }
    Ok((!reason.is_empty()).then(|| ApplyRefusal::SharedQuotaExceeded(reason.clone())))
}

impl Machine {
    /// Adds this range's keys and prepared transactions to the usage of each limit of a query. Returns `false`
    /// if one of them is not counted.
    pub(crate) fn add_quota_usage(
        &self,
        query: &QuotaQuery,
        usages: &mut [QuotaUsage],
        get: impl Fn(&[u8]) -> Result<Option<Version>, EngineError>,
    ) -> Result<bool, EngineError> {
        for (limit, usage) in query.limits.iter().zip(usages.iter_mut()) {
            let mut counts = self.usage.prefixes().iter();
            usage.used = match counts.find(|count| count.prefix == limit.prefix) {
                Some(count) if limit.counts_keys => count.keys,
                Some(count) => count.bytes,
                None if limit.prefix.is_empty() && self.options.quota > 0 => self.usage.stored(),
                None => return Ok(false),
            };
        }
        let requester = query.attempt.as_ref().map(Attempt::from);
        for (attempt, part) in self.transactions.parts() {
            let mut sizes = WriteSizes::from_lists(&part.then, &part.otherwise);
            sizes.read_current(&get)?;
            for (limit, usage) in query.limits.iter().zip(usages.iter_mut()) {
                let [then, otherwise] = sizes.growth(limit);
                if requester == Some(*attempt) {
                    (usage.then, usage.otherwise) = (then, otherwise);
                } else {
                    usage.claimed += sizes.growth_max(limit);
                    usage.freed += then.min(otherwise).min(0).unsigned_abs();
                }
            }
        }
        Ok(true)
    }
}
