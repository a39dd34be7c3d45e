//! The endpoints of the Partitions page, which exist only on nodes that `quorate dev` started.
//!
//! They have no entry in `page_rules`, so they need admin permission on everything.

use std::io;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{Extensions, HeaderMap, Method, StatusCode};
use axum::middleware::{Next, from_fn_with_state, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use futures::future::join_all;
use quorate_gateway::Gateway;
use quorate_gateway::access::Principal;
use quorate_gateway::access::origin::console_rejection_reason;
use serde::Deserialize;
use serde_json::{Value, json};

use super::request::ConsoleRequest;
use crate::dev_network::{DevNetwork, DevTransport, LinkChange, RELOAD_PATH};

/// Enough for the page's requests to nine nodes.
const RELAYED_REQUESTS_MAX: usize = 80;
/// The requests that can be relayed, by method and start of the path.
const RELAYED: [(Method, &str); 5] = [
    (Method::GET, "/v1/kv/"),
    (Method::PUT, "/v1/kv/"),
    (Method::GET, "/metrics"),
    (Method::GET, "/console/data/key?"),
    (Method::POST, "/console/data/do/resolve?"),
];

type JsonResult = Result<Json<Value>, (StatusCode, String)>;

/// Marks the requests to a node that has the page.
#[derive(Clone)]
struct DevNode;

/// A request to any node. The browser may call only the node that served the page.
#[derive(Deserialize)]
struct RelayedRequest {
    node: usize,
    method: String,
    path: String,
    #[serde(default)]
    body: String,
}

/// Adds the page to a node's routes.
pub(crate) fn with_partitions(
    routes: Router,
    gateway: Gateway,
    transport: Arc<DevTransport>,
) -> Router {
    let endpoints = Router::new()
        .route("/console/data/dev/links", get(links).post(change_links))
        .route("/console/data/dev/relay", post(relay))
        .route(RELOAD_PATH, post(reload))
        .route_layer(from_fn_with_state(gateway, check_origin))
        .route_layer(map_response(super::add_security_headers))
        .with_state(transport);
    routes.merge(endpoints).layer(Extension(DevNode))
}

/// The script that other nodes serve instead of the page's, if `path` names that.
pub(super) fn replacement(path: &str, extensions: &Extensions) -> Option<&'static str> {
    (path == "/console/partitions.js" && extensions.get::<DevNode>().is_none())
        .then_some("export const devPages = {};\n")
}

/// Rejects requests from other sites. Extracting a [`ConsoleRequest`] checks the CSRF header.
async fn check_origin(console: ConsoleRequest, request: Request, next: Next) -> Response {
    let reason =
        console_rejection_reason(request.headers(), &console.gateway.node().catalog(), false);
    match reason {
        Some(reason) => (StatusCode::MISDIRECTED_REQUEST, reason).into_response(),
        None => next.run(request).await,
    }
}

fn refusal(error: io::Error) -> (StatusCode, String) {
    match error.kind() {
        io::ErrorKind::InvalidInput => (StatusCode::BAD_REQUEST, error.to_string()),
        _ => (
            StatusCode::SERVICE_UNAVAILABLE,
            format!("failed to use the cluster's network file: {error}"),
        ),
    }
}

async fn links(State(transport): State<Arc<DevTransport>>) -> JsonResult {
    let network = DevNetwork::read(&transport.dir).map_err(refusal)?;
    Ok(Json(json!({"nodes": network.nodes.len(), "links": network.links})))
}

async fn change_links(
    State(transport): State<Arc<DevTransport>>,
    headers: HeaderMap,
    Json(change): Json<LinkChange>,
) -> JsonResult {
    // In a task, so that a closed browser tab cannot leave the file changed but not applied.
    let changed = tokio::spawn(async move {
        let network =
            tokio::task::spawn_blocking(move || DevNetwork::change(&transport.dir, &change))
                .await??;
        io::Result::Ok(network.reload_nodes(&[], Principal::token(&headers)).await)
    });
    let problems = changed.await.unwrap_or_else(|error| Err(error.into())).map_err(refusal)?;
    Ok(Json(json!({"problems": problems})))
}

async fn reload(State(transport): State<Arc<DevTransport>>) -> JsonResult {
    transport.reload().map(|()| Json(Value::Null)).map_err(refusal)
}

async fn relay(
    State(transport): State<Arc<DevTransport>>,
    headers: HeaderMap,
    Json(requests): Json<Vec<RelayedRequest>>,
) -> JsonResult {
    if requests.len() > RELAYED_REQUESTS_MAX {
        return Err((
            StatusCode::BAD_REQUEST,
            format!("at most {RELAYED_REQUESTS_MAX} requests can be relayed"),
        ));
    }
    let network = DevNetwork::read(&transport.dir).map_err(refusal)?;
    let responses = join_all(
        requests
            .into_iter()
            .map(|request| relay_one(&network, request, Principal::token(&headers))),
    )
    .await;
    Ok(Json(responses.into()))
}

/// Returns the response's status and body. The status is 0 if the node did not respond.
async fn relay_one(network: &DevNetwork, request: RelayedRequest, token: Option<&str>) -> Value {
    let allowed = RELAYED.into_iter().find(|(method, start)| {
        method.as_str() == request.method && request.path.starts_with(start)
    });
    let Some((method, _)) = allowed else {
        return json!({"status": 400, "body": "this request cannot be relayed"});
    };
    match network.request(request.node, method, &request.path, request.body, token).await {
        Ok(response) => json!({"status": response.status().as_u16(), "body": response.body()}),
        Err(error) => json!({"status": 0, "body": error.to_string()}),
    }
}
