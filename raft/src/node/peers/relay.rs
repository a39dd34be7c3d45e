//! Sends client requests around a partial partition, along the paths that `routes` finds.
//!
//! Each relay makes the call as its own and returns the response, so a request is never duplicated. Raft
//! messages, heartbeats and replication are not relayed.

use std::time::Duration;

use prost::Message;
use quorate_cluster::transport::{CallError, Class, SendError};
use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use quorate_types::{NodeId, RangeId, boxed_future, probe};

use crate::node::peers::Peers;

impl Peers {
    pub(crate) async fn call_direct(
        &self,
        to: NodeId,
        class: Class,
        range: RangeId,
        body: Body,
        timeout: Duration,
    ) -> Result<Body, CallError> {
        tokio::select! {
            biased;
            result = self.calls.call(to, class, range.0, body, timeout) => result,
            () = self.await_disconnection(to) => Err(CallError::ConnectionLost),
        }
    }

    #[boxed_future]
    pub(crate) async fn call_relayed(
        &self,
        to: NodeId,
        class: Class,
        range: RangeId,
        body: Body,
        timeout: Duration,
    ) -> Result<Body, CallError> {
        let route = self.routes.get(to).ok_or(SendError::NotConnected)?;
        let relays = route.relays.into_iter().map(NodeId);
        let (relay, body) = relays
            .rfold((to, body), |(next, body), relay| (relay, relay_request(next, body, timeout)));
        if !self.is_connected_to(relay) {
            return Err(SendError::NotConnected.into());
        }
        match self.call_direct(relay, class, range, body, timeout).await? {
            Body::RelayFailed(failed) if failed.was_sent => Err(CallError::ConnectionLost),
            Body::RelayFailed(_) => Err(SendError::NotConnected.into()),
            response => Ok(response),
        }
    }

    /// Makes a call on behalf of a peer, and returns the response for that peer.
    #[boxed_future]
    pub(crate) async fn serve_relay(&self, range: RangeId, relay: wire::Relay) -> Body {
        let failed = |was_sent| Body::RelayFailed(wire::RelayFailed { was_sent });
        let (to, class) = (NodeId(relay.to), Class::by_size(&relay));
        let request = wire::Envelope::decode(relay.request).unwrap_or_default();
        let mut body = match request.body {
            Some(
                body @ (Body::Forward(_)
                | Body::Etcd(_)
                | Body::Transaction(_)
                | Body::Events(_)
                | Body::Backup(_)
                | Body::Relay(_)
                | Body::Eventual(_)),
            ) if self.is_connected_to(to) => body,
            Some(_) | None => return failed(false),
        };
        if let Body::Forward(forward) = &mut body {
            // The origin gets no heartbeats from the target, and may have missed its restart.
            let peers = self.states.lock();
            forward.incarnation = peers.get(&to).map_or(0, |peer| peer.incarnation);
        }
        let timeout = Duration::from_millis(u64::from(relay.timeout_ms));
        match self.call_direct(to, class, range, body, timeout).await {
            Ok(response) => {
                probe!("cluster: request relayed");
                response
            }
            Err(CallError::NotSent(_) | CallError::TooLarge { .. }) => failed(false),
            Err(CallError::ConnectionLost | CallError::TimedOut) => failed(true),
            Err(CallError::Refused(problem)) => {
                Body::Failure(wire::Failure { problem, answer_bytes: 0 })
            }
            Err(error @ CallError::ResponseTooLarge { bytes }) => {
                Body::Failure(wire::Failure { problem: error.to_string(), answer_bytes: bytes })
            }
        }
    }
}

/// A request that asks its receiver to call `to` with `body`.
fn relay_request(to: NodeId, body: Body, timeout: Duration) -> Body {
    let request = wire::Envelope { body: Some(body), ..wire::Envelope::default() };
    Body::Relay(wire::Relay {
        to: to.0,
        timeout_ms: u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX),
        request: request.encode_to_vec().into(),
    })
}
