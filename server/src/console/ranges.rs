//! The console's range endpoint: each range's replicas, size, availability and pending change. There may be
//! thousands of ranges, so the JSON uses short names and has only the fields that the page shows.

use std::collections::HashMap;

use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use quorate_cluster::access::Permission;
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::Requirement;
use quorate_cluster::catalog::{CatalogView, RangeView};
use quorate_gateway::Gateway;
use quorate_gateway::access::Principal;
use quorate_proto::v1;
use quorate_types::RangeId;
use serde_json::{Value, json};

use super::json::key_to_json;
use super::request::error_response;
use crate::admin::Administer;

/// Lists the ranges in key order. It omits the keyspaces that the caller may not read in full, since range
/// boundaries reveal keys.
pub(super) async fn ranges(State(gateway): State<Gateway>, request: Request) -> Response {
    let principal = Principal::from_extensions(request.extensions());
    let ranges_request = v1::RangesRequest { sizes: true, ..v1::RangesRequest::default() };
    let response = match gateway.admin().ranges(&ranges_request).await {
        Ok(response) => response,
        Err(refused) => return error_response(&refused.into()),
    };
    let catalog = gateway.node().catalog();
    let mut access_cache: HashMap<String, bool> = HashMap::new();
    let mut is_visible = |keyspace: &str| {
        if let Some(is_allowed) = access_cache.get(keyspace) {
            return *is_allowed;
        }
        let need = Requirement::Keys(keyspace.into(), Keys::ALL, Permission::Read);
        let is_allowed = gateway.authorizer().authorize_one(&principal, &need).is_ok();
        access_cache.insert(keyspace.to_owned(), is_allowed);
        is_allowed
    };
    let visible = response.ranges.iter().filter(|range| is_visible(&range.keyspace));
    let entries: Vec<Value> =
        visible.map(|range| range_to_json(&gateway, &catalog, range)).collect();
    Json(json!({"answered_by": gateway.node_id().0, "ranges": entries})).into_response()
}

fn range_to_json(gateway: &Gateway, catalog: &CatalogView, range: &v1::RangeStatus) -> Value {
    let id = RangeId(range.id);
    let replicas = range.replicas.iter().map(|replica| {
        json!({
            "node": replica.node,
            "role": replica.role,
            "behind": replica.committed.saturating_sub(replica.applied),
        })
    });
    // A follower remembers its last leader, even if that has failed.
    let leader = range.replicas.iter().find(|one| one.node == range.leader && one.role == "leader");
    json!({
        "id": range.id,
        "keyspace": range.keyspace,
        "start": key_to_json(&range.start),
        "end": key_to_json(&range.end),
        "bucket": range.bucket,
        "leader": leader.map_or(0, |leader| leader.node),
        "replicas": replicas.collect::<Vec<_>>(),
        "size": leader.and_then(|leader| leader.size_bytes),
        "requests": range.replicas.iter().map(|one| one.requests_per_second).sum::<u64>(),
        "hot": range.hot_key.as_ref().map(|hot| json!({"key": key_to_json(&hot.key), "share": hot.share})),
        "problem": gateway.health().linearizable_problem(id),
        "change": catalog.range(id).and_then(|(_, range)| describe_change(range)),
    })
}

/// Describes the move, merge or split that a range is undergoing, if any.
fn describe_change(range: &RangeView) -> Option<String> {
    if let Some(current) = &range.moves.current {
        return Some(match (current.from, current.to) {
            (0, to) => format!("is adding a replica on node {to}"),
            (from, 0) => format!("is removing its replica on node {from}"),
            (from, to) => format!("is moving from node {from} to node {to}"),
        });
    }
    if let Some(node) = range.moves.leaving.first() {
        return Some(format!("is being handed off by node {node}"));
    }
    let lineage = &range.lineage;
    if let Some(merge) = &lineage.merge {
        return Some(format!("is merging with range {}", merge.with));
    }
    match &lineage.successors[..] {
        [] => None,
        [successor] => Some(format!("is merging into range {successor}")),
        [first, ..] => Some(format!("is splitting into two ranges, starting with range {first}")),
    }
}
