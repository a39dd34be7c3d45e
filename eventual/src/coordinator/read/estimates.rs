//! A cache of the staleness estimates that read receipts report.
//!
//! Not here: how an estimate is computed (`staleness`).

use std::collections::HashMap;
use std::time::Duration;

use quorate_types::RangeId;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::coordinator::read::Reader;
use crate::coordinator::staleness::{ReplicaMeasurements, from_latencies, with_unacknowledged};
use crate::quorum::Holders;

/// How long an estimate is cached. Computing one costs about as much as twenty reads.
const AGE_MAX: Duration = Duration::from_secs(1);
/// Most cached estimates. A full cache is cleared.
const CACHE_ENTRIES_MAX: usize = 16_384;

#[derive(Clone, Copy, Debug)]
struct Estimate {
    computed_at: Instant,
    visible_after: Option<Duration>,
}

/// Recent estimates, by range and number of replicas read.
#[derive(Debug, Default)]
pub(crate) struct Estimates(Mutex<HashMap<(RangeId, usize), Estimate>>);

impl Estimates {
    /// Returns the cached estimate, or computes one with `compute`.
    fn get_or_compute(
        &self,
        key: (RangeId, usize),
        now: Instant,
        compute: impl FnOnce() -> Option<Duration>,
    ) -> Option<Duration> {
        let cached = self.0.lock().get(&key).copied();
        if let Some(cached) = cached.filter(|cached| now < cached.computed_at + AGE_MAX) {
            return cached.visible_after;
        }
        // Compute without the lock. Concurrent callers may repeat the work, with the same result.
        let visible_after = compute();
        let mut all = self.0.lock();
        if all.len() == CACHE_ENTRIES_MAX {
            all.clear();
        }
        let computed_at = now;
        all.insert(key, Estimate { computed_at, visible_after });
        visible_after
    }
}

impl Reader {
    /// Measurements of a range's primaries, then of its stand-ins in order.
    pub(crate) fn measurements(&self, holders: &Holders) -> Vec<ReplicaMeasurements> {
        let all = holders.primaries.iter().map(|node| (*node, true));
        let all = all.chain(holders.stand_ins.iter().map(|node| (*node, false)));
        let holders = all.map(|(node, is_primary)| ReplicaMeasurements {
            node,
            is_primary,
            reachable: self.host.can_reach(node),
            reads: self.latencies.recent(node),
            copies: self.replication_stats.latencies(node),
            unacknowledged: self.replication_stats.unacknowledged(node),
        });
        holders.collect()
    }

    /// Estimates the time after which 99.9 % of reads of `reads` replicas through this node see a write that
    /// was acknowledged with one copy. `None` as in [`crate::coordinator::staleness::visible_after`]. Unreachable
    /// primaries and unacknowledged copies are checked on every call; only the part that depends on latencies
    /// is cached.
    pub(crate) fn visible_after(
        &self,
        range: RangeId,
        holders: &Holders,
        reads: usize,
    ) -> Option<Duration> {
        if !self.host.can_reach_all(&holders.primaries) {
            return None;
        }
        let compute = || from_latencies(self.host.node, &self.measurements(holders), reads);
        let estimate = self.estimates.get_or_compute((range, reads), Instant::now(), compute)?;
        let primaries = holders.primaries.iter();
        with_unacknowledged(
            estimate,
            primaries.map(|node| self.replication_stats.unacknowledged(*node)),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn expired_estimate_is_recomputed() {
        let estimates = Estimates::default();
        let key = (RangeId(1), 1);
        let get_or_compute = |millis| {
            let compute = || Some(Duration::from_millis(millis));
            estimates.get_or_compute(key, Instant::now(), compute)
        };
        assert_eq!(get_or_compute(3), Some(Duration::from_millis(3)));
        assert_eq!(get_or_compute(4), Some(Duration::from_millis(3)), "cached");
        tokio::time::advance(AGE_MAX).await;
        assert_eq!(get_or_compute(5), Some(Duration::from_millis(5)), "recomputed");
    }

    #[test]
    fn cache_size_is_bounded() {
        let estimates = Estimates::default();
        let now = Instant::now();
        for range in 0..2 * CACHE_ENTRIES_MAX as u64 {
            estimates.get_or_compute((RangeId(range), 1), now, || None);
        }
        assert!(estimates.0.lock().len() <= CACHE_ENTRIES_MAX);
    }
}
