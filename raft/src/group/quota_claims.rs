//! A leader's claims on quotas that several ranges share, and its allowances: parts of the free capacity that it
//! may use without asking the other ranges.
//!
//! Both exist only in memory, for one Raft term, and are published before the other ranges are asked. Of two
//! ranges that want the same capacity, at least one therefore sees the other. Not here: the asking.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal::{QuotaLimit, QuotaQuery, QuotaUsage, command};
use quorate_storage::engine::EngineError;
use quorate_types::Revision;
use tokio::time::Instant;

use super::{Group, ReadError};
use crate::machine::footprint::Footprint;
use crate::machine::shared_quota::WriteSizes;

/// Identifies a limit by its prefix, and by whether it counts keys.
type LimitKey = (Bytes, bool);

fn key_of(limit: &QuotaLimit) -> LimitKey {
    (limit.prefix.clone(), limit.counts_keys)
}

/// The claims and allowances of one range.
#[derive(Default)]
pub(crate) struct QuotaClaims {
    accounts: BTreeMap<LimitKey, Account>,
    last_claim: u64,
    /// How many claims were dropped while their writes could still commit.
    abandoned: u64,
    /// How many of those writes are known to be applied or lost.
    settled: u64,
}

/// The amounts of one limit, in keys or bytes.
#[derive(Default)]
struct Account {
    /// The most that writes in flight can add.
    claimed: u64,
    allowance: Option<Allowance>,
    /// The size of the next allowance.
    share: u64,
}

struct Allowance {
    amount: u64,
    /// It is valid only in this Raft term, and for this value of the limit.
    term: u64,
    max: u64,
    expires: Instant,
    /// The claim that is still checking it against the other ranges.
    checked_by: Option<u64>,
}

/// The result of [`QuotaClaim::use_allowance`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AllowanceState {
    /// The amount is claimed.
    Used,
    /// A new allowance is published. The caller must check it against all ranges.
    Requested,
    /// Another write is checking a new allowance.
    Pending,
    /// There may be too little free capacity for an allowance.
    Unavailable,
}

/// A guard that holds the claims of one write.
pub struct QuotaClaim<'a> {
    group: &'a Group,
    number: u64,
    term: u64,
    amounts: BTreeMap<LimitKey, u64>,
    is_in_flight: bool,
}

impl QuotaClaim<'_> {
    /// The Raft term in which the write must be committed.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Claims `amount` from the range's allowance, or requests a new one that expires after `lifetime`.
    pub fn use_allowance(
        &mut self,
        limit: &QuotaLimit,
        amount: u64,
        lifetime: Duration,
    ) -> AllowanceState {
        let (now, mut claims) = (Instant::now(), self.group.quota_claims.lock());
        let account = claims.accounts.entry(key_of(limit)).or_default();
        let own = self.amounts.entry(key_of(limit)).or_default();
        account
            .allowance
            .take_if(|it| it.term != self.term || it.max != limit.max || it.expires <= now);
        match &mut account.allowance {
            Some(allowance) if allowance.checked_by.is_some() => AllowanceState::Pending,
            Some(allowance) if allowance.amount >= amount => {
                allowance.amount -= amount;
                account.claimed += amount;
                *own += amount;
                AllowanceState::Used
            }
            _ if account.share < amount => AllowanceState::Unavailable,
            allowance => {
                *allowance = Some(Allowance {
                    amount: account.share,
                    term: self.term,
                    max: limit.max,
                    expires: now + lifetime,
                    checked_by: Some(self.number),
                });
                AllowanceState::Requested
            }
        }
    }

    /// Records the result of asking all ranges: whether an allowance that this claim has requested `fits`, and
    /// the size of the next one.
    pub fn record_check(&self, limit: &QuotaLimit, fits: bool, share: u64) {
        let mut claims = self.group.quota_claims.lock();
        let account = claims.accounts.entry(key_of(limit)).or_default();
        account.share = share;
        if let Some(requested) = account.allowance.take_if(|it| it.checked_by == Some(self.number))
        {
            account.allowance = fits.then_some(Allowance { checked_by: None, ..requested });
        }
    }

    /// Sets the claim on a limit. The caller must check a higher amount against all ranges.
    pub fn set(&mut self, limit: &QuotaLimit, amount: u64) {
        let earlier = self.amounts.insert(key_of(limit), amount).unwrap_or(0);
        let mut claims = self.group.quota_claims.lock();
        let account = claims.accounts.entry(key_of(limit)).or_default();
        account.claimed = account.claimed + amount - earlier;
    }

    /// Sets whether the write may still commit after this guard is dropped.
    pub fn set_in_flight(&mut self, is_in_flight: bool) {
        self.is_in_flight = is_in_flight;
    }
}

impl Drop for QuotaClaim<'_> {
    fn drop(&mut self) {
        let mut claims = self.group.quota_claims.lock();
        claims.abandoned += u64::from(self.is_in_flight);
        for (key, amount) in &self.amounts {
            if let Some(account) = claims.accounts.get_mut(key) {
                account.claimed -= amount;
                account.allowance.take_if(|it| it.checked_by == Some(self.number));
            }
        }
    }
}

impl Group {
    /// Whether the range's keyspace has a quota.
    pub fn has_quotas(&self) -> bool {
        self.lock_required_options()
            .options
            .as_deref()
            .is_some_and(super::required_options::has_quotas)
    }

    /// The sizes of the keys that a command would write now.
    ///
    /// # Errors
    /// [`EngineError`] if the stored data cannot be read.
    pub fn write_sizes(&self, footprint: &Footprint<'_>) -> Result<WriteSizes, EngineError> {
        let machine = self.shared.machine.lock();
        let next = Revision(machine.last_revision().0 + 1);
        machine.write_sizes(next, footprint, &mut |key| self.shared.table.get(key))
    }

    /// Like [`Group::write_sizes`] if none of the keys existed. No state lets the command add more.
    ///
    /// # Errors
    /// As [`Group::write_sizes`].
    pub fn largest_write_sizes(
        &self,
        footprint: &Footprint<'_>,
    ) -> Result<WriteSizes, EngineError> {
        let machine = self.shared.machine.lock();
        machine.write_sizes(Revision(machine.last_revision().0 + 1), footprint, &mut |_| Ok(None))
    }

    /// The limits of the keyspace's quotas whose encoded prefixes match `filter`.
    pub fn quota_limits(&self, filter: impl Fn(&Bytes) -> bool) -> Vec<QuotaLimit> {
        let required = self.lock_required_options();
        let Some(options) =
            required.options.as_deref().filter(|it| super::required_options::has_quotas(it))
        else {
            return Vec::new();
        };
        let whole = QuotaLimit { max: options.quota, ..QuotaLimit::default() };
        let mut limits = Vec::from_iter(filter(&whole.prefix).then_some(whole));
        for prefix in options.prefixes.iter().filter(|it| filter(&it.prefix)) {
            for (counts_keys, max) in [(true, prefix.max_keys), (false, prefix.max_bytes)] {
                limits.push(QuotaLimit {
                    prefix: prefix.prefix.clone(),
                    unseen: prefix.unseen,
                    counts_keys,
                    max,
                    history_of: prefix.history_of.clone(),
                });
            }
        }
        limits.retain(|limit| limit.max > 0);
        limits
    }

    /// Begins an empty claim. Returns `None` if this replica is not the leader.
    pub fn claim_quota(&self) -> Option<QuotaClaim<'_>> {
        let term = self.leader_term()?;
        let mut claims = self.quota_claims.lock();
        claims.last_claim += 1;
        Some(QuotaClaim {
            group: self,
            number: claims.last_claim,
            term,
            amounts: BTreeMap::new(),
            is_in_flight: false,
        })
    }

    /// The range's usage of each limit, including all claims and allowances from before this call. Empty if
    /// the range does not count one of the limits.
    ///
    /// # Errors
    /// As [`Group::read_barrier`]. Only the leader can serve this.
    pub async fn quota_usage(
        &self,
        query: &QuotaQuery,
        deadline: Instant,
    ) -> Result<Vec<QuotaUsage>, ReadError> {
        let term = self.leader_term();
        let at = self.confirm_read(deadline).await?;
        if term.is_none() || self.leader_term() != term || at.has_ended {
            return Err(ReadError::NotLeader { hint: self.leader() });
        }
        // Read in the order in which an amount moves: allowance, claim, row.
        let (mut usages, unsettled) = {
            let mut claims = self.quota_claims.lock();
            let usages: Vec<_> =
                query.limits.iter().map(|limit| claims.usage(limit, query.revokes)).collect();
            (usages, (claims.abandoned > claims.settled).then_some(claims.abandoned))
        };
        let options = self.lock_required_options().options.clone();
        // This entry follows the abandoned writes, and makes a new range count its usage.
        if let Some(options) =
            options.filter(|_| unsettled.is_some() || self.missing_options().is_some())
        {
            self.propose_operation(command::Operation::Options(*options), deadline)
                .await
                .map_err(|_| ReadError::TimedOut)?;
            let mut claims = self.quota_claims.lock();
            claims.settled = claims.settled.max(unsettled.unwrap_or(0));
        }
        let machine = self.shared.machine.lock();
        match machine.add_quota_usage(query, &mut usages, |key| self.shared.table.get(key)) {
            Ok(true) => Ok(usages),
            Ok(false) => Ok(Vec::new()),
            Err(error) => {
                tracing::warn!(range = %self.range, %error, "failed to read the quota usage");
                Err(ReadError::Stopped)
            }
        }
    }
}

impl QuotaClaims {
    fn usage(&mut self, limit: &QuotaLimit, revokes: bool) -> QuotaUsage {
        let Some(account) = self.accounts.get_mut(&key_of(limit)) else {
            return QuotaUsage::default();
        };
        account.allowance.take_if(|it| revokes || it.expires <= Instant::now());
        QuotaUsage {
            claimed: account.claimed,
            allowance: account.allowance.as_ref().map_or(0, |it| it.amount),
            ..QuotaUsage::default()
        }
    }
}
