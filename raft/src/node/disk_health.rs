//! The condition of a node's own disk, as `disk_stall` and `disk_space` last found it.

use std::sync::atomic::{AtomicBool, Ordering};

/// Whether requests should avoid this node's disk.
#[derive(Debug, Default)]
pub(crate) struct DiskHealth {
    is_slow: AtomicBool,
    is_responding: AtomicBool,
    is_stalled: AtomicBool,
    is_bypassed: AtomicBool,
    /// Notified after each sample while this disk is full, or that of any node is slow.
    pub(super) trouble: tokio::sync::Notify,
}

impl DiskHealth {
    pub(crate) fn is_slow(&self) -> bool {
        self.is_slow.load(Ordering::Relaxed)
    }

    /// Whether the disk is slow, but still takes writes.
    pub(crate) fn is_slow_but_responding(&self) -> bool {
        self.is_slow() && self.is_responding.load(Ordering::Relaxed) && !self.is_bypassed()
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Relaxed)
    }

    /// Whether this node is out of space and most others are not.
    pub(crate) fn is_bypassed(&self) -> bool {
        self.is_bypassed.load(Ordering::Relaxed)
    }

    pub(crate) fn set_progress(&self, is_slow: bool, is_responding: bool, is_stalled: bool) {
        self.is_responding.store(is_responding, Ordering::Relaxed);
        self.is_slow.store(is_slow, Ordering::Relaxed);
        self.is_stalled.store(is_stalled, Ordering::Relaxed);
    }

    pub(crate) fn set_bypassed(&self, is_bypassed: bool) {
        self.is_bypassed.store(is_bypassed, Ordering::Relaxed);
    }
}
