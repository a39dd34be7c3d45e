//! The leases of past versions, for backups, exports and links: a stored version does not record its lease.
//!
//! The history reaches as far back as the range's versions, up to a limit. It is stored with the range's metadata once
//! the range's options ask for that. It does not affect apply, so it may differ between replicas.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use quorate_proto::v1::SavedLease;
use quorate_types::{LeaseId, Revision};

use super::CorruptMeta;
use super::leases::{Lease, Leases};

/// Maximum number of records per range.
const RECORDS_MAX: usize = 65_536;
/// Metadata key prefix of attachment changes.
const CHANGE_PREFIX: u8 = b'h';
/// Metadata key prefix of ended leases.
const END_PREFIX: u8 = b'g';

/// Identifies a record of the history.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HistoryRecord {
    /// A key was attached or detached at a revision.
    Change(Revision, Bytes),
    /// A lease ended at a revision.
    End(Revision, LeaseId),
}

impl HistoryRecord {
    /// Parses a metadata key, if it belongs to the history.
    pub(super) fn parse(name: &Bytes) -> Option<HistoryRecord> {
        let (prefix, rest) = name.split_first()?;
        let (revision, rest) = rest.split_first_chunk()?;
        let revision = Revision(u64::from_be_bytes(*revision));
        match *prefix {
            CHANGE_PREFIX => Some(Self::Change(revision, Bytes::copy_from_slice(rest))),
            END_PREFIX => {
                Some(Self::End(revision, LeaseId(u64::from_be_bytes(rest.try_into().ok()?))))
            }
            _ => None,
        }
    }

    fn meta_key(&self) -> Bytes {
        match self {
            Self::Change(at, key) => [&[CHANGE_PREFIX], &at.0.to_be_bytes()[..], &key[..]].concat(),
            Self::End(at, id) => {
                [&[END_PREFIX], &at.0.to_be_bytes()[..], &id.0.to_be_bytes()[..]].concat()
            }
        }
        .into()
    }
}

/// Attachment changes and ended leases.
#[derive(Clone, Debug, Default, Eq)]
pub(super) struct LeaseHistory {
    /// The revision being applied, or zero while metadata is restored.
    pub(super) now: Revision,
    /// The limit has removed records up to this revision.
    pub(super) floor: Revision,
    /// The lease that a key was attached to before a revision.
    before: BTreeMap<(Bytes, Revision), Option<LeaseId>>,
    ended: BTreeMap<(Revision, LeaseId), SavedLease>,
    by_age: BTreeSet<(Revision, HistoryRecord)>,
    /// Whether the stored metadata has all records but the dirty ones.
    is_stored: bool,
    dirty: BTreeSet<HistoryRecord>,
}

impl PartialEq for LeaseHistory {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

fn saved(id: LeaseId, lease: &Lease) -> SavedLease {
    SavedLease {
        id: id.0,
        ttl: lease.ttl,
        granted: lease.granted.0,
        ended: 0,
        owner: lease.owner.0,
    }
}

impl LeaseHistory {
    /// Records a key's previous lease when it is attached or detached.
    pub(super) fn record_previous_lease(&mut self, key: &[u8], lease: Option<LeaseId>) {
        let change = (Bytes::copy_from_slice(key), self.now);
        if !self.now.is_none() && !self.before.contains_key(&change) {
            self.before.insert(change.clone(), lease);
            self.add(HistoryRecord::Change(self.now, change.0));
        }
    }

    /// Records the end of a lease.
    pub(super) fn ended(&mut self, id: LeaseId, lease: &Lease) {
        self.ended.insert((self.now, id), SavedLease { ended: self.now.0, ..saved(id, lease) });
        self.add(HistoryRecord::End(self.now, id));
    }

    fn add(&mut self, record: HistoryRecord) {
        self.dirty.extend(self.is_stored.then(|| record.clone()));
        self.by_age.insert((self.now, record));
        while self.by_age.len() > RECORDS_MAX {
            let removed = self.remove_oldest();
            self.floor = self.floor.max(removed);
        }
    }

    /// Returns the revision of the removed record.
    fn remove_oldest(&mut self) -> Revision {
        let Some((revision, record)) = self.by_age.pop_first() else { return Revision::ZERO };
        match &record {
            HistoryRecord::Change(at, key) => _ = self.before.remove(&(key.clone(), *at)),
            HistoryRecord::End(at, id) => _ = self.ended.remove(&(*at, *id)),
        }
        self.dirty.extend(self.is_stored.then_some(record));
        revision
    }

    /// Drops the records that only versions below the range's garbage collection floor need.
    pub(super) fn prune(&mut self, floor: Revision) {
        while self.by_age.first().is_some_and(|(revision, _)| *revision <= floor) {
            self.remove_oldest();
        }
    }

    /// Returns the metadata records that changed since the last call, and all of them the first time.
    pub(super) fn take_meta(&mut self, is_wanted: bool) -> Vec<(Bytes, Option<Bytes>)> {
        if is_wanted && !self.is_stored {
            self.dirty.extend(self.by_age.iter().map(|(_, record)| record.clone()));
            self.is_stored = true;
        }
        let records = std::mem::take(&mut self.dirty).into_iter().map(|record| {
            let name = record.meta_key();
            let value = match record {
                HistoryRecord::Change(at, key) => self
                    .before
                    .get(&(key, at))
                    .map(|lease| lease.map_or(0, |id| id.0).to_be_bytes().to_vec()),
                HistoryRecord::End(at, id) => self.ended.get(&(at, id)).map(Message::encode_to_vec),
            };
            (name, value.map(Bytes::from))
        });
        records.collect()
    }

    /// Restores a metadata record if it belongs to the history.
    pub(super) fn restore(&mut self, name: &Bytes, value: &Bytes) -> Result<bool, CorruptMeta> {
        let Some(record) = HistoryRecord::parse(name) else { return Ok(false) };
        let corrupt = || CorruptMeta { name: name.clone() };
        let revision = match &record {
            HistoryRecord::Change(at, key) => {
                let id = u64::from_be_bytes(value[..].try_into().map_err(|_| corrupt())?);
                self.before.insert((key.clone(), *at), (id != 0).then_some(LeaseId(id)));
                *at
            }
            HistoryRecord::End(at, id) => {
                self.ended
                    .insert((*at, *id), SavedLease::decode(value.clone()).map_err(|_| corrupt())?);
                *at
            }
        };
        self.by_age.insert((revision, record));
        self.is_stored = true;
        Ok(true)
    }
}

impl Leases {
    /// The lease that a key's version was attached to. Falls back to a later lease if the version was replaced at or
    /// below [`Leases::history_floor`].
    pub(crate) fn lease_at(&self, key: &Bytes, revision: Revision) -> Option<LeaseId> {
        let later =
            (key.clone(), Revision(revision.0.saturating_add(1)))..=(key.clone(), Revision::MAX);
        match self.past.before.range(later).next() {
            Some((_, before)) => *before,
            None => self.lease_of(key).map(|name| name.id),
        }
    }

    /// Whether any version in the history may have a lease.
    pub(crate) fn has_leased_versions(&self) -> bool {
        self.has_attached_keys() || !self.past.before.is_empty()
    }

    /// The history's limit has not affected the states from this revision on.
    pub(crate) fn history_floor(&self) -> Revision {
        self.past.floor
    }

    /// Leases that ended after `ended_after`, followed by live leases granted after `granted_after`.
    pub(crate) fn saved(&self, ended_after: u64, granted_after: u64) -> Vec<SavedLease> {
        let ended = self.past.ended.range((Revision(ended_after.saturating_add(1)), LeaseId(0))..);
        let live = self.renewed_after(Revision(granted_after)).map(|(id, lease)| saved(id, lease));
        ended
            .map(|(_, lease)| *lease)
            .chain(live.filter(|lease| lease.granted > granted_after))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::internal::command::Operation;
    use quorate_proto::internal::{Command, Heir, LeaseGrant, LeaseRevoke, RangeOptions, Write};

    use super::*;
    use crate::machine::plain_store::PlainStore;
    use crate::machine::{Machine, successor_meta};

    const KEY: Bytes = Bytes::from_static(b"\0\0\0\x09lock");

    /// Applies commands, and returns the revision of the last one.
    fn apply(machine: &mut Machine, keys: &mut PlainStore, operations: Vec<Operation>) -> Revision {
        for operation in operations {
            let command =
                Command { operation: Some(operation), proposed: 100, ..Command::default() };
            machine.apply(command, keys).unwrap();
        }
        machine.last_revision()
    }

    fn store(machine: &mut Machine, stored: &mut BTreeMap<Bytes, Bytes>) {
        for (name, value) in machine.take_meta() {
            match value {
                Some(value) => stored.insert(name, value),
                None => stored.remove(&name),
            };
        }
    }

    #[test]
    fn ended_lock_keeps_its_lease_through_a_restart_and_a_split_until_it_is_collected() {
        let (mut machine, mut stored) = (Machine::default(), BTreeMap::new());
        let keys = &mut PlainStore::default();
        let grant = LeaseGrant { id: 5, ttl: 3_000_000, ..LeaseGrant::default() };
        let put = Write { key: KEY, lease: 5, ..Write::default() };
        let held =
            apply(&mut machine, keys, vec![Operation::LeaseGrant(grant), Operation::Put(put)]);
        let ended = apply(&mut machine, keys, vec![Operation::LeaseRevoke(LeaseRevoke { id: 5 })]);
        let records = |stored: &BTreeMap<Bytes, Bytes>| {
            stored.keys().filter_map(HistoryRecord::parse).count()
        };
        store(&mut machine, &mut stored);
        assert_eq!(records(&stored), 0, "the previous release would never remove them");

        let options = RangeOptions { stores_lease_history: true, ..machine.options().clone() };
        apply(&mut machine, keys, vec![Operation::Options(options)]);
        store(&mut machine, &mut stored);
        let successor = Heir { start: KEY.slice(..4), ..Heir::default() };
        let inherited = successor_meta(&Vec::from_iter(stored.clone()), &successor).unwrap();
        let mut machine = Machine::restore(inherited).unwrap();
        assert_eq!(machine.leases().lease_of(&KEY), None);
        assert_eq!(machine.leases().lease_at(&KEY, held), Some(LeaseId(5)));
        let leases = machine.leases().saved(0, 0);
        assert_eq!(Vec::from_iter(leases.iter().map(|it| (it.id, it.ended))), [(5, ended.0)]);

        apply(&mut machine, keys, vec![Operation::CollectBelow(ended.0)]);
        store(&mut machine, &mut stored);
        assert_eq!(records(&stored), 0);
    }

    #[test]
    fn limit_raises_the_floor() {
        let mut history = LeaseHistory::default();
        for revision in 1..=RECORDS_MAX as u64 + 2 {
            history.now = Revision(revision);
            history.record_previous_lease(b"k", None);
        }
        assert_eq!((history.floor, history.before.len()), (Revision(2), RECORDS_MAX));
    }
}
