//! Sends one request to a peer, and gives up if the peer becomes unreachable.

use std::time::Duration;

use quorate_cluster::transport::{CallError, PeerRequest, SendError};
use quorate_proto::internal::{Forward, ForwardResponse};
use quorate_proto::v1::{PipelineRequest, pipeline_request::Request};
use quorate_types::{NodeId, RangeId};

use crate::gateway::Gateway;
use crate::request::context::Context;

/// Interval at which a waiting request checks that its peer is still reachable.
const PEER_CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl Gateway {
    /// Sends a peer a request about a range. It does not send to an unreachable peer, and stops waiting for
    /// one that becomes unreachable.
    ///
    /// # Errors
    ///
    /// A [`CallError`], which states whether the peer may have executed the request.
    pub async fn call_peer<Q: PeerRequest>(
        &self,
        node: NodeId,
        range: RangeId,
        request: Q,
        timeout: Duration,
    ) -> Result<Q::Answer, CallError> {
        if !self.node().peer_reachable(node) {
            return Err(SendError::NotConnected.into());
        }
        let call = self.node().request(node, range, request, timeout);
        tokio::pin!(call);
        loop {
            match tokio::time::timeout(PEER_CHECK_INTERVAL, &mut call).await {
                Ok(result) => return result,
                Err(_) if !self.node().peer_reachable(node) => {
                    return Err(CallError::ConnectionLost);
                }
                Err(_) => {}
            }
        }
    }

    /// Forwards a client's single-range request to a peer's gateway.
    ///
    /// # Errors
    ///
    /// As [`Gateway::call_peer`].
    pub(crate) async fn forward(
        &self,
        node: NodeId,
        range: RangeId,
        request: Request,
        context: &Context,
        timeout: Duration,
    ) -> Result<ForwardResponse, CallError> {
        self.forward_with_wait(node, range, request, context, [timeout; 2])
            .await
    }

    /// Like `forward`, for callers that may resend early: the peer has `timeout` to execute the request, but
    /// this call waits only `wait` for the response.
    pub(crate) async fn forward_with_wait(
        &self,
        node: NodeId,
        range: RangeId,
        request: Request,
        context: &Context,
        [timeout, wait]: [Duration; 2],
    ) -> Result<ForwardResponse, CallError> {
        let forward = Forward {
            range: range.0,
            timeout_ms: u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX),
            request: Some(PipelineRequest {
                id: 0,
                request: Some(request),
                timeout_ms: 0,
            }),
            sent_at: self.node().clock().0,
            author: context.author.0,
            digest: context.digest,
            incarnation: self.node().peer_incarnation(node).unwrap_or(0),
        };
        let response = self.call_peer(node, range, forward, wait).await?;
        if response.has_restarted {
            // The request may have been a second copy of one that the earlier process executed.
            return Err(CallError::ConnectionLost);
        }
        Ok(response)
    }
}
