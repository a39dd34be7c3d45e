//! The gRPC port: the gateway's services, and its health status.
//!
//! The code that assembles a node opens the sockets, and adds other crates' services to the same port.

use std::time::Duration;

use axum::response::Response as AxumResponse;
use futures::future::BoxFuture;
use quorate_proto::v1::access_server::AccessServer;
use quorate_proto::v1::kv_server::KvServer;
use quorate_proto::v1::lease_server::LeaseServer;
use quorate_proto::v1::watch_server::WatchServer;
use quorate_types::limits::MESSAGE_MAX_BYTES;
use thiserror::Error;
use tonic::{Code, Status};

use crate::access::middleware::PEER_SERVICE;
use crate::access::service::AccessService;
use crate::gateway::Gateway;
use crate::request::errors::GatewayError;
use crate::request::handler::{Handler, Services};
use crate::server::http::serve_port;
use crate::server::kv::KvService;
use crate::server::lease::LeaseService;
use crate::server::port::{EarlyRefusal, HEALTH_CHECK_PATH, HttpVersions, PortService};
use crate::server::secure::Listener;
use crate::watch::WatchService;

/// Interval at which the health service's status is updated.
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);

/// Why serving the gRPC port failed.
#[derive(Debug, Error)]
pub enum ServeError {
    /// The descriptors of our own services cannot be read.
    #[error("failed to load the descriptors for reflection")]
    Reflection(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The descriptors of etcd's services cannot be read.
    #[error("failed to load the descriptors for the etcd JSON gateway")]
    Descriptors(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// The `Kv`, `Watch`, `Lease` and `Access` services, without the auth middleware.
pub fn data_services(gateway: &Gateway) -> Services {
    let kv = KvServer::new(KvService::new(gateway.clone()))
        .max_decoding_message_size(MESSAGE_MAX_BYTES)
        .max_encoding_message_size(MESSAGE_MAX_BYTES);
    let watch = WatchServer::new(WatchService::new(gateway.watches().clone()))
        .max_decoding_message_size(MESSAGE_MAX_BYTES)
        .max_encoding_message_size(MESSAGE_MAX_BYTES);
    let lease = LeaseServer::new(LeaseService::new(gateway.clone()))
        .max_decoding_message_size(MESSAGE_MAX_BYTES)
        .max_encoding_message_size(MESSAGE_MAX_BYTES);
    Services::default()
        .add_service(kv)
        .add_service(watch)
        .add_service(lease)
        .add_service(AccessServer::new(AccessService(gateway.authorizer().clone())))
}

/// Serves calls on a listener until `stopped`, then waits for the calls in flight.
pub fn serve_grpc(
    handler: Handler,
    listener: Listener,
    stopped: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    let handler = handler.map_response(add_size_error_details);
    let is_exempt = |path: &str| path == HEALTH_CHECK_PATH || path.starts_with(PEER_SERVICE);
    let mut service = PortService::grpc("grpc", HttpVersions::Http2, handler, is_exempt);
    service.early_refusal = EarlyRefusal::new(
        |request| {
            let method = request.uri().path().strip_prefix("/quorate.v1.Kv/");
            method.is_some_and(|method| !matches!(method, "Pipeline" | "AwaitConverged"))
        },
        Status::from(GatewayError::NoCpuTime).into_http(),
    );
    serve_port(service, listener, stopped)
}

/// Adds error details to the codec's rejection of an oversized message. The gateway's own errors already have
/// details, and are left unchanged.
fn add_size_error_details(response: AxumResponse) -> AxumResponse {
    let status = response.headers().get(Status::GRPC_STATUS);
    if status.is_none_or(|code| Code::from_bytes(code.as_bytes()) != Code::OutOfRange) {
        return response;
    }
    match Status::from_header_map(response.headers()) {
        Some(status) => with_size_error_details(status).into_http(),
        None => response,
    }
}

/// Like `add_size_error_details`, for a status.
pub(crate) fn with_size_error_details(status: Status) -> Status {
    if status.code() != Code::OutOfRange || !status.details().is_empty() {
        return status;
    }
    let problem = format!(
        "{}; the limit is {MESSAGE_MAX_BYTES} bytes, send less data at a time",
        status.message()
    );
    GatewayError::field("message", problem).into()
}

/// Reports a port's readiness at the start and on every change, until the node stops.
pub async fn watch_health(
    gateway: Gateway,
    is_ready: impl Fn(&Gateway) -> bool,
    report: impl Fn(bool) -> BoxFuture<'static, ()>,
) {
    let gateway = {
        let weak = gateway.downgrade();
        drop(gateway);
        weak
    };
    let mut serving = None;
    while let Some(gateway) = gateway.upgrade() {
        let ready = is_ready(&gateway);
        if serving != Some(ready) {
            report(ready).await;
            serving = Some(ready);
        }
        if gateway.is_stopping() {
            return;
        }
        drop(gateway);
        quorate_timers::next_round(HEALTH_INTERVAL).await;
    }
}
