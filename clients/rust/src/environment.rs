//! The client's access to the wall clock, uptime and randomness. Nothing else in this crate reads a
//! wall clock or generates a random number. A deterministic simulation replaces the wall clock, the
//! randomness and the network with a [`Simulation`].

use std::cell::RefCell;
use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_types::{ClientId, Timestamp};

use crate::auth_channel::InProcess;

/// The environment of clients in a deterministic simulation.
#[doc(hidden)]
pub trait Simulation {
    /// Returns the services at an endpoint's address.
    fn connect(&self, address: &str) -> Arc<dyn InProcess>;
    /// The simulated wall clock.
    fn now(&self) -> Timestamp;
    /// 64 bits from a seeded RNG.
    fn random(&self) -> u64;
}

thread_local! {
    static SIMULATION: RefCell<Option<Arc<dyn Simulation>>> = const { RefCell::new(None) };
}

/// Makes all clients on this thread use `simulation`, including those that a node creates for its
/// links. `None` restores the real environment.
#[doc(hidden)]
pub fn simulate_in_thread(simulation: Option<Arc<dyn Simulation>>) {
    SIMULATION.set(simulation);
}

/// This thread's simulation, if it runs one.
pub(crate) fn simulation() -> Option<Arc<dyn Simulation>> {
    SIMULATION.try_with(|it| it.borrow().clone()).ok()?
}

/// The local wall clock. A time before 1970 reads as 0, which is merely an inaccurate timestamp.
pub(crate) fn wall_clock() -> Timestamp {
    match simulation() {
        Some(simulation) => simulation.now(),
        None => Timestamp::ZERO.saturating_add(since_epoch()),
    }
}

/// A random client ID, unique with high probability. Never 0, which means "none".
pub(crate) fn random_client_id() -> ClientId {
    ClientId(random_u64().max(1))
}

/// A uniformly random duration between half of `longest` and `longest`, so that clients that failed
/// together do not retry together.
pub(crate) fn jittered(longest: Duration) -> Duration {
    let half = longest / 2;
    let span_nanos = u64::try_from(half.as_nanos()).unwrap_or(u64::MAX).max(1);
    half + Duration::from_nanos(random_u64() % span_nanos)
}

/// 64 random bits. `RandomState` is seeded by the operating system and differs in each instance;
/// the counter distinguishes calls that share a seed.
pub(crate) fn random_u64() -> u64 {
    static COUNTER: AtomicU64 = AtomicU64::new(0);
    if let Some(simulation) = simulation() {
        return simulation.random();
    }
    let mut hasher = RandomState::new().build_hasher();
    hasher.write_u64(COUNTER.fetch_add(1, Ordering::Relaxed));
    hasher.write_u128(since_epoch().as_nanos());
    hasher.finish()
}

#[expect(
    clippy::disallowed_methods,
    reason = "the client's only access to the wall clock; it does not run on a node"
)]
fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_ids_differ_and_are_never_zero() {
        let sampled: std::collections::HashSet<_> = (0..1000).map(|_| random_client_id()).collect();
        assert_eq!(sampled.len(), 1000);
        assert!(!sampled.contains(&ClientId(0)));
    }

    #[test]
    fn jitter_is_between_half_and_full_delay() {
        let longest = Duration::from_millis(10);
        for _ in 0..1000 {
            let sampled = jittered(longest);
            assert!(sampled >= longest / 2, "{sampled:?}");
            assert!(sampled <= longest, "{sampled:?}");
        }
    }
}
