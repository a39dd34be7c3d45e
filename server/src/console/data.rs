//! The console's JSON endpoints. Each runs with the caller's permissions, like the equivalent gRPC call.

use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use quorate_cluster::access::keys::Keys;
use quorate_gateway::Gateway;
use quorate_gateway::access::rules::Rule;
use quorate_proto::v1;
use serde_json::{Value, json};

use super::json::key_to_json;
use super::outages::outages_to_json;
use super::request::{ConsoleRequest, error_response};
use super::{changes, configuration, flags, keys, ranges};
use crate::admin::Administer;
use crate::admin::as_json::{advice_as_json, status_as_json};

/// The paths of the endpoints, and their access rules.
pub(crate) const PAGES: [(&str, Rule); 16] = [
    ("/console/data/session", Rule::User),
    // Every user may see the nodes. Range counts cover only keyspaces that the user may read.
    ("/console/data/cluster", Rule::User),
    // Filtered by the user's permissions.
    ("/console/data/keyspaces", Rule::User),
    ("/console/data/ranges", Rule::User),
    ("/console/data/keys", Rule::Request),
    ("/console/data/key", Rule::Request),
    ("/console/data/prefixes", Rule::Request),
    ("/console/data/steps", Rule::Request),
    ("/console/data/status", Rule::Request),
    ("/console/data/compare", Rule::Request),
    ("/console/data/flags", Rule::Request),
    ("/console/data/flag", Rule::Request),
    ("/console/data/do/abort", Rule::Request),
    ("/console/data/do/resolve", Rule::Request),
    ("/console/data/do/roll-back", Rule::Request),
    ("/console/data/do/switch", Rule::Request),
];

pub(super) fn router(gateway: Gateway) -> Router {
    Router::new()
        .route("/console/data/session", get(session))
        .route("/console/data/cluster", get(cluster))
        .route("/console/data/keyspaces", get(keyspaces))
        .route("/console/data/ranges", get(ranges::ranges))
        .route("/console/data/keys", get(keys::keys))
        .route("/console/data/key", get(keys::key))
        .route("/console/data/prefixes", get(configuration::prefixes))
        .route("/console/data/steps", get(configuration::steps))
        .route("/console/data/status", get(configuration::status))
        .route("/console/data/compare", get(changes::compare))
        .route("/console/data/flags", get(flags::flags))
        .route("/console/data/flag", get(flags::history))
        .route("/console/data/do/abort", post(configuration::abort))
        .route("/console/data/do/resolve", post(keys::resolve))
        .route("/console/data/do/roll-back", post(configuration::roll_back))
        .route("/console/data/do/switch", post(flags::toggle))
        .with_state(gateway)
}

/// Returns the names of the cluster, of this node and of the caller.
async fn session(request: ConsoleRequest) -> Json<Value> {
    let node = request.gateway.node();
    let user = request.gateway.authorizer().user_name(&request.principal);
    Json(json!({"cluster": node.cluster(), "node": node.node_id().0, "user": user}))
}

/// Returns the nodes, their problems, and the levels that can be served.
async fn cluster(request: ConsoleRequest) -> Json<Value> {
    let overview = request.gateway.admin().overview(&request.principal).await;
    let is_visible = |keyspace: &str| !request.readable_keys(keyspace).is_empty();
    Json(json!({
        "outages": outages_to_json(&request.gateway.node().catalog(), &overview, is_visible),
        "status": status_as_json(&overview.status),
        "served": overview.availability.as_json(),
        "advice": advice_as_json(&overview.advice),
    }))
}

/// Lists the keyspaces that are visible to the caller, each with the keys that the caller may read.
async fn keyspaces(request: ConsoleRequest) -> Response {
    let all = v1::ListKeyspacesRequest::default();
    let (admin, deadline) = (request.gateway.admin(), request.context.deadline);
    let listed = match admin.visible_keyspaces(&request.principal, &all, deadline).await {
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
            "readable": request.readable_keys(&keyspace.name).iter().map(keys_to_json).collect::<Value>(),
        })
    });
    Json(json!({"keyspaces": entries.collect::<Vec<_>>()})).into_response()
}

fn keys_to_json(keys: &Keys) -> Value {
    match keys {
        Keys::One(key) => json!({"key": key_to_json(key)}),
        Keys::Prefix(prefix) => json!({"prefix": key_to_json(prefix)}),
        Keys::Interval(..) => json!({"interval": keys.to_string()}),
    }
}
