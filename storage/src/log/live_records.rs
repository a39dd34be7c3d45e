//! Counts the live records in each segment.
//!
//! A record is live until the record that replaces it is synced. A segment can be reclaimed once it
//! has no live records, oldest first. Because of this order, records that only cancel older ones
//! (truncations, removals) never pin a segment.

use std::collections::{BTreeMap, HashMap};

use super::record::Record;
use super::{LogId, Vote};
use crate::log::format::RECORD_HEADER_BYTES;

/// Records and bytes in one segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Usage {
    pub(super) records: u64,
    pub(super) bytes: u64,
}

/// Records that are about to become dead, summed by segment. Adjacent entries usually share a
/// segment, so the list stays short.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Released {
    parts: Vec<(u64, Usage)>,
}

impl Released {
    /// Adds a record of `bytes` bytes in `segment`.
    pub(super) fn add(&mut self, segment: u64, bytes: u64) {
        match self.parts.last_mut() {
            Some((last, usage)) if *last == segment => {
                usage.records += 1;
                usage.bytes += bytes;
            }
            _ => self.parts.push((segment, Usage { records: 1, bytes })),
        }
    }
}

/// A group's latest "single" records (vote, committed position, purge), each with its segment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Singles {
    pub(super) vote: Option<(Vote, u64)>,
    pub(super) committed: Option<(Option<LogId>, u64)>,
    pub(super) purged: Option<(LogId, u64)>,
}

impl Singles {
    /// Registers a single record in `segment`, and returns the segment of the record it replaces.
    /// Ignores other kinds of record.
    fn replace(&mut self, record: Record, segment: u64) -> Option<u64> {
        match record {
            Record::Vote(vote) => self.vote.replace((vote, segment)).map(|old| old.1),
            Record::Committed(id) => self.committed.replace((id, segment)).map(|old| old.1),
            Record::Purge(id) => self.purged.replace((id, segment)).map(|old| old.1),
            Record::Opened { .. }
            | Record::Entry(_)
            | Record::MovedEntry(_)
            | Record::Truncate(_)
            | Record::RemoveGroup => None,
        }
    }

    /// The records, with their segments.
    fn records(&self) -> impl Iterator<Item = (Record, u64)> {
        let vote = self.vote.map(|(vote, segment)| (Record::Vote(vote), segment));
        let committed = self.committed.map(|(id, segment)| (Record::Committed(id), segment));
        let purged = self.purged.map(|(id, segment)| (Record::Purge(id), segment));
        [vote, committed, purged].into_iter().flatten()
    }
}

const SINGLE_BYTES: u64 = RECORD_HEADER_BYTES as u64;

/// Live-record counts for all segments. Owned by the commit worker, and updated only for synced
/// records.
#[derive(Debug, Default)]
pub(super) struct LiveRecords {
    segments: BTreeMap<u64, Usage>,
    singles: HashMap<u64, Singles>,
    /// Entries that were cancelled in memory before they were written. They stay live until the
    /// later record that cancels them is synced.
    cancelled: HashMap<u64, Released>,
}

impl LiveRecords {
    /// Adds a live entry of `bytes` bytes, header included.
    pub(super) fn add_entry(&mut self, segment: u64, bytes: u64) {
        let usage = self.segments.entry(segment).or_default();
        usage.records += 1;
        usage.bytes += bytes;
    }

    /// Adds an entry that `group` has already dropped from memory.
    pub(super) fn add_cancelled_entry(&mut self, group: u64, segment: u64, bytes: u64) {
        self.add_entry(segment, bytes);
        self.cancelled.entry(group).or_default().add(segment, bytes);
    }

    /// Removes a live entry of `bytes` bytes.
    pub(super) fn remove_entry(&mut self, segment: u64, bytes: u64) {
        self.subtract(segment, Usage { records: 1, bytes });
    }

    /// Removes entries of `group` once the record that cancels them is synced.
    pub(super) fn release(&mut self, group: u64, released: &Released) {
        let cancelled = self.cancelled.remove(&group).unwrap_or_default();
        for (segment, usage) in released.parts.iter().chain(&cancelled.parts) {
            self.subtract(*segment, *usage);
        }
    }

    /// Registers a vote, a committed position or a purge.
    pub(super) fn put_single(&mut self, group: u64, record: Record, segment: u64) {
        let replaced = self.singles.entry(group).or_default().replace(record, segment);
        self.add_entry(segment, SINGLE_BYTES);
        if let Some(old) = replaced {
            self.remove_entry(old, SINGLE_BYTES);
        }
    }

    /// Forgets a group's single records.
    pub(super) fn remove_singles(&mut self, group: u64) {
        for (_, segment) in self.singles.remove(&group).unwrap_or_default().records() {
            self.remove_entry(segment, SINGLE_BYTES);
        }
    }

    /// All groups' single records that are in `segment`.
    pub(super) fn singles_in(&self, segment: u64) -> Vec<(u64, Record)> {
        let mut found: Vec<_> = self
            .singles
            .iter()
            .flat_map(|(group, singles)| singles.records().map(|(record, at)| (*group, record, at)))
            .filter(|(_, _, at)| *at == segment)
            .map(|(group, record, _)| (group, record))
            .collect();
        // Hash map order is random, but the log's order must be deterministic.
        found.sort_by_key(|(group, _)| *group);
        found
    }

    /// Whether `segment` has no live records.
    pub(super) fn is_free(&self, segment: u64) -> bool {
        !self.segments.contains_key(&segment)
    }

    /// Live bytes in all segments.
    pub(super) fn bytes(&self) -> u64 {
        self.segments.values().map(|usage| usage.bytes).sum()
    }

    fn subtract(&mut self, segment: u64, removed: Usage) {
        let usage = self.segments.entry(segment).or_default();
        assert!(usage.records >= removed.records, "released more records than were live");
        usage.records -= removed.records;
        usage.bytes -= removed.bytes;
        if usage.records == 0 {
            self.segments.remove(&segment);
        }
    }
}
