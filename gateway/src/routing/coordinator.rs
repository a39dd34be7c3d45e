//! Forwards an eventual request to a coordinator, if this node should not coordinate it itself.
//!
//! Coordination is in `quorate_eventual`. `leader` routes strong requests.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_cluster::catalog::RangeView;
use quorate_cluster::transport::CallError;
use quorate_eventual::EventualError;
use quorate_proto::internal::ForwardResponse;
use quorate_proto::v1::{pipeline_request::Request, pipeline_response::Response};
use quorate_types::{Copies, Effect, probe};

use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::response::OperationResponse;
use crate::routing::Router;
use crate::routing::coordinator_choice::Quorum;

/// The hedging delay for reads. A coordinator that has not responded by then may have just become
/// unreachable, so the next one is asked too. The first success counts, not the first response.
const READ_HEDGE_DELAY: Duration = Duration::from_millis(100);

/// Whether a request may be sent to a second coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResendPolicy {
    /// Never, once the first may have received it.
    Never,
    /// If the first one's response is lost.
    WhenLost,
    /// Also if the first one is slow.
    WhenSlow,
}

impl Router {
    /// Forwards a read to a coordinator; `None`: serve it locally.
    pub(crate) async fn forward_read<T: OperationResponse>(
        &self,
        range: &RangeView,
        context: &Context,
        quorum: Quorum,
        request: impl Fn() -> Request,
    ) -> Result<Option<T>, GatewayError> {
        // A read has no effect, so lost attempts do not matter.
        let lost = AtomicBool::new(false);
        self.forward_to_coordinator(range, context, quorum, ResendPolicy::WhenSlow, &lost, request)
            .await
    }

    /// Like `forward_read`, for a page of a scan or query. Pages are large, so they are forwarded only in a
    /// partial partition.
    pub(crate) async fn forward_page<T: OperationResponse>(
        &self,
        range: &RangeView,
        context: &Context,
        copies: Copies,
        request: impl Fn() -> Request,
    ) -> Result<Option<T>, GatewayError> {
        if !self.has_relayed_replica(range) {
            return Ok(None);
        }
        // Stand-ins serve no pages.
        let quorum = Quorum { copies, strict: true, is_write: false };
        Box::pin(self.forward_read(range, context, quorum, request)).await
    }

    /// Forwards the request to a coordinator; `None`: serve it locally. Sets `lost` if a node may have
    /// received the request but did not respond, so that a later attempt's result does not tell the whole
    /// outcome.
    pub(crate) async fn forward_to_coordinator<T: OperationResponse>(
        &self,
        range: &RangeView,
        context: &Context,
        quorum: Quorum,
        resend_policy: ResendPolicy,
        lost: &AtomicBool,
        request: impl Fn() -> Request,
    ) -> Result<Option<T>, GatewayError> {
        if context.forwarded.is_some() {
            return Ok(None);
        }
        let mut others = self.coordinators(range, quorum).into_iter();
        if others.len() == 0 {
            // Return early, because even an empty `FuturesUnordered` allocates the space for one call.
            return Ok(None);
        }
        let send = |node| self.forward(node, range.id, request(), context);
        let mut in_flight = FuturesUnordered::new();
        let mut refusal = None;
        loop {
            if in_flight.is_empty() {
                let Some(node) = others.next() else {
                    return refusal.map_or(Ok(None), Err);
                };
                in_flight.push(send(node));
            }
            let hedge_timer = tokio::time::sleep(READ_HEDGE_DELAY);
            let response = tokio::select! {
                biased;
                Some(response) = in_flight.next() => response,
                () = hedge_timer, if resend_policy == ResendPolicy::WhenSlow && others.len() > 0 => {
                    in_flight.extend(others.next().map(send));
                    continue;
                }
            };
            match response {
                Ok(response) => {
                    let has_ended = response.has_ended;
                    let response = unpack_response(response);
                    // Only retry if there was no effect: another coordinator would give the write a new dot.
                    let had_no_effect = |error: &GatewayError| error.effect() == Effect::None;
                    if has_ended && response.as_ref().is_err_and(had_no_effect) {
                        self.node.record_ended(range.id);
                        let (range, handle) = (range.id, None);
                        return Err(GatewayError::RangeEnded { range, handle });
                    }
                    match response {
                        // A coordinator that reaches too few replicas responds sooner than one that must ask them.
                        Err(error) if !in_flight.is_empty() => {
                            probe!(
                                "routing: a hedged read is refused while another attempt is in flight"
                            );
                            refusal = Some(error);
                        }
                        response => return response,
                    }
                }
                Err(
                    CallError::NotSent(_)
                    | CallError::Refused(_)
                    | CallError::TooLarge { .. }
                    | CallError::ResponseTooLarge { .. },
                ) => {}
                Err(CallError::ConnectionLost | CallError::TimedOut)
                    if resend_policy != ResendPolicy::Never && !context.is_expired() =>
                {
                    probe!("retry: coordinator lost");
                    lost.store(true, Ordering::Relaxed);
                }
                Err(CallError::ConnectionLost | CallError::TimedOut) => {
                    let timeout =
                        if quorum.is_write { outcome_unknown() } else { GatewayError::TimedOut };
                    return Err(refusal.unwrap_or(timeout));
                }
            }
        }
    }
}

/// The error for a write that a coordinator may have accepted without responding.
fn outcome_unknown() -> GatewayError {
    EventualError::CoordinatorLost.into()
}

/// Adjusts the result of a write after an earlier attempt was lost. That attempt may have taken effect, so no
/// error may claim otherwise.
pub(crate) fn adjust_for_lost_attempt<T>(
    result: Result<T, GatewayError>,
    lost: &AtomicBool,
) -> Result<T, GatewayError> {
    match result {
        Err(error) if lost.load(Ordering::Relaxed) && error.effect() == Effect::None => {
            Err(outcome_unknown())
        }
        result => result,
    }
}

/// Unpacks a coordinator's response.
fn unpack_response<T: OperationResponse>(
    response: ForwardResponse,
) -> Result<Option<T>, GatewayError> {
    match response.response.and_then(|response| response.response) {
        Some(Response::Error(error)) => Err(GatewayError::Remote(Box::new(error))),
        Some(response) => Ok(T::unpack(response)),
        None => Err(GatewayError::internal("the coordinator returned an empty response")),
    }
}
