//! Determines the outcome of a write whose response was lost. The request closes the write's ID in the
//! range's log, so that "not applied" stays true even if a copy of the write is still in flight.

use std::sync::Arc;

use quorate_cluster::catalog::{CatalogView, RangeView};
use quorate_proto::internal::{CloseRequest, Command, command};
use quorate_proto::v1::{self, outcome_response::State, pipeline_request::Request};
use quorate_raft::machine::{ApplyOutcome, ApplyRefusal};
use quorate_raft::{CommittedProposal, Group};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{RangeId, RequestHandle, boxed_future};

use crate::request::consistency;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::receipt::{Timing, receipt};
use crate::request::request_ids::command_without_id;
use crate::request::session_lineage::possible_successors;
use crate::routing::attempt::Prefer;
use crate::routing::leader::RouteParams;
use crate::strong::StrongPath;

impl StrongPath {
    /// Returns the outcome of a write.
    ///
    /// # Errors
    ///
    /// The handle is invalid, or its range does not exist; else see [`GatewayError`].
    #[boxed_future]
    pub(crate) async fn outcome(
        &self,
        request: v1::OutcomeRequest,
        context: Context,
    ) -> Result<v1::OutcomeResponse, GatewayError> {
        let handle: RequestHandle =
            request.handle.parse().map_err(|error: quorate_types::ParseError| {
                GatewayError::field("handle", error.to_string())
            })?;
        let range_id = context.forwarded.map_or(handle.range, |forwarded| forwarded.range);
        self.router.confirm_ranges(&[range_id], context.deadline).await?;
        loop {
            match self.outcome_in_lineage(range_id, handle, &request, context).await {
                Err(GatewayError::RangeEnded { .. }) if !context.is_expired() => {}
                result => return result,
            }
        }
    }

    /// Asks the range, or all of its successors, since it is unknown which of them has the write's key. Each
    /// one closes the request ID.
    async fn outcome_in_lineage(
        &self,
        range_id: RangeId,
        handle: RequestHandle,
        request: &v1::OutcomeRequest,
        context: Context,
    ) -> Result<v1::OutcomeResponse, GatewayError> {
        let catalog = self.node.catalog();
        let mut combined: Option<v1::OutcomeResponse> = None;
        for range in serving_ranges(&catalog, range_id) {
            let response = self.outcome_in_range(range, handle, request, &context).await?;
            if response.state() == State::Applied || is_planted(Bug::OutcomeOfFirstSuccessor) {
                return Ok(response);
            }
            combined = combined.filter(|before| before.state() == State::TooOld).or(Some(response));
        }
        if let Some(response) = &mut combined
            && has_unrecorded_successors(&catalog, range_id)
        {
            // The write may have been applied to keys that were not asked about.
            response.state = State::TooOld as i32;
        }
        combined.ok_or_else(|| {
            let problem =
                format!("there is no range {}: it never existed, or was removed", handle.range);
            GatewayError::field("handle", problem)
        })
    }

    async fn outcome_in_range(
        &self,
        range: &RangeView,
        handle: RequestHandle,
        request: &v1::OutcomeRequest,
        context: &Context,
    ) -> Result<v1::OutcomeResponse, GatewayError> {
        let route = RouteParams { range, prefer: Prefer::Leader, handle: None, context };
        let serve_local = |group: Arc<Group>| async move {
            let timing = Timing::start();
            let proposed = group.propose(close(handle, range), context.deadline).await?;
            Ok(self.outcome_response(&group, &proposed, timing, context))
        };
        let resend = || Request::Outcome(v1::OutcomeRequest { handle: request.handle.clone() });
        self.router.route(&route, serve_local, resend).await
    }

    fn outcome_response(
        &self,
        group: &Group,
        proposed: &CommittedProposal,
        timing: Timing,
        context: &Context,
    ) -> v1::OutcomeResponse {
        let applied = &proposed.applied;
        let (state, succeeded) = match &applied.outcome {
            ApplyOutcome::Deduplicated { closed: false, succeeded, .. } => {
                (State::Applied, *succeeded)
            }
            ApplyOutcome::Refused(ApplyRefusal::BelowWindow) => (State::TooOld, false),
            ApplyOutcome::Deduplicated { closed: true, .. }
            | ApplyOutcome::Refused(
                ApplyRefusal::QuotaExceeded
                | ApplyRefusal::PrefixFull(_)
                | ApplyRefusal::SharedQuotaExceeded(_)
                | ApplyRefusal::KeyNotFound
                | ApplyRefusal::LeaseNotFound
                | ApplyRefusal::Reserved
                | ApplyRefusal::AttemptExpired
                | ApplyRefusal::Unchecked
                | ApplyRefusal::RequestIdReused
                | ApplyRefusal::Duplicate(_)
                | ApplyRefusal::LeaseFull
                | ApplyRefusal::TooManyLeases
                | ApplyRefusal::InvalidUpdate(_)
                | ApplyRefusal::Aborted(_)
                | ApplyRefusal::Ended,
            )
            | ApplyOutcome::Updated { .. }
            | ApplyOutcome::Renewed(_)
            | ApplyOutcome::Etcd(_)
            | ApplyOutcome::Nothing
            | ApplyOutcome::Written { .. }
            | ApplyOutcome::Compared { .. }
            | ApplyOutcome::Transacted { .. } => (State::NotApplied, false),
        };
        let timing = Timing { consensus: proposed.consensus, ..timing };
        let rung = consistency::write_rung_to_wire();
        let revision = if state == State::Applied { applied.revision.0 } else { 0 };
        v1::OutcomeResponse {
            state: state as i32,
            revision,
            succeeded,
            receipt: Some(receipt(
                self.node.node_id(),
                group,
                rung,
                applied.revision,
                timing,
                context,
            )),
        }
    }
}

/// The range itself if it is serving, else its successors.
fn serving_ranges(catalog: &CatalogView, range_id: RangeId) -> Vec<&RangeView> {
    let found = catalog.range(range_id).filter(|_| catalog.serves(range_id));
    let successors =
        catalog.keyspaces().iter().flat_map(|keyspace| keyspace.successors_of(range_id));
    found.map(|(_, range)| range).into_iter().chain(successors).collect()
}

/// Whether some successors of a range may no longer record it as an ancestor.
fn has_unrecorded_successors(catalog: &CatalogView, range_id: RangeId) -> bool {
    catalog.keyspaces().iter().any(|keyspace| {
        keyspace.successors_of(range_id).next().is_some()
            && !possible_successors(keyspace, range_id).is_empty()
    })
}

/// Closing is idempotent, so the command needs no request ID of its own.
fn close(handle: RequestHandle, range: &RangeView) -> Command {
    // After a merge, the write can only concern the keys of its original range.
    let keys = range.keys_inherited_from(handle.range).unwrap_or_default();
    let close = CloseRequest {
        client: handle.request.client.0,
        sequence: handle.request.sequence,
        keys: Some(keys.into()),
        ..CloseRequest::default()
    };
    command_without_id(command::Operation::CloseRequest(close))
}
