//! Leases, whose attached keys are deleted unless the lease is renewed, and the keeper, which
//! renews a lease in the background and reports when it is lost.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt, TryStreamExt};
use quorate_platform::platform;
use quorate_proto::v1;
use quorate_types::limits::KEEP_ALIVES_MAX;
use quorate_types::{FieldError, LeaseId, Revision};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::attempts::CallOptions;
use crate::client::Client;
use crate::error::ClientError;
use crate::options::WriteOptions;
use crate::request::{Request, Response};
use crate::response::{Receipt, receipt};

/// A keeper renews a lease this many times per TTL.
const RENEWALS_PER_TTL: u32 = 3;
/// Delay before retrying a failed keep-alive.
const RENEW_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How often a keeper checks whether this machine was suspended.
const SUSPEND_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Shortest detectable suspension. Smaller differences are due to the resolution of the uptime.
const SUSPENDED_MIN: Duration = Duration::from_millis(100);
/// Minimum timeout of a keep-alive.
const RENEW_TIMEOUT_MIN: Duration = Duration::from_millis(1);

/// Maximum number of ranges queried concurrently when listing leases.
const CONCURRENT_RANGES_MAX: usize = 16;

/// A lease that was granted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Granted {
    /// The ID with which puts attach keys to the lease.
    pub id: LeaseId,
    /// Time to live after the grant and after each keep-alive.
    pub ttl: Duration,
    /// The revision that granted it.
    pub revision: Revision,
    /// The lease does not expire before this local time: the TTL, counted from before the request
    /// was sent.
    pub lives_until: Instant,
    /// How the request was served.
    pub receipt: Receipt,
}

/// The state of a lease, as reported by its range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseShown {
    /// The lease's ID.
    pub id: LeaseId,
    /// The granted time to live.
    pub ttl: Duration,
    /// Time until the lease expires unless it is renewed, as measured by the range's leader.
    pub remaining: Duration,
    /// The revision that granted it.
    pub granted: Revision,
    /// The attached keys in key order, if requested.
    pub keys: Vec<Bytes>,
    /// How the request was served.
    pub receipt: Receipt,
}

/// One entry in the list of a keyspace's leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseListed {
    /// The lease's ID.
    pub id: LeaseId,
    /// The granted time to live. `None` if the lease has ended and its keys are about to be
    /// deleted.
    pub ttl: Option<Duration>,
    /// The attached keys in key order.
    pub keys: Vec<Bytes>,
}

/// A lease that was revoked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revoked {
    /// Number of keys deleted immediately. Keys outside the lease's range are deleted within a
    /// second or two.
    pub deleted: u64,
    /// How the request was served.
    pub receipt: Receipt,
}

/// Why a lease cannot be relied on any more.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LeaseLost {
    /// The lease's range reports that it no longer exists.
    #[error("the lease was revoked or has expired")]
    Over,
    /// No keep-alive succeeded in time. The lease may still exist, but this client cannot know.
    #[error("no keep-alive succeeded in time: {0}")]
    Silence(ClientError),
}

impl Client {
    /// Grants a lease. If `id` is `None`, the cluster assigns one.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; reason `ALREADY_EXISTS` if the ID is in use.
    pub async fn grant_lease(
        &self,
        ttl: Duration,
        id: Option<LeaseId>,
    ) -> Result<Granted, ClientError> {
        let requested_at = Instant::now();
        let request = Request::LeaseGrant(v1::LeaseGrantRequest {
            keyspace: self.keyspace.to_string(),
            id: id.map_or(0, |id| id.0),
            // The server validates the bounds of the TTL.
            ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
            request_id: None,
        });
        match self.run(request, CallOptions::default()).await? {
            Response::LeaseGrant(response) => {
                let ttl = Duration::from_millis(response.ttl_ms);
                Ok(Granted {
                    id: LeaseId(response.id),
                    ttl,
                    revision: Revision(response.revision),
                    lives_until: requested_at + ttl,
                    receipt: receipt(response.receipt),
                })
            }
            _ => Err(ClientError::malformed("a lease grant response")),
        }
    }

    /// Revokes a lease and deletes its attached keys.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; reason `LEASE_NOT_FOUND`.
    pub async fn revoke_lease(&self, id: LeaseId) -> Result<Revoked, ClientError> {
        let request = Request::LeaseRevoke(v1::LeaseRevokeRequest {
            keyspace: self.keyspace.to_string(),
            id: id.0,
            request_id: None,
        });
        match self.run(request, CallOptions::default()).await? {
            Response::LeaseRevoke(response) => {
                Ok(Revoked { deleted: response.deleted, receipt: receipt(response.receipt) })
            }
            _ => Err(ClientError::malformed("a lease revoke response")),
        }
    }

    /// Returns a lease's remaining time and, with `keys`, its attached keys.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; reason `LEASE_NOT_FOUND`.
    pub async fn lease(&self, id: LeaseId, keys: bool) -> Result<LeaseShown, ClientError> {
        let request = Request::LeaseShow(v1::LeaseShowRequest {
            keyspace: self.keyspace.to_string(),
            id: id.0,
            keys,
            ..v1::LeaseShowRequest::default()
        });
        match self.run(request, CallOptions::read(None)).await? {
            Response::LeaseShow(response) => Ok(LeaseShown {
                id,
                ttl: Duration::from_millis(response.ttl_ms),
                remaining: Duration::from_millis(response.remaining_ms),
                granted: Revision(response.granted),
                keys: response.keys,
                receipt: receipt(response.receipt),
            }),
            _ => Err(ClientError::malformed("a lease")),
        }
    }

    /// Lists the keyspace's leases and their keys, ordered by ID. Each range is read at a different
    /// moment, so this is not a snapshot.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; `RANGE_MOVED` if ranges split or merged meanwhile.
    pub async fn leases(&self) -> Result<Vec<LeaseListed>, ClientError> {
        let name = self.keyspace.to_string();
        let keyspace = self.admin().keyspace(&name).await?.unwrap_or_default();
        let ranges = stream::iter(keyspace.ranges).map(|range| self.leases_in(range));
        let mut ranges = ranges.buffer_unordered(CONCURRENT_RANGES_MAX);
        let mut leases: BTreeMap<(u64, u64), LeaseListed> = BTreeMap::new();
        while let Some(records) = ranges.try_next().await? {
            for records in records {
                let listed = LeaseListed { id: LeaseId(records.id), ttl: None, keys: Vec::new() };
                let lease = leases.entry((records.id, records.granted)).or_insert(listed);
                lease.keys.extend(records.keys);
                if records.ttl_ms > 0 {
                    lease.ttl = Some(Duration::from_millis(records.ttl_ms));
                }
            }
        }
        let mut leases: Vec<LeaseListed> = leases.into_values().collect();
        leases.iter_mut().for_each(|lease| lease.keys.sort_unstable());
        Ok(leases)
    }

    /// Reads one range's lease records, page by page.
    async fn leases_in(&self, range: u64) -> Result<Vec<v1::LeaseHeld>, ClientError> {
        let mut records = Vec::new();
        let mut next = Some(0);
        while let Some(from) = next {
            let request = Request::LeaseShow(v1::LeaseShowRequest {
                keyspace: self.keyspace.to_string(),
                id: from,
                range,
                all: true,
                ..v1::LeaseShowRequest::default()
            });
            let Response::LeaseShow(page) = self.run(request, CallOptions::read(None)).await?
            else {
                return Err(ClientError::malformed("a list of leases"));
            };
            next = (page.next > from).then_some(page.next);
            records.extend(page.held);
        }
        Ok(records)
    }

    /// Sends one keep-alive, which resets each lease to its full TTL. Returns each lease's TTL,
    /// counted from when its range committed the renewal, or `None` if the lease does not exist.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]. A keep-alive is always safe to retry.
    pub async fn renew_leases(
        &self,
        ids: &[LeaseId],
        timeout: Option<Duration>,
    ) -> Result<Vec<Option<Duration>>, ClientError> {
        if ids.is_empty() || ids.len() > KEEP_ALIVES_MAX {
            let problem = format!("{} leases; allowed: 1 to {KEEP_ALIVES_MAX}", ids.len());
            return Err(FieldError::new("ids", problem).into());
        }
        let request = Request::LeaseKeepAlive(v1::LeaseKeepAliveRequest {
            keyspace: self.keyspace.to_string(),
            ids: ids.iter().map(|id| id.0).collect(),
        });
        let options = WriteOptions { timeout, ..WriteOptions::default() };
        match self.run(request, CallOptions::write(&options)).await? {
            Response::LeaseKeepAlive(response) if response.kept.len() == ids.len() => {
                let ttl = |kept: &v1::LeaseKept| {
                    (kept.ttl_ms > 0).then(|| Duration::from_millis(kept.ttl_ms))
                };
                Ok(response.kept.iter().map(ttl).collect())
            }
            _ => Err(ClientError::malformed("a keep-alive response")),
        }
    }

    /// Renews a lease in the background until it is lost or the keeper is dropped. Dropping the
    /// keeper does not revoke the lease; use [`Client::revoke_lease`] to end it immediately.
    pub fn keep_lease(&self, granted: &Granted) -> LeaseKeeper {
        let (lost_tx, lost) = watch::channel(None);
        let client = self.clone();
        let (id, ttl, until) = (granted.id, granted.ttl, granted.lives_until);
        let task = tokio::spawn(async move {
            let reason = client.renew_until_lost(id, ttl, until).await;
            lost_tx.send_replace(Some(reason));
        });
        LeaseKeeper { lost, task }
    }

    /// Renews the lease until it is lost, and returns the reason.
    async fn renew_until_lost(
        &self,
        id: LeaseId,
        ttl: Duration,
        mut lives_until: Instant,
    ) -> LeaseLost {
        let interval = ttl / RENEWALS_PER_TTL;
        let mut next = lives_until.checked_sub(ttl - interval).unwrap_or(lives_until);
        loop {
            let suspended = wait_until(next).await;
            lives_until = lives_until.checked_sub(suspended).unwrap_or(next);
            let sent = Instant::now();
            let remaining = lives_until.saturating_duration_since(sent);
            let timeout = remaining.clamp(RENEW_TIMEOUT_MIN, self.timeout());
            match self.renew_leases(&[id], Some(timeout)).await.as_deref() {
                Ok([Some(ttl)]) => {
                    lives_until = sent + *ttl;
                    next = sent + interval;
                }
                Ok(_) => return LeaseLost::Over,
                Err(error) if Instant::now() + RENEW_RETRY_DELAY >= lives_until => {
                    return LeaseLost::Silence(error.clone());
                }
                Err(_) => next = Instant::now() + RENEW_RETRY_DELAY,
            }
        }
    }
}

/// Sleeps until `until`, or until this machine resumes from suspension, and returns the time spent
/// suspended. `Instant` stops during suspension, but leases keep expiring.
async fn wait_until(until: Instant) -> Duration {
    loop {
        let (started, clock) = (Instant::now(), platform().continuous_clock());
        tokio::time::sleep_until(until.min(started + SUSPEND_CHECK_INTERVAL)).await;
        let elapsed = platform().continuous_clock().zip(clock);
        let elapsed = elapsed.map_or(Duration::ZERO, |(now, then)| now.saturating_sub(then));
        let suspended = elapsed.saturating_sub(started.elapsed());
        if suspended >= SUSPENDED_MIN {
            return suspended;
        }
        if Instant::now() >= until {
            return Duration::ZERO;
        }
    }
}

/// Renews one lease in the background until dropped.
#[derive(Debug)]
pub struct LeaseKeeper {
    lost: watch::Receiver<Option<LeaseLost>>,
    task: JoinHandle<()>,
}

impl LeaseKeeper {
    /// Waits until the lease is lost. Work that depends on it must then stop. Only a fencing token
    /// can reject writes that are already in flight.
    pub async fn lost(&mut self) -> LeaseLost {
        match self.lost.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or(LeaseLost::Over),
            Err(_) => LeaseLost::Over,
        }
    }

    /// Whether the lease has been lost.
    pub fn is_lost(&self) -> bool {
        self.lost.borrow().is_some()
    }
}

impl Drop for LeaseKeeper {
    fn drop(&mut self) {
        self.task.abort();
    }
}
