//! Requests whose session token or context was issued by a range that does not serve in this node's
//! catalog yet, because the node has missed a split, a merge or a new keyspace.
//!
//! The dots of such a range mean other writes, or none, in the ranges that the node knows. The request
//! waits until the node has caught up, and is otherwise refused with a retryable error.

use std::time::Duration;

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

/// Maximum time that a request waits for this node to learn of a range, among near nodes.
const LEARN_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause between two attempts to learn of it.
const LEARN_PAUSE: Duration = Duration::from_millis(20);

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

    /// Waits until this node knows that a range serves, has ended or does not exist.
    ///
    /// # Errors
    ///
    /// `RANGE_MOVED`: other nodes may know more about the range, and this node failed to catch up.
    pub(crate) async fn learn_range(
        &self,
        range: RangeId,
        deadline: Instant,
    ) -> Result<(), GatewayError> {
        self.refresh_for_range(range, deadline).await?;
        let awaits_parents = || {
            let catalog = self.node.catalog();
            catalog.range(range).is_some() && is_newer(&catalog, range)
        };
        if awaits_parents() {
            self.learn_ranges(&[range], deadline).await;
        }
        if awaits_parents() { Err(GatewayError::RangeMoved { range }) } else { Ok(()) }
    }

    /// Waits until none of the ranges is newer than the catalog, for at most half of the time left.
    #[boxed_future]
    pub(crate) async fn learn_ranges(&self, ranges: &[RangeId], deadline: Instant) {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let timeout = self.node.scaled_timeout(LEARN_TIMEOUT).min(remaining / 2);
        let mut catalogs = self.node.watch_catalog();
        let learned = catalogs.wait_for(|catalog| !ranges.iter().any(|id| is_newer(catalog, *id)));
        let learned = async { drop(learned.await) };
        let polling = async {
            while let Some(range) = self.first_newer(ranges) {
                // On failure the loop asks again.
                let _ = self.refresh_for_range(range, deadline).await;
                self.probe_parent_ended(range, timeout).await;
                tokio::time::sleep(LEARN_PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            () = learned => {}
            () = tokio::time::sleep(timeout) => {}
            () = polling => {}
        }
    }

    /// Asks the replicas of a range's parent whether the parent has ended. A token does not prove it,
    /// because any client can construct one.
    async fn probe_parent_ended(&self, range: RangeId, timeout: Duration) {
        let catalog = self.node.catalog();
        let pending = catalog.range(range).filter(|_| !catalog.serves(range));
        let Some(&parent) = pending.and_then(|(_, range)| range.lineage.parents.first()) else {
            return;
        };
        let context = Context::new(Instant::now(), Instant::now() + timeout);
        // An empty request is refused at once, and every refusal reports whether the range has ended.
        let probe = |node| {
            let request = Request::Get(v1::GetRequest::default());
            self.forward(node, parent, request, &context, timeout)
        };
        let replicas = catalog.replicas(parent).iter().copied();
        let peers = replicas.filter(|node| *node != self.node.node_id());
        let mut responses: FuturesUnordered<_> = peers.map(probe).collect();
        while let Some(response) = responses.next().await {
            if response.is_ok_and(|response| response.has_ended) {
                self.node.record_ended(parent);
                return;
            }
        }
    }
}
