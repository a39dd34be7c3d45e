//! Bulk growth of an overlay's clock: at the end of a repair, and when the log has closed incarnations. Every
//! row must first join the committed state. Otherwise a row that lacks a value which the grown clock covers
//! would mark that value as dead.
//!
//! Not here: when a clock may grow (`repair`, `retire_incarnations`).

use bytes::Bytes;
use quorate_storage::log::LogEntry;
use quorate_types::causal::{Clock, KeyState, Record, overlay};

use super::overlay::MERGE_ROWS_MAX;
use super::{Replica, State, SyncHandle};
use crate::error::EventualError;
use crate::replica::log_entry::Step;
use crate::replica::rows::RowKeys;

/// One pass may always rewrite this much, however small the memtables are.
const JOINED_BYTES_MIN: usize = 4 << 20;

/// An overlay whose rows have all joined the committed state.
#[derive(Default)]
pub(super) struct JoinedRows {
    keys: Vec<Bytes>,
    /// The resulting WAL entries.
    pub(super) entries: Vec<LogEntry>,
}

/// Whether a join with `committed` adds a value to the row, or removes one. If it only adds dead dots, the row lacks
/// nothing, and is not worth rewriting.
fn changes_values(row: &Record, clock: &Clock, committed: &KeyState) -> bool {
    let is_replaced = |dot| committed.context().contains(dot) && !committed.is_live(dot);
    committed.live().any(|(dot, _)| !row.knows(clock, *dot))
        || row.live().any(|(dot, _)| is_replaced(*dot))
}

impl Replica {
    /// If `should_join` is set, joins the committed state into every row. Returns `None` if that would rewrite more
    /// than one flush takes. Only that much is then joined, so the clock must not grow before a later call.
    pub(super) fn join_committed(
        &self,
        state: &mut State,
        should_join: bool,
    ) -> Result<Option<JoinedRows>, EventualError> {
        let bytes_max = self.table.flush_threshold_bytes().max(JOINED_BYTES_MIN);
        let mut keys = Vec::with_capacity(state.overlay.rows);
        let (mut steps, mut bytes, mut is_complete) = (Vec::new(), 0, true);
        // Read everything before the first row changes, so that a failed read loses no WAL entries.
        self.for_each_row(self.rows.records_from(&[]), |row, version| {
            let key = RowKeys::key_of(&row);
            is_complete &= bytes < bytes_max;
            if should_join && is_complete {
                let committed = self.committed(&key)?.0;
                if changes_values(&Record::decode(&version.value)?, &state.clock, &committed) {
                    let committed = committed.encode();
                    bytes += committed.len().max(version.value.len());
                    steps.push(Step::Join { key: key.clone(), state: committed });
                }
            }
            keys.push(key);
            Ok(())
        })?;
        let mut entries = Vec::new();
        for step in steps {
            entries.extend(self.stage_step(state, &step)?);
        }
        if !is_complete {
            self.appends.append(entries, Box::new(|_| {}));
            return Ok(None);
        }
        Ok(Some(JoinedRows { keys, entries }))
    }

    /// Appends the entries after the clock has grown, and queues the rows for absorption again, because they
    /// now mark more dots as dead.
    pub(super) fn finish_clock_growth(
        &self,
        state: &mut State,
        JoinedRows { keys, entries }: JoinedRows,
    ) -> SyncHandle {
        if !entries.is_empty() {
            state.overlay.proposed_base = None;
            keys.into_iter().for_each(|key| state.overlay.absorb_queue.insert(key));
        }
        let (done, synced) = SyncHandle::pair();
        self.appends.append(entries, done);
        synced
    }

    /// Closes the dots that the committed state on this disk has closed.
    ///
    /// # Errors
    /// [`EventualError`] if there are currently too many rows, or one cannot be read.
    pub(crate) fn close_overlay_dots(
        &self,
        closed_dots: &Clock,
    ) -> Result<SyncHandle, EventualError> {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        self.check_few_rows(state)?;
        let mut joined =
            self.join_committed(state, true)?.ok_or(EventualError::Filling(self.range))?;
        let clock = closed_dots.encode();
        let closed = self.stage_step(state, &Step::Merge { clock })?;
        joined.entries.extend(closed);
        state.overlay.discard_pass();
        Ok(self.finish_clock_growth(state, joined))
    }

    /// The rows that the locally applied committed state does not fully cover, as keys with encoded states.
    ///
    /// # Errors
    /// As [`Replica::close_overlay_dots`].
    pub(crate) fn unabsorbed(&self) -> Result<Vec<(Bytes, Bytes)>, EventualError> {
        let state = self.state.lock();
        self.check_few_rows(&state)?;
        let base = state.clock.base();
        let mut rows = Vec::new();
        self.for_each_row(self.rows.records_from(&[]), |row, version| {
            let (key, record) = (RowKeys::key_of(&row), Record::decode(&version.value)?);
            let committed = self.committed(&key)?.0;
            if !overlay::is_absorbed(&record, &base, &committed) {
                rows.push((key, record.state(&state.clock).encode()));
            }
            Ok(())
        })?;
        Ok(rows)
    }

    /// Checks that the overlay is small enough to process in one pass while writers wait.
    fn check_few_rows(&self, state: &State) -> Result<(), EventualError> {
        if state.tree_build_cursor.is_none() && state.overlay.rows <= MERGE_ROWS_MAX {
            Ok(())
        } else {
            Err(EventualError::Filling(self.range))
        }
    }
}
