//! The retry budget, and the distinction between a slow node and a failed one. The caller passes the
//! time, in milliseconds that start above 0.
//!
//! The budget is a token bucket, as in gRPC's retry throttling, with two differences: a retry waits for a
//! token instead of failing, and gets it back unless it fails from load again.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use quorate_proto::v1;
use quorate_types::Reason;

use crate::environment;
use crate::failure::Failure;
use crate::limits::{
    RETRY_BUDGET_REFILL, RETRY_BUDGET_TOKENS, RETRY_TIME_MIN, SUCCESSES_PER_RETRY,
};
use crate::liveness::is_frozen_failure;
use crate::probe_rounds::is_degraded;
use crate::request::Request;
use crate::retry::backoff;
use crate::stalled::is_overdue_failure;

#[cfg(test)]
mod tests;

/// Tokens are counted in the time that the bucket takes to gain them.
const TOKEN_MS: u64 = RETRY_BUDGET_REFILL.as_millis() as u64;

/// A client's tokens, and the recent activity of its endpoints.
#[derive(Debug)]
pub(crate) struct RetryBudget {
    /// When the bucket will be full.
    full_at_ms: AtomicU64,
    endpoints: Vec<Activity>,
}

/// 0 means never.
#[derive(Debug, Default)]
struct Activity {
    responded_at_ms: AtomicU64,
    /// When it last served a request that an isolated node could not have served.
    served_at_ms: AtomicU64,
}

impl RetryBudget {
    pub(crate) fn new(endpoints: usize) -> Self {
        let endpoints = (0..endpoints).map(|_| Activity::default()).collect();
        Self { full_at_ms: AtomicU64::new(0), endpoints }
    }

    /// Records that the endpoint's process is running.
    pub(crate) fn record_response(&self, index: usize, now_ms: u64) {
        self.endpoints[index].responded_at_ms.store(now_ms, Relaxed);
    }

    fn has_responded(&self, index: usize, since_ms: u64) -> bool {
        self.endpoints[index].responded_at_ms.load(Relaxed) >= since_ms
    }

    /// Whether the endpoint has been silent while another one has responded.
    fn is_down(&self, index: usize, since_ms: u64) -> bool {
        !self.has_responded(index, since_ms)
            && (0..self.endpoints.len()).any(|other| self.has_responded(other, since_ms))
    }

    fn take_token(&self, now_ms: u64) -> bool {
        let limit_ms = now_ms + RETRY_BUDGET_TOKENS * TOKEN_MS;
        let take = |at_ms: u64| Some(at_ms.max(now_ms) + TOKEN_MS).filter(|it| *it <= limit_ms);
        self.full_at_ms.fetch_update(Relaxed, Relaxed, take).is_ok()
    }

    fn deposit(&self, amount_ms: u64, now_ms: u64) {
        let deposit = |at_ms: u64| (at_ms > now_ms).then(|| at_ms.saturating_sub(amount_ms));
        // Fails if the bucket is full.
        let _ = self.full_at_ms.fetch_update(Relaxed, Relaxed, deposit);
    }
}

/// What a failed attempt leaves in place because its node is only slow.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Kept {
    /// The endpoint is not avoided, and its routes are not forgotten.
    pub(crate) route: bool,
    pub(crate) connection: bool,
}

/// One request's use of the budget.
#[derive(Debug, Default)]
pub(crate) struct RetryGate {
    is_exempt: bool,
    /// The endpoint, start and hedge delay of the latest attempt.
    index: usize,
    began_ms: u64,
    timeout: Duration,
    /// Activity since this time shows that the endpoint was running during the failed attempt.
    since_ms: u64,
    needs_token: bool,
    has_token: bool,
    /// How often the next retry has been delayed.
    delays: u32,
}

impl RetryGate {
    /// Requests that keep a lease, or take or release a lock, never wait for the budget.
    pub(crate) fn new(request: &Request) -> Self {
        let is_exempt = match request {
            Request::LeaseGrant(_) | Request::LeaseKeepAlive(_) | Request::LeaseRevoke(_) => true,
            Request::CompareAndSet(cas) => cas.lease != 0,
            _ => false,
        };
        Self { is_exempt, ..Self::default() }
    }

    /// Records the start of an attempt at endpoint `index`.
    pub(crate) fn begin(&mut self, index: usize, timeout: Duration, now_ms: u64) {
        (self.index, self.timeout, self.began_ms) = (index, timeout, now_ms);
    }

    /// Returns to an earlier attempt at endpoint `index`, which has responded first. Its hedge gets no refund.
    pub(crate) fn resume(&mut self, index: usize) {
        (self.index, self.has_token) = (index, false);
    }

    /// Records that the attempt succeeded.
    pub(crate) fn succeeded(
        &self,
        budget: &RetryBudget,
        receipt: Option<&v1::Receipt>,
        now_ms: u64,
    ) {
        budget.record_response(self.index, now_ms);
        if receipt.is_some_and(is_replicated) {
            budget.endpoints[self.index].served_at_ms.store(now_ms, Relaxed);
        }
        let refund_ms = if self.has_token { TOKEN_MS } else { 0 };
        budget.deposit(refund_ms + TOKEN_MS / SUCCESSES_PER_RETRY, now_ms);
    }

    /// Records that the attempt failed. `untried` is whether an untried endpoint remains.
    pub(crate) fn failed(
        &mut self,
        budget: &RetryBudget,
        failure: &Failure,
        untried: bool,
        now_ms: u64,
    ) -> Kept {
        let elapsed_ms = now_ms.saturating_sub(self.began_ms);
        // Responses at the start of the attempt may have been sent before the node failed.
        self.since_ms = self.began_ms + elapsed_ms / 4;
        let has_run_out = Duration::from_millis(elapsed_ms) >= self.timeout / 2;
        let is_serving = budget.endpoints[self.index].served_at_ms.load(Relaxed) >= self.since_ms;
        // An isolated node times out too. As a last resort, a new connection may reach another.
        let after_timeout = Kept { route: is_serving, connection: is_serving || untried };
        let kept = match failure {
            Failure::Refused(error) => {
                budget.record_response(self.index, now_ms);
                match error.reason {
                    Some(Reason::Overloaded) => Some(Kept { route: true, connection: true }),
                    Some(Reason::TimedOut) => Some(after_timeout),
                    Some(Reason::HoldersMissing) if has_run_out => Some(after_timeout),
                    _ => None,
                }
            }
            Failure::Lost { .. } if is_overdue_failure(failure) => Some(after_timeout),
            Failure::Lost { timed_out: true, .. } if has_run_out && !is_frozen_failure(failure) => {
                let connection = budget.has_responded(self.index, self.since_ms);
                Some(Kept { route: is_serving, connection })
            }
            Failure::Lost { .. } | Failure::NotSent { .. } => None,
        };
        let is_from_load = kept.is_some();
        if self.has_token && !is_from_load {
            budget.deposit(TOKEN_MS, now_ms);
        }
        (self.needs_token, self.has_token) = (is_from_load && !self.is_exempt, false);
        self.delays = 0;
        kept.unwrap_or_default()
    }

    /// How long to wait before calling this again. Zero: the retry may be sent, if the `remaining`
    /// timeout allows it.
    pub(crate) fn delay(
        &mut self,
        budget: &RetryBudget,
        remaining: Duration,
        now_ms: u64,
    ) -> Duration {
        if !self.needs_token {
            return Duration::ZERO;
        }
        if remaining < RETRY_TIME_MIN {
            // No retry can follow, but the budget must not end a request before its timeout.
            return if self.delays > 0 { remaining } else { Duration::ZERO };
        }
        if budget.is_down(self.index, self.since_ms) {
            return Duration::ZERO;
        }
        if budget.take_token(now_ms) {
            (self.needs_token, self.has_token) = (false, true);
            return Duration::ZERO;
        }
        self.delays += 1;
        environment::jittered(backoff(self.delays - 1)).min(remaining)
    }
}

/// Whether the response needed a majority of the replicas.
fn is_replicated(receipt: &v1::Receipt) -> bool {
    let needs_majority = |rung: &v1::Rung| {
        rung.level() == v1::Level::Linearizable
            || matches!(rung.copies(), v1::Copies::Quorum | v1::Copies::All)
    };
    receipt.level.as_ref().is_some_and(needs_majority) && !is_degraded(receipt)
}
