//! The count from which a start of a node names its writes in one range. While two ranges are to be
//! joined they draw from one count, so that no name is given in both.
//!
//! Not here: when they do (`merging`).

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_types::RangeId;
use quorate_types::planted::{Bug, is_planted};

use super::Replica;

/// The last count that was given out in either of two ranges.
type Shared = Arc<Mutex<u64>>;

/// The last count that was given out as a dot.
pub(super) struct Count {
    own: u64,
    /// The neighbour, and what is counted with it.
    shared: Option<(RangeId, Shared)>,
}

impl Count {
    pub(super) const fn new(last: u64) -> Count {
        Count {
            own: last,
            shared: None,
        }
    }

    pub(super) fn last(&self) -> u64 {
        let shared = self.shared.as_ref().map(|(_, shared)| *shared.lock());
        self.own.max(shared.unwrap_or(0))
    }

    /// Has `name` give out counts above the last one, and note there how far it has come.
    pub(super) fn give_out<T>(&mut self, name: impl FnOnce(&mut u64) -> T) -> T {
        let Some((_, shared)) = &self.shared else {
            return name(&mut self.own);
        };
        let mut last = shared.lock();
        *last = self.own.max(*last);
        name(&mut last)
    }

    /// No count up to this one is given out any more.
    pub(super) fn skip_to(&mut self, count: u64) {
        self.give_out(|last| *last = count.max(*last));
    }

    fn shared_with(&self, neighbour: RangeId) -> Option<Shared> {
        let shared = self.shared.as_ref().filter(|(with, _)| *with == neighbour);
        shared.map(|(_, shared)| shared.clone())
    }
}

impl Replica {
    /// The last count that this start has given out as a dot.
    pub(crate) fn counter(&self) -> u64 {
        self.state.lock().count.last()
    }

    /// The same, if the range counts by itself: then no other has a name up to it that this one's clock
    /// could come to speak for.
    pub(crate) fn own_counter(&self) -> Option<u64> {
        let count = &self.state.lock().count;
        count.shared.is_none().then_some(count.own)
    }

    /// The range with which this one counts.
    pub(crate) fn counts_with(&self) -> Option<RangeId> {
        let count = &self.state.lock().count;
        count.shared.as_ref().map(|(with, _)| *with)
    }

    /// Counts with a neighbour from now on, above all that either has given out. `held`: its replica, if
    /// it is open; `gone`: where one that was open before had come to.
    pub(crate) fn count_with(&self, neighbour: RangeId, held: Option<&Replica>, gone: u64) {
        let theirs = held.and_then(|held| held.state.lock().count.shared_with(self.range));
        let least = held.map_or(0, Replica::counter).max(gone);
        let count = &mut self.state.lock().count;
        let last = count.last().max(least);
        let shared = theirs.or_else(|| count.shared_with(neighbour));
        let shared = shared.filter(|_| !is_planted(Bug::CountApart));
        count.shared = Some((neighbour, shared.unwrap_or_default()));
        count.skip_to(last);
    }

    /// Counts by itself again.
    pub(crate) fn count_alone(&self) {
        let count = &mut self.state.lock().count;
        *count = Count::new(count.last());
    }
}
