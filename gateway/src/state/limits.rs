//! Per-user limits on this node, so that no user can starve the others: requests and bytes, per second and in
//! flight. The same mechanism applies fixed limits to unauthenticated callers.
//!
//! A request is admitted while its user has any budget left, and may overdraw it. No request is therefore too
//! large ever to be admitted, and a response can be charged once its size is known. The node-wide limits are
//! in `request::admission`.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::access::view::User;
use quorate_proto::v1::UserLimits;
use quorate_types::{Author, Effect};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::request::errors::GatewayError;

/// Maximum number of unauthenticated calls in flight, per address and in total.
const UNAUTHENTICATED_CALLS_PER_ADDRESS_MAX: u64 = 1024;
const UNAUTHENTICATED_CALLS_MAX: u64 = 8192;

/// The owner of an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum AccountKey {
    User(Author),
    Address(IpAddr),
    Unauthenticated,
}

/// Usage counted against a rate limit. It drains at that rate, as in a leaky bucket.
#[derive(Debug, Default)]
struct LeakyBucket(f64);

impl LeakyBucket {
    fn drain(&mut self, rate: Option<u64>, elapsed: Duration) {
        let left = |rate: u64| self.0 - rate as f64 * elapsed.as_secs_f64();
        self.0 = rate.map_or(0.0, left).max(0.0);
    }

    /// Returns the time until one more unit is available, or `None` if it is now. Bursts of up to one
    /// second's worth are allowed.
    fn wait_time(&self, rate: Option<u64>) -> Option<Duration> {
        let rate = rate? as f64;
        let excess = self.0 + 1.0 - rate;
        (excess > 0.0).then(|| Duration::from_secs_f64(excess / rate))
    }
}

#[derive(Debug, Default)]
struct Account {
    limits: UserLimits,
    drained_at: Option<Instant>,
    requests: LeakyBucket,
    bytes: LeakyBucket,
    requests_in_flight: u64,
    bytes_in_flight: u64,
}

impl Account {
    fn drain(&mut self) {
        let now = Instant::now();
        let elapsed = now - self.drained_at.replace(now).unwrap_or(now);
        self.requests.drain(self.limits.requests_per_second, elapsed);
        self.bytes.drain(self.limits.bytes_per_second, elapsed);
    }

    /// Returns the limit that blocks another request, if any, formatted with its unit.
    fn exceeded_limit(&self) -> Option<String> {
        let limits = &self.limits;
        let rate_exceeded = |bucket: &LeakyBucket, rate| bucket.wait_time(rate).and(rate);
        let count_exceeded = |count, limit: Option<u64>| limit.filter(|limit| count >= *limit);
        let all = [
            (rate_exceeded(&self.requests, limits.requests_per_second), "requests per second"),
            (rate_exceeded(&self.bytes, limits.bytes_per_second), "bytes per second"),
            (
                count_exceeded(self.requests_in_flight, limits.requests_in_flight),
                "requests in flight",
            ),
            (count_exceeded(self.bytes_in_flight, limits.bytes_in_flight), "bytes in flight"),
        ];
        all.into_iter().find_map(|(limit, unit)| Some(format!("{} {unit}", limit?)))
    }
}

/// The usage accounts of one node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Accounts(Arc<Mutex<HashMap<AccountKey, Account>>>);

/// A handle for charging bytes to one account.
#[derive(Clone, Debug)]
pub(crate) struct Meter {
    accounts: Accounts,
    key: AccountKey,
}

/// A guard that counts a request as in flight until it is dropped.
#[derive(Debug)]
pub(crate) struct InFlight {
    pub(crate) meter: Meter,
    bytes: u64,
}

impl Accounts {
    /// Admits a call with the given number of operations. Returns `None` if the user has no limits.
    ///
    /// # Errors
    ///
    /// `OVERLOADED`, naming the limit that was reached.
    pub(crate) fn admit(
        &self,
        user: &User,
        operations: usize,
    ) -> Result<Option<InFlight>, GatewayError> {
        let Some(limits) = user.limits() else {
            return Ok(None);
        };
        let admitted = self.acquire(AccountKey::User(user.author()), limits, operations);
        admitted.map(Some).map_err(|limit| {
            let name = user.name().to_owned();
            metrics::counter!("quorate_user_limited_total", "user" => name).increment(1);
            overloaded("your user's usage of this node (`quorate user limit`)", limit)
        })
    }

    /// Admits a call that needs no authentication.
    ///
    /// # Errors
    ///
    /// `OVERLOADED` if too many such calls are in flight.
    pub(crate) fn admit_unauthenticated(
        &self,
        from: IpAddr,
    ) -> Result<[InFlight; 2], GatewayError> {
        let acquire = |key, limit_in_flight| {
            let limits =
                UserLimits { requests_in_flight: Some(limit_in_flight), ..UserLimits::default() };
            let acquired = self.acquire(key, limits, 1);
            acquired.map_err(|limit| overloaded("the number of unauthenticated calls", limit))
        };
        Ok([
            acquire(AccountKey::Address(from), UNAUTHENTICATED_CALLS_PER_ADDRESS_MAX)?,
            acquire(AccountKey::Unauthenticated, UNAUTHENTICATED_CALLS_MAX)?,
        ])
    }

    fn acquire(
        &self,
        key: AccountKey,
        limits: UserLimits,
        operations: usize,
    ) -> Result<InFlight, String> {
        let mut accounts = self.0.lock();
        let account = accounts.entry(key).or_default();
        account.drain();
        account.limits = limits;
        if let Some(limit) = account.exceeded_limit() {
            return Err(limit);
        }
        account.requests.0 += operations.max(1) as f64;
        account.requests_in_flight += 1;
        let meter = Meter { accounts: self.clone(), key };
        Ok(InFlight { meter, bytes: 0 })
    }
}

/// Builds an `OVERLOADED` error for a request that had no effect. `limit` includes its unit.
pub(crate) fn overloaded(resource: &'static str, limit: String) -> GatewayError {
    GatewayError::Overloaded { what: resource, limit: limit.into(), effect: Effect::None }
}

impl Meter {
    /// Charges bytes to the account. Returns how long a stream must pause before it transfers more.
    pub(crate) fn charge(&self, bytes: usize) -> Option<Duration> {
        let mut accounts = self.accounts.0.lock();
        let account = accounts.get_mut(&self.key)?;
        account.drain();
        account.bytes.0 += bytes as f64;
        account.bytes.wait_time(account.limits.bytes_per_second)
    }
}

impl InFlight {
    /// Charges request bytes. They count as in flight until the request ends.
    pub(crate) fn add_request_bytes(&mut self, bytes: usize) {
        if let Some(account) = self.meter.accounts.0.lock().get_mut(&self.meter.key) {
            account.bytes.0 += bytes as f64;
            account.bytes_in_flight += bytes as u64;
            self.bytes += bytes as u64;
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let key = self.meter.key;
        let mut accounts = self.meter.accounts.0.lock();
        let Some(account) = accounts.get_mut(&key) else {
            return;
        };
        account.requests_in_flight -= 1;
        account.bytes_in_flight -= self.bytes;
        // Remove idle address accounts: they have no rate limits, and their number is unbounded.
        if account.requests_in_flight == 0 && matches!(key, AccountKey::Address(_)) {
            accounts.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::time::advance;

    use super::*;

    const ANN: AccountKey = AccountKey::User(Author(1));

    #[tokio::test(start_paused = true)]
    async fn rate_limit_allows_a_burst_of_one_second() {
        let limits = UserLimits { requests_per_second: Some(100), ..UserLimits::default() };
        let accounts = Accounts::default();
        let admitted = |key| (0..1000).filter(|_| accounts.acquire(key, limits, 1).is_ok()).count();
        assert_eq!(admitted(ANN), 100);
        assert_eq!(admitted(AccountKey::User(Author(2))), 100);
        advance(Duration::from_millis(250)).await;
        assert_eq!(admitted(ANN), 25);
        advance(Duration::from_secs(60)).await;
        assert_eq!(admitted(ANN), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn large_response_is_admitted_and_charged_afterwards() {
        let limits = UserLimits { bytes_per_second: Some(1000), ..UserLimits::default() };
        let accounts = Accounts::default();
        let pause = accounts.acquire(ANN, limits, 1).unwrap().meter.charge(4999);
        assert_eq!(pause, Some(Duration::from_secs(4)));
        advance(Duration::from_secs(3)).await;
        assert_eq!(accounts.acquire(ANN, limits, 1).unwrap_err(), "1000 bytes per second");
        advance(Duration::from_secs(1)).await;
        assert!(accounts.acquire(ANN, limits, 1).is_ok());
    }

    #[test]
    fn in_flight_usage_is_released_on_drop() {
        let limits = UserLimits {
            requests_in_flight: Some(2),
            bytes_in_flight: Some(10),
            ..UserLimits::default()
        };
        let accounts = Accounts::default();
        let acquire = || accounts.acquire(ANN, limits, 1);
        let (mut first, second) = (acquire().unwrap(), acquire().unwrap());
        assert_eq!(acquire().unwrap_err(), "2 requests in flight");
        drop(second);
        first.add_request_bytes(10);
        assert_eq!(acquire().unwrap_err(), "10 bytes in flight");
        drop(first);
        assert!(acquire().is_ok());
    }

    #[test]
    fn address_limits_are_independent_and_idle_accounts_are_removed() {
        let accounts = Accounts::default();
        let from = |last| accounts.admit_unauthenticated(IpAddr::from([127, 0, 0, last]));
        let guards: Vec<_> = (0..2000).flat_map(|_| from(1)).collect();
        assert_eq!(guards.len() as u64, UNAUTHENTICATED_CALLS_PER_ADDRESS_MAX);
        assert!(from(2).is_ok());
        drop(guards);
        assert_eq!(accounts.0.lock().len(), 1);
    }
}
