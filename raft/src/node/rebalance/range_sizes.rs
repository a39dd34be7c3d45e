//! Measures the ranges that this node leads, for operators and placement. Measuring is incremental and runs
//! only while sizes are being requested. A reported size is the last measurement plus the bytes flushed
//! since.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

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
    /// If sizes were requested, measures some of the ranges that this node leads whose size is unknown or has
    /// changed.
    pub(crate) fn measure_requested_sizes(self: &Arc<Self>) {
        if !self.size_requests.is_due(Instant::now()) {
            return;
        }
        let is_due = |group: &Arc<crate::group::Group>| {
            group.is_leader()
                && group
                    .size_estimate
                    .has_changed(group.table().flushed_bytes())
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
