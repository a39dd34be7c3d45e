//! Serves requests that other gateways forward. Each is attempted once, locally. Errors are returned inside
//! the response, with a leader hint if this node is not the leader.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_proto::internal::{
    BackupAnswer, BackupCall, EtcdAnswer, EtcdCall, EventsRequest, EventsResponse, Forward,
    ForwardResponse, TransactionAnswer, TransactionStep,
};
use quorate_proto::v1::{self, pipeline_response::Response};
use quorate_raft::ForwardHandler;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Author, NodeId, RangeId, Timestamp};
use tokio::time::Instant;

use crate::gateway::{Gateway, WeakGateway};
use crate::request::context::{Context, Forwarded};
use crate::request::errors::GatewayError;

/// Serves one kind of forwarded call on this node's replica of a range.
pub type PeerHandler<Call, Answer> = fn(&Gateway, RangeId, Call) -> BoxFuture<'_, Answer>;

/// Handlers for the forwarded calls that crates above the gateway implement.
#[derive(Clone, Copy, Debug)]
pub struct PeerHandlers {
    /// Serves calls of etcd's API.
    pub etcd: PeerHandler<EtcdCall, EtcdAnswer>,
    /// Serves the steps of backups and restores.
    pub backup: PeerHandler<BackupCall, BackupAnswer>,
}

/// The handler of forwarded requests. It holds a weak reference to avoid a cycle: the gateway owns the node,
/// which owns the handler.
pub struct Handler {
    gateway: WeakGateway,
    handlers: PeerHandlers,
}

impl PeerHandlers {
    /// Creates the handler that serves the requests of peers with `gateway`.
    pub fn bind(self, gateway: &Gateway) -> Arc<dyn ForwardHandler> {
        Arc::new(Handler::new(gateway, self))
    }
}

impl Handler {
    /// Creates a handler that serves for as long as the gateway exists.
    pub fn new(gateway: &Gateway, handlers: PeerHandlers) -> Handler {
        Handler { gateway: gateway.downgrade(), handlers }
    }
}

#[tonic::async_trait]
impl ForwardHandler for Handler {
    async fn handle(&self, from: NodeId, forward: Forward) -> ForwardResponse {
        let Some(gateway) = self.gateway.upgrade() else {
            return error_response(GatewayError::Stopping);
        };
        // An earlier process may have executed the request, and this one has no record of an eventual
        // write: it would issue a second dot, and the value would reappear next to what replaced it.
        if forward.incarnation != 0
            && forward.incarnation != gateway.node().incarnation()
            && !is_planted(Bug::ForwardToAnyProcess)
        {
            return ForwardResponse { has_restarted: true, ..ForwardResponse::default() };
        }
        let Some(v1::PipelineRequest { id, request, .. }) = forward.request else {
            return error_response(GatewayError::internal("the forwarded request is empty"));
        };
        let Some(request) = request else {
            return gateway.router().serve_probe(from, RangeId(forward.range), id);
        };
        let _executing = gateway.router().forwarded_writes().begin(from, id);
        let arrived = Instant::now();
        let context = Context {
            arrived,
            deadline: arrived + Duration::from_millis(u64::from(forward.timeout_ms)),
            forwarded: Some(Forwarded {
                from,
                range: RangeId(forward.range),
                sent_at: (forward.sent_at > 0).then_some(Timestamp(forward.sent_at)),
                catalog_epoch: forward.catalog_epoch,
            }),
            is_id_generated: false,
            is_session_generated: false,
            author: Author(forward.author),
            digest: forward.digest,
            is_rewrite: forward.is_rewrite,
            is_owner_only: forward.is_owner_only,
        };
        match gateway.serve(request, context).await {
            Ok(response) => success_response(id, response),
            Err(error) => ForwardResponse {
                has_ended: gateway.node().catalog().has_ended(RangeId(forward.range)),
                ..error_response(error)
            },
        }
    }

    async fn events(&self, range: RangeId, request: EventsRequest) -> EventsResponse {
        let Some(gateway) = self.gateway.upgrade() else {
            return EventsResponse {
                error: Some(GatewayError::Stopping.into()),
                ..EventsResponse::default()
            };
        };
        gateway.watches().serve_peer_events(range, request).await
    }

    async fn etcd(&self, range: RangeId, call: EtcdCall) -> EtcdAnswer {
        match self.gateway.upgrade() {
            Some(gateway) => (self.handlers.etcd)(&gateway, range, call).await,
            None => EtcdAnswer::default(),
        }
    }

    async fn secret_keys(&self) -> Option<v1::NodeSecretKeys> {
        Some(self.gateway.upgrade()?.keyring().report().await)
    }

    async fn backup(&self, range: RangeId, call: BackupCall) -> BackupAnswer {
        match self.gateway.upgrade() {
            Some(gateway) => (self.handlers.backup)(&gateway, range, call).await,
            None => BackupAnswer::default(),
        }
    }

    async fn transaction(&self, range: RangeId, step: TransactionStep) -> TransactionAnswer {
        match self.gateway.upgrade() {
            Some(gateway) => gateway.strong().serve_peer_step(range, step).await,
            None => TransactionAnswer::default(),
        }
    }
}

fn success_response(id: u64, response: Response) -> ForwardResponse {
    let response = v1::PipelineResponse { id, response: Some(response), congested: false };
    ForwardResponse { response: Some(response), ..ForwardResponse::default() }
}

fn error_response(error: GatewayError) -> ForwardResponse {
    let leader_hint = error.leader_hint().map_or(0, |hint| hint.0);
    let response = Some(Response::Error(v1::Error::from(error)));
    let response = v1::PipelineResponse { id: 0, response, congested: false };
    ForwardResponse { response: Some(response), leader_hint, ..ForwardResponse::default() }
}
