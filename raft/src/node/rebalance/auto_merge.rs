//! Automatically merges adjacent ranges that are small and nearly idle, in keyspaces that enable it. The
//! first reachable node with replicas of both ranges does the check. Ranges with no node in common are not
//! merged.
//!
//! Measuring a range requires a full scan, so it is done only after the range has been calm for long enough.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_cluster::catalog::{CatalogView, KeyspaceView, RangeView};
use quorate_cluster::merges::{MERGES_VERSION, MIXED_MERGES_VERSION, with_merge};
use quorate_proto::internal as wire;
use quorate_types::{Mode, Splitting};
use tokio::time::Instant;

use crate::group::Group;
use crate::group::rebalance_state::Found;
use crate::node::Inner;
use crate::node::reconcile::UPDATE_ATTEMPT_TIMEOUT;

const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// Two ranges merge if their total size is at most the split threshold divided by this. Otherwise they would
/// soon split again.
const SMALL_SHARE: u64 = 4;

impl Inner {
    /// Looks for adjacent local ranges that can be merged, and starts merging the first pair.
    pub(crate) fn merge_small_ranges(self: &Arc<Self>, view: &CatalogView, looked: &mut Instant) {
        if looked.elapsed() < LOOK_INTERVAL || view.cluster_version() < MERGES_VERSION {
            return;
        }
        *looked = Instant::now();
        if !view.splitting().is_empty() {
            return;
        }
        let after = self.options.merge_after;
        let small = self.options.range_max_bytes / SMALL_SHARE;
        let keyspaces = view.keyspaces().iter();
        // Any node may have assigned dots to eventual writes, so every node must be reachable.
        let mut nodes = view.nodes().iter().filter(|node| !node.removed);
        let joins_mixed = view.cluster_version() >= MIXED_MERGES_VERSION
            && nodes.all(|node| self.reaches(node.id));
        let joins = |keyspace: &&KeyspaceView| {
            let mode = keyspace.options.mode;
            let can = mode == Mode::Strong || mode == Mode::Mixed && joins_mixed;
            can && keyspace.splitting == Splitting::Auto
        };
        for keyspace in keyspaces.filter(joins) {
            for pair in keyspace.ranges.windows(2) {
                let [left, right] = pair else { continue };
                let Some(groups) = self.neighbours(left, right) else {
                    continue;
                };
                // Always check both, so that neither appears to have been calm for longer than it has.
                let found = groups
                    .each_ref()
                    .map(|group| group.calm.look(group.applied().index, after));
                match found {
                    [Found::Takes(one), Found::Takes(other)] if one + other <= small => {
                        return self.merge_small(groups, keyspace, right);
                    }
                    [Found::Unmeasured, Found::Unmeasured | Found::Takes(_)] => {
                        return self.measure_calm(&groups[0]);
                    }
                    [Found::Takes(one), Found::Unmeasured] if one <= small => {
                        return self.measure_calm(&groups[1]);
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
        let mut both = both.filter(|node| right.replicas.contains(node) && self.reaches(*node));
        if both.next() != Some(self.node) {
            return None;
        }
        let groups = [self.group(left.id)?, self.group(right.id)?];
        let is_free = |group: &Arc<Group>| !group.moving.is_busy.load(Ordering::Relaxed);
        groups.iter().all(is_free).then_some(groups)
    }

    fn measure_calm(self: &Arc<Self>, group: &Arc<Group>) {
        self.step(group, |_, group| async move {
            match group.table().halves().await {
                Ok(halves) => group.calm.measured(halves.bytes),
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
        let (at, name, keyspace) = (
            right.interval.start.clone(),
            keyspace.name.clone(),
            keyspace.id.0,
        );
        self.step(&left, move |inner, group| async move {
            let range = group.range;
            if !inner.may_be_one(&name, [&group, &neighbour]).await {
                // The merged range would soon split again. Retry after another calm period.
                group.calm.begin_anew();
                return;
            }
            tracing::info!(%range, "merging small range with its neighbour");
            let change = |base: &wire::Catalog| with_merge(base, keyspace, &at);
            let deadline = Instant::now() + inner.time_for(UPDATE_ATTEMPT_TIMEOUT);
            if let Err(error) = inner.update_catalog(deadline, change).await {
                tracing::debug!(%range, %error, "failed to start merge of small ranges");
            }
        });
    }
}
