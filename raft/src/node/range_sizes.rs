//! How large the ranges are that are led here, for operators and placement: measured little by little, and only
//! while somebody asks. What an answer says is the last measure, and what was written since.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::node::Inner;

/// Whoever looks asks again before this.
const ASKED_MAX: Duration = Duration::from_secs(15);
/// After so long of measuring comes a rest.
const WORK_MAX: Duration = Duration::from_millis(200);
/// That rest, in times of how long the work took.
const REST: u32 = 4;

/// Whether somebody asks, and when measuring may go on.
#[derive(Debug, Default)]
pub(crate) struct SizesAsked {
    last: Mutex<Option<Instant>>,
    rests_until: Mutex<Option<Instant>>,
    is_busy: AtomicBool,
}

impl SizesAsked {
    /// Takes note that somebody looks at sizes.
    pub(crate) fn ask(&self) {
        *self.last.lock() = Some(Instant::now());
    }

    fn is_due(&self, now: Instant) -> bool {
        let is_wanted = self
            .last
            .lock()
            .is_some_and(|last| now.duration_since(last) < ASKED_MAX);
        let rests = self.rests_until.lock().is_some_and(|until| now < until);
        is_wanted && !rests && !self.is_busy.load(Ordering::Relaxed)
    }
}

impl Inner {
    /// Measures some ranges led here whose size is not known, or has changed, if somebody asks.
    pub(crate) fn measure_asked_ranges(self: &Arc<Self>) {
        if !self.sizes_asked.is_due(Instant::now()) {
            return;
        }
        let is_due = |group: &Arc<crate::group::Group>| {
            group.is_leader() && group.measured.has_changed(group.table().flushed_bytes())
        };
        let due: Vec<_> = self.all_groups().into_iter().filter(is_due).collect();
        if due.is_empty() {
            return;
        }
        self.sizes_asked.is_busy.store(true, Ordering::Relaxed);
        let inner = self.clone();
        tokio::spawn(async move {
            let began = Instant::now();
            for group in due {
                inner.measure_range(&group).await;
                if began.elapsed() >= WORK_MAX {
                    break;
                }
            }
            let rest = began.elapsed() * REST;
            *inner.sizes_asked.rests_until.lock() = Some(Instant::now() + rest);
            inner.sizes_asked.is_busy.store(false, Ordering::Relaxed);
        });
    }
}
