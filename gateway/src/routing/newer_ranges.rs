//! Requests whose session token or context was issued by a range that does not serve in this node's
//! catalog yet, because the node has missed a split, a merge or a new keyspace.
//!
//! The dots of such a range mean other writes, or none, in the ranges that the node knows. The request
//! waits until the node has caught up, and is otherwise refused with a retryable error.

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_cluster::catalog::CatalogView;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::{RangeId, boxed_future};
use tokio::time::Instant;

use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::routing::Router;
use crate::timers::{Backoff, CATCH_UP_TIMEOUT};

/// The parts of a request that contain dots.
pub(crate) struct CausalFields<'a> {
    pub(crate) token: Option<&'a Bytes>,
    pub(crate) context: Option<&'a Bytes>,
    pub(crate) best_available: bool,
}

impl<'a> CausalFields<'a> {
    pub(crate) fn from_request(request: &'a Request) -> CausalFields<'a> {
        let consistency = request.consistency();
        let context = match request {
            Request::Put(v1::PutRequest { context, .. })
            | Request::Delete(v1::DeleteRequest { context, .. })
            | Request::Update(v1::UpdateRequest { context, .. }) => context.as_ref(),
            Request::AwaitConverged(awaited) => {
                return CausalFields {
                    token: Some(&awaited.session_token),
                    context: Some(&awaited.context),
                    best_available: false,
                };
            }
            _ => None,
        };
        CausalFields {
            token: consistency.map(|consistency| &consistency.session_token),
            context,
            best_available: consistency.is_some_and(|consistency| consistency.best_available),
        }
    }
}

/// Whether a range is unknown to a catalog, or still waits there for its parents to end.
fn is_newer(catalog: &CatalogView, range: RangeId) -> bool {
    match catalog.range(range) {
        Some((_, known)) => !known.lineage.parents.is_empty() && !catalog.serves(range),
        None => range.0 >= catalog.wire().next_range,
    }
}

impl Router {
    pub(crate) fn first_newer(&self, ranges: &[RangeId]) -> Option<RangeId> {
        if ranges.is_empty() {
            return None;
        }
        let catalog = self.node.catalog();
        ranges.iter().copied().find(|id| is_newer(&catalog, *id))
    }

    /// Finds out whether each of the ranges serves, has ended or does not exist.
    ///
    /// # Errors
    ///
    /// `RANGE_MOVED`: other nodes may know more about a range, and this node failed to catch up.
    #[boxed_future]
    pub(crate) async fn confirm_ranges(
        &self,
        ranges: &[RangeId],
        deadline: Instant,
    ) -> Result<(), GatewayError> {
        let next_range = self.node.catalog().wire().next_range;
        if let Some(&range) = ranges.iter().find(|range| range.0 >= next_range) {
            self.node
                .confirmed_catalog(deadline)
                .await
                .ok_or(GatewayError::RangeMoved { range })?;
        }
        for &range in ranges {
            let is_pending =
                |catalog: &CatalogView| catalog.range(range).is_some() && is_newer(catalog, range);
            let mut catalogs = self.node.watch_catalog();
            let until = deadline.min(Instant::now() + self.node.scaled_timeout(CATCH_UP_TIMEOUT));
            let mut backoff = Backoff::default();
            while is_pending(&self.node.catalog()) {
                tokio::select! {
                    biased;
                    _ = catalogs.wait_for(|catalog| !is_pending(catalog)) => {}
                    () = self.probe_parents(range, deadline) => {}
                }
                if is_pending(&self.node.catalog()) && !backoff.wait(None, until).await {
                    return Err(GatewayError::RangeMoved { range });
                }
            }
        }
        Ok(())
    }

    /// Asks the replicas of a range's parents whether those have ended. A token does not prove it, because any
    /// client can construct one.
    async fn probe_parents(&self, range: RangeId, deadline: Instant) {
        let catalog = self.node.catalog();
        let Some((_, range)) = catalog.range(range) else { return };
        let context = &Context::new(Instant::now(), deadline);
        let mut probes = FuturesUnordered::new();
        for &parent in &range.lineage.parents {
            for &node in catalog.replicas(parent) {
                if node == self.node.node_id() {
                    continue;
                }
                probes.push(async move {
                    // An empty request is refused at once, and every refusal reports whether the range has ended.
                    let request = Request::Get(v1::GetRequest::default());
                    let response = self.forward(node, parent, request, context);
                    if response.await.is_ok_and(|response| response.has_ended) {
                        self.node.record_ended(parent);
                    }
                });
            }
        }
        while probes.next().await.is_some() {}
    }
}
