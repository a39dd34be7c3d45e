//! Evicts keys to keep a cache keyspace within its size limit. When a range's keys and values exceed its
//! share of the limit, its first reachable primary deletes the least recently written keys.
//!
//! Evictions are ordinary deletes with the causal context that was read, so a concurrent write survives.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use quorate_cluster::catalog::RangeView;
use quorate_eventual::{EventualError, ScanRequest, SeenBefore, Wanted, WriteRequest, WriteRung};
use quorate_types::causal::{KeyState, Update};
use quorate_types::{Ack, Author, Copies, RangeId, Task, Timestamp};
use tokio::time::Instant;

use crate::gateway::{Gateway, WeakGateway};

/// The minimum pause between two checks. After a long scan, the pause is `PAUSE_FACTOR` times the scan's
/// duration.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
const REST_TIMES: u32 = 4;
/// Eviction shrinks a range to this percentage of its limit, so that the next eviction is not due
/// immediately.
const KEPT_PERCENT: u128 = 90;
/// Maximum number of keys read or deleted without yielding.
const STEP_KEYS: usize = 256;
const STEP_MAX_BYTES: usize = 1 << 20;
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Ages are rounded down to this many significant bits.
const LEADING_BITS: u32 = 7;

/// One range of a cache and its share of the size limit, at one point in time.
struct Share<'a> {
    range: &'a RangeView,
    max_bytes: u64,
    /// The length of the prefix that precedes the user key in an encoded key.
    prefix_bytes: usize,
    now: Timestamp,
}

impl Share<'_> {
    /// Returns the rounded time since a key's last write, in microseconds, and its size in bytes. `None` if
    /// the key has no live value.
    fn weigh(&self, key: &Bytes, state: &KeyState) -> Option<(u64, u64)> {
        let values = || state.live().map(|(_, value)| value);
        let age = self
            .now
            .0
            .saturating_sub(values().map(|it| it.timestamp.0).max()?);
        let coarse = (u64::BITS - age.leading_zeros()).saturating_sub(LEADING_BITS);
        let bytes = values().map(|it| it.payload.len()).sum::<usize>() + key.len();
        Some((
            age >> coarse << coarse,
            bytes.saturating_sub(self.prefix_bytes) as u64,
        ))
    }

    /// Computes the eviction cutoff from the bytes per age: the age above which all keys are evicted, and the
    /// bytes to evict at exactly that age. `None` if the range is within its limit.
    fn cut(&self, by_age: &BTreeMap<u64, u64>) -> Option<(u64, u64)> {
        let total: u64 = by_age.values().sum();
        let kept = (u128::from(self.max_bytes) * KEPT_PERCENT / 100) as u64;
        let mut excess = (total > self.max_bytes).then(|| total - kept)?;
        for (age, bytes) in by_age.iter().rev() {
            if excess <= *bytes {
                return Some((*age, excess));
            }
            excess -= bytes;
        }
        None
    }
}

/// Runs eviction until the gateway is dropped.
pub(crate) async fn watch(gateway: WeakGateway) {
    let Some(mut catalogs) = gateway.upgrade().map(|it| it.node().watch_catalog()) else {
        return;
    };
    // For each range, its change count and size limit when it was last known to be within the limit.
    let mut within: BTreeMap<RangeId, (Option<u64>, u64)> = BTreeMap::new();
    loop {
        let wanted =
            catalogs.wait_for(|it| it.keyspaces().iter().any(|it| it.evict_above_bytes > 0));
        let Ok(catalog) = wanted.await.map(|catalog| catalog.clone()) else {
            return;
        };
        let Some(gateway) = gateway.upgrade() else {
            return;
        };
        let mut walked = Duration::ZERO;
        let caches = catalog
            .keyspaces()
            .iter()
            .filter(|it| it.evict_above_bytes > 0 && !it.is_closed());
        let ranges = caches.flat_map(|it| it.ranges.iter().map(move |range| (it, range)));
        let ranges: Vec<_> = ranges.collect();
        for (keyspace, range) in ranges {
            let share = Share {
                range,
                max_bytes: keyspace.evict_above_bytes / keyspace.ranges.len() as u64,
                prefix_bytes: keyspace.options.partitioning.prefix_bytes(),
                now: gateway.node().now(),
            };
            let mut replicas = range.replicas.iter().copied();
            if replicas.find(|it| gateway.node().peer_reachable(*it)) != Some(gateway.node_id()) {
                continue;
            }
            let now = (gateway.eventual().changes(range.id), share.max_bytes);
            if within.get(&range.id) == Some(&now) {
                continue;
            }
            let error = gateway.evict(&share, &mut walked).await.err();
            if error.is_none() {
                within.insert(range.id, now);
            }
            let error = error.map(|error| error.to_string());
            gateway.node().record_task(Task::Eviction, range.id, error);
        }
        within.retain(|range, _| catalog.serves(*range));
        drop(gateway);
        tokio::time::sleep(LOOK_INTERVAL.max(walked * REST_TIMES)).await;
    }
}

impl Gateway {
    /// Evicts keys if the range exceeds its limit. Adds the time spent measuring the range to `scan_time`.
    async fn evict(&self, share: &Share<'_>, walked: &mut Duration) -> Result<(), EventualError> {
        let (began, mut by_age) = (Instant::now(), BTreeMap::new());
        let mut next = Some(share.range.interval.start.clone());
        while let Some(rows) = self.next_rows(share.range, &mut next).await? {
            for (age, bytes) in rows
                .iter()
                .filter_map(|(key, state)| share.weigh(key, state))
            {
                *by_age.entry(age).or_default() += bytes;
            }
        }
        *walked += began.elapsed();
        let Some((cut, mut left_bytes)) = share.cut(&by_age) else {
            return Ok(());
        };
        next = Some(share.range.interval.start.clone());
        while let Some(mut rows) = self.next_rows(share.range, &mut next).await? {
            rows.retain(|(key, state)| match share.weigh(key, state) {
                Some((age, bytes)) if age == cut && left_bytes > 0 => {
                    left_bytes = left_bytes.saturating_sub(bytes);
                    true
                }
                weighed => weighed.is_some_and(|(age, _)| age > cut),
            });
            metrics::counter!("quorate_keys_evicted_total").increment(rows.len() as u64);
            let mut deletes = Vec::with_capacity(rows.len());
            for (key, state) in rows {
                deletes.push(self.delete_seen(share.range.id, key, state));
            }
            try_join_all(deletes).await?;
        }
        Ok(())
    }

    /// Reads the next page of keys from this node's replica. Returns `None` after the last page.
    async fn next_rows(
        &self,
        range: &RangeView,
        next: &mut Option<Bytes>,
    ) -> Result<Option<Vec<(Bytes, KeyState)>>, EventualError> {
        let Some(start) = next.take() else {
            return Ok(None);
        };
        tokio::task::yield_now().await;
        let page = self.eventual().scan(ScanRequest {
            range: range.id,
            start,
            end: Bytes::new(),
            reverse: false,
            rows_max: STEP_KEYS,
            bytes_max: STEP_MAX_BYTES,
            copies: Copies::One,
            wanted: Wanted::default(),
            deadline: Instant::now() + STEP_TIMEOUT,
        });
        let page = page.await?;
        *next = page.resume;
        Ok(Some(page.rows))
    }

    async fn delete_seen(
        &self,
        range: RangeId,
        key: Bytes,
        seen: KeyState,
    ) -> Result<(), EventualError> {
        let rung = |copies| WriteRung {
            copies,
            strict: true,
            ack: Ack::Memory,
            deadline: Instant::now() + STEP_TIMEOUT,
        };
        let request = WriteRequest {
            range,
            key,
            update: Update::Delete,
            seen: Some(seen.context().clone()),
            session: SeenBefore::default(),
            sent_at: None,
            expiry: None,
            timestamp: self.node().clock(),
            author: Author::NONE,
            name: None,
            digest: 0,
            strong: Vec::new(),
            // Wait for a quorum if there is one, so that eviction does not outpace the other replicas.
            rungs: vec![rung(Copies::Quorum), rung(Copies::One)],
        };
        self.eventual().write(&request).await.map(drop)
    }
}
