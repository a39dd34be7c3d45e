//! The committed state of leases and their attached keys. The state machine keeps no time: the leader times
//! leases (`group::lease_timer`) and proposes their expiry. An entry that refers to a renewal other
//! than the latest has no effect.
//!
//! Each lease is owned by one range, its home. Other ranges attach their keys by the lease's ID and grant
//! revision. Whether such a foreign lease is still alive is checked outside the state machine.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use prost::Message;
use quorate_proto::internal::{
    LeaseCheckpoint, LeaseCut, LeaseExpire, LeaseGrant, LeaseRecord, LeaseRenew, LeaseRevoke, Write,
};
use quorate_storage::engine::EngineError;
use quorate_types::limits::{LEASE_KEYS_MAX, LEASES_MAX};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Author, LeaseId, Revision, invariant, probe};

use super::lease_history::LeaseHistory;
use super::{ApplyOutcome, ApplyRefusal, CorruptMeta, Machine, Store};

/// Metadata key prefix of stored leases.
const LEASE_PREFIX: u8 = b'l';
/// Metadata key prefix of stored attachments.
const ATTACHED_PREFIX: u8 = b'a';

/// Identifies a lease, distinguishing it from earlier and later leases with the same ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseKey {
    /// The lease ID.
    pub id: LeaseId,
    /// The revision that granted it.
    pub granted: Revision,
}

/// The committed state of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The revision that granted it.
    pub granted: Revision,
    /// The TTL after each renewal, in microseconds.
    pub ttl: u64,
    /// The revision of the last renewal, or of the grant.
    pub renewed: Revision,
    /// The remaining time as of the last checkpoint or renewal, in microseconds.
    pub remaining: u64,
    /// The user who granted it, if known.
    pub owner: Author,
}

/// The leases that a range owns, and its keys that are attached to these or to foreign leases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leases {
    owned: BTreeMap<LeaseId, Lease>,
    by_renewal: BTreeSet<(Revision, LeaseId)>,
    keys: BTreeMap<LeaseKey, BTreeSet<Bytes>>,
    attached: HashMap<Bytes, LeaseKey>,
    dirty: BTreeSet<LeaseId>,
    dirty_keys: BTreeSet<(LeaseKey, Bytes)>,
    pub(super) past: LeaseHistory,
}

impl Leases {
    /// Whether this range owns no leases.
    pub fn is_empty(&self) -> bool {
        self.owned.is_empty()
    }

    /// The number of leases that this range owns.
    pub fn len(&self) -> usize {
        self.owned.len()
    }

    /// The IDs of the leases that this range owns.
    pub fn ids(&self) -> impl Iterator<Item = LeaseId> {
        self.owned.keys().copied()
    }

    /// Looks up a lease that this range owns.
    pub fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.owned.get(&id)
    }

    /// Leases that were granted or renewed after a revision, in revision order.
    pub fn renewed_after(&self, after: Revision) -> impl Iterator<Item = (LeaseId, &Lease)> {
        let from = (Revision(after.0.saturating_add(1)), LeaseId(0));
        self.by_renewal.range(from..).filter_map(|(_, id)| Some((*id, self.owned.get(id)?)))
    }

    /// The keys of this range that are attached to a lease, in key order.
    pub fn keys_of(&self, name: LeaseKey) -> impl Iterator<Item = &Bytes> {
        self.keys.get(&name).into_iter().flatten()
    }

    /// How many keys of this range are attached to a lease.
    pub fn count_keys(&self, name: LeaseKey) -> usize {
        self.keys.get(&name).map_or(0, BTreeSet::len)
    }

    pub(super) fn has_attached_keys(&self) -> bool {
        !self.attached.is_empty()
    }

    /// The lease that a key is attached to.
    pub fn lease_of(&self, key: &[u8]) -> Option<LeaseKey> {
        self.attached.get(key).copied()
    }

    /// Up to `limit` leases after `after` that other ranges own and that keys of this range are attached to.
    pub fn foreign(&self, after: Option<LeaseKey>, limit: usize) -> Vec<LeaseKey> {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = after.map_or(Unbounded, Excluded);
        let names = self.keys.range((from, Unbounded)).map(|(name, _)| *name);
        names.filter(|name| !self.owns(*name)).take(limit).collect()
    }

    /// Up to `limit` leases that this range owns or has keys attached to, in ID order starting at `from`.
    pub fn all_from(&self, from: LeaseId, limit: usize) -> Vec<LeaseKey> {
        let first = LeaseKey { id: from, granted: Revision::ZERO };
        let owned = self
            .owned
            .range(from..)
            .map(|(id, lease)| LeaseKey { id: *id, granted: lease.granted });
        let with_keys = self.keys.range(first..).map(|(name, _)| *name);
        let names: BTreeSet<LeaseKey> = owned.take(limit).chain(with_keys.take(limit)).collect();
        names.into_iter().take(limit).collect()
    }

    fn owns(&self, name: LeaseKey) -> bool {
        self.owned.get(&name.id).is_some_and(|lease| lease.granted == name.granted)
    }

    /// Resolves a write's lease. Returns `Ok(None)` if it has none.
    fn resolve(&self, write: &Write) -> Result<Option<LeaseKey>, ApplyRefusal> {
        let id = LeaseId(write.lease);
        let name = match (write.lease, write.lease_granted) {
            (0, _) => return Ok(None),
            (_, 0) => {
                let lease = self.owned.get(&id).ok_or(ApplyRefusal::LeaseNotFound)?;
                let granted = lease.granted;
                LeaseKey { id, granted }
            }
            (_, granted) => LeaseKey { id, granted: Revision(granted) },
        };
        let is_new_key = self.attached.get(&write.key) != Some(&name);
        if is_new_key && self.count_keys(name) >= LEASE_KEYS_MAX {
            return Err(ApplyRefusal::LeaseFull);
        }
        Ok(Some(name))
    }

    /// Why a write cannot be attached to its lease, if it cannot.
    pub(super) fn check_write(&self, write: &Write) -> Option<ApplyRefusal> {
        self.resolve(write).err()
    }

    /// Attaches a written key to the write's lease, and detaches it from any other unless the write keeps the TTL.
    pub(super) fn record_write(&mut self, write: &Write) {
        let name = self.resolve(write).unwrap_or_default();
        if name.map_or(write.keeps_ttl, |name| self.attached.get(&write.key) == Some(&name)) {
            return;
        }
        self.detach(&write.key);
        if let Some(name) = name {
            // A slice would keep the whole entry, with its value, in memory.
            self.attach(Bytes::copy_from_slice(&write.key), name);
        }
    }

    pub(super) fn attach(&mut self, key: Bytes, name: LeaseKey) {
        self.past.record_previous_lease(&key, None);
        self.dirty_keys.insert((name, key.clone()));
        self.keys.entry(name).or_default().insert(key.clone());
        self.attached.insert(key, name);
    }

    /// Detaches a key that was deleted or written without its lease.
    pub(super) fn detach(&mut self, key: &Bytes) {
        let Some(name) = self.attached.remove(key) else {
            return;
        };
        self.past.record_previous_lease(key, Some(name.id));
        if let Some(keys) = self.keys.get_mut(&name) {
            keys.remove(key);
            if keys.is_empty() {
                self.keys.remove(&name);
            }
        }
        self.dirty_keys.insert((name, key.clone()));
    }

    pub(super) fn set(&mut self, id: LeaseId, lease: Lease) {
        if let Some(before) = self.owned.insert(id, lease) {
            self.by_renewal.remove(&(before.renewed, id));
        }
        self.by_renewal.insert((lease.renewed, id));
        invariant!(
            self.by_renewal.len() == self.owned.len(),
            "a lease expires through the log: each lease has exactly one latest renewal"
        );
        self.dirty.insert(id);
    }

    /// Removes a lease and returns its identity.
    fn end(&mut self, id: LeaseId) -> Option<LeaseKey> {
        let lease = self.owned.remove(&id)?;
        self.past.ended(id, &lease);
        self.by_renewal.remove(&(lease.renewed, id));
        self.dirty.insert(id);
        let granted = lease.granted;
        Some(LeaseKey { id, granted })
    }

    /// Returns the metadata records that changed since the last call.
    pub(super) fn take_meta(&mut self) -> Vec<(Bytes, Option<Bytes>)> {
        let mut records = Vec::new();
        for id in std::mem::take(&mut self.dirty) {
            let name = [&[LEASE_PREFIX], &id.0.to_be_bytes()[..]].concat();
            let record = self.owned.get(&id).map(|lease| LeaseRecord {
                granted: lease.granted.0,
                ttl: lease.ttl,
                renewed: lease.renewed.0,
                remaining: lease.remaining,
                owner: lease.owner.0,
            });
            records.push((name.into(), record.map(|r| r.encode_to_vec().into())));
        }
        for (name, key) in std::mem::take(&mut self.dirty_keys) {
            let present = self.attached.get(&key) == Some(&name);
            records.push((attached_key(name, &key), present.then(Bytes::new)));
        }
        records
    }

    /// Restores a metadata record if it is a lease or an attachment.
    pub(super) fn restore(&mut self, name: &Bytes, value: &Bytes) -> Result<bool, CorruptMeta> {
        let corrupt = || CorruptMeta { name: name.clone() };
        match name.split_first() {
            Some((&LEASE_PREFIX, id)) => {
                let id = id.try_into().map_err(|_| corrupt())?;
                let record = LeaseRecord::decode(value.clone()).map_err(|_| corrupt())?;
                let lease = Lease {
                    granted: Revision(record.granted),
                    ttl: record.ttl,
                    renewed: Revision(record.renewed),
                    remaining: record.remaining,
                    owner: Author(record.owner),
                };
                self.set(LeaseId(u64::from_be_bytes(id)), lease);
            }
            Some((&ATTACHED_PREFIX, rest)) => {
                let (id, rest) = rest.split_first_chunk::<8>().ok_or_else(corrupt)?;
                let (granted, key) = rest.split_first_chunk::<8>().ok_or_else(corrupt)?;
                let lease = LeaseKey {
                    id: LeaseId(u64::from_be_bytes(*id)),
                    granted: Revision(u64::from_be_bytes(*granted)),
                };
                self.attach(name.slice_ref(key), lease);
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Marks all restored records as clean, so that they are not written again.
    pub(super) fn mark_clean(&mut self) {
        self.dirty.clear();
        self.dirty_keys.clear();
    }

    /// Checks the invariants.
    pub fn validate(&self) -> Result<(), String> {
        if self.by_renewal.len() != self.owned.len() {
            return Err(format!(
                "the renewal index has the wrong size: {} leases",
                self.by_renewal.len()
            ));
        }
        let keys: usize = self.keys.values().map(BTreeSet::len).sum();
        if keys != self.attached.len() {
            return Err(format!(
                "leases list {keys} keys, but {} are attached",
                self.attached.len()
            ));
        }
        for (id, lease) in &self.owned {
            if lease.remaining > lease.ttl {
                return Err(format!("remaining time of lease {id} exceeds its TTL"));
            }
        }
        Ok(())
    }
}

/// The lease ID in a metadata key, if it is a lease record.
pub(super) fn parse_lease_record(name: &[u8]) -> Option<LeaseId> {
    let id = name.strip_prefix(&[LEASE_PREFIX])?.try_into().ok()?;
    Some(LeaseId(u64::from_be_bytes(id)))
}

/// The attached key in a metadata key, if it is an attachment record.
pub(super) fn parse_attachment_record(name: &[u8]) -> Option<&[u8]> {
    name.strip_prefix(&[ATTACHED_PREFIX])?.get(2 * size_of::<u64>()..)
}

fn attached_key(name: LeaseKey, key: &[u8]) -> Bytes {
    let (id, granted) = (name.id.0.to_be_bytes(), name.granted.0.to_be_bytes());
    [&[ATTACHED_PREFIX], &id[..], &granted[..], key].concat().into()
}

impl Machine {
    /// Leases and attached keys.
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    pub(super) fn grant(&mut self, revision: Revision, grant: LeaseGrant) -> ApplyOutcome {
        let id = LeaseId(grant.id);
        if self.leases.owned.contains_key(&id) {
            return ApplyOutcome::Compared { succeeded: false, current: None };
        }
        if self.leases.len() >= LEASES_MAX {
            return ApplyOutcome::Refused(ApplyRefusal::TooManyLeases);
        }
        let lease = Lease {
            granted: revision,
            ttl: grant.ttl,
            renewed: revision,
            remaining: grant.ttl,
            owner: Author(grant.owner),
        };
        self.leases.set(id, lease);
        ApplyOutcome::Compared { succeeded: true, current: None }
    }

    pub(super) fn renew(&mut self, revision: Revision, renew: LeaseRenew) -> ApplyOutcome {
        let mut ttls = Vec::with_capacity(renew.ids.len());
        for id in renew.ids.into_iter().map(LeaseId) {
            let lease = self.leases.owned.get(&id).copied();
            ttls.push(lease.map_or(0, |lease| lease.ttl));
            if let Some(lease) = lease {
                let renewed = Lease { renewed: revision, remaining: lease.ttl, ..lease };
                self.leases.set(id, renewed);
            }
        }
        ApplyOutcome::Renewed(ttls)
    }

    pub(super) fn revoke(
        &mut self,
        revision: Revision,
        revoke: &LeaseRevoke,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        let Some(name) = self.leases.end(LeaseId(revoke.id)) else {
            return Ok(ApplyOutcome::Compared { succeeded: false, current: None });
        };
        let deleted = self.delete_attached_keys(revision, name, store)?;
        Ok(ApplyOutcome::Written { deleted, unseen: 0 })
    }

    /// Expires leases that have not been renewed since the leader timed them.
    pub(super) fn expire_leases(
        &mut self,
        revision: Revision,
        expire: LeaseExpire,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        let mut deleted = 0;
        for item in expire.items {
            let id = LeaseId(item.id);
            let is_unrenewed = |lease: &&Lease| {
                lease.renewed == Revision(item.renewed) || is_planted(Bug::ExpireRenewed)
            };
            if self.leases.get(id).filter(is_unrenewed).is_none() {
                probe!("lease: stale expiry ignored");
                continue;
            }
            if let Some(name) = self.leases.end(id) {
                probe!("lease: expired");
                invariant!(
                    !self.leases.by_renewal.contains(&(Revision(item.renewed), id)),
                    "a lease expires through the log: an expired lease must not be timed again"
                );
                deleted += self.delete_attached_keys(revision, name, store)?;
            }
        }
        Ok(ApplyOutcome::Written { deleted, unseen: 0 })
    }

    pub(super) fn checkpoint(&mut self, checkpoint: &LeaseCheckpoint) -> ApplyOutcome {
        for item in &checkpoint.items {
            let id = LeaseId(item.id);
            let lease = self.leases.get(id).copied();
            if let Some(lease) = lease.filter(|l| l.renewed == Revision(item.renewed)) {
                let remaining = lease.remaining.min(item.remaining);
                self.leases.set(id, Lease { remaining, ..lease });
            }
        }
        ApplyOutcome::Nothing
    }

    /// Deletes the keys attached to foreign leases that have ended.
    pub(super) fn end_foreign_leases(
        &mut self,
        revision: Revision,
        cut: LeaseCut,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        let mut deleted = 0;
        for item in cut.items {
            let name = LeaseKey { id: LeaseId(item.id), granted: Revision(item.granted) };
            probe!("lease: keys deleted in another range");
            deleted += self.delete_attached_keys(revision, name, store)?;
        }
        Ok(ApplyOutcome::Written { deleted, unseen: 0 })
    }

    /// Deletes the keys attached to a lease. Keys that were since overwritten without it are no longer
    /// attached. If a key has eventual siblings, only the leased value is removed.
    fn delete_attached_keys(
        &mut self,
        revision: Revision,
        name: LeaseKey,
        store: &mut dyn Store,
    ) -> Result<u64, EngineError> {
        let keys: Vec<Bytes> = self.leases.keys_of(name).cloned().collect();
        let mut deleted = 0;
        for key in keys {
            deleted += u64::from(self.remove_leased_value(revision, key, store)?);
        }
        if deleted > 0 {
            self.advance_etcd_revision(revision);
        }
        Ok(deleted)
    }

    /// The keys that ending these leases would remove, for quota accounting and reservation checks.
    pub(super) fn keys_of_leases(&self, ids: impl IntoIterator<Item = u64>) -> Vec<Bytes> {
        let named = ids.into_iter().map(LeaseId).filter_map(|id| {
            let granted = self.leases.get(id)?.granted;
            Some(LeaseKey { id, granted })
        });
        named.flat_map(|name| self.leases.keys_of(name).cloned()).collect()
    }

    /// Like `keys_of_leases`, for foreign leases.
    pub(super) fn keys_of_foreign_leases(&self, cut: &LeaseCut) -> Vec<Bytes> {
        let names = cut
            .items
            .iter()
            .map(|item| LeaseKey { id: LeaseId(item.id), granted: Revision(item.granted) });
        names.flat_map(|name| self.leases.keys_of(name).cloned()).collect()
    }
}
