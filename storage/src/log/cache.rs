//! Tracks which entry payloads stay in memory: the most recently written ones, across all groups.
//! The payloads themselves are stored in the groups' slots.

use std::collections::VecDeque;
use std::sync::Arc;

use super::LogEntry;
use super::group::Group;

/// Estimated memory overhead of an entry, in addition to its payload.
const ENTRY_BYTES: u64 = 64;

/// The entries of one append request.
struct CachedAppend {
    group: Arc<Group>,
    first: u64,
    count: u64,
    bytes: u64,
}

/// A FIFO eviction queue for payloads.
pub(super) struct Cache {
    oldest_first: VecDeque<CachedAppend>,
    bytes: u64,
    bytes_max: u64,
}

impl Cache {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self { oldest_first: VecDeque::new(), bytes: 0, bytes_max }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Registers entries that have been synced.
    pub(super) fn add(&mut self, group: &Arc<Group>, entries: &[LogEntry]) {
        let Some(first) = entries.first().map(|entry| entry.index) else {
            return;
        };
        let payloads: u64 = entries.iter().map(|entry| entry.payload.len() as u64).sum();
        let count = entries.len() as u64;
        let bytes = payloads + count * ENTRY_BYTES;
        self.bytes += bytes;
        self.oldest_first.push_back(CachedAppend { group: Arc::clone(group), first, count, bytes });
    }

    /// Evicts the oldest payloads until the cache is within its limit. If a newer entry has reused
    /// an evicted index, its payload may be evicted early; it is then read from disk like any
    /// other.
    pub(super) fn shrink(&mut self) {
        while self.bytes > self.bytes_max {
            let Some(oldest) = self.oldest_first.pop_front() else {
                return;
            };
            self.bytes -= oldest.bytes;
            let mut state = oldest.group.lock();
            for index in oldest.first..oldest.first + oldest.count {
                // An unsynced entry can only be read from memory, so keep it.
                if let Some(slot) = state.slot_mut(index).filter(|slot| slot.segment != 0) {
                    slot.payload = None;
                }
            }
        }
    }
}
