//! Attributes every read to the transaction that wrote its version, in the same form for lists and registers.

use super::store::{StepAction, Store};
use super::verdict::StepSyntax;
use crate::hash::{FastMap, FastSet};
use crate::history::Outcome;

/// The origin of values that no transaction of the history writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Unwritten {
    /// There must be none.
    Forbidden,
    /// A register's only such value is its initial state. Any others are [`Unwritten::External`].
    Preloaded,
    /// Each was written once, by another client, at any time.
    External,
}

/// A read that the requested model forbids under every version order.
pub(super) struct BadRead {
    pub(super) anomaly: ReadAnomaly,
    pub(super) transaction: u32,
    pub(super) key: u32,
    /// The other transaction involved, if there is one.
    pub(super) writer: Option<u32>,
}

#[derive(Clone, Copy)]
pub(super) enum ReadAnomaly {
    Aborted,
    Intermediate,
    Future,
    MissedOwnWrite,
    Garbage,
    Disordered,
    Fractured,
}

impl ReadAnomaly {
    /// The anomaly's name, and what the read did.
    pub(super) const fn describe(self) -> [&'static str; 2] {
        match self {
            Self::Aborted => ["G1a", "returned a write of a failed transaction"],
            Self::Intermediate => ["G1b", "returned an intermediate state of another transaction"],
            Self::Future => ["future-read", "returned a value that it writes later"],
            Self::MissedOwnWrite => ["internal", "contradicts its own earlier writes"],
            Self::Garbage => ["garbage-read", "returned a value that was never written"],
            Self::Disordered => {
                ["incompatible-order", "fits no order of the transactions' appends"]
            }
            Self::Fractured => {
                ["fractured-read", "missed a write of a transaction whose effects it saw"]
            }
        }
    }
}

/// The state of a key after one transaction.
#[derive(Clone, Default)]
pub(super) struct Version {
    /// `None` for the initial state.
    pub(super) writer: Option<u32>,
    pub(super) readers: Vec<u32>,
}

/// The versions of a key, starting with its initial state.
#[derive(Clone)]
pub(super) struct KeyVersions {
    pub(super) versions: Vec<Version>,
    /// The versions up to this index are in their true order. The others follow them in an unknown order.
    pub(super) last_ordered: usize,
}

pub(super) struct Read {
    pub(super) transaction: u32,
    pub(super) key: u32,
    pub(super) version: usize,
}

pub(super) struct Observations {
    /// Whether each transaction must have committed. Those of other clients follow those of the history.
    pub(super) committed: Vec<bool>,
    pub(super) keys: Vec<KeyVersions>,
    /// The reads of other transactions' committed versions, in the order of transactions and steps.
    pub(super) reads: Vec<Read>,
    /// The index of each version, by key and writer.
    pub(super) indexes: FastMap<(u32, u32), usize>,
    /// Whether a value was assumed to be [`Unwritten::Preloaded`].
    pub(super) assumes_preload: bool,
}

#[derive(Clone, Copy)]
struct Write {
    transaction: u32,
    /// The values that the transaction writes to the same key just before and after this one.
    previous: Option<u32>,
    next: Option<u32>,
}

/// The longest list of a key that has been read so far.
#[derive(Clone, Default)]
struct KnownList {
    elements: Vec<u32>,
    /// The version that added each element.
    versions: Vec<usize>,
}

struct Attribution<'a> {
    store: &'a Store,
    unwritten: Unwritten,
    allows_dirty_reads: bool,
    /// By key and value.
    writes: FastMap<(u32, u32), Write>,
    lists: Vec<KnownList>,
    /// The version of each register value that the history does not write, by key and value.
    external: FastMap<(u32, u32), usize>,
    found: Observations,
}

impl Observations {
    pub(super) fn collect(
        store: &Store,
        syntax: &StepSyntax,
        unwritten: Unwritten,
        allows_dirty_reads: bool,
    ) -> Result<Self, BadRead> {
        let transactions = 0..store.rows.len() as u32;
        let initial = KeyVersions { versions: vec![Version::default()], last_ordered: 0 };
        let mut attribution = Attribution {
            store,
            unwritten,
            allows_dirty_reads,
            writes: index_writes(store),
            lists: vec![KnownList::default(); store.keys.len()],
            external: FastMap::default(),
            found: Self {
                committed: transactions.clone().map(|it| store.is_ok(it)).collect(),
                keys: vec![initial; store.keys.len()],
                reads: Vec::new(),
                indexes: FastMap::default(),
                assumes_preload: false,
            },
        };
        if unwritten == Unwritten::Preloaded && !syntax.lists {
            attribution.assume_preload();
        }
        for transaction in transactions.clone().filter(|it| store.is_ok(*it)) {
            attribution.transaction(transaction, syntax)?;
        }
        let mut found = attribution.found;
        for transaction in transactions {
            for step in store.steps(transaction) {
                if found.committed[transaction as usize]
                    && matches!(step.action, StepAction::Write(_))
                {
                    found.version(step.key, transaction);
                }
            }
        }
        Ok(found)
    }

    /// Returns the index of a transaction's version, and records that the transaction committed.
    fn version(&mut self, key: u32, writer: u32) -> usize {
        self.committed[writer as usize] = true;
        let versions = &mut self.keys[key as usize].versions;
        *self.indexes.entry((key, writer)).or_insert_with(|| {
            versions.push(Version { writer: Some(writer), readers: Vec::new() });
            versions.len() - 1
        })
    }

    fn external_version(&mut self, key: u32) -> usize {
        self.committed.push(true);
        self.version(key, self.committed.len() as u32 - 1)
    }
}

fn index_writes(store: &Store) -> FastMap<(u32, u32), Write> {
    let mut writes: FastMap<(u32, u32), Write> = FastMap::default();
    for transaction in 0..store.rows.len() as u32 {
        let mut latest = FastMap::default();
        for step in store.steps(transaction) {
            let StepAction::Write(value) = step.action else {
                continue;
            };
            let previous = latest.insert(step.key, value);
            if let Some(write) = previous.and_then(|it| writes.get_mut(&(step.key, it))) {
                write.next = Some(value);
            }
            writes.insert((step.key, value), Write { transaction, previous, next: None });
        }
    }
    writes
}

impl Attribution<'_> {
    fn assume_preload(&mut self) {
        let store = self.store;
        let mut unwritten: FastMap<u32, FastSet<u32>> = FastMap::default();
        for step in (0..store.rows.len() as u32).flat_map(|it| store.steps(it)) {
            if let StepAction::Read(begin, 1) = step.action {
                let value = store.read_values[begin as usize];
                if !self.writes.contains_key(&(step.key, value)) {
                    unwritten.entry(step.key).or_default().insert(value);
                }
            }
        }
        for (key, values) in unwritten {
            if let [value] = Vec::from_iter(values)[..] {
                self.external.insert((key, value), 0);
                self.found.assumes_preload |= !store.values.value(value).is_nil();
            }
        }
    }

    fn transaction(&mut self, transaction: u32, syntax: &StepSyntax) -> Result<(), BadRead> {
        let store = self.store;
        let mut written: FastMap<u32, Vec<u32>> = FastMap::default();
        for step in store.steps(transaction) {
            let (key, own) = (step.key, written.entry(step.key).or_default());
            let values = match step.action {
                StepAction::Read(begin, length) => store.list(begin, length),
                StepAction::Write(value) => {
                    own.push(value);
                    continue;
                }
            };
            let version = match own.last() {
                _ if syntax.lists => self.read_list(transaction, key, values, own),
                None => self.read_register(transaction, key, values[0]),
                Some(last) if *last == values[0] => continue,
                Some(_) => Err(ReadAnomaly::MissedOwnWrite),
            };
            let version =
                version.map_err(|anomaly| BadRead { anomaly, transaction, key, writer: None })?;
            if !self.allows_dirty_reads {
                let readers = &mut self.found.keys[key as usize].versions[version].readers;
                if readers.last() != Some(&transaction) {
                    readers.push(transaction);
                }
                self.found.reads.push(Read { transaction, key, version });
            }
        }
        Ok(())
    }

    /// The write of a value that was read, if it is part of the history.
    fn origin(&self, key: u32, value: u32) -> Result<Option<Write>, ReadAnomaly> {
        let has_failed =
            |write: &Write| self.store.rows[write.transaction as usize].outcome == Outcome::Fail;
        match self.writes.get(&(key, value)) {
            None if self.unwritten == Unwritten::Forbidden => Err(ReadAnomaly::Garbage),
            Some(write) if has_failed(write) && !self.allows_dirty_reads => {
                Err(ReadAnomaly::Aborted)
            }
            write => Ok(write.copied()),
        }
    }

    fn read_register(&mut self, reader: u32, key: u32, value: u32) -> Result<usize, ReadAnomaly> {
        if self.store.values.value(value).is_nil() {
            return Ok(0);
        }
        match self.origin(key, value)? {
            Some(write) if write.transaction == reader => Err(ReadAnomaly::Future),
            _ if self.allows_dirty_reads => Ok(0),
            Some(write) if write.next.is_some() => Err(ReadAnomaly::Intermediate),
            Some(write) => Ok(self.found.version(key, write.transaction)),
            None => Ok(*self
                .external
                .entry((key, value))
                .or_insert_with(|| self.found.external_version(key))),
        }
    }

    /// Returns the version to which the reader had appended `own`.
    fn read_list(
        &mut self,
        reader: u32,
        key: u32,
        list: &[u32],
        own: &[u32],
    ) -> Result<usize, ReadAnomaly> {
        let acknowledged =
            self.allows_dirty_reads.then(|| self.acknowledged(key, list)).transpose()?;
        let list = acknowledged.as_deref().unwrap_or(list);
        let known = &self.lists[key as usize].elements;
        let (old, new) = list.split_at(list.len().min(known.len()));
        if !known.starts_with(old) {
            return Err(ReadAnomaly::Disordered);
        }
        new.iter().try_for_each(|element| self.extend_list(key, *element))?;
        let others = list.strip_suffix(own).ok_or(ReadAnomaly::MissedOwnWrite)?;
        let Some(last) = others.last() else {
            return Ok(0);
        };
        let version = self.lists[key as usize].versions[others.len() - 1];
        if self.found.indexes.get(&(key, reader)).is_some_and(|own| *own <= version) {
            return Err(ReadAnomaly::Future);
        }
        if !self.allows_dirty_reads
            && self.origin(key, *last)?.is_some_and(|write| write.next.is_some())
        {
            return Err(ReadAnomaly::Intermediate);
        }
        Ok(version)
    }

    /// A dirty read without the elements that may have been rolled back.
    fn acknowledged(&self, key: u32, list: &[u32]) -> Result<Vec<u32>, ReadAnomaly> {
        let (mut kept, mut seen) = (Vec::new(), FastSet::default());
        for &element in list {
            match self.origin(key, element)? {
                Some(_) if !seen.insert(element) => return Err(ReadAnomaly::Disordered),
                Some(write) if self.store.is_ok(write.transaction) => kept.push(element),
                _ => {}
            }
        }
        Ok(kept)
    }

    /// Adds an element to a key's list. Each transaction's elements must be adjacent and in order.
    fn extend_list(&mut self, key: u32, element: u32) -> Result<(), ReadAnomaly> {
        let write = self.origin(key, element)?;
        let list = &mut self.lists[key as usize];
        let expected = list.elements.last().and_then(|last| self.writes.get(&(key, *last))?.next);
        let is_first = |write: Write| {
            write.previous.is_none() && !self.found.indexes.contains_key(&(key, write.transaction))
        };
        if !expected.map_or(write.is_none_or(is_first), |next| next == element) {
            return Err(ReadAnomaly::Disordered);
        }
        let version = match write {
            Some(write) => self.found.version(key, write.transaction),
            None => self.found.external_version(key),
        };
        list.elements.push(element);
        list.versions.push(version);
        self.found.keys[key as usize].last_ordered = version;
        Ok(())
    }
}
