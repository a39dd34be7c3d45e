//! Bulk growth of an overlay's clock: at the end of a repair, and when the log has closed incarnations. Every
//! row must first join the committed state. Otherwise a row that lacks a value which the grown clock covers
//! would mark that value as dead.
//!
//! Not here: when a clock may grow (`repair`, `retire_incarnations`).

use bytes::Bytes;
use quorate_storage::log::LogEntry;
use quorate_types::causal::{Clock, Record, overlay};

use super::overlay::MERGE_ROWS_MAX;
use super::{Replica, State, SyncHandle};
use crate::error::EventualError;
use crate::replica::log_entry::Step;
use crate::replica::rows::RowKeys;

impl Replica {
    /// If `should_join` is set, joins the committed state into every row. Returns the keys of all rows, and the
    /// resulting WAL entries.
    pub(super) fn join_committed(
        &self,
        state: &mut State,
        should_join: bool,
    ) -> Result<(Vec<Bytes>, Vec<LogEntry>), EventualError> {
        let mut keys = Vec::with_capacity(state.overlay.rows);
        self.for_each_row(self.rows.records_from(&[]), |row, _| {
            keys.push(RowKeys::key_of(&row));
            Ok(())
        })?;
        // Read everything before the first row changes, so that a failed read loses no WAL entries.
        let joined = keys.iter().filter(|_| should_join).map(|key| {
            let state = self.committed(key)?.0.encode();
            let key = key.clone();
            Ok(Step::Join { key, state })
        });
        let joined = joined.collect::<Result<Vec<_>, EventualError>>()?;
        let mut entries = Vec::new();
        for step in joined {
            entries.extend(self.stage_step(state, &step)?);
        }
        Ok((keys, entries))
    }

    /// Appends the entries after the clock has grown, and queues the rows for absorption again, because they
    /// now mark more dots as dead.
    pub(super) fn finish_clock_growth(
        &self,
        state: &mut State,
        keys: Vec<Bytes>,
        entries: Vec<LogEntry>,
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
        let (keys, mut entries) = self.join_committed(state, true)?;
        let clock = closed_dots.encode();
        let closed = self.stage_step(state, &Step::Merge { clock })?;
        entries.extend(closed);
        state.overlay.discard_pass();
        Ok(self.finish_clock_growth(state, keys, entries))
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
