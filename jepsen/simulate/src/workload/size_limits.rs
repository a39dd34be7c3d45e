//! Workloads for size limits: a quota, a cache with eviction, and values near the maximum size.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::Reason;

use super::{Client, FINAL_READ_TIMEOUT, Workload};
use crate::request::{Level, encode_key, put_request};
use crate::situations::Situation;
use crate::world::World;

/// The quota, and the size above which the cache evicts.
pub(super) const CAPACITY_BYTES: u64 = 1_000;
const VALUE_MAX_BYTES: u64 = 200;
/// Enough keys that the quota is exceeded about half of the time.
const QUOTA_KEYS: u64 = 12;
/// A quota also counts the keyspace ID in front of each key.
const KEY_OVERHEAD_BYTES: u64 = 4;
/// Time for the cache to shrink after its replicas have converged.
const EVICTION_TIME: Duration = Duration::from_secs(2);
/// Bounds the total size of a run's large values after the first key, and with it the run's CPU time.
const LARGE_VALUES_MAX_BYTES: u64 = 4 << 20;
const LARGE_VALUES_MAX: u64 = 60;
const WRITES_PER_LARGE_KEY: u64 = 6;

/// A put of `value`, padded with spaces to `bytes`.
fn padded_put(keyspace: &str, key: i64, value: i64, bytes: u64, level: Level) -> v1::PutRequest {
    let put = put_request(keyspace, key, value, level);
    let mut padded = vec![b' '; put.value.len().max(bytes as usize)];
    padded[..put.value.len()].copy_from_slice(&put.value);
    v1::PutRequest { value: padded.into(), ..put }
}

fn size_of_rows(rows: &[v1::KeyValue]) -> u64 {
    rows.iter().map(|row| (row.key.len() + row.value.len()) as u64).sum()
}

impl Client {
    /// Puts and deletes keys under a quota, which no scan may find exceeded.
    pub(super) async fn use_quota(&mut self) -> Option<()> {
        let (key, bytes) = (self.rng.below(QUOTA_KEYS) as i64, self.rng.below(VALUE_MAX_BYTES));
        let request = match self.rng.below(10) {
            0 => {
                let used = size_of_rows(&self.scan("").await?);
                return (used > CAPACITY_BYTES)
                    .then(|| self.report(format!("exceeded: {used} bytes are stored")));
            }
            1 | 2 => Request::Delete(v1::DeleteRequest {
                keyspace: self.keyspace().to_owned(),
                key: encode_key(key),
                consistency: Level::Linearizable.to_proto(),
                ..v1::DeleteRequest::default()
            }),
            _ => Request::Put(padded_put(
                self.keyspace(),
                key,
                self.value(),
                bytes,
                Level::Linearizable,
            )),
        };
        let failure = self.send(request).await.err()?;
        self.world
            .reach_if(failure.reason == Some(Reason::QuotaExceeded), Situation::QuotaExceeded);
        Some(())
    }

    /// Puts a new key into the cache.
    pub(super) async fn fill_cache(&mut self) {
        let (value, level, bytes) =
            (self.value(), self.eventual(), self.rng.below(VALUE_MAX_BYTES));
        self.send(Request::Put(padded_put(self.keyspace(), value, value, bytes, level))).await.ok();
    }

    /// Concurrently adds siblings of about the maximum size to a key. Once the run has written enough of them,
    /// writes small values, which the large ones must not hold up.
    pub(super) async fn put_large(&mut self) {
        let (key, max_bytes) =
            (self.shared.keys.newest(), self.world.plan.settings.value_max_bytes);
        let sizes: Vec<u64> =
            if key as u64 <= LARGE_VALUES_MAX.min(LARGE_VALUES_MAX_BYTES / max_bytes) {
                (0..WRITES_PER_LARGE_KEY).map(|less| max_bytes + 1 - less).collect()
            } else {
                vec![0]
            };
        let puts = sizes.iter().map(|bytes| {
            let put = self.sibling_put(key, *bytes);
            self.send(put)
        });
        for (result, bytes) in join_all(puts).await.into_iter().zip(sizes) {
            match result {
                Ok(_) if bytes > max_bytes => {
                    self.report(format!("accepted a value of {bytes} bytes"))
                }
                Ok(_) => self.world.reach_if(bytes == max_bytes, Situation::LargestValueWritten),
                Err(failure)
                    if failure.reason == Some(Reason::ValueTooLong) && bytes <= max_bytes =>
                {
                    self.report(format!("refused a value of {bytes} bytes"));
                }
                Err(_) => {}
            }
        }
    }

    /// A put of a value of `bytes` that has seen no other value.
    fn sibling_put(&mut self, key: i64, bytes: u64) -> Request {
        let level = if self.rng.percent(15) { Level::Linearizable } else { self.eventual() };
        Request::Put(v1::PutRequest {
            context: Some(Bytes::new()),
            ..padded_put(self.keyspace(), key, self.value(), bytes, level)
        })
    }
}

/// The quota's count must not have drifted: exactly the remaining space can be filled.
pub(super) async fn finish_quota(world: &World) -> Option<()> {
    let (keyspace, at, key) = (Workload::Quota.keyspace(), world.healthy_node(), QUOTA_KEYS as i64);
    // A write commits the entries of earlier writes whose outcome is unknown.
    let barrier = Request::Delete(v1::DeleteRequest {
        keyspace: keyspace.to_owned(),
        key: encode_key(key),
        ..v1::DeleteRequest::default()
    });
    world.serve(at, FINAL_READ_TIMEOUT, barrier).await.ok()?;
    let rows = world.final_scan(Workload::Quota).await?;
    let used = size_of_rows(&rows)
        + KEY_OVERHEAD_BYTES * (rows.len() as u64 + 1)
        + encode_key(key).len() as u64;
    let free = CAPACITY_BYTES.checked_sub(used).filter(|free| *free > 0)?;
    for bytes in [free + 1, free] {
        let put = padded_put(keyspace, key, 0, bytes, Level::Linearizable);
        let result = world.serve(at, FINAL_READ_TIMEOUT, Request::Put(put)).await;
        if result.as_ref().is_err_and(|it| it.reason == Some(Reason::Overloaded)) {
            // Backpressure rejected it before the quota was checked.
            return None;
        }
        if result.is_ok() != (bytes == free) {
            world.report_violation(format!("{keyspace}: miscounted: {free} bytes are free, and a put of {bytes} returned {result:?}"));
        }
    }
    Some(())
}

/// The cache must shrink to its limit, and must not evict anything if it never reached the limit.
pub(super) async fn finish_cache(world: &World, puts: i64) -> Option<()> {
    tokio::time::sleep(EVICTION_TIME).await;
    let rows = world.final_scan(Workload::Cache).await?;
    let (keyspace, used) = (Workload::Cache.keyspace(), size_of_rows(&rows));
    let has_evicted = rows.len() < world.ledger.lock().acknowledged_keys(keyspace);
    let may_have_filled =
        puts as u64 * (VALUE_MAX_BYTES + encode_key(puts).len() as u64) > CAPACITY_BYTES;
    world.reach_if(has_evicted, Situation::KeyEvicted);
    if used > CAPACITY_BYTES || has_evicted && !may_have_filled {
        world.report_violation(format!("{keyspace}: eviction left {used} bytes after {puts} puts"));
    }
    Some(())
}
