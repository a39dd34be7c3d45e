//! The queues in which linearizable reads of several ranges share their attempts to pause writes. The protocol
//! is in `strong::linearizable_snapshot`.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};

use quorate_cluster::catalog::RangeView;
use quorate_types::{RangeId, Revision};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

/// One queue for each set of ranges that reads through this gateway are waiting to pause.
#[derive(Default)]
pub(crate) struct SnapshotQueues(Mutex<BTreeMap<Vec<RangeId>, Weak<Queue>>>);

#[derive(Default)]
pub(crate) struct Queue {
    /// Counts the attempts that have begun.
    pub(crate) attempts: AtomicU64,
    /// Held by the read that makes attempts.
    pub(crate) turn: tokio::sync::Mutex<Turn>,
}

#[derive(Default)]
pub(crate) struct Turn {
    /// The number of the last attempt that succeeded; 0: none.
    pub(crate) attempt: u64,
    /// The revision that it chose.
    pub(crate) revision: Revision,
    /// The next pause begins no earlier.
    pub(crate) rest_until: Option<Instant>,
}

impl SnapshotQueues {
    pub(crate) fn queue_for(&self, ranges: &[&RangeView]) -> Arc<Queue> {
        let mut ids: Vec<RangeId> = ranges.iter().map(|range| range.id).collect();
        ids.sort_unstable();
        let mut queues = self.0.lock();
        queues.retain(|_, queue| queue.strong_count() > 0);
        let known = queues.entry(ids).or_default();
        let queue = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&queue);
        queue
    }
}
