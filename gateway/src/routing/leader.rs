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
use quorate_raft::{Group, ProposeError};
use quorate_types::{Effect, NodeId, Reason, RequestHandle};
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::response::Answer;
use crate::routing::attempt::{self, Policy, Prefer, ReplicaError, Search};

/// Initial time to wait for the response to a write before it is sent again.
const ANSWER_PATIENCE: Duration = Duration::from_millis(1_500);

/// Why one replica did not serve a request of the native API.
pub type Unserved = attempt::Unserved<GatewayError>;

impl ReplicaError for GatewayError {
    fn timed_out() -> GatewayError {
        GatewayError::TimedOut
    }

    fn too_large(error: &ProposeError) -> GatewayError {
        GatewayError::field("message", error.to_string())
    }

    fn memory_full(limit_bytes: usize) -> GatewayError {
        GatewayError::memory_full(limit_bytes)
    }
}

/// The routing parameters of a single-range request.
pub(crate) struct Errand<'a> {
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
    is_sent: bool,
    /// The last replica's error. A timeout never replaces another error, because it is the least informative.
    last: Option<GatewayError>,
}

impl Failures {
    fn not_now(&mut self, error: GatewayError) {
        if self.last.is_none() || error.reason() != Some(Reason::TimedOut) {
            self.last = Some(error);
        }
    }

    fn refused(&self, errand: &Errand<'_>, error: GatewayError) -> GatewayError {
        truthful(error, errand.handle.filter(|_| self.is_sent))
    }

    /// The error for a range that has ended. The caller retries on its successors.
    fn range_ended(&self, errand: &Errand<'_>) -> GatewayError {
        GatewayError::RangeEnded {
            range: errand.range.id,
            handle: errand.handle.filter(|_| self.is_sent),
        }
    }

    /// The error for a search in which no replica served the request.
    fn given_up(
        self,
        errand: &Errand<'_>,
        search: &Search<'_>,
        missing: Vec<NodeId>,
    ) -> GatewayError {
        let range = errand.range.id;
        if let (true, Some(handle)) = (self.is_sent, errand.handle) {
            return GatewayError::OutcomeUnknown { handle };
        }
        let needs_majority = matches!(errand.prefer, Prefer::Leader | Prefer::Here);
        if needs_majority && !attempt::has_majority(errand.range, &missing) {
            return GatewayError::NoMajority { range, missing };
        }
        self.last.unwrap_or(if search.has_tried() {
            GatewayError::NoLeader {
                range,
                missing,
                hint: None,
            }
        } else {
            GatewayError::TimedOut
        })
    }
}

/// Adjusts a write's final error if an attempt with the handle `lost` got no response. "No effect" is then
/// reported only if the range itself decided that outcome.
pub(crate) fn truthful(error: GatewayError, lost: Option<RequestHandle>) -> GatewayError {
    let is_decided = error.reason().is_some_and(decides);
    match lost {
        Some(handle) if !is_decided && error.effect() == Effect::None => {
            GatewayError::OutcomeUnknown { handle }
        }
        _ => error,
    }
}

/// Whether the reason is a write's outcome as decided by the range, as opposed to a failure to try it.
pub(crate) fn decides(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::BelowWindow
            | Reason::RequestIdReused
            | Reason::CompareFailed
            | Reason::QuotaExceeded
            | Reason::LeaseNotFound
            | Reason::LeaseLimit
            | Reason::ResponseTooLarge
            | Reason::AlreadyExists
    )
}

impl Gateway {
    /// Finds a replica that serves the request, and returns its response.
    ///
    /// `here` serves it on the local replica. `request` builds the message for another node.
    ///
    /// # Errors
    ///
    /// The error that the range committed, or, when the search ends, why no replica served the request.
    pub(crate) async fn route<T, Here, Served>(
        &self,
        errand: &Errand<'_>,
        here: Here,
        request: impl Fn() -> Request,
    ) -> Result<T, GatewayError>
    where
        T: Answer,
        Here: Fn(Arc<Group>) -> Served,
        Served: Future<Output = Result<T, Unserved>>,
    {
        let context = errand.context;
        if context.forwarded.is_some() {
            return Box::pin(self.serve_forwarded(errand, here)).await;
        }
        let policy = Policy::of_request(errand.prefer, context.arrived, context.deadline);
        let mut search = self.search(errand.range, policy);
        let mut failures = Failures::default();
        // A response may be lost in a partition that has since healed. A write has an ID, so it is safe to
        // resend.
        let mut patience = errand.handle.map(|_| ANSWER_PATIENCE);
        while let Some(node) = search.next().await {
            let served = if node == self.node_id() {
                self.try_here(errand, &here).await
            } else {
                // Boxed, so that this rarer path does not enlarge every request's future.
                Box::pin(self.try_there(node, errand, request(), patience)).await
            };
            match served {
                Ok(answer) => return Ok(answer),
                // The replica was removed during the read.
                Err(Unserved::Refused(GatewayError::RangeMoved { .. })) => {}
                Err(Unserved::Refused(GatewayError::RangeEnded { range, .. })) => {
                    let handle = errand.handle.filter(|_| failures.is_sent);
                    return Err(GatewayError::RangeEnded { range, handle });
                }
                Err(Unserved::Refused(error)) => return Err(failures.refused(errand, error)),
                Err(Unserved::Elsewhere { hint }) => search.hint(hint),
                Err(Unserved::NotNow(error)) => failures.not_now(error),
                Err(Unserved::Unknown) => {
                    // Back off, so that a write that is merely slow is not sent many times.
                    patience = patience.map(|patience| patience * 2);
                    failures.is_sent = true;
                    failures.not_now(GatewayError::TimedOut);
                }
            }
            if self.node().catalog().has_ended(errand.range.id) {
                return Err(failures.range_ended(errand));
            }
        }
        Err(failures.given_up(errand, &search, self.missing(errand.range)))
    }

    async fn try_here<T, Here, Served>(
        &self,
        errand: &Errand<'_>,
        here: &Here,
    ) -> Result<T, Unserved>
    where
        Here: Fn(Arc<Group>) -> Served,
        Served: Future<Output = Result<T, Unserved>>,
    {
        let Some(group) = self.node().group(errand.range.id) else {
            return Err(Unserved::Elsewhere { hint: None });
        };
        if errand.prefer == Prefer::Leader {
            if !group.is_leader() {
                return Err(Unserved::Elsewhere {
                    hint: group.leader(),
                });
            }
            let forwarded = errand.context.forwarded;
            group.count_writer(forwarded.map_or(self.node_id(), |it| it.from));
        }
        here(group).await
    }

    /// Makes the single attempt at a request that another gateway forwarded.
    async fn serve_forwarded<T, Here, Served>(
        &self,
        errand: &Errand<'_>,
        here: Here,
    ) -> Result<T, GatewayError>
    where
        Here: Fn(Arc<Group>) -> Served,
        Served: Future<Output = Result<T, Unserved>>,
    {
        let range = errand.range.id;
        self.try_here(errand, &here)
            .await
            .map_err(|unserved| match unserved {
                Unserved::Refused(error) | Unserved::NotNow(error) => error,
                Unserved::Elsewhere { hint } if self.node().group(range).is_some() => {
                    GatewayError::NoLeader {
                        range,
                        missing: self.missing(errand.range),
                        hint,
                    }
                }
                Unserved::Elsewhere { .. } => GatewayError::RangeMoved { range },
                Unserved::Unknown => match errand.handle {
                    Some(handle) => GatewayError::OutcomeUnknown { handle },
                    None => GatewayError::TimedOut,
                },
            })
    }

    async fn try_there<T: Answer>(
        &self,
        node: NodeId,
        errand: &Errand<'_>,
        request: Request,
        patience: Option<Duration>,
    ) -> Result<T, Unserved> {
        let (range, deadline) = (errand.range.id, errand.context.deadline);
        let left = deadline.saturating_duration_since(Instant::now());
        let wait = patience.map_or(left, |patience| left.min(patience));
        let asking = self.forward_again(node, range, request, errand.context, [left, wait]);
        match asking.await {
            Ok(response) => self.judge(errand, node, response),
            Err(CallError::NotSent(_)) => Err(Unserved::Elsewhere { hint: None }),
            Err(CallError::Lost | CallError::TimedOut | CallError::Refused(_)) => {
                Err(Unserved::Unknown)
            }
            Err(error @ (CallError::TooLarge { .. } | CallError::AnswerTooLarge { .. })) => {
                Err(Unserved::Refused(match (errand.handle, &error) {
                    // The write was executed, but its response is too large to send.
                    (Some(handle), CallError::AnswerTooLarge { .. }) => {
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
    fn judge<T: Answer>(
        &self,
        errand: &Errand<'_>,
        node: NodeId,
        answer: ForwardResponse,
    ) -> Result<T, Unserved> {
        let hint = (answer.leader_hint > 0).then_some(NodeId(answer.leader_hint));
        if answer.has_ended {
            self.node().note_ended(errand.range.id);
        }
        let response = answer.response.and_then(|response| response.response);
        let error = match response {
            Some(Response::Error(error)) => GatewayError::Remote(Box::new(error)),
            Some(response) => {
                let answer = T::unpack(response).ok_or_else(|| unexpected(node))?;
                // With regions, a nearby follower must not replace the leader in the cache.
                if errand.prefer == Prefer::Leader || !self.node().distances().has_regions() {
                    self.served_by(errand.range.id, node);
                }
                return Ok(answer);
            }
            None => return Err(unexpected(node)),
        };
        Err(match (error.reason(), error.effect()) {
            (Some(Reason::NoLeader | Reason::RangeMoved | Reason::NodeStopping), Effect::None) => {
                Unserved::Elsewhere { hint }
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
            ) => Unserved::NotNow(error),
            (Some(Reason::TimedOut), Effect::Unknown | Effect::Applied) => Unserved::Unknown,
            _ => Unserved::Refused(error),
        })
    }
}

fn unexpected(node: NodeId) -> Unserved {
    Unserved::Refused(GatewayError::Internal {
        what: format!("node {node} returned an unexpected response type"),
        effect: Effect::Unknown,
    })
}

#[cfg(test)]
mod tests {
    use quorate_types::{ClientId, RangeId, RequestId};

    use super::*;

    #[test]
    fn only_a_range_decides_that_a_lost_write_was_not_done() {
        let range = RangeId(7);
        let request = RequestId {
            client: ClientId(1),
            sequence: 2,
        };
        let lost = Some(RequestHandle { range, request });
        let no_leader = || GatewayError::NoLeader {
            range,
            missing: Vec::new(),
            hint: None,
        };
        assert_eq!(truthful(no_leader(), None).effect(), Effect::None);
        assert_eq!(truthful(no_leader(), lost).effect(), Effect::Unknown);
        let decided = GatewayError::Remote(Box::new(quorate_proto::v1::Error {
            reason: Reason::CompareFailed.to_string(),
            effect: Effect::None.to_string(),
            ..quorate_proto::v1::Error::default()
        }));
        assert_eq!(truthful(decided, lost).effect(), Effect::None);
    }
}
