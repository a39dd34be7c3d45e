//! The HTTP port: the API, the console, metrics, health, readiness, and the state of the local replicas.
//!
//! Liveness and readiness are open to all, because probes have no certificate. With TLS, the other pages
//! require a client certificate. With access control enabled, they require a user, as `page_rules`
//! defines. The optional metrics port serves only metrics and probes, to all.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::extract::{Extension, Request, State};
use axum::http::header::USER_AGENT;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use futures::FutureExt;
use futures::future::BoxFuture;
use metrics_exporter_prometheus::PrometheusHandle;
use quorate_cluster::access::view::Requirement;
use quorate_gateway::Gateway;
use quorate_gateway::access::rules::Rule;
use quorate_gateway::access::{Principal, origin};
use quorate_gateway::metrics::{METRICS_CONTENT_TYPE, observe_admission, observe_memory};
use quorate_gateway::request::handler::Handler;
use quorate_gateway::server::http::serve_port;
use quorate_gateway::server::port::{HttpVersions, PortService};
use quorate_gateway::server::secure::Listener;
use quorate_proto::internal::ReplicaReport;
use quorate_tls::Caller;
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::Code;

use crate::allowlist::Allowlist;
use crate::page_rules::page_rule;
use crate::{api, console, monitoring};

/// Maximum time that a readiness probe waits for replicas to catch up.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);

#[derive(Clone)]
struct Shared {
    gateway: Gateway,
    metrics: PrometheusHandle,
    /// Whether the node has caught up since it started.
    has_caught_up: Arc<AtomicBool>,
}

impl Shared {
    /// Checks that this node has caught up, and that the next one may be stopped. With `once`, it checks only that
    /// this node has caught up at some time, so that the failure of one node takes no other out of a load balancer.
    async fn check_caught_up(&self, once: bool) -> Result<(), String> {
        if once && self.has_caught_up.load(Ordering::Relaxed) {
            return Ok(());
        }
        let node = self.gateway.node();
        if let Some(range) = node.find_lagging_range(Instant::now() + CATCH_UP_MAX).await {
            return Err(format!("the replica of range {range} has not caught up yet"));
        }
        self.has_caught_up.store(true, Ordering::Relaxed);
        if !once && let Some(range) = node.find_fragile_range() {
            return Err(format!(
                "range {range} would have no majority if another node stopped; see `quorate status`"
            ));
        }
        Ok(())
    }
}

/// The routes for metrics and health checks.
fn probe_routes(gateway: Gateway, metrics: PrometheusHandle) -> Router {
    Router::new()
        .route("/metrics", get(show_metrics))
        .route("/healthz", get(show_health))
        .route("/readyz", get(show_readiness))
        .with_state(Shared { gateway, metrics, has_caught_up: Arc::default() })
}

fn is_probe(path: &str) -> bool {
    matches!(path, "/metrics" | "/healthz" | "/readyz")
}

/// The HTTP routes of one node.
pub fn router(gateway: Gateway, metrics: PrometheusHandle) -> Router {
    probe_routes(gateway.clone(), metrics)
        .route("/debug/ranges", get(show_ranges).with_state(gateway.clone()))
        .merge(monitoring::router())
        .merge(api::router(gateway.clone()))
        .merge(console::router(gateway))
}

/// Serves the HTTP routes until `stopped`.
pub fn serve_http(
    gateway: Gateway,
    metrics: PrometheusHandle,
    allowlist: Allowlist,
    listener: Listener,
    stopped: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    serve_routes(router(gateway.clone(), metrics), &gateway, allowlist, listener, stopped)
}

/// Serves `routes` behind the auth middleware.
pub(crate) fn serve_routes(
    routes: Router,
    gateway: &Gateway,
    allowlist: Allowlist,
    listener: Listener,
    stopped: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    let (allowlist, is_secure) = (Arc::new(allowlist), listener.is_secure());
    let auth = PageAuth { gateway: gateway.clone(), allowlist: allowlist.clone(), is_secure };
    let pages = routes.layer(from_fn_with_state(auth, authorize_page));
    let service = PortService {
        name: "http",
        // The TLS handshake offers only HTTP/1.1.
        versions: if is_secure { HttpVersions::Http1 } else { HttpVersions::Http1And2 },
        handler: allowlist.clone().with_cors(Handler::from_service(pages.with_state(()))),
        refusal: allowlist.with_cors(port_full()),
        is_exempt: is_probe,
        early_refusal: api::early_refusal(),
    };
    serve_port(service, listener, stopped)
}

/// Serves only metrics and health checks, without authentication, until `stopped`.
pub(crate) fn serve_probes(
    gateway: Gateway,
    metrics: PrometheusHandle,
    listener: Listener,
    stopped: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    let service = PortService {
        name: "metrics",
        versions: HttpVersions::Http1,
        handler: Handler::from_service(probe_routes(gateway, metrics)),
        refusal: port_full(),
        is_exempt: is_probe,
        early_refusal: None,
    };
    serve_port(service, listener, stopped)
}

fn port_full() -> Handler {
    Handler::new(|request| ready(api::port_full(request.headers())).boxed())
}

/// The state of the auth middleware for HTTP pages.
#[derive(Clone)]
struct PageAuth {
    gateway: Gateway,
    allowlist: Arc<Allowlist>,
    is_secure: bool,
}

/// The auth middleware, which authorizes and audits the pages that are not public.
async fn authorize_page(
    State(auth): State<PageAuth>,
    Extension(caller): Extension<Caller>,
    mut request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path();
    let need = match page_rule(path) {
        Rule::Open => return next.run(request).await,
        Rule::Everything(permission) => Requirement::Everything(permission),
        Rule::User | Rule::Request | Rule::EtcdKeyspace(_) => Requirement::User,
    };
    let mut principal = Principal::from_connection(Some(&caller), request.headers());
    let call = format!("{} {path}", request.method());
    let audit = auth.gateway.authorizer().audit_call(&mut principal, &call);
    principal.record_permission(need.clone());
    let response = match auth.refusal(&request, &caller, &principal, &need) {
        Some((code, reason)) if api::is_api_path(path) => api::refusal(code, &reason),
        Some((code, reason)) => (code, format!("{reason}\n")).into_response(),
        None => {
            request.extensions_mut().insert(principal);
            next.run(request).await
        }
    };
    audit.finish_http(response.status());
    response
}

impl PageAuth {
    /// Returns the status and reason with which to refuse a request, if any. With access control enabled, the
    /// user needs the page's permission. Otherwise, with TLS, a client certificate is required.
    fn refusal(
        &self,
        request: &Request,
        caller: &Caller,
        principal: &Principal,
        need: &Requirement<'_>,
    ) -> Option<(StatusCode, String)> {
        let catalog = self.gateway.node().catalog();
        let is_auth_enabled = catalog.access().is_enabled();
        if is_auth_enabled
            && let Err(error) = self.gateway.authorizer().authorize_one(principal, need)
        {
            let code = match error.code() {
                Code::Unauthenticated => StatusCode::UNAUTHORIZED,
                _ => StatusCode::FORBIDDEN,
            };
            return Some((code, error.to_string()));
        }
        let path = request.uri().path();
        let skip_host_check =
            is_auth_enabled || self.is_secure || self.allowlist.allows_host(request);
        let is_origin_allowed = self.allowlist.allowed_origin(request).is_some();
        if console::DATA_PAGES.iter().any(|(page, _)| *page == path)
            && let Some(reason) =
                origin::console_rejection_reason(request.headers(), &catalog, skip_host_check)
        {
            return Some((StatusCode::MISDIRECTED_REQUEST, reason));
        }
        if api::is_api_path(path)
            && !is_origin_allowed
            && let Some(reason) =
                origin::http_api_rejection_reason(request, &catalog, skip_host_check)
        {
            return Some((StatusCode::FORBIDDEN, reason));
        }
        if (path == "/metrics" || path.starts_with("/debug/"))
            && !skip_host_check
            && let Some(reason) = origin::diagnostics_rejection_reason(self.gateway.node(), request)
        {
            return Some((StatusCode::FORBIDDEN, reason));
        }
        if is_auth_enabled || caller.certificate.is_some() || !self.is_secure {
            return None;
        }
        let reason = "this page requires a client certificate, as in `curl --cert client.USER.crt --key \
                      client.USER.key`";
        Some((StatusCode::FORBIDDEN, reason.to_owned()))
    }
}

async fn show_metrics(State(shared): State<Shared>) -> impl IntoResponse {
    observe_admission(shared.gateway.admission());
    shared.gateway.memory_usage().into_iter().for_each(|usage| observe_memory(usage, ""));
    metrics::gauge!("quorate_catalog_age_seconds").set(shared.gateway.node().catalog_age());
    let redundancy = shared.gateway.node().redundancy();
    metrics::gauge!("quorate_ranges_unavailable").set(redundancy.unavailable as f64);
    metrics::gauge!("quorate_ranges_under_replicated").set(redundancy.under_replicated as f64);
    shared.metrics.run_upkeep();
    ([("content-type", METRICS_CONTENT_TYPE)], shared.metrics.render())
}

/// The liveness probe, which always succeeds.
async fn show_health() -> &'static str {
    "ok\n"
}

async fn show_readiness(
    State(shared): State<Shared>,
    uri: Uri,
    headers: HeaderMap,
) -> (StatusCode, String) {
    let has_check = |check| {
        uri.query().is_some_and(|query| query.split('&').any(|parameter| parameter == check))
    };
    let mut ready = shared.gateway.health().ready();
    if has_check("linearizable") {
        ready = ready.and_then(|()| shared.gateway.health().check_linearizable());
    }
    if ready.is_ok() && has_check("caught-up") {
        // Kubernetes probes imply `once`, or the failure of one node would make the others unready.
        let is_kubelet =
            headers.get(USER_AGENT).is_some_and(|it| it.as_bytes().starts_with(b"kube-probe/"));
        ready = shared.check_caught_up(has_check("once") || is_kubelet).await;
    }
    match ready {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}

async fn show_ranges(State(gateway): State<Gateway>) -> Json<Value> {
    let node = gateway.node();
    let report = node.local_report(false, "").await;
    let ranges: Vec<Value> = report.replicas.iter().map(replica_json).collect();
    Json(json!({ "node": node.node_id().0, "ranges": ranges }))
}

fn replica_json(report: &ReplicaReport) -> Value {
    let replica = report.replica.clone().unwrap_or_default();
    json!({
        "range": report.range,
        "leader": report.leader,
        "role": replica.role,
        "term": replica.term,
        "applied": replica.applied,
        "committed": replica.committed,
        "durable": replica.durable,
        "quiet": replica.quiet,
        "revision": report.revision,
        "closed": report.closed,
    })
}
