//! The reads of a backup: the catalog, and pages of ranges.

use futures::future::join_all;
use quorate_cluster::access::Permission;
use quorate_cluster::access::view::Requirement;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_eventual::{ScanRequest, SessionRequirement};
use quorate_gateway::Gateway;
use quorate_gateway::access::Principal;
use quorate_gateway::request::errors::GatewayError;
use quorate_proto::internal::{backup_answer::Answer, backup_call::Call};
use quorate_proto::saved::content_hash;
use quorate_proto::v1;
use quorate_types::config_keys::is_instance_key;
use quorate_types::limits::SCAN_ROWS_MAX;
use quorate_types::{Copies, KeyInterval, Mode, Revision, key_at, position_of, user_interval};
use tokio::time::Instant;

use super::find_keyspace;
use super::replica::to_saved_row;
use crate::backup::replica::{backup_on_any_replica, backup_on_node};

/// The page size limit for `eventual` keyspaces. The row that exceeds it is the last of its page.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// Returns the catalog. Users are included only if the caller has admin permission on everything.
pub(super) async fn survey(
    gateway: &Gateway,
    principal: &Principal,
    deadline: Instant,
) -> Result<v1::SurveyResponse, GatewayError> {
    gateway.check_clock()?;
    // Read the time first, so that the catalog includes every keyspace that has a key at that time.
    let clock = gateway.node().expiry_clock();
    let catalog =
        gateway.node().confirmed_catalog(deadline).await.ok_or(GatewayError::CatalogUnknown)?;
    let mut saved = catalog.saved();
    if gateway
        .authorizer()
        .authorize_one(principal, &Requirement::Everything(Permission::Admin))
        .is_err()
    {
        saved.users = None;
    }
    let nodes = catalog.nodes().iter().filter(|node| !node.removed && !node.draining);
    Ok(v1::SurveyResponse {
        now: clock.now.0,
        lead: clock.lead.as_micros() as u64,
        catalog: Some(saved),
        nodes: u32::try_from(nodes.count()).unwrap_or(u32::MAX),
        computes_digests: true,
    })
}

/// Waits for a range's writes to be committed. In a `mixed` range it asks all replicas, because any one
/// of them may be the only one that has acknowledged an eventual write. So may any unreachable node, as a
/// primary or a stand-in.
pub(super) async fn settle_range(
    gateway: &Gateway,
    request: v1::SettleRequest,
    deadline: Instant,
) -> Result<v1::SettleResponse, GatewayError> {
    let catalog = gateway.node().catalog();
    let keyspace = find_keyspace(&catalog, request.keyspace.as_ref())?;
    let range = keyspace.route_encoded(&key_at(keyspace.id, &request.position));
    let mut settled = settle_replicas(gateway, keyspace, range, deadline).await?;
    let mut others =
        catalog.nodes().iter().filter(|node| !node.removed && node.id != gateway.node_id());
    settled.is_unsure |= keyspace.options.mode != Mode::Strong
        && others.any(|node| !gateway.node().peer_reachable(node.id));
    Ok(settled)
}

/// Waits for the writes that a range's replicas have received to be committed.
pub(crate) async fn settle_replicas(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    range: &RangeView,
    deadline: Instant,
) -> Result<v1::SettleResponse, GatewayError> {
    let call = &Call::Settle(true);
    let mut responses = match keyspace.options.mode {
        Mode::Eventual => Vec::new(),
        Mode::Strong | Mode::Mixed => {
            vec![backup_on_any_replica(gateway, range, call, deadline).await.map(Some)]
        }
    };
    if keyspace.options.mode == Mode::Mixed {
        let aggregate = range
            .replicas
            .iter()
            .map(|node| backup_on_node(gateway, *node, range.id, call, false, deadline));
        responses.extend(join_all(aggregate).await);
    }
    let mut combined = v1::SettleResponse::default();
    for response in responses {
        if let Some(Answer::Settled(one)) = response? {
            combined.revision = combined.revision.max(one.revision);
            combined.is_unsure |= one.is_unsure;
        } else {
            combined.is_unsure = true;
        }
    }
    Ok(combined)
}

/// Reads the next page from the range that contains the request's start position.
pub(crate) async fn read_rows(
    gateway: &Gateway,
    request: v1::ReadRowsRequest,
    deadline: Instant,
) -> Result<v1::SavedPage, GatewayError> {
    let catalog = gateway.node().catalog();
    let keyspace = find_keyspace(&catalog, request.keyspace.as_ref())?;
    gateway.read_points().check_not_in_future(Revision(request.through))?;
    let from = request.from.clone().unwrap_or_default();
    let range = keyspace.route_encoded(&key_at(keyspace.id, &from.position));
    if keyspace.options.mode == Mode::Eventual && from.range != 0 {
        let keys = user_interval(keyspace.id, None, &from.position, &request.end);
        return merged_rows(gateway, keyspace, range, keys, deadline).await;
    }
    let Answer::Page(mut page) = read_at_follower(gateway, range, request, deadline).await? else {
        return Err(GatewayError::internal("unexpected response type"));
    };
    if page.begins_copy {
        page.next = Some(v1::RowCursor { range: range.id.0, ..from });
    }
    Ok(page)
}

/// Reads a page, from a follower if possible. All gateways try replicas in the same order, because the
/// replica that served the previous read has the recent changes in memory.
async fn read_at_follower(
    gateway: &Gateway,
    range: &RangeView,
    request: v1::ReadRowsRequest,
    deadline: Instant,
) -> Result<Answer, GatewayError> {
    let mut nodes = range.replicas.clone();
    nodes.sort_by_key(|node| request.seen.is_some_and(|seen| seen.node == node.0));
    let call = &Call::Read(request);
    for node in nodes.into_iter().rev() {
        if let Some(response) =
            backup_on_node(gateway, node, range.id, call, true, deadline).await?
        {
            return Ok(response);
        }
    }
    backup_on_any_replica(gateway, range, call, deadline).await
}

/// Reads a page of an `eventual` range, merged from all replicas, or from a quorum if some are
/// unreachable. After a split, `requested` may continue in the next range.
async fn merged_rows(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    range: &RangeView,
    requested: KeyInterval,
    deadline: Instant,
) -> Result<v1::SavedPage, GatewayError> {
    let keys = requested.intersect(&range.interval);
    let next_range = (keys.end != requested.end).then(|| keys.end.clone());
    let is_partial = !gateway.router().unreachable_replicas(range).is_empty();
    let request = ScanRequest {
        range: range.id,
        start: keys.start,
        end: keys.end,
        reverse: false,
        rows_max: SCAN_ROWS_MAX,
        bytes_max: PAGE_BYTES_MAX,
        copies: if is_partial { Copies::Quorum } else { Copies::All },
        wanted: SessionRequirement::default(),
        deadline,
    };
    let found = gateway.eventual().scan(request).await.map_err(|error| {
        if gateway.node().catalog().serves(range.id) {
            error.into()
        } else {
            GatewayError::RangeMoved { range: range.id }
        }
    })?;
    let rows = found.rows.iter().map(|(key, state)| to_saved_row(keyspace, key, state));
    let rows: Vec<v1::SavedRow> = rows.filter(|row| !row.values.is_empty()).collect();
    let mut digest = v1::ContentDigest::default();
    for row in &rows {
        digest.add_key(content_hash(&row.key, &row.values));
    }
    Ok(v1::SavedPage {
        rows,
        digest: Some(digest),
        is_partial,
        next: found.resume.or(next_range).map(|key| v1::RowCursor {
            position: position_of(&key),
            revision: 0,
            range: range.id.0,
        }),
        ..v1::SavedPage::default()
    })
}

/// Whether a keyspace currently has any key, other than the reports of configuration instances.
pub(super) async fn has_keys(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    deadline: Instant,
) -> Result<bool, GatewayError> {
    let converge =
        Some(v1::KeyspaceRef { name: keyspace.name.clone(), incarnation: keyspace.incarnation });
    for range in &keyspace.ranges {
        let position = position_of(&range.interval.start);
        let settle = v1::SettleRequest { keyspace: converge.clone(), position: position.clone() };
        let mut read = v1::ReadRowsRequest {
            keyspace: converge.clone(),
            from: Some(v1::RowCursor { position, ..v1::RowCursor::default() }),
            end: position_of(&range.interval.end),
            through: settle_range(gateway, settle, deadline).await?.revision,
            ..v1::ReadRowsRequest::default()
        };
        while read.from.is_some() {
            let page = read_rows(gateway, read.clone(), deadline).await?;
            let mut keys = page.rows.chunk_by(|one, other| one.key == other.key);
            if page.next.as_ref().is_some_and(|next| next.revision > 0) {
                // The last key's newest version is on the next page.
                keys.next_back();
            }
            if keys
                .filter_map(<[_]>::last)
                .any(|newest| !newest.values.is_empty() && !is_instance_key(&newest.key))
            {
                return Ok(true);
            }
            read.from = page.next;
        }
    }
    Ok(false)
}
