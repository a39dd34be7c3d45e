//! Round-robin compaction of delta runs into the `current` table.
//!
//! A cursor passes over the keys repeatedly, and takes their rows from all runs at once, so a leaf
//! is rewritten once per pass instead of once per flush. Each step is one transaction that does not
//! change the result of any read. The cursor therefore need not survive a restart.

use std::sync::atomic::Ordering;
use std::time::Duration;

use redb::ReadableTableMetadata;
use tokio::time::Instant;

use super::DeltaOptions;
use super::removal::Removals;
use super::rows::{Copied, RowSnapshot};
use crate::engine::EngineOptions;
use crate::engine::error::EngineError;
use crate::engine::file::EngineFile;

/// A step moves this many times the rows of a garbage collection step. Steps are large because
/// each one rewrites a few pages of many runs.
const STEP_ROWS_FACTOR: usize = 8;
/// A step that has moved this many keys ends early if another writer waits for the file, or if
/// redb's write buffer is full.
const INTERRUPTED_STEP_KEYS_MIN: usize = 1024;
/// The number of keys between two such checks.
const INTERRUPTION_CHECK_KEYS: usize = 128;
/// After this many flush intervals without a new run, all runs are compacted to speed up reads.
const IDLE_FLUSH_INTERVALS: u32 = 2;

/// The compaction state of one file.
#[derive(Debug, Default)]
pub(in crate::engine) struct Compactor {
    /// The key at which the next step starts.
    cursor: Vec<u8>,
    removals: Removals,
    /// The number of runs that the file had ever had at the last step.
    runs_created: u64,
    /// Rows to move before the next flush.
    debt_rows: u64,
    /// When the file counts as idle. `None` if it has no runs.
    idle_at: Option<Instant>,
}

impl Compactor {
    /// Whether compaction must continue before the next flush, to keep up with new runs.
    pub(in crate::engine) fn is_behind(&self) -> bool {
        self.debt_rows > 0
    }

    /// The time until the remaining runs are due, or `None` if there are none.
    pub(in crate::engine) fn time_until_idle(&self) -> Option<Duration> {
        Some(self.idle_at?.saturating_duration_since(Instant::now()))
    }

    /// Performs one step if one is due. Returns whether it did.
    ///
    /// # Errors
    /// The transaction failed. The next step then starts a new pass.
    pub(in crate::engine) fn step(
        &mut self,
        file: &EngineFile,
        options: &EngineOptions,
    ) -> Result<bool, EngineError> {
        // A failed step must not leave removals of rows that it did not copy.
        let mut state = std::mem::take(self);
        let has_stepped = state.try_step(file, options)?;
        *self = state;
        Ok(has_stepped)
    }

    fn try_step(
        &mut self,
        file: &EngineFile,
        options: &EngineOptions,
    ) -> Result<bool, EngineError> {
        self.schedule(&file.view().rows, options)?;
        let step_rows = options.collect_records_max.max(1) * STEP_ROWS_FACTOR;
        let is_behind = self.is_behind();
        let rows_max = if is_behind {
            self.debt_rows.min(step_rows as u64)
        } else if self.time_until_idle() == Some(Duration::ZERO) && !file.has_frozen() {
            step_rows as u64
        } else {
            return Ok(false);
        };
        let writer = file.writer()?;
        let transaction = writer.begin()?;
        let mut tables = writer.tables(&transaction)?;
        // Once redb's write buffer is full, it evicts pages that are still being changed, and writes them repeatedly.
        let written_bytes = || file.pages.counts.bytes_written.load(Ordering::Relaxed);
        let written_before = written_bytes();
        let is_buffer_full = || written_bytes() > written_before;
        // On a cold page cache, a whole step takes seconds.
        let is_done = |copied: &Copied| {
            copied.rows >= rows_max
                || copied.keys >= INTERRUPTED_STEP_KEYS_MIN
                    && copied.keys.is_multiple_of(INTERRUPTION_CHECK_KEYS)
                    && (file.has_waiting_writer()
                        || is_buffer_full()
                        || !is_behind && file.has_frozen())
        };
        // A new pass would copy the rows that the last one has not removed yet.
        let is_ending_pass = self.cursor.is_empty() && self.removals.has_queued();
        if !is_ending_pass {
            let copied = tables.rows.copy_to_current(&self.cursor, is_done)?;
            let end = copied.next_key.as_deref();
            self.removals.add(tables.rows.runs(), &self.cursor, end);
            self.cursor = copied.next_key.unwrap_or_default();
            self.debt_rows = self.debt_rows.saturating_sub(copied.rows);
        }
        let intervals = self.removals.take(options.deltas.cleaned_runs_max.max(1));
        tables.rows.remove_copied(&mut tables.meta, intervals)?;
        drop(tables);
        writer.commit(transaction, &[])?;
        Ok(true)
    }

    /// Accounts for the runs that were added or emptied since the last step.
    fn schedule(&mut self, rows: &RowSnapshot, options: &EngineOptions) -> Result<(), EngineError> {
        let runs = rows.runs();
        if runs.is_empty() {
            *self = Self::default();
            return Ok(());
        }
        let deltas = options.deltas.scaled_to(rows)?;
        if runs.created() != self.runs_created {
            let added = debt_for_new_runs(rows, self.runs_created, &deltas)?;
            self.debt_rows = (self.debt_rows + added).min(debt_max(rows)?);
            self.runs_created = runs.created();
            self.idle_at = Some(Instant::now() + options.flush_interval * IDLE_FLUSH_INTERVALS);
        } else if runs.len() >= deltas.runs_max() && !self.is_behind() {
            // Flushes now write in place. They add no runs, and are too slow for the file to become idle.
            self.debt_rows = debt_max(rows)?;
        }
        Ok(())
    }
}

/// Flushes wait for the debt, so it is limited to two average runs at their original size.
fn debt_max(rows: &RowSnapshot) -> Result<u64, EngineError> {
    Ok(4 * rows.delta_rows()? / rows.runs().len() as u64)
}

/// The number of rows to move for the runs that are numbered `first_new` or higher.
fn debt_for_new_runs(
    rows: &RowSnapshot,
    first_new: u64,
    options: &DeltaOptions,
) -> Result<u64, EngineError> {
    let (runs, delta_rows) = (rows.runs(), rows.delta_rows()?);
    // With skewed keys or many small runs, a pass can take more runs than planned.
    if runs.len() > options.runs_per_pass.midpoint(options.runs_max()) {
        return debt_max(rows);
    }
    // The average run is half compacted, so one pass moves twice the rows that the runs hold.
    let per_run = 2 * delta_rows / options.runs_per_pass.max(1) as u64;
    // The small runs of a split must not each cost as much as a full one.
    let mean_rows = runs.written_rows(0) / runs.len() as u64;
    let steady = per_run.saturating_mul(runs.written_rows(first_new)) / mean_rows;
    // A moved row may also add to `current`, so half of the excess is a stable correction.
    let rows_max = rows.current.len()?.saturating_mul(options.rows_percent_max) / 100;
    let excess = delta_rows.saturating_sub(rows_max) / 2;
    Ok(steady.max(excess))
}
