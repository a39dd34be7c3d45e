//! Keeps a cache within its size: where a range's keys and values take more than its share, those that were
//! written longest ago are deleted. The first of a range's primaries that is in reach does it.
//!
//! These are ordinary deletes of what was seen: a value that is written meanwhile stays.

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

/// The shortest rest between two looks. After a long walk it is so many times as long as that took.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
const REST_TIMES: u32 = 4;
/// Of the size, the part that is left after an eviction: so the next one is not due at once.
const KEPT_PERCENT: u128 = 90;
/// Keys that are read, or deleted, without a break.
const STEP_KEYS: usize = 256;
const STEP_MAX_BYTES: usize = 1 << 20;
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Ages that begin with the same so many bits count as one.
const LEADING_BITS: u32 = 7;

/// One range of a cache, at one moment.
struct Share<'a> {
    range: &'a RangeView,
    max_bytes: u64,
    /// What the keys of its keyspace have before the user's.
    prefix_bytes: usize,
    now: Timestamp,
}

impl Share<'_> {
    /// How long ago a key was last written, roughly, in microseconds, and its bytes; none: it is gone.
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

    /// Of the bytes by age: the age above which all keys go, and how many bytes of that very age do.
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

/// Runs for as long as the gateway is there.
pub(crate) async fn watch(gateway: WeakGateway) {
    let Some(mut catalogs) = gateway.upgrade().map(|it| it.node().watch_catalog()) else {
        return;
    };
    // By range, its changes and its size when it was last found to be within that.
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
    /// Adds to `walked` how long it took to find the range's size.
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

    /// Some keys of this node's replica; none: there are no more.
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
            // No faster than the other replicas take them, where they are there.
            rungs: vec![rung(Copies::Quorum), rung(Copies::One)],
        };
        self.eventual().write(&request).await.map(drop)
    }
}
