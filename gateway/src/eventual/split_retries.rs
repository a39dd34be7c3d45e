//! Retries an eventual write whose range is split or merged meanwhile. The coordinator must retry it, because
//! only it knows which dot it gave the write.

use quorate_cluster::catalog::CatalogView;
use quorate_eventual::{EventualError, Fallback, WriteRequest, WriteResult};
use quorate_types::{Effect, probe};
use tokio::time::Instant;

use crate::eventual::EventualPath;
use crate::request::context::Context;
use crate::request::deadline::before_fallback;
use crate::timers::{Backoff, PAUSE_MIN, RESPONSE_TIMEOUT};

impl EventualPath {
    /// Writes, and retries if the range is split or merged meanwhile.
    pub(crate) async fn write_through_splits(
        &self,
        request: &mut WriteRequest,
        context: &Context,
    ) -> Result<WriteResult, EventualError> {
        let done = self.write_with_retries(request, context).await?;
        // Healthy primaries refuse copies for a range that has ended, and stand-ins have then taken their place.
        // The request ID makes the write keep its dot in the successor.
        if done.fallback != Some(Fallback::Primaries)
            || request.request_id.is_none()
            || !self.router.has_ended(done.range)
        {
            return Ok(done);
        }
        let again = Box::pin(self.write_with_retries(request, context));
        match tokio::time::timeout_at(before_fallback(context.deadline, RESPONSE_TIMEOUT), again)
            .await
        {
            Ok(Ok(again)) if again.fallback != Some(Fallback::Primaries) => {
                probe!("split: write repeated to reach the primaries");
                Ok(WriteResult { replayed: done.replayed, ..again })
            }
            _ => Ok(done),
        }
    }

    /// Retries a write for as long as it fails because of a split or merge.
    async fn write_with_retries(
        &self,
        request: &mut WriteRequest,
        context: &Context,
    ) -> Result<WriteResult, EventualError> {
        // The error of an attempt that a range may have accepted before it ended.
        let mut lost: Option<EventualError> = None;
        let mut backoff = Backoff::default();
        loop {
            let error = match self.eventual_store.write(request).await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            let catalog = self.node.catalog();
            // Another coordinator would duplicate a write that is stored here, so wait until its new range opens.
            let is_opening = lost.is_some()
                && matches!(error, EventualError::Filling(_) | EventualError::NoRange(_));
            let should_retry = is_opening || self.is_caused_by_split(&error, request, &catalog);
            let error = match lost.take() {
                Some(lost) if error.effect() == Effect::None => lost,
                _ => error,
            };
            if !should_retry || !backoff.wait(None, context.deadline).await {
                return Err(error);
            }
            lost = Some(error).filter(|error| error.effect() != Effect::None);
            if let Some(range) = self.node.catalog().range_of(&request.key) {
                probe!("split: eventual write retried");
                request.range = range.id;
            }
        }
    }

    /// Whether a write may have failed because its range has just ended or started.
    fn is_caused_by_split(
        &self,
        error: &EventualError,
        request: &WriteRequest,
        catalog: &CatalogView,
    ) -> bool {
        let lineage = catalog.range(request.range).map(|(_, it)| &it.lineage);
        let is_new = lineage.is_some_and(|lineage| !lineage.parents.is_empty());
        let is_changing = lineage.is_some_and(|lineage| lineage.is_changing());
        let is_transient = match error {
            // The range is a successor that is not open on this node yet.
            EventualError::Filling(_) => is_new || self.eventual_store.is_copying(request.range),
            // A range's table ends shortly before this node's routing reflects that.
            EventualError::NoRange(_) => is_changing,
            // Nodes switch to the successors at different times, and refuse copies for the other range. The
            // request ID makes the retry reuse the write's dot.
            EventualError::TooFewAcks { .. } => {
                let has_time = |deadline| Instant::now() + PAUSE_MIN < deadline;
                is_changing
                    && request.request_id.is_some()
                    && request.rungs.last().is_some_and(|it| has_time(it.deadline))
            }
            _ => false,
        };
        is_transient || self.router.has_ended(request.range)
    }
}
