//! Fetches the next events of one range for a watch, from the local replica or a remote one. Tries another
//! replica if one does not respond or cannot reach a leader.
//!
//! Requests have no effect and replicas keep no state for them, so any replica may serve the next one.

use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::internal::EventsRequest;
use quorate_raft::EventPosition;
use quorate_types::{Effect, KeyInterval, NodeId, RangeId, Reason, boxed_future};
use tokio::time::Instant;

use super::events::{Asked, Page};
use super::places::KEYSPACE_BYTES;
use super::tentative::{TentativeAsked, asked_to_wire, found_of_wire};
use super::{Watched, place_of, position_of};
use crate::gateway::Gateway;
use crate::request::errors::GatewayError;
use crate::routing::attempt::{Policy, Prefer};
use crate::routing::leader::Unserved;

/// Maximum time that a replica is asked to wait for events before it reports its progress.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Additional time allowed for its response.
const ANSWER_GRACE: Duration = Duration::from_secs(2);
/// Maximum time without a response from any replica of a range. The watch then ends, and the client resumes
/// at another gateway.
const PATIENCE: Duration = Duration::from_secs(5);
/// Pause after a round in which no replica responded.
const ROUND_PAUSE: Duration = Duration::from_millis(5);
/// Pause after a round in which the replicas could not reach a leader.
const CUT_OFF_PAUSE: Duration = Duration::from_millis(100);

/// Classifies an error by whether another replica, or a later retry, may return the page.
fn unserved(error: GatewayError) -> Unserved {
    match error.reason() {
        None
        | Some(
            Reason::NoLeader
            | Reason::NoMajority
            | Reason::RangeMoved
            | Reason::NodeStopping
            | Reason::TimedOut
            | Reason::KeyspaceNotFound,
        ) => Unserved::NotNow(error),
        Some(_) => Unserved::Refused(error),
    }
}

impl Gateway {
    /// The next events of a range after a position, from any replica. Returns an empty page if none arrive in
    /// time.
    #[boxed_future]
    pub(crate) async fn next_page(
        &self,
        watched: &Watched,
        range: RangeId,
        asked: &Asked,
    ) -> Result<Page, GatewayError> {
        let began = Instant::now();
        let mut last = GatewayError::NoLeader {
            range,
            missing: Vec::new(),
            hint: None,
        };
        loop {
            let catalog = self.node().catalog();
            let (keyspace, view) = find(catalog.keyspace(&watched.keyspace), watched, range)?;
            let mut search = self.search(view, Policy::once_around(Prefer::AnyReplica));
            let mut cut_off = None;
            while let Some(node) = search.next().await {
                match self.page_at(node, (keyspace, view), asked).await {
                    Ok(page) if page.is_cut_off && page.events.is_empty() => cut_off = Some(page),
                    Ok(page) => {
                        if node != self.node_id() {
                            self.served_by(range, node);
                        }
                        return Ok(page);
                    }
                    Err(Unserved::NotNow(error)) => last = error,
                    Err(Unserved::Refused(error)) => return Err(error),
                    Err(Unserved::Elsewhere { .. } | Unserved::Unknown) => {}
                }
            }
            if let Some(page) = cut_off {
                tokio::time::sleep(CUT_OFF_PAUSE).await;
                return Ok(page);
            }
            if began.elapsed() >= PATIENCE {
                return Err(self.named_missing(last, view));
            }
            tokio::time::sleep(ROUND_PAUSE).await;
        }
    }

    async fn page_at(
        &self,
        node: NodeId,
        (keyspace, range): (&KeyspaceView, &RangeView),
        asked: &Asked,
    ) -> Result<Page, Unserved> {
        if node != self.node_id() {
            return self.page_from(node, keyspace, range.id, asked).await;
        }
        let until = Instant::now() + asked.wait.min(WAIT_MAX);
        let page = self.watch_page_here((keyspace, range), asked, until);
        page.await.map_err(unserved)
    }

    async fn page_from(
        &self,
        node: NodeId,
        keyspace: &KeyspaceView,
        range: RangeId,
        asked: &Asked,
    ) -> Result<Page, Unserved> {
        let wait = asked.wait.min(WAIT_MAX);
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let request = EventsRequest {
            keyspace: keyspace.name.clone(),
            start: asked.start.clone(),
            end: asked.end.clone(),
            after: asked.after.as_ref().map(|place| position_of(range, place)),
            events_max: count(asked.events_max),
            bytes_max: count(asked.bytes_max),
            wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
            no_puts: asked.no_puts,
            no_deletes: asked.no_deletes,
            previous: asked.previous,
            tentative: asked.tentative.as_ref().map(asked_to_wire),
        };
        let asking = self.ask_peer(node, range, request, wait + ANSWER_GRACE);
        let answer = asking.await.map_err(|_| {
            Unserved::NotNow(GatewayError::NoLeader {
                range,
                missing: vec![node],
                hint: None,
            })
        })?;
        if let Some(error) = answer.error {
            return Err(unserved(GatewayError::Remote(Box::new(error))));
        }
        let position = answer.position.ok_or_else(|| {
            unserved(GatewayError::Internal {
                what: format!("node {node} returned no position"),
                effect: Effect::None,
            })
        })?;
        Ok(Page {
            events: answer.events,
            place: place_of(&position),
            tentative: answer.tentative.as_ref().and_then(found_of_wire),
            is_cut_off: answer.is_cut_off,
        })
    }

    fn named_missing(&self, error: GatewayError, range: &RangeView) -> GatewayError {
        match error {
            GatewayError::NoLeader {
                range: id, hint, ..
            } => GatewayError::NoLeader {
                range: id,
                missing: self.missing(range),
                hint,
            },
            other => other,
        }
    }
}

/// The keyspace and the range, if they are still those that are watched.
fn find<'a>(
    keyspace: Option<&'a KeyspaceView>,
    watched: &Watched,
    range: RangeId,
) -> Result<(&'a KeyspaceView, &'a RangeView), GatewayError> {
    let same = keyspace.filter(|found| found.incarnation == watched.incarnation);
    if same.is_some_and(|keyspace| keyspace.heirs_of(range).next().is_some()) {
        return Err(GatewayError::RangeEnded {
            range,
            handle: None,
        });
    }
    // This node has restarted, and does not know yet that the range is serving.
    if same.is_some_and(|keyspace| keyspace.aside.iter().any(|view| view.id == range)) {
        return Err(GatewayError::RangeMoved { range });
    }
    let found = same.and_then(|keyspace| {
        let view = keyspace.ranges.iter().find(|view| view.id == range)?;
        Some((keyspace, view))
    });
    found.ok_or_else(|| GatewayError::KeyspaceNotFound {
        name: watched.keyspace.clone(),
    })
}

/// Builds the request for one range of a watch that covers `ranges` ranges. `within` restricts it to these
/// encoded keys.
pub(super) fn asked_of(
    watched: &Watched,
    (after, within): (Option<EventPosition>, Option<KeyInterval>),
    tentative: Option<TentativeAsked>,
    ranges: usize,
    events_max: usize,
) -> Asked {
    let share = super::MESSAGE_BYTES_MAX * 2 / ranges.max(1);
    // These keys are within the watched interval.
    let user_key = |key: &Bytes| key.slice(KEYSPACE_BYTES.min(key.len())..);
    let (start, end) = match &within {
        Some(keys) => (user_key(&keys.start), user_key(&keys.end)),
        None => (watched.start.clone(), watched.end.clone()),
    };
    Asked {
        start,
        end,
        after,
        events_max,
        bytes_max: share.clamp(super::SHARE_BYTES_MIN, super::MESSAGE_BYTES_MAX),
        no_puts: watched.no_puts,
        no_deletes: watched.no_deletes,
        previous: watched.previous,
        tentative,
        wait: watched.progress_interval,
    }
}
