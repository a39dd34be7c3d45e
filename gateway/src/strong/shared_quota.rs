//! Checks a write against the quotas of a split keyspace, on the leader that proposes it.
//!
//! This is the escrow method (O'Neil, 1986), with amounts that exist only in the leaders' memory. While a quota
//! has much free capacity, each leader takes a small allowance and checks writes against that. Near the limit,
//! and for a cross-range transaction, it publishes the write's claim and adds up the usage of all ranges.
//! Allowances are revoked before a write is rejected, so the limit is exact.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use quorate_cluster::catalog::{CatalogView, KeyspaceView, RangeView};
use quorate_proto::internal::command::Operation;
use quorate_proto::internal::transaction_answer::Answer;
use quorate_proto::internal::transaction_step::Step;
use quorate_proto::internal::{Command, QuotaCheck, QuotaLimit, QuotaQuery, QuotaUsage};
use quorate_raft::machine::PrefixFull;
use quorate_raft::{AllowanceState, CommittedProposal, Footprint, Group, QuotaChecker, QuotaClaim};
use quorate_types::config_keys::PlannedWrite;
use quorate_types::{KeyInterval, boxed_future, probe};
use tokio::time::Instant;

use crate::request::errors::GatewayError;
use crate::request::errors::range::{from_engine_error, prefix_quota_message};
use crate::request::secret_cipher::OVERHEAD_BYTES;
use crate::request::secret_marks::is_secret;
use crate::routing::RANGE_CONCURRENCY_MAX;
use crate::routing::leader::AttemptError;
use crate::strong::StrongPath;

/// Allowances expire, because eventual writes use up capacity without a check. Each renewal asks all ranges, so
/// the lifetime grows with their number.
const ALLOWANCE_LIFETIME_PER_RANGE: Duration = Duration::from_millis(500);

/// Whether a range has to check quotas together with other ranges.
pub(super) fn has_shared_quotas(catalog: &CatalogView, group: &Group) -> bool {
    let found = catalog.range(group.range_id());
    found.is_some_and(|(keyspace, _)| keyspace.supports_splits() && keyspace.ranges.len() > 1)
}

/// A write that is being checked.
pub(super) struct QuotaRequest<'a> {
    pub(super) keyspace: &'a KeyspaceView,
    pub(super) group: &'a Group,
    pub(super) operation: &'a Operation,
    /// The limits under which it puts a key, in any range.
    pub(super) limits: Vec<QuotaLimit>,
    pub(super) deadline: Instant,
}

/// The usage of one limit in all ranges.
#[derive(Clone, Default)]
struct Total {
    usage: QuotaUsage,
    /// Whether each list of the write adds something in any range, even if it removes as much in another.
    adds: [bool; 2],
}

/// Whether one list of a write fits within one limit.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Fits,
    /// It depends on allowances, or on other writes in flight.
    Undecided,
    /// The usage would become this.
    Exceeds(u64),
}

impl Total {
    fn add(&mut self, part: &QuotaUsage) {
        self.usage.used += part.used;
        self.usage.claimed += part.claimed;
        self.usage.freed += part.freed;
        self.usage.allowance += part.allowance;
        self.add_growth([part.then, part.otherwise]);
    }

    fn add_growth(&mut self, [then, otherwise]: [i64; 2]) {
        self.usage.then += then;
        self.usage.otherwise += otherwise;
        self.adds[0] |= then > 0;
        self.adds[1] |= otherwise > 0;
    }

    /// The usage if all claims and allowances are used.
    fn highest(&self) -> u64 {
        self.usage.used.saturating_add(self.usage.claimed).saturating_add(self.usage.allowance)
    }

    fn verdict(&self, list: usize, max: u64) -> Verdict {
        let usage = &self.usage;
        let growth = [usage.then, usage.otherwise][list];
        let after = usage.used.saturating_add_signed(growth);
        if !self.adds[list] || self.highest().saturating_add_signed(growth) <= max {
            Verdict::Fits
        } else if growth > 0 && after.saturating_sub(usage.freed) > max {
            Verdict::Exceeds(after)
        } else if growth <= 0 && self.highest() == usage.used {
            // An amount may move between ranges only now: another write that is adding them up could miss it.
            Verdict::Fits
        } else {
            Verdict::Undecided
        }
    }
}

/// For the linearizable attempts of ladders, which the eventual store proposes.
impl QuotaChecker for StrongPath {
    fn propose<'a>(
        &'a self,
        group: &'a Group,
        command: Command,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<CommittedProposal, String>> {
        Box::pin(async move {
            if !self.needs_check(group) {
                return group.propose(command, deadline).await.map_err(|error| error.to_string());
            }
            let proposed = self.propose_checked(group, command, deadline).await;
            proposed.map_err(|_| "failed to commit the write with a quota check".to_owned())
        })
    }
}

impl StrongPath {
    /// Claims the capacity for a write, and returns the check for its entry. `None`: back off and retry.
    ///
    /// # Errors
    ///
    /// A range under one of the quotas is unavailable. The write has no effect.
    #[boxed_future]
    pub(super) async fn check_quotas(
        &self,
        request: &QuotaRequest<'_>,
        claim: &mut QuotaClaim<'_>,
    ) -> Result<Option<QuotaCheck>, AttemptError> {
        let mut query = QuotaQuery::default();
        if let Operation::Decide(decide) = request.operation {
            (query.attempt, query.limits) = (decide.attempt, request.limits.clone());
            return self.check_exactly(request, query, claim).await;
        }
        let sizes = request.group.largest_write_sizes(&Footprint::of(request.operation));
        let sizes = sizes.map_err(|error| AttemptError::Retryable(from_engine_error(error)))?;
        let ranges = u32::try_from(request.keyspace.ranges.len()).unwrap_or(u32::MAX);
        let lifetime = self.node.scaled_timeout(ALLOWANCE_LIFETIME_PER_RANGE * ranges);
        for limit in &request.limits {
            let amount = sizes.growth_max(limit);
            let mut state = claim.use_allowance(limit, amount, lifetime);
            if state == AllowanceState::Requested {
                let renewal = QuotaQuery { limits: vec![limit.clone()], ..QuotaQuery::default() };
                self.add_up_usage(request, &renewal, claim).await?;
                state = claim.use_allowance(limit, amount, lifetime);
            }
            match state {
                AllowanceState::Used => {}
                AllowanceState::Pending => return Ok(None),
                AllowanceState::Requested | AllowanceState::Unavailable => {
                    query.limits.push(limit.clone())
                }
            }
        }
        if query.limits.is_empty() {
            return Ok(Some(QuotaCheck { term: claim.term(), ..QuotaCheck::default() }));
        }
        self.check_exactly(request, query, claim).await
    }

    /// Why a quota would reject these writes now, if one would. Reserves nothing. `group` is any local replica
    /// of the keyspace. All nodes must support shared quotas.
    ///
    /// # Errors
    ///
    /// A range under one of the quotas is unavailable.
    #[boxed_future]
    pub async fn exceeded_quota(
        &self,
        keyspace: &KeyspaceView,
        group: &Group,
        writes: &[PlannedWrite],
        deadline: Instant,
    ) -> Result<Option<String>, GatewayError> {
        let keys: Vec<_> = writes.iter().map(|it| keyspace.route(&it.key).1).collect();
        for limit in group.quota_limits(|prefix| keys.iter().any(|key| key.starts_with(prefix))) {
            let mut total = Total::default();
            for (write, key) in writes.iter().zip(&keys) {
                let overhead =
                    usize::from(is_secret(&keyspace.options, &write.key)) * OVERHEAD_BYTES;
                let amount = |value: Option<usize>| match value
                    .filter(|_| key.starts_with(&limit.prefix))
                {
                    None => 0,
                    Some(_) if limit.counts_keys => 1,
                    Some(bytes) => (key.len() + bytes + overhead) as i64 - i64::from(limit.unseen),
                };
                total.add_growth([amount(write.after_bytes) - amount(write.before_bytes), 0]);
            }
            let limits = [limit];
            let step = Step::Quota(QuotaQuery { limits: limits.to_vec(), ..QuotaQuery::default() });
            for range in ranges_under(keyspace, &limits) {
                if let Answer::Quota(part) = self.run_step(range, &step, deadline).await? {
                    part.usages.iter().for_each(|usage| total.add(usage));
                }
            }
            if let Verdict::Exceeds(after) = total.verdict(0, limits[0].max) {
                return Ok(Some(message(keyspace, &limits[0], total.usage.used, after)));
            }
        }
        Ok(None)
    }

    /// Checks a write's net growth against the usage of all ranges.
    async fn check_exactly(
        &self,
        request: &QuotaRequest<'_>,
        mut query: QuotaQuery,
        claim: &mut QuotaClaim<'_>,
    ) -> Result<Option<QuotaCheck>, AttemptError> {
        let sizes = request.group.write_sizes(&Footprint::of(request.operation));
        let sizes = sizes.map_err(|error| AttemptError::Retryable(from_engine_error(error)))?;
        for limit in &query.limits {
            claim.set(limit, sizes.growth_max(limit));
        }
        while let Some(mut totals) = self.add_up_usage(request, &query, claim).await? {
            for (limit, total) in query.limits.iter().zip(&mut totals) {
                total.usage.claimed = total.usage.claimed.saturating_sub(sizes.growth_max(limit));
                total.add_growth(sizes.growth(limit));
            }
            let reasons =
                [0, 1].map(|list| rejection_reason(request.keyspace, &query.limits, &totals, list));
            if let [Some(then), Some(otherwise)] = reasons {
                // A rejected list needs no capacity, and must not make other writes wait.
                for limit in &query.limits {
                    let lists = sizes.growth(limit).into_iter().zip([&then, &otherwise]);
                    let allowed = lists.filter(|(_, reason)| reason.is_empty());
                    claim.set(
                        limit,
                        allowed.fold(0, |max, (growth, _)| growth.max(max)).unsigned_abs(),
                    );
                }
                return Ok(Some(QuotaCheck {
                    term: claim.term(),
                    then,
                    otherwise,
                    ..sizes.to_check()
                }));
            }
            if query.revokes || totals.iter().all(|total| total.usage.allowance == 0) {
                break;
            }
            query.revokes = true;
        }
        Ok(None)
    }

    /// Asks the ranges under a query's limits, and records the result for this range's allowances. `None`: a
    /// range has ended, or does not count one of the limits yet.
    #[boxed_future]
    async fn add_up_usage(
        &self,
        request: &QuotaRequest<'_>,
        query: &QuotaQuery,
        claim: &QuotaClaim<'_>,
    ) -> Result<Option<Vec<Total>>, AttemptError> {
        let ranges = ranges_under(request.keyspace, &query.limits);
        let (step, shares) = (Step::Quota(query.clone()), 2 * ranges.len().max(1) as u64);
        let mut steps = Vec::with_capacity(ranges.len());
        for range in ranges {
            steps.push(self.run_step(range, &step, request.deadline));
        }
        let mut responses = stream::iter(steps).buffer_unordered(RANGE_CONCURRENCY_MAX);
        let mut totals = vec![Total::default(); query.limits.len()];
        while let Some(response) = responses.next().await {
            match response {
                Ok(Answer::Quota(part)) if part.usages.len() == totals.len() => {
                    for (total, usage) in totals.iter_mut().zip(&part.usages) {
                        total.add(usage);
                    }
                }
                Ok(_) | Err(GatewayError::RangeEnded { .. }) => return Ok(None),
                Err(error) => return Err(AttemptError::Retryable(error)),
            }
        }
        for (limit, total) in query.limits.iter().zip(&totals) {
            let free = limit.max.checked_sub(total.highest());
            claim.record_check(limit, free.is_some(), free.unwrap_or(0) / shares);
        }
        Ok(Some(totals))
    }
}

/// The ranges that can have keys under any of the limits.
fn ranges_under<'a>(keyspace: &'a KeyspaceView, limits: &[QuotaLimit]) -> Vec<&'a RangeView> {
    let prefixes: Vec<_> = limits.iter().map(|it| KeyInterval::with_prefix(&it.prefix)).collect();
    let is_under = |range: &&RangeView| prefixes.iter().any(|keys| keys.overlaps(&range.interval));
    keyspace.ranges.iter().filter(is_under).collect()
}

/// Why a list must be rejected, or an empty string. `None` if that is undecided.
fn rejection_reason(
    keyspace: &KeyspaceView,
    limits: &[QuotaLimit],
    totals: &[Total],
    list: usize,
) -> Option<String> {
    let mut reason = Some(String::new());
    for (limit, total) in limits.iter().zip(totals) {
        match total.verdict(list, limit.max) {
            Verdict::Fits => {}
            Verdict::Undecided => reason = None,
            Verdict::Exceeds(after) => {
                probe!("quota: shared limit exceeded");
                return Some(message(keyspace, limit, total.usage.used, after));
            }
        }
    }
    reason
}

fn message(keyspace: &KeyspaceView, limit: &QuotaLimit, before: u64, after: u64) -> String {
    let (name, max) = (&keyspace.name, limit.max);
    if limit.prefix.is_empty() {
        return format!("the quota of keyspace `{name}` is used up: {max} bytes");
    }
    let (max_keys, max_bytes) = if limit.counts_keys { (max, 0) } else { (0, max) };
    prefix_quota_message(&PrefixFull {
        prefix: limit.prefix.slice(keyspace.options.partitioning.prefix_bytes()..),
        history_of: limit.history_of.clone(),
        keys: (before, after),
        bytes: (before, after),
        max_keys,
        max_bytes,
    })
}
