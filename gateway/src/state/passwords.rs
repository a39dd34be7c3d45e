//! Password hashing and verification with Argon2id, which is deliberately slow and memory-hard. Only a few
//! hashes run concurrently. Failed logins are rate-limited per address, so guessing does not lock out other
//! addresses.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use argon2::password_hash::{PasswordHash, PasswordHasher, PasswordVerifier, SaltString};
use argon2::{Algorithm, Argon2, Params, Version};
use parking_lot::Mutex;
use quorate_types::stable_hash;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::limits::overloaded;
use crate::request::errors::GatewayError;

/// Maximum number of concurrent hash computations. Each uses 19 MiB and one CPU.
const HASHES_MAX: usize = 2;
/// Maximum time that a login waits for a hashing slot.
const TURN_WAIT_MAX: Duration = Duration::from_secs(5);
/// Maximum length of a password.
const PASSWORD_MAX_BYTES: usize = 1024;
/// Maximum failed logins from one address within [`TRIES_KEPT`]: for one user, and for all users.
const TRIES_OF_USER_MAX: u32 = 10;
const TRIES_OF_ADDRESS_MAX: u32 = 100;
const TRIES_KEPT: Duration = Duration::from_secs(60);
/// Maximum number of failure counters. At the limit, expired counters are dropped, or all if none has
/// expired.
const TRIES_MAX_ENTRIES: usize = 10_000;
/// A dummy salt, so that refusing a user without a password takes as long as a real check.
const NO_SALT: [u8; 16] = [0; 16];

/// An address and the hash of a user name. The name is hashed because the caller controls its length.
type Guesser = (Option<IpAddr>, Option<u64>);

/// The hashing slots, and the counts of recent failed logins.
#[derive(Debug)]
pub(crate) struct Passwords {
    turns: Arc<Semaphore>,
    tries: Mutex<HashMap<Guesser, (Instant, u32)>>,
}

impl Default for Passwords {
    fn default() -> Passwords {
        Passwords {
            turns: Arc::new(Semaphore::new(HASHES_MAX)),
            tries: Mutex::default(),
        }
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
        self.in_turn(move || hashed(&password, &salt)).await?
    }

    /// Whether a password matches a hash. Always false if there is no hash.
    ///
    /// # Errors
    ///
    /// Too many recent logins failed, or no hashing slot became free in time.
    pub(crate) async fn is_right(
        &self,
        address: Option<IpAddr>,
        user: &str,
        password: String,
        hash: Option<String>,
    ) -> Result<bool, GatewayError> {
        let guessers = [
            (address, Some(stable_hash(user.as_bytes()))),
            (address, None),
        ];
        let limits = [TRIES_OF_USER_MAX, TRIES_OF_ADDRESS_MAX];
        for (guesser, limit) in guessers.iter().zip(limits) {
            if self.tries_of(guesser) >= limit {
                let limit = format!("{limit} per minute");
                return Err(overloaded(
                    "the number of failed logins from your address",
                    limit,
                ));
            }
        }
        let is_right = password.len() <= PASSWORD_MAX_BYTES
            && self
                .in_turn(move || is_of(&password, hash.as_deref()))
                .await?;
        if !is_right {
            guessers.into_iter().for_each(|guesser| self.count(guesser));
        }
        Ok(is_right)
    }

    async fn in_turn<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, GatewayError> {
        let turn =
            tokio::time::timeout(TURN_WAIT_MAX, Arc::clone(&self.turns).acquire_owned()).await;
        let Ok(turn) = turn else {
            let limit = HASHES_MAX.to_string();
            return Err(overloaded(
                "the number of concurrent password checks",
                limit,
            ));
        };
        // The task owns the permit, because it keeps running if the caller disconnects.
        let work = move || {
            let _turn = turn;
            work()
        };
        let done = tokio::task::spawn_blocking(work).await;
        done.map_err(|error| GatewayError::internal(error.to_string()))
    }

    fn tries_of(&self, guesser: &Guesser) -> u32 {
        let tries = self.tries.lock();
        let of_late = tries
            .get(guesser)
            .filter(|(since, _)| since.elapsed() < TRIES_KEPT);
        of_late.map_or(0, |(_, count)| *count)
    }

    fn count(&self, guesser: Guesser) {
        let mut tries = self.tries.lock();
        if tries.len() >= TRIES_MAX_ENTRIES {
            tries.retain(|_, (since, _)| since.elapsed() < TRIES_KEPT);
        }
        if tries.len() >= TRIES_MAX_ENTRIES {
            tries.clear();
        }
        let (since, count) = tries.entry(guesser).or_insert((Instant::now(), 0));
        if since.elapsed() >= TRIES_KEPT {
            (*since, *count) = (Instant::now(), 0);
        }
        *count += 1;
    }
}

fn hashed(password: &str, salt: &[u8; 16]) -> Result<String, GatewayError> {
    let failed = |error: argon2::password_hash::Error| GatewayError::internal(error.to_string());
    let salt = SaltString::encode_b64(salt).map_err(failed)?;
    let hash = argon2id().hash_password(password.as_bytes(), &salt);
    Ok(hash.map_err(failed)?.to_string())
}

fn is_of(password: &str, hash: Option<&str>) -> bool {
    let Some(hash) = hash.and_then(|hash| PasswordHash::new(hash).ok()) else {
        let _as_slow = hashed(password, &NO_SALT);
        return false;
    };
    argon2id()
        .verify_password(password.as_bytes(), &hash)
        .is_ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[tokio::test]
    async fn who_guesses_is_slowed_down_and_nobody_else() {
        let passwords = Passwords::default();
        let hash = passwords.hash("right".to_owned(), [7; 16]).await.unwrap();
        assert!(hash.starts_with("$argon2id$"), "{hash}");
        let here = Some(IpAddr::from([10, 0, 0, 1]));
        let there = Some(IpAddr::from([10, 0, 0, 2]));
        let asks = async |address, user, password: &str, hash: &str| {
            let hash = Some(hash.to_owned());
            passwords
                .is_right(address, user, password.to_owned(), hash)
                .await
        };
        assert!(asks(here, "bob", "right", &hash).await.unwrap());
        // Use up the failed logins allowed for one user from this address.
        for _ in 0..TRIES_OF_USER_MAX {
            assert!(!asks(here, "bob", "wrong", &hash).await.unwrap());
        }
        assert!(asks(here, "bob", "right", &hash).await.is_err());
        assert!(asks(there, "bob", "right", &hash).await.unwrap());
        assert!(asks(here, "ann", "right", &hash).await.unwrap());
        assert!(
            !passwords
                .is_right(there, "eve", "right".to_owned(), None)
                .await
                .unwrap()
        );
        assert!(passwords.hash(String::new(), [7; 16]).await.is_err());
    }

    #[tokio::test]
    async fn a_caller_who_hangs_up_frees_no_turn() {
        let passwords = Passwords::default();
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let working = passwords.in_turn(move || ended.recv());
        assert!(futures::FutureExt::now_or_never(working).is_none());
        assert_eq!(passwords.turns.available_permits(), HASHES_MAX - 1);
        drop(end);
    }
}
