//! The console's JSON endpoints. Each runs with the caller's permissions, like the equivalent gRPC call.

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use quorate_gateway::Gateway;
use quorate_gateway::access::Principal;
use quorate_gateway::access::rules::Rule;
use quorate_proto::v1;
use serde_json::{Value, json};

use super::request::error_response;
use super::{configuration, flags, keys, ranges};
use crate::admin::Administer;
use crate::admin::as_json::{advice_as_json, status_as_json};

/// The paths of the endpoints, and their access rules.
pub(crate) const PAGES: [(&str, Rule); 12] = [
    // Every user may see the nodes. Range counts cover only keyspaces that the user may read.
    ("/console/data/cluster", Rule::User),
    // Filtered by the user's permissions.
    ("/console/data/keyspaces", Rule::User),
    ("/console/data/ranges", Rule::User),
    ("/console/data/keys", Rule::Request),
    ("/console/data/key", Rule::Request),
    ("/console/data/prefixes", Rule::Request),
    ("/console/data/steps", Rule::Request),
    ("/console/data/flags", Rule::Request),
    ("/console/data/do/abort", Rule::Request),
    ("/console/data/do/resolve", Rule::Request),
    ("/console/data/do/roll-back", Rule::Request),
    ("/console/data/do/switch", Rule::Request),
];

pub(super) fn router(gateway: Gateway) -> Router {
    Router::new()
        .route("/console/data/cluster", get(cluster))
        .route("/console/data/keyspaces", get(keyspaces))
        .route("/console/data/ranges", get(ranges::ranges))
        .route("/console/data/keys", get(keys::keys))
        .route("/console/data/key", get(keys::key))
        .route("/console/data/prefixes", get(configuration::prefixes))
        .route("/console/data/steps", get(configuration::steps))
        .route("/console/data/flags", get(flags::flags))
        .route("/console/data/do/abort", post(configuration::abort))
        .route("/console/data/do/resolve", post(keys::resolve))
        .route("/console/data/do/roll-back", post(configuration::roll_back))
        .route("/console/data/do/switch", post(flags::toggle))
        .with_state(gateway)
}

/// Returns the nodes, their problems, and the levels that can be served.
async fn cluster(State(gateway): State<Gateway>, request: Request) -> Json<Value> {
    let principal = Principal::from_extensions(request.extensions());
    let overview = gateway.admin().overview(&principal).await;
    Json(json!({
        "status": status_as_json(&overview.status),
        "served": overview.availability.as_json(),
        "advice": advice_as_json(&overview.advice),
    }))
}

/// Lists the keyspaces that are visible to the caller.
async fn keyspaces(State(gateway): State<Gateway>, request: Request) -> Response {
    let principal = Principal::from_extensions(request.extensions());
    let all = v1::ListKeyspacesRequest::default();
    let deadline = tokio::time::Instant::now() + quorate_types::limits::TIMEOUT_DEFAULT;
    let listed = match gateway.admin().visible_keyspaces(&principal, &all, deadline).await {
        Ok(listed) => listed,
        Err(refused) => return error_response(&refused.into()),
    };
    let entries = listed.keyspaces.iter().map(|keyspace| {
        let options = keyspace.options.clone().unwrap_or_default();
        json!({
            "name": keyspace.name,
            "mode": options.mode,
            "conflict": options.conflict,
            "partitioning": options.partitioning,
            "replication": options.replication,
            "ranges": keyspace.ranges.len(),
        })
    });
    Json(json!({"keyspaces": entries.collect::<Vec<_>>()})).into_response()
}
