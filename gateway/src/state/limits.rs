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

use parking_lot::Mutex;
use quorate_cluster::access::view::User;
use quorate_proto::v1::UserLimits;
use quorate_types::{Author, Effect};
use tokio::time::Instant;

use crate::request::errors::GatewayError;

/// Maximum number of unauthenticated calls in flight, per address and in total.
const OPEN_CALLS_OF_ADDRESS_MAX: u64 = 1024;
const OPEN_CALLS_MAX: u64 = 8192;

/// The owner of an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Holder {
    User(Author),
    Address(IpAddr),
    Strangers,
}

/// Usage counted against a rate limit. It drains at that rate, as in a leaky bucket.
#[derive(Debug, Default)]
struct Debt(f64);

impl Debt {
    fn pay(&mut self, rate: Option<u64>, time: Duration) {
        let left = |rate: u64| self.0 - rate as f64 * time.as_secs_f64();
        self.0 = rate.map_or(0.0, left).max(0.0);
    }

    /// Returns the time until one more unit is available, or `None` if it is now. Bursts of up to one
    /// second's worth are allowed.
    fn wait(&self, rate: Option<u64>) -> Option<Duration> {
        let rate = rate? as f64;
        let over = self.0 + 1.0 - rate;
        (over > 0.0).then(|| Duration::from_secs_f64(over / rate))
    }
}

#[derive(Debug, Default)]
struct Account {
    limits: UserLimits,
    paid: Option<Instant>,
    requests: Debt,
    bytes: Debt,
    requests_in_flight: u64,
    bytes_in_flight: u64,
}

impl Account {
    fn pay(&mut self) {
        let now = Instant::now();
        let time = now - self.paid.replace(now).unwrap_or(now);
        self.requests.pay(self.limits.requests_per_second, time);
        self.bytes.pay(self.limits.bytes_per_second, time);
    }

    /// Returns the limit that blocks another request, if any, formatted with its unit.
    fn reached(&self) -> Option<String> {
        let limits = &self.limits;
        let of_rate = |debt: &Debt, rate| debt.wait(rate).and(rate);
        let of_count = |count, limit: Option<u64>| limit.filter(|limit| count >= *limit);
        let all = [
            (
                of_rate(&self.requests, limits.requests_per_second),
                "requests per second",
            ),
            (
                of_rate(&self.bytes, limits.bytes_per_second),
                "bytes per second",
            ),
            (
                of_count(self.requests_in_flight, limits.requests_in_flight),
                "requests in flight",
            ),
            (
                of_count(self.bytes_in_flight, limits.bytes_in_flight),
                "bytes in flight",
            ),
        ];
        all.into_iter()
            .find_map(|(limit, unit)| Some(format!("{} {unit}", limit?)))
    }
}

/// The usage accounts of one node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Accounts(Arc<Mutex<HashMap<Holder, Account>>>);

/// A handle for charging bytes to one account.
#[derive(Clone, Debug)]
pub(crate) struct Meter {
    accounts: Accounts,
    holder: Holder,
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
        let admitted = self.take(Holder::User(user.author()), limits, operations);
        admitted.map(Some).map_err(|limit| {
            let name = user.name().to_owned();
            metrics::counter!("quorate_user_limited_total", "user" => name).increment(1);
            overloaded(
                "your user's usage of this node (`quorate user limit`)",
                limit,
            )
        })
    }

    /// Admits a call that needs no authentication.
    ///
    /// # Errors
    ///
    /// `OVERLOADED` if too many such calls are in flight.
    pub(crate) fn admit_stranger(&self, from: IpAddr) -> Result<[InFlight; 2], GatewayError> {
        let take = |holder, most| {
            let limits = UserLimits {
                requests_in_flight: Some(most),
                ..UserLimits::default()
            };
            let taken = self.take(holder, limits, 1);
            taken.map_err(|limit| overloaded("the number of unauthenticated calls", limit))
        };
        Ok([
            take(Holder::Address(from), OPEN_CALLS_OF_ADDRESS_MAX)?,
            take(Holder::Strangers, OPEN_CALLS_MAX)?,
        ])
    }

    fn take(
        &self,
        holder: Holder,
        limits: UserLimits,
        operations: usize,
    ) -> Result<InFlight, String> {
        let mut accounts = self.0.lock();
        let account = accounts.entry(holder).or_default();
        account.pay();
        account.limits = limits;
        if let Some(limit) = account.reached() {
            return Err(limit);
        }
        account.requests.0 += operations.max(1) as f64;
        account.requests_in_flight += 1;
        let meter = Meter {
            accounts: self.clone(),
            holder,
        };
        Ok(InFlight { meter, bytes: 0 })
    }
}

/// Builds an `OVERLOADED` error for a request that had no effect. `limit` includes its unit.
pub(crate) fn overloaded(what: &'static str, limit: String) -> GatewayError {
    GatewayError::Overloaded {
        what,
        limit: limit.into(),
        effect: Effect::None,
    }
}

impl Meter {
    /// Charges bytes to the account. Returns how long a stream must pause before it transfers more.
    pub(crate) fn charge(&self, bytes: usize) -> Option<Duration> {
        let mut accounts = self.accounts.0.lock();
        let account = accounts.get_mut(&self.holder)?;
        account.pay();
        account.bytes.0 += bytes as f64;
        account.bytes.wait(account.limits.bytes_per_second)
    }
}

impl InFlight {
    /// Charges request bytes. They count as in flight until the request ends.
    pub(crate) fn carries(&mut self, bytes: usize) {
        if let Some(account) = self.meter.accounts.0.lock().get_mut(&self.meter.holder) {
            account.bytes.0 += bytes as f64;
            account.bytes_in_flight += bytes as u64;
            self.bytes += bytes as u64;
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let holder = self.meter.holder;
        let mut accounts = self.meter.accounts.0.lock();
        let Some(account) = accounts.get_mut(&holder) else {
            return;
        };
        account.requests_in_flight -= 1;
        account.bytes_in_flight -= self.bytes;
        // Remove idle address accounts: they have no rate limits, and their number is unbounded.
        if account.requests_in_flight == 0 && matches!(holder, Holder::Address(_)) {
            accounts.remove(&holder);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::time::advance;

    use super::*;

    const ANN: Holder = Holder::User(Author(1));

    #[tokio::test(start_paused = true)]
    async fn a_rate_holds_and_no_more_than_a_second_is_saved_up() {
        let limits = UserLimits {
            requests_per_second: Some(100),
            ..UserLimits::default()
        };
        let accounts = Accounts::default();
        let passed = |holder| {
            (0..1000)
                .filter(|_| accounts.take(holder, limits, 1).is_ok())
                .count()
        };
        assert_eq!(passed(ANN), 100);
        assert_eq!(passed(Holder::User(Author(2))), 100);
        advance(Duration::from_millis(250)).await;
        assert_eq!(passed(ANN), 25);
        advance(Duration::from_secs(60)).await;
        assert_eq!(passed(ANN), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_answer_passes_and_is_paid_for_afterwards() {
        let limits = UserLimits {
            bytes_per_second: Some(1000),
            ..UserLimits::default()
        };
        let accounts = Accounts::default();
        let rest = accounts.take(ANN, limits, 1).unwrap().meter.charge(4999);
        assert_eq!(rest, Some(Duration::from_secs(4)));
        advance(Duration::from_secs(3)).await;
        assert_eq!(
            accounts.take(ANN, limits, 1).unwrap_err(),
            "1000 bytes per second"
        );
        advance(Duration::from_secs(1)).await;
        assert!(accounts.take(ANN, limits, 1).is_ok());
    }

    #[test]
    fn what_is_in_flight_is_given_back() {
        let limits = UserLimits {
            requests_in_flight: Some(2),
            bytes_in_flight: Some(10),
            ..UserLimits::default()
        };
        let accounts = Accounts::default();
        let take = || accounts.take(ANN, limits, 1);
        let (mut first, second) = (take().unwrap(), take().unwrap());
        assert_eq!(take().unwrap_err(), "2 requests in flight");
        drop(second);
        first.carries(10);
        assert_eq!(take().unwrap_err(), "10 bytes in flight");
        drop(first);
        assert!(take().is_ok());
    }

    #[test]
    fn one_address_locks_no_other_out_and_leaves_nothing_behind() {
        let accounts = Accounts::default();
        let from = |last| accounts.admit_stranger(IpAddr::from([127, 0, 0, last]));
        let held: Vec<_> = (0..2000).flat_map(|_| from(1)).collect();
        assert_eq!(held.len() as u64, OPEN_CALLS_OF_ADDRESS_MAX);
        assert!(from(2).is_ok());
        drop(held);
        assert_eq!(accounts.0.lock().len(), 1);
    }
}
