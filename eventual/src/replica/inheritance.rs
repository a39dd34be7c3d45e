//! The successor's side of a transfer: receives the rows of an ancestor range, and then its clock.
//!
//! Not here: reading the ancestor's rows (`transfer`), and which successor gets them when (`registry`).

use std::sync::atomic::Ordering;

use quorate_types::causal::{Actor, Clock, Dots, KeyState, Record};

use super::clock_growth::JoinedRows;
use super::{Replica, State, SyncHandle};
use crate::error::EventualError;
use crate::replica::log_entry::Step;
use crate::replica::rows::RowKeys;

/// The dots of a state's values that the eventual store wrote.
pub(super) fn eventual_values(state: &KeyState) -> Dots {
    let dots = state.live().map(|(dot, _)| *dot);
    dots.collect::<Dots>().without_actor(Actor::LOG)
}

impl Replica {
    /// Whether it has inherited all of this node's state from its ancestor ranges.
    pub(crate) fn has_inherited(&self) -> bool {
        self.has_inherited.load(Ordering::Acquire)
    }

    pub(crate) fn set_inherited(&self) {
        self.has_inherited.store(true, Ordering::Release);
    }

    /// Whether it is an unfinished copy of an ancestor. Its records mean nothing without the ancestor's clock,
    /// so only the transfer may change them.
    pub(crate) fn is_copy(&self) -> bool {
        self.state.lock().is_copy
    }

    /// Whether it has no state of its own, so that an ancestor's records can be copied to it unchanged.
    pub(crate) fn is_blank(&self) -> bool {
        let state = self.state.lock();
        state.is_copy || state.index == 0 && !state.filled
    }

    /// Whether the range has a Raft log of which this node has no replica.
    pub(crate) fn lacks_log(&self) -> bool {
        self.committed_state.as_ref().is_some_and(|it| it.taken_in(self.range).is_none())
    }

    /// Whether this replica, whose clock has the dots `known`, has already held a parent's row and trimmed it.
    pub(super) fn was_trimmed(
        &self,
        known: &Dots,
        key: &[u8],
        row: &KeyState,
        inherits_clock: bool,
    ) -> Result<bool, EventualError> {
        if known.is_empty() || self.row(key)?.is_stored {
            return Ok(false);
        }
        let values = eventual_values(row);
        // A delete's dot is only in the row's context, among the dots of the parent's other keys. Those are known
        // only if the parent's clock is inherited. Otherwise the clock has grown through values, and those
        // arrive only after all deletes.
        if values.is_empty() && inherits_clock {
            return Ok(row.context().without_actor(Actor::LOG).is_subset(known));
        }
        Ok(values.is_subset(known))
    }

    /// Applies steps with one WAL append, without waiting for it.
    ///
    /// # Errors
    /// The error of the first step that fails. The steps before it are applied.
    pub(super) fn receive(&self, steps: &[Step]) -> Result<(), EventualError> {
        let (mut state, mut entries) = (self.state.lock(), Vec::new());
        self.raise_mark_locked(&mut state);
        let staged = steps.iter().try_for_each(|step| {
            entries.extend(self.stage_step(&mut state, step)?);
            Ok(())
        });
        if !entries.is_empty() {
            self.appends.append(entries, Box::new(|_| {}));
        }
        staged
    }

    /// Completes a transfer from `parent`. The clock is merged last, as in a repair, so that it never covers a
    /// row that is missing. The dot counter continues from the parent's.
    pub(super) fn inherit(
        &self,
        parent: &State,
        inherits_clock: bool,
        becomes_filled: bool,
    ) -> Result<(), EventualError> {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        state.count.skip_to(parent.count.last());
        state.fold_floors.inherit(parent.fold_floors);
        let mut steps =
            Vec::from_iter(inherits_clock.then(|| Step::Inherit { clock: parent.clock.encode() }));
        if state.is_copy {
            state.visible.continue_from(&parent.visible);
        }
        if becomes_filled {
            // A crash may cut off the second step. A copy is then made again, but must not end up unfilled.
            let position = if state.is_copy { 0 } else { steps.len() };
            steps.insert(position, Step::Filled);
        }
        let mut joined = JoinedRows::default();
        if self.has_log() && inherits_clock {
            joined = self.join_committed(state, false)?.unwrap_or_default();
        }
        let staged = steps.iter().try_for_each(|step| {
            joined.entries.extend(self.stage_step(state, step)?);
            Ok(())
        });
        let _: SyncHandle = self.finish_clock_growth(state, joined);
        staged
    }

    /// Empties and completes a copy whose ancestor is not on this node. An ancestor is removed only after its
    /// successors are complete on disk, so it had no synced writes.
    ///
    /// # Errors
    /// [`EventualError`] if a row cannot be read.
    pub(crate) fn complete_empty_copy(&self) -> Result<(), EventualError> {
        self.for_each_row(self.rows.records_from(&[]), |row, _| {
            let (key, record) = (RowKeys::key_of(&row), Record::default().encode());
            self.receive(&[Step::Seed { key, record }])
        })?;
        let clock = Clock::default().encode();
        self.receive(&[Step::Inherit { clock }])
    }
}
