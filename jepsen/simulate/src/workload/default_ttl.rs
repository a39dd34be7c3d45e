//! Workloads in keyspaces with a default TTL: counters, which expire as a whole, and leased keys, to which the
//! TTL does not apply.

use std::time::Duration;

use quorate_proto::v1::{
    self, change::Change, pipeline_request::Request, pipeline_response::Response,
    typed_value::Value,
};
use tokio::time::{Instant, sleep};

use super::{Client, scattered};
use crate::request::{Level, get_request, put_request};
use crate::situations::Situation;

/// The default TTL of both keyspaces.
pub(super) const TTL: Duration = Duration::from_millis(700);
const LEASE_TTL: Duration = Duration::from_secs(3);
const KEEP_ALIVES_MAX: u64 = 2;
const INCREMENTS: usize = 3;
/// Number of reads of a key, and the pause before each.
const READS: usize = 6;
const READ_PAUSE: Duration = Duration::from_millis(120);

impl Client {
    /// Increments a new counter within its TTL. Reads must return the whole sum, or nothing once it has expired.
    pub(super) async fn count_until_expiry(&mut self) -> Option<()> {
        let (key, started) = (scattered(self.value()), Instant::now());
        let mut sum = 0;
        for _ in 0..INCREMENTS {
            let level = self.any_write_level();
            let amount = 1 + self.rng.below(100) as i64;
            self.update(key, Change::Increment(amount), level).await.ok()?;
            sum += amount;
            sleep(READ_PAUSE).await;
        }
        // Otherwise a coordinator may have started a second counter.
        self.is_before_expiry(started).then_some(())?;
        for _ in 0..READS {
            let get = v1::GetRequest {
                consistency: self.with_token(Level::Session),
                ..get_request(self.keyspace(), key, Level::Session)
            };
            let Ok(Response::Get(got)) = self.send(Request::Get(get)).await else {
                return None;
            };
            match got.typed.and_then(|it| it.value).filter(|_| got.found) {
                Some(Value::Counter(read)) if read == sum => sleep(READ_PAUSE).await,
                None if !self.is_before_expiry(started) => {
                    self.world.reach(Situation::CounterExpired);
                    break;
                }
                read => {
                    self.report(format!(
                        "partial key-{key}: read {read:?} of {sum} after {:?}",
                        started.elapsed()
                    ));
                    break;
                }
            }
        }
        Some(())
    }

    /// Whether no clock can show that a TTL has passed since `started`.
    fn is_before_expiry(&self, started: Instant) -> bool {
        started.elapsed() + self.world.truth.lock().clock_spread() < TTL
    }

    /// Attaches a new key to a new lease. The key must exist for as long as the lease.
    pub(super) async fn hold_leased_key(&mut self) -> Option<()> {
        let (keyspace, value, started) = (self.keyspace(), self.value(), Instant::now());
        let grant = Request::LeaseGrant(v1::LeaseGrantRequest {
            keyspace: keyspace.to_owned(),
            ttl_ms: LEASE_TTL.as_millis() as u64,
            ..v1::LeaseGrantRequest::default()
        });
        let Ok(Response::LeaseGrant(lease)) = self.send(grant).await else {
            return None;
        };
        let (key, level) = (scattered(value), Level::Linearizable);
        let put = v1::PutRequest { lease: lease.id, ..put_request(keyspace, key, value, level) };
        self.send(Request::Put(put)).await.ok()?;
        let written = Instant::now();
        // A lease lives for its TTL from the moment that its grant or keep-alive was sent.
        let (mut renewed, mut keep_alives) = (started, self.rng.below(KEEP_ALIVES_MAX + 1));
        while renewed.elapsed() < LEASE_TTL {
            sleep(READ_PAUSE * 2).await;
            if keep_alives > 0 && renewed.elapsed() > LEASE_TTL / 2 && self.rng.percent(30) {
                keep_alives -= 1;
                let sent = Instant::now();
                match self.keep_alive(lease.id).await {
                    Some(true) => renewed = sent,
                    Some(false) if renewed.elapsed() < LEASE_TTL => {
                        self.report(format!("expired key-{key}: a keep-alive was refused in time"));
                    }
                    Some(false) | None => {}
                }
            }
            let is_past_ttl = written.elapsed() > TTL;
            let Ok(Response::Get(got)) =
                self.send(Request::Get(get_request(keyspace, key, level))).await
            else {
                continue;
            };
            self.world.reach_if(got.found && is_past_ttl, Situation::LeasedKeyOutlivedTtl);
            // A lease read depends on clocks. The ledger checks it while they are within the bound.
            if !got.found && renewed.elapsed() < LEASE_TTL && !got.receipt?.by_lease {
                let age = renewed.elapsed();
                self.report(format!("expired key-{key}: gone {age:?} after its lease was renewed"));
                break;
            }
        }
        Some(())
    }

    /// Renews a lease. Returns whether it was alive, or `None` if the request failed.
    async fn keep_alive(&mut self, id: u64) -> Option<bool> {
        let request =
            v1::LeaseKeepAliveRequest { keyspace: self.keyspace().to_owned(), ids: vec![id] };
        let Ok(Response::LeaseKeepAlive(response)) =
            self.send(Request::LeaseKeepAlive(request)).await
        else {
            return None;
        };
        let is_alive = response.kept.first()?.ttl_ms > 0;
        self.world.reach_if(is_alive, Situation::LeaseRenewed);
        Some(is_alive)
    }
}
