//! Routes a single-range request to a local or remote replica, and retries until the deadline. `attempt`
//! chooses the replicas; the caller's closure does the work on a local one.
//!
//! A write carries the same request ID on all attempts, so it is applied once. After an attempt's response is
//! lost, no error may claim "no effect" unless the range itself committed that outcome. A forwarded request
//! is tried once, locally.

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::RangeView;
use quorate_cluster::transport::CallError;
use quorate_proto::internal::ForwardResponse;
use quorate_proto::v1::{pipeline_request::Request, pipeline_response::Response};
use quorate_raft::{DiskFull, Group, ProposeError};
use quorate_types::{Effect, NodeId, Reason, RequestHandle};

use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::response::OperationResponse;
use crate::routing::Router;
use crate::routing::attempt::{self, Policy, Prefer, ReplicaError, Search};
use crate::timers::RESPONSE_TIMEOUT;

/// Why one replica did not serve a request of the native API.
pub type AttemptError = attempt::AttemptError<GatewayError>;

impl ReplicaError for GatewayError {
    fn timed_out() -> GatewayError {
        GatewayError::TimedOut
    }

    fn too_large(error: &ProposeError) -> GatewayError {
        GatewayError::field("message", error.to_string())
    }

    fn disk_full(error: DiskFull) -> GatewayError {
        error.into()
    }

    fn memory_full(limit_bytes: usize) -> GatewayError {
        GatewayError::memory_full(limit_bytes)
    }
}

/// The routing parameters of a single-range request.
pub(crate) struct RouteParams<'a> {
    /// The range whose replicas are tried.
    pub range: &'a RangeView,
    /// Which replica is tried first.
    pub prefer: Prefer,
    /// The handle of a write, for the error that reports an unknown outcome.
    pub handle: Option<RequestHandle>,
    /// Deadline and origin.
    pub context: &'a Context,
}

/// A summary of the failed attempts of one request.
#[derive(Default)]
struct Failures {
    /// One of them may have taken effect.
    may_be_applied: bool,
    /// The last replica's error. A timeout never replaces another error, because it is the least informative.
    last: Option<GatewayError>,
}

impl Failures {
    fn record_retryable(&mut self, error: GatewayError) {
        if self.last.is_none() || error.reason() != Some(Reason::TimedOut) {
            self.last = Some(error);
        }
    }

    fn rejection_error(&self, route: &RouteParams<'_>, error: GatewayError) -> GatewayError {
        adjust_error_effect(error, route.handle.filter(|_| self.may_be_applied))
    }

    /// The error for a range that has ended. The caller retries on its successors.
    fn range_ended(&self, route: &RouteParams<'_>) -> GatewayError {
        GatewayError::RangeEnded {
            range: route.range.id,
            handle: route.handle.filter(|_| self.may_be_applied),
        }
    }

    /// The error for a search in which no replica served the request.
    fn final_error(
        self,
        route: &RouteParams<'_>,
        search: &Search<'_>,
        missing: Vec<NodeId>,
    ) -> GatewayError {
        let range = route.range.id;
        if let (true, Some(handle)) = (self.may_be_applied, route.handle) {
            return GatewayError::OutcomeUnknown { handle };
        }
        let needs_majority = matches!(route.prefer, Prefer::Leader | Prefer::Local);
        if needs_majority && !attempt::has_majority(route.range, &missing) {
            return GatewayError::NoMajority { range, missing };
        }
        self.last.unwrap_or(if search.has_tried() {
            GatewayError::NoLeader { range, missing, hint: None }
        } else {
            GatewayError::TimedOut
        })
    }
}

/// Adjusts a write's final error if an attempt with the handle `lost` got no response. "No effect" is then
/// reported only if the range itself decided that outcome.
pub(crate) fn adjust_error_effect(
    error: GatewayError,
    lost: Option<RequestHandle>,
) -> GatewayError {
    let is_decided = error.reason().is_some_and(is_range_decision);
    match lost {
        Some(handle) if !is_decided && error.effect() == Effect::None => {
            GatewayError::OutcomeUnknown { handle }
        }
        _ => error,
    }
}

/// Whether the reason is a write's outcome as decided by the range, as opposed to a failure to try it.
pub(crate) fn is_range_decision(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::BelowWindow
            | Reason::RequestIdReused
            | Reason::ClockSkew
            | Reason::CompareFailed
            | Reason::QuotaExceeded
            | Reason::KeyNotFound
            | Reason::LeaseNotFound
            | Reason::LeaseLimit
            | Reason::TooManySiblings
            | Reason::CounterOverflow
            | Reason::ResponseTooLarge
            | Reason::AlreadyExists
    )
}

impl Router {
    /// Finds a replica that serves the request, and returns its response.
    ///
    /// `serve_local` serves it on the local replica. `request` builds the message for another node.
    ///
    /// # Errors
    ///
    /// The error that the range committed, or, when the search ends, why no replica served the request.
    pub(crate) async fn route<T, ServeLocal, LocalFuture>(
        &self,
        route: &RouteParams<'_>,
        serve_local: ServeLocal,
        request: impl Fn() -> Request,
    ) -> Result<T, GatewayError>
    where
        T: OperationResponse,
        ServeLocal: Fn(Arc<Group>) -> LocalFuture,
        LocalFuture: Future<Output = Result<T, AttemptError>>,
    {
        let context = route.context;
        if context.forwarded.is_some() {
            return Box::pin(self.serve_forwarded(route, serve_local)).await;
        }
        let policy = Policy::for_request(route.prefer, context.arrived, context.deadline);
        let mut search = self.search(route.range, policy);
        let mut failures = Failures::default();
        // A response may be lost in a partition that has since healed. A write has an ID, so it is safe to
        // resend.
        let mut probe_after = route.handle.map(|_| RESPONSE_TIMEOUT);
        while let Some(node) = search.next().await {
            let result = if node == self.node.node_id() {
                self.try_local(route, &serve_local).await
            } else {
                // Boxed, so that this rarer path does not enlarge every request's future.
                Box::pin(self.try_remote(node, route, request(), probe_after)).await
            };
            match result {
                Ok(reply) => return Ok(reply),
                // The replica was removed during the read.
                Err(AttemptError::Rejected(GatewayError::RangeMoved { .. })) => {}
                Err(AttemptError::Rejected(GatewayError::RangeEnded { range, .. })) => {
                    let handle = route.handle.filter(|_| failures.may_be_applied);
                    return Err(GatewayError::RangeEnded { range, handle });
                }
                Err(AttemptError::Rejected(error)) => {
                    return Err(failures.rejection_error(route, error));
                }
                Err(AttemptError::Redirect { hint }) => search.hint(hint),
                Err(AttemptError::Retryable(error)) => failures.record_retryable(error),
                Err(AttemptError::Unknown) => {
                    // Back off, because not every probe can recognize a write that is merely slow.
                    probe_after = probe_after.map(|delay| delay.saturating_mul(2));
                    failures.may_be_applied = true;
                    failures.record_retryable(GatewayError::TimedOut);
                }
            }
            if self.node.catalog().has_ended(route.range.id) {
                return Err(failures.range_ended(route));
            }
        }
        Err(failures.final_error(route, &search, self.unreachable_replicas(route.range)))
    }

    async fn try_local<T, ServeLocal, LocalFuture>(
        &self,
        route: &RouteParams<'_>,
        serve_local: &ServeLocal,
    ) -> Result<T, AttemptError>
    where
        ServeLocal: Fn(Arc<Group>) -> LocalFuture,
        LocalFuture: Future<Output = Result<T, AttemptError>>,
    {
        let Some(group) = self.node.group(route.range.id) else {
            return Err(AttemptError::Redirect { hint: None });
        };
        if route.prefer == Prefer::Leader {
            if !group.is_leader() {
                return Err(AttemptError::Redirect { hint: group.leader() });
            }
            let forwarded = route.context.forwarded;
            group.record_request_origin(
                forwarded.map_or(self.node.node_id(), |forwarded| forwarded.from),
            );
        }
        serve_local(group).await
    }

    /// Makes the single attempt at a request that another gateway forwarded.
    async fn serve_forwarded<T, ServeLocal, LocalFuture>(
        &self,
        route: &RouteParams<'_>,
        serve_local: ServeLocal,
    ) -> Result<T, GatewayError>
    where
        ServeLocal: Fn(Arc<Group>) -> LocalFuture,
        LocalFuture: Future<Output = Result<T, AttemptError>>,
    {
        let range = route.range.id;
        self.try_local(route, &serve_local).await.map_err(|failure| match failure {
            AttemptError::Rejected(error) | AttemptError::Retryable(error) => error,
            AttemptError::Redirect { hint } if self.node.group(range).is_some() => {
                GatewayError::NoLeader {
                    range,
                    missing: self.unreachable_replicas(route.range),
                    hint,
                }
            }
            AttemptError::Redirect { .. } => GatewayError::RangeMoved { range },
            AttemptError::Unknown => match route.handle {
                Some(handle) => GatewayError::OutcomeUnknown { handle },
                None => GatewayError::TimedOut,
            },
        })
    }

    async fn try_remote<T: OperationResponse>(
        &self,
        node: NodeId,
        route: &RouteParams<'_>,
        request: Request,
        probe_after: Option<Duration>,
    ) -> Result<T, AttemptError> {
        let RouteParams { range, context, .. } = *route;
        let result = if let Some(probe_after) = probe_after {
            self.forward_write(node, range, request, context, probe_after).await
        } else {
            self.forward(node, range.id, request, context).await
        };
        match result {
            Ok(response) => self.classify_response(route, node, response),
            Err(CallError::NotSent(_)) => Err(AttemptError::Redirect { hint: None }),
            Err(CallError::ConnectionLost | CallError::TimedOut | CallError::Refused(_)) => {
                Err(AttemptError::Unknown)
            }
            Err(error @ (CallError::TooLarge { .. } | CallError::ResponseTooLarge { .. })) => {
                Err(AttemptError::Rejected(match (route.handle, &error) {
                    // The write was executed, but its response is too large to send.
                    (Some(handle), CallError::ResponseTooLarge { .. }) => {
                        GatewayError::OutcomeUnknown { handle }
                    }
                    _ => GatewayError::field(
                        "message",
                        format!("{error}; request less data at a time"),
                    ),
                }))
            }
        }
    }

    /// Classifies another node's response for the search.
    fn classify_response<T: OperationResponse>(
        &self,
        route: &RouteParams<'_>,
        node: NodeId,
        reply: ForwardResponse,
    ) -> Result<T, AttemptError> {
        let hint = (reply.leader_hint > 0).then_some(NodeId(reply.leader_hint));
        if reply.has_ended {
            self.node.record_ended(route.range.id);
        }
        let response = reply.response.and_then(|response| response.response);
        let error = match response {
            Some(Response::Error(error)) => GatewayError::Remote(Box::new(error)),
            Some(response) => {
                let reply = T::unpack(response).ok_or_else(|| unexpected_response(node))?;
                // With regions, a nearby follower must not replace the leader in the cache.
                if route.prefer == Prefer::Leader || !self.node.distances().has_regions() {
                    self.record_served_by(route.range.id, node);
                }
                return Ok(reply);
            }
            None => return Err(unexpected_response(node)),
        };
        Err(match (error.reason(), error.effect()) {
            (Some(Reason::NoLeader | Reason::RangeMoved | Reason::NodeStopping), Effect::None) => {
                AttemptError::Redirect { hint }
            }
            (
                Some(
                    Reason::NoMajority
                    | Reason::NotCaughtUp
                    | Reason::StalenessExceeded
                    | Reason::IndexBuilding
                    | Reason::TimedOut,
                ),
                Effect::None,
            ) => AttemptError::Retryable(error),
            (Some(Reason::TimedOut), Effect::Unknown | Effect::Applied) => AttemptError::Unknown,
            _ => AttemptError::Rejected(error),
        })
    }
}

fn unexpected_response(node: NodeId) -> AttemptError {
    AttemptError::Rejected(GatewayError::Internal {
        what: format!("node {node} returned an unexpected response type"),
        effect: Effect::Unknown,
    })
}

#[cfg(test)]
mod tests {
    use quorate_types::{ClientId, RangeId, RequestId};

    use super::*;

    #[test]
    fn lost_write_has_unknown_effect_unless_the_range_decided() {
        let range = RangeId(7);
        let request = RequestId { client: ClientId(1), sequence: 2 };
        let lost = Some(RequestHandle { range, request });
        let no_leader = || GatewayError::NoLeader { range, missing: Vec::new(), hint: None };
        assert_eq!(adjust_error_effect(no_leader(), None).effect(), Effect::None);
        assert_eq!(adjust_error_effect(no_leader(), lost).effect(), Effect::Unknown);
        let decided = GatewayError::Remote(Box::new(quorate_proto::v1::Error {
            reason: Reason::CompareFailed.to_string(),
            effect: Effect::None.to_string(),
            ..quorate_proto::v1::Error::default()
        }));
        assert_eq!(adjust_error_effect(decided, lost).effect(), Effect::None);
    }
}
