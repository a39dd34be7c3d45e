//! The replicas that are open on a node.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_types::RangeId;
use tokio::sync::Notify;
use tracing_mutex::parkinglot::RwLock;

use crate::group::Group;

/// A node's open replicas, by range.
#[derive(Default)]
pub(crate) struct Groups {
    by_range: RwLock<BTreeMap<RangeId, Arc<Group>>>,
    opened: Notify,
}

impl Groups {
    pub(crate) fn get(&self, range: RangeId) -> Option<Arc<Group>> {
        self.by_range.read().get(&range).cloned()
    }

    pub(crate) fn contains(&self, range: RangeId) -> bool {
        self.by_range.read().contains_key(&range)
    }

    pub(crate) fn count(&self) -> usize {
        self.by_range.read().len()
    }

    /// All replicas, ordered by range ID.
    pub(crate) fn all(&self) -> Vec<Arc<Group>> {
        self.by_range.read().values().cloned().collect()
    }

    /// `is_wanted` must not take locks, because the groups lock is held.
    pub(crate) fn matching(&self, is_wanted: impl Fn(RangeId, &Group) -> bool) -> Vec<Arc<Group>> {
        let groups = self.by_range.read();
        let wanted = groups.iter().filter(|(range, group)| is_wanted(**range, group));
        wanted.map(|(_, group)| group.clone()).collect()
    }

    pub(crate) fn insert(&self, group: Arc<Group>) {
        self.by_range.write().insert(group.range, group);
        self.opened.notify_waiters();
    }

    /// Waits until a range has a replica here.
    pub(crate) async fn await_open(&self, range: RangeId) -> Arc<Group> {
        loop {
            // Created before the check, so that no notification is missed.
            let opened = self.opened.notified();
            if let Some(group) = self.get(range) {
                return group;
            }
            opened.await;
        }
    }

    pub(crate) fn remove(&self, range: RangeId) -> Option<Arc<Group>> {
        self.by_range.write().remove(&range)
    }

    pub(crate) fn remove_all(&self) -> BTreeMap<RangeId, Arc<Group>> {
        std::mem::take(&mut *self.by_range.write())
    }
}
