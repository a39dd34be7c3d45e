//! Recent lease history, for backups: stored versions do not record which lease they were attached to.
//!
//! The history is in memory, is bounded, and does not affect apply, so it may differ between replicas.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use quorate_proto::v1::SavedLease;
use quorate_types::{LeaseId, Revision};

use super::leases::{Lease, Leases};

/// Maximum attachment changes kept per range, and also the maximum number of ended leases.
const CHANGES_MAX: usize = 16_384;

/// Recent attachment changes and ended leases.
#[derive(Clone, Debug, Default, Eq)]
pub(super) struct LeaseHistory {
    /// The revision being applied, or zero while metadata is restored.
    pub(super) now: Revision,
    /// The lease that a key was attached to before a revision.
    before: BTreeMap<(Bytes, Revision), Option<LeaseId>>,
    order: VecDeque<(Bytes, Revision)>,
    ended: VecDeque<SavedLease>,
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
            self.order.push_back(change);
            self.prune(Revision::ZERO);
        }
    }

    /// Records the end of a lease.
    pub(super) fn ended(&mut self, id: LeaseId, lease: &Lease) {
        self.ended.push_back(SavedLease { ended: self.now.0, ..saved(id, lease) });
        self.prune(Revision::ZERO);
    }

    /// Drops the changes up to `floor`, and the oldest ones beyond the limit.
    pub(super) fn prune(&mut self, floor: Revision) {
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
    /// The lease that a key's version was attached to. Falls back to the current lease if the history is
    /// gone.
    pub(crate) fn lease_at(&self, key: &Bytes, revision: Revision) -> Option<LeaseId> {
        let later =
            (key.clone(), Revision(revision.0.saturating_add(1)))..=(key.clone(), Revision::MAX);
        match self.past.before.range(later).next() {
            Some((_, before)) => *before,
            None => self.lease_of(key).map(|name| name.id),
        }
    }

    /// Leases that ended after `ended_after`, followed by live leases granted after `granted_after`.
    pub(crate) fn saved(&self, ended_after: u64, granted_after: u64) -> Vec<SavedLease> {
        let ended = self.past.ended.iter().filter(|lease| lease.ended > ended_after);
        let live = self.renewed_after(Revision(granted_after)).map(|(id, lease)| saved(id, lease));
        ended.copied().chain(live.filter(|lease| lease.granted > granted_after)).collect()
    }
}
