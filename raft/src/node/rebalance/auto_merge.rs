//! Automatically merges adjacent ranges that are small and nearly idle, in keyspaces that enable it. The
//! first reachable node with replicas of both ranges does the check. Ranges with no node in common are not
//! merged.
//!
//! Measuring a range requires a full scan, so it is done only after the range has been calm for long enough.

use std::sync::Arc;

use quorate_cluster::catalog::{CatalogView, KeyspaceView, RangeView};
use quorate_cluster::merges::with_merge;
use quorate_proto::internal as wire;
use quorate_types::{Mode, Splitting};

use crate::group::Group;
use crate::node::rebalance::Rebalancer;
use crate::node::rebalance::progress::CandidateState;

/// Two ranges merge if their total size is at most the split threshold divided by this. Otherwise they would
/// soon split again.
const MERGE_SIZE_DIVISOR: u64 = 4;

impl Rebalancer {
    /// Looks for adjacent local ranges that can be merged, and starts merging the first pair.
    pub(super) fn merge_small_ranges(self: &Arc<Self>, view: &CatalogView) {
        if !view.splitting().is_empty() {
            return;
        }
        let after = self.options.merge_after;
        let small = self.options.range_max_bytes / MERGE_SIZE_DIVISOR;
        let keyspaces = view.keyspaces().iter();
        // Any node may have assigned dots to eventual writes, so every node must be reachable.
        let mut nodes = view.nodes().iter().filter(|node| !node.removed);
        let can_merge_mixed = nodes.all(|node| self.peers.is_connected_to(node.id));
        let is_mergeable = |keyspace: &&KeyspaceView| {
            let mode = keyspace.options.mode;
            let is_supported = mode == Mode::Strong || mode == Mode::Mixed && can_merge_mixed;
            is_supported && keyspace.splitting == Splitting::Auto
        };
        for keyspace in keyspaces.filter(is_mergeable) {
            for pair in keyspace.ranges.windows(2) {
                let [left, right] = pair else { continue };
                let Some(groups) = self.neighbours(left, right) else {
                    continue;
                };
                // Always check both, so that neither appears to have been calm for longer than it has.
                let state = groups.each_ref().map(|group| {
                    // Writes to other ranges make an idle range advance its closed timestamp.
                    let at = group.applied();
                    let entries = at.index.saturating_sub(at.closing_entries);
                    self.progress.of(group).idleness.check(entries, after)
                });
                match state {
                    [CandidateState::Measured(one), CandidateState::Measured(other)]
                        if one + other <= small =>
                    {
                        return self.merge_small(groups, keyspace, right);
                    }
                    [
                        CandidateState::Unmeasured,
                        CandidateState::Unmeasured | CandidateState::Measured(_),
                    ] => {
                        return self.measure_candidate(&groups[0]);
                    }
                    [CandidateState::Measured(one), CandidateState::Unmeasured] if one <= small => {
                        return self.measure_candidate(&groups[1]);
                    }
                    _ => {}
                }
            }
        }
    }

    /// Returns the local replicas of two adjacent ranges, if this node is responsible for the pair and
    /// neither has a background step in progress.
    fn neighbours(&self, left: &RangeView, right: &RangeView) -> Option<[Arc<Group>; 2]> {
        let both = left.replicas.iter().copied();
        let mut both =
            both.filter(|node| right.replicas.contains(node) && self.peers.is_connected_to(*node));
        if both.next() != Some(self.node) {
            return None;
        }
        let groups = [self.groups.get(left.id)?, self.groups.get(right.id)?];
        let is_free = |group: &Arc<Group>| !self.is_busy(group);
        groups.iter().all(is_free).then_some(groups)
    }

    fn measure_candidate(self: &Arc<Self>, group: &Arc<Group>) {
        self.spawn_step(group, |rebalancer, group| async move {
            match group.table().split_point().await {
                Ok(halves) => rebalancer.progress.of(&group).idleness.record_size(halves.bytes),
                Err(error) => {
                    tracing::debug!(range = %group.range, %error, "failed to measure range size");
                }
            }
        });
    }

    fn merge_small(
        self: &Arc<Self>,
        [left, neighbour]: [Arc<Group>; 2],
        keyspace: &KeyspaceView,
        right: &RangeView,
    ) {
        let (at, name, keyspace) =
            (right.interval.start.clone(), keyspace.name.clone(), keyspace.id.0);
        self.spawn_step(&left, move |rebalancer, group| async move {
            let range = group.range;
            if !rebalancer.is_load_mergeable(&name, [&group, &neighbour]).await {
                // The merged range would soon split again. Retry after another calm period.
                rebalancer.progress.of(&group).idleness.reset();
                return;
            }
            tracing::info!(%range, "merging small range with its neighbour");
            let change = |base: &wire::Catalog| with_merge(base, keyspace, &at);
            if let Err(error) = rebalancer.updater.try_change(change).await {
                tracing::debug!(%range, %error, "failed to start merge of small ranges");
            }
        });
    }
}
