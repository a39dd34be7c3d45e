//! The overlay mark of a `mixed` range: a log index that covers every majority write which this primary has stored
//! outside the log. Raft responses carry it, so that quorum requests can rely on the log alone.
//!
//! The mark is raised before such a write is acknowledged. To lower it, the replica notes the state of all rows, and
//! waits until the log covers each. Later writes to those rows do not delay that.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate_types::causal::{Actor, Dot, KeyState, MARK_UNABSORBED, Record, Value};

use super::overlay::MERGE_ROWS_MAX;
use super::rows::RowKeys;
use super::{Replica, State};
use crate::error::EventualError;

/// What the log must cover before the mark is lowered.
pub(super) struct MarkProgress {
    /// Whether a majority write may have arrived since `rows` was noted.
    is_raised: bool,
    /// Whether one has arrived since the last check.
    is_busy: bool,
    /// States without payloads.
    rows: Vec<(Bytes, KeyState)>,
    /// The highest log index that a row has needed.
    index: u64,
}

impl Default for MarkProgress {
    fn default() -> MarkProgress {
        MarkProgress { is_raised: true, is_busy: false, rows: Vec::new(), index: 0 }
    }
}

/// Whether a key's committed state has all effects of a row.
fn covers(committed: &KeyState, row: &KeyState) -> bool {
    let is_dead = |dot: Dot| row.context().contains(dot) && !row.is_live(dot);
    row.context().without_actor(Actor::LOG).is_subset(committed.context())
        && !committed.live().any(|(dot, _)| is_dead(*dot))
}

impl Replica {
    /// The current mark. Takes no lock.
    pub(crate) fn mark(&self) -> u64 {
        self.mark.load(Ordering::SeqCst)
    }

    /// Whether it is a filled replica of a `mixed` range that has never stored anything.
    pub(crate) fn is_blank_primary(&self) -> bool {
        let state = self.state.lock();
        self.has_log() && state.filled && state.index == 0
    }

    /// Records that the rows may include a majority write which the log lacks.
    pub(crate) fn raise_mark(&self) {
        self.raise_mark_locked(&mut self.state.lock());
    }

    pub(super) fn raise_mark_locked(&self, state: &mut State) {
        self.mark_busy();
        (state.mark.is_raised, state.mark.is_busy) = (true, true);
        self.mark.store(MARK_UNABSORBED, Ordering::SeqCst);
    }

    /// As [`Replica::lower_mark`], unless the mark was raised since the last call: under a stream of majority writes,
    /// reading the rows would be wasted. Call it periodically.
    pub(crate) fn lower_mark_if_quiet(&self) -> Result<(), EventualError> {
        let is_busy = std::mem::take(&mut self.state.lock().mark.is_busy);
        if is_busy { Ok(()) } else { self.lower_mark() }
    }

    /// Lowers the mark if the log has caught up.
    ///
    /// # Errors
    /// [`EventualError`] if a row or the committed state cannot be read.
    pub(crate) fn lower_mark(&self) -> Result<(), EventualError> {
        let Some(log) = self.committed_state.as_ref().filter(|_| self.mark() == MARK_UNABSORBED)
        else {
            return Ok(());
        };
        let state = &mut *self.state.lock();
        if !state.filled || state.tree_build_cursor.is_some() {
            return Ok(());
        }
        loop {
            while let Some((key, row)) = state.mark.rows.last() {
                let (committed, index) = self.committed(key)?;
                if !covers(&committed, row) {
                    return Ok(());
                }
                state.mark.index = state.mark.index.max(index);
                state.mark.rows.pop();
            }
            if !state.mark.is_raised {
                break;
            }
            if state.overlay.rows > MERGE_ROWS_MAX {
                return Ok(());
            }
            state.mark.rows = self.row_states(state)?;
            state.mark.is_raised = false;
        }
        // The durable state covers the rows that were trimmed.
        let (_, durable) = log.applied_and_durable(self.range);
        self.mark.store(state.mark.index.max(durable), Ordering::SeqCst);
        Ok(())
    }

    fn row_states(&self, state: &State) -> Result<Vec<(Bytes, KeyState)>, EventualError> {
        let mut rows = Vec::new();
        self.for_each_row(self.rows.records_from(&[]), |row, version| {
            let record = Record::decode(&version.value)?;
            let live = record.live();
            let live = live.map(|(dot, it)| (*dot, Value { payload: Bytes::new(), ..it.clone() }));
            let key = Bytes::copy_from_slice(&RowKeys::key_of(&row));
            rows.push((key, KeyState::new(live, record.context(&state.clock))));
            Ok(())
        })?;
        Ok(rows)
    }
}
