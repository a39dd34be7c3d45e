//! A range's committed state as a causal replica. A primary of a `mixed` range keeps it in addition to its
//! view.
//!
//! The live values are in the range's table, where strong reads find them. This module holds the rest: the
//! clock of absorbed writes and, per key, the dots that its base does not cover. The state depends only on
//! the log prefix. Not here: the table's storage, and when an entry is proposed (`overlay` describes the rows
//! that are absorbed).

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;

use super::batch::accept_with_author;
use super::encoding::{DecodeError, Reader, Writer};
use super::intervals::Intervals;
use super::record::{LiveValues, Record, Value};
use super::tombstone::winner;
use super::{
    Actor, Amendments, Clock, Delta, Dot, Dots, JoinOutcome, KeyState, UnsettledKeys, accept,
    join_key,
};
use crate::ids::Author;
use crate::key::KeyInterval;
use crate::time::{Revision, Timestamp};

const STORED_VERSION: u8 = 1;
/// Keys settled per batch after the clock changes.
const SETTLE_BATCH_KEYS: usize = 1024;

/// The overlay mark of a replica that may hold a majority write which the log lacks.
pub const MARK_UNABSORBED: u64 = u64::MAX;

/// The dot of the strong write at `revision`. The log uses revisions as counters, so a plain version in the
/// table needs no stored dot. Numbers that no write has are known to be unused once the log is past them.
pub const fn log_dot(revision: Revision) -> Dot {
    Dot::new(Actor::LOG, revision.0)
}

/// A key's live values as the table stores them: a plain version, or one with `causal` metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredValue {
    /// The payload of the only live value, or of the latest one.
    pub value: Bytes,
    /// When the last value expires, in microseconds since the Unix epoch. `None` if any value never expires.
    pub expiry: Option<u64>,
    /// The encoded dots, timestamps and other payloads. `None` if the only live value is the strong write at
    /// the version's own revision.
    pub causal: Option<Bytes>,
}

impl StoredValue {
    /// Packs the live values as of `revision`. Returns `None` if there are none: the key is deleted.
    pub fn pack(live: &[(Dot, Value)], revision: Revision) -> Option<Self> {
        let latest = winner(live)?;
        let plain = live.len() == 1
            && latest.0 == log_dot(revision)
            && latest.1.timestamp == Timestamp(revision.0)
            && latest.1.amendments == Amendments::NONE;
        let expiries = live.iter().map(|(_, value)| value.expiry);
        let expiry = expiries.collect::<Option<Vec<_>>>();
        let causal = (!plain).then(|| {
            let mut writer = Writer::versioned(STORED_VERSION);
            writer.count(live.len());
            for (dot, value) in live {
                writer.dot(*dot);
                // The latest payload is already stored in `value`.
                let payload = if *dot == latest.0 { Bytes::new() } else { value.payload.clone() };
                let value = Value { payload, ..value.clone() };
                value.encode(&mut writer);
            }
            writer.finish()
        });
        Some(Self {
            value: latest.1.payload.clone(),
            expiry: expiry.and_then(|all| all.into_iter().max()).map(|at| at.0),
            causal,
        })
    }

    /// Unpacks the live values of the version at `revision`.
    ///
    /// # Errors
    ///
    /// [`DecodeError`] if `causal` was not written by [`StoredValue::pack`].
    pub fn unpack(&self, revision: Revision) -> Result<Vec<(Dot, Value)>, DecodeError> {
        let Some(causal) = &self.causal else {
            let value = Value {
                payload: self.value.clone(),
                timestamp: Timestamp(revision.0),
                expiry: self.expiry.map(Timestamp),
                author: Author::NONE,
                attempt: None,
                amendments: Amendments::NONE,
            };
            return Ok(vec![(log_dot(revision), value)]);
        };
        let mut reader = Reader::versioned(causal, "stored values", STORED_VERSION)?;
        let count = reader.count("live value", 1)?;
        let mut live: Vec<(Dot, Value)> = Vec::with_capacity(count);
        for _ in 0..count {
            let dot = reader.dot()?;
            if live.last().is_some_and(|(last, _)| *last >= dot) {
                return Err(DecodeError::Order("live values"));
            }
            live.push((dot, Value::decode(&mut reader)?));
        }
        reader.finish()?;
        let (latest, _) = winner(&live).ok_or(DecodeError::Number("live value"))?;
        let position = live.partition_point(|(dot, _)| dot < latest);
        live[position].1.payload = self.value.clone();
        Ok(live)
    }
}

/// The causal part of a range's committed state.
#[derive(Clone, Debug, Default)]
pub struct CommittedState {
    /// The clock of absorbed writes. The log's own dots follow from the last revision and are added on
    /// demand.
    clock: Clock,
    /// Dots of a key that the clock's base does not cover.
    beyond: BTreeMap<Bytes, Dots>,
    unsettled: UnsettledKeys<Bytes>,
    changed: BTreeSet<Bytes>,
    clock_changed: bool,
}

impl PartialEq for CommittedState {
    fn eq(&self, other: &Self) -> bool {
        self.clock == other.clock && self.beyond == other.beyond
    }
}

/// The log position of a read or change: the revision of the last entry, including the one being applied.
type LogPosition = Revision;

impl CommittedState {
    /// Restores the state from the stored output of [`CommittedState::take_changes`].
    pub fn restore(clock: Clock, beyond: impl IntoIterator<Item = (Bytes, Dots)>) -> Self {
        let mut restored = Self { clock, ..Self::default() };
        for (key, dots) in beyond {
            restored.put_beyond(&key, dots);
        }
        restored.changed.clear();
        restored
    }

    /// A copy with only what concerns one key, on which a write can be tried.
    #[must_use]
    pub fn for_key(&self, key: &Bytes) -> Self {
        Self::restore(self.clock.clone(), self.beyond(key).map(|it| (key.clone(), it.clone())))
    }

    /// Whether no eventual dot is known, from absorption or from a context: all values are strong writes.
    pub fn is_plain(&self) -> bool {
        self.clock.dots().is_empty() && self.beyond.is_empty()
    }

    /// The clock as of `at`, including the log's own dots.
    pub fn clock(&self, at: LogPosition) -> Clock {
        let mut clock = self.clock.clone();
        clock.add_log_dots(at);
        clock
    }

    /// The base of that clock. Avoids copying the dots above the base, which can be a thousand intervals
    /// while many keys are being absorbed.
    pub fn base(&self, at: LogPosition) -> Dots {
        let mut base = self.clock.base();
        base.insert_all(Actor::LOG, &Intervals::up_to(at.0));
        base
    }

    /// The dots of eventual writes that the log has fully absorbed, and the closed incarnations.
    pub const fn absorbed(&self) -> &Dots {
        self.clock.dots()
    }

    /// The state of a key with these live values.
    pub fn state(&self, at: LogPosition, key: &[u8], live: Vec<(Dot, Value)>) -> KeyState {
        KeyState { live: live.into_iter().collect(), context: self.seen(at, key) }
    }

    /// The key's context: all its dots that the log knows, and that a reader has therefore seen.
    pub fn seen(&self, at: LogPosition, key: &[u8]) -> Dots {
        let mut seen = self.base(at);
        if let Some(beyond) = self.beyond.get(key) {
            seen.union(beyond);
        }
        seen
    }

    /// The dots of a key that the base does not cover. Usually `None`.
    pub fn beyond(&self, key: &[u8]) -> Option<&Dots> {
        self.beyond.get(key)
    }

    /// The keys in `interval` that have dots beyond the base, in ascending order. Deleted keys are among them.
    pub fn beyond_keys_in(
        &self,
        interval: &KeyInterval,
    ) -> impl DoubleEndedIterator<Item = &Bytes> {
        let KeyInterval { start, end } = interval;
        let end = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end.max(start)) };
        self.beyond.range::<Bytes, _>((Bound::Included(start), end)).map(|(key, _)| key)
    }

    /// The number of keys with dots beyond the base.
    pub fn beyond_keys(&self) -> usize {
        self.beyond.len()
    }

    /// Records that a strong write replaced all live values of a key, and everything that its client had seen
    /// in either store. Replaced dots of the log itself need not be recorded.
    pub fn record_replaced(&mut self, at: LogPosition, key: &Bytes, seen: &Dots) {
        let mut beyond = self.beyond.get(key).cloned().unwrap_or_default();
        for (actor, counters) in seen.actors() {
            if actor != Actor::LOG && counters.top() > self.clock.base_of(actor) {
                beyond.insert_all(actor, counters);
            }
        }
        self.with_clock(at, |_, clock| {
            beyond.settle(clock);
        });
        self.put_beyond(key, beyond);
    }

    /// Applies one delta of an eventual write. Returns the live values if they changed.
    pub fn accept(
        &mut self,
        at: LogPosition,
        key: &Bytes,
        live: Vec<(Dot, Value)>,
        delta: &Delta,
    ) -> Option<Vec<(Dot, Value)>> {
        let delta = cap_delta(delta, at);
        self.apply_join(at, key, live, |clock, record| accept(clock, record, &delta))
    }

    /// Has the same effect as [`CommittedState::accept`] of each delta in turn, in O(n log n). If any
    /// delta changed the live values, returns them and the author of the last such delta.
    pub fn accept_all(
        &mut self,
        at: LogPosition,
        key: &Bytes,
        live: Vec<(Dot, Value)>,
        deltas: &[Delta],
    ) -> Option<(Vec<(Dot, Value)>, Author)> {
        let deltas: Vec<Delta> = deltas.iter().map(|delta| cap_delta(delta, at)).collect();
        let mut changed = None;
        self.apply_join(at, key, live, |clock, record| {
            let (outcome, author) = accept_with_author(clock, record, &deltas);
            let after = outcome.record.as_ref().zip(author);
            changed = after.map(|(after, author)| (after.live().cloned().collect(), author));
            outcome
        });
        changed
    }

    /// Applies a put that replaces all values of its key, which the caller therefore need not read. Returns the live
    /// values, or `None` without a change if the log knows the put's dot.
    pub fn overwrite(
        &mut self,
        at: LogPosition,
        key: &Bytes,
        put: &Delta,
    ) -> Option<Vec<(Dot, Value)>> {
        if self.clock.covers(put.dot) || self.beyond(key).is_some_and(|it| it.contains(put.dot)) {
            return None;
        }
        Some(self.accept(at, key, Vec::new(), put).unwrap_or_default())
    }

    /// Absorbs a key's state from a primary's view. Returns the live values if they changed.
    pub fn join(
        &mut self,
        at: LogPosition,
        key: &Bytes,
        live: Vec<(Dot, Value)>,
        view: &KeyState,
    ) -> Option<Vec<(Dot, Value)>> {
        self.join_before_merge(at, key, live, view, &Clock::default())
    }

    /// Like [`CommittedState::join`], but does not store dots that `next_base` covers: storing and settling
    /// them costs more than the join. The caller must [merge](CommittedState::merge) that base before the key
    /// is read or changed again.
    pub fn join_before_merge(
        &mut self,
        at: LogPosition,
        key: &Bytes,
        live: Vec<(Dot, Value)>,
        view: &KeyState,
        next_base: &Clock,
    ) -> Option<Vec<(Dot, Value)>> {
        let view = cap_state(view, at);
        self.apply_join(at, key, live, |clock, record| {
            let mut outcome = join_key(clock, record, &view);
            // Only if none remain: partly settled dots could be encoded differently than by `join`.
            if let Some(record) = &mut outcome.record
                && record.beyond.is_covered_by_base(next_base)
            {
                record.beyond = Dots::new();
            }
            outcome
        })
    }

    /// Merges the base of a view's clock, and any of its dots above a gap. The log must have absorbed all keys
    /// of that view as they were when the clock was read, or later.
    pub fn merge(&mut self, at: LogPosition, base: &Dots) {
        if self.clock.merge(&Clock::from_dots(cap_context(base, at))) {
            self.clock_changed = true;
            self.settle(at);
        }
    }

    /// Returns the changes since the last call: the clock, and each changed key's dots beyond the base
    /// (`None` if it no longer has any). They must be stored with the table as of the same entry.
    pub fn take_changes(&mut self) -> (Option<Clock>, Vec<(Bytes, Option<Bytes>)>) {
        let clock = std::mem::take(&mut self.clock_changed).then(|| self.clock.clone());
        let keys = std::mem::take(&mut self.changed).into_iter().map(|key| {
            let dots = self.beyond.get(&key).map(Dots::to_bytes);
            (key, dots)
        });
        (clock, keys.collect())
    }

    fn record(&self, key: &[u8], live: Vec<(Dot, Value)>) -> Record {
        Record {
            live: live.into_iter().collect::<LiveValues>(),
            beyond: self.beyond.get(key).cloned().unwrap_or_default(),
        }
    }

    fn apply_join(
        &mut self,
        at: LogPosition,
        key: &Bytes,
        live: Vec<(Dot, Value)>,
        join: impl FnOnce(&mut Clock, &Record) -> JoinOutcome,
    ) -> Option<Vec<(Dot, Value)>> {
        let before = self.record(key, live);
        let outcome = self.with_clock(at, |_, clock| join(clock, &before));
        self.clock_changed |= outcome.clock_grew;
        let mut changed = None;
        if let Some(record) = outcome.record {
            let same = record.live().eq(before.live());
            changed = (!same).then(|| record.live().cloned().collect());
            self.put_beyond(key, record.beyond);
        }
        if outcome.clock_grew {
            self.settle(at);
        }
        changed
    }

    /// Runs `operation` on the clock as of `at`, without copying it.
    fn with_clock<T>(
        &mut self,
        at: LogPosition,
        operation: impl FnOnce(&mut Self, &mut Clock) -> T,
    ) -> T {
        let mut clock = std::mem::take(&mut self.clock);
        clock.add_log_dots(at);
        let result = operation(self, &mut clock);
        // The log's dots are not stored: they follow from the last revision.
        clock.remove_log_dots();
        self.clock = clock;
        result
    }

    fn put_beyond(&mut self, key: &Bytes, beyond: Dots) {
        let none = Dots::new();
        let before = self.beyond.get(key).unwrap_or(&none);
        if *before == beyond {
            return;
        }
        // A slice would keep its whole log entry in memory, for as long as the base lags.
        let key = &Bytes::copy_from_slice(key);
        self.unsettled.update_beyond(key, before, &beyond);
        self.changed.insert(key.clone());
        if beyond.is_empty() {
            self.beyond.remove(key);
        } else {
            self.beyond.insert(key.clone(), beyond);
        }
    }

    /// Drops the dots that the base now covers. Terminates because each pass removes dots from every key that
    /// is due.
    fn settle(&mut self, at: LogPosition) {
        if self.beyond.is_empty() {
            return;
        }
        self.with_clock(at, |committed, clock| {
            loop {
                let due = committed.unsettled.due(clock, SETTLE_BATCH_KEYS);
                if due.is_empty() {
                    return;
                }
                for key in due {
                    let mut beyond = committed.beyond.get(&key).cloned().unwrap_or_default();
                    beyond.settle(clock);
                    committed.put_beyond(&key, beyond);
                }
            }
        });
    }
}

/// Caps a state's context and timestamps at the entry at `at`. Drops its amendments: the log has the latest ones,
/// and the state may omit the payload.
fn cap_state(view: &KeyState, at: LogPosition) -> Cow<'_, KeyState> {
    let is_earlier = |(_, value): &(Dot, Value)| {
        value.timestamp.0 <= at.0 && value.amendments == Amendments::NONE
    };
    if view.live().all(is_earlier) && !has_later_log_dots(view.context(), at) {
        return Cow::Borrowed(view);
    }
    let values = view.live().map(|(dot, value)| {
        let timestamp = value.timestamp.min(Timestamp(at.0));
        let value = Value { timestamp, amendments: Amendments::NONE, ..value.clone() };
        (*dot, value)
    });
    Cow::Owned(KeyState::new(values, cap_context(view.context(), at)))
}

/// Caps a delta's context and timestamp at the entry at `at`.
fn cap_delta(delta: &Delta, at: LogPosition) -> Delta {
    Delta {
        context: cap_context(&delta.context, at),
        timestamp: delta.timestamp.min(Timestamp(at.0)),
        basis: delta.basis.as_ref().map(|it| Box::new(cap_state(it, at).into_owned())),
        value: delta.value.clone(),
        ..*delta
    }
}

fn has_later_log_dots(seen: &Dots, at: LogPosition) -> bool {
    seen.counters(Actor::LOG).is_some_and(|counters| counters.top() > at.0)
}

/// Removes log dots after `at` from a context: it cannot have seen them.
fn cap_context(seen: &Dots, at: LogPosition) -> Dots {
    if !has_later_log_dots(seen, at) {
        return seen.clone();
    }
    let mut kept = Dots::new();
    for (disk, incarnation) in seen.closed() {
        kept.close(disk, incarnation);
    }
    for (actor, counters) in seen.actors() {
        if actor == Actor::LOG {
            kept.insert_all(actor, &counters.intersection(&Intervals::up_to(at.0)))
        } else {
            kept.insert_all(actor, counters)
        };
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The base may cover none, some or all of the dots that the keys' contexts add.
    #[test]
    fn joining_before_a_merge_gives_the_same_state() {
        let actor = Actor { disk: 1, start: 1 };
        let up_to = |last| (1..=last).map(|counter| Dot::new(actor, counter));
        let value = Value {
            payload: "v".into(),
            timestamp: Timestamp(1),
            expiry: None,
            author: Author::NONE,
            attempt: None,
            amendments: Default::default(),
        };
        let at = Revision(100);
        for last in 0..9 {
            let base: Dots = up_to(last).collect();
            let [mut plain, mut skipping] = [(); 2].map(|()| CommittedState::default());
            for (key, counter) in [("a", 3), ("b", 1), ("c", 6)] {
                let live = [(Dot::new(actor, counter), value.clone())];
                let view = KeyState::new(live, up_to(counter + 1).collect());
                let (key, next_base) = (key.into(), Clock::from_dots(base.clone()));
                assert_eq!(
                    plain.join(at, &key, Vec::new(), &view),
                    skipping.join_before_merge(at, &key, Vec::new(), &view, &next_base)
                );
            }
            assert_eq!(skipping.beyond_keys() == 0, last >= 7);
            plain.merge(at, &base);
            skipping.merge(at, &base);
            assert_eq!(plain, skipping, "base up to {last}");
        }
    }

    #[test]
    fn an_overwrite_equals_accepting_the_put_without_earlier_values() {
        let mut random = crate::rng::SeededRng::new(1);
        for _ in 0..200 {
            let (mut fast, mut plain) = (CommittedState::default(), CommittedState::default());
            for revision in 1..30 {
                let mut dot = || {
                    let actor = Actor { disk: 1 + random.below(2), start: 1 };
                    Dot::new(actor, (plain.clock.base_of(actor) + random.below(3)).max(1))
                };
                let (own, seen) = (dot(), [dot(), log_dot(Revision(revision))]);
                let put = Delta {
                    value: Some("v".into()),
                    timestamp: Timestamp(random.below(40)),
                    context: seen.into_iter().filter(|it| *it != own).collect(),
                    ..Delta::no_op(own)
                };
                let (at, key) = (Revision(revision), Bytes::from(vec![random.below(3) as u8]));
                if let Some(live) = fast.overwrite(at, &key, &put) {
                    assert_eq!(live, plain.accept(at, &key, Vec::new(), &put).unwrap_or_default());
                }
                assert_eq!(fast, plain);
                assert_eq!(fast.take_changes(), plain.take_changes());
            }
        }
    }
}
