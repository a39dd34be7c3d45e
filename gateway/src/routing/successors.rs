//! Retries a request on the successor ranges if its range is split or merged while it is in flight.
//!
//! A write keeps its request ID, which the successors also remember, so it is not applied twice. If its
//! outcome cannot be determined, no response claims that it had no effect.

use std::time::Duration;

use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::{RangeId, Reason, RequestHandle, boxed_future};

use crate::gateway::Gateway;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace_of;
use crate::request::request_ids::request_id_to_wire;
use crate::request::response::BoxedResult;
use crate::routing::leader::adjust_error_effect;

/// Pause between two attempts on a range that is being merged.
const MERGE_RETRY_PAUSE: Duration = Duration::from_millis(10);
/// How often a read chooses a new snapshot because its last one has left the history.
const SNAPSHOT_RETRIES_MAX: usize = 3;

/// Whether a read failed only because the snapshot that the gateway chose for its first page was collected. The
/// revision of an idle or lagging replica can be older than the history.
fn has_lost_own_snapshot(request: &Request, error: &GatewayError) -> bool {
    let (at_revision, page_token) = match request {
        Request::Scan(scan) => (scan.at_revision, &scan.page_token),
        Request::Query(query) => (query.at_revision, &query.page_token),
        Request::Aggregate(aggregate) => (aggregate.at_revision, &aggregate.page_token),
        _ => return false,
    };
    at_revision == 0 && page_token.is_empty() && error.reason() == Some(Reason::RevisionCollected)
}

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

impl Gateway {
    /// Executes a request, and retries it if its range is split or merged meanwhile.
    ///
    /// # Errors
    ///
    /// A [`GatewayError`], which states the request's effect on the data.
    pub(crate) async fn execute_through_splits(
        &self,
        request: &mut Request,
        mut context: Context,
    ) -> BoxedResult {
        let supports_splits = |name| {
            let catalog = self.node().catalog();
            catalog
                .keyspace(name)
                .is_some_and(KeyspaceView::supports_splits)
        };
        // The sender of a forwarded request retries it, and a batch retries its own parts.
        let may_retry = context.forwarded.is_none()
            && !matches!(request, Request::Batch(_))
            && keyspace_of(request).is_some_and(supports_splits);
        if may_retry {
            context.is_id_generated = self.ensure_request_id(request);
        }
        let mut retries_left = SNAPSHOT_RETRIES_MAX;
        loop {
            let result = match self.execute(request, context).await {
                Err(ended @ GatewayError::RangeEnded { .. }) if may_retry => {
                    self.retry_on_successors(request, context, ended).await
                }
                result => result,
            };
            match result {
                Err(error) if retries_left > 0 && has_lost_own_snapshot(request, &error) => {
                    retries_left -= 1
                }
                result => return result,
            }
        }
    }

    /// Retries a request whose range has ended on the successor ranges.
    #[boxed_future]
    async fn retry_on_successors(
        &self,
        request: &Request,
        context: Context,
        ended: GatewayError,
    ) -> BoxedResult {
        // The handle of a write that a range may have applied before it ended.
        let mut lost: Option<RequestHandle> = None;
        let mut result = Err(ended);
        while let Err(GatewayError::RangeEnded { range, handle }) = result {
            lost = lost.or(handle);
            if context.is_expired() {
                break;
            }
            self.wait_for_successors(range).await;
            result = self.execute(request, context).await;
        }
        result.map_err(|error| adjust_error_effect(error, lost))
    }

    /// Pauses briefly if a range has ended for a merge, and the merged range is not serving yet.
    pub(crate) async fn wait_for_successors(&self, range: RangeId) {
        if self.node().catalog().serves(range) {
            tokio::time::sleep(MERGE_RETRY_PAUSE).await;
        }
    }

    /// Assigns a request ID to a write that has none. Returns whether it did.
    fn ensure_request_id(&self, request: &mut Request) -> bool {
        let request_id = match request {
            Request::Put(put) => &mut put.request_id,
            Request::Delete(delete) => &mut delete.request_id,
            Request::CompareAndSet(cas) => &mut cas.request_id,
            Request::Txn(txn) => &mut txn.request_id,
            Request::Update(update) => &mut update.request_id,
            Request::LeaseGrant(grant) => &mut grant.request_id,
            Request::LeaseRevoke(revoke) => &mut revoke.request_id,
            Request::Get(_)
            | Request::Batch(_)
            | Request::Scan(_)
            | Request::Query(_)
            | Request::Aggregate(_)
            | Request::History(_)
            | Request::Outcome(_)
            | Request::AwaitConverged(_)
            | Request::LeaseKeepAlive(_)
            | Request::LeaseShow(_) => return false,
        };
        let is_id_generated = request_id.is_none();
        if is_id_generated {
            *request_id = request_id_to_wire(&self.request_ids().next(self.node().clock()));
        }
        is_id_generated
    }
}
