//! Searches for the earlier attempts of a retry. A delete leaves no tombstone, so a second write with a new dot
//! would restore a value that another client has deleted since the first.
//!
//! The coordinator asks the reachable primaries before it stores the retry:
//!
//! - One has an attempt: the retry is that write, with its dots.
//! - None has, and one may have forgotten it: the outcome is unknown.
//! - Otherwise the retry is a new write. `duplicates` then asks the remaining nodes.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_proto::internal::{Fetch, Fetched, Store, WriteAttempt, WriteIdentity};
use quorate_types::causal::{KeyState, Update};
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::{ClientId, NodeId, RangeId, RequestId, Timestamp, stable_hash};
use tokio::time::Instant;

use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::host::Host;
use crate::request::{Fallback, WriteRequest};
use crate::retries::attempts::Attempts;
use crate::retries::{KeyAccess, Retries, attempts};

/// Longest wait of a retry for the primaries, in addition to the round trip to the farthest one.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(200);

/// A search that has found no earlier attempt so far.
pub(crate) struct AttemptSearch {
    /// The request that asks a node for the attempt.
    pub(super) fetch: Fetch,
    /// The other nodes that have not responded to it.
    pub(super) remaining: Vec<NodeId>,
    /// The nodes that have coordinated an attempt, but cannot provide its deltas.
    pub(super) coordinators: Vec<NodeId>,
}

impl AttemptSearch {
    /// What the retry's receipt must report. Reachable stand-ins do not count: `duplicates` is about to ask them.
    pub(crate) fn fallback(&self, host: &Host, placement: &RangePlacement) -> Option<Fallback> {
        let is_missed =
            |node: &NodeId| placement.holders.is_primary(*node) || !host.peers.reachable(*node);
        self.remaining.iter().any(is_missed).then_some(Fallback::Retry)
    }
}

impl Retries {
    /// Asks the primaries for an earlier attempt of a retry, and records it in `peer_writes`. Returns `None` if the
    /// attempt was found or does not matter.
    ///
    /// # Errors
    /// [`EventualError::RetryUnknown`] if the attempt may have been deleted, and no node has its deltas.
    pub(crate) async fn search_attempts(
        &self,
        keys: &impl KeyAccess,
        request: &WriteRequest,
        placement: &RangePlacement,
    ) -> Result<Option<AttemptSearch>, EventualError> {
        let (range, key, holders) = (request.range, &request.key, &placement.holders);
        let identity = request.identity(placement).filter(|_| request.may_restore_value());
        let Some((identity, (_, first_tried))) = identity.zip(request.request_id) else {
            return Ok(None);
        };
        if self.known_attempt(range, placement, key, identity).is_some() {
            return Ok(None);
        }
        let fetch = Fetch {
            key: key.clone(),
            write: Some(identity),
            first_tried: first_tried.0,
            ..Fetch::default()
        };
        let members = holders.members().copied();
        let mut remaining: Vec<NodeId> = members.filter(|node| *node != self.host.node).collect();
        // A local level stays in its region.
        let may_ask = |node: &NodeId| {
            let mut rungs = request.rungs.iter();
            !request.strong.is_empty()
                || rungs.any(|rung| holders.counts(rung.copies, self.host.node, *node))
        };
        let asked: Vec<NodeId> = holders.primaries.iter().copied().filter(may_ask).collect();
        let farthest = asked.iter().map(|node| self.host.peers.distance(*node)).max();
        let now = Instant::now();
        let deadline = now
            + (SEARCH_TIMEOUT + farthest.unwrap_or_default())
                .min((request.first_deadline() - now) / 4);
        let (mut is_forgotten, mut state) = (false, KeyState::default());
        let (mut attempts, mut coordinators) = (Attempts::default(), Vec::new());
        let mut responses = fetch_from(&self.host, keys, asked, range, &fetch);
        while let Ok(Some(response)) = tokio::time::timeout_at(deadline, responses.next()).await {
            let Some((node, fetched)) = response else {
                continue;
            };
            if fetched.earlier_attempt.is_some() {
                return Ok(None);
            }
            remaining.retain(|other| *other != node);
            is_forgotten |= fetched.may_have_forgotten;
            if fetched.has_pending_attempt || !fetched.attempts.is_empty() {
                coordinators.push(node);
            }
            for attempt in &fetched.attempts {
                attempts.add(attempt)?;
            }
            if !fetched.state.is_empty() {
                state.join(&KeyState::decode(&fetched.state)?);
            }
        }
        drop(responses);
        let has_all_primaries = !remaining.iter().any(|node| holders.is_primary(*node));
        let is_removed = attempts.removed_values(&state).next().is_some();
        // A put of a value that is still live restores nothing. Ladders need this check too: the log knows their
        // request ID only if the first attempt reached it.
        if (is_removed || is_forgotten && has_all_primaries) && !has_value_in(request, &state) {
            return Err(EventualError::RetryUnknown);
        }
        Ok(Some(AttemptSearch { fetch, remaining, coordinators }))
    }

    /// The fields of the response to `fetch` that report the attempts of its write.
    ///
    /// # Errors
    /// [`EventualError`] if the WAL cannot be read.
    pub(crate) fn report_attempts(
        &self,
        range: RangeId,
        placement: &RangePlacement,
        fetch: &Fetch,
    ) -> Result<Fetched, EventualError> {
        let is_retry = fetch.first_tried != 0;
        let earlier = fetch.write.and_then(|write| {
            if is_retry {
                self.known_attempt(range, placement, &fetch.key, write)
            } else {
                self.peer_writes.find(range, placement, &fetch.key, write)
            }
        });
        let attempts = match fetch.write.filter(|_| is_retry) {
            Some(write) => self.logged_attempts(range, placement, &fetch.key, write)?,
            None => Some(Vec::new()),
        };
        Ok(Fetched {
            has_pending_attempt: attempts.is_none(),
            attempts: attempts.unwrap_or_default(),
            earlier_attempt: earlier.map(Box::new),
            may_have_forgotten: is_retry
                && !self.remembers_writes_since(Timestamp(fetch.first_tried)),
            ..Fetched::default()
        })
    }

    /// The attempts of a write in this node's attempt log whose dots are valid in `range`. `None` while one of them
    /// is a ladder that waits for the log.
    ///
    /// # Errors
    /// [`EventualError`] if the WAL cannot be read.
    fn logged_attempts(
        &self,
        range: RangeId,
        placement: &RangePlacement,
        key: &[u8],
        identity: WriteIdentity,
    ) -> Result<Option<Vec<WriteAttempt>>, EventualError> {
        let find = || self.attempt_log.find(identity, stable_hash(key));
        let mut found = find()?;
        let mut values = found.iter().filter_map(|it| it.values.first());
        let is_held = values.any(|it| !self.held_hints.is_released(key, attempts::dot_of(it)));
        // A ladder may have recorded its outcome, and released its deltas, since the first lookup.
        if is_held || !found.is_empty() && find()? != found {
            return Ok(None);
        }
        found.retain(|it| it.range == range.0 || placement.ancestors.contains(&RangeId(it.range)));
        Ok(Some(found))
    }

    /// An attempt of a write that this node has coordinated or received.
    fn known_attempt(
        &self,
        range: RangeId,
        placement: &RangePlacement,
        key: &Bytes,
        identity: WriteIdentity,
    ) -> Option<Store> {
        self.own_attempt(range, placement, key, identity)
            .or_else(|| self.peer_writes.find(range, placement, key, identity))
    }

    /// The attempt of a write that this incarnation has coordinated, unless it is a ladder that waits for the log.
    fn own_attempt(
        &self,
        range: RangeId,
        placement: &RangePlacement,
        key: &Bytes,
        identity: WriteIdentity,
    ) -> Option<Store> {
        let id = RequestId { client: ClientId(identity.client), sequence: identity.sequence };
        // Locked first, because a ladder discards its deltas before it releases them.
        let dedup = self.dedup.lock();
        let record =
            dedup.get(dedup.range_of(range, &placement.ancestors, id), id, identity.digest)?;
        let is_released = self.held_hints.is_released(key, record.dot);
        is_released.then(|| record.to_store(key.clone(), Some(identity)))
    }

    /// Whether this node would remember a write that was first tried at that time, had it coordinated it.
    pub(super) fn remembers_writes_since(&self, first_tried: Timestamp) -> bool {
        // The clock may have been wrong when the node started, or when it forgot a write.
        let now = self.host.peers.expiry_clock().now;
        let mut dedup = self.dedup.lock();
        dedup.limit_floor(now.saturating_add(CLOCK_OFFSET_MAX));
        first_tried >= now.saturating_sub(self.started.elapsed()) && dedup.is_in_window(first_tried)
    }
}

/// Sends `fetch` to those of `nodes` that are reachable, which may include this one. Yields `None` for each
/// that fails.
pub(super) fn fetch_from<'a>(
    host: &Host,
    keys: &'a impl KeyAccess,
    nodes: Vec<NodeId>,
    range: RangeId,
    fetch: &'a Fetch,
) -> FuturesUnordered<impl Future<Output = Option<(NodeId, Fetched)>>> {
    let fetch_at =
        move |node| async move { Some((node, keys.fetch_at(node, range, fetch).await?)) };
    let is_reachable = |node: &NodeId| host.can_reach(*node);
    nodes.into_iter().filter(is_reachable).map(fetch_at).collect()
}

/// Whether the request is a put whose value is live in `state`.
fn has_value_in(request: &WriteRequest, state: &KeyState) -> bool {
    let Update::Put(value) = &request.update else {
        return false;
    };
    state.live().any(|(_, live)| live.payload == value)
}
