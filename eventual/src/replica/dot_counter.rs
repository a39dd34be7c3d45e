//! The counter from which an incarnation issues dots in one range. Two ranges that are about to merge share
//! one counter, so that no dot is issued in both.
//!
//! Not here: when they start sharing it (`registry::shared_counters`).

use std::sync::Arc;

use quorate_types::planted::{Bug, is_planted};
use quorate_types::{RangeId, invariant};
use tracing_mutex::parkinglot::Mutex;

use super::Replica;

/// The last counter issued in either of two ranges.
type SharedCounter = Arc<Mutex<u64>>;

/// The last counter issued as a dot.
pub(super) struct DotCounter {
    own: u64,
    /// The neighbour range, and the counter shared with it.
    shared: Option<(RangeId, SharedCounter)>,
}

impl DotCounter {
    pub(super) const fn new(last: u64) -> DotCounter {
        DotCounter { own: last, shared: None }
    }

    pub(super) fn last(&self) -> u64 {
        let shared = self.shared.as_ref().map(|(_, shared)| *shared.lock());
        self.own.max(shared.unwrap_or(0))
    }

    /// Calls `assign` with the last counter, which it must advance for each dot that it issues.
    pub(super) fn issue<T>(&mut self, assign: impl FnOnce(&mut u64) -> T) -> T {
        let Some((_, shared)) = &self.shared else {
            return assign(&mut self.own);
        };
        let mut last = shared.lock();
        *last = self.own.max(*last);
        let named = assign(&mut last);
        invariant!(
            *last >= self.own,
            "a dot is used once: a shared counter must not fall below the range's own"
        );
        named
    }

    /// Ensures that only counters above `count` are issued from now on.
    pub(super) fn skip_to(&mut self, count: u64) {
        self.issue(|last| *last = count.max(*last));
    }

    fn shared_with(&self, neighbour: RangeId) -> Option<SharedCounter> {
        let shared = self.shared.as_ref().filter(|(range, _)| *range == neighbour);
        shared.map(|(_, shared)| shared.clone())
    }
}

impl Replica {
    /// The last counter that this incarnation has issued.
    pub(crate) fn counter(&self) -> u64 {
        self.state.lock().count.last()
    }

    /// The last counter, unless it is shared. Only an unshared counter guarantees that no other range has a
    /// dot below it that this range's clock could come to cover.
    pub(crate) fn unshared_counter(&self) -> Option<u64> {
        let count = &self.state.lock().count;
        count.shared.is_none().then_some(count.own)
    }

    /// The range with which this one shares its counter.
    pub(crate) fn counter_shared_with(&self) -> Option<RangeId> {
        let count = &self.state.lock().count;
        count.shared.as_ref().map(|(range, _)| *range)
    }

    /// Shares the counter with a neighbour from now on, continuing above all dots that either has issued.
    /// `neighbour_replica`: the neighbour's replica, if it is open. `removed_counter`: the last counter of its removed replica.
    pub(crate) fn share_counter(
        &self,
        neighbour: RangeId,
        neighbour_replica: Option<&Replica>,
        removed_counter: u64,
    ) {
        let theirs = neighbour_replica.and_then(|neighbour_replica| {
            neighbour_replica.state.lock().count.shared_with(self.range)
        });
        let floor = neighbour_replica.map_or(0, Replica::counter).max(removed_counter);
        let count = &mut self.state.lock().count;
        let last = count.last().max(floor);
        let shared = theirs.or_else(|| count.shared_with(neighbour));
        let shared = shared.filter(|_| !is_planted(Bug::SeparateDotCounters));
        count.shared = Some((neighbour, shared.unwrap_or_default()));
        count.skip_to(last);
        invariant!(
            count.last() >= floor,
            "each dot identifies one write: a shared counter must continue above the neighbour's"
        );
    }

    /// Stops sharing the counter.
    pub(crate) fn unshare_counter(&self) {
        let count = &mut self.state.lock().count;
        *count = DotCounter::new(count.last());
    }
}
