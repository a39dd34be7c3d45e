//! The replicas that are open on a node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_types::RangeId;
use tokio::sync::Notify;
use tracing_mutex::parkinglot::{Mutex, RwLock};

use crate::group::Group;

/// A node's open replicas, by range.
#[derive(Default)]
pub(crate) struct Groups {
    by_range: RwLock<BTreeMap<RangeId, Arc<Group>>>,
    opened: Notify,
    /// The ranges of [`Groups::active`]. A group adds its own when it wakes.
    pub(crate) active_ranges: Arc<Mutex<BTreeSet<RangeId>>>,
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

    /// The replicas that are awake or have pending work, and some that recently were, ordered by range ID.
    pub(crate) fn active(&self) -> Vec<Arc<Group>> {
        let ranges = Vec::from_iter(self.active_ranges.lock().iter().copied());
        let groups = self.by_range.read();
        ranges.iter().filter_map(|range| groups.get(range).cloned()).collect()
    }

    /// Adds a replica to [`Groups::active`] or removes it, according to its state.
    pub(crate) fn update_active(&self, group: &Group) {
        let (activity, has_work) =
            (group.activity.load(Ordering::SeqCst), group.has_pending_work());
        let mut active = self.active_ranges.lock();
        // A group that wakes after this check adds itself afterwards.
        if has_work || !group.is_quiesced() || activity != group.activity.load(Ordering::SeqCst) {
            active.insert(group.range);
        } else {
            active.remove(&group.range);
        }
    }

    pub(crate) fn insert(&self, group: Arc<Group>) {
        let range = group.range;
        self.by_range.write().insert(range, group);
        self.active_ranges.lock().insert(range);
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
        self.active_ranges.lock().remove(&range);
        self.by_range.write().remove(&range)
    }

    pub(crate) fn remove_all(&self) -> BTreeMap<RangeId, Arc<Group>> {
        std::mem::take(&mut *self.by_range.write())
    }
}
