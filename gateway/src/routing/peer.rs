//! Forwards one client request to a peer's gateway.

use quorate_cluster::transport::CallError;
use quorate_proto::internal::{Forward, ForwardResponse};
use quorate_proto::v1::{PipelineRequest, pipeline_request::Request};
use quorate_types::{NodeId, RangeId};

use crate::request::context::Context;
use crate::request::deadline::without_response_time;
use crate::routing::Router;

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
    ) -> Result<ForwardResponse, CallError> {
        let request = PipelineRequest { id: 0, request: Some(request), timeout_ms: 0 };
        self.forward_numbered(node, range, request, context).await
    }

    /// Like `forward`, for a request whose `id` a probe may refer to (see `resend`).
    pub(super) async fn forward_numbered(
        &self,
        node: NodeId,
        range: RangeId,
        request: PipelineRequest,
        context: &Context,
    ) -> Result<ForwardResponse, CallError> {
        // The peer gives up first, because its error may say that the request has had no effect.
        let timeout = context.remaining();
        let round_trip = self.node.distances().round_trip_to(node).min(timeout / 10);
        let peer_timeout = without_response_time(timeout) - round_trip;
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
