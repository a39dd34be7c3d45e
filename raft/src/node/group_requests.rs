//! Serves the requests that other replicas of a Raft group send to the local one.

use std::sync::Arc;

use openraft::raft::{TransferLeaderError, TransferLeaderRequest};
use quorate_cluster::transport::Class;
use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use quorate_types::{RangeId, Revision};
use tokio::time::Instant;

use crate::consensus::network::{
    append_from_wire, append_result_to_wire, vote_request_from_wire, vote_response_to_wire,
};
use crate::consensus::state_machine::AppliedState;
use crate::consensus::types::{log_id_from_wire, vote_from_wire};
use crate::group::read_index::Barrier;
use crate::group::{Group, ReadError};

/// An AppendEntries request queued for its group.
pub(super) struct QueuedAppend {
    group: Arc<Group>,
    id: u64,
    request: wire::AppendRequest,
    has_woken_group: bool,
}

impl QueuedAppend {
    /// Wakes the group if it is quiesced. Its election timeout has long passed, so that timer starts only once
    /// [`serve_append`] has renewed it.
    pub(super) fn new(group: Arc<Group>, id: u64, request: wire::AppendRequest) -> QueuedAppend {
        let has_woken_group = group.is_quiesced();
        if has_woken_group {
            group.start_heartbeat_timer();
        }
        QueuedAppend { group, id, request, has_woken_group }
    }
}

/// The response to a request that could not be served.
pub(super) fn failure(problem: &str) -> Body {
    Body::Failure(wire::Failure { problem: problem.to_string(), answer_bytes: 0 })
}

/// Returns the response's class, the range, the request's ID and the response.
pub(super) async fn serve_append(append: QueuedAppend) -> (Class, u64, u64, Body) {
    let class = if append.request.entries.is_empty() { Class::Control } else { Class::Consensus };
    let range = append.group.range.0;
    let committed = append.request.committed.map_or(0, |id| id.index);
    append.group.record_leader_commit(committed);
    let body = match append_from_wire(append.request) {
        Ok(request) => match append.group.raft.append_entries(request).await {
            Ok(response) => Body::AppendResponse(wire::AppendResponse {
                is_unread: range != RangeId::META.0 && !append.group.readers.are_expected(),
                is_followed: append.group.has_subscribers(),
                memory_percent: append.group.backlog.memory_percent(),
                unflushed_bytes: append.group.table().memory_bytes() as u64,
                flushing_bytes: append.group.table().file_flushing_bytes() as u64,
                unapplied_entries: committed.saturating_sub(append.group.applied().index),
                overlay_mark: append.group.overlay_mark(),
                ..append_result_to_wire(&response)
            }),
            Err(error) => failure(&error.to_string()),
        },
        Err(error) => failure(&error.to_string()),
    };
    if append.has_woken_group {
        append.group.update_election_timer();
    }
    (class, range, append.id, body)
}

/// Starts serving a request, and returns the response if it needs no waiting. Otherwise call [`serve`].
pub(super) fn try_serve(group: &Arc<Group>, body: &Body) -> Option<Body> {
    let Body::ReadIndex(request) = body else {
        return None;
    };
    group.wake();
    group.replication.commit_demand.raise();
    let barrier = group.read_rounds.try_read_index(request)?;
    Some(read_index_response(group, Ok(barrier)))
}

/// Serves any request other than AppendEntries, after [`try_serve`].
pub(super) async fn serve(group: &Arc<Group>, body: Body) -> Body {
    match body {
        Body::Vote(request) => serve_vote(group, &request).await,
        Body::TransferLeader(request) => serve_transfer(group, &request).await,
        Body::ReadIndex(request) => {
            read_index_response(group, group.read_rounds.join_as_leader(&request).await)
        }
        Body::CloseAt(request) => {
            group.replication.commit_demand.raise();
            let raised =
                group.raise_ceiling(Revision(request.revision), group.step_deadline()).await;
            let at = raised.map(|()| group.applied());
            let barrier = at.map(|AppliedState { term, index, .. }| Barrier::new(term, index));
            read_index_response(group, barrier)
        }
        Body::SendSnapshot(request) => Body::SnapshotResponse(group.handle_send_snapshot(request)),
        Body::ReplaceVoter(request) => {
            Body::ReplaceVoterResponse(group.serve_replace(&request).await)
        }
        _ => failure("unexpected request type for a Raft group"),
    }
}

async fn serve_vote(group: &Group, request: &wire::VoteRequest) -> Body {
    let vote = vote_request_from_wire(request, &group.stored_vote());
    let response = if request.pre_vote {
        let (rival, last) = (request.vote.unwrap_or_default(), vote.last_log_id);
        group.raft.pre_vote(vote).await.inspect(|own| {
            // The more up-to-date log has priority, then the lower member ID.
            if own.vote_granted && (last > own.last_log_id || rival.node < group.id) {
                let tiebreak = &group.replication.tiebreak;
                tiebreak.yield_to_rival(rival.term, group.pace.rpc_margin());
            }
        })
    } else {
        group.raft.vote(vote).await
    };
    match response {
        Ok(response) => Body::VoteResponse(vote_response_to_wire(&response)),
        Err(error) => failure(&error.to_string()),
    }
}

async fn serve_transfer(group: &Group, request: &wire::TransferLeader) -> Body {
    group.wake_by_leader();
    let from = vote_from_wire(&request.from.unwrap_or_default());
    let last = request.last.as_ref().map(log_id_from_wire);
    group.yield_to_transfer(request.from.unwrap_or_default().term, request.to);
    // openraft waits only one election timeout for the leader's last entry to be synced.
    let until = Instant::now() + group.network.sync_times.margin(group.node);
    let problem = loop {
        let transfer = TransferLeaderRequest::new(from, request.to, last);
        match group.raft.handle_transfer_leader(transfer).await {
            Ok(Ok(())) => break String::new(),
            Ok(Err(TransferLeaderError::LogNotFlushed { .. })) if Instant::now() < until => {}
            Ok(Err(error)) => break error.to_string(),
            Err(error) => break error.to_string(),
        }
    };
    let accepted = problem.is_empty();
    Body::TransferLeaderResponse(wire::TransferLeaderResponse { accepted, problem })
}

fn read_index_response(group: &Group, result: Result<Barrier, ReadError>) -> Body {
    let hint = || group.leader().map_or(0, |l| l.0);
    let response = match result {
        Ok(Barrier { term, read_index: index, mut witnesses }) => {
            witnesses.add(group.node, group.overlay_mark());
            wire::ReadIndexResponse {
                ok: true,
                log_id: Some(wire::LogId { term, index }),
                revision: group.applied_revision().0,
                leader_hint: 0,
                witnesses: witnesses.nodes().map(|node| node.0).collect(),
                overlay_mark: witnesses.mark,
            }
        }
        Err(_) => wire::ReadIndexResponse { leader_hint: hint(), ..Default::default() },
    };
    Body::ReadIndexResponse(response)
}
