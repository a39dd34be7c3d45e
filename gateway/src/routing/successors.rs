//! Recognizes ranges that have ended in a split or merge, and waits for their successors.

use quorate_eventual::EventualError;
use quorate_proto::v1;
use quorate_types::{RangeId, RequestHandle};

use crate::request::errors::GatewayError;
use crate::routing::Router;
use crate::routing::leader::adjust_error_effect;
use crate::timers::PAUSE_MAX;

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
    /// Waits until the successors of a range that has ended are serving, which takes a moment in a merge. The wait
    /// is short, because this node may learn of them only from the response to another attempt.
    pub(crate) async fn wait_for_successors(&self, range: RangeId) {
        let mut catalogs = self.node.watch_catalog();
        let _ = tokio::time::timeout(PAUSE_MAX, catalogs.wait_for(|it| !it.serves(range))).await;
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
