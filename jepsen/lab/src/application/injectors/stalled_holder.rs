//! Delays a write of a lock's holder until another client has taken the lock and written.
//!
//! A write is delayed only while another request tries or waits for the lock, and for less than the clients' default
//! timeout. The lab then removes the lease or the key, as its expiry would: after a short TTL, or ahead of a long one.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use quorate_proto::etcd::etcdserverpb::LeaseRevokeRequest;
use quorate_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use quorate_types::LeaseId;
use tokio::time::{Instant, timeout};

use super::{Injector, Route};
use crate::application::call::{Call, Reply, Source, WriteId};
use crate::application::coverage::Aim;
use crate::application::history::Key;
use crate::application::locks::{Claim, ClaimState, Locks, POLL_INTERVAL_MAX, SHORT_TTL};
use crate::application::testbed::{ETCD_KEYSPACE, Testbed};

/// How long a write waits for a contender to appear. It is the longest delay of `slow-writes`.
const CONTENDER_TIMEOUT: Duration = Duration::from_millis(500);
/// When a lock with a long TTL is lost. A contender that has tried only once has given up by then.
const EARLY_EXPIRY: Duration = POLL_INTERVAL_MAX.saturating_add(CONTENDER_TIMEOUT);
/// Maximum delay of a write.
const STALL_MAX: Duration = Duration::from_millis(4200);
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct StalledHolder {
    testbed: Arc<Testbed>,
    locks: Arc<Mutex<Locks>>,
    stalls: Mutex<Vec<Arc<Stall>>>,
}

/// A write that is delayed, with all its attempts.
struct Stall {
    claim: Claim,
    key: Key,
    source: Source,
    write_id: Option<WriteId>,
    since: Instant,
    progress: Mutex<Progress>,
}

#[derive(Clone, Copy, Default)]
struct Progress {
    is_lock_lost: bool,
    has_successor: bool,
    /// Whether the next holder has written the same key, or one like it.
    is_overtaken: bool,
    is_over: bool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("lock is not poisoned")
}

impl StalledHolder {
    pub(super) fn new(testbed: Arc<Testbed>, locks: Arc<Mutex<Locks>>) -> Self {
        Self { testbed, locks, stalls: Mutex::default() }
    }

    /// The stall that a call begins or, as a retry, joins.
    fn stall_of(&self, call: &Call, aim: &Aim) -> Option<Arc<Stall>> {
        let mut stalls = lock(&self.stalls);
        stalls.retain(|stall| !lock(&stall.progress).is_over);
        if let Some(stall) =
            stalls.iter().find(|it| it.write_id.is_some() && it.write_id == call.write_id)
        {
            return Some(stall.clone());
        }
        let claim = lock(&self.locks).held_by(call).filter(|_| aim.is_target)?;
        // The next holder must be able to write.
        if stalls.iter().any(|it| it.claim.lock == claim.lock && it.claim.id != claim.id) {
            return None;
        }
        stalls.push(Arc::new(Stall {
            claim,
            key: Key::new(call.keyspace(), call.key()),
            source: call.source,
            write_id: call.write_id,
            since: Instant::now(),
            progress: Mutex::default(),
        }));
        stalls.last().cloned()
    }

    /// Updates a stall's progress. Returns whether the caller must end the claim.
    fn advance(&self, stall: &Stall) -> bool {
        let (mut locks, mut progress) = (lock(&self.locks), lock(&stall.progress));
        let (claim, now, waited) =
            (&stall.claim, self.testbed.started.elapsed(), stall.since.elapsed());
        progress.is_over |= waited >= STALL_MAX || progress.is_overtaken;
        if progress.is_lock_lost {
            let has_successor = locks.successor_of(claim, now).is_some();
            progress.is_over |= progress.has_successor && !has_successor;
            progress.has_successor |= has_successor;
            return false;
        }
        let expiry = if claim.ttl <= SHORT_TTL { claim.ttl } else { EARLY_EXPIRY };
        match locks.state_of(claim, now) {
            ClaimState::Released => progress.is_over = true,
            ClaimState::Expired => progress.is_lock_lost = true,
            ClaimState::Held { is_contended: false } => {
                progress.is_over |= waited >= CONTENDER_TIMEOUT
            }
            ClaimState::Held { .. } if waited >= expiry && !progress.is_over => {
                locks.expire(claim);
                progress.is_lock_lost = true;
                return true;
            }
            ClaimState::Held { .. } => {}
        }
        false
    }

    /// Removes what the expiry of a claim would. If that fails, no client takes the lock, and the stall times out.
    async fn end(&self, claim: &Claim) -> Option<()> {
        let keyspace = &claim.lock.keyspace;
        if keyspace == ETCD_KEYSPACE {
            let channel = self.testbed.etcd_channel(self.testbed.leader);
            let request = LeaseRevokeRequest { id: claim.lease.cast_signed() };
            return LeaseClient::new(channel).lease_revoke(request).await.ok().map(drop);
        }
        let client = self.testbed.client(keyspace).ok()?;
        match claim.lease {
            0 => client.delete(claim.key.clone()).await.ok().map(drop),
            lease => client.revoke_lease(LeaseId(lease)).await.ok().map(drop),
        }
    }
}

#[async_trait]
impl Injector for StalledHolder {
    async fn route(&self, call: &Call, aim: &Aim) -> Route {
        let Some(stall) = self.stall_of(call, aim) else { return Route::to(self.testbed.leader) };
        while !lock(&stall.progress).is_over
            && self.testbed.hold_until(Instant::now() + CHECK_INTERVAL).await
        {
            if self.advance(&stall) {
                let _ = timeout(
                    STALL_MAX.saturating_sub(stall.since.elapsed()),
                    self.end(&stall.claim),
                )
                .await;
            }
        }
        let progress = *lock(&stall.progress);
        let fault = if progress.is_lock_lost {
            "delayed until the lock was lost"
        } else {
            "delayed under a lock"
        };
        let lost_lock = progress.is_overtaken.then(|| stall.claim.lock.clone());
        Route { lost_lock, ..Route::affected(self.testbed.leader, fault) }
    }

    async fn observe(&self, call: &Call, reply: &Reply) {
        if !call.writes_keys() || !reply.has_succeeded() || call.lock_attempt().is_some() {
            return;
        }
        let (keys, now) = (call.keys(), self.testbed.started.elapsed());
        for stall in lock(&self.stalls).iter() {
            let successor = lock(&self.locks).successor_of(&stall.claim, now).map(|it| it.source);
            // A client that has only started under the lock may be unrelated, so it needs the stronger evidence.
            let are_holders = stall.source == stall.claim.source && successor == Some(call.source);
            let is_alike = |key: &Key| {
                *key == stall.key
                    || are_holders
                        && key.prefix() == stall.key.prefix()
                        && !stall.claim.lock.is_prefix_of(key)
            };
            let mut progress = lock(&stall.progress);
            progress.is_overtaken |= progress.is_lock_lost
                && !progress.is_over
                && successor.is_some()
                && keys.iter().any(is_alike);
        }
    }
}
