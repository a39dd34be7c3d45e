//! The backup and restore steps that a replica performs, and their routing to a replica. Each step is safe to
//! repeat.

use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_eventual::VisiblePosition;
use quorate_gateway::Gateway;
use quorate_gateway::request::errors::GatewayError;
use quorate_gateway::request::errors::range::from_engine_error;
use quorate_gateway::request::request_ids::command_without_id;
use quorate_gateway::routing::attempt::{Policy, Prefer};
use quorate_gateway::routing::leader::AttemptError;
use quorate_proto::internal::{
    BackupAnswer, BackupCall, VersionLeases, backup_answer::Answer, backup_call::Call,
    command::Operation,
};
use quorate_proto::saved::saved_values;
use quorate_proto::v1;
use quorate_raft::{Group, PageQuery};
use quorate_storage::engine::EngineError;
use quorate_types::causal::{Dots, KeyState};
use quorate_types::{
    Actor, Mode, NodeId, RangeId, Revision, boxed_future, position_of, user_interval,
};
use tokio::time::Instant;

/// Maximum time for a replica to catch up before another one is tried.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between checks of whether the log has absorbed the eventual writes.
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Converts a key of an `eventual` keyspace to a backup row.
pub(super) fn to_saved_row(keyspace: &KeyspaceView, key: &Bytes, state: &KeyState) -> v1::SavedRow {
    v1::SavedRow {
        key: key.slice(keyspace.options.partitioning.prefix_bytes()..),
        values: saved_values(state.live()),
        ..v1::SavedRow::default()
    }
}

/// Runs a step on one node. Returns `None` if the node did not perform it, or did not respond.
#[boxed_future]
pub(super) async fn backup_on_node(
    gateway: &Gateway,
    node: NodeId,
    range: RangeId,
    call: &Call,
    skip_leader: bool,
    deadline: Instant,
) -> Result<Option<Answer>, GatewayError> {
    let remaining = deadline.saturating_duration_since(Instant::now());
    let call = BackupCall {
        timeout_ms: u32::try_from(remaining.as_millis()).unwrap_or(u32::MAX),
        spares_leader: skip_leader,
        call: Some(call.clone()),
    };
    let response = if node == gateway.node_id() {
        backup_locally(gateway, range, call).await
    } else {
        gateway.node().call_peer(node, range, call, remaining).await.unwrap_or_default()
    };
    match response.answer {
        Some(Answer::Error(error)) => Err(GatewayError::Remote(Box::new(error))),
        response => Ok(response),
    }
}

/// Runs a step on any replica that can perform it, trying the leader first.
pub(crate) async fn backup_on_any_replica(
    gateway: &Gateway,
    range: &RangeView,
    call: &Call,
    deadline: Instant,
) -> Result<Answer, GatewayError> {
    let mut search = gateway.router().search(range, Policy::until(Prefer::Leader, deadline));
    while let Some(node) = search.next().await {
        if let Some(response) =
            backup_on_node(gateway, node, range.id, call, false, deadline).await?
        {
            return Ok(response);
        }
        if !gateway.node().catalog().serves(range.id) {
            return Err(GatewayError::RangeMoved { range: range.id });
        }
    }
    Err(GatewayError::NoLeader {
        range: range.id,
        missing: gateway.router().unreachable_replicas(range),
        hint: None,
    })
}

/// Runs a step on this node's replica.
pub(crate) async fn backup_locally(
    gateway: &Gateway,
    range: RangeId,
    call: BackupCall,
) -> BackupAnswer {
    let response = match backup_step(gateway, range, call).await {
        Ok(response) => Some(response),
        Err(AttemptError::Rejected(error)) => Some(Answer::Error(error.into())),
        Err(AttemptError::Redirect { .. } | AttemptError::Retryable(_) | AttemptError::Unknown) => {
            None
        }
    };
    BackupAnswer { answer: response }
}

/// Looks up the leases of versions, by encoded key, on a replica of their range.
async fn leases_on_replica(
    group: &Group,
    versions: &[v1::LinkVersion],
    deadline: Instant,
) -> Result<VersionLeases, AttemptError> {
    group.read_barrier(deadline).await?;
    let lease =
        |it: &v1::LinkVersion| group.lease_at(&it.key, Revision(it.revision)).map_or(0, |id| id.0);
    let ids = versions.iter().map(lease).collect();
    if group.has_ended() {
        return Err(AttemptError::Redirect { hint: None });
    }
    Ok(VersionLeases { ids })
}

async fn backup_step(
    gateway: &Gateway,
    range: RangeId,
    call: BackupCall,
) -> Result<Answer, AttemptError> {
    let elsewhere = || AttemptError::Redirect { hint: None };
    let deadline = Instant::now() + Duration::from_millis(call.timeout_ms.into());
    let catalog = gateway.node().catalog();
    let (keyspace, range) = catalog.range(range).ok_or_else(elsewhere)?;
    let group =
        gateway.node().group(range.id).filter(|group| !(call.spares_leader && group.is_leader()));
    match (call.call, group) {
        (Some(Call::Read(read)), _) if keyspace.options.mode == Mode::Eventual => {
            visible_rows(gateway, keyspace, range, &read).map(Answer::Page).ok_or_else(elsewhere)
        }
        (Some(Call::Read(read)), Some(group)) => {
            let catch_up_deadline = Instant::now() + group.scaled_timeout(CATCH_UP_TIMEOUT);
            group.close_at(Revision(read.through), deadline.min(catch_up_deadline)).await?;
            page(&group, keyspace, range, &read).await.map(Answer::Page)
        }
        (Some(Call::Load(load)), Some(group)) if group.is_leader() => {
            group.propose(command_without_id(Operation::Load(Box::new(load))), deadline).await?;
            Ok(Answer::Loaded(true))
        }
        (Some(Call::Settle(_)), Some(group)) => {
            let received = match keyspace.options.mode {
                Mode::Mixed => {
                    gateway.eventual().received_dots(range.id).map_err(|_| elsewhere())?
                }
                Mode::Strong | Mode::Eventual => Dots::new(),
            };
            settle(&group, &received, deadline).await.map(Answer::Settled)
        }
        (Some(Call::Leases(asked)), Some(group)) => {
            let until = deadline.min(Instant::now() + group.scaled_timeout(CATCH_UP_TIMEOUT));
            let leases = leases_on_replica(&group, &asked.versions, until);
            leases.await.map(Answer::Leases)
        }
        (Some(Call::Read(_) | Call::Load(_) | Call::Settle(_) | Call::Leases(_)) | None, _) => {
            Err(elsewhere())
        }
    }
}

/// Returns the writes that a range of an `eventual` keyspace received after the request's cursor. If those
/// are not available, returns the current cursor with `begins_copy` set, to start a full copy.
fn visible_rows(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    range: &RangeView,
    request: &v1::ReadRowsRequest,
) -> Option<v1::SavedPage> {
    // A range that has split receives no more writes.
    if !gateway.node().catalog().serves(range.id) {
        return None;
    }
    let start = request.from.clone().unwrap_or_default().position;
    let requested = user_interval(keyspace.id, None, &start, &request.end);
    let keys = requested.intersect(&range.interval);
    let mut subscriber = gateway.eventual().subscribe(range.id).ok()?;
    let now = subscriber.current_position();
    let page = |position: VisiblePosition, rows: Option<Vec<v1::SavedRow>>| v1::SavedPage {
        seen: Some(v1::ReplicaCursor {
            node: position.actor.disk,
            start: position.actor.start,
            number: position.number,
        }),
        begins_copy: rows.is_none(),
        rows: rows.unwrap_or_default(),
        ..v1::SavedPage::default()
    };
    let v1::ReplicaCursor { node: disk, start, number } = request.seen.unwrap_or_default();
    let mut position = VisiblePosition { actor: Actor { disk, start }, number };
    let has_split = keys.end != requested.end;
    if has_split || position.actor != now.actor || position.number > now.number {
        return Some(page(now, None));
    }
    let mut rows = Vec::new();
    while position.number < now.number {
        let found = subscriber.read(position, &keys, (usize::MAX, usize::MAX));
        if found.missed > 0 {
            return Some(page(now, None));
        }
        rows.extend(
            found.writes.iter().map(|write| to_saved_row(keyspace, &write.key, &write.state)),
        );
        position = found.position;
    }
    Some(page(position, Some(rows)))
}

async fn page(
    group: &Group,
    keyspace: &KeyspaceView,
    range: &RangeView,
    request: &v1::ReadRowsRequest,
) -> Result<v1::SavedPage, AttemptError> {
    let from = request.from.clone().unwrap_or_default();
    let requested = user_interval(keyspace.id, None, &from.position, &request.end);
    let keys = &requested.intersect(&range.interval);
    let wanted = PageQuery { request, keys, partitioning: keyspace.options.partitioning };
    let mut page = match group.read_backup_page(wanted).await {
        Ok(page) if !group.has_ended() => page,
        Ok(_)
        | Err(EngineError::Ended { .. } | EngineError::Dropped { .. } | EngineError::Closed) => {
            return Err(AttemptError::Redirect { hint: None });
        }
        Err(error) => return Err(AttemptError::Rejected(from_engine_error(error))),
    };
    if page.next.is_none() && keys.end != requested.end {
        page.next = Some(v1::RowCursor {
            position: position_of(&keys.end),
            revision: 0,
            range: range.id.0,
        });
    }
    Ok(page)
}

async fn settle(
    group: &Group,
    received: &Dots,
    deadline: Instant,
) -> Result<v1::SettleResponse, AttemptError> {
    let until = deadline.min(Instant::now() + group.scaled_timeout(CATCH_UP_TIMEOUT));
    group.read_barrier(until).await?;
    loop {
        let is_unsure = !group.uncommitted(None, received).is_empty();
        if !is_unsure || Instant::now() >= until {
            return Ok(v1::SettleResponse { revision: group.last_committed().0, is_unsure });
        }
        tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
    }
}
