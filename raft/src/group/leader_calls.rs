//! What a follower asks of its leader. It waits only for as long as that one leads: a leader that is cut off
//! says nothing, and the next one could answer.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use quorate_cluster::replica_ids::node_of;
use quorate_cluster::transport::{Calls, Class};
use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use quorate_types::{NodeId, RangeId};

use crate::group::{RangeRaft, ReadError};

/// The leader's consent to a question, within `patience`.
///
/// # Errors
///
/// [`ReadError::NotLeader`], with whom to ask next: it has refused, has not answered, or has been replaced.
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

/// Waits until this replica follows `leader` no more. Whom it follows then, if anybody.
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
