//! Which of its own amounts an incarnation may fold into an increment. Pure code.
//!
//! An amount that two increments fold is counted twice. An increment is planned from the replica's view or from its
//! hints, and neither has the folds of the other. So each has a floor, and has every fold of the amounts above it.
//!
//! Not here: ladders and slow disks (`coordinator::write::folds`).

/// A floor above all counters.
pub(crate) const NO_FOLDS: u64 = u64::MAX;
/// A stored floor that falls to the last counter at the next write.
const UNSET: u64 = u64::MAX;

/// The floors of one replica. They need not survive a restart, because an incarnation folds only its own amounts.
#[derive(Clone, Copy)]
pub(super) struct FoldFloors {
    view: u64,
    hints: u64,
}

impl FoldFloors {
    /// The floors of a replica that is opened after the incarnation has issued the counters up to `last` elsewhere.
    pub(super) const fn new(last: u64) -> FoldFloors {
        FoldFloors { view: last, hints: UNSET }
    }

    /// The floor of a write that is planned from the filled view. `last` is the last counter issued.
    pub(super) fn of_view(&mut self, last: u64) -> u64 {
        self.view = self.view.min(last);
        self.view
    }

    /// The floor of a write that is planned from the hints. `last` is the last counter issued.
    pub(super) fn of_hints(&mut self, last: u64) -> u64 {
        self.hints = self.hints.min(last);
        self.hints
    }

    /// Records that the view may lack a fold: it was stored as a hint, or the replica has left its range and
    /// would be filled again from others.
    pub(super) fn reset_view(&mut self) {
        self.view = UNSET;
    }

    /// Records that the hints lack a fold, which was stored in the view.
    pub(super) fn reset_hints(&mut self) {
        self.hints = UNSET;
    }

    /// Records that the hints may lack a fold of the amounts up to `counter`.
    pub(super) fn raise_hints(&mut self, counter: u64) {
        self.hints = self.hints.max(counter);
    }

    /// Records that the view has received the rows of `parent`.
    pub(super) fn inherit(&mut self, parent: FoldFloors) {
        self.view = self.view.max(parent.view);
    }
}

#[cfg(test)]
mod tests;
