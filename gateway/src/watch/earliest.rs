//! Selects the earliest writes that fit a memory limit, from writes that arrive in any order. Pure logic.

use std::collections::BinaryHeap;

use bytes::Bytes;
use quorate_raft::EventPosition;
use quorate_types::{Author, Revision};

/// An event without its value. Ordered as events are.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ListedWrite {
    pub(super) revision: Revision,
    pub(super) key: Box<[u8]>,
    pub(super) is_delete: bool,
    pub(super) author: Author,
}

impl ListedWrite {
    /// The memory that it takes.
    pub(super) fn bytes(&self) -> usize {
        size_of::<ListedWrite>() + self.key.len()
    }
}

/// Holds the earliest writes that were offered.
#[derive(Debug)]
pub(super) struct EarliestWrites {
    writes: BinaryHeap<ListedWrite>,
    bytes: usize,
    bytes_max: usize,
    /// Whether writes after the last one held were dropped.
    is_truncated: bool,
}

impl EarliestWrites {
    /// Holds up to `bytes_max`, but always at least one write.
    pub(super) fn new(bytes_max: usize) -> EarliestWrites {
        EarliestWrites { writes: BinaryHeap::new(), bytes: 0, bytes_max, is_truncated: false }
    }

    /// Whether a write would be held.
    pub(super) fn accepts(&self, revision: Revision, key: &[u8]) -> bool {
        let last = self.writes.peek().filter(|_| self.is_truncated);
        last.is_none_or(|last| (revision, key) < (last.revision, &*last.key))
    }

    /// Adds a write, and evicts the latest ones if the limit is exceeded.
    pub(super) fn insert(&mut self, write: ListedWrite) {
        self.bytes += write.bytes();
        self.writes.push(write);
        while self.writes.len() > 1 && self.bytes > self.bytes_max {
            self.bytes -= self.writes.pop().map_or(0, |last| last.bytes());
            self.is_truncated = true;
        }
    }

    /// Returns the writes in order, and the position after them. If none was dropped, that is the position
    /// after `through`, up to which all writes were offered.
    pub(super) fn finish(self, through: Revision) -> (Vec<ListedWrite>, EventPosition) {
        let last = self.writes.peek().filter(|_| self.is_truncated);
        let position = last.map_or(EventPosition::after(through), |last| EventPosition {
            revision: last.revision,
            key: Some(Bytes::copy_from_slice(&last.key)),
        });
        let mut writes = self.writes.into_vec();
        writes.sort_unstable();
        (writes, position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(revision: u64, key: &str) -> ListedWrite {
        let (revision, key) = (Revision(revision), key.as_bytes().into());
        ListedWrite { revision, key, is_delete: false, author: Author::NONE }
    }

    /// Reads all writes in pages, offering them in a different order for each page.
    fn paged(all: &[ListedWrite], bytes_max: usize) -> Vec<ListedWrite> {
        let mut position = EventPosition::default();
        let mut read = Vec::new();
        for round in 0.. {
            let mut earliest = EarliestWrites::new(bytes_max);
            for at in 0..all.len() {
                let write = &all[(at * 7 + round) % all.len()];
                if position.is_before(write.revision, &write.key)
                    && earliest.accepts(write.revision, &write.key)
                {
                    earliest.insert(write.clone());
                }
            }
            let (writes, next) = earliest.finish(Revision(99));
            assert!(!writes.is_empty(), "the page made no progress");
            read.extend(writes);
            if next == EventPosition::after(Revision(99)) {
                break;
            }
            position = next;
        }
        read
    }

    #[test]
    fn pages_of_any_size_show_each_write_once_and_in_order() {
        let mut all = vec![write(1, "b"), write(1, "a"), write(1, "c")];
        all.extend((2..12).map(|revision| write(revision, "k")));
        all.extend([write(5, "a"), write(7, &"z".repeat(100))]);
        assert_eq!(all.len() % 7, 1, "each order must be a permutation");
        let mut wanted = all.clone();
        wanted.sort();
        for bytes_max in 1..1_000 {
            assert_eq!(paged(&all, bytes_max), wanted, "{bytes_max} B");
        }
    }
}
