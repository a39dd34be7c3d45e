//! Transfers a replica's rows to the replica of a successor range on the same node, one page at a time.
//!
//! An `eventual` range is *copied* while it still serves: its records are written unchanged, and later changes
//! are mirrored. When the range ends, only its clock is left to pass. A successor with state of its own, and
//! every `mixed` one, instead *joins* the rows after the range has ended.
//!
//! Progress is kept in memory. After a restart a transfer starts over, and writes only what differs. An
//! ancestor's lock is taken before its successor's.
//!
//! Not here: the successor's side (`inheritance`), and when transfers begin (`registry`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use quorate_storage::engine::Change;
use quorate_types::causal::{Delta, Dot, Record};
use quorate_types::key::key_of_record;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{KeyInterval, RangeId, invariant};

use super::inheritance::eventual_values;
use super::queries::PAGE_BYTES_MAX;
use super::{Replica, State};
use crate::error::EventualError;
use crate::replica::log_entry::{Hint, Step};
use crate::replica::rows::RowKeys;

#[cfg(test)]
pub(super) mod tests;

/// What a transfer passes on besides rows and hints. Fixed when the transfer begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TransferTerms {
    /// Records are copied unchanged. Requires a blank successor without a log.
    pub(crate) copies: bool,
    /// The successor may merge the ancestor's clock.
    pub(crate) passes_clock: bool,
    /// The successor continues this node's replica, so it is filled if the ancestor was.
    pub(crate) continues: bool,
    /// The successor becomes filled if it gets any rows, so that it hands them off to the range's primaries.
    pub(crate) hands_off: bool,
}

/// The next part of a transfer, and the key at which it continues.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    /// Without a log: the keys that either side has.
    Records(Bytes),
    /// With a log: the successor's own rows join the committed state, before the clock grows (`clock_growth`).
    Refresh(Bytes),
    /// With a log: overlay rows without values. They come first, because they do not change the successor's
    /// clock, by which [`Replica::was_trimmed`] judges them.
    Deletes(Bytes),
    /// With a log: the other overlay rows.
    Values(Bytes),
    /// The hints, by row key.
    Hints(Bytes),
    /// The successor has all rows, and lacks only the clock.
    Ready,
    Done,
}

/// The transfer to one successor.
pub(super) struct Transfer {
    successor: Arc<Replica>,
    keys: KeyInterval,
    terms: TransferTerms,
    part: Part,
    has_rows: bool,
}

/// The result of an attempt to transfer a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PageOutcome {
    /// A page of this many bytes was read. `completes`: it was the successor's last.
    Transferred { bytes: usize, completes: bool },
    /// The successor has too much data that is not on disk yet.
    Blocked,
    /// No pages are left.
    Idle,
}

/// A page of encoded records by key.
struct RecordsPage {
    records: BTreeMap<Bytes, Bytes>,
    resume: Option<Bytes>,
}

/// The steps for one page, the bytes read for them, and the part after them.
type PlannedPage = (Vec<Step>, usize, Part);

impl RecordsPage {
    fn bytes(&self) -> usize {
        let records = self.records.iter();
        records.map(|(key, record)| key.len() + record.len()).sum()
    }
}

impl Transfer {
    const fn has_pages(&self) -> bool {
        !matches!(self.part, Part::Ready | Part::Done)
    }

    fn first_part(&self) -> Part {
        let start = self.keys.start.clone();
        match (self.successor.has_log(), self.terms.passes_clock) {
            (false, _) => Part::Records(start),
            (true, true) => Part::Refresh(start),
            (true, false) => Part::Deletes(start),
        }
    }

    /// What the successor stores for a hint. For a key of another range this is a no-op with the same dot,
    /// because sessions wait for that dot in both ranges. If two primaries have the write, their clocks pass
    /// the dot on even while one is down. A link's dots must only arrive with their writes.
    fn inherited_hint(&self, dot: Dot, hint: Hint) -> Option<Hint> {
        if self.keys.contains(&hint.key) {
            return Some(hint);
        }
        (hint.holders.len() < 2 && !dot.actor.is_link()).then(|| Hint {
            key: self.keys.start.clone(),
            delta: Delta::no_op(dot).encode(),
            required_copies: 0,
            holders: hint.holders,
        })
    }

    /// The step that repeats a change of the ancestor's table in the successor, if it concerns keys that
    /// were already copied.
    fn mirrored(&self, rows: RowKeys, change: &Change) -> Option<Step> {
        let (row, value) = match change {
            Change::Put { key, version, .. } => (key, Some(version.value.clone())),
            Change::Delete { key, .. } => (key, None),
        };
        if let Some(key) = key_of_record(row) {
            let is_ahead = matches!(&self.part, Part::Records(next) if key >= &next[..]);
            return (self.keys.contains(key) && !is_ahead).then(|| Step::Seed {
                key: RowKeys::key_of(row),
                record: value.unwrap_or_else(|| Record::default().encode()),
            });
        }
        let dot = RowKeys::dot_of(row).filter(|dot| rows.hint(*dot) == row)?;
        let Some(value) = value else {
            return Some(Step::DeleteHints { dots: vec![dot] });
        };
        let hint = self.inherited_hint(dot, Hint::decode(value)?)?;
        let hints = vec![(dot, hint)];
        Some(Step::StoreHints { hints })
    }
}

/// Managing transfers.
impl Replica {
    /// Whether its range has ended, so that it accepts no more changes.
    pub(crate) fn has_ended(&self) -> bool {
        self.state.lock().has_ended
    }

    /// Stops accepting changes.
    pub(crate) fn end(&self) {
        let mut state = self.state.lock();
        if !state.has_ended {
            self.hint_in_transit(&mut state);
            state.has_ended = true;
            self.record_phase_locked(&mut state, None);
            self.flush_appends();
            state.visible.wake_subscribers();
        }
    }

    /// The first key at or after `from` that has a record or a hint.
    pub(crate) fn first_key_from(&self, from: &Bytes) -> Result<Option<Bytes>, EventualError> {
        let records = self.records_page(from, &Bytes::new(), 1)?.records;
        let hinted = self.with_hints(|hints| hints.first_key_from(from).cloned());
        Ok(records.into_keys().chain(hinted).min())
    }

    /// Begins a transfer of `keys`, which replaces any earlier one to the same range. Unless `terms.copies` is
    /// set, this replica must have ended.
    pub(crate) fn begin_transfer(
        &self,
        successor: Arc<Replica>,
        keys: KeyInterval,
        terms: TransferTerms,
    ) -> Result<(), EventualError> {
        let mut state = self.state.lock();
        invariant!(
            state.has_ended || terms.copies,
            "only a copy follows the changes of its ancestor"
        );
        if terms.copies {
            // An empty replica is not on disk, so after a crash only the copy knows that it was filled.
            let filled = (state.filled && terms.continues).then_some(Step::Filled);
            successor.receive(&Vec::from_iter([Step::BeginCopy].into_iter().chain(filled)))?;
        }
        let transfers = &mut state.transfers;
        transfers.retain(|transfer| transfer.successor.range != successor.range);
        let mut transfer = Transfer { successor, keys, terms, part: Part::Ready, has_rows: false };
        transfer.part = transfer.first_part();
        transfers.push(transfer);
        Ok(())
    }

    /// Cancels the transfers to all other ranges.
    pub(crate) fn retain_transfers(&self, successors: &[RangeId]) {
        let transfers = &mut self.state.lock().transfers;
        transfers.retain(|transfer| successors.contains(&transfer.successor.range));
    }

    /// The terms of the transfer to a range, if one has begun.
    pub(crate) fn transfer_terms(&self, successor: RangeId) -> Option<TransferTerms> {
        let state = self.state.lock();
        let mut transfers = state.transfers.iter();
        let found = transfers.find(|transfer| transfer.successor.range == successor);
        found.map(|transfer| transfer.terms)
    }

    /// Whether any transfer has pages left.
    pub(crate) fn has_pages(&self) -> bool {
        self.state.lock().transfers.iter().any(Transfer::has_pages)
    }

    /// Whether the transfer to a range is complete.
    pub(crate) fn has_passed_to(&self, successor: RangeId) -> bool {
        let is_done = |it: &Transfer| it.successor.range == successor && it.part == Part::Done;
        self.state.lock().transfers.iter().any(is_done)
    }

    /// Passes the clock to the successors that have all rows. This replica must have ended. `may_fill` is false
    /// if they must also inherit from another range before they are filled.
    pub(crate) fn complete_transfers(&self, may_fill: bool) -> Result<(), EventualError> {
        let mut state = self.state.lock();
        invariant!(state.has_ended, "only a final clock is passed on");
        for index in 0..state.transfers.len() {
            let transfer = &state.transfers[index];
            if transfer.part == Part::Ready {
                let terms = transfer.terms;
                let passes_filled = terms.continues || terms.hands_off && transfer.has_rows;
                let fills = state.filled && may_fill && passes_filled;
                (transfer.successor).inherit(&state, terms.passes_clock, fills)?;
                state.transfers[index].part = Part::Done;
            }
        }
        Ok(())
    }

    /// Repeats a step's changes in the copies of this replica. A copy that misses one starts over.
    pub(super) fn mirror(&self, state: &mut State, changes: &[Change]) {
        for transfer in &mut state.transfers {
            let steps = changes.iter();
            let steps = steps.filter_map(|change| transfer.mirrored(self.rows, change));
            if let Err(error) = transfer.successor.receive(&Vec::from_iter(steps)) {
                tracing::warn!(range = %self.range, %error, "failed to update the copy for a split");
                transfer.part = transfer.first_part();
            }
        }
    }
}

/// Transferring pages.
impl Replica {
    /// Transfers at most `rows_max` rows, unless the successor has `unflushed_bytes_max` in memory.
    ///
    /// # Errors
    /// [`EventualError`] if a row or the committed state cannot be read. The next call repeats the page.
    pub(crate) fn transfer_page(
        &self,
        rows_max: usize,
        unflushed_bytes_max: usize,
    ) -> Result<PageOutcome, EventualError> {
        let mut state = self.state.lock();
        let Some(index) = state.transfers.iter().position(Transfer::has_pages) else {
            return Ok(PageOutcome::Idle);
        };
        let transfer = &state.transfers[index];
        if transfer.successor.table.memory_bytes() >= unflushed_bytes_max {
            return Ok(PageOutcome::Blocked);
        }
        let (mut steps, bytes, next) = match &transfer.part {
            Part::Records(from) => self.plan_records(&state, transfer, from, rows_max)?,
            Part::Refresh(from) => plan_refresh(transfer, from, rows_max)?,
            Part::Deletes(from) | Part::Values(from) => {
                self.plan_overlay_rows(&state, transfer, from, rows_max)?
            }
            Part::Hints(from) => self.plan_hints(transfer, from, rows_max)?,
            Part::Ready | Part::Done => return Ok(PageOutcome::Idle),
        };
        let reads_rows = !matches!(transfer.part, Part::Refresh(_) | Part::Hints(_));
        if reads_rows && is_planted(Bug::SuccessorsWithoutRows) {
            steps.clear();
        }
        transfer.successor.receive(&steps)?;
        let transfer = &mut state.transfers[index];
        transfer.has_rows |= reads_rows && !steps.is_empty();
        transfer.part = next;
        let completes = !transfer.has_pages();
        Ok(PageOutcome::Transferred { bytes, completes })
    }

    /// The first records in `from..end`. An empty `end` is unbounded.
    fn records_page(
        &self,
        from: &Bytes,
        end: &Bytes,
        rows_max: usize,
    ) -> Result<RecordsPage, EventualError> {
        let page = self.page_of(self.rows.records_between(from, end), rows_max)?;
        let records = page.rows.into_iter();
        let records = records.map(|(row, version)| (RowKeys::key_of(&row), version.value));
        Ok(RecordsPage {
            records: records.collect(),
            resume: page.resume.as_ref().map(RowKeys::key_of),
        })
    }

    /// Includes keys that only the successor has. They were deleted here, which only the clock records.
    fn plan_records(
        &self,
        state: &State,
        transfer: &Transfer,
        from: &Bytes,
        rows_max: usize,
    ) -> Result<PlannedPage, EventualError> {
        let (end, mut steps) = (&transfer.keys.end, Vec::new());
        if state.index == 0 && !transfer.terms.copies {
            return Ok((steps, 0, Part::Ready));
        }
        let ours = self.records_page(from, end, rows_max)?;
        let until = ours.resume.as_ref().unwrap_or(end);
        let theirs = transfer.successor.records_page(from, until, rows_max)?;
        let resume = theirs.resume.as_ref().or(ours.resume.as_ref());
        let keys: BTreeSet<&Bytes> = ours.records.keys().chain(theirs.records.keys()).collect();
        for key in keys {
            if resume.is_some_and(|resume| key >= resume) {
                break;
            }
            let record = ours.records.get(key);
            if transfer.terms.copies && record == theirs.records.get(key) {
                continue;
            }
            let record = record.cloned();
            let (key, record) = (key.clone(), record.unwrap_or(Record::default().encode()));
            steps.push(if transfer.terms.copies {
                Step::Seed { key, record }
            } else {
                let state = Record::decode(&record)?.state(&state.clock).encode();
                Step::Join { key, state }
            });
        }
        let next = resume.cloned().map(Part::Records);
        let next = next.unwrap_or_else(|| Part::Hints(self.rows.hints().0));
        Ok((steps, ours.bytes(), next))
    }

    fn plan_overlay_rows(
        &self,
        state: &State,
        transfer: &Transfer,
        from: &Bytes,
        rows_max: usize,
    ) -> Result<PlannedPage, EventualError> {
        let (successor, terms) = (&transfer.successor, transfer.terms);
        let wants_deletes = matches!(transfer.part, Part::Deletes(_));
        let page = self.records_page(from, &transfer.keys.end, rows_max)?;
        // A parent may pass on its rows repeatedly. Without committed values to seed a trimmed row with, the
        // successor's clock would mark its values as deleted.
        let guarded_clock = successor.lacks_log().then(|| successor.clock());
        let mut steps = Vec::new();
        for (key, record) in &page.records {
            let row = Record::decode(record)?.state(&state.clock);
            if eventual_values(&row).is_empty() != wants_deletes {
                continue;
            }
            if let Some(clock) = &guarded_clock
                && successor.was_trimmed(clock.dots(), key, &row, terms.passes_clock)?
            {
                continue;
            }
            let (key, state) = (key.clone(), row.encode());
            steps.push(Step::Join { key, state });
        }
        let bytes = page.bytes();
        let next = match (page.resume, wants_deletes) {
            (Some(resume), true) => Part::Deletes(resume),
            (None, true) => Part::Values(transfer.keys.start.clone()),
            (Some(resume), false) => Part::Values(resume),
            (None, false) => Part::Hints(self.rows.hints().0),
        };
        Ok((steps, bytes, next))
    }

    fn plan_hints(
        &self,
        transfer: &Transfer,
        from: &Bytes,
        rows_max: usize,
    ) -> Result<PlannedPage, EventualError> {
        let page = self.page_of((from.clone(), self.rows.hints().1), rows_max)?;
        let (mut hints, mut bytes) = (Vec::new(), 0);
        for (row, version) in page.rows {
            let dot = RowKeys::dot_of(&row).ok_or(EventualError::CorruptRow("hint key"))?;
            let hint = Hint::decode(version.value).ok_or(EventualError::CorruptRow("hint"))?;
            bytes += hint.bytes();
            if let Some(hint) = transfer.inherited_hint(dot, hint)
                && !is_planted(Bug::SuccessorsWithoutHints)
            {
                hints.push((dot, hint));
            }
        }
        let next = page.resume.map_or(Part::Ready, Part::Hints);
        Ok((vec![Step::StoreHints { hints }], bytes, next))
    }
}

fn plan_refresh(
    transfer: &Transfer,
    from: &Bytes,
    rows_max: usize,
) -> Result<PlannedPage, EventualError> {
    let successor = &transfer.successor;
    let page = successor.records_page(from, &transfer.keys.end, rows_max)?;
    let (mut steps, mut bytes, mut resume) = (Vec::new(), 0, page.resume);
    for key in page.records.into_keys() {
        if bytes >= PAGE_BYTES_MAX {
            resume = Some(key);
            break;
        }
        let state = successor.committed(&key)?.0.encode();
        bytes += key.len() + state.len();
        steps.push(Step::Join { key, state });
    }
    let deletes = || Part::Deletes(transfer.keys.start.clone());
    Ok((steps, bytes, resume.map_or_else(deletes, Part::Refresh)))
}
