//! The stable HTTP API: keys, watches, configuration, and feature flags over OFREP.
//!
//! Handlers translate to the requests that gRPC clients send, so permissions, limits and audit events are the
//! same. `openapi.yaml` describes the routes; change it together with them.

mod config;
mod error;
mod kv;
mod ofrep;
mod request;
mod response;
mod watch;

use axum::Router;
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_TYPE, ORIGIN};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use futures::FutureExt;
use quorate_gateway::access::rules::Rule;
use quorate_gateway::server::port::EarlyRefusal;
use quorate_gateway::server::unsent::count_unsent;
use quorate_gateway::{Gateway, GatewayError};

use self::error::ApiError;
pub(crate) use self::error::refusal;

/// One path of each route, and its access rule.
pub(crate) const PAGES: [(&str, Rule); 7] = [
    ("/v1/openapi.yaml", Rule::User),
    ("/v1/kv", Rule::Request),
    ("/v1/kv/KEY", Rule::Request),
    ("/v1/watch", Rule::Request),
    ("/v1/config/PREFIX", Rule::Request),
    ("/ofrep/v1/evaluate/flags", Rule::Request),
    ("/ofrep/v1/evaluate/flags/NAME", Rule::Request),
];

/// Whether a path belongs to the API.
pub(crate) fn is_api_path(path: &str) -> bool {
    path.starts_with("/v1/") || path.starts_with("/ofrep/")
}

/// Returns the API's routes.
pub(crate) fn router(gateway: Gateway) -> Router {
    let key = get(kv::get).put(kv::put).patch(kv::touch).delete(kv::delete);
    let routes = Router::new()
        .route("/v1/openapi.yaml", get(describe))
        .route("/v1/kv", get(kv::list))
        .route("/v1/kv/", key.clone())
        .route("/v1/kv/{*key}", key)
        .route("/v1/watch", get(watch::watch))
        .route("/v1/config/", get(config::get))
        .route("/v1/config/{*prefix}", get(config::get))
        .route("/ofrep/v1/evaluate/flags", post(ofrep::evaluate_all))
        .route("/ofrep/v1/evaluate/flags/{*name}", post(ofrep::evaluate))
        .method_not_allowed_fallback(wrong_method)
        .with_state(gateway.clone())
        .layer(map_response(response::add_security_headers));
    let count = count_unsent(gateway.admission());
    routes.layer(map_response(move |response| std::future::ready(count(response))))
}

/// The response to a client beyond the port's connection limit.
pub(crate) fn port_full(request: &HeaderMap) -> Response {
    watch::failure_response(request, ApiError::port_full())
}

/// The response to a request for a key while the gate's queue is full. Browsers need headers that depend on their origin.
pub(crate) fn early_refusal() -> Option<EarlyRefusal> {
    let refusal = ApiError::from(GatewayError::NoCpuTime).into_response();
    EarlyRefusal::new(
        |request| {
            request.uri().path().starts_with("/v1/kv/") && !request.headers().contains_key(ORIGIN)
        },
        response::add_security_headers(refusal).now_or_never()?,
    )
}

async fn describe() -> impl IntoResponse {
    ([(CONTENT_TYPE, "application/yaml")], include_str!("openapi.yaml"))
}

async fn wrong_method() -> ApiError {
    let problem = "not supported; the Allow header lists the methods of this path";
    ApiError::invalid("method", problem).with_status(axum::http::StatusCode::METHOD_NOT_ALLOWED)
}
