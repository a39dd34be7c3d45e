//! Raft log compaction: purges the entries whose effects the engine has flushed.
//!
//! Each range retains recent entries, so that a follower that was down can catch up without a snapshot. While
//! all nodes are up, the ranges of a node also share one budget. Otherwise the WAL would grow with every
//! split, and each new segment is written twice, because it must be filled with zeros first. The budget
//! is small while the node is quiet or short of space.

use quorate_cluster::replica_ids::node_of;
use quorate_storage::log::GroupLog;
use quorate_types::memory::Budget;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::probe;

use crate::group::Group;
use crate::node::Inner;

/// Factor by which more log is retained for followers that are alive but lagging.
const LAGGING_RETENTION_FACTOR: u64 = 4;
/// The budget of all ranges, as a multiple of one range's limit.
const BUDGET_FACTOR: u64 = 2;
/// The budget of a log that is kept compact, in segments.
const COMPACT_BUDGET_SEGMENTS: u64 = 1;
/// A range that uses less than the budget divided by this is not compacted to meet it.
const BUDGET_SHARE_DIVISOR: u64 = 1024;

/// The size of a node's logs, relative to their shared budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogSize {
    /// Only the limits of each range apply.
    Acceptable,
    /// Each range purges the older half of its flushed entries.
    OverBudget,
}

impl Inner {
    fn log_budget_bytes(&self) -> u64 {
        if self.log.is_compact() {
            return self.log.options().segment_bytes * COMPACT_BUDGET_SEGMENTS;
        }
        self.options.purge_bytes.saturating_mul(BUDGET_FACTOR)
    }

    fn is_log_index_over_budget(&self) -> bool {
        self.log.index_bytes() > self.options.memory.bytes(Budget::LogIndex)
    }

    /// Compares the logs with the budget. Unless the disk is full, it does not apply while a peer is down
    /// or has just returned. The memory budget of their index always applies.
    pub(super) fn log_size(&self) -> LogSize {
        if self.is_log_index_over_budget() {
            return LogSize::OverBudget;
        }
        let budget = self.log_budget_bytes();
        let live_bytes = || -> u64 {
            let groups = self.groups.matching(|_, _| true).into_iter();
            let logs = groups.filter(|group| !group.has_ended());
            let logs = logs.map(|group| self.log.group(group.range.0));
            logs.map(|log| log.bytes_between(0, u64::MAX)).sum()
        };
        let is_up = |peer| self.peers.is_stably_connected(peer);
        // The first condition avoids a scan of all groups.
        if self.log.stats().segments * self.log.options().large_segment_bytes > budget
            && (self.throttle.space.is_disk_full(self.node)
                || self.peers.ids().into_iter().all(is_up))
            && live_bytes() > budget
        {
            LogSize::OverBudget
        } else {
            LogSize::Acceptable
        }
    }

    /// Purges a range's log if it is due. `compacted_at` is its flushed index at the last compaction, and is updated.
    pub(super) async fn compact_log(&self, group: &Group, compacted_at: &mut u64, size: LogSize) {
        let durable = if is_planted(Bug::PurgeBeforeFlush) {
            group.applied().index
        } else {
            group.shared.table.durable().map_or(0, |p| p.index)
        };
        let log = self.log.group(group.range.0);
        let flushed_bytes = log.bytes_between(0, durable);
        let must_halve = size == LogSize::OverBudget
            && flushed_bytes > self.log_budget_bytes() / BUDGET_SHARE_DIVISOR
            && (self.throttle.space.is_disk_full(self.node)
                || !has_follower_behind_log(group, &log));
        let retained_bytes = if must_halve {
            probe!("raft: log halved to fit its budget");
            self.options.retained_bytes.min(flushed_bytes / 2)
        } else if flushed_bytes >= self.options.purge_bytes
            || durable >= compacted_at.saturating_add(self.options.purge_entries)
        {
            self.options.retained_bytes
        } else {
            return;
        };
        let by_count = durable.saturating_sub(self.options.retained_entries);
        let by_bytes = log.first_within(durable, retained_bytes).saturating_sub(1);
        let mut needed = self.lowest_needed_index(group, &log, durable, must_halve);
        if self.is_log_index_over_budget() {
            needed = needed.max(by_count);
        }
        let upto = by_count.max(by_bytes).min(needed);
        // openraft purges only what its last snapshot covers. A later call purges the rest, once the next one is built.
        let trigger = group.raft.trigger();
        if upto <= snapshot_index(group) {
            *compacted_at = durable;
        } else if trigger.snapshot().await.is_err() {
            return;
        }
        if let Err(error) = trigger.purge_log(upto).await {
            tracing::debug!(range = %group.range, %error, "failed to purge log");
        }
    }

    /// The index after which live followers need the log, within the limit for lagging ones. A follower beyond that limit
    /// gets a snapshot, and then needs all entries since. Those are kept too, unless the log must be halved.
    fn lowest_needed_index(
        &self,
        group: &Group,
        log: &GroupLog,
        durable: u64,
        must_halve: bool,
    ) -> u64 {
        let oldest_retained =
            log.first_within(durable, self.options.retained_bytes * LAGGING_RETENTION_FACTOR);
        let metrics = group.metrics();
        let followers = metrics.replication.iter().flatten();
        let live = followers.filter(|(id, _)| self.peers.is_alive(node_of(**id)));
        let matched = live.map(|(_, upto)| upto.as_ref().map_or(0, |id| id.index));
        let needed = matched.filter(|upto| *upto >= oldest_retained || !must_halve);
        needed.map(|upto| upto.max(oldest_retained.saturating_sub(1))).min().unwrap_or(u64::MAX)
    }
}

/// The last index that the range's snapshot covers, or 0.
fn snapshot_index(group: &Group) -> u64 {
    group.metrics().snapshot.as_ref().map_or(0, |id| id.index)
}

/// Whether this replica leads a follower or learner that may need a snapshot. A transfer takes long, and the
/// follower then needs all entries since its start.
fn has_follower_behind_log(group: &Group, log: &GroupLog) -> bool {
    let purged = log.purged().map(|id| id.index);
    let metrics = group.metrics();
    let mut followers = metrics.replication.iter().flatten();
    followers.any(|(_, matched)| matched.is_none_or(|id| Some(id.index) < purged))
}
