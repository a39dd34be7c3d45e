//! Infers from the requests who holds each lock, and who waits for it. Pure code.
//!
//! A claim is a key with a lease or a TTL that was created on the condition of its absence. A simple lock has one such
//! key. A lock or election of etcd is a queue of them under one prefix, in which the oldest holds the lock.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::pipeline_request::Request;
use quorate_proto::v1::pipeline_response::Response;

use super::call::{Call, Reply, Role, Source, WriteId};
use super::history::{EVENTS_MAX, Key};

/// A key with a TTL of at most this is a lock even if no client releases it.
pub(super) const SHORT_TTL: Duration = Duration::from_secs(3);
/// A client that has not tried a lock for this long, and does not watch it, has given up.
pub(super) const POLL_INTERVAL_MAX: Duration = Duration::from_millis(1200);
/// Maximum number of locks, of claims of one lock, and of its contenders, that a request is compared with.
const RECENT_MAX: usize = 64;
/// Maximum number of locks in a run. Further ones are not tested.
const LOCKS_MAX: usize = 10_000;

/// One client's attempt to hold a lock.
#[derive(Clone, Debug)]
pub(super) struct Claim {
    /// Unique in a run.
    pub(super) id: u64,
    pub(super) lock: Key,
    pub(super) key: Bytes,
    /// 0: none.
    pub(super) lease: u64,
    pub(super) ttl: Duration,
    pub(super) source: Source,
    write_id: Option<WriteId>,
    /// The position in the queue; `None` while a node has yet to grant the lock.
    revision: Option<u64>,
    /// The number of sources that had sent a request before.
    earlier_sources: usize,
    /// Zero once it cannot be renewed.
    expires_at: Duration,
}

/// What has become of a claim that held its lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClaimState {
    Held { is_contended: bool },
    Released,
    Expired,
}

#[derive(Default)]
struct Lock {
    claims: Vec<Claim>,
    attempts: usize,
    /// False for a prefix until a client looks for its turn there: keys that register instances look the same.
    is_exclusive: bool,
    was_released: bool,
    has_short_ttl: bool,
    /// The sources that have failed to take it, and when each last looked.
    contenders: HashMap<Source, Duration>,
    watches: Vec<Weak<()>>,
}

/// The locks of one run. Times count from its start.
#[derive(Default)]
pub(super) struct Locks {
    locks: HashMap<Key, Lock>,
    /// The locks with the latest claims.
    recent: VecDeque<Key>,
    lease_ttls: HashMap<u64, Duration>,
    /// The order in which sources have appeared.
    sources: HashMap<Source, usize>,
    /// The sources that have written other keys than locks.
    writers: HashSet<Source>,
    claims: u64,
    now: Duration,
}

impl Lock {
    fn holder(&self, now: Duration) -> Option<&Claim> {
        let granted = self.claims.iter().filter(|it| it.expires_at > now && it.revision.is_some());
        granted.min_by_key(|claim| claim.revision)
    }

    fn has_waiter(&self, now: Duration) -> bool {
        let is_watched = self.watches.iter().any(|watch| watch.strong_count() > 0);
        let has_queue = self.claims.iter().filter(|it| it.expires_at > now).count() > 1;
        self.is_exclusive && (is_watched || has_queue)
    }

    fn is_contended(&self, now: Duration) -> bool {
        self.has_waiter(now) || self.contenders.values().any(|at| now < *at + POLL_INTERVAL_MAX)
    }
}

/// The lock that a key belongs to: the key itself or, if it ends with a lease as in etcd's queues, its prefix.
fn lock_of(keyspace: &str, key: &[u8], lease: u64) -> Key {
    let prefix = key.strip_suffix(format!("{lease:x}").as_bytes()).filter(|it| it.ends_with(b"/"));
    Key::new(keyspace, prefix.filter(|_| lease != 0).unwrap_or(key))
}

impl Locks {
    /// Notes a call that arrives.
    pub(super) fn begin(&mut self, call: &Call, now: Duration) {
        self.now = now;
        if self.sources.len() < EVENTS_MAX {
            let next = self.sources.len();
            self.sources.entry(call.source).or_insert(next);
        }
        if call.role == Role::Acquisition {
            self.claim(call, None);
        }
        let Some(lock) = self.locks.get_mut(&Key::new(call.keyspace(), call.key())) else { return };
        lock.is_exclusive |= call.role == Role::QueueCheck;
        let is_holder = lock.holder(now).is_some_and(|it| it.source == call.source);
        if matches!(call.request, Request::Get(_)) && !is_holder {
            lock.contenders.entry(call.source).and_modify(|looked_at| *looked_at = now);
        }
    }

    /// Notes a watch. If its client has failed to take the key, it waits for as long as the returned token exists.
    pub(super) fn watch(&mut self, call: &Call) -> Option<Arc<()>> {
        let lock = self.locks.get_mut(&Key::new(call.keyspace(), call.key()))?;
        let token = lock.contenders.contains_key(&call.source).then(|| Arc::new(()))?;
        lock.watches.retain(|watch| watch.strong_count() > 0);
        lock.watches.push(Arc::downgrade(&token));
        Some(token)
    }

    /// Notes the result of a call.
    pub(super) fn end(&mut self, call: &Call, reply: &Reply, now: Duration) {
        self.now = now;
        if call.role == Role::Acquisition {
            let lease = call.lock_attempt().map(|it| it.lease);
            self.for_recent(|lock| {
                lock.claims.retain(|it| it.revision.is_some() || Some(it.lease) != lease)
            });
        }
        let Reply::Served(response, _) = reply else { return };
        match (&call.request, &**response) {
            (_, Response::LeaseGrant(lease)) if self.lease_ttls.len() < EVENTS_MAX => {
                self.lease_ttls.insert(lease.id, Duration::from_millis(lease.ttl_ms));
            }
            (Request::LeaseKeepAlive(renewal), _) => {
                self.renew(|it| renewal.ids.contains(&it.lease))
            }
            (Request::LeaseRevoke(revoke), _) => self.release(|it| it.lease == revoke.id),
            _ if call.lock_attempt().is_some() && reply.has_succeeded() => {
                self.claim(call, Some(response.receipt().map_or(0, |it| it.revision)));
            }
            _ if call.lock_attempt().is_some() => self.contend(call),
            _ if call.writes_keys() && reply.has_succeeded() => {
                let is_named =
                    |it: &Claim| it.key == call.key() && it.lock.keyspace == call.keyspace();
                if call.deletes_key() {
                    self.release(is_named);
                } else {
                    self.renew(is_named);
                }
                if !self.is_lock_key(call) && self.writers.len() < EVENTS_MAX {
                    self.writers.insert(call.source);
                }
            }
            _ => {}
        }
    }

    fn claim(&mut self, call: &Call, revision: Option<u64>) {
        let Some(attempt) = call.lock_attempt() else { return };
        let name = lock_of(call.keyspace(), attempt.key, attempt.lease);
        if self.locks.len() >= LOCKS_MAX && !self.locks.contains_key(&name) {
            return;
        }
        let ttl = self.lease_ttls.get(&attempt.lease).copied().unwrap_or(attempt.ttl);
        let (lock, now) = (self.locks.entry(name.clone()).or_default(), self.now);
        if call.write_id.is_some() && lock.claims.iter().any(|it| it.write_id == call.write_id) {
            return;
        }
        let is_simple = name.name == attempt.key;
        if is_simple || call.role == Role::Acquisition && revision.is_some() {
            // Those that held the lock must have expired.
            let earlier = lock.claims.iter_mut().filter(|it| it.revision.is_some());
            earlier.for_each(|claim| claim.expires_at = Duration::ZERO);
            lock.contenders.remove(&call.source);
        }
        lock.attempts += usize::from(call.role != Role::Acquisition || revision.is_none());
        lock.is_exclusive |= is_simple || call.role != Role::Plain;
        lock.has_short_ttl |= !ttl.is_zero() && ttl <= SHORT_TTL;
        lock.claims.drain(..lock.claims.len().saturating_sub(RECENT_MAX));
        self.claims += 1;
        lock.claims.push(Claim {
            id: self.claims,
            lock: name.clone(),
            key: Bytes::copy_from_slice(attempt.key),
            lease: attempt.lease,
            ttl,
            source: call.source,
            write_id: call.write_id,
            revision,
            earlier_sources: self.sources.len(),
            expires_at: now.saturating_add(ttl),
        });
        self.recent.retain(|it| *it != name);
        self.recent.truncate(RECENT_MAX - 1);
        self.recent.push_front(name);
    }

    fn contend(&mut self, call: &Call) {
        let Some(attempt) = call.lock_attempt() else { return };
        let name = Key::new(call.keyspace(), attempt.key);
        // The failure can overtake the holder's success.
        if self.locks.len() < LOCKS_MAX || self.locks.contains_key(&name) {
            let lock = self.locks.entry(name).or_default();
            lock.attempts += 1;
            if lock.contenders.len() >= RECENT_MAX {
                lock.contenders.clear();
            }
            lock.contenders.insert(call.source, self.now);
        }
    }

    fn for_recent(&mut self, mut change: impl FnMut(&mut Lock)) {
        for name in &self.recent {
            self.locks.get_mut(name).into_iter().for_each(&mut change);
        }
    }

    fn renew(&mut self, is_renewed: impl Fn(&Claim) -> bool) {
        let now = self.now;
        self.for_recent(|lock| {
            for claim in
                lock.claims.iter_mut().filter(|it| !it.expires_at.is_zero() && is_renewed(it))
            {
                claim.expires_at = now.saturating_add(claim.ttl);
            }
        });
    }

    fn release(&mut self, is_released: impl Fn(&Claim) -> bool) {
        self.for_recent(|lock| {
            lock.was_released |= lock.claims.iter().any(&is_released);
            lock.claims.retain(|claim| !is_released(claim));
        });
    }

    /// Notes that the lab ends a claim.
    pub(super) fn expire(&mut self, ended: &Claim) {
        let claims = self.locks.get_mut(&ended.lock).into_iter().flat_map(|lock| &mut lock.claims);
        claims.filter(|it| it.id == ended.id).for_each(|claim| claim.expires_at = Duration::ZERO);
    }

    fn is_lock_key(&self, call: &Call) -> bool {
        let key = call.key();
        let queue = &key[..key.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1)];
        [key, queue].into_iter().any(|name| {
            self.locks
                .get(&Key::new(call.keyspace(), name))
                .is_some_and(|lock| lock.is_exclusive || lock.claims.iter().any(|it| it.key == key))
        })
    }

    /// Whether a call looks at a lock, as libraries do while they hold it or wait.
    pub(super) fn is_checked_by(&self, call: &Call) -> bool {
        !call.request.is_write() && !call.accepts_stale_data() && self.is_lock_key(call)
    }

    /// The claim under which a write is sent, preferably one that has a waiter. The holder is the client that took the lock. If
    /// that client writes nothing itself, as `quorate lock` does, clients that have started since work for it.
    pub(super) fn held_by(&self, call: &Call) -> Option<Claim> {
        if !call.writes_keys() || call.lock_attempt().is_some() || self.is_lock_key(call) {
            return None;
        }
        let client = |id: Option<WriteId>| id.map(|(client, _)| client);
        let is_holder = |claim: &Claim| {
            let is_newer =
                self.sources.get(&call.source).is_some_and(|it| *it >= claim.earlier_sources);
            claim.source == call.source
                || call.write_id.is_some() && client(call.write_id) == client(claim.write_id)
                || is_newer && !self.writers.contains(&claim.source)
        };
        let held = self.recent.iter().filter_map(|name| {
            let lock = self.locks.get(name)?;
            Some((lock.holder(self.now).filter(|it| is_holder(it))?, lock.has_waiter(self.now)))
        });
        held.min_by_key(|(claim, has_waiter)| {
            (claim.source != call.source, !has_waiter, claim.lease == 0)
        })
        .map(|it| it.0.clone())
    }

    pub(super) fn state_of(&self, claim: &Claim, now: Duration) -> ClaimState {
        let Some(lock) = self.locks.get(&claim.lock) else { return ClaimState::Released };
        match lock.claims.iter().find(|it| it.id == claim.id) {
            None => ClaimState::Released,
            Some(known) if known.expires_at <= now => ClaimState::Expired,
            Some(_) => ClaimState::Held { is_contended: lock.is_contended(now) },
        }
    }

    /// The claim that holds the lock instead of this one.
    pub(super) fn successor_of(&self, claim: &Claim, now: Duration) -> Option<&Claim> {
        self.locks.get(&claim.lock)?.holder(now).filter(|holder| holder.id != claim.id)
    }

    /// Whether a key has served as a lock that another client could take over. A key that only suppresses duplicates for a
    /// period is never released.
    pub(super) fn can_be_lost(&self, name: &Key) -> bool {
        let lock = self.locks.get(name);
        lock.is_some_and(|it| {
            it.is_exclusive && it.attempts > 1 && (it.was_released || it.has_short_ttl)
        })
    }
}
