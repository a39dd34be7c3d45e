//! Gives up the leadership of a range: before a shutdown or a move, or because of a slow disk.

use std::sync::Arc;

use quorate_cluster::replica_ids::node_of;
use tokio::time::Instant;

use crate::group::membership::CAUGHT_UP_LAG_ENTRIES_MAX;
use crate::group::{Group, ProposeError};
use crate::node::rebalance::Rebalancer;

impl Rebalancer {
    pub(crate) async fn transfer_group_leadership(&self, group: &Arc<Group>, deadline: Instant) {
        if group.raft.voter_ids().all(|id| id == group.id) {
            return;
        }
        group.wake();
        while group.is_leader() && Instant::now() < deadline {
            let Some(target) = self.pick_transfer_target(group) else {
                let may_proceed =
                    || !group.is_leader() || self.pick_transfer_target(group).is_some();
                match tokio::time::timeout_at(deadline, group.until(may_proceed)).await {
                    Ok(true) => continue,
                    Ok(false) | Err(_) => return,
                }
            };
            let attempt_deadline = Instant::now() + group.election_timeout();
            let result = group.transfer_to_member(target, attempt_deadline.min(deadline)).await;
            if result == Err(ProposeError::Stopped) {
                return;
            }
        }
    }

    /// Picks the reachable voter with the highest match index. Voters that reach a quorum are preferred, then
    /// those with a healthy disk, then those that keep up in apply, then those in this region that are nearly
    /// caught up.
    fn pick_transfer_target(&self, group: &Arc<Group>) -> Option<u64> {
        let metrics = group.metrics();
        let replication = metrics.replication.as_ref()?;
        let last = metrics.last_log_index.unwrap_or(0);
        let voters: Vec<u64> = group.raft.voter_ids().collect();
        replication
            .iter()
            .filter(|(id, _)| **id != group.id && voters.contains(id))
            .filter(|(id, _)| self.peers.is_connected_to(node_of(**id)))
            .filter_map(|(id, matched)| matched.as_ref().map(|m| (m.index, *id)))
            .max_by_key(|(index, id)| {
                let is_near = self.peers.distances().round_trip_to(node_of(*id)).is_zero();
                let has_fast_disk = !self.peers.is_disk_slow(node_of(*id))
                    && !self.throttle.space.is_disk_full(node_of(*id));
                (
                    self.peers.can_lead(group, node_of(*id)),
                    has_fast_disk,
                    !group.may_lag_in_apply(node_of(*id)),
                    is_near && index + CAUGHT_UP_LAG_ENTRIES_MAX >= last,
                    *index,
                    *id,
                )
            })
            .map(|(_, id)| id)
    }
}
