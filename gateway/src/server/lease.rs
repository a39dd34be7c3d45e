//! The `Lease` gRPC service: a thin adapter over the gateway.

use std::pin::Pin;

use futures::{Stream, StreamExt};
use quorate_proto::v1::lease_server::Lease;
use quorate_proto::v1::{self, pipeline_request::Request};
use tokio::time::Instant;
use tonic::{Response, Status, Streaming};

use crate::access::Principal;
use crate::gateway::Gateway;
use crate::request::context::Context;
use crate::request::deadline;
use crate::server::unary::{serve_typed, unary};

/// Maximum number of keep-alives of one stream in flight. At the limit, the stream is not read.
const KEEP_ALIVES_IN_FLIGHT_MAX: usize = 64;

/// The `Lease` service of one node.
#[derive(Clone, Debug)]
pub struct LeaseService {
    gateway: Gateway,
}

/// The responses to a stream of keep-alives, in order of completion.
type KeepAliveResponses =
    Pin<Box<dyn Stream<Item = Result<v1::LeaseKeepAliveResponse, Status>> + Send>>;

impl LeaseService {
    /// Creates the service for a gateway.
    pub fn new(gateway: Gateway) -> LeaseService {
        LeaseService { gateway }
    }
}

#[tonic::async_trait]
impl Lease for LeaseService {
    async fn grant(
        &self,
        request: tonic::Request<v1::LeaseGrantRequest>,
    ) -> Result<Response<v1::LeaseGrantResponse>, Status> {
        unary(&self.gateway, request, Request::LeaseGrant).await
    }

    type KeepAliveStream = KeepAliveResponses;

    async fn keep_alive(
        &self,
        request: tonic::Request<Streaming<v1::LeaseKeepAliveRequest>>,
    ) -> Result<Response<KeepAliveResponses>, Status> {
        let gateway = self.gateway.clone();
        let principal = Principal::from_extensions(request.extensions()).per_request();
        let mut stopping = gateway.watch_stop();
        let stopped = async move {
            // The client reconnects to another node.
            let _ = stopping.wait_for(|stop| *stop).await;
        };
        let requests = request.into_inner().take_until(stopped);
        let responses = requests.map(move |request| {
            let (gateway, principal) = (gateway.clone(), principal.clone());
            async move {
                let now = Instant::now();
                let context = Context::new(now, deadline::for_pipelined(0, now)?);
                serve_typed(&gateway, &principal, &mut Request::LeaseKeepAlive(request?), context)
                    .await
            }
        });
        let responses = responses.buffer_unordered(KEEP_ALIVES_IN_FLIGHT_MAX);
        Ok(Response::new(Box::pin(responses)))
    }

    async fn renew(
        &self,
        request: tonic::Request<v1::LeaseKeepAliveRequest>,
    ) -> Result<Response<v1::LeaseKeepAliveResponse>, Status> {
        unary(&self.gateway, request, Request::LeaseKeepAlive).await
    }

    async fn revoke(
        &self,
        request: tonic::Request<v1::LeaseRevokeRequest>,
    ) -> Result<Response<v1::LeaseRevokeResponse>, Status> {
        unary(&self.gateway, request, Request::LeaseRevoke).await
    }

    async fn show(
        &self,
        request: tonic::Request<v1::LeaseShowRequest>,
    ) -> Result<Response<v1::LeaseShowResponse>, Status> {
        unary(&self.gateway, request, Request::LeaseShow).await
    }
}
