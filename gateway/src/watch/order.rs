//! Merges the events of a watch's ranges by revision. Pure logic.
//!
//! An event is released once every range has been read up to its revision (a low watermark). Ranges that are
//! behind are asked to close that revision. A range is not read again until its buffer has drained, so it
//! holds at most two pages, or one revision of up to [`REVISION_BYTES_MAX`].
//!
//! A range's long poll is not cancelled for such a request, because the replica would keep serving it. The two
//! may return the same events, and the second copy is dropped.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_proto::v1;
use quorate_raft::EventPosition;
use quorate_types::{Revision, invariant};
use tokio::time::Instant;

use super::MESSAGE_BYTES_MAX;
use super::events::Page;
use super::positions::{RangeCursor, compare};

/// A revision whose events take more memory than this is sent in several consecutive messages.
const REVISION_BYTES_MAX: usize = 2 << 20;
/// Minimum time between two rounds of closing a revision, for each range but one. A watch thus makes at most
/// about 1,000 such requests per second.
const ROUND_INTERVAL_PER_RANGE: Duration = Duration::from_millis(1);

/// A request for the next page of a range.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Fetch {
    /// The index of the range's cursor.
    pub(super) index: usize,
    pub(super) after: EventPosition,
    /// The revision to close; `None`: a long poll for events.
    pub(super) through: Option<Revision>,
}

/// The events of one range that were read, but not released.
#[derive(Debug)]
struct RangeBuffer {
    /// The first watched key, encoded. It orders the ranges within a revision.
    start: Bytes,
    events: VecDeque<v1::WatchEvent>,
    /// The position up to which the range has been read.
    read: EventPosition,
    is_polling: bool,
    is_closing: bool,
}

impl RangeBuffer {
    /// A lower bound on the sort key of the range's unread events.
    fn next_unread(&self) -> (Revision, &Bytes) {
        let complete = self.read.complete_revision();
        (Revision(complete.0.saturating_add(1)), &self.start)
    }

    fn encoded_key(&self, event: &v1::WatchEvent, prefix_bytes: usize) -> Vec<u8> {
        let key = event.entry.as_ref().map_or(&[][..], |entry| &entry.key[..]);
        [&self.start[..prefix_bytes], key].concat()
    }
}

/// A buffered event that no unread event precedes.
struct Candidate<'a> {
    revision: Revision,
    range_start: &'a Bytes,
    index: usize,
    encoded_bytes: usize,
}

/// The events of one message.
#[derive(Debug, Default)]
pub(super) struct Release {
    pub(super) events: Vec<v1::WatchEvent>,
    /// The indexes of their ranges.
    pub(super) ranges: BTreeSet<usize>,
}

/// The merge state of one watch.
#[derive(Debug)]
pub(super) struct RevisionOrder {
    /// The ranges that have not ended, by the index of their cursor.
    buffers: BTreeMap<usize, RangeBuffer>,
    key_prefix_bytes: usize,
    /// Events up to this revision precede the watch, and are dropped.
    start: Revision,
    /// The revision that the current round asks all ranges to close.
    wanted: Revision,
    next_round: Option<Instant>,
}

fn revision_of(event: &v1::WatchEvent) -> Revision {
    Revision(event.entry.as_ref().map_or(0, |entry| entry.revision))
}

impl RevisionOrder {
    /// Creates a merge of the events after `start`, without any ranges yet.
    pub(super) fn new(key_prefix_bytes: usize, start: Revision) -> RevisionOrder {
        RevisionOrder {
            buffers: BTreeMap::new(),
            key_prefix_bytes,
            start,
            wanted: start,
            next_round: None,
        }
    }

    /// Adds a range whose position is known.
    pub(super) fn add(&mut self, index: usize, cursor: &RangeCursor) {
        invariant!(cursor.position.is_some(), "only ranges with a position are merged");
        let buffer = RangeBuffer {
            start: cursor.keys.start.clone(),
            events: VecDeque::new(),
            read: cursor.earliest().cloned().unwrap_or_default(),
            is_polling: false,
            is_closing: false,
        };
        self.buffers.insert(index, buffer);
    }

    /// Removes a range that has ended. Add its successors before the next release: they read its buffered
    /// events again.
    pub(super) fn remove(&mut self, index: usize) {
        self.buffers.remove(&index);
    }

    /// The revision up to which all ranges have been read.
    fn watermark(&self) -> Revision {
        let read = self.buffers.values().map(|it| it.read.complete_revision());
        read.min().unwrap_or_default()
    }

    /// Whether all ranges have closed the start revision, so that every later write is delivered.
    pub(super) fn has_started(&self) -> bool {
        self.watermark() >= self.start
    }

    /// Buffers the response to a [`Fetch`]. Returns whether the range is stuck: other ranges are waiting for
    /// it, and it has made no progress.
    pub(super) fn accept(
        &mut self,
        index: usize,
        cursor: &RangeCursor,
        page: Page,
        was_poll: bool,
    ) -> bool {
        let Some(buffer) = self.buffers.get_mut(&index) else {
            return false;
        };
        if was_poll {
            buffer.is_polling = false;
        } else {
            buffer.is_closing = false;
        }
        let furthest = cursor.position.as_ref().map_or(Revision::ZERO, |it| it.revision);
        for event in page.events {
            let revision = revision_of(&event);
            let is_new = revision > furthest.max(buffer.read.revision) || {
                let key = buffer.encoded_key(&event, self.key_prefix_bytes);
                buffer.read.is_before(revision, &key) && cursor.is_before(revision, &key)
            };
            if is_new && revision > self.start {
                buffer.events.push_back(event);
            }
        }
        if compare(&page.position, &buffer.read).is_gt() {
            buffer.read = page.position;
            return false;
        }
        buffer.read.complete_revision() < self.wanted
    }

    /// Starts a round that closes the newest buffered revision, if one is needed. If it is too early for that,
    /// returns when to call again.
    pub(super) fn start_round(&mut self, now: Instant) -> Option<Instant> {
        let last_events = self.buffers.values().filter_map(|it| it.events.back());
        let newest = last_events.map(revision_of).max().filter(|it| *it > self.wanted)?;
        if self.next_round.is_some_and(|due| now < due) {
            return self.next_round;
        }
        let others = u32::try_from(self.buffers.len() - 1).unwrap_or(u32::MAX);
        self.wanted = newest;
        self.next_round = Some(now + ROUND_INTERVAL_PER_RANGE * others);
        None
    }

    /// The requests to send now. Call it only when nothing can be released, which bounds the buffers.
    pub(super) fn fetches(&mut self) -> Vec<Fetch> {
        let slowest = self.buffers.iter().min_by_key(|(_, it)| it.next_unread());
        let slowest = slowest.map(|(index, _)| *index);
        let mut fetches = Vec::new();
        for (&index, buffer) in &mut self.buffers {
            // The slowest range may hold the first part of a revision.
            let has_capacity = buffer.events.is_empty() || Some(index) == slowest;
            let is_behind = buffer.read.complete_revision() < self.wanted;
            if !has_capacity || buffer.is_closing || (buffer.is_polling && !is_behind) {
                continue;
            }
            buffer.is_closing = is_behind;
            buffer.is_polling |= !is_behind;
            fetches.push(Fetch {
                index,
                after: buffer.read.clone(),
                through: is_behind.then_some(self.wanted),
            });
        }
        fetches
    }

    /// Takes the events of the next message, if any. Call [`RevisionOrder::advance`] afterwards.
    pub(super) fn release(&mut self, cursors: &mut [RangeCursor], events_max: usize) -> Release {
        let mut release = Release::default();
        for index in self.next_message(events_max) {
            let Some(buffer) = self.buffers.get_mut(&index) else {
                continue;
            };
            let Some(event) = buffer.events.pop_front() else {
                continue;
            };
            let revision = revision_of(&event);
            // A message that ends here needs a position within the revision.
            if buffer.events.front().map(revision_of) == Some(revision) {
                let key = Some(buffer.encoded_key(&event, self.key_prefix_bytes).into());
                cursors[index].advance_all(&EventPosition { revision, key });
            }
            release.ranges.insert(index);
            release.events.push(event);
        }
        release
    }

    /// Advances each cursor up to its range's first unreleased event, and adds those that moved to `advanced`.
    pub(super) fn advance(&self, cursors: &mut [RangeCursor], advanced: &mut BTreeSet<usize>) {
        for (&index, buffer) in &self.buffers {
            let next = buffer.events.front().map(revision_of);
            let before_next = next.map(|it| EventPosition::after(Revision(it.0 - 1)));
            if cursors[index].advance_all(before_next.as_ref().unwrap_or(&buffer.read)) {
                advanced.insert(index);
            }
        }
    }

    /// For each event of the next message, the index of its range.
    fn next_message(&self, events_max: usize) -> Vec<usize> {
        let limit = self.buffers.values().map(RangeBuffer::next_unread).min();
        let mut candidates = Vec::new();
        for (&index, buffer) in &self.buffers {
            let events = buffer.events.iter();
            let events = events.take_while(|it| Some((revision_of(it), &buffer.start)) <= limit);
            candidates.extend(events.map(|event| Candidate {
                revision: revision_of(event),
                range_start: &buffer.start,
                index,
                encoded_bytes: event.encoded_len(),
            }));
        }
        candidates.sort_by_key(|it| (it.revision, it.range_start));
        let count = message_length(&candidates, self.watermark(), events_max);
        candidates[..count].iter().map(|it| it.index).collect()
    }
}

/// How many of the sorted events form a message: whole revisions up to `watermark`, or a part of one that is
/// too large.
fn message_length(candidates: &[Candidate<'_>], watermark: Revision, events_max: usize) -> usize {
    let (mut count, mut bytes) = (0, 0);
    for events in candidates.chunk_by(|one, next| one.revision == next.revision) {
        bytes += events.iter().map(|it| it.encoded_bytes).sum::<usize>();
        if count == 0 {
            let mut memory_bytes = 0;
            let overflowing = events.iter().position(|event| {
                memory_bytes += event.encoded_bytes + size_of::<v1::WatchEvent>();
                memory_bytes > REVISION_BYTES_MAX
            });
            if let Some(fitting) = overflowing {
                return fitting.max(1);
            }
        } else if count + events.len() > events_max || bytes > MESSAGE_BYTES_MAX {
            break;
        }
        if events[0].revision > watermark {
            break;
        }
        count += events.len();
    }
    count
}
