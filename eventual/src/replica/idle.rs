//! Whether a replica of a `mixed` range is idle: its log has everything, and periodic tasks rarely visit it.

use std::sync::atomic::Ordering;

use quorate_types::causal::MARK_UNABSORBED;

use super::{Phase, Replica};

impl Replica {
    /// Whether it had no rows, hints or unflushed data at the last check, and has not changed since. Takes no lock.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_idle.load(Ordering::Relaxed)
    }

    /// Call it under the lock, with each change.
    pub(super) fn mark_busy(&self) {
        self.is_idle.store(false, Ordering::Relaxed);
    }

    /// Checks whether it is idle, given its current phase.
    pub(crate) fn update_idle(&self, phase: Phase) {
        let (index, needs_absorption) = (self.index(), self.needs_absorption());
        let state = self.state.lock();
        let is_idle = self.has_log()
            && !needs_absorption
            && state.index == index
            && phase == Phase::Serving
            && state.hints.is_empty()
            && self.mark() != MARK_UNABSORBED
            && self.table.memory_bytes() == 0;
        self.is_idle.store(is_idle, Ordering::Relaxed);
    }
}
