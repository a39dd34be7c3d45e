//! The console's range endpoint: each range's replicas, size, availability and pending change. There may be
//! thousands of ranges, so the JSON uses short names and has only the fields that the page shows.

use std::collections::HashMap;

use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use quorate_cluster::access::Permission;
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::Need;
use quorate_cluster::catalog::{CatalogView, RangeView};
use quorate_gateway::Gateway;
use quorate_gateway::access::Asker;
use quorate_proto::v1;
use quorate_types::RangeId;
use serde_json::{Value, json};

use super::question::refusal;
use super::shown::bytes_shown;

/// Maximum number of bytes shown of a range's start key.
const KEY_SHOWN_BYTES: usize = 64;

/// Lists the ranges of the keyspaces that the caller may read in full, since range boundaries reveal keys.
pub(super) async fn ranges(State(gateway): State<Gateway>, request: Request) -> Response {
    let asker = Asker::of_call(request.extensions());
    let asked = v1::RangesRequest {
        sizes: true,
        ..v1::RangesRequest::default()
    };
    let told = match gateway.boxed().ranges(&asked).await {
        Ok(told) => told,
        Err(refused) => return refusal(&refused.into()),
    };
    let catalog = gateway.node().catalog();
    let mut known: HashMap<String, bool> = HashMap::new();
    let mut may_see = |keyspace: &str| {
        if let Some(may) = known.get(keyspace) {
            return *may;
        }
        let need = Need::Keys(keyspace.into(), Keys::ALL, Permission::Read);
        let may = gateway.permit_one(&asker, &need).is_ok();
        known.insert(keyspace.to_owned(), may);
        may
    };
    let seen = told.ranges.iter().filter(|range| may_see(&range.keyspace));
    let shown: Vec<Value> = seen.map(|range| shown(&gateway, &catalog, range)).collect();
    Json(json!({"answered_by": gateway.node_id().0, "ranges": shown})).into_response()
}

fn shown(gateway: &Gateway, catalog: &CatalogView, range: &v1::RangeStatus) -> Value {
    let id = RangeId(range.id);
    let replicas = range.replicas.iter().map(|replica| {
        json!({
            "node": replica.node,
            "role": replica.role,
            "behind": replica.committed.saturating_sub(replica.applied),
        })
    });
    let leader = range.replicas.iter().find(|one| one.node == range.leader);
    json!({
        "id": range.id,
        "keyspace": range.keyspace,
        "start": bytes_shown(&range.start, KEY_SHOWN_BYTES),
        "bucket": range.bucket,
        "leader": range.leader,
        "replicas": replicas.collect::<Vec<_>>(),
        "size": leader.and_then(|leader| leader.size_bytes),
        "requests": range.replicas.iter().map(|one| one.requests_per_second).sum::<u64>(),
        "hot": range.hot_key.as_ref().map(|hot| json!({"key": bytes_shown(&hot.key, usize::MAX), "share": hot.share})),
        "problem": gateway.refuses_linearizable(id),
        "change": catalog.range(id).and_then(|(_, range)| change(range)),
    })
}

/// Describes the move, merge or split that a range is undergoing, if any.
fn change(range: &RangeView) -> Option<String> {
    if let Some(current) = &range.moves.current {
        return Some(format!(
            "is moving from node {} to node {}",
            current.from, current.to
        ));
    }
    if let Some(node) = range.moves.leaving.first() {
        return Some(format!("is being handed off by node {node}"));
    }
    let lineage = &range.lineage;
    if let Some(merge) = &lineage.merge {
        return Some(format!("is merging with range {}", merge.with));
    }
    match &lineage.heirs[..] {
        [] => None,
        [heir] => Some(format!("is merging into range {heir}")),
        [first, ..] => Some(format!(
            "is splitting into two ranges, starting with range {first}"
        )),
    }
}
