//! Schedules the removal of rows that compaction has copied from the runs to `current`.
//!
//! Removing an interval from a run rewrites several pages, however short the interval is. With many runs, a
//! step of compaction therefore cleans only some of them, and removes the rows of several steps at once.
//!
//! Until then, a key's newest copied row equals its row in `current`, so reads are not affected. **Older runs
//! must be cleaned first**, or a superseded row would become visible. This state is lost in a restart, after
//! which the rows are copied again.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use super::runs::RunList;

/// The copied rows that are still in their runs.
#[derive(Debug, Default)]
pub(super) struct Removals {
    /// By run number: the key from which its rows are copied, but not yet in `queue`.
    copied_from: BTreeMap<u64, Vec<u8>>,
    /// Intervals of the `deltas` table, in the order in which they must be removed.
    queue: VecDeque<Range<Vec<u8>>>,
}

impl Removals {
    /// Records that the rows of `runs` in `[start, end)` were copied. `start` must be the previous call's
    /// `end`, unless that was `None`.
    pub(super) fn add(&mut self, runs: &RunList, start: &[u8], end: Option<&[u8]>) {
        for run in runs.iter() {
            let from = self.copied_from.entry(run.number());
            from.or_insert_with(|| start.to_vec());
        }
        if self.queue.is_empty() || end.is_none() {
            let copied_from = std::mem::take(&mut self.copied_from);
            for run in runs.iter().rev() {
                let keys = run.table_keys(&copied_from[&run.number()], end);
                self.queue.extend(keys);
            }
        }
    }

    /// Whether [`Removals::take`] has more to return.
    pub(super) fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Takes up to `count` intervals of the `deltas` table. The caller must remove all of them.
    pub(super) fn take(&mut self, count: usize) -> impl Iterator<Item = Range<Vec<u8>>> {
        self.queue.drain(..count.min(self.queue.len()))
    }
}
