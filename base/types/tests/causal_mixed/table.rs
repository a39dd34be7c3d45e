//! One primary's committed state: in memory, and on disk as of an earlier entry. Runs the real state machine
//! rules and the reference model side by side.
//!
//! Uncommitted state is in `primary`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_types::causal::{
    Clock, CommittedState, Delta, Dots, KeyState, StoredValue, Value, log_dot,
};
use quorate_types::{Actor, Author, Dot, Revision, Timestamp};

use crate::causal_mixed::config::{PlantedBug, RunConfig};
use crate::causal_mixed::exact::{DotSet, ExactDelta, ExactState, ReferenceStore, expand};

pub const KEYS: usize = 2;
/// Number of request IDs kept to deduplicate retries.
const REQUESTS_MAX: usize = 1_000;

pub type Live = Vec<(Dot, Value)>;

pub fn key_name(key: usize) -> Bytes {
    Bytes::from(format!("key-{key}"))
}

/// A write of a key, in both representations.
#[derive(Clone)]
pub struct Message {
    pub key: usize,
    pub exact: ExactDelta,
    pub real: Delta,
}

/// A client's context for a key, in both representations.
#[derive(Clone, Default)]
pub struct ClientContext {
    pub exact: DotSet,
    pub real: Dots,
}

#[derive(Clone)]
pub struct Put {
    pub key: usize,
    pub value: Option<u64>,
    pub seen: ClientContext,
    pub request: u64,
}

#[derive(Clone)]
pub struct Item {
    pub key: usize,
    pub real: KeyState,
    pub exact: ExactState,
}

#[derive(Clone)]
pub struct Absorb {
    /// The proposer's disk ID and the proposal number.
    pub from: (u64, u64),
    pub items: Vec<Item>,
    pub base: Option<ClientContext>,
}

#[derive(Clone)]
pub enum Entry {
    Put(Put),
    Delta(Message),
    Absorb(Absorb),
    /// The incarnations that this clock has closed issue no more writes, and the log has all their writes.
    Close(ClosedIncarnations),
    /// Keys with the expiry times that the proposer considers to have passed.
    Expire(Vec<(usize, Timestamp)>),
}

/// Closed incarnations, and all dots that they issued.
#[derive(Clone)]
pub struct ClosedIncarnations {
    pub real: Clock,
    pub exact: DotSet,
}

/// The committed state as of an entry.
#[derive(Clone)]
pub struct Table {
    /// How many entries were applied.
    pub index: usize,
    /// The revision of the last one.
    pub at: Revision,
    versions: BTreeMap<usize, (Revision, StoredValue)>,
    pub causal: CommittedState,
    requests: BTreeSet<u64>,
    /// The reference model; `None` if a bug is planted.
    pub exact: Option<ReferenceStore>,
    /// The timestamps that the reference model uses to choose among live values.
    pub times: BTreeMap<Dot, Timestamp>,
}

impl Table {
    pub fn new(with_exact: bool) -> Self {
        Self {
            index: 0,
            at: Revision::ZERO,
            versions: BTreeMap::new(),
            causal: CommittedState::default(),
            requests: BTreeSet::new(),
            exact: with_exact.then(|| ReferenceStore::new(KEYS)),
            times: BTreeMap::new(),
        }
    }

    pub fn live(&self, key: usize) -> Live {
        let version = self.versions.get(&key);
        version.map_or_else(Vec::new, |(revision, stored)| {
            stored.unpack(*revision).expect("it was packed")
        })
    }

    pub fn state(&self, key: usize) -> KeyState {
        self.causal.state(self.at, &key_name(key), self.live(key))
    }

    /// Compares the state that must be equal on all replicas at the same index.
    pub fn has_same_state(&self, other: &Self) -> bool {
        self.at == other.at && self.versions == other.versions && self.causal == other.causal
    }

    /// Copies the table without the reference model, which is enough for [`Table::has_same_state`].
    pub fn without_exact(&mut self) -> Self {
        let exact = self.exact.take();
        let copy = self.clone();
        self.exact = exact;
        copy
    }

    pub fn knows_request(&self, request: u64) -> bool {
        self.requests.contains(&request)
    }

    /// Applies an entry. `overlay_dots` has the overlay's live dots of each key, for a planted bug.
    pub fn apply(
        &mut self,
        at: Revision,
        entry: &Entry,
        config: &RunConfig,
        overlay_dots: &[Dots],
    ) {
        let before = self.at;
        self.index += 1;
        self.at = at;
        if let Some(exact) = &mut self.exact {
            let passed = before.0 + 1..=at.0;
            exact.merge_clock(&passed.map(|number| log_dot(Revision(number))).collect());
        }
        match entry {
            Entry::Put(put) => self.put(put, config, overlay_dots.get(put.key)),
            Entry::Delta(message) => self.accept(message),
            Entry::Absorb(absorb) => self.absorb(absorb),
            Entry::Close(closed) => self.close(closed),
            Entry::Expire(due) => self.expire(due, config),
        }
        if config.has(PlantedBug::LatestOnly) {
            self.keep_latest();
        }
        if config.has(PlantedBug::Forget) {
            self.forget();
        }
        self.record_timestamps(config);
    }

    fn close(&mut self, closed: &ClosedIncarnations) {
        self.causal.merge(self.at, closed.real.dots());
        if let Some(exact) = &mut self.exact {
            exact.merge_clock(&closed.exact);
        }
    }

    /// Removes the values with the given expiry times, if the entry's revision has reached them.
    fn expire(&mut self, due: &[(usize, Timestamp)], config: &RunConfig) {
        for (key, at) in due {
            if at.0 > self.at.0 && !config.has(PlantedBug::ExpireEarly) {
                continue;
            }
            let mut live = self.live(*key);
            let before = live.len();
            live.retain(|(_, value)| value.expiry != Some(*at));
            if live.len() == before {
                continue;
            }
            if config.has(PlantedBug::ExpireAll) {
                live.clear();
            }
            self.store(*key, &live);
            if let Some(exact) = &mut self.exact {
                let kind = config.kind;
                exact.live[*key].retain(|_, value| kind.expiry_of(*value) != Some(*at));
            }
            if config.has(PlantedBug::ExpireForgets) {
                self.forget();
            }
        }
    }

    /// Caps a value's timestamp at the revision of the entry that made it live. A strong write's timestamp is
    /// its revision.
    fn record_timestamps(&mut self, config: &RunConfig) {
        let Some(exact) = &self.exact else { return };
        let live: BTreeMap<Dot, u64> = exact.live.iter().flatten().map(|(d, v)| (*d, *v)).collect();
        self.times.retain(|dot, _| live.contains_key(dot));
        for (dot, value) in live {
            let written_at = if dot.actor == Actor::LOG {
                Timestamp(dot.counter)
            } else {
                config.kind.timestamp_of(value)
            };
            let time = written_at.min(Timestamp(self.at.0));
            self.times.entry(dot).or_insert(time);
        }
    }

    /// Planted bug: discards all values except the one with the latest timestamp.
    fn keep_latest(&mut self) {
        for key in 0..KEYS {
            let live = self.live(key);
            let latest = live.iter().max_by_key(|(dot, value)| (value.timestamp, *dot));
            if let (Some(latest), true) = (latest.cloned(), live.len() > 1) {
                self.store(key, &vec![latest]);
            }
        }
    }

    fn put(&mut self, put: &Put, config: &RunConfig, overlay_dots: Option<&Dots>) {
        if !self.requests.insert(put.request) && !config.has(PlantedBug::Repeat) {
            return;
        }
        if self.requests.len() > REQUESTS_MAX {
            self.requests.pop_first();
        }
        let mut seen = put.seen.real.clone();
        if let Some(overlay_dots) = overlay_dots {
            seen.union(overlay_dots);
        }
        let value = put.value.map(|value| Value {
            payload: config.kind.payload(value),
            timestamp: Timestamp(self.at.0),
            expiry: config.kind.expiry_of(value),
            author: Author::NONE,
            attempt: None,
            amendments: Default::default(),
        });
        let live: Live = value.into_iter().map(|value| (log_dot(self.at), value)).collect();
        self.store(put.key, &live);
        if !seen.is_empty() {
            self.causal.record_replaced(self.at, &key_name(put.key), &seen);
        }
        let (dot, key) = (log_dot(self.at), put.key);
        if let Some(exact) = &mut self.exact {
            // The clock already has the dot, because the log's counters are its revisions.
            exact.live[key].clear();
            exact.live[key].extend(put.value.map(|value| (dot, value)));
            exact.beyond[key].extend(&put.seen.exact);
            exact.merge_clock(&DotSet::new());
        }
    }

    fn accept(&mut self, message: &Message) {
        let (at, key) = (self.at, message.key);
        let live = self.live(key);
        let changed = self.causal.accept(at, &key_name(key), live, &message.real);
        if let Some(live) = changed {
            self.store(key, &live);
        }
        if let Some(exact) = &mut self.exact {
            exact.accept(key, &message.exact);
        }
    }

    fn absorb(&mut self, absorb: &Absorb) {
        for item in &absorb.items {
            let (at, key) = (self.at, item.key);
            let live = self.live(key);
            if let Some(live) = self.causal.join(at, &key_name(key), live, &item.real) {
                self.store(key, &live);
            }
            if let Some(exact) = &mut self.exact {
                exact.join(key, &item.exact);
            }
        }
        if let Some(base) = &absorb.base {
            self.causal.merge(self.at, &base.real);
            if let Some(exact) = &mut self.exact {
                exact.merge_clock(&base.exact);
            }
        }
    }

    /// The size of a key's committed causal metadata, in bytes.
    pub fn metadata_bytes(&self, key: usize) -> usize {
        let causal =
            |(_, stored): &(Revision, StoredValue)| stored.causal.as_ref().map_or(0, Bytes::len);
        let beyond = self
            .causal
            .beyond(&key_name(key))
            .map_or(0, |dots| Clock::from_dots(dots.clone()).encode().len());
        self.versions.get(&key).map_or(0, causal) + beyond
    }

    fn store(&mut self, key: usize, live: &Live) {
        match StoredValue::pack(live, self.at) {
            Some(stored) => {
                assert_eq!(stored.unpack(self.at).as_ref(), Ok(live));
                self.versions.insert(key, (self.at, stored));
            }
            None => {
                self.versions.remove(&key);
            }
        }
    }

    /// Planted bug: removes dead dots from the clock.
    fn forget(&mut self) {
        let live: DotSet = (0..KEYS).flat_map(|key| self.live(key)).map(|(dot, _)| dot).collect();
        let mut absorbed = self.causal.clock(self.at).dots().clone();
        let log_dots: Dots =
            expand(&absorbed).into_iter().filter(|dot| dot.actor == Actor::LOG).collect();
        absorbed = absorbed.without(&log_dots);
        let left = expand(&absorbed).into_iter();
        let left: Dots = left.filter(|dot| live.contains(dot)).collect();
        let beyond = (0..KEYS).filter_map(|key| {
            let dots = expand(self.causal.beyond(&key_name(key))?).into_iter();
            let dots: Dots = dots.filter(|dot| live.contains(dot)).collect();
            Some((key_name(key), dots))
        });
        self.causal = CommittedState::restore(Clock::from_dots(left), beyond.collect::<Vec<_>>());
    }
}

/// A table on disk, built from the changes of each entry.
#[derive(Clone)]
pub struct Disk {
    table: Table,
    clock: Clock,
    beyond: BTreeMap<Bytes, Bytes>,
}

impl Disk {
    pub fn new(with_exact: bool) -> Self {
        Self { table: Table::new(with_exact), clock: Clock::default(), beyond: BTreeMap::new() }
    }

    /// The table that a restart recovers.
    pub const fn table(&self) -> &Table {
        &self.table
    }

    /// Persists all changes since the last flush.
    pub fn flush(&mut self, memory: &mut Table, config: &RunConfig) {
        let (clock, keys) = memory.causal.take_changes();
        if let Some(clock) = clock {
            self.clock = Clock::decode(&clock.encode()).expect("it was encoded");
        }
        for (key, dots) in keys {
            match dots {
                Some(dots) => self.beyond.insert(key, dots),
                None => self.beyond.remove(&key),
            };
        }
        self.table = memory.clone();
        let beyond = self.beyond.iter().map(|(key, dots)| {
            let dots = Dots::from_bytes(dots).expect("it was encoded");
            (key.clone(), dots)
        });
        self.table.causal = CommittedState::restore(self.clock.clone(), beyond.collect::<Vec<_>>());
        if config.has(PlantedBug::Forget) || config.has(PlantedBug::ExpireForgets) {
            // These planted bugs do not report their changes.
            self.table.causal = memory.causal.clone();
        }
        assert!(self.table.has_same_state(memory), "the stored state matches memory");
    }

    /// Planted bug: drops the causal metadata that a snapshot must contain.
    pub fn drop_clock(&mut self) {
        self.clock = Clock::default();
        self.beyond.clear();
        self.table.causal = CommittedState::default();
    }
}
