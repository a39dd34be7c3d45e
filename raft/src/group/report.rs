//! A replica's part of a status report.

use std::sync::Arc;

use openraft::ServerState;
use quorate_cluster::replica_ids::node_of;
use quorate_proto::internal as wire;
use quorate_proto::v1::ReplicaStatus;

use crate::consensus::types::{log_id_term, membership_to_wire};
use crate::group::Group;

/// `flushed_bytes` is an upper bound on the growth of the range since it was opened.
pub(crate) fn replica_report(group: &Arc<Group>, flushed_bytes: u64) -> wire::ReplicaReport {
    let metrics = group.metrics();
    // During a membership change, a new member counts as a learner: until the final configuration is
    // committed, the range still needs the outgoing voters.
    let configs = metrics.committed_membership_config.get_joint_config();
    let is_voter = configs.iter().all(|voters| voters.contains(&group.id));
    let role = match metrics.state {
        ServerState::Leader => "leader",
        ServerState::Follower if !is_voter => "learner",
        ServerState::Follower => "follower",
        ServerState::Learner => "learner",
        ServerState::Candidate => "candidate",
        ServerState::Shutdown => "stopped",
    };
    let at = group.applied();
    let replica = ReplicaStatus {
        node: group.node.0,
        role: role.to_string(),
        term: metrics.current_term,
        applied: at.index,
        committed: metrics.local_committed.as_ref().map_or(0, |id| id.index),
        hash: String::new(),
        hash_applied: 0,
        durable: group.shared.table.durable().map_or(0, |p| p.index),
        quiet: group.is_quiesced(),
        eventual: None,
        size_bytes: group.size_estimate.bytes(flushed_bytes),
        requests_per_second: group.load.rate().round() as u64,
    };
    wire::ReplicaReport {
        range: group.range.0,
        leader: metrics.current_leader.map_or(0, |id| node_of(id).0),
        replica: Some(replica),
        revision: at.revision.0,
        closed: at.closed.0,
        measured_bytes: group.size_estimate.last_bytes(),
        last: None,
        membership: Some(membership_to_wire(&metrics.membership_config)),
        quotas: group.shared.machine.lock().prefix_usage(),
        is_filled: false,
        purged: metrics.purged.as_ref().map_or(0, |id| id.index),
        purged_term: metrics.purged.as_ref().map_or(0, log_id_term),
        transactions: Vec::new(),
        transactions_known_after: None,
    }
}
