//! The tombstones of a `mixed` range under `last_write_wins`, which make a delete beat the older puts that reach the log
//! after it. A winner that has expired or lost its lease leaves one too.
//!
//! They are kept beside the table, so history, watches, quotas and backups see an ordinary delete. A key has a version or
//! a tombstone, never both. The leader drops them through the log, once no older write can be left outside it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use quorate_storage::engine::{EngineError, Version};
use quorate_types::causal::{Dot, Dots, KeyState, Value, log_dot, winner};
use quorate_types::{KeyInterval, Revision, Timestamp, probe};

use super::{CorruptMeta, Machine, Store, live_values};

/// Metadata key prefix of the tombstones.
pub(super) const TOMBSTONE_PREFIX: u8 = b't';
/// Most bytes of a range's tombstones. Beyond this the oldest are dropped. Part of the log's format.
const TOMBSTONES_MAX_BYTES: usize = 16 << 20;
/// The bytes that a tombstone counts besides its key.
const OVERHEAD_BYTES: usize = 160;

/// The timestamp and dot of each deleted key's last write.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tombstones {
    by_key: BTreeMap<Bytes, (Timestamp, Dot)>,
    by_time: BTreeSet<(Timestamp, Bytes)>,
    bytes: usize,
    changed: BTreeSet<Bytes>,
}

impl PartialEq for Tombstones {
    fn eq(&self, other: &Self) -> bool {
        self.by_key == other.by_key
    }
}

impl Tombstones {
    /// Restores a metadata record. Returns whether it is a tombstone.
    pub(super) fn restore(&mut self, name: &Bytes, value: &Bytes) -> Result<bool, CorruptMeta> {
        let Some(key) = name.strip_prefix(&[TOMBSTONE_PREFIX]) else { return Ok(false) };
        let state = KeyState::decode(value).ok();
        let stored = state.as_ref().and_then(|state| state.live().next());
        let (dot, value) = stored.ok_or_else(|| CorruptMeta { name: name.clone() })?;
        self.insert(Bytes::copy_from_slice(key), value.timestamp, *dot);
        Ok(true)
    }

    /// The metadata records that changed since the last call.
    pub(super) fn take_meta(&mut self) -> Vec<(Bytes, Option<Bytes>)> {
        let records = std::mem::take(&mut self.changed).into_iter().map(|key| {
            let state = self.get(&key).map(|it| KeyState::new([it], Dots::new()).encode());
            ([&[TOMBSTONE_PREFIX], &key[..]].concat().into(), state)
        });
        records.collect()
    }

    /// A key's tombstone, as a live value.
    pub(super) fn get(&self, key: &[u8]) -> Option<(Dot, Value)> {
        self.by_key.get(key).map(|(timestamp, dot)| (*dot, Value::tombstone(*timestamp)))
    }

    /// The timestamp of the oldest tombstone.
    pub(crate) fn oldest(&self) -> Option<Timestamp> {
        self.by_time.first().map(|(timestamp, _)| *timestamp)
    }

    /// The keys in `interval` that have a tombstone, in ascending order.
    pub(crate) fn keys_in(
        &self,
        interval: &KeyInterval,
    ) -> impl DoubleEndedIterator<Item = &Bytes> {
        let KeyInterval { start, end } = interval;
        let end = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end.max(start)) };
        self.by_key.range::<Bytes, _>((Bound::Included(start), end)).map(|(key, _)| key)
    }

    /// Drops a key's tombstone, if it has one.
    pub(super) fn remove(&mut self, key: &[u8]) {
        if let Some((key, (timestamp, _))) = self.by_key.remove_entry(key) {
            self.bytes -= OVERHEAD_BYTES + key.len();
            self.by_time.remove(&(timestamp, key.clone()));
            self.changed.insert(key);
        }
    }

    /// Drops the tombstones whose timestamps are before `horizon`.
    pub(super) fn drop_before(&mut self, horizon: Timestamp) {
        while self.oldest().is_some_and(|oldest| oldest < horizon) {
            self.drop_oldest();
        }
    }

    /// Sets a key's tombstone, within the limit on their size.
    fn set(&mut self, key: &[u8], timestamp: Timestamp, dot: Dot) {
        self.remove(key);
        // A slice would keep its whole log entry in memory.
        let key = Bytes::copy_from_slice(key);
        self.changed.insert(key.clone());
        self.insert(key, timestamp, dot);
        while self.bytes > TOMBSTONES_MAX_BYTES {
            self.drop_oldest();
        }
    }

    fn insert(&mut self, key: Bytes, timestamp: Timestamp, dot: Dot) {
        self.bytes += OVERHEAD_BYTES + key.len();
        self.by_time.insert((timestamp, key.clone()));
        self.by_key.insert(key, (timestamp, dot));
    }

    fn drop_oldest(&mut self) {
        if let Some((_, key)) = self.by_time.first().cloned() {
            self.remove(&key);
        }
    }
}

impl Machine {
    /// The tombstones of the range's deleted keys.
    pub(crate) fn tombstones(&self) -> &Tombstones {
        &self.tombstones
    }

    /// The tombstone that these values leave when they end together. `None` if the range keeps none.
    pub(super) fn tombstone_of(&self, ended: &[(Dot, Value)]) -> Option<(Dot, Value)> {
        let (dot, value) = winner(ended).filter(|_| self.options.keeps_tombstones)?;
        Some((*dot, Value::tombstone(value.timestamp)))
    }

    /// The values with which an eventual write is joined: the current ones, or else the key's tombstone.
    pub(super) fn values_or_tombstone(
        &self,
        key: &[u8],
        version: Option<Version>,
    ) -> Result<Vec<(Dot, Value)>, EngineError> {
        let Some(version) = version else { return Ok(Vec::from_iter(self.tombstones.get(key))) };
        let hides = self.hides(key, &version);
        let mut live = live_values(key, Some(version))?;
        let tombstone = self.tombstone_of(&live);
        self.drop_hidden(&mut live, hides);
        if live.is_empty() {
            live.extend(tombstone);
        }
        Ok(live)
    }

    /// Keeps the tombstone of a key whose values have ended.
    pub(super) fn keep_tombstone(&mut self, key: &[u8], ended: &[(Dot, Value)]) {
        if let Some((dot, tombstone)) = self.tombstone_of(ended) {
            probe!("expiry: tombstone kept by the log");
            self.tombstones.set(key, tombstone.timestamp, dot);
        }
    }

    /// Keeps the tombstone of a client's delete at `revision`, also if the key did not exist.
    pub(super) fn record_delete(&mut self, revision: Revision, key: &[u8]) {
        if self.options.keeps_tombstones {
            // In a transaction over several ranges, the entry's revision is later.
            self.tombstones.set(key, revision.into(), log_dot(self.last_revision));
        }
    }

    /// As [`Machine::remove`], for a key whose values have expired or lost their lease.
    pub(super) fn remove_ended(
        &mut self,
        revision: Revision,
        key: Bytes,
        store: &mut dyn Store,
    ) -> Result<bool, EngineError> {
        if self.options.keeps_tombstones {
            self.keep_tombstone(&key, &live_values(&key, store.get(&key)?)?);
        }
        self.remove(revision, key, store)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tombstones_survive_a_restart_and_the_oldest_go_first() {
        let key = |number: u64| [&number.to_be_bytes()[..], &[0; 4_096]].concat();
        let mut kept = Tombstones::default();
        (1..=5_000).for_each(|it| kept.set(&key(it), Timestamp(it), log_dot(Revision(it))));
        let fitting = (TOMBSTONES_MAX_BYTES / (OVERHEAD_BYTES + key(0).len())) as u64;
        assert_eq!(kept.oldest(), Some(Timestamp(5_001 - fitting)));
        kept.drop_before(Timestamp(4_999));

        let mut restored = Tombstones::default();
        for (name, value) in kept.take_meta() {
            assert!(value.is_none_or(|value| restored.restore(&name, &value).unwrap()));
        }
        assert_eq!(restored, kept);
        assert_eq!(restored.keys_in(&KeyInterval::all()).count(), 2);
        let last = (log_dot(Revision(5_000)), Value::tombstone(Timestamp(5_000)));
        assert_eq!(restored.get(&key(5_000)), Some(last));
    }
}
