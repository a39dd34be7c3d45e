//! Leases as they were a moment ago, for backups: stored versions do not say which lease they went with.
//!
//! It lives in memory, is bounded, and decides nothing: replicas may differ in it.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use quorate_proto::v1::SavedLease;
use quorate_types::{LeaseId, Revision};

use super::leases::{Lease, Leases};

/// Changes of keys that a range remembers, and as many ends of leases.
const CHANGES_MAX: usize = 16_384;

/// What has changed lately.
#[derive(Clone, Debug, Default, Eq)]
pub(super) struct PastLeases {
    /// The revision of what is being applied; zero while stored records are read.
    pub(super) now: Revision,
    /// What a key went with before a revision.
    before: BTreeMap<(Bytes, Revision), Option<LeaseId>>,
    order: VecDeque<(Bytes, Revision)>,
    ended: VecDeque<SavedLease>,
}

impl PartialEq for PastLeases {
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
    }
}

impl PastLeases {
    /// A key is attached or detached now.
    pub(super) fn key_had(&mut self, key: &[u8], lease: Option<LeaseId>) {
        let change = (Bytes::copy_from_slice(key), self.now);
        if !self.now.is_none() && !self.before.contains_key(&change) {
            self.before.insert(change.clone(), lease);
            self.order.push_back(change);
            self.forget(Revision::ZERO);
        }
    }

    /// A lease ends now.
    pub(super) fn ended(&mut self, id: LeaseId, lease: &Lease) {
        self.ended.push_back(SavedLease {
            ended: self.now.0,
            ..saved(id, lease)
        });
        self.forget(Revision::ZERO);
    }

    /// Drops what happened up to a revision, and what is too much.
    pub(super) fn forget(&mut self, floor: Revision) {
        while let Some(oldest) = self.order.front()
            && (oldest.1 <= floor || self.order.len() > CHANGES_MAX)
        {
            self.before.remove(oldest);
            self.order.pop_front();
        }
        while let Some(oldest) = self.ended.front()
            && (oldest.ended <= floor.0 || self.ended.len() > CHANGES_MAX)
        {
            self.ended.pop_front();
        }
    }
}

impl Leases {
    /// The lease that a key's version went with; the key's present one where that is forgotten.
    pub(crate) fn lease_at(&self, key: &Bytes, revision: Revision) -> Option<LeaseId> {
        let later =
            (key.clone(), Revision(revision.0.saturating_add(1)))..=(key.clone(), Revision::MAX);
        match self.past.before.range(later).next() {
            Some((_, before)) => *before,
            None => self.lease_of(key).map(|name| name.id),
        }
    }

    /// Leases that have ended after one revision, then those that live and were granted after another.
    pub(crate) fn saved(&self, ended_after: u64, granted_after: u64) -> Vec<SavedLease> {
        let ended = self
            .past
            .ended
            .iter()
            .filter(|lease| lease.ended > ended_after);
        let living = self
            .renewed_after(Revision(granted_after))
            .map(|(id, lease)| saved(id, lease));
        ended
            .copied()
            .chain(living.filter(|lease| lease.granted > granted_after))
            .collect()
    }
}
