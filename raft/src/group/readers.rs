//! Whether anything reads from a replica. If not, its leader need not hurry to tell it of commits (`congestion`).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

/// A replica expects further reads for this long after a read, and after it was opened.
const EXPECTED_FOR: Duration = Duration::from_secs(30);

/// The recent reads of one replica.
#[derive(Debug)]
pub(crate) struct Readers {
    has_new_read: AtomicBool,
    last_read: Mutex<Instant>,
}

impl Default for Readers {
    fn default() -> Readers {
        Readers { has_new_read: AtomicBool::new(false), last_read: Mutex::new(Instant::now()) }
    }
}

impl Readers {
    /// Records a read, without a lock or a clock.
    pub(crate) fn record(&self) {
        if !self.has_new_read.load(Ordering::Relaxed) {
            self.has_new_read.store(true, Ordering::Relaxed);
        }
    }

    /// Whether further reads are expected. A read counts from the first call after it.
    pub(crate) fn are_expected(&self) -> bool {
        let (mut last_read, now) = (self.last_read.lock(), Instant::now());
        if self.has_new_read.swap(false, Ordering::Relaxed) {
            *last_read = now;
        }
        now - *last_read < EXPECTED_FOR
    }
}
