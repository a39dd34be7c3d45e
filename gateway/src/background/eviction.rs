//! Evicts keys to keep a cache keyspace within its size limit. When a range's keys and values exceed its
//! share of the limit, its first reachable primary deletes the least recently written keys.
//!
//! Evictions are ordinary deletes with the causal context that was read, so a concurrent write survives.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use quorate_cluster::catalog::RangeView;
use quorate_eventual::{
    EventualError, ScanRequest, SessionDots, SessionRequirement, WriteRequest, WriteRung,
};
use quorate_types::causal::{KeyState, Update};
use quorate_types::{Ack, Author, Copies, RangeId, Task, Timestamp};
use tokio::time::Instant;

use crate::gateway::{Gateway, WeakGateway};

/// The minimum pause between two checks. After a long scan, the pause is `PAUSE_FACTOR` times the scan's
/// duration.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const PAUSE_FACTOR: u32 = 4;
/// Eviction shrinks a range to this percentage of its limit, so that the next eviction is not due
/// immediately.
const TARGET_PERCENT: u128 = 90;
/// Maximum number of keys read or deleted without yielding.
const STEP_KEYS: usize = 256;
const STEP_MAX_BYTES: usize = 1 << 20;
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Ages are rounded down to this many significant bits.
const AGE_PRECISION_BITS: u32 = 7;

/// One range of a cache and its share of the size limit, at one point in time.
struct RangeBudget<'a> {
    range: &'a RangeView,
    max_bytes: u64,
    /// The length of the prefix that precedes the user key in an encoded key.
    prefix_bytes: usize,
    now: Timestamp,
}

impl RangeBudget<'_> {
    /// Returns the rounded time since a key's last write, in microseconds, and its size in bytes. `None` if
    /// the key has no live value.
    fn age_and_size(&self, key: &Bytes, state: &KeyState) -> Option<(u64, u64)> {
        let values = || state.live().map(|(_, value)| value);
        let age = self
            .now
            .0
            .saturating_sub(values().map(|value| value.timestamp.0).max()?);
        let shift = (u64::BITS - age.leading_zeros()).saturating_sub(AGE_PRECISION_BITS);
        let bytes = values().map(|value| value.payload.len()).sum::<usize>() + key.len();
        Some((
            age >> shift << shift,
            bytes.saturating_sub(self.prefix_bytes) as u64,
        ))
    }

    /// Computes the eviction cutoff from the bytes per age: the age above which all keys are evicted, and the
    /// bytes to evict at exactly that age. `None` if the range is within its limit.
    fn cutoff(&self, by_age: &BTreeMap<u64, u64>) -> Option<(u64, u64)> {
        let total: u64 = by_age.values().sum();
        let target_bytes = (u128::from(self.max_bytes) * TARGET_PERCENT / 100) as u64;
        let mut excess = (total > self.max_bytes).then(|| total - target_bytes)?;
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
pub(crate) async fn run(gateway: WeakGateway) {
    let Some(mut catalogs) = gateway.upgrade().map(|it| it.node().watch_catalog()) else {
        return;
    };
    // For each range, its change count and size limit when it was last known to be within the limit.
    let mut within_limit: BTreeMap<RangeId, (Option<u64>, u64)> = BTreeMap::new();
    loop {
        let has_cache =
            catalogs.wait_for(|it| it.keyspaces().iter().any(|it| it.evict_above_bytes > 0));
        let Ok(catalog) = has_cache.await.map(|catalog| catalog.clone()) else {
            return;
        };
        let Some(gateway) = gateway.upgrade() else {
            return;
        };
        let mut scan_time = Duration::ZERO;
        let caches = catalog
            .keyspaces()
            .iter()
            .filter(|it| it.evict_above_bytes > 0 && !it.is_closed());
        let ranges = caches.flat_map(|it| it.ranges.iter().map(move |range| (it, range)));
        let ranges: Vec<_> = ranges.collect();
        for (keyspace, range) in ranges {
            let budget = RangeBudget {
                range,
                max_bytes: keyspace.evict_above_bytes / keyspace.ranges.len() as u64,
                prefix_bytes: keyspace.options.partitioning.prefix_bytes(),
                now: gateway.node().now(),
            };
            let mut replicas = range.replicas.iter().copied();
            if replicas.find(|it| gateway.node().peer_reachable(*it)) != Some(gateway.node_id()) {
                continue;
            }
            let now = (gateway.eventual().changes(range.id), budget.max_bytes);
            if within_limit.get(&range.id) == Some(&now) {
                continue;
            }
            // A replica that is still being filled scans another one, whose changes it does not count.
            let is_filled = gateway.eventual().is_filled(range.id);
            let error = gateway.evict(&budget, &mut scan_time).await.err();
            if error.is_none() && is_filled {
                within_limit.insert(range.id, now);
            }
            let error = error.map(|error| error.to_string());
            gateway.node().record_task(Task::Eviction, range.id, error);
        }
        within_limit.retain(|range, _| catalog.serves(*range));
        drop(gateway);
        tokio::time::sleep(CHECK_INTERVAL.max(scan_time * PAUSE_FACTOR)).await;
    }
}

impl Gateway {
    /// Evicts keys if the range exceeds its limit. Adds the time spent measuring the range to `scan_time`.
    async fn evict(
        &self,
        budget: &RangeBudget<'_>,
        scan_time: &mut Duration,
    ) -> Result<(), EventualError> {
        let (started, mut by_age) = (Instant::now(), BTreeMap::new());
        let mut next = Some(budget.range.interval.start.clone());
        while let Some(rows) = self.next_rows(budget.range, &mut next).await? {
            for (age, bytes) in rows
                .iter()
                .filter_map(|(key, state)| budget.age_and_size(key, state))
            {
                *by_age.entry(age).or_default() += bytes;
            }
        }
        *scan_time += started.elapsed();
        let Some((cutoff, mut left_bytes)) = budget.cutoff(&by_age) else {
            return Ok(());
        };
        next = Some(budget.range.interval.start.clone());
        while let Some(mut rows) = self.next_rows(budget.range, &mut next).await? {
            rows.retain(|(key, state)| match budget.age_and_size(key, state) {
                Some((age, bytes)) if age == cutoff && left_bytes > 0 => {
                    left_bytes = left_bytes.saturating_sub(bytes);
                    true
                }
                measured => measured.is_some_and(|(age, _)| age > cutoff),
            });
            metrics::counter!("quorate_keys_evicted_total").increment(rows.len() as u64);
            let mut deletes = Vec::with_capacity(rows.len());
            for (key, state) in rows {
                deletes.push(self.delete_with_context(budget.range.id, key, state));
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
            wanted: SessionRequirement::default(),
            deadline: Instant::now() + STEP_TIMEOUT,
        });
        let page = page.await?;
        *next = page.resume;
        Ok(Some(page.rows))
    }

    async fn delete_with_context(
        &self,
        range: RangeId,
        key: Bytes,
        state: KeyState,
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
            seen: Some(state.context().clone()),
            session: SessionDots::default(),
            sent_at: None,
            is_retry: false,
            expiry: None,
            timestamp: self.node().clock(),
            author: Author::NONE,
            request_id: None,
            digest: 0,
            strong: Vec::new(),
            // Wait for a quorum if there is one, so that eviction does not outpace the other replicas.
            rungs: vec![rung(Copies::Quorum), rung(Copies::One)],
        };
        self.eventual().write(&request).await.map(drop)
    }
}
