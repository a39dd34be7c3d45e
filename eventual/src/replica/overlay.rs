//! The overlay of a `mixed` range: rows that stay until the committed state on this disk covers them. The
//! rules are in `quorate_types::causal::overlay`. This module stores the rows, selects the keys to absorb,
//! and decides when a row may be trimmed.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use quorate_storage::engine::Change;
use quorate_storage::log::LogEntry;
use quorate_types::batches::Batch;
use quorate_types::causal::{Dots, KeyState, Record, overlay};
use quorate_types::planted::{Bug, is_planted};
use tokio::time::Instant;

use super::absorb_queue::{AbsorbQueue, QueuePosition};
use super::drain::Drain;
use super::queries::page_request;
use super::stall::Watched;
use super::trim_pause::{Comparison, ComparisonEvent, TrimPause};
use super::{Replica, State, SyncHandle, record_hash};
use crate::error::EventualError;
use crate::replica::log_entry::Step;
use crate::replica::rows::RowKeys;
use crate::replica::tree::Sum;

/// Bytes of the states that one entry absorbs; the key that crosses it is the last.
const ABSORB_BYTES_MAX: usize = 512 << 10;
/// A smaller value is absorbed again, which costs less than a read of the committed state.
const OMITTED_PAYLOAD_BYTES_MIN: usize = 128;
/// Most rows examined or trimmed before yielding.
const TRIM_ROWS_MAX: usize = 1_024;
/// Most bytes of rows examined at once. While the log lags, these reads are wasted in every round and every
/// range, on a thread that heartbeats also need.
const TRIM_BYTES_MAX: usize = 64 << 10;
/// Most rows that wait together for a flush of the committed state.
const TRIMMABLE_ROWS_MAX: usize = 65_536;
/// A range without changes for this long is idle, and its rows are trimmed at once.
const IDLE_MILLISECONDS: u64 = 300;
/// In a busy range, a pass waits this long per change since the last pass, so that flushing the committed
/// state costs only a few percent of the writes.
const TRIM_PER_CHANGE_MICROSECONDS: u64 = 1_000;
/// Upper bound on that wait. The engine flushes on its own after the same time.
const TRIM_WAIT_MAX_MILLISECONDS: u64 = 5_000;
/// Time after which a requested flush is requested again.
const FLUSH_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Most overlay rows with which a peer's clock can be merged, because they are processed in one pass.
pub(super) const MERGE_ROWS_MAX: usize = 16_384;
/// How many attempts a mark is kept for while the log has not absorbed its base.
const MARK_PASSES_MAX: u32 = 10;

/// A key's row before a step.
#[derive(Clone, Debug, Default)]
pub(super) struct Row {
    /// The stored record, or the initial record of a new row.
    pub(super) record: Record,
    pub(super) is_stored: bool,
}

impl Row {
    pub(super) fn stored(record: Record) -> Row {
        Row { record, is_stored: true }
    }

    /// Whether this is a new row seeded from the committed state.
    pub(super) fn is_seed(&self) -> bool {
        !self.is_stored && !self.record.is_empty()
    }

    /// The seed of a new row, for a step that grew the clock but left the record unchanged. The row is still
    /// written, so the tree and the overlay must track it.
    pub(super) fn seed_record(&self) -> Option<Record> {
        self.is_seed().then(|| self.record.clone())
    }

    /// Its hash in the Merkle tree; `None` if it is not stored.
    pub(super) fn hash(&self, key: &[u8]) -> Option<Sum> {
        self.is_stored.then(|| record_hash(key, &self.record))
    }

    /// The stored record; empty for a new row.
    pub(super) fn stored_record(&self) -> Cow<'_, Record> {
        if self.is_stored { Cow::Borrowed(&self.record) } else { Cow::default() }
    }
}

/// One absorption round: all keys that had changed at some moment, followed by the clock's base at that
/// moment. If the base were proposed only when the queue is empty, a range under constant writes would never
/// propose it, and the log's clock would keep an interval for each write.
struct Round {
    until: QueuePosition,
    base: Dots,
}

/// The start of a trim pass: the clock's base and the last WAL index at that moment.
struct TrimMark {
    base: Dots,
    index: u64,
    passes: u32,
}

/// Rows that may be trimmed once the committed state as of entry `committed` is on this disk.
#[derive(Default)]
struct TrimmableRows {
    rows: Vec<(Bytes, u64)>,
    committed: u64,
    /// When the flush was requested.
    flush_requested_at: Option<Instant>,
}

/// Schedules trim passes.
struct TrimScheduler {
    changes: u64,
    /// The time of the last change.
    changed: Instant,
    /// When the last pass found rows to trim, and the change count at that time.
    passed: (Instant, u64),
}

impl Default for TrimScheduler {
    fn default() -> TrimScheduler {
        let now = Instant::now();
        TrimScheduler { changes: 0, changed: now, passed: (now, 0) }
    }
}

impl TrimScheduler {
    fn changed(&mut self) {
        self.changes += 1;
        self.changed = Instant::now();
    }

    fn passed(&mut self) {
        self.passed = (Instant::now(), self.changes);
    }

    /// Whether it is time for a pass.
    fn is_due(&self) -> bool {
        let (at, changes) = self.passed;
        let costs = (self.changes - changes).saturating_mul(TRIM_PER_CHANGE_MICROSECONDS);
        let wait =
            Duration::from_micros(costs).min(Duration::from_millis(TRIM_WAIT_MAX_MILLISECONDS));
        let is_idle = self.changed.elapsed() >= Duration::from_millis(IDLE_MILLISECONDS);
        is_idle || at.elapsed() >= wait
    }
}

/// What the caller must do after a trim step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrimAction {
    /// Nothing, until the next round.
    Done,
    /// Yield, then run the next step.
    Continue,
    /// Flush the committed state to disk.
    Flush,
}

/// The in-memory bookkeeping of an overlay.
#[derive(Default)]
pub(super) struct Overlay {
    pub(super) rows: usize,
    /// Keys whose rows changed since this node last proposed them.
    pub(super) absorb_queue: AbsorbQueue,
    /// The base that this node last proposed.
    pub(super) proposed_base: Option<Dots>,
    round: Option<Round>,
    trim_pause: TrimPause,
    mark: Option<TrimMark>,
    /// The trimmable rows that the current pass has found.
    found: TrimmableRows,
    awaiting_flush: Option<TrimmableRows>,
    /// The key at which the pass continues.
    next: Bytes,
    trim_scheduler: TrimScheduler,
    pub(super) watched: Option<Watched>,
    /// Whether the last trim pass has failed, or found no row to trim.
    pub(super) is_trim_stuck: bool,
    /// The number of trim steps so far.
    trims: u32,
    /// `None` unless the range is known to be about to end.
    drain: Option<Drain>,
}

impl Overlay {
    /// Records that a row was written; `is_new` if it did not exist before.
    pub(super) fn record_write(&mut self, key: &Bytes, is_new: bool) {
        self.rows += usize::from(is_new);
        self.trim_scheduler.changed();
        self.absorb_queue.insert_since(key, self.trim_scheduler.changed);
    }

    /// Records that a row was removed.
    pub(super) fn record_removal(&mut self, key: &Bytes) {
        self.rows = self.rows.saturating_sub(1);
        self.absorb_queue.remove(key);
    }

    /// Requeues keys whose absorption may have failed. Starts a new round, because the base must not be
    /// proposed before them.
    fn requeue(&mut self, items: Vec<(Bytes, Bytes)>, since: Vec<Instant>) {
        (self.proposed_base, self.round) = (None, None);
        for ((key, _), since) in items.into_iter().zip(since) {
            self.absorb_queue.insert_since(&key, since);
        }
    }

    fn is_draining(&self) -> bool {
        self.drain.is_some_and(|drain| drain.is_active(self.rows))
    }

    /// Records that rows were trimmed.
    pub(super) fn record_trim(&mut self) {
        self.trims = self.trims.wrapping_add(1);
        if let Some(drain) = &mut self.drain {
            drain.record_progress();
        }
    }

    /// Discards the current trim pass. The clock gained dots without their records, which the mark does not
    /// cover.
    pub(super) fn discard_pass(&mut self) {
        (self.mark, self.awaiting_flush) = (None, None);
        (self.found, self.next) = (TrimmableRows::default(), Bytes::new());
    }

    /// Ends the current pass. The next one starts with a new mark.
    fn end_pass(&mut self) {
        (self.mark, self.next) = (None, Bytes::new());
        let found = std::mem::take(&mut self.found);
        self.is_trim_stuck = found.rows.is_empty();
        if !self.is_trim_stuck {
            self.trim_scheduler.passed();
            self.awaiting_flush = Some(found);
        }
    }
}

/// The content of one absorption entry.
pub(crate) struct Absorption {
    /// Keys with their encoded states.
    pub(crate) items: Vec<(Bytes, Bytes)>,
    /// When each key was queued.
    pub(crate) since: Vec<Instant>,
    /// The clock at the start of the round, including the dots above its base, if these keys complete the round.
    pub(crate) base: Option<Dots>,
    /// Whether this is the last entry of the round.
    pub(crate) is_last: bool,
}

impl State {
    /// The current round, or a new one if there is anything to absorb.
    fn next_round(&mut self) -> Option<Round> {
        if let Some(round) = self.overlay.round.take() {
            return Some(round);
        }
        let base = self.clock.dots().clone();
        if self.overlay.absorb_queue.is_empty()
            && self.overlay.proposed_base.as_ref() == Some(&base)
        {
            return None;
        }
        let until = self.overlay.absorb_queue.end_position();
        Some(Round { until, base })
    }
}

/// Reading the overlay.
impl Replica {
    /// A key's row before a step, and its committed state.
    pub(super) fn load_row(
        &self,
        state: &State,
        key: &[u8],
    ) -> Result<(Row, KeyState), EventualError> {
        let mut row = self.row(key)?;
        let committed = self.committed(key)?.0;
        self.seed_if_new(state, &mut row, &committed);
        Ok((row, committed))
    }

    /// Seeds a row that does not exist yet from the committed state.
    fn seed_if_new(&self, state: &State, row: &mut Row, committed: &KeyState) {
        if !row.is_stored && committed.live().len() > 0 && !is_planted(Bug::RowWithoutSeed) {
            row.record = overlay::seed(&state.clock, committed);
        }
    }

    /// Like `begin`, for a step that changes one key of a `mixed` range. Returns the seed, if any, and the
    /// row.
    #[expect(clippy::type_complexity, reason = "a pair of two options")]
    pub(super) fn load_row_for_step(
        &self,
        state: &State,
        step: &Step,
    ) -> Result<(Option<(Bytes, Record)>, Option<Row>), EventualError> {
        let (Step::Accept { key, .. } | Step::Join { key, .. }) = step else {
            return Ok((None, None));
        };
        if self.committed_state.is_none() {
            return Ok((None, None));
        }
        let mut row = self.row(key)?;
        if !row.is_stored {
            let committed = self.committed(key)?.0;
            self.seed_if_new(state, &mut row, &committed);
        }
        let seed = row.is_seed().then(|| (key.clone(), row.record.clone()));
        Ok((seed, Some(row)))
    }

    /// A key's committed state, and a log index as of which it holds.
    pub(super) fn committed(&self, key: &[u8]) -> Result<(KeyState, u64), EventualError> {
        let Some(committed_state) = &self.committed_state else {
            return Ok(Default::default());
        };
        let committed = committed_state.committed(self.range, key)?;
        Ok(committed.unwrap_or_default())
    }

    /// The view of a key with this row.
    pub(super) fn view_of(&self, state: &State, row: &Row, committed: KeyState) -> KeyState {
        if self.committed_state.is_none() {
            return row.record.state(&state.clock);
        }
        overlay::view(&state.clock, row.is_stored.then_some(&row.record), committed)
    }

    /// Whether the range has a Raft log, that is, whether it is `mixed`.
    pub(crate) fn has_log(&self) -> bool {
        self.committed_state.is_some()
    }

    /// Whether a key has a row or a write in transit, so that the committed state on this disk may not cover it.
    pub(crate) fn has_row(&self, key: &[u8]) -> Result<bool, EventualError> {
        let state = self.state.lock();
        Ok(state.in_transit.has_key(key) || self.row_if_any(&state, key)?.is_stored)
    }

    /// Whether there may be any rows, or writes at `one` in transit. The count is incomplete while the tree is being built.
    pub(crate) fn may_have_rows(&self) -> bool {
        let state = self.state.lock();
        state.tree_build_cursor.is_some() || state.overlay.rows > 0 || state.in_transit.hinted > 0
    }

    /// The number of rows, which the committed state on this disk may not cover yet.
    pub(crate) fn overlay_rows(&self) -> usize {
        self.state.lock().overlay.rows
    }

    /// Records whether the range is about to end.
    pub(crate) fn set_ending(&self, is_ending: bool) {
        let drain = &mut self.state.lock().overlay.drain;
        *drain = is_ending.then(|| drain.unwrap_or_else(Drain::begin));
    }

    /// Whether so few rows are left that the range may end.
    pub(crate) fn is_drained(&self) -> bool {
        let state = self.state.lock();
        let Overlay { drain, rows, .. } = state.overlay;
        // The row count is incomplete while the tree is being built.
        state.has_ended
            || state.tree_build_cursor.is_none() && drain.is_some_and(|it| it.is_done(rows))
    }

    /// Whether rows are trimmed eagerly because the range is about to end.
    pub(crate) fn is_draining(&self) -> bool {
        let state = self.state.lock();
        !state.has_ended && state.overlay.is_draining()
    }

    /// The age of the oldest change that this node has not proposed. On a follower, a change counts until its
    /// row is trimmed.
    pub(crate) fn overlay_age(&self) -> Option<Duration> {
        let since = self.state.lock().overlay.absorb_queue.oldest()?;
        Some(since.elapsed())
    }

    /// Adds the WAL entry of a seeded row to `entries`, for replay. The step that changes the key must follow
    /// under the same lock: it writes the row to the table, and updates the tree and the overlay.
    ///
    /// If the step's `changes` leave the key without values, the entry omits them, so that a delete needs no space.
    /// A crash between the two entries then keeps the effect of the delete, like a repair from a replica that has it.
    pub(super) fn write_seed(
        &self,
        state: &mut State,
        key: Bytes,
        record: &Record,
        changes: &[Change],
        entries: &mut Vec<LogEntry>,
    ) {
        let row = self.rows.record(&key);
        let is_deleted = changes.iter().any(|change| match change {
            Change::Put { key, version, .. } if *key == row => Record::decode(&version.value)
                .is_ok_and(|after| after.live().all(|(_, it)| it.is_tombstone())),
            Change::Put { .. } | Change::Delete { .. } => false,
        });
        let record = if is_deleted { record.without_values().encode() } else { record.encode() };
        self.write_step(state, &Step::Seed { key, record }, Vec::new(), entries);
    }
}

/// Absorption and trimming.
impl Replica {
    /// Reports the progress of a repair comparison. Returns an epoch that changes with every restart and every
    /// trim.
    pub(crate) fn record_comparison(&self, comparison: Comparison, event: ComparisonEvent) -> u64 {
        let mut state = self.state.lock();
        state.overlay.trim_pause.record(comparison, event);
        self.epoch_of(&state)
    }

    fn epoch_of(&self, state: &State) -> u64 {
        u64::from(self.actor.start) << 32 | u64::from(state.overlay.trims)
    }

    /// Merges a peer's clock at the end of a comparison that began at `epoch`. Returns `None` if there are
    /// too many rows, or if rows were trimmed meanwhile: a trimmed row was not compared, and a later row of
    /// its key would rely on the peer's clock.
    ///
    /// All rows first join the committed state, because a row created during the comparison may lack a value
    /// that the peer's clock covers, and would mark it as dead. Afterwards all rows are queued for absorption
    /// again, because they now mark more dots as dead.
    pub(crate) fn merge_overlay_clock(
        &self,
        clock: Bytes,
        comparison: Comparison,
        epoch: u64,
    ) -> Result<Option<SyncHandle>, EventualError> {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let were_rows_trimmed = self.epoch_of(state) != epoch;
        if were_rows_trimmed {
            state.overlay.trim_pause.record(comparison, ComparisonEvent::Wasted);
        }
        if were_rows_trimmed || state.overlay.rows > MERGE_ROWS_MAX {
            return Ok(None);
        }
        let should_join = !is_planted(Bug::MergeClockWithStaleRows);
        let Some(mut joined) = self.join_committed(state, should_join)? else { return Ok(None) };
        let merged = self.stage_step(state, &Step::Merge { clock })?;
        joined.entries.extend(merged);
        Ok(Some(self.finish_clock_growth(state, joined)))
    }

    /// The next absorption entry, with at most `keys_max` keys. `None` if there is nothing to propose.
    pub(crate) fn next_absorption(
        &self,
        keys_max: usize,
    ) -> Result<Option<Absorption>, EventualError> {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if state.tree_build_cursor.is_some() {
            return Ok(None);
        }
        let Some(Round { until, base }) = state.next_round() else {
            return Ok(None);
        };
        let (mut items, mut since) = (Vec::new(), Vec::new());
        let log = self.committed_state.as_ref();
        let (in_log, _) = log.and_then(|log| log.taken_in(self.range)).unwrap_or_default();
        let mut bytes = 0;
        while items.len() < keys_max && bytes < ABSORB_BYTES_MAX {
            let Some((key, queued_at)) = state.overlay.absorb_queue.take_before(until) else {
                break;
            };
            let row = match self.row(&key) {
                Ok(row) => row,
                Err(error) => {
                    items.push((key, Bytes::new()));
                    since.push(queued_at);
                    state.overlay.requeue(items, since);
                    return Err(error);
                }
            };
            if row.is_stored {
                let view = row.record.state(&state.clock);
                // Omitted payloads count too, because they are read under the lock.
                let read_bytes: usize = view.live().map(|(_, value)| value.payload.len()).sum();
                let encoded = self.omit_committed_payloads(&key, view, &in_log).encode();
                bytes += key.len() + encoded.len().max(read_bytes);
                items.push((key, encoded));
                since.push(queued_at);
            }
        }
        let is_last = state.overlay.absorb_queue.is_empty_before(until);
        if is_last {
            let proposed_base = state.overlay.proposed_base.replace(base.clone());
            // An entry without news would only wake an idle range.
            if items.is_empty() && (proposed_base.as_ref() == Some(&base) || base.is_empty()) {
                return Ok(None);
            }
        } else {
            let base = base.clone();
            state.overlay.round = Some(Round { until, base });
        }
        let base = (is_last || is_planted(Bug::BaseWhileFresh)).then_some(base);
        Ok(Some(Absorption { items, since, base, is_last }))
    }

    /// Empties the payloads that the log already has, such as those of quorum writes; its join ignores them.
    /// `in_log` is the log's clock, which selects the keys that are worth a read.
    fn omit_committed_payloads(&self, key: &[u8], view: KeyState, in_log: &Dots) -> KeyState {
        let known = view.live().filter(|(dot, _)| in_log.contains(*dot));
        let known_bytes: usize = known.map(|(_, value)| value.payload.len()).sum();
        if known_bytes < OMITTED_PAYLOAD_BYTES_MIN {
            return view;
        }
        let Ok((committed, _)) = self.committed(key) else {
            return view;
        };
        let live = view.live().cloned().map(|(dot, mut value)| {
            if committed.context().contains(dot) {
                value.payload = Bytes::new();
            }
            (dot, value)
        });
        KeyState::new(live, view.context().clone())
    }

    /// For a planted bug: trims rows before the log has them.
    pub(crate) fn trim_prematurely(&self, items: &[(Bytes, Bytes)]) -> Result<(), EventualError> {
        let mut state = self.state.lock();
        let keys = items.iter().map(|(key, _)| key.clone()).collect();
        self.commit(&mut state, &Step::Trim { keys }).map(drop)
    }

    /// Requeues the keys of an entry that may not have been committed.
    pub(crate) fn requeue_for_absorption(&self, items: Vec<(Bytes, Bytes)>, since: Vec<Instant>) {
        self.state.lock().overlay.requeue(items, since);
    }

    /// Runs one step of trimming the rows that the committed state on this disk fully covers.
    ///
    /// A pass examines the rows that are unchanged since its mark. Absorbed rows then wait until the
    /// committed state that covers them is on this disk. `may_start_pass`: a new pass may start now.
    pub(crate) fn trim(&self, may_start_pass: bool) -> Result<TrimAction, EventualError> {
        let Some(committed_state) = &self.committed_state else {
            return Ok(TrimAction::Done);
        };
        let (_, durable) = committed_state.applied_and_durable(self.range);
        {
            let mut guard = self.state.lock();
            let state = &mut *guard;
            if state.tree_build_cursor.is_some()
                || state.overlay.rows == 0
                || state.overlay.trim_pause.is_active()
            {
                return Ok(TrimAction::Done);
            }
            if let Some(awaiting_flush) = &mut state.overlay.awaiting_flush {
                if awaiting_flush.committed > durable {
                    let is_flush_pending = awaiting_flush
                        .flush_requested_at
                        .is_some_and(|at| at.elapsed() < FLUSH_RETRY_INTERVAL);
                    awaiting_flush.flush_requested_at.get_or_insert_with(Instant::now);
                    return Ok(if is_flush_pending { TrimAction::Done } else { TrimAction::Flush });
                }
                let remaining =
                    awaiting_flush.rows.len().saturating_sub(Batch::Cleanup.size(TRIM_ROWS_MAX));
                let rows = awaiting_flush.rows.split_off(remaining);
                if remaining == 0 {
                    state.overlay.awaiting_flush = None;
                }
                self.trim_unchanged(state, rows)?;
                return Ok(TrimAction::Continue);
            }
            if state.overlay.mark.is_none() {
                let is_due = may_start_pass && state.overlay.trim_scheduler.is_due();
                if !is_due && !state.overlay.is_draining() {
                    return Ok(TrimAction::Done);
                }
                let (base, index, passes) = (state.clock.base(), state.index, 0);
                state.overlay.mark = Some(TrimMark { base, index, passes });
            }
        }
        self.find_trimmable().inspect_err(|_| self.state.lock().overlay.is_trim_stuck = true)
    }

    /// Examines the next page of rows that are unchanged since the mark.
    fn find_trimmable(&self) -> Result<TrimAction, EventualError> {
        let (base, index, start) = {
            let state = self.state.lock();
            let Some(mark) = &state.overlay.mark else {
                return Ok(TrimAction::Done);
            };
            (mark.base.clone(), mark.index, state.overlay.next.clone())
        };
        let (rows, rows_max) = (self.rows.records_from(&start), Batch::Cleanup.size(TRIM_ROWS_MAX));
        let page = self.table.scan(&page_request(rows, rows_max, TRIM_BYTES_MAX))?;
        let (mut rows, mut committed, mut is_log_behind) = (Vec::new(), 0, false);
        for (row, version) in page.rows {
            if version.revision > index {
                continue;
            }
            let key = RowKeys::key_of(&row);
            let record = Record::decode(&version.value)?;
            let (in_log, at) = self.committed(&key)?;
            if overlay::is_absorbed(&record, &base, &in_log) {
                rows.push((key, version.revision));
                committed = committed.max(at);
            } else if !base.is_subset(in_log.context()) {
                // The log has not absorbed the mark's base yet, so no row may be trimmed.
                is_log_behind = true;
                break;
            }
        }
        let mut guard = self.state.lock();
        let overlay = &mut guard.overlay;
        let Some(mark) = &mut overlay.mark else {
            // A peer's clock was merged meanwhile.
            return Ok(TrimAction::Done);
        };
        if is_log_behind {
            // Retry this page later.
            mark.passes += 1;
            if mark.passes >= MARK_PASSES_MAX {
                overlay.end_pass();
            }
            return Ok(TrimAction::Done);
        }
        overlay.found.rows.append(&mut rows);
        overlay.found.committed = overlay.found.committed.max(committed);
        let is_full = overlay.found.rows.len() >= TRIMMABLE_ROWS_MAX;
        match page.resume.filter(|_| !is_full) {
            Some(row) => overlay.next = RowKeys::key_of(&row),
            None => overlay.end_pass(),
        }
        if overlay.mark.is_some() || overlay.awaiting_flush.is_some() {
            Ok(TrimAction::Continue)
        } else {
            Ok(TrimAction::Done)
        }
    }

    fn trim_unchanged(
        &self,
        state: &mut State,
        rows: Vec<(Bytes, u64)>,
    ) -> Result<(), EventualError> {
        let mut keys = Vec::new();
        for (key, revision) in rows {
            let now = self.table.get(&self.rows.record(&key))?;
            if now.is_some_and(|now| now.revision == revision) {
                keys.push(key);
            }
        }
        if !keys.is_empty() {
            // No need to wait for the sync: a row that reappears after a crash is trimmed again.
            drop(self.commit(state, &Step::Trim { keys })?);
        }
        Ok(())
    }
}
