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

/// Sends a request to the leader and waits up to `patience` for a successful response.
///
/// # Errors
///
/// [`ReadError::NotLeader`], with a hint for the retry, if the leader rejected the request, did not respond,
/// or was replaced.
pub(super) async fn ask(
    (raft, calls, range): (&RangeRaft, &Calls, RangeId),
    leader: NodeId,
    question: Body,
    patience: Duration,
) -> Result<wire::ReadIndexResponse, ReadError> {
    let hint = tokio::select! {
        biased;
        answer = calls.call(leader, Class::Consensus, range.0, question, patience) => match answer {
            Ok(Body::ReadIndexResponse(answer)) if answer.ok => return Ok(answer),
            Ok(Body::ReadIndexResponse(answer)) => {
                (answer.leader_hint != 0).then_some(NodeId(answer.leader_hint))
            }
            Ok(_) | Err(_) => Some(leader),
        },
        next = successor(raft, leader) => next,
    };
    Err(ReadError::NotLeader { hint })
}

/// Waits until this replica no longer follows `leader`, and returns the new leader, if known.
async fn successor(raft: &RangeRaft, leader: NodeId) -> Option<NodeId> {
    let mut metrics = raft.server_metrics();
    loop {
        let now = metrics.borrow_watched().current_leader.map(node_of);
        if now != Some(leader) {
            return now;
        }
        metrics.changed().await.ok()?;
    }
}
