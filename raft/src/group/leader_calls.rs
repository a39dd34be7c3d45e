//! RPCs from a follower to its leader. The follower stops waiting when the leader changes: a partitioned
//! leader never responds, but its successor can.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use quorate_cluster::replica_ids::node_of;
use quorate_cluster::transport::{Calls, Class};
use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use quorate_types::{NodeId, RangeId};

use crate::group::{RangeRaft, ReadError};

/// Sends a request to the leader and waits up to `timeout` for a successful response.
///
/// # Errors
///
/// [`ReadError::NotLeader`], with a hint for the retry, if the leader rejected the request, did not respond,
/// or was replaced.
pub(super) async fn call_leader(
    (raft, calls, range): (&RangeRaft, &Calls, RangeId),
    leader: NodeId,
    request: Body,
    timeout: Duration,
) -> Result<wire::ReadIndexResponse, ReadError> {
    let hint = tokio::select! {
        biased;
        response = calls.call(leader, Class::Consensus, range.0, request, timeout) => match response {
            Ok(Body::ReadIndexResponse(response)) if response.ok => return Ok(response),
            Ok(Body::ReadIndexResponse(response)) => {
                (response.leader_hint != 0).then_some(NodeId(response.leader_hint))
            }
            Ok(_) | Err(_) => Some(leader),
        },
        next = next_leader(raft, leader) => next,
    };
    Err(ReadError::NotLeader { hint })
}

/// Waits until this replica no longer follows `leader`, and returns the new leader, if known.
pub(super) async fn next_leader(raft: &RangeRaft, leader: NodeId) -> Option<NodeId> {
    let mut metrics = raft.server_metrics();
    loop {
        let current = metrics.borrow_watched().current_leader.map(node_of);
        if current != Some(leader) {
            return current;
        }
        metrics.changed().await.ok()?;
    }
}
