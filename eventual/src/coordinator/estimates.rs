//! A cache of the staleness estimates that read receipts report.
//!
//! Not here: how an estimate is computed (`staleness`).

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_types::RangeId;
use tokio::time::Instant;

use crate::coordinator::staleness::{from_latencies, with_unacknowledged};
use crate::node::Inner;
use crate::quorum::Holders;

/// How long an estimate is cached. Computing one costs about as much as twenty reads.
const AGE_MAX: Duration = Duration::from_secs(1);
/// Most cached estimates. A full cache is cleared.
const REMEMBERED_MAX: usize = 16_384;

#[derive(Clone, Copy, Debug)]
struct Estimate {
    made: Instant,
    visible_after: Option<Duration>,
}

/// Recent estimates, by range and number of replicas read.
#[derive(Debug, Default)]
pub(crate) struct Estimates(Mutex<HashMap<(RangeId, usize), Estimate>>);

impl Estimates {
    /// Returns the cached estimate, or computes one with `make`.
    fn recall(
        &self,
        of: (RangeId, usize),
        now: Instant,
        make: impl FnOnce() -> Option<Duration>,
    ) -> Option<Duration> {
        let known = self.0.lock().get(&of).copied();
        if let Some(known) = known.filter(|known| now < known.made + AGE_MAX) {
            return known.visible_after;
        }
        // Compute without the lock. Concurrent callers may repeat the work, with the same result.
        let visible_after = make();
        let mut all = self.0.lock();
        if all.len() == REMEMBERED_MAX {
            all.clear();
        }
        let made = now;
        all.insert(
            of,
            Estimate {
                made,
                visible_after,
            },
        );
        visible_after
    }
}

impl Inner {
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
        let is_there = |node: &_| *node == self.node || self.peers.reachable(*node);
        if !holders.primaries.iter().all(is_there) {
            return None;
        }
        let make = || from_latencies(self.node, &self.outlook(holders), reads);
        let estimate = self
            .estimates
            .recall((range, reads), Instant::now(), make)?;
        let primaries = holders.primaries.iter();
        with_unacknowledged(
            estimate,
            primaries.map(|node| self.copy_stats.unacknowledged(*node)),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_estimate_is_made_again_when_it_is_old() {
        let estimates = Estimates::default();
        let of = (RangeId(1), 1);
        let recall = |millis| {
            let make = || Some(Duration::from_millis(millis));
            estimates.recall(of, Instant::now(), make)
        };
        assert_eq!(recall(3), Some(Duration::from_millis(3)));
        assert_eq!(recall(4), Some(Duration::from_millis(3)), "cached");
        tokio::time::advance(AGE_MAX).await;
        assert_eq!(recall(5), Some(Duration::from_millis(5)), "recomputed");
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let estimates = Estimates::default();
        let now = Instant::now();
        for range in 0..2 * REMEMBERED_MAX as u64 {
            estimates.recall((RangeId(range), 1), now, || None);
        }
        assert!(estimates.0.lock().len() <= REMEMBERED_MAX);
    }
}
