//! Compaction: moves live records out of the oldest segment, so that an idle group cannot pin it
//! forever.
//!
//! Moved records go at the front of a batch, and only if they are still live at that point. Any
//! record that could cancel them is still queued, and so comes later in the log.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_types::probe;

use super::LogError;
use super::LogId;
use super::commit::BatchElement;
use super::format::RECORD_HEADER_BYTES;
use super::group::{Group, Slot};
use super::live_records::LiveRecords;
use super::node::{Shared, read_segment};
use super::record::{Record, decode};

/// An entry being moved out of an old segment.
pub(super) struct MovingEntry {
    pub(super) group: Arc<Group>,
    pub(super) index: u64,
    ticket: u64,
    /// The source segment.
    from: u64,
}

/// The pending moves.
#[derive(Default)]
pub(super) struct Moves {
    /// The segment being emptied; `None` once nothing is left to move.
    segment: Option<u64>,
    entries: VecDeque<MovingEntry>,
}

impl MovingEntry {
    /// Returns the slot if it still holds the entry that was planned for the move.
    fn live_slot<'a>(&self, slot: Option<&'a Slot>) -> Option<&'a Slot> {
        slot.filter(|slot| slot.ticket == self.ticket && slot.segment == self.from)
    }

    /// Records that the entry has been synced at its new location.
    pub(super) fn complete(&self, segment: u64, offset: u32, live: &mut LiveRecords) {
        let mut state = self.group.lock();
        let bytes = state.slot(self.index).map(Slot::record_bytes).unwrap_or_default();
        if self.live_slot(state.slot(self.index)).is_none() {
            probe!("log: entry cancelled while it was moved");
            // The entry was cancelled in the meantime, by a record that is not synced yet.
            live.add_cancelled_entry(self.group.id, segment, 0);
            return;
        }
        if let Some(slot) = state.slot_mut(self.index) {
            (slot.segment, slot.offset) = (segment, offset);
        }
        live.remove_entry(self.from, bytes);
        live.add_entry(segment, bytes);
    }
}

impl Moves {
    /// Whether no moves are pending.
    pub(super) fn is_empty(&self) -> bool {
        self.segment.is_none()
    }

    /// Collects the live records in `segment`.
    pub(super) fn plan(&mut self, segment: u64, live: &LiveRecords, shared: &Shared) {
        self.entries.clear();
        for group in shared.groups.read().values() {
            let state = group.lock();
            for (index, slot) in (state.first..).zip(&state.slots) {
                if slot.segment == segment {
                    let (group, ticket) = (Arc::clone(group), slot.ticket);
                    self.entries.push_back(MovingEntry { group, index, ticket, from: segment });
                }
            }
        }
        let any = !self.entries.is_empty() || !live.singles_in(segment).is_empty();
        self.segment = any.then_some(segment);
    }

    /// Encodes the next records to move into the empty batch in `buffer`, and returns their count.
    pub(super) fn encode(
        &mut self,
        live: &LiveRecords,
        shared: &Shared,
        buffer: &mut Vec<u8>,
        written: &mut Vec<(u32, BatchElement)>,
    ) -> Result<u32, LogError> {
        let Some(segment) = self.segment else {
            return Ok(0);
        };
        let end = buffer.len() + shared.options.move_bytes_max as usize;
        for (group, record) in live.singles_in(segment) {
            if buffer.len() + RECORD_HEADER_BYTES > end {
                return Ok(written.len() as u32);
            }
            written.push((buffer.len() as u32, BatchElement::MovedSingle { group, record }));
            record.encode(group, &[], buffer);
        }
        while let Some(moving) = self.entries.front() {
            if buffer.len() > end {
                return Ok(written.len() as u32);
            }
            let offset_in_batch = buffer.len() as u32;
            let alive = encode_entry(moving, shared, buffer)?;
            let moving = self.entries.pop_front().expect("the queue is not empty");
            if alive {
                written.push((offset_in_batch, BatchElement::MovedEntry(moving)));
            }
        }
        self.segment = None;
        Ok(written.len() as u32)
    }
}

/// Encodes the entry into `buffer` if it is still live. Returns whether it was.
fn encode_entry(
    moving: &MovingEntry,
    shared: &Shared,
    buffer: &mut Vec<u8>,
) -> Result<bool, LogError> {
    let state = moving.group.lock();
    let Some(slot) = moving.live_slot(state.slot(moving.index)).cloned() else {
        return Ok(false);
    };
    drop(state);
    let id = LogId { term: slot.term, index: moving.index };
    let group = moving.group.id;
    if let Some(payload) = &slot.payload {
        Record::MovedEntry(id).encode(group, payload, buffer);
        return Ok(true);
    }
    probe!("log: entry moved out of an old segment");
    // Only this worker reclaims segments, so the location stays valid.
    let offset = u64::from(slot.offset);
    let bytes = read_segment(&shared.segments, slot.segment, offset, slot.record_bytes())?;
    let corrupt = |detail| LogError::Corrupt { segment: slot.segment, offset, detail };
    let found = decode(&bytes).map_err(corrupt)?;
    if found.group != group || ![Record::Entry(id), Record::MovedEntry(id)].contains(&found.record)
    {
        return Err(corrupt("unexpected record at an entry's offset"));
    }
    Record::MovedEntry(id).encode(group, found.payload, buffer);
    Ok(true)
}
