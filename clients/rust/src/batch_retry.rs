//! Retries of partially applied batches. Operations succeed or fail individually, so retryable
//! errors arrive inside a successful response. The batch is resent with the same request ID, and
//! ranges that already applied their part return the stored result.

use quorate_proto::v1;
use quorate_proto::v1::operation::Operation;
use quorate_types::{Effect, Reason};

use crate::failure::{Failure, error_from_wire};
use crate::request::{Request, Response};
use crate::retry::is_transient;

/// Returns a retryable error from a batch response, if any. Prefers one whose operation may have
/// had an effect.
pub(crate) fn retryable_failure(response: &Response) -> Option<Failure> {
    let Response::Batch(batch) = response else {
        return None;
    };
    let errors = batch.results.iter().filter_map(|result| result.error.clone());
    errors
        .map(error_from_wire)
        .filter(is_transient)
        .max_by_key(|error| error.fate.effect != Effect::None)
        .map(|error| Failure::Refused(Box::new(error)))
}

/// Whether a range rejected its part of a batch because the request ID belongs to a different write.
pub(crate) fn has_reused_id(response: &Response) -> bool {
    let Response::Batch(batch) = response else {
        return false;
    };
    let mut errors = batch.results.iter().flat_map(|result| &result.error);
    errors.any(|error| error.reason == Reason::RequestIdReused.as_str())
}

/// Marks the effect of failed writes as unknown, because an earlier attempt may have applied them.
pub(crate) fn mark_effects_unknown(request: &Request, response: &mut Response) {
    let (Request::Batch(request), Response::Batch(response)) = (request, response) else {
        return;
    };
    for (operation, result) in request.operations.iter().zip(&mut response.results) {
        let is_write =
            matches!(operation.operation, Some(Operation::Put(_) | Operation::Delete(_)));
        if let Some(v1::Error { effect, .. }) = result.error.as_mut().filter(|_| is_write) {
            Effect::Unknown.as_str().clone_into(effect);
        }
    }
}
