//! Deduplicates retried writes: maps request IDs to the dots that this coordinator assigned, so that a retry
//! reuses them. The map is kept in memory and lost on restart.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};

use quorate_types::{RangeId, RequestId, Timestamp};
use tokio::time::Instant;

use crate::attempts::RETENTION;
use crate::request::AppliedRecord;

/// Most writes that a coordinator remembers for retries.
const DEDUP_ENTRIES_MAX: usize = 65_536;
/// Estimated memory of such a write, without its deltas.
const ENTRY_OVERHEAD_BYTES: usize = 400;
/// How many evicted writes are remembered as shared. Only those whose first attempt is still in flight matter.
const EVICTED_SHARED_MAX: usize = 4_096;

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

#[derive(Debug)]
struct StoredWrite {
    key: DedupKey,
    first_tried: Timestamp,
    stored_at: Instant,
}

/// The writes that this incarnation has coordinated, for retries. The oldest are evicted first.
#[derive(Debug, Default)]
pub(crate) struct DedupTable {
    max_bytes: usize,
    known: HashMap<DedupKey, DedupEntry>,
    /// Eviction order.
    order: VecDeque<StoredWrite>,
    /// The latest evicted writes that a later attempt had taken.
    evicted_shared: VecDeque<DedupKey>,
    /// Writes first tried at or before this time may have been evicted.
    floor: Option<Timestamp>,
    /// The size of all records.
    bytes: usize,
}

impl DedupTable {
    pub(crate) fn new(max_bytes: usize) -> DedupTable {
        DedupTable { max_bytes, ..DedupTable::default() }
    }

    /// The estimated memory of the table.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes + self.order.len() * ENTRY_OVERHEAD_BYTES
    }

    /// Forgets the writes that are older than [`RETENTION`].
    pub(crate) fn expire(&mut self) {
        while self.order.front().is_some_and(|it| it.stored_at.elapsed() > RETENTION) {
            self.evict_oldest();
        }
        if self.order.capacity() > 4 * self.order.len() {
            self.order.shrink_to(2 * self.order.len());
            self.known.shrink_to(2 * self.known.len());
        }
    }

    fn evict_oldest(&mut self) {
        let Some(StoredWrite { key, first_tried, .. }) = self.order.pop_front() else { return };
        if self.is_shared(key) {
            if self.evicted_shared.len() >= EVICTED_SHARED_MAX {
                self.evicted_shared.pop_front();
            }
            self.evicted_shared.push_back(key);
        }
        self.remove(key.0, key.1);
        self.floor = self.floor.max(Some(first_tried));
    }

    fn is_shared(&self, key: DedupKey) -> bool {
        self.known.get(&key).is_some_and(|known| known.is_shared)
    }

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
        let is_shared = self.is_shared((range, id)) || self.evicted_shared.contains(&(range, id));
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
        while self.order.len() >= DEDUP_ENTRIES_MAX
            || self.bytes() > self.max_bytes && !self.order.is_empty()
        {
            self.evict_oldest();
        }
        if let Some(known) = self.known.get_mut(&key) {
            self.bytes += written.as_ref().map_or(0, AppliedRecord::bytes);
            match std::mem::replace(&mut known.written, written) {
                Some(earlier) => self.bytes -= earlier.bytes(),
                None => self.order.push_back(StoredWrite {
                    key,
                    first_tried,
                    stored_at: Instant::now(),
                }),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::ClientId;
    use quorate_types::causal::{Actor, Dot};

    use super::*;

    const MAX_BYTES: usize = 64 << 20;

    fn key(sequence: u64) -> DedupKey {
        (RangeId(1), RequestId { client: ClientId(1), sequence })
    }

    /// Stores a write that was first tried at the time `sequence`.
    fn store(table: &mut DedupTable, sequence: u64, bytes: usize) {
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
        let key = key(sequence);
        assert!(matches!(table.begin(key.0, key.1, 0), DedupLookup::New));
        table.end(key, Timestamp(sequence), Some(record));
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_is_kept_for_the_retention_and_no_longer() {
        let mut table = DedupTable::new(MAX_BYTES);
        store(&mut table, 1, 100);
        tokio::time::advance(RETENTION).await;
        table.expire();
        assert!(table.is_in_window(Timestamp(1)));
        tokio::time::advance(RETENTION / 100).await;
        table.expire();
        assert!(!table.is_in_window(Timestamp(1)));
        assert_eq!(table.bytes(), 0);
    }

    #[test]
    fn an_evicted_write_stays_shared() {
        let (mut table, (range, id)) = (DedupTable::new(1), key(1));
        store(&mut table, 1, 100);
        assert!(matches!(table.begin(range, id, 0), DedupLookup::Applied(_)));
        store(&mut table, 2, 100);
        assert!(!table.contains(range, id));
        assert!(!table.remove_unshared(range, id));
    }

    #[test]
    fn eviction_raises_the_floor() {
        check_eviction(1, DEDUP_ENTRIES_MAX as u64);
        check_eviction(1 << 20, 64);
    }

    fn check_eviction(bytes: usize, capacity: u64) {
        let mut table = DedupTable::new(MAX_BYTES);
        for sequence in 0..=capacity {
            assert!(table.is_in_window(Timestamp(sequence)));
            store(&mut table, sequence, bytes);
        }
        assert!(!table.is_in_window(Timestamp(0)));
        assert!(table.is_in_window(Timestamp(1)));
    }
}
