//! Searches for the earlier attempts of a retry. A delete leaves no tombstone, so a second write with a new dot
//! would restore a value that another client has deleted since the first.
//!
//! The coordinator asks the reachable primaries before it stores the retry:
//!
//! - One has an attempt: the retry is that write, with its dots.
//! - None has, and one may have forgotten it: the outcome is unknown.
//! - Otherwise the retry is a new write. `duplicates` then asks the remaining nodes.
//!
//! A new write keeps the values that its timestamps show as later than its first attempt. Clocks can be wrong, so
//! it first asks all nodes again. If they deny the attempt, those values preceded it.
//!
//! A first attempt that may have been overtaken by its retry searches too, and yields to any other attempt.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_proto::internal::{Fetch, Fetched, Store, WriteAttempt, WriteIdentity};
use quorate_types::causal::{Dots, KeyState, Update};
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::{ClientId, NodeId, RangeId, RequestId, Timestamp, stable_hash};
use tokio::time::Instant;

use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::host::Host;
use crate::request::{Fallback, WriteRequest};
use crate::retries::attempts::Attempts;
use crate::retries::{KeyAccess, Retries, attempts, later_values};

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
    /// The key's dots from before any attempt took effect. Empty unless all nodes have denied the attempt.
    pub(crate) preceding: Dots,
}

/// What the nodes that were asked know of a write's attempts.
#[derive(Default)]
struct Reports {
    /// The nodes that responded.
    nodes: Vec<NodeId>,
    /// How many of them have had no attempt, for certain.
    denials: usize,
    /// See [`AttemptSearch::coordinators`].
    coordinators: Vec<NodeId>,
    is_forgotten: bool,
    attempts: Attempts,
    /// The join of their states of the key.
    state: KeyState,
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
    /// Asks the primaries for another attempt of a retry or a late write, and records it in `peer_writes`. Returns `None` if the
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
        let identity = request
            .identity(placement)
            .filter(|_| request.is_from_client() && request.update.is_repeatable());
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
        let Some(reports) = self.ask(keys, request, placement, &holders.primaries, &fetch).await?
        else {
            return Ok(None);
        };
        let Reports { nodes, denials, coordinators, is_forgotten, attempts, state } = reports;
        if !request.is_retry {
            return if coordinators.is_empty() {
                Ok(None)
            } else {
                Err(EventualError::RetryUnknown)
            };
        }
        let members: Vec<NodeId> = holders.members().copied().collect();
        let mut remaining = members.clone();
        remaining.retain(|node| *node != self.host.node && !nodes.contains(node));
        let has_all_primaries = !remaining.iter().any(|node| holders.is_primary(*node));
        let is_removed = attempts.removed_values(&state).next().is_some();
        // A put of a value that is still live restores nothing. Ladders need this check too: the log knows their
        // request ID only if the first attempt reached it.
        if request.may_restore_value()
            && (is_removed || is_forgotten && has_all_primaries)
            && !has_value_in(request, &state)
        {
            return Err(EventualError::RetryUnknown);
        }
        let mut preceding = Dots::new();
        if denials == holders.primaries.len()
            && members.iter().all(|node| self.host.can_reach(*node))
            && !later_values(request, &state, &KeyState::default()).is_empty()
        {
            // A node can store the attempt after its first denial, and before another reads its state.
            match self.ask(keys, request, placement, &members, &fetch).await? {
                None => return Ok(None),
                Some(again) if again.denials == members.len() => {
                    preceding = state.context().clone()
                }
                Some(_) => {}
            }
        }
        Ok(Some(AttemptSearch { fetch, remaining, coordinators, preceding }))
    }

    /// Sends `fetch` to those of `nodes` that the request may use. Returns `None` if one has the deltas of an attempt.
    async fn ask(
        &self,
        keys: &impl KeyAccess,
        request: &WriteRequest,
        placement: &RangePlacement,
        nodes: &[NodeId],
        fetch: &Fetch,
    ) -> Result<Option<Reports>, EventualError> {
        // A local level stays in its region.
        let may_ask = |node: &NodeId| {
            let mut rungs = request.rungs.iter();
            !request.strong.is_empty()
                || rungs.any(|rung| placement.holders.counts(rung.copies, self.host.node, *node))
        };
        let asked: Vec<NodeId> = nodes.iter().copied().filter(may_ask).collect();
        let farthest = asked.iter().map(|node| self.host.peers.distance(*node)).max();
        let now = Instant::now();
        let deadline = now
            + (SEARCH_TIMEOUT + farthest.unwrap_or_default())
                .min((request.first_deadline() - now) / 4);
        let mut reports = Reports::default();
        let mut responses = fetch_from(&self.host, keys, asked, request.range, fetch);
        while let Ok(Some(response)) = tokio::time::timeout_at(deadline, responses.next()).await {
            let Some((node, fetched)) = response else {
                continue;
            };
            if fetched.earlier_attempt.is_some() {
                return Ok(None);
            }
            reports.nodes.push(node);
            reports.denials += usize::from(fetched.denies_attempt);
            reports.is_forgotten |= fetched.may_have_forgotten;
            if fetched.has_pending_attempt || !fetched.attempts.is_empty() {
                reports.coordinators.push(node);
            }
            for attempt in &fetched.attempts {
                reports.attempts.add(attempt)?;
            }
            if !fetched.state.is_empty() {
                reports.state.join(&KeyState::decode(&fetched.state)?);
            }
        }
        Ok(Some(reports))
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
        let is_denied = |write| self.denies(range, placement, write, Timestamp(fetch.first_tried));
        Ok(Fetched {
            denies_attempt: is_retry
                && earlier.is_none()
                && attempts.as_ref().is_some_and(Vec::is_empty)
                && fetch.write.is_some_and(is_denied),
            has_pending_attempt: attempts.is_none(),
            attempts: attempts.unwrap_or_default(),
            earlier_attempt: earlier.map(Box::new),
            may_have_forgotten: is_retry
                && !self.remembers_writes_since(Timestamp(fetch.first_tried)),
            ..Fetched::default()
        })
    }

    /// Whether this node has not begun to coordinate the write, and its replica of the log has not applied it.
    fn denies(
        &self,
        range: RangeId,
        placement: &RangePlacement,
        write: WriteIdentity,
        first_tried: Timestamp,
    ) -> bool {
        let id = RequestId { client: ClientId(write.client), sequence: write.sequence };
        // The time is by another node's clock.
        let earliest = first_tried.saturating_sub(CLOCK_OFFSET_MAX);
        let is_known = {
            let dedup = self.dedup.lock();
            dedup.contains(dedup.range_of(range, &placement.ancestors, id), id)
        };
        !is_known
            && self.remembers_writes_since(earliest)
            && !self.host.committed_state.may_know_request(range, id, earliest)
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
