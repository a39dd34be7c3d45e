//! One group's view of the node log, for readers and writers.
//!
//! A request updates the in-memory state immediately and is then queued for the disk. Once an entry
//! is synced, its slot records its disk location and its payload may be evicted from memory.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tracing_mutex::parkinglot::{Mutex, MutexGuard};

use super::format::RECORD_HEADER_BYTES;
use super::live_records::Released;
use super::node::NodeLog;
use super::queue::{Action, Item};
use super::record::{Record, decode};
use super::{Done, LogEntry, LogError, LogId, Vote};

/// A purge leaves a group the capacity for this many entries.
const SLOTS_KEPT_MIN: usize = 256;

/// In-memory metadata of one entry, and its payload while cached.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    pub(super) term: u64,
    /// Distinguishes this entry from earlier or later entries with the same index.
    pub(super) ticket: u64,
    /// The segment that holds the entry; 0 until it is synced.
    pub(super) segment: u64,
    pub(super) offset: u32,
    pub(super) payload_bytes: u32,
    pub(super) payload: Option<Bytes>,
    /// Cumulative size of the group's records up to and including this one. The origin is
    /// arbitrary, so only differences are meaningful.
    pub(super) end: u64,
}

impl Slot {
    /// Size of the entry's record in bytes.
    pub(super) fn record_bytes(&self) -> u64 {
        RECORD_HEADER_BYTES as u64 + u64::from(self.payload_bytes)
    }

    fn has_same_location(&self, other: &Self) -> bool {
        (self.ticket, self.segment, self.offset) == (other.ticket, other.segment, other.offset)
    }
}

/// A group's ID and in-memory state.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) id: u64,
    state: Mutex<GroupState>,
}

impl Group {
    pub(super) fn new(id: u64, state: GroupState) -> Self {
        Self { id, state: Mutex::new(state) }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, GroupState> {
        self.state.lock()
    }
}

/// The contents of a group's log.
#[derive(Debug, Default)]
pub(super) struct GroupState {
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    pub(super) purged: Option<LogId>,
    /// Index of the first slot; meaningless if there are no slots.
    pub(super) first: u64,
    pub(super) slots: VecDeque<Slot>,
    pub(super) last_ticket: u64,
}

impl GroupState {
    pub(super) fn is_empty(&self) -> bool {
        self.vote.is_none()
            && self.committed.is_none()
            && self.purged.is_none()
            && self.slots.is_empty()
    }

    pub(super) fn last(&self) -> Option<LogId> {
        match self.slots.back() {
            Some(slot) => {
                Some(LogId { term: slot.term, index: self.first + self.slots.len() as u64 - 1 })
            }
            None => self.purged,
        }
    }

    pub(super) fn slot(&self, index: u64) -> Option<&Slot> {
        let at = index.checked_sub(self.first)?;
        self.slots.get(usize::try_from(at).ok()?)
    }

    pub(super) fn slot_mut(&mut self, index: u64) -> Option<&mut Slot> {
        let at = index.checked_sub(self.first)?;
        self.slots.get_mut(usize::try_from(at).ok()?)
    }

    /// Appends a slot.
    pub(super) fn push_slot(&mut self, mut slot: Slot) {
        slot.end = self.slots.back().map_or(0, |last| last.end) + slot.record_bytes();
        self.slots.push_back(slot);
    }

    /// Returns [`Slot::end`] for `index`. An index before the first slot maps to the start of that
    /// slot, and an index after the last slot to its end.
    fn cumulative_bytes(&self, index: u64) -> u64 {
        let first = self.slots.front().filter(|_| index < self.first);
        match (first, self.slot(index).or(self.slots.back())) {
            (Some(first), _) => first.end - first.record_bytes(),
            (None, Some(slot)) => slot.end,
            (None, None) => 0,
        }
    }

    /// Fails unless `entries` are consecutive and directly follow the last entry.
    fn check_consecutive(&self, group: u64, entries: &[LogEntry]) -> Result<(), LogError> {
        let mut last = self.last().map(|last| last.index);
        for entry in entries {
            if last.is_some_and(|last| entry.index != last + 1) {
                return Err(LogError::NotConsecutive { group, index: entry.index, last });
            }
            last = Some(entry.index);
        }
        Ok(())
    }

    /// Appends the next entry and returns its ticket.
    fn push(&mut self, entry: &LogEntry) -> u64 {
        if self.slots.is_empty() {
            self.first = entry.index;
        }
        self.last_ticket += 1;
        self.push_slot(Slot {
            term: entry.term,
            ticket: self.last_ticket,
            segment: 0,
            offset: 0,
            payload_bytes: entry.payload.len() as u32,
            payload: Some(entry.payload.clone()),
            end: 0,
        });
        self.last_ticket
    }

    fn truncate_after(&mut self, keep: Option<u64>) -> Released {
        let kept = match keep {
            Some(index) => index.saturating_add(1).saturating_sub(self.first),
            None => 0,
        };
        let kept = usize::try_from(kept).unwrap_or(usize::MAX).min(self.slots.len());
        release(self.slots.drain(kept..))
    }

    fn purge(&mut self, id: LogId) -> Released {
        self.purged = Some(id);
        let removed = id.index.saturating_add(1).saturating_sub(self.first);
        let removed = usize::try_from(removed).unwrap_or(usize::MAX).min(self.slots.len());
        self.first += removed as u64;
        let released = release(self.slots.drain(..removed));
        // A group that was once busy must not keep its memory.
        if self.slots.capacity() > SLOTS_KEPT_MIN.max(4 * self.slots.len()) {
            self.slots.shrink_to(SLOTS_KEPT_MIN.max(2 * self.slots.len()));
        }
        released
    }

    fn clear(&mut self) -> Released {
        let released = release(self.slots.drain(..));
        (self.vote, self.committed, self.purged) = (None, None, None);
        released
    }
}

/// Sums the removed slots by segment. Unsynced slots are skipped; the commit worker releases those.
fn release(slots: impl Iterator<Item = Slot>) -> Released {
    let mut released = Released::default();
    for slot in slots.filter(|slot| slot.segment != 0) {
        released.add(slot.segment, slot.record_bytes());
    }
    released
}

/// A handle to one group's log. Clones share the same log.
#[derive(Clone, Debug)]
pub struct GroupLog {
    node: NodeLog,
    group: Arc<Group>,
}

impl GroupLog {
    pub(super) fn new(node: NodeLog, group: Arc<Group>) -> Self {
        Self { node, group }
    }

    /// The group's id.
    pub fn id(&self) -> u64 {
        self.group.id
    }

    /// The node log that contains this group.
    pub fn node(&self) -> &NodeLog {
        &self.node
    }

    /// The last vote that was given to [`GroupLog::save_vote`].
    pub fn vote(&self) -> Option<Vote> {
        self.group.lock().vote
    }

    /// The last position that was given to [`GroupLog::save_committed`];
    /// after a restart possibly an earlier one.
    pub fn committed(&self) -> Option<LogId> {
        self.group.lock().committed
    }

    /// The last purged entry.
    pub fn purged(&self) -> Option<LogId> {
        self.group.lock().purged
    }

    /// The last entry; the last purged one if no other is left.
    pub fn last(&self) -> Option<LogId> {
        self.group.lock().last()
    }

    /// The ID of the entry at `index`, if it is present or is the last purged entry.
    pub fn log_id(&self, index: u64) -> Option<LogId> {
        let state = self.group.lock();
        match state.slot(index) {
            Some(slot) => Some(LogId { term: slot.term, index }),
            None => state.purged.filter(|purged| purged.index == index),
        }
    }

    /// Index of the first entry that can be read.
    pub fn first_index(&self) -> Option<u64> {
        let state = self.group.lock();
        (!state.slots.is_empty()).then_some(state.first)
    }

    /// Total record size in bytes of the entries in `(after, upto]`.
    pub fn bytes_between(&self, after: u64, upto: u64) -> u64 {
        let state = self.group.lock();
        state.cumulative_bytes(upto).saturating_sub(state.cumulative_bytes(after))
    }

    /// The lowest index such that the records from it through `upto` total at most `bytes_max`
    /// bytes.
    pub fn first_within(&self, upto: u64, bytes_max: u64) -> u64 {
        let state = self.group.lock();
        let end = state.cumulative_bytes(upto);
        let is_before = |slot: &Slot| slot.end - slot.record_bytes() + bytes_max < end;
        state.first + state.slots.partition_point(is_before) as u64
    }

    /// Appends entries, which must directly follow the last one. An empty group may start at any
    /// index. The entries are readable as soon as this returns.
    pub fn append(&self, entries: Vec<LogEntry>, done: Done) {
        let bytes_max = self.node.options().entry_bytes_max();
        let largest = entries.iter().map(|entry| entry.payload.len() as u64).max();
        if let Some(bytes) = largest.filter(|bytes| *bytes > bytes_max) {
            return done(Err(Arc::new(LogError::EntryTooLarge { bytes, bytes_max })));
        }
        if let Some(failure) = self.node.failed() {
            return done(Err(failure));
        }
        let mut state = self.group.lock();
        if let Err(error) = state.check_consecutive(self.group.id, &entries) {
            drop(state);
            return done(Err(Arc::new(error)));
        }
        let mut done = Some(done);
        let mut parts = split(entries, self.node.options().batch_bytes_max).peekable();
        let mut rejected = None;
        while let Some(entries) = parts.next() {
            let tickets = entries.iter().map(|entry| state.push(entry)).min();
            let action = match tickets {
                Some(first_ticket) => Action::Append { entries, first_ticket },
                None => Action::Barrier,
            };
            let done = if parts.peek().is_none() { done.take() } else { None };
            rejected = self.push(action, done);
        }
        drop(state);
        fail_rejected(rejected);
    }

    /// Appends an entry with the next index, without causing a sync. It is written before the next
    /// request of any group, and lost if none follows.
    ///
    /// # Panics
    /// If the payload exceeds [`LogOptions::entry_bytes_max`](super::LogOptions::entry_bytes_max).
    pub fn append_deferred(&self, term: u64, payload: Bytes) {
        assert!(
            payload.len() as u64 <= self.node.options().entry_bytes_max(),
            "an entry must fit in a segment"
        );
        let mut state = self.group.lock();
        let entry =
            LogEntry { term, index: state.last().map_or(1, |last| last.index + 1), payload };
        let action = Action::Append { first_ticket: state.push(&entry), entries: vec![entry] };
        self.node.queue().defer(Item { group: Arc::clone(&self.group), action, done: None });
    }

    /// Replaces the vote.
    pub fn save_vote(&self, vote: Vote, done: Done) {
        let mut state = self.group.lock();
        state.vote = Some(vote);
        let rejected = self.push(Action::Vote(vote), Some(done));
        drop(state);
        fail_rejected(rejected);
    }

    /// Sets the committed position without waiting for the disk. It is written with the next batch
    /// or after [`LogOptions::lazy_delay`], so a crash may restore an older position.
    ///
    /// [`LogOptions::lazy_delay`]: super::LogOptions::lazy_delay
    pub fn save_committed(&self, committed: Option<LogId>) {
        let mut state = self.group.lock();
        state.committed = committed;
        self.node.queue().put_committed(&self.group, committed);
    }

    /// Removes the entries after `index`, or all entries if it is `None`.
    pub fn truncate_after(&self, index: Option<u64>, done: Done) {
        let mut state = self.group.lock();
        let released = state.truncate_after(index);
        let rejected = self.push(Action::Truncate { keep: index, released }, Some(done));
        drop(state);
        fail_rejected(rejected);
    }

    /// Removes the entries up to and including `id`, even if this log never held them. Does nothing
    /// if they are already purged.
    pub fn purge(&self, id: LogId, done: Done) {
        let mut state = self.group.lock();
        let action = match state.purged {
            Some(purged) if purged.index >= id.index => Action::Barrier,
            _ => Action::Purge { id, released: state.purge(id) },
        };
        let rejected = self.push(action, Some(done));
        drop(state);
        fail_rejected(rejected);
    }

    /// Removes all state of the group.
    pub(super) fn remove(&self, done: Done) {
        let mut state = self.group.lock();
        let released = state.clear();
        let rejected = self.push(Action::Remove { released }, Some(done));
        drop(state);
        fail_rejected(rejected);
    }

    /// Queues a request. Call this under the group's lock, so that the queue order matches the
    /// order of the in-memory changes. Run the callback of a rejected request only after releasing
    /// the lock, because it may call back into the group.
    fn push(&self, action: Action, done: Option<Done>) -> Option<(Item, Arc<LogError>)> {
        let item = Item { group: Arc::clone(&self.group), action, done };
        self.node.queue().push(item).err()
    }

    /// Reads entries from the start of `indexes` while their payloads total at most `bytes_max`.
    /// Returns at least one entry if the first exists, and stops at the end of the log. Fails if
    /// the first entry is purged or an entry is corrupt on disk.
    pub fn read(&self, indexes: Range<u64>, bytes_max: u64) -> Result<Vec<LogEntry>, LogError> {
        loop {
            let slots = self.slots(indexes.clone(), bytes_max)?;
            match self.load(indexes.start, &slots) {
                Ok(entries) => return Ok(entries),
                // The entries may have been moved concurrently, or removed and their segment
                // reused. That is not an error, so retry.
                Err(_) if self.have_moved(indexes.start, &slots) => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn slots(&self, indexes: Range<u64>, bytes_max: u64) -> Result<Vec<Slot>, LogError> {
        let state = self.group.lock();
        if state.purged.is_some_and(|purged| indexes.start <= purged.index) {
            return Err(LogError::Purged { group: self.group.id, index: indexes.start });
        }
        let mut slots: Vec<Slot> = Vec::new();
        let mut bytes = 0;
        for slot in indexes.map_while(|index| state.slot(index)) {
            bytes += u64::from(slot.payload_bytes);
            if bytes > bytes_max && !slots.is_empty() {
                break;
            }
            slots.push(slot.clone());
        }
        Ok(slots)
    }

    fn have_moved(&self, first: u64, slots: &[Slot]) -> bool {
        let state = self.group.lock();
        let same = |(index, slot): (u64, &Slot)| {
            state.slot(index).is_some_and(|current| current.has_same_location(slot))
        };
        !(first..).zip(slots).all(same)
    }

    fn load(&self, first: u64, slots: &[Slot]) -> Result<Vec<LogEntry>, LogError> {
        let mut entries = Vec::with_capacity(slots.len());
        while entries.len() < slots.len() {
            let index = first + entries.len() as u64;
            let rest = &slots[entries.len()..];
            match &rest[0].payload {
                Some(payload) => {
                    entries.push(LogEntry { term: rest[0].term, index, payload: payload.clone() });
                }
                None => self.load_run(index, &rest[..run_length(rest)], &mut entries)?,
            }
        }
        Ok(entries)
    }

    /// Loads entries that are close together on disk with a single read.
    fn load_run(
        &self,
        first: u64,
        slots: &[Slot],
        entries: &mut Vec<LogEntry>,
    ) -> Result<(), LogError> {
        let (segment, start) = (slots[0].segment, slots[0].offset);
        let end = slots.iter().map(|slot| u64::from(slot.offset) + slot.record_bytes()).max();
        let len = end.unwrap_or_default() - u64::from(start);
        let bytes = Bytes::from(self.node.read_segment(segment, u64::from(start), len)?);
        for (index, slot) in (first..).zip(slots) {
            let corrupt =
                |detail| LogError::Corrupt { segment, offset: u64::from(slot.offset), detail };
            let found = decode(&bytes[(slot.offset - start) as usize..]).map_err(corrupt)?;
            let id = LogId { term: slot.term, index };
            let is_entry =
                found.record == Record::Entry(id) || found.record == Record::MovedEntry(id);
            if found.group != self.group.id || !is_entry {
                return Err(corrupt("unexpected record at an entry's offset"));
            }
            entries.push(LogEntry {
                term: slot.term,
                index,
                payload: bytes.slice_ref(found.payload),
            });
        }
        Ok(())
    }
}

/// Largest gap between two records for which one read is still cheaper than two.
const GAP_BYTES_MAX: u64 = 16 << 10;
/// Maximum size of one coalesced read.
const RUN_BYTES_MAX: u64 = 1 << 20;

/// The number of leading slots to load with one read.
fn run_length(slots: &[Slot]) -> usize {
    let first = &slots[0];
    let mut end = u64::from(first.offset) + first.record_bytes();
    for (number, slot) in slots.iter().enumerate().skip(1) {
        let start = u64::from(slot.offset);
        let next_end = start + slot.record_bytes();
        let near = (end..=end + GAP_BYTES_MAX).contains(&start)
            && next_end - u64::from(first.offset) <= RUN_BYTES_MAX;
        if slot.payload.is_some() || slot.segment != first.segment || !near {
            return number;
        }
        end = next_end;
    }
    slots.len()
}

/// Splits entries into parts that each fit in a batch; an oversized entry is a part by itself. An
/// empty input yields one empty part.
fn split(entries: Vec<LogEntry>, bytes_max: u64) -> impl Iterator<Item = Vec<LogEntry>> {
    let mut rest = Some(entries);
    std::iter::from_fn(move || {
        let mut part = rest.take()?;
        let mut bytes = 0;
        let fitting = part.iter().take_while(|entry| {
            bytes += (RECORD_HEADER_BYTES + entry.payload.len()) as u64;
            bytes <= bytes_max
        });
        let len = fitting.count().max(1);
        if len < part.len() {
            rest = Some(part.split_off(len));
        }
        Some(part)
    })
}

fn fail_rejected(rejected: Option<(Item, Arc<LogError>)>) {
    if let Some((Item { done: Some(done), .. }, failure)) = rejected {
        done(Err(failure));
    }
}
