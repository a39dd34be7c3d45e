//! Recognizes ranges that have ended in a split or merge, and waits for their successors.

use std::time::Duration;

use quorate_eventual::EventualError;
use quorate_proto::v1;
use quorate_types::{RangeId, RequestHandle};

use crate::request::errors::GatewayError;
use crate::routing::Router;
use crate::routing::leader::adjust_error_effect;

/// Pause between two attempts on a range that is being merged.
const MERGE_RETRY_PAUSE: Duration = Duration::from_millis(10);

/// Rewrites a batch's errors so that none claims "no effect" for a write that a range may have applied before
/// it ended.
pub(crate) fn adjust_batch_errors(batch: &mut v1::BatchResponse, lost: Option<RequestHandle>) {
    if lost.is_none() {
        return;
    }
    let failed = batch.results.iter_mut();
    for error in failed.filter_map(|result| result.error.as_mut()) {
        let original = GatewayError::Remote(Box::new(std::mem::take(error)));
        *error = v1::Error::from(adjust_error_effect(original, lost));
    }
}

impl Router {
    /// Pauses briefly if a range has ended for a merge, and the merged range is not serving yet.
    pub(crate) async fn wait_for_successors(&self, range: RangeId) {
        if self.node.catalog().serves(range) {
            tokio::time::sleep(MERGE_RETRY_PAUSE).await;
        }
    }

    /// Converts a read error. If the range has ended meanwhile, returns `RangeEnded`, so that the request is
    /// retried on its successors.
    pub(crate) fn convert_read_error(&self, error: EventualError, range: RangeId) -> GatewayError {
        let is_final = matches!(
            error,
            EventualError::TooManyCopies(_)
                | EventualError::Context(_)
                | EventualError::Evaluate(_)
                | EventualError::StaleDisk
        );
        if is_final || !self.has_ended(range) {
            return error.into();
        }
        GatewayError::RangeEnded { range, handle: None }
    }

    /// Whether a range has ended, according to the local replica or the catalog.
    pub(crate) fn has_ended(&self, range: RangeId) -> bool {
        let group = self.node.group(range);
        group.is_some_and(|group| group.has_ended()) || self.node.catalog().has_ended(range)
    }
}
