//! The replicas that are open on a node.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_types::RangeId;
use tracing_mutex::parkinglot::RwLock;

use crate::group::Group;

/// A node's open replicas, by range.
#[derive(Default)]
pub(crate) struct Groups(RwLock<BTreeMap<RangeId, Arc<Group>>>);

impl Groups {
    pub(crate) fn get(&self, range: RangeId) -> Option<Arc<Group>> {
        self.0.read().get(&range).cloned()
    }

    /// The member ID of the local replica of a range.
    pub(crate) fn member_id(&self, range: RangeId) -> Option<u64> {
        self.0.read().get(&range).map(|group| group.id)
    }

    pub(crate) fn contains(&self, range: RangeId) -> bool {
        self.0.read().contains_key(&range)
    }

    pub(crate) fn count(&self) -> usize {
        self.0.read().len()
    }

    /// All replicas, ordered by range ID.
    pub(crate) fn all(&self) -> Vec<Arc<Group>> {
        self.0.read().values().cloned().collect()
    }

    /// `is_wanted` must not take locks, because the groups lock is held.
    pub(crate) fn matching(&self, is_wanted: impl Fn(RangeId, &Group) -> bool) -> Vec<Arc<Group>> {
        let groups = self.0.read();
        let wanted = groups.iter().filter(|(range, group)| is_wanted(**range, group));
        wanted.map(|(_, group)| group.clone()).collect()
    }

    pub(crate) fn insert(&self, group: Arc<Group>) {
        self.0.write().insert(group.range, group);
    }

    pub(crate) fn remove(&self, range: RangeId) -> Option<Arc<Group>> {
        self.0.write().remove(&range)
    }

    pub(crate) fn remove_all(&self) -> BTreeMap<RangeId, Arc<Group>> {
        std::mem::take(&mut *self.0.write())
    }
}
