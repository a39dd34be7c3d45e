//! The request types between nodes, each with its response type and connection class.
//!
//! Appends, votes and snapshots are not here: their senders choose the connection per message.

use std::time::Duration;

use quorate_proto::internal::envelope::Body;
use quorate_proto::internal::eventual_request::Request as Eventual;
use quorate_proto::internal::{
    BackupAnswer, BackupCall, CatalogUpdate, CatalogUpdated, EtcdAnswer, EtcdCall, EventsRequest,
    EventsResponse, EventualRequest, EventualResponse, Forward, ForwardResponse, ReplaceVoter,
    ReplaceVoterResponse, StatusRequest, StatusResponse, TransactionAnswer, TransactionStep,
};
use quorate_types::{NodeId, RangeId};

use super::{CallError, Calls, Class};

/// A pseudo range ID that addresses the node itself.
pub const NODE: RangeId = RangeId(0);

/// A request to another node.
pub trait PeerRequest: Sized {
    /// The response type.
    type Answer;

    /// The connection that the request uses.
    fn class(&self) -> Class;

    /// Wraps the request in a message body.
    fn into_body(self) -> Body;

    /// Extracts the response. Returns `None` if the body has another type.
    fn response(body: Body) -> Option<Self::Answer>;

    /// Extracts the response.
    ///
    /// # Errors
    ///
    /// [`CallError::Refused`] if the body has another type.
    fn expect_response(body: Body) -> Result<Self::Answer, CallError> {
        Self::response(body)
            .ok_or_else(|| CallError::Refused("unexpected response type".to_owned()))
    }
}

/// Implements [`PeerRequest`] from the request type, its class, and the body variants of request
/// and response.
macro_rules! peer_requests {
    ($($request:ty, $class:expr, $wrap:path => $response:ty, $pattern:pat => $value:expr;)+) => {$(
        impl PeerRequest for $request {
            type Answer = $response;

            fn class(&self) -> Class {
                $class(self)
            }

            fn into_body(self) -> Body {
                $wrap(self.into())
            }

            fn response(body: Body) -> Option<$response> {
                match body {
                    $pattern => Some($value),
                    _ => None,
                }
            }
        }
    )+};
}

peer_requests! {
    Forward, Class::by_size,
        Body::Forward => ForwardResponse, Body::ForwardResponse(told) => *told;
    EtcdCall, Class::by_size,
        Body::Etcd => EtcdAnswer, Body::EtcdAnswer(told) => *told;
    TransactionStep, Class::by_size,
        Body::Transaction => TransactionAnswer, Body::TransactionAnswer(told) => *told;
    EventualRequest, eventual_class,
        Body::Eventual => EventualResponse, Body::EventualResponse(told) => *told;
    BackupCall, |_| Class::Bulk, Body::Backup => BackupAnswer, Body::BackupAnswer(told) => *told;
    EventsRequest, |_| Class::Bulk,
        Body::Events => EventsResponse, Body::EventsResponse(told) => *told;
    StatusRequest, |_| Class::Bulk,
        Body::Status => StatusResponse, Body::StatusResponse(told) => *told;
    CatalogUpdate, |_| Class::Bulk,
        Body::CatalogUpdate => CatalogUpdated, Body::CatalogUpdated(told) => told;
    ReplaceVoter, |_| Class::Consensus,
        Body::ReplaceVoter => ReplaceVoterResponse, Body::ReplaceVoterResponse(told) => told;
}

/// Client reads and writes are latency-sensitive; hinted handoff and repair can wait.
fn eventual_class(request: &EventualRequest) -> Class {
    match &request.request {
        Some(
            Eventual::Stores(_)
            | Eventual::Fetch(_)
            | Eventual::Fetches(_)
            | Eventual::Page(_)
            | Eventual::Decide(_)
            | Eventual::Ladder(_)
            | Eventual::Collect(_),
        ) => Class::Consensus,
        Some(
            Eventual::HandOver(_)
            | Eventual::Join(_)
            | Eventual::TreeRoot(_)
            | Eventual::TreeLeaves(_)
            | Eventual::TreeKeys(_)
            | Eventual::ClockMerge(_)
            | Eventual::StartsAsked(_)
            | Eventual::SplitStatus(_)
            | Eventual::Chunk(_)
            | Eventual::NextChunk(_)
            | Eventual::RepairNow(_),
        )
        | None => Class::Bulk,
    }
}

impl Calls {
    /// Sends a request to a node, about a range or the node itself ([`NODE`]), and waits for the
    /// response.
    ///
    /// # Errors
    ///
    /// [`CallError`], which shows whether the peer may have executed the request.
    pub async fn request<Q: PeerRequest>(
        &self,
        to: NodeId,
        range: RangeId,
        request: Q,
        timeout: Duration,
    ) -> Result<Q::Answer, CallError> {
        let (class, body) = (request.class(), request.into_body());
        let response = self.call(to, class, range.0, body, timeout).await?;
        Q::expect_response(response)
    }
}
