//! Keeps a cache keyspace within its size limit. The keyspace's first reachable primary has all ranges
//! measured, and if they exceed the limit together, has the least recently written keys deleted.
//!
//! A range that cannot be measured counts as empty, so a failure evicts too little and never too much. The
//! ranges' side is in `cache_scan`.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::stream::{self, StreamExt};
use quorate_cluster::catalog::RangeView;
use quorate_proto::internal::cache_scan::Cutoff;
use quorate_proto::internal::transaction_answer::Answer;
use quorate_proto::internal::transaction_step::Step;
use quorate_proto::internal::{CacheScan, CacheScanResult};
use quorate_raft::RaftNode;
use quorate_types::{NodeId, RangeId, Task, Timestamp};
use tokio::time::Instant;

use crate::cache_scan::CacheScanner;
use crate::request::errors::GatewayError;
use crate::routing::leader::AttemptError;
use crate::strong::StrongPath;
use crate::timers::{RESPONSE_TIMEOUT, SCAN_SLICE};

/// The minimum pause between two checks. After a long scan, the pause is `PAUSE_FACTOR` times the scan's
/// duration.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const PAUSE_FACTOR: u32 = 4;
/// Eviction shrinks a cache to this percentage of its limit, so that the next eviction is not due
/// immediately.
const TARGET_PERCENT: u128 = 90;
/// Maximum number of ranges that are scanned at a time.
const CONCURRENT_SCANS_MAX: usize = 4;

/// The size of a range, as one of its primaries has measured it.
struct Measurement {
    node: NodeId,
    /// That replica's change count. The measurement is reused until the count changes.
    changes: Option<u64>,
    /// The time that the ages refer to.
    now: Timestamp,
    bytes_by_age: BTreeMap<u64, u64>,
    /// The time that the latest scan took, without round trips between regions and long waits.
    work: Duration,
}

type Measurements = BTreeMap<RangeId, Measurement>;

/// What each range must evict. Empty if the ranges are within `max_bytes` together.
fn cutoffs(measured: &Measurements, max_bytes: u64) -> BTreeMap<RangeId, Cutoff> {
    let total: u64 = measured.values().flat_map(|it| it.bytes_by_age.values()).sum();
    let mut cutoffs = BTreeMap::new();
    if total <= max_bytes {
        return cutoffs;
    }
    let mut oldest_first = Vec::new();
    for (range, measurement) in measured {
        for (age, bytes) in &measurement.bytes_by_age {
            oldest_first.push((measurement.now.0.saturating_sub(*age), *range, *age, *bytes));
        }
    }
    oldest_first.sort_unstable();
    let mut excess = total - (u128::from(max_bytes) * TARGET_PERCENT / 100) as u64;
    for (_, range, age, bytes) in oldest_first {
        let bytes = bytes.min(excess);
        cutoffs.insert(range, Cutoff { age, bytes });
        excess -= bytes;
        if excess == 0 {
            break;
        }
    }
    cutoffs
}

/// Runs eviction until the gateway is dropped.
pub(crate) async fn run(evictor: Weak<Evictor>) {
    let Some(mut catalogs) = evictor.upgrade().map(|it| it.node.watch_catalog()) else {
        return;
    };
    let mut latest = Measurements::new();
    loop {
        let has_cache =
            catalogs.wait_for(|it| it.keyspaces().iter().any(|it| it.evict_above_bytes > 0));
        let Ok(catalog) = has_cache.await.map(|catalog| catalog.clone()) else {
            return;
        };
        let Some(evictor) = evictor.upgrade() else {
            return;
        };
        let (mut earlier, mut scan_time) = (std::mem::take(&mut latest), Duration::ZERO);
        for keyspace in catalog.keyspaces() {
            if keyspace.evict_above_bytes == 0 || keyspace.is_closed() {
                continue;
            }
            let ranges = &keyspace.ranges;
            let coordinator = ranges.iter().find_map(|range| evictor.first_reachable(range));
            if coordinator != Some(evictor.node.node_id()) {
                continue;
            }
            let started = Instant::now();
            let measured = evictor.measure_all(ranges, &mut earlier).await;
            // Any further time was spent waiting for a failed node, which is no reason to pause.
            let work: Duration = measured.values().map(|it| it.work).sum();
            scan_time += started.elapsed().min(work);
            evictor.evict(ranges, &measured, keyspace.evict_above_bytes).await;
            latest.extend(measured);
        }
        drop(evictor);
        tokio::time::sleep(CHECK_INTERVAL.max(scan_time * PAUSE_FACTOR)).await;
    }
}

/// Decides which keys of a cache to evict.
pub(crate) struct Evictor {
    node: RaftNode,
    cache_scanner: Arc<CacheScanner>,
    strong: Arc<StrongPath>,
}

impl Evictor {
    pub(crate) fn new(
        node: RaftNode,
        cache_scanner: Arc<CacheScanner>,
        strong: Arc<StrongPath>,
    ) -> Evictor {
        Evictor { node, cache_scanner, strong }
    }

    fn first_reachable(&self, range: &RangeView) -> Option<NodeId> {
        let mut replicas = range.replicas.iter().copied();
        replicas.find(|node| self.node.peer_reachable(*node))
    }

    /// Measures the ranges that respond. Takes those that have not changed from `earlier`.
    async fn measure_all(&self, ranges: &[RangeView], earlier: &mut Measurements) -> Measurements {
        let mut scans = Vec::with_capacity(ranges.len());
        for range in ranges {
            if let Some(node) = self.first_reachable(range) {
                let earlier = earlier.remove(&range.id).filter(|it| it.node == node);
                scans.push(async move { (range.id, self.measure(node, range, earlier).await) });
            }
        }
        let mut scans = stream::iter(scans).buffer_unordered(CONCURRENT_SCANS_MAX);
        let mut measured = Measurements::new();
        while let Some((range, result)) = scans.next().await {
            match result {
                Ok(measurement) => _ = measured.insert(range, measurement),
                Err(error) => self.node.record_task(Task::Eviction, range, Some(error.to_string())),
            }
        }
        measured
    }

    async fn measure(
        &self,
        node: NodeId,
        range: &RangeView,
        earlier: Option<Measurement>,
    ) -> Result<Measurement, GatewayError> {
        let now = self.node.now();
        let scan = CacheScan {
            start: range.interval.start.clone(),
            now: now.0,
            known_changes: earlier.as_ref().and_then(|it| it.changes),
            cutoff: None,
        };
        let started = Instant::now();
        let (result, steps) = self.scan_to_end(node, range.id, scan).await?;
        let changes = result.changes;
        let unchanged = earlier.filter(|it| changes.is_some() && it.changes == changes);
        let (now, bytes_by_age) =
            unchanged.map_or((now, result.bytes_by_age), |it| (it.now, it.bytes_by_age));
        let in_transit = self.node.distances().round_trip_to(node) * steps;
        let work = started.elapsed().saturating_sub(in_transit).min(SCAN_SLICE * steps);
        Ok(Measurement { node, changes, now, bytes_by_age, work })
    }

    /// Evicts keys if the measured ranges exceed `max_bytes` together.
    async fn evict(&self, ranges: &[RangeView], measured: &Measurements, max_bytes: u64) {
        let mut cutoffs = cutoffs(measured, max_bytes);
        let mut scans = Vec::with_capacity(ranges.len());
        for range in ranges {
            let Some(measurement) = measured.get(&range.id) else {
                continue;
            };
            let scan = CacheScan {
                start: range.interval.start.clone(),
                now: measurement.now.0,
                known_changes: None,
                cutoff: cutoffs.remove(&range.id),
            };
            scans.push(async move {
                let mut error = None;
                if scan.cutoff.is_some() {
                    error = self.scan_to_end(measurement.node, range.id, scan).await.err();
                }
                self.node.record_task(Task::Eviction, range.id, error.map(|it| it.to_string()));
            });
        }
        stream::iter(scans).buffer_unordered(CONCURRENT_SCANS_MAX).collect::<()>().await;
    }

    /// Runs all steps of a scan on one node. Returns the sum of their results, and their number.
    async fn scan_to_end(
        &self,
        node: NodeId,
        range: RangeId,
        scan: CacheScan,
    ) -> Result<(CacheScanResult, u32), GatewayError> {
        let (mut total, mut steps) = (self.scan_step(node, range, scan).await?, 1);
        while let Some(scan) = total.next.take() {
            let result = self.scan_step(node, range, scan).await?;
            for (age, bytes) in result.bytes_by_age {
                *total.bytes_by_age.entry(age).or_default() += bytes;
            }
            total.next = result.next;
            steps += 1;
        }
        Ok((total, steps))
    }

    async fn scan_step(
        &self,
        node: NodeId,
        range: RangeId,
        scan: CacheScan,
    ) -> Result<CacheScanResult, GatewayError> {
        if node == self.node.node_id() {
            return self.cache_scanner.scan_cache(range, scan).await;
        }
        let (step, now) = (Step::CacheScan(scan), Instant::now());
        match self.strong.run_remote_step(node, range, &step, now, now + RESPONSE_TIMEOUT).await {
            Ok(Answer::CacheScanned(result)) => Ok(result),
            Ok(_) => Err(GatewayError::internal("unexpected response to a cache scan")),
            Err(AttemptError::Rejected(error)) => Err(error),
            Err(_) => Err(GatewayError::TimedOut),
        }
    }
}
