//! Forwards one client request to a peer's gateway.

use std::time::Duration;

use quorate_cluster::transport::CallError;
use quorate_proto::internal::{Forward, ForwardResponse};
use quorate_proto::v1::{PipelineRequest, pipeline_request::Request};
use quorate_types::{NodeId, RangeId};

use crate::request::context::Context;
use crate::routing::Router;

/// The part of a timeout that is reserved for the round trip to a peer in the same region.
const RESPONSE_TIME: Duration = Duration::from_millis(20);

impl Router {
    /// Forwards a client's single-range request to a peer's gateway.
    ///
    /// # Errors
    ///
    /// A [`CallError`], which states whether the peer may have executed the request.
    pub(crate) async fn forward(
        &self,
        node: NodeId,
        range: RangeId,
        request: Request,
        context: &Context,
        timeout: Duration,
    ) -> Result<ForwardResponse, CallError> {
        let request = PipelineRequest { id: 0, request: Some(request), timeout_ms: 0 };
        self.forward_numbered(node, range, request, context, timeout).await
    }

    /// Like `forward`, for a request whose `id` a probe may refer to (see `resend`).
    pub(super) async fn forward_numbered(
        &self,
        node: NodeId,
        range: RangeId,
        request: PipelineRequest,
        context: &Context,
        timeout: Duration,
    ) -> Result<ForwardResponse, CallError> {
        // The peer gives up first, because its error may say that the request has had no effect.
        let response_time = RESPONSE_TIME + self.node.distances().round_trip_to(node);
        let peer_timeout = timeout - response_time.min(timeout / 10);
        let forward = Forward {
            range: range.0,
            timeout_ms: u32::try_from(peer_timeout.as_millis()).unwrap_or(u32::MAX),
            request: Some(request),
            sent_at: if context.is_session_generated { 0 } else { self.node.clock().0 },
            author: context.author.0,
            digest: context.digest,
            is_rewrite: context.is_rewrite,
            is_owner_only: context.is_owner_only,
            catalog_epoch: self.node.catalog().epoch(),
            incarnation: self.node.peer_incarnation(node).unwrap_or(0),
        };
        let response = self.node.call_peer(node, range, forward, timeout).await?;
        if response.has_restarted {
            // The request may have been a second copy of one that the earlier process executed.
            return Err(CallError::ConnectionLost);
        }
        Ok(response)
    }
}
