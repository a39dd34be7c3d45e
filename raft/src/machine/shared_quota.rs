//! One range's side of quotas that several ranges share: its usage, the growth that a write causes, and the
//! result of the leader's check, which the entry carries.
//!
//! A write is rejected through the log, so that a retry of an applied write gets its original result.

use quorate_proto::internal::{QuotaCheck, QuotaLimit, QuotaQuery, QuotaUsage};
use quorate_storage::engine::{EngineError, Version};
use quorate_types::Revision;

use super::footprint::Footprint;
use super::sizes::{Get, Sizes, total};
use super::transactions::Attempt;
use super::{ApplyRefusal, Machine, Store};

/// The sizes of the keys that a command writes in one range, in bytes and with their values.
#[derive(Debug, Default)]
pub struct WriteSizes {
    /// After each of the command's two lists.
    after: [Sizes; 2],
    before: Sizes,
    /// Whether `after` depends on the values that its key has before.
    merges: bool,
}

impl WriteSizes {
    /// A check that holds only as long as these sizes do.
    pub fn to_check(&self) -> QuotaCheck {
        QuotaCheck {
            sizes: self.before.values().map(|size| size.unwrap_or(0)).collect(),
            merged_size: self.merges.then(|| total(&self.after[0])),
            ..QuotaCheck::default()
        }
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

impl Machine {
    /// The sizes of the keys that a command would write at `revision`, if `get` returns their versions.
    pub(crate) fn write_sizes(
        &self,
        revision: Revision,
        footprint: &Footprint<'_>,
        get: Get<'_>,
    ) -> Result<WriteSizes, EngineError> {
        let after = [
            self.sizes_after(revision, footprint, 0, get)?,
            self.sizes_after(revision, footprint, 1, get)?,
        ];
        let before = self.sizes(after.iter().flat_map(Sizes::keys).cloned(), get)?;
        let merges = footprint.accesses().any(|(_, access)| self.merges(access));
        Ok(WriteSizes { after, before, merges })
    }

    /// Why the entry being applied must be rejected or checked again, if it must.
    pub(super) fn shared_quota_refusal(
        &self,
        footprint: &Footprint<'_>,
        check: &QuotaCheck,
        store: &mut dyn Store,
    ) -> Result<Option<ApplyRefusal>, EngineError> {
        // Only the leader of that term shows the write's claim to other ranges.
        if check.term != store.term() {
            return Ok(Some(ApplyRefusal::Unchecked));
        }
        let is_then = check.then == check.otherwise || self.all_hold(footprint, store)?;
        let reason = if is_then { &check.then } else { &check.otherwise };
        if !check.sizes.is_empty() {
            let now = self.write_sizes(self.last_revision, footprint, &mut |key| store.get(key))?;
            let now = now.to_check();
            // Replacing a larger value than assumed adds less, which only matters for a rejection.
            let holds = |(size, assumed): (&u64, &u64)| {
                size == assumed || size > assumed && reason.is_empty()
            };
            let growth = |it: &QuotaCheck| {
                Some(i128::from(it.merged_size?) - i128::from(it.sizes.iter().sum::<u64>()))
            };
            let is_growth_checked =
                growth(&now) == growth(check) || growth(&now) < growth(check) && reason.is_empty();
            if !is_growth_checked || !now.sizes.iter().zip(&check.sizes).all(holds) {
                return Ok(Some(ApplyRefusal::Unchecked));
            }
        }
        Ok((!reason.is_empty()).then(|| ApplyRefusal::SharedQuotaExceeded(reason.clone())))
    }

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
            let footprint = Footprint::of_lists([&part.then, &part.otherwise]);
            let sizes = self.write_sizes(self.last_revision, &footprint, &mut |key| get(key))?;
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
