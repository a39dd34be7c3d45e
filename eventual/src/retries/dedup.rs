//! Deduplicates retried writes: maps request IDs to the dots that this coordinator assigned, so that a retry
//! reuses them. The map is kept in memory and lost on restart.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};

use quorate_types::{RangeId, RequestId, Timestamp};

use crate::request::AppliedRecord;

/// Most writes that a coordinator remembers for retries.
const DEDUP_ENTRIES_MAX: usize = 65_536;
/// Most bytes of these writes.
const DEDUP_MAX_BYTES: usize = 64 << 20;

/// The result of looking up a request ID.
#[derive(Debug)]
pub(crate) enum DedupLookup {
    /// The ID is unknown. The caller assigns dots and must then call `end`.
    New,
    /// The write was already applied.
    Applied(AppliedRecord),
    /// Another attempt is applying the write.
    InFlight,
    /// The ID belongs to a different write.
    Reused,
}

/// A request ID within a range.
type DedupKey = (RangeId, RequestId);

/// The write that a request ID belongs to.
#[derive(Debug)]
struct DedupEntry {
    /// Digest of its request; 0: unknown.
    digest: u32,
    /// `None`: its first attempt is in flight.
    written: Option<AppliedRecord>,
    /// Whether a later attempt has taken `written`.
    is_shared: bool,
}

/// The writes that this incarnation has coordinated, for retries. The oldest are evicted first.
#[derive(Debug, Default)]
pub(crate) struct DedupTable {
    known: HashMap<DedupKey, DedupEntry>,
    /// Eviction order, with the time of each write's first attempt.
    order: VecDeque<(DedupKey, Timestamp)>,
    /// Writes first tried at or before this time may have been evicted.
    floor: Option<Timestamp>,
    /// The size of all records.
    bytes: usize,
}

impl DedupTable {
    /// The range under which a request ID is recorded: the one that had the key at the first attempt.
    pub(crate) fn range_of(&self, range: RangeId, ancestors: &[RangeId], id: RequestId) -> RangeId {
        let ancestor = ancestors.iter().rev().copied();
        let mut ancestor = ancestor.filter(|ancestor| self.known.contains_key(&(*ancestor, id)));
        ancestor.next().unwrap_or(range)
    }

    /// Begins an attempt of a write. After [`DedupLookup::New`] the caller must call `end`.
    pub(crate) fn begin(&mut self, range: RangeId, id: RequestId, digest: u32) -> DedupLookup {
        let differs =
            |known: &DedupEntry| known.digest != digest && known.digest != 0 && digest != 0;
        match self.known.entry((range, id)) {
            Entry::Occupied(known) if differs(known.get()) => DedupLookup::Reused,
            Entry::Occupied(known) => {
                let known = known.into_mut();
                known.is_shared = known.written.is_some();
                known.written.clone().map_or(DedupLookup::InFlight, DedupLookup::Applied)
            }
            Entry::Vacant(vacant) => {
                vacant.insert(DedupEntry { digest, written: None, is_shared: false });
                DedupLookup::New
            }
        }
    }

    /// Whether an attempt with this request ID is in flight or stored.
    pub(crate) fn contains(&self, range: RangeId, id: RequestId) -> bool {
        self.known.contains_key(&(range, id))
    }

    /// Records that no forgotten write was first tried after `latest`, whatever its timestamp.
    pub(crate) fn limit_floor(&mut self, latest: Timestamp) {
        self.floor = self.floor.min(Some(latest));
    }

    /// Whether a write first tried at that time would still be remembered.
    pub(crate) fn is_in_window(&self, first_tried: Timestamp) -> bool {
        self.floor.is_none_or(|floor| first_tried > floor)
    }

    /// Forgets a write, unless a later attempt has taken it. Returns whether it did.
    pub(crate) fn remove_unshared(&mut self, range: RangeId, id: RequestId) -> bool {
        let is_shared = self.known.get(&(range, id)).is_some_and(|known| known.is_shared);
        if !is_shared {
            self.remove(range, id);
        }
        !is_shared
    }

    fn remove(&mut self, range: RangeId, id: RequestId) {
        let removed = self.known.remove(&(range, id)).and_then(|it| it.written);
        self.bytes -= removed.map_or(0, |it| it.bytes());
    }

    /// Records the result of an attempt; `None` if the write was rejected.
    pub(crate) fn end(
        &mut self,
        key: DedupKey,
        first_tried: Timestamp,
        written: Option<AppliedRecord>,
    ) {
        if written.is_none() {
            self.known.remove(&key);
            return;
        }
        while (self.order.len() >= DEDUP_ENTRIES_MAX || self.bytes > DEDUP_MAX_BYTES)
            && let Some((oldest, tried)) = self.order.pop_front()
        {
            self.remove(oldest.0, oldest.1);
            self.floor = self.floor.max(Some(tried));
        }
        if let Some(known) = self.known.get_mut(&key) {
            self.bytes += written.as_ref().map_or(0, AppliedRecord::bytes);
            match std::mem::replace(&mut known.written, written) {
                Some(earlier) => self.bytes -= earlier.bytes(),
                None => self.order.push_back((key, first_tried)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::ClientId;
    use quorate_types::causal::{Actor, Dot};

    use super::*;

    #[test]
    fn eviction_raises_the_floor() {
        check_eviction(1, DEDUP_ENTRIES_MAX as u64);
        check_eviction(1 << 20, 65);
    }

    fn check_eviction(bytes: usize, capacity: u64) {
        let mut table = DedupTable::default();
        let record = AppliedRecord {
            dot: Dot::new(Actor { disk: 1, start: 1 }, 1),
            deltas: vec![vec![0; bytes].into()],
            prerequisites: Vec::new(),
            removal: None,
            is_ladder: false,
            fallback: None,
            required_copies: 1,
            is_repetition: false,
        };
        for sequence in 0..=capacity {
            assert!(table.is_in_window(Timestamp(sequence)));
            let id = RequestId { client: ClientId(1), sequence };
            let key = (RangeId(1), id);
            assert!(matches!(table.begin(key.0, key.1, 0), DedupLookup::New));
            table.end(key, Timestamp(sequence), Some(record.clone()));
        }
        assert!(!table.is_in_window(Timestamp(0)));
        assert!(table.is_in_window(Timestamp(1)));
    }
}
