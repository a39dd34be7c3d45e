//! Starts the membership changes that the catalog requires in the ranges that this node leads.
//! `group::membership` carries them out.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_cluster::catalog::CatalogView;
use quorate_cluster::replica_ids::{node_of, with_disk_count};

use crate::group::Group;
use crate::node::rebalance::Rebalancer;

impl Rebalancer {
    /// Starts the membership changes needed in ranges that this node leads. Moving ranges are checked on
    /// every call, the others if `is_scan`.
    pub(super) fn reconcile_voters(self: &Arc<Self>, view: &CatalogView, is_scan: bool) {
        let moving = view.moving().iter().filter_map(|range| self.groups.get(*range));
        let mut groups: Vec<Arc<Group>> = moving.collect();
        groups.iter().for_each(|group| group.wake_for_change());
        if is_scan {
            groups = self.groups.all();
        }
        for group in groups.iter().filter(|g| g.is_leader()) {
            let (voters, is_halfway) = group.next_voters();
            // The catalog copy may be older than the log, so disk numbers are only ever raised.
            let newest = |id: &u64| {
                let disk = view.disk_of(node_of(*id));
                with_disk_count(*id, disk.map_or(0, |disk| disk.added))
            };
            let wanted: BTreeSet<u64> = voters.iter().map(newest).collect();
            group.keep_learners(|id| {
                let (range, node) = (group.range, node_of(id));
                view.replica_role(range, node).is_some() && view.replica_id(range, node) == id
            });
            group.replication.retain_reports(|node| view.replica_role(group.range, node).is_some());
            if let Some(current) = view.moves(group.range).current {
                self.advance_move(group, view, current, &wanted);
                continue;
            }
            let mut new = wanted.difference(&voters).map(|id| node_of(*id));
            let is_due = is_halfway || wanted != voters || group.has_unneeded_learners();
            if is_due && new.all(|node| self.peers.is_alive(node)) {
                group.start_membership_change(wanted);
            }
        }
    }
}
