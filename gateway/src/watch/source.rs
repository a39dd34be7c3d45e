//! Fetches the next events of one range for a watch, from the local replica or a remote one. Tries another
//! replica if one does not respond or cannot reach a leader.
//!
//! Requests have no effect and replicas keep no state for them, so any replica may serve the next one.

use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_cluster::failure_detector::HEARTBEAT_INTERVAL;
use quorate_cluster::transport::CallError;
use quorate_proto::internal::EventsRequest;
use quorate_raft::EventPosition;
use quorate_types::limits::TIMEOUT_DEFAULT;
use quorate_types::{Effect, KeyInterval, NodeId, RangeId, Reason, boxed_future, probe};
use tokio::time::Instant;

use super::events::{Page, PageRequest, WAIT_MAX};
use super::positions::KEYSPACE_BYTES;
use super::tentative::{TentativeRequest, tentative_progress_from_wire, tentative_request_to_wire};
use super::{WatchSpec, position_from_wire, position_to_wire};
use crate::request::errors::GatewayError;
use crate::routing::attempt::{Policy, Prefer};
use crate::routing::leader::AttemptError;
use crate::timers::{Backoff, RESPONSE_TIMEOUT};
use crate::watch::Watches;

/// Classifies an error by whether another replica, or a later retry, may return the page.
fn classify_error(error: GatewayError) -> AttemptError {
    match error.reason() {
        None
        | Some(
            Reason::NoLeader
            | Reason::NoMajority
            | Reason::RangeMoved
            | Reason::NodeStopping
            | Reason::TimedOut
            | Reason::KeyspaceNotFound,
        ) => AttemptError::Retryable(error),
        Some(_) => AttemptError::Rejected(error),
    }
}

impl Watches {
    /// The next events of a range after a position, from any replica. Returns an empty page if none arrive in
    /// time. Fails if no replica responds within the default timeout, so that the client tries another gateway.
    #[boxed_future]
    pub async fn next_page(
        &self,
        spec: &WatchSpec,
        range: RangeId,
        page_request: &PageRequest,
    ) -> Result<Page, GatewayError> {
        let (deadline, mut backoff) = (Instant::now() + TIMEOUT_DEFAULT, Backoff::default());
        let mut grace = self.node.scaled_timeout(RESPONSE_TIMEOUT);
        let mut last_error = GatewayError::NoLeader { range, missing: Vec::new(), hint: None };
        loop {
            let catalog = self.node.catalog();
            let (keyspace, view) =
                find_watched_range(catalog.keyspace(&spec.keyspace), spec, range)?;
            let mut search = self.router.search(view, Policy::single_round(Prefer::AnyReplica));
            let mut isolated_page = None;
            while let Some(node) = search.next().await {
                match self.fetch_page(node, (keyspace, view), page_request, &mut grace).await {
                    Ok(page) if page.is_isolated && page.events.is_empty() => {
                        probe!("watch: isolated replica skipped");
                        isolated_page = Some(page)
                    }
                    Ok(page) => {
                        if node != self.node.node_id() {
                            self.router.record_served_by(range, node);
                        }
                        return Ok(page);
                    }
                    Err(AttemptError::Retryable(error)) => last_error = error,
                    Err(AttemptError::Rejected(error)) => return Err(error),
                    Err(AttemptError::Redirect { .. } | AttemptError::Unknown) => {}
                }
            }
            if let Some(page) = isolated_page {
                // Only a heartbeat can change that.
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
                return Ok(page);
            }
            if !backoff.wait(None, deadline).await {
                return Err(self.with_unreachable_replicas(last_error, view));
            }
        }
    }

    async fn fetch_page(
        &self,
        node: NodeId,
        (keyspace, range): (&KeyspaceView, &RangeView),
        page_request: &PageRequest,
        grace: &mut Duration,
    ) -> Result<Page, AttemptError> {
        if node != self.node.node_id() {
            return self.fetch_remote_page(node, keyspace, range.id, page_request, grace).await;
        }
        let until = Instant::now() + page_request.wait.min(WAIT_MAX);
        let page = self.local_watch_page((keyspace, range), page_request, until);
        page.await.map_err(classify_error)
    }

    /// `grace` is the time allowed for the response. It doubles on a timeout, because the link may be slow.
    async fn fetch_remote_page(
        &self,
        node: NodeId,
        keyspace: &KeyspaceView,
        range: RangeId,
        page_request: &PageRequest,
        grace: &mut Duration,
    ) -> Result<Page, AttemptError> {
        let wait = page_request.wait.min(WAIT_MAX);
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let request = EventsRequest {
            keyspace: keyspace.name.clone(),
            start: page_request.start.clone(),
            end: page_request.end.clone(),
            after: page_request.after.as_ref().map(|position| position_to_wire(range, position)),
            events_max: count(page_request.events_max),
            bytes_max: count(page_request.bytes_max),
            through: page_request.through.unwrap_or_default().0,
            wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
            no_puts: page_request.no_puts,
            no_deletes: page_request.no_deletes,
            previous: page_request.previous,
            tentative: page_request.tentative.as_ref().map(tentative_request_to_wire),
        };
        let call = self.node.call_peer(node, range, request, wait + *grace);
        let response = call.await.map_err(|error| {
            if error == CallError::TimedOut {
                *grace *= 2;
            }
            AttemptError::Retryable(GatewayError::NoLeader {
                range,
                missing: vec![node],
                hint: None,
            })
        })?;
        if let Some(error) = response.error {
            return Err(classify_error(GatewayError::Remote(Box::new(error))));
        }
        let position = response.position.ok_or_else(|| {
            classify_error(GatewayError::Internal {
                what: format!("node {node} returned no position"),
                effect: Effect::None,
            })
        })?;
        Ok(Page {
            events: response.events,
            position: position_from_wire(&position),
            tentative: response.tentative.as_ref().and_then(tentative_progress_from_wire),
            is_isolated: response.is_cut_off,
        })
    }

    fn with_unreachable_replicas(&self, error: GatewayError, range: &RangeView) -> GatewayError {
        match error {
            GatewayError::NoLeader { range: id, hint, .. } => GatewayError::NoLeader {
                range: id,
                missing: self.router.unreachable_replicas(range),
                hint,
            },
            other => other,
        }
    }
}

/// The keyspace and the range, if they are still those that are watched.
pub(super) fn find_watched_range<'a>(
    keyspace: Option<&'a KeyspaceView>,
    spec: &WatchSpec,
    range: RangeId,
) -> Result<(&'a KeyspaceView, &'a RangeView), GatewayError> {
    let same = keyspace.filter(|found| found.id == spec.id);
    let keyspace =
        same.ok_or_else(|| GatewayError::KeyspaceNotFound { name: spec.keyspace.clone() })?;
    if keyspace.incarnation != spec.incarnation {
        let start = keyspace.history_start;
        return Err(GatewayError::HistoryRestarted { range, from: start, start });
    }
    if let Some(view) = keyspace.ranges.iter().find(|view| view.id == range) {
        return Ok((keyspace, view));
    }
    // This node has restarted, and does not know yet that the range is serving.
    if keyspace.inactive_ranges.iter().any(|view| view.id == range)
        && keyspace.successors_of(range).next().is_none()
    {
        return Err(GatewayError::RangeMoved { range });
    }
    // After many splits and merges, no range records it as an ancestor any more.
    Err(GatewayError::RangeEnded { range, handle: None })
}

/// Builds the request for one range of a watch that covers `ranges` ranges. `within` restricts it to these
/// encoded keys.
pub(super) fn build_page_request(
    spec: &WatchSpec,
    (after, within): (Option<EventPosition>, Option<KeyInterval>),
    tentative: Option<TentativeRequest>,
    ranges: usize,
    events_max: usize,
) -> PageRequest {
    let share = super::MESSAGE_BYTES_MAX * 2 / ranges.max(1);
    // These keys are within the watched interval.
    let user_key = |key: &Bytes| key.slice(KEYSPACE_BYTES.min(key.len())..);
    let (start, end) = match &within {
        Some(keys) => (user_key(&keys.start), user_key(&keys.end)),
        None => (spec.start.clone(), spec.end.clone()),
    };
    PageRequest {
        start,
        end,
        after,
        events_max,
        bytes_max: share.clamp(super::SHARE_BYTES_MIN, super::MESSAGE_BYTES_MAX),
        no_puts: spec.no_puts,
        no_deletes: spec.no_deletes,
        previous: spec.previous,
        tentative,
        through: None,
        wait: spec.progress_interval,
    }
}
