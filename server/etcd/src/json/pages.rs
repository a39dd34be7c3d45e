//! The plain HTTP pages of the etcd port: `/version`, `/health`, `/livez` and `/readyz`.

use axum::http::header::{ALLOW, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use quorate_proto::internal::EtcdLook;
use serde_json::json;
use tokio::time::Instant;

use super::JSON;
use crate::maintenance::{ETCD_VERSION, name_of};
use crate::{EtcdStore, TIMEOUT_DEFAULT};

/// A health check, and whether it needs a majority.
#[derive(Clone, Copy, Debug)]
struct Check {
    name: &'static str,
    linearizable: bool,
}

const LOCAL: Check = Check { name: "serializable_read", linearizable: false };
const MAJORITY: Check = Check { name: "linearizable_read", linearizable: true };

/// The paths of the pages. As in etcd they need no authentication: they only report whether the store is
/// serving.
pub(super) const PATHS: [&str; 7] = [
    "/version",
    "/health",
    "/livez",
    "/livez/serializable_read",
    "/readyz",
    "/readyz/serializable_read",
    "/readyz/linearizable_read",
];

/// Serves the page at the request's path, if there is one.
pub(super) async fn serve_page(store: &EtcdStore, parts: &Parts) -> Option<Response> {
    let path = *PATHS.iter().find(|path| **path == parts.uri.path())?;
    let checks: &[Check] = match path {
        "/version" | "/health" => &[],
        "/livez" | "/livez/serializable_read" | "/readyz/serializable_read" => &[LOCAL],
        "/readyz" => &[LOCAL, MAJORITY],
        "/readyz/linearizable_read" => &[MAJORITY],
        _ => return None,
    };
    let query: Vec<&str> = parts.uri.query().unwrap_or_default().split('&').collect();
    Some(match path {
        _ if parts.method != Method::GET => not_allowed(),
        "/version" => version(),
        "/health" => health(store, &query).await,
        _ => run_checks(store, checks, &query).await,
    })
}

/// Returns a 404 response.
pub(super) fn not_found() -> Response {
    (StatusCode::NOT_FOUND, "404 page not found\n").into_response()
}

fn not_allowed() -> Response {
    let code = StatusCode::METHOD_NOT_ALLOWED;
    (code, [(ALLOW, "GET")], "Method Not Allowed\n").into_response()
}

fn version() -> Response {
    let versions = json!({
        "etcdserver": ETCD_VERSION,
        "etcdcluster": ETCD_VERSION,
        "storage": ETCD_VERSION,
    });
    ([(CONTENT_TYPE, JSON)], versions.to_string()).into_response()
}

async fn health(store: &EtcdStore, query: &[&str]) -> Response {
    let unhealthy = |reason: String| {
        let health = json!({ "health": "false", "reason": reason });
        (StatusCode::SERVICE_UNAVAILABLE, format!("{health}\n")).into_response()
    };
    let alarms = store.alarms().unwrap_or_default();
    let mut names = alarms.iter().map(name_of);
    if let Some(alarm) = names.find(|name| !query.contains(&&*format!("exclude={name}"))) {
        return unhealthy(format!("ALARM {alarm}"));
    }
    match probe(store, !query.contains(&"serializable=true")).await {
        Ok(()) => json!({ "health": "true", "reason": "" }).to_string().into_response(),
        Err(reason) => unhealthy(format!("RANGE ERROR:{reason}")),
    }
}

/// Runs health checks. Lists each result if the request is `verbose` or a check failed.
async fn run_checks(store: &EtcdStore, checks: &[Check], query: &[&str]) -> Response {
    let is_included = |check: &&Check| !query.contains(&&*format!("exclude={}", check.name));
    let mut lines = String::new();
    let mut is_healthy = true;
    for check in checks.iter().filter(is_included) {
        match probe(store, check.linearizable).await {
            Ok(()) => lines.push_str(&format!("[+]{} ok\n", check.name)),
            Err(reason) => {
                lines.push_str(&format!("[-]{} failed: {reason}\n", check.name));
                is_healthy = false;
            }
        }
    }
    let is_verbose = query.iter().any(|word| word.starts_with("verbose"));
    match is_healthy {
        true if is_verbose => format!("{lines}ok\n").into_response(),
        true => "ok\n".into_response(),
        false => (StatusCode::SERVICE_UNAVAILABLE, lines).into_response(),
    }
}

async fn probe(store: &EtcdStore, linearizable: bool) -> Result<(), String> {
    // The local check is also the liveness probe, and a restart would not help.
    if linearizable && let Some(problem) = store.gateway.node().certificate_problem() {
        return Err(problem);
    }
    let probe = EtcdLook { linearizable, ..EtcdLook::default() };
    let result = store.query_state(probe, Instant::now() + TIMEOUT_DEFAULT).await;
    result.map(|_| ()).map_err(|status| status.message().to_owned())
}
