//! An in-memory causal replica of a range: the reference implementation for other stores, also used by tests.
//!
//! Not here: durability and placement.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{
    Actor, Clock, Delta, Dot, Dots, ExpiryRule, JoinOutcome, KeyState, Record, UnsettledKeys,
    accept, join_key, join_range, settle,
};
use crate::time::Timestamp;

/// Keys settled per batch after the clock changes.
const SETTLE_BATCH_KEYS: usize = 1024;

/// A consistent snapshot of a range's records and clock, sent to repair a range or to fill a new replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeImage {
    /// The records, by key.
    pub records: BTreeMap<Bytes, Record>,
    /// The clock of the same moment.
    pub clock: Clock,
}

/// A causal replica of one range, in memory.
#[derive(Clone, Debug)]
pub struct RangeStore {
    actor: Actor,
    /// The last counter that the actor issued.
    counter: u64,
    clock: Clock,
    records: BTreeMap<Bytes, Record>,
    unsettled: UnsettledKeys<Bytes>,
}

impl RangeStore {
    /// Creates an empty replica that issues dots as `actor`, which must be an unused incarnation.
    pub fn new(actor: Actor) -> Self {
        Self::from_image(actor, RangeImage::default())
    }

    /// Creates a replica from a peer's image, with its own actor.
    pub fn from_image(actor: Actor, image: RangeImage) -> Self {
        let mut unsettled = UnsettledKeys::default();
        for (key, record) in &image.records {
            unsettled.update(key, &Record::default(), record);
        }
        Self { actor, counter: 0, clock: image.clock, records: image.records, unsettled }
    }

    /// The actor that issues this replica's dots.
    pub const fn actor(&self) -> Actor {
        self.actor
    }

    /// The dots that this replica has received.
    pub const fn clock(&self) -> &Clock {
        &self.clock
    }

    /// The record of a key; the default for one that is not stored.
    pub fn record(&self, key: &[u8]) -> Record {
        self.records.get(key).cloned().unwrap_or_default()
    }

    /// All stored records, in the order of their keys.
    pub fn records(&self) -> impl ExactSizeIterator<Item = (&Bytes, &Record)> {
        self.records.iter()
    }

    /// The key's state, as reads and the repair of one key send it.
    pub fn state(&self, key: &[u8]) -> KeyState {
        self.record(key).state(&self.clock)
    }

    /// A snapshot of the range.
    pub fn image(&self) -> RangeImage {
        RangeImage { records: self.records.clone(), clock: self.clock.clone() }
    }

    /// Issues a new, unique dot.
    pub const fn next_dot(&mut self) -> Dot {
        self.counter += 1;
        Dot::new(self.actor, self.counter)
    }

    /// Applies a write; see [`accept`].
    pub fn accept(&mut self, key: &Bytes, delta: &Delta) -> JoinOutcome {
        let before = self.record(key);
        let outcome = accept(&mut self.clock, &before, delta);
        self.store(key, &before, &outcome);
        outcome
    }

    /// Joins a peer's state of a key; see [`join_key`].
    pub fn join_key(&mut self, key: &Bytes, peer: &KeyState) -> JoinOutcome {
        let before = self.record(key);
        let outcome = join_key(&mut self.clock, &before, peer);
        self.store(key, &before, &outcome);
        outcome
    }

    /// Joins a peer's whole replica; see [`join_range`]. Returns whether anything changed.
    pub fn join_range(&mut self, peer: &RangeImage) -> bool {
        let keys: BTreeSet<Bytes> =
            self.records.keys().chain(peer.records.keys()).cloned().collect();
        let absent = Record::default();
        let both: Vec<_> = keys
            .into_iter()
            .map(|key| {
                let theirs = peer.records.get(&key).unwrap_or(&absent);
                let ours = self.record(&key);
                (key, ours, theirs.state(&peer.clock))
            })
            .collect();
        let mut changed = Vec::new();
        let grew = join_range(&mut self.clock, &peer.clock, both, |key, record| {
            changed.push((key, record));
        });
        let has_changes = grew || !changed.is_empty();
        for (key, record) in changed {
            let before = self.record(&key);
            self.put(&key, &before, record);
        }
        self.settle();
        has_changes
    }

    /// Merges a peer's base at the end of a repair that compared records; see [`Clock::merge_base`] for when
    /// that is allowed.
    pub fn merge_base(&mut self, peer: &Dots) -> bool {
        let grew = self.clock.merge_base(peer);
        self.settle();
        grew
    }

    /// Merges a peer's clock at the end of a repair that joined every key; see [`Clock::merge`] for when that
    /// is allowed.
    pub fn merge_clock(&mut self, peer: &Clock) -> bool {
        let grew = self.clock.merge(peer);
        self.settle();
        grew
    }

    /// Removes the values that expired at or before `deadline`; see [`ExpiryRule::expire`]. Returns how many records
    /// changed.
    pub fn expire(&mut self, deadline: Timestamp) -> usize {
        let expired: Vec<_> = self
            .records
            .iter()
            .filter_map(|(key, record)| {
                let after = ExpiryRule::default().expire(&self.clock, record, deadline)?;
                Some((key.clone(), record.clone(), after))
            })
            .collect();
        for (key, before, after) in &expired {
            self.put(key, before, after.clone());
        }
        expired.len()
    }

    /// Closes incarnations of a disk; see [`Clock::close`].
    pub fn close(&mut self, disk: u64, incarnation: u32) -> bool {
        let closed = self.clock.close(disk, incarnation);
        self.settle();
        closed
    }

    /// Checks that every record is valid, settled and not empty.
    ///
    /// # Errors
    ///
    /// The key of the first record that fails.
    pub fn validate(&self) -> Result<(), Bytes> {
        let bad = self.records.iter().find(|(_, record)| {
            record.validate(&self.clock).is_err()
                || settle(&self.clock, record).is_some()
                || record.is_empty()
        });
        bad.map_or(Ok(()), |(key, _)| Err(key.clone()))
    }

    fn store(&mut self, key: &Bytes, before: &Record, outcome: &JoinOutcome) {
        if let Some(record) = &outcome.record {
            self.put(key, before, record.clone());
        }
        if outcome.clock_grew {
            self.settle();
        }
    }

    fn put(&mut self, key: &Bytes, before: &Record, after: Record) {
        self.unsettled.update(key, before, &after);
        if after.is_empty() {
            self.records.remove(key);
        } else {
            self.records.insert(key.clone(), after);
        }
    }

    /// Drops the dots that the base now covers. Terminates because each pass removes dots from every record
    /// that is due.
    fn settle(&mut self) {
        loop {
            let due = self.unsettled.due(&self.clock, SETTLE_BATCH_KEYS);
            if due.is_empty() {
                return;
            }
            for key in due {
                let before = self.record(&key);
                if let Some(after) = settle(&self.clock, &before) {
                    self.put(&key, &before, after);
                }
            }
        }
    }
}
