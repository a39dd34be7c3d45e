//! The ports of a node whose data directory is being migrated. It serves its peers and the health probes, and tells
//! every client what it waits for.

use std::future::ready;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use futures::FutureExt;
use futures::future::join_all;
use quorate_cluster::transport::{PeerService, TransportOptions};
use quorate_gateway::request::handler::{Handler, Services};
use quorate_gateway::server::http::serve_port;
use quorate_gateway::server::port::{HttpVersions, PortService};
use quorate_gateway::{GatewayError, serve_grpc};
use quorate_raft::Migration;
use tokio::sync::watch;
use tonic::Status;

use super::listeners::Listeners;
use super::{
    DRAIN_TIMEOUT, ExitReason, LOG_TARGET, ServerError, ServerOptions, until, wait_for_disk_failure,
};
use crate::notify::{self, ServiceState};
use crate::stop_signals::StopSignals;

/// Serves until the directory is migrated, which needs a restart, or until the node shuts down.
///
/// # Errors
/// The disk has failed.
pub(super) async fn serve(
    options: &ServerOptions,
    migration: Migration,
    listeners: Listeners,
    transport: TransportOptions,
    signals: &mut StopSignals,
) -> Result<ExitReason, ServerError> {
    let Listeners { grpc, http, metrics, etcd } = listeners;
    // Clients of etcd try another endpoint if the connection is refused.
    drop(etcd);
    let (stop, stopped) = watch::channel(false);
    let peers = PeerService::new(transport, migration.node().peer_handler(), stopped.clone());
    let peers = Services::default().add_service(peers.into_server());
    let calls = peers.with_fallback(refuse_calls(migration.obstacle()));
    let mut ports = vec![tokio::spawn(serve_grpc(calls, grpc, until(stopped.clone())))];
    for (name, listener) in [("http", Some(http)), ("metrics", metrics)] {
        let Some(listener) = listener else { continue };
        let handler = refuse_pages(migration.obstacle());
        let service = PortService {
            name,
            versions: HttpVersions::Http1,
            refusal: handler.clone(),
            handler,
            is_exempt: |_| true,
            early_refusal: None,
        };
        ports.push(tokio::spawn(serve_port(service, listener, until(stopped.clone()))));
    }
    tracing::info!(target: LOG_TARGET, id = options.id, listen = %options.listen, "migrating the data directory");
    // A service manager would otherwise kill a node that waits for the others.
    notify::report(ServiceState::Ready);
    let exit_reason = tokio::select! {
        () = migration.finish() => Ok(ExitReason::Restart),
        () = signals.wait(options.stdin_watch) => Ok(ExitReason::Stopped),
        failed = wait_for_disk_failure(migration.node()) => Err(failed),
    };
    if !matches!(exit_reason, Ok(ExitReason::Restart)) {
        notify::report(ServiceState::Stopping);
    }
    stop.send_replace(true);
    // The listeners close at once. Only open connections can outlast the timeout.
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, join_all(ports)).await;
    migration.node().stop().await;
    exit_reason
}

/// Fails every gRPC call, with the reason at which clients try another node.
fn refuse_calls(obstacle: watch::Receiver<String>) -> Handler {
    Handler::new(move |_| {
        let refusal = Status::from(GatewayError::NotMember(obstacle.borrow().clone()));
        ready(refusal.into_http()).boxed()
    })
}

/// Passes the liveness probe, and fails every other HTTP request.
fn refuse_pages(obstacle: watch::Receiver<String>) -> Handler {
    Handler::new(move |request: Request| {
        let response = match request.uri().path() {
            "/healthz" => (StatusCode::OK, "ok\n".to_owned()),
            _ => (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", *obstacle.borrow())),
        };
        ready(response.into_response()).boxed()
    })
}
