//! Merges the ranges of a keyspace that got a quota after it had split. The leader of each pair's left range
//! starts the merge. [`quorate_cluster::split_policy`] says which keyspaces this applies to.
//! It is needed only in cluster version 9.

use std::sync::Arc;

use quorate_cluster::catalog::{CatalogView, KeyspaceView, RangeView};
use quorate_cluster::merges::with_merge;
use quorate_proto::internal as wire;
use quorate_types::Mode;

use crate::node::rebalance::Rebalancer;

impl Rebalancer {
    /// Starts the merges that quotas are waiting for and whose left range this node leads.
    pub(super) fn merge_for_quotas(self: &Arc<Self>, view: &CatalogView) {
        let keyspaces = view.keyspaces().iter();
        for keyspace in keyspaces.filter(|keyspace| view.is_merging_for_quota(keyspace)) {
            for [left, right] in keyspace.ranges.as_chunks().0 {
                let is_ready = |range| self.can_merge_now(view, keyspace, range);
                let Some(group) = self.groups.get(left.id).filter(|group| group.is_leader()) else {
                    continue;
                };
                let is_busy = self.is_busy(&group);
                if !is_busy && is_ready(left) && is_ready(right) {
                    let (id, at) = (keyspace.id.0, right.interval.start.clone());
                    let merge = move |base: &wire::Catalog| with_merge(base, id, &at);
                    self.update_catalog_in_background(&group, Box::new(merge));
                }
            }
        }
    }

    /// Whether a range takes part in no other change, and all nodes that its merge needs are reachable.
    fn can_merge_now(
        &self,
        view: &CatalogView,
        keyspace: &KeyspaceView,
        range: &RangeView,
    ) -> bool {
        // Any node may hold eventual writes of a `mixed` range.
        let is_mixed = keyspace.options.mode == Mode::Mixed;
        let nodes = view.nodes().iter().filter(|node| !node.removed);
        let mut needed = nodes.filter(|node| is_mixed || range.replicas.contains(&node.id));
        !range.lineage.is_changing()
            && range.has_no_pending_move()
            && needed.all(|node| self.peers.is_connected_to(node.id))
    }
}
