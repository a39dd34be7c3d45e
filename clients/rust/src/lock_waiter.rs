//! Waits for a lock. A waiter holds nothing, so it outlasts outages and the end of its own lease.
//!
//! `locks` has the lock once it is held.

use std::time::Duration;

use bytes::Bytes;
use quorate_types::{Effect, LeaseId, Reason, RequestId, Revision};
use tokio::time::Instant;
use tonic::Code;

use crate::client::Client;
use crate::environment;
use crate::error::ClientError;
use crate::leases::{Granted, LeaseKeeper};
use crate::limits::BACKOFF_MAX;
use crate::operation::Expect;
use crate::options::WriteOptions;
use crate::response::CasOutcome;
use crate::watch::{Watch, WatchOptions};

/// Polling interval of a waiter that has no watch to notify it when the lock is released.
const POLL_INTERVAL_WITHOUT_WATCH: Duration = Duration::from_millis(200);
/// Polling interval of a waiter with a watch, in case the watch's node is partitioned.
pub(crate) const POLL_INTERVAL_WITH_WATCH: Duration = Duration::from_secs(2);
/// Timeout for starting the watch on a lock.
const WATCH_START_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum pause after an error.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Longer waits are shortened to this, so that the deadline cannot overflow.
const WAIT_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);
/// Maximum number of keep-alives that confirm a lease. The first may have waited for an election.
const CONFIRMATIONS_MAX: usize = 2;

/// A lock whose lease was valid after its key was created.
pub(crate) struct Acquired {
    pub(crate) token: Revision,
    pub(crate) lease: Granted,
    pub(crate) keeper: LeaseKeeper,
}

/// One client's wait for a lock.
pub(crate) struct LockWaiter<'a> {
    client: &'a Client,
    name: Bytes,
    value: Bytes,
    ttl: Duration,
    claim: Option<Claim>,
    /// An earlier lease. It may own the key, so it is revoked before the next is granted.
    abandoned: Option<LeaseId>,
}

/// A lease, and what is known about the key's creation under it.
struct Claim {
    lease: Granted,
    keeper: LeaseKeeper,
    /// A compare-and-set with an unknown outcome. Resending it with this ID returns its result.
    unresolved: Option<RequestId>,
    has_key: bool,
}

impl<'a> LockWaiter<'a> {
    pub(crate) fn new(client: &'a Client, name: Bytes, value: Bytes, ttl: Duration) -> Self {
        Self { client, name, value, ttl, claim: None, abandoned: None }
    }

    /// Tries at least once, and until `wait` has passed. Returns `None` if another client holds the lock.
    pub(crate) async fn acquire(mut self, wait: Duration) -> Result<Option<Acquired>, ClientError> {
        let deadline = Instant::now() + wait.min(WAIT_MAX);
        let mut release = ReleaseWaiter::default();
        let mut pause = BACKOFF_MAX;
        let result = loop {
            match self.attempt().await {
                Ok(None) if Instant::now() < deadline => {
                    pause = BACKOFF_MAX;
                    release.wait(self.client, &self.name, deadline).await;
                }
                Err(error)
                    if Instant::now() < deadline
                        && (error.is_retryable() || needs_new_lease(&error)) =>
                {
                    let retry_at = Instant::now() + environment::jittered(pause);
                    tokio::time::sleep_until(retry_at.min(deadline)).await;
                    pause = RETRY_PAUSE_MAX.min(pause * 2);
                }
                result => break result,
            }
        };
        if let Some(lease) = self.claim.map(|claim| claim.lease.id).or(self.abandoned) {
            // If revocation fails, the lease expires anyway.
            let _ = self.client.revoke_lease(lease).await;
        }
        result
    }

    async fn attempt(&mut self) -> Result<Option<Acquired>, ClientError> {
        let mut claim = self.take_claim().await?;
        match self.create_key(&mut claim).await {
            Ok(Some(token)) => {
                Ok(Some(Acquired { token, lease: claim.lease, keeper: claim.keeper }))
            }
            // If the key was created but the lease is unconfirmed, revoking it frees the lock.
            Err(error) if needs_new_lease(&error) || claim.has_key => {
                self.abandoned = Some(claim.lease.id);
                Err(error)
            }
            result => {
                self.claim = Some(claim);
                result.map(|_| None)
            }
        }
    }

    /// Takes the current claim, or makes a new one if its lease is lost.
    async fn take_claim(&mut self) -> Result<Claim, ClientError> {
        match self.claim.take() {
            Some(claim) if !claim.keeper.is_lost() => return Ok(claim),
            Some(claim) => self.abandoned = Some(claim.lease.id),
            None => {}
        }
        if let Some(lease) = self.abandoned {
            match self.client.revoke_lease(lease).await {
                Err(error) if error.is_retryable() => return Err(error),
                Ok(_) | Err(_) => self.abandoned = None,
            }
        }
        let lease = self.client.grant_lease(self.ttl, None).await?;
        let keeper = self.client.keep_lease(&lease);
        Ok(Claim { lease, keeper, unresolved: None, has_key: false })
    }

    /// Returns the fencing token, or `None` if the key exists.
    async fn create_key(&self, claim: &mut Claim) -> Result<Option<Revision>, ClientError> {
        let options = WriteOptions {
            lease: Some(claim.lease.id),
            request_id: claim.unresolved,
            ..WriteOptions::default()
        };
        let (name, value) = (self.name.clone(), self.value.clone());
        let outcome = self.client.compare_and_set(name, Expect::Absent, value, options).await;
        claim.unresolved = match &outcome {
            Err(error) if error.effect() != Effect::None => error.request(),
            Err(_) => claim.unresolved,
            Ok(_) => None,
        };
        let CasOutcome::Done(written) = outcome? else {
            return Ok(None);
        };
        claim.has_key = true;
        // The lease may have ended since the key was created, without the keeper having noticed.
        if written.receipt.replayed || claim.keeper.is_lost() || !is_fresh(&claim.lease) {
            self.confirm(&mut claim.lease).await?;
            claim.keeper = self.client.keep_lease(&claim.lease);
        }
        Ok(Some(written.revision))
    }

    /// Renews the lease, so that the holder starts with most of its TTL.
    async fn confirm(&self, lease: &mut Granted) -> Result<(), ClientError> {
        for _ in 0..CONFIRMATIONS_MAX {
            let sent = Instant::now();
            let [Some(ttl)] = self.client.renew_leases(&[lease.id], None).await?[..] else {
                return Err(lease_ended());
            };
            lease.lives_until = sent + ttl;
            if is_fresh(lease) {
                break;
            }
        }
        if Instant::now() < lease.lives_until { Ok(()) } else { Err(lease_ended()) }
    }
}

/// Whether more than half of the lease's TTL is known to remain.
fn is_fresh(lease: &Granted) -> bool {
    Instant::now() + lease.ttl / 2 < lease.lives_until
}

/// Whether the lease has ended, or it can no longer be learned whether it owns the key.
fn needs_new_lease(error: &ClientError) -> bool {
    matches!(
        error.reason(),
        Some(Reason::LeaseNotFound | Reason::BelowWindow | Reason::RequestIdReused)
    )
}

fn lease_ended() -> ClientError {
    let message = "failed to acquire the lock: its lease has ended";
    ClientError::refused(Code::NotFound, Reason::LeaseNotFound, message)
}

/// Notifies a waiter that a lock may be free.
#[derive(Debug, Default)]
struct ReleaseWaiter {
    /// Watches for deletes of the lock's key.
    watch: Option<Watch>,
}

impl ReleaseWaiter {
    /// Waits until it is worth trying to acquire the lock again.
    async fn wait(&mut self, client: &Client, name: &Bytes, deadline: Instant) {
        let now = Instant::now();
        if let Some(watch) = &mut self.watch {
            let retry_at = now + environment::jittered(POLL_INTERVAL_WITH_WATCH);
            let event = tokio::time::timeout_at(retry_at.min(deadline), watch.next()).await;
            if let Ok(Err(_)) = event {
                self.watch = None;
            }
            return;
        }
        let options = WatchOptions { no_puts: true, ..WatchOptions::key(name.clone()) };
        let started =
            tokio::time::timeout_at(deadline.min(now + WATCH_START_TIMEOUT), client.watch(options))
                .await;
        match started {
            // The lock may have been released before the watch started, so retry immediately.
            Ok(Ok(watch)) => self.watch = Some(watch),
            Ok(Err(_)) | Err(_) => {
                let retry_at = now + environment::jittered(POLL_INTERVAL_WITHOUT_WATCH);
                tokio::time::sleep_until(retry_at.min(deadline)).await;
            }
        }
    }
}
