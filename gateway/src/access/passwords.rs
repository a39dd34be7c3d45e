//! Password hashing and verification with Argon2id, which is deliberately slow and memory-hard. Only a few
//! hashes run concurrently. Failed logins are rate-limited per address, so guessing does not lock out other
//! addresses.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use argon2::password_hash::{PasswordHash, PasswordHasher, PasswordVerifier, SaltString};
use argon2::{Algorithm, Argon2, Params, Version};
use quorate_types::stable_hash;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::request::errors::GatewayError;
use crate::state::limits::overloaded;

/// Maximum number of concurrent hash computations. Each uses 19 MiB and one CPU.
const HASHES_MAX: usize = 2;
/// Maximum time that a login waits for a hashing slot.
const SLOT_WAIT_MAX: Duration = Duration::from_secs(5);
/// Maximum length of a password.
const PASSWORD_MAX_BYTES: usize = 1024;
/// Maximum failed logins from one address within [`FAILURE_WINDOW`]: for one user, and for all users.
const FAILURES_PER_USER_MAX: u32 = 10;
const FAILURES_PER_ADDRESS_MAX: u32 = 100;
const FAILURE_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of failure counters. At the limit, logins that need a new counter are refused until one
/// expires. Each failure takes a hash, so a node cannot normally reach the limit within [`FAILURE_WINDOW`].
const FAILURE_COUNTERS_MAX: usize = 50_000;
/// A dummy salt, so that refusing a user without a password takes as long as a real check.
const DUMMY_SALT: [u8; 16] = [0; 16];

/// An address and the hash of a user name. The name is hashed because the caller controls its length.
type FailureKey = (Option<IpAddr>, Option<u64>);

/// The hashing slots, and the counts of recent failed logins.
#[derive(Debug)]
pub(crate) struct Passwords {
    slots: Arc<Semaphore>,
    failures: Arc<Mutex<Failures>>,
}

/// For each key, the start of its window and the logins that have failed since, or are being checked.
#[derive(Debug, Default)]
struct Failures(HashMap<FailureKey, (Instant, u32)>);

impl Failures {
    /// Refuses a login whose counters, for the user and for the address, have reached a limit.
    fn check(&self, keys: &[FailureKey; 2]) -> Result<(), GatewayError> {
        for (key, limit) in keys.iter().zip([FAILURES_PER_USER_MAX, FAILURES_PER_ADDRESS_MAX]) {
            let counter = self.0.get(key);
            if counter
                .is_some_and(|(since, count)| since.elapsed() < FAILURE_WINDOW && *count >= limit)
            {
                let limit = format!("{limit} per minute");
                return Err(overloaded("the number of failed logins from your address", limit));
            }
        }
        Ok(())
    }

    /// Counts a login as failed before its password is checked, so that concurrent logins cannot exceed a limit.
    fn charge(&mut self, keys: &[FailureKey; 2]) -> Result<(), GatewayError> {
        self.check(keys)?;
        if !self.has_capacity_for(keys) {
            self.0.retain(|_, (since, _)| since.elapsed() < FAILURE_WINDOW);
        }
        if !self.has_capacity_for(keys) {
            let limit = FAILURE_COUNTERS_MAX.to_string();
            return Err(overloaded("the number of clients with failed logins", limit));
        }
        for key in keys {
            let (since, count) = self.0.entry(*key).or_insert((Instant::now(), 0));
            if since.elapsed() >= FAILURE_WINDOW {
                (*since, *count) = (Instant::now(), 0);
            }
            *count += 1;
        }
        Ok(())
    }

    fn has_capacity_for(&self, keys: &[FailureKey; 2]) -> bool {
        let new = keys.iter().filter(|key| !self.0.contains_key(*key));
        self.0.len() + new.count() <= FAILURE_COUNTERS_MAX
    }

    /// Undoes the charge for a login that succeeded.
    fn refund(&mut self, keys: &[FailureKey; 2]) {
        for key in keys {
            match self.0.get_mut(key) {
                Some((_, count)) if *count > 1 => *count -= 1,
                Some(_) | None => {
                    self.0.remove(key);
                }
            }
        }
    }
}

impl Default for Passwords {
    fn default() -> Passwords {
        Passwords { slots: Arc::new(Semaphore::new(HASHES_MAX)), failures: Arc::default() }
    }
}

fn argon2id() -> Argon2<'static> {
    Argon2::new(Algorithm::Argon2id, Version::V0x13, Params::DEFAULT)
}

impl Passwords {
    /// Hashes a new password and returns a PHC string.
    ///
    /// # Errors
    ///
    /// The password is empty or too long, or no hashing slot became free in time.
    pub(crate) async fn hash(
        &self,
        password: String,
        salt: [u8; 16],
    ) -> Result<String, GatewayError> {
        if password.is_empty() || password.len() > PASSWORD_MAX_BYTES {
            let problem = format!("must be 1 to {PASSWORD_MAX_BYTES} bytes long");
            return Err(GatewayError::field("password", problem));
        }
        self.run_in_slot(move || hash_password(&password, &salt)).await?
    }

    /// Whether a password matches a hash. Always false if there is no hash.
    ///
    /// # Errors
    ///
    /// Too many recent logins failed, or no hashing slot became free in time.
    pub(crate) async fn verify(
        &self,
        address: Option<IpAddr>,
        user: &str,
        password: String,
        hash: Option<String>,
    ) -> Result<bool, GatewayError> {
        let keys = [(address, Some(stable_hash(user.as_bytes()))), (address, None)];
        self.failures.lock().check(&keys)?;
        // No password is this long, so the attempt is not a guess. It must not use up counters for free.
        if password.len() > PASSWORD_MAX_BYTES {
            return Ok(false);
        }
        // Charging only in the slot lets any number of valid logins wait. The charge stands if the caller
        // disconnects.
        let failures = Arc::clone(&self.failures);
        self.run_in_slot(move || -> Result<bool, GatewayError> {
            failures.lock().charge(&keys)?;
            let is_valid = matches_hash(&password, hash.as_deref());
            if is_valid {
                failures.lock().refund(&keys);
            }
            Ok(is_valid)
        })
        .await?
    }

    async fn run_in_slot<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, GatewayError> {
        let permit =
            tokio::time::timeout(SLOT_WAIT_MAX, Arc::clone(&self.slots).acquire_owned()).await;
        let Ok(permit) = permit else {
            let limit = HASHES_MAX.to_string();
            return Err(overloaded("the number of concurrent password checks", limit));
        };
        // The task owns the permit, because it keeps running if the caller disconnects.
        let work = move || {
            let _permit = permit;
            work()
        };
        let result = tokio::task::spawn_blocking(work).await;
        result.map_err(|error| GatewayError::internal(error.to_string()))
    }
}

fn hash_password(password: &str, salt: &[u8; 16]) -> Result<String, GatewayError> {
    let failed = |error: argon2::password_hash::Error| GatewayError::internal(error.to_string());
    let salt = SaltString::encode_b64(salt).map_err(failed)?;
    let hash = argon2id().hash_password(password.as_bytes(), &salt);
    Ok(hash.map_err(failed)?.to_string())
}

fn matches_hash(password: &str, hash: Option<&str>) -> bool {
    let Some(hash) = hash.and_then(|hash| PasswordHash::new(hash).ok()) else {
        let _dummy_hash = hash_password(password, &DUMMY_SALT);
        return false;
    };
    argon2id().verify_password(password.as_bytes(), &hash).is_ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[tokio::test]
    async fn failed_logins_are_limited_per_user_and_address() {
        let passwords = Passwords::default();
        let hash = passwords.hash("right".to_owned(), [7; 16]).await.unwrap();
        assert!(hash.starts_with("$argon2id$"), "{hash}");
        let here = Some(IpAddr::from([10, 0, 0, 1]));
        let there = Some(IpAddr::from([10, 0, 0, 2]));
        let verify_login = async |address, user, password: &str, hash: &str| {
            let hash = Some(hash.to_owned());
            passwords.verify(address, user, password.to_owned(), hash).await
        };
        assert!(verify_login(here, "bob", "right", &hash).await.unwrap());
        // Use up the failed logins allowed for one user from this address.
        for _ in 0..FAILURES_PER_USER_MAX {
            assert!(!verify_login(here, "bob", "wrong", &hash).await.unwrap());
        }
        assert!(verify_login(here, "bob", "right", &hash).await.is_err());
        assert!(verify_login(there, "bob", "right", &hash).await.unwrap());
        assert!(verify_login(here, "ann", "right", &hash).await.unwrap());
        assert!(!passwords.verify(there, "eve", "right".to_owned(), None).await.unwrap());
        assert!(passwords.hash(String::new(), [7; 16]).await.is_err());
    }

    #[tokio::test]
    async fn cancelled_call_keeps_its_hashing_slot() {
        let passwords = Passwords::default();
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let working = passwords.run_in_slot(move || ended.recv());
        assert!(futures::FutureExt::now_or_never(working).is_none());
        assert_eq!(passwords.slots.available_permits(), HASHES_MAX - 1);
        drop(end);
    }

    /// Hashes the password `right` with the cheapest parameters.
    fn cheap_hash() -> String {
        let params = Params::new(Params::MIN_M_COST, 1, 1, None).unwrap();
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        let salt = SaltString::encode_b64(&[7; 16]).unwrap();
        argon2.hash_password(b"right", &salt).unwrap().to_string()
    }

    #[tokio::test]
    async fn concurrent_logins_are_limited_only_if_they_fail() {
        let (passwords, hash) = (Passwords::default(), cheap_hash());
        for (password, expected) in [("right", 40), ("wrong", FAILURES_PER_USER_MAX as usize)] {
            let logins = (0..40)
                .map(|_| passwords.verify(None, "bob", password.to_owned(), Some(hash.clone())));
            let results = futures::future::join_all(logins).await;
            assert_eq!(results.iter().flatten().count(), expected, "{password}");
        }
    }

    #[test]
    fn full_table_keeps_lockouts_until_they_expire() {
        let keys = |client: u32| {
            let address = Some(IpAddr::from(client.to_be_bytes()));
            [(address, Some(0)), (address, None)]
        };
        let mut failures = Failures::default();
        for _ in 0..FAILURES_PER_USER_MAX {
            failures.charge(&keys(0)).unwrap();
        }
        let clients = (FAILURE_COUNTERS_MAX / 2) as u32;
        for client in 1..clients {
            failures.charge(&keys(client)).unwrap();
        }
        failures.charge(&keys(clients)).unwrap_err();
        failures.charge(&keys(1)).unwrap();
        failures.charge(&keys(0)).unwrap_err();
        for (since, _) in failures.0.values_mut() {
            *since -= FAILURE_WINDOW;
        }
        failures.charge(&keys(clients)).unwrap();
        failures.charge(&keys(0)).unwrap();
    }
}
