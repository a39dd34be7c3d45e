//! Rebuilds the groups from the log's records.

use std::collections::{BTreeMap, VecDeque};

use quorate_types::probe;

use super::LogError;
use super::group::{GroupState, Slot};
use super::live_records::LiveRecords;
use super::record::{DecodedRecord, Record};
use super::scan::{Position, Visitor};
use super::{LogId, Vote};

/// Maximum gap in a group's indexes during replay. Gaps occur when compaction has moved entries to
/// a part of the log that has not been read yet.
const GAP_ENTRIES_MAX: u64 = 1 << 24;

/// The state of all groups, as far as the log has been replayed.
#[derive(Debug, Default)]
pub(super) struct Replay {
    groups: BTreeMap<u64, ReplayedGroup>,
}

#[derive(Debug, Default)]
pub(super) struct ReplayedGroup {
    vote: Option<(Vote, u64)>,
    committed: Option<(Option<LogId>, u64)>,
    purged: Option<(LogId, u64)>,
    first: u64,
    slots: VecDeque<Option<Slot>>,
}

impl Visitor for Replay {
    fn batch(&mut self, _segment: u64, _records: u32) {}

    fn record(&mut self, at: Position, found: DecodedRecord<'_>) -> Result<(), LogError> {
        if let Record::Opened { .. } = found.record {
            return Ok(());
        }
        let group = self.groups.entry(found.group).or_default();
        match found.record {
            Record::Opened { .. } => {}
            Record::Entry(id) => {
                group.truncate(id.index);
                group.put(id, at, found.payload.len())?;
            }
            Record::MovedEntry(id) => group.put(id, at, found.payload.len())?,
            Record::Vote(vote) => group.vote = Some((vote, at.segment)),
            Record::Committed(id) => group.committed = Some((id, at.segment)),
            Record::Truncate(Some(keep)) => {
                probe!("log: truncation replayed");
                group.truncate(keep.saturating_add(1));
            }
            Record::Truncate(None) => group.slots.clear(),
            Record::Purge(id) => group.purge(id, at.segment),
            Record::RemoveGroup => {
                probe!("log: removal of a group replayed");
                *group = ReplayedGroup::default();
            }
        }
        Ok(())
    }
}

impl ReplayedGroup {
    /// Drops entries from `index` on.
    fn truncate(&mut self, index: u64) {
        let kept = index.saturating_sub(self.first);
        self.slots.truncate(usize::try_from(kept).unwrap_or(usize::MAX));
    }

    fn purge(&mut self, id: LogId, segment: u64) {
        // Purge positions in the log never decrease.
        self.purged = Some((id, segment));
        let removed = id.index.saturating_add(1).saturating_sub(self.first);
        let removed = usize::try_from(removed).unwrap_or(usize::MAX).min(self.slots.len());
        self.slots.drain(..removed);
        self.first += removed as u64;
    }

    fn put(&mut self, id: LogId, at: Position, payload_bytes: usize) -> Result<(), LogError> {
        if self.slots.is_empty() {
            self.first = id.index;
        }
        let end = self.first + self.slots.len() as u64;
        let gap = id.index.saturating_sub(end).max(self.first.saturating_sub(id.index));
        if gap > GAP_ENTRIES_MAX {
            let detail = "an entry's index is too far from the rest of its group";
            return Err(LogError::Corrupt {
                segment: at.segment,
                offset: u64::from(at.offset),
                detail,
            });
        }
        while self.first > id.index {
            self.slots.push_front(None);
            self.first -= 1;
        }
        let slot_index = (id.index - self.first) as usize;
        if self.slots.len() <= slot_index {
            self.slots.resize(slot_index + 1, None);
        }
        self.slots[slot_index] = Some(Slot {
            term: id.term,
            ticket: 0,
            segment: at.segment,
            offset: at.offset,
            payload_bytes: payload_bytes as u32,
            payload: None,
            end: 0,
        });
        Ok(())
    }

    /// Returns the group's state, or `None` if entries are missing.
    fn finish(self) -> Option<GroupState> {
        let mut state = GroupState {
            vote: self.vote.map(|(vote, _)| vote),
            committed: self.committed.and_then(|(id, _)| id),
            purged: self.purged.map(|(id, _)| id),
            first: self.first,
            ..GroupState::default()
        };
        for slot in self.slots {
            let mut slot = slot?;
            state.last_ticket += 1;
            slot.ticket = state.last_ticket;
            state.push_slot(slot);
        }
        let follows = state.purged.is_none_or(|purged| purged.index + 1 == state.first);
        (follows || state.slots.is_empty()).then_some(state)
    }

    fn count(&self, group: u64, live: &mut LiveRecords) {
        if let Some((vote, segment)) = self.vote {
            live.put_single(group, Record::Vote(vote), segment);
        }
        if let Some((id, segment)) = self.committed {
            live.put_single(group, Record::Committed(id), segment);
        }
        if let Some((id, segment)) = self.purged {
            live.put_single(group, Record::Purge(id), segment);
        }
        for slot in self.slots.iter().flatten() {
            live.add_entry(slot.segment, slot.record_bytes());
        }
    }
}

impl Replay {
    /// Returns the groups and their live-record counts. `end` is the end of the log, used as the
    /// error location if a group has missing entries.
    pub(super) fn finish(
        self,
        end: Position,
    ) -> Result<(BTreeMap<u64, GroupState>, LiveRecords), LogError> {
        let mut live = LiveRecords::default();
        let mut groups = BTreeMap::new();
        for (id, group) in self.groups {
            group.count(id, &mut live);
            let state = group.finish().ok_or(LogError::Corrupt {
                segment: end.segment,
                offset: u64::from(end.offset),
                detail: "a group has missing entries",
            })?;
            if !state.is_empty() {
                groups.insert(id, state);
            }
        }
        Ok((groups, live))
    }
}
