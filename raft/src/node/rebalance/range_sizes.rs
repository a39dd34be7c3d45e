//! Measures the ranges that this node leads, for operators and placement. Measuring is incremental and runs
//! only while sizes are being requested. A reported size is the last measurement plus the bytes flushed
//! since.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_storage::engine::{RangeTable, SplitPoint};
use quorate_types::Mode;
use quorate_types::key::key_of_record;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::group::Group;
use crate::group::rebalance_state::Size;
use crate::node::Inner;

/// Measuring stops if sizes have not been requested for this long.
const REQUEST_AGE_MAX: Duration = Duration::from_secs(15);
/// Measuring pauses after this much work.
const WORK_MAX: Duration = Duration::from_millis(200);
/// Length of that pause, as a multiple of the time worked.
const PAUSE_FACTOR: u32 = 4;

/// When sizes were last requested, and when measuring may resume.
#[derive(Debug, Default)]
pub(crate) struct SizeRequests {
    last: Mutex<Option<Instant>>,
    paused_until: Mutex<Option<Instant>>,
    is_busy: AtomicBool,
}

impl SizeRequests {
    /// Records a request for sizes.
    pub(crate) fn record_request(&self) {
        *self.last.lock() = Some(Instant::now());
    }

    fn is_due(&self, now: Instant) -> bool {
        let is_wanted = self
            .last
            .lock()
            .is_some_and(|last| now.duration_since(last) < REQUEST_AGE_MAX);
        let is_paused = self.paused_until.lock().is_some_and(|until| now < until);
        is_wanted && !is_paused && !self.is_busy.load(Ordering::Relaxed)
    }
}

impl Inner {
    /// The table and the rows that hold a range's keys. Those of an `eventual` range are not in its Raft group.
    fn stored_keys(&self, group: &Group) -> (RangeTable, (Bytes, Bytes)) {
        let records = self.eventual.get();
        let records = records.and_then(|store| store.records_table(group.range));
        records.unwrap_or_else(|| (group.table().clone(), group.table().interval()))
    }

    /// An upper bound on the growth of a range since it was opened, in bytes.
    pub(crate) fn flushed_bytes(&self, group: &Group) -> u64 {
        self.stored_keys(group).0.flushed_bytes()
    }

    /// Scans a range for its size and its middle key, and records the size. `None` if that is not possible now.
    pub(crate) async fn measure_range(&self, group: &Group) -> Option<SplitPoint> {
        let view = self.catalog.borrow().clone();
        let mode = view.range(group.range).map(|(it, _)| it.options.mode);
        if mode == Some(Mode::Eventual) && self.eventual.get().is_none() {
            return None;
        }
        let (table, rows) = self.stored_keys(group);
        let flushed = table.flushed_bytes();
        let log_error =
            |error| tracing::debug!(range = %group.range, %error, "failed to measure range size");
        let measured = table.split_point_within(rows).await;
        let SplitPoint { bytes, middle } = measured.map_err(log_error).ok()?;
        *group.size_estimate.0.lock() = Some(Size {
            bytes,
            flushed,
            is_split_attempted: false,
        });
        let middle = middle.map(|row| row.slice_ref(key_of_record(&row).unwrap_or(&row)));
        Some(SplitPoint { bytes, middle })
    }

    /// If sizes were requested, measures some of the ranges that this node leads whose size is unknown or has
    /// changed.
    pub(crate) fn measure_requested_sizes(self: &Arc<Self>) {
        if !self.size_requests.is_due(Instant::now()) {
            return;
        }
        let is_due = |group: &Arc<Group>| {
            group.is_leader() && group.size_estimate.has_changed(self.flushed_bytes(group))
        };
        let due: Vec<_> = self.all_groups().into_iter().filter(is_due).collect();
        if due.is_empty() {
            return;
        }
        self.size_requests.is_busy.store(true, Ordering::Relaxed);
        let inner = self.clone();
        tokio::spawn(async move {
            let started = Instant::now();
            for group in due {
                inner.measure_range(&group).await;
                if started.elapsed() >= WORK_MAX {
                    break;
                }
            }
            let pause = started.elapsed() * PAUSE_FACTOR;
            *inner.size_requests.paused_until.lock() = Some(Instant::now() + pause);
            inner.size_requests.is_busy.store(false, Ordering::Relaxed);
        });
    }
}
