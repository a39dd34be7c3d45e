//! Makes an update of a set or map safe to apply in any order.
//!
//! A context does not record which part a replaced dot belonged to. If a delta lists all replaced dots, a replica
//! that has missed an update of another part loses that part. If it lists only the live dots of its own part, a
//! replica that has missed an update of the same part keeps a replaced value. So a delta lists only its own dots,
//! and carries the state from which it was planned: its *basis*.

use super::write::{FULL_CONTEXTS_MAX, stored_bytes, union_all};
use super::{Dots, KeyState, PlannedDelta};

/// Reduces the contexts of an update of some parts to the live dots that it replaces, if it leaves other values
/// of `view` in place. Returns whether it did.
///
/// A fold keeps its context, because a late copy of an older sum would be counted again.
pub fn narrow_contexts(planned: &mut [PlannedDelta], view: &KeyState) -> bool {
    let live: Dots = view.live().map(|(dot, _)| *dot).collect();
    if live.is_subset(&union_all(planned.iter().map(|it| &it.context))) {
        return false;
    }
    for delta in planned.iter_mut().take(FULL_CONTEXTS_MAX).filter(|it| !it.folds) {
        delta.context = delta.context.intersection(&live);
    }
    true
}

impl KeyState {
    /// The approximate size of the live values when they are encoded, in bytes.
    pub fn live_bytes(&self) -> usize {
        self.live().map(|(_, value)| stored_bytes(&value.payload)).sum()
    }

    /// What this state adds to `known`: the values that it lacks, and the dots that it does not know to be dead.
    #[must_use]
    pub fn beyond(&self, known: &Self) -> Self {
        let mut context = self.context.without(&known.context);
        for (dot, _) in known.live() {
            if self.context.contains(*dot) && !self.is_live(*dot) {
                context.insert(*dot);
            }
        }
        let live = self.live().filter(|(dot, _)| !known.context.contains(*dot));
        Self::new(live.cloned(), context)
    }
}
