//! Retries a request on the successor ranges if its range is split or merged while it is in flight.
//!
//! A write keeps its request ID, which the successors also remember, so it is not applied twice. If its
//! outcome cannot be determined, no response claims that it had no effect.

use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::v1::pipeline_request::Request;
use quorate_types::causal::Context as CausalContext;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Effect, Reason, RequestHandle, boxed_future, probe};

use crate::operations::Operations;
use crate::request::context::Context;
use crate::request::deadline::before_fallback;
use crate::request::errors::GatewayError;
use crate::request::response::{BoxedResult, receipt_in};
use crate::request::session_token::SessionToken;
use crate::routing::leader::adjust_error_effect;
use crate::routing::newer_ranges::CausalFields;
use crate::timers::CATCH_UP_TIMEOUT;

/// How often a read chooses a new snapshot because its last one has left the history.
const SNAPSHOT_RETRIES_MAX: usize = 3;

/// Whether a replica that is about to open may explain an error.
fn lacks_replica(error: &GatewayError) -> bool {
    error.reason() == Some(Reason::HoldersMissing) && error.effect() == Effect::None
}

impl Operations {
    /// Serves a request once this node knows the ranges that issued its session token and its context.
    ///
    /// # Errors
    ///
    /// `NOT_CAUGHT_UP` if the node fails to learn of one of them in time. With `best_available`, the
    /// token's entry for that range is skipped instead, and the receipt reports it.
    pub(crate) async fn execute_with_known_ranges(
        &self,
        request: &mut Request,
        context: Context,
    ) -> BoxedResult {
        let fields = CausalFields::from_request(request);
        let token = fields.token.filter(|token| !token.is_empty());
        let mut ranges =
            token.map_or_else(Vec::new, |token| SessionToken::ranges_in(self.cluster, token));
        let source = fields.context.and_then(|sealed| {
            CausalContext(sealed.clone()).source(self.node.cluster().as_bytes())
        });
        // First, so that it is the one reported: a context cannot be skipped.
        let issuer = source.map(|source| source.range);
        ranges.splice(..0, issuer);
        if is_planted(Bug::TokenInAnyRange) {
            ranges.clear();
        }
        let mut skipped = self.router.first_newer(&ranges);
        if skipped.is_some() {
            let may_skip = fields.best_available && skipped != issuer;
            let limit = self.node.scaled_timeout(CATCH_UP_TIMEOUT);
            let until =
                if may_skip { before_fallback(context.deadline, limit) } else { context.deadline };
            // A range that does not exist is skipped or refused too.
            let _ = self.router.confirm_ranges(&ranges, until).await;
            skipped = self.router.first_newer(&ranges);
        }
        if let Some(range) = skipped
            && (!fields.best_available || skipped == issuer)
        {
            return Err(GatewayError::RangeUnknown { range });
        }
        if token.is_some()
            && ranges.iter().any(|id| !self.node.catalog().serves(*id))
            && let Some(keyspace) = request.keyspace()
        {
            self.causality.learn_inherited_dots(keyspace, &ranges, context.deadline).await;
        }
        let mut response = self.execute_through_splits(request, context).await?;
        if let Some(range) = skipped
            && let Some(receipt) = receipt_in(&mut response)
        {
            let missing = format!("writes of range {range} {}", receipt.session_missing);
            missing.trim_end().clone_into(&mut receipt.session_missing);
        }
        Ok(response)
    }

    /// Executes a request, and retries it if its range is split or merged meanwhile, or this node's catalog was stale.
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
            let catalog = self.node.catalog();
            catalog.keyspace(name).is_some_and(KeyspaceView::supports_splits)
        };
        // The sender of a forwarded request retries it, and a batch retries its own parts.
        let may_retry = context.forwarded.is_none()
            && !matches!(request, Request::Batch(_))
            && request.keyspace().is_some_and(supports_splits);
        if may_retry {
            context.is_id_generated = self.causality.ensure_request_id(request);
        }
        let mut retries_left = SNAPSHOT_RETRIES_MAX;
        loop {
            let (epoch, opened) = (self.node.catalog().epoch(), self.node.opened_epoch());
            let result = match self.execute(request, context).await {
                Err(ended @ GatewayError::RangeEnded { .. }) if may_retry => {
                    probe!("split: request retried in the successors");
                    self.retry_on_successors(request, context, ended).await
                }
                result => result,
            };
            match result {
                Err(error) if retries_left > 0 && has_lost_own_snapshot(request, &error) => {
                    retries_left -= 1
                }
                // The request was checked against a keyspace that has been dropped. It must not run in a new one.
                Ok(_) | Err(GatewayError::KeyspaceNotFound { .. }) => return result,
                Err(error) if opened < self.node.catalog().epoch() && lacks_replica(&error) => {
                    self.router.retry_if_opened(error, opened, &context).await?
                }
                Err(error) => self.router.retry_if_stale(error, epoch, &context).await?,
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
            self.router.wait_for_successors(range).await;
            result = self.execute(request, context).await;
        }
        result.map_err(|error| adjust_error_effect(error, lost))
    }
}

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
