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
use quorate_proto::internal::write_attempt::{LogEffect, Search};
use quorate_proto::internal::{Fetch, Fetched, Store, WriteAttempt, WriteIdentity};
use quorate_types::causal::{Dot, KeyState, PlannedDelta, Update};
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::{ClientId, NodeId, RangeId, RequestId, Timestamp, stable_hash};
use tokio::time::Instant;

use crate::coordinator::WriteRequest;
use crate::coordinator::local::LocalWriter;
use crate::coordinator::overlap::Fallback;
use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::node::Inner;
use crate::retries::attempts::{self, Attempts};

/// Longest wait of a retry for the primaries, in addition to the round trip to the farthest one.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(200);

/// A search that has found no earlier attempt so far.
pub(crate) struct AttemptSearch {
    /// The request that asks a node for the attempt.
    fetch: Fetch,
    /// The other nodes that have not responded to it.
    remaining: Vec<NodeId>,
    /// The nodes that have coordinated an attempt, but cannot provide its deltas.
    coordinators: Vec<NodeId>,
}

impl AttemptSearch {
    /// What the retry's receipt must report. Reachable stand-ins do not count: `duplicates` is about to ask them.
    pub(crate) fn fallback(&self, inner: &Inner, placement: &RangePlacement) -> Option<Fallback> {
        let is_missed =
            |node: &NodeId| placement.holders.is_primary(*node) || !inner.peers.reachable(*node);
        self.remaining.iter().any(is_missed).then_some(Fallback::Retry)
    }
}

impl WriteRequest {
    /// Whether a coordinator applies it without knowing its earlier attempts, and it may add a value.
    pub(crate) fn may_restore_value(&self) -> bool {
        self.is_from_client()
            && self.update.is_repeatable()
            && !matches!(self.update, Update::Delete | Update::Remove(_))
    }

    /// Whether it is a put whose value is live in `state`.
    fn has_value_in(&self, state: &KeyState) -> bool {
        let Update::Put(value) = &self.update else {
            return false;
        };
        state.live().any(|(_, live)| live.payload == value)
    }
}

impl LocalWriter<'_> {
    /// Adds the deltas that were planned from `view` to the attempt log, and continues the search of a retry. Call it
    /// before they are stored. Returns `None` if a duplicate of them would restore nothing.
    pub(crate) fn record_attempt(
        &self,
        planned: &[PlannedDelta],
        view: &KeyState,
        first: Dot,
        is_ladder: bool,
    ) -> Option<WriteAttempt> {
        let (request, placement) = (self.request, self.placement);
        let adds_value = request.may_restore_value() && planned.iter().any(|it| it.value.is_some());
        let identity = request.identity(placement).filter(|_| adds_value)?;
        let search = self.search.map(|search| {
            let nodes = search.remaining.iter().chain(&search.coordinators);
            Box::new(Search {
                fetch: Some(search.fetch.clone()),
                nodes: nodes.map(|node| node.0).collect(),
                author: request.author.0,
            })
        });
        let mut attempt = WriteAttempt {
            identity: Some(identity),
            key_hash: stable_hash(&request.key),
            range: request.range.0,
            timestamp: request.timestamp.0,
            search: search.filter(|it| !it.nodes.is_empty()),
            ..attempts::describe(planned, view, first, placement.policy.is_typed())
        };
        // The log lets a retry replace only what its deltas replace.
        if is_ladder && !request.is_retry {
            attempt.set_log_effect(LogEffect::Unknown);
        }
        self.inner.attempt_log.append(&attempt);
        self.inner.unconfirmed_retries.add(&attempt);
        attempt.search = None;
        Some(attempt)
    }
}

impl Inner {
    /// Asks the primaries for an earlier attempt of a retry, and records it in `peer_writes`. Returns `None` if the
    /// attempt was found or does not matter.
    ///
    /// # Errors
    /// [`EventualError::RetryUnknown`] if the attempt may have been deleted, and no node has its deltas.
    pub(crate) async fn search_attempts(
        &self,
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
        let mut remaining: Vec<NodeId> = members.filter(|node| *node != self.node).collect();
        // A local level stays in its region.
        let may_ask = |node: &NodeId| {
            let mut rungs = request.rungs.iter();
            !request.strong.is_empty()
                || rungs.any(|rung| holders.counts(rung.copies, self.node, *node))
        };
        let asked: Vec<NodeId> = holders.primaries.iter().copied().filter(may_ask).collect();
        let farthest = asked.iter().map(|node| self.peers.distance(*node)).max();
        let now = Instant::now();
        let deadline = now
            + (SEARCH_TIMEOUT + farthest.unwrap_or_default())
                .min((request.first_deadline() - now) / 4);
        let (mut is_forgotten, mut state) = (false, KeyState::default());
        let (mut attempts, mut coordinators) = (Attempts::default(), Vec::new());
        let mut responses = self.fetch_from(asked, range, &fetch);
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
        if (is_removed || is_forgotten && has_all_primaries) && !request.has_value_in(&state) {
            return Err(EventualError::RetryUnknown);
        }
        Ok(Some(AttemptSearch { fetch, remaining, coordinators }))
    }

    /// Sends `fetch` to those of `nodes` that are reachable, which may include this one. Yields `None` for each
    /// that fails.
    pub(crate) fn fetch_from<'a>(
        &'a self,
        nodes: Vec<NodeId>,
        range: RangeId,
        fetch: &'a Fetch,
    ) -> FuturesUnordered<impl Future<Output = Option<(NodeId, Fetched)>> + 'a> {
        let fetch_at = move |node| async move {
            let fetched = if node == self.node {
                let (replica, placement) = (self.replica(range).ok()?, self.placement(range).ok()?);
                self.handle_fetch(&replica, &placement, fetch.clone()).await.ok()?
            } else {
                self.fetch(node, range, fetch.clone()).await.ok()?
            };
            Some((node, fetched))
        };
        let is_reachable = |node: &NodeId| self.can_reach(*node);
        nodes.into_iter().filter(is_reachable).map(fetch_at).collect()
    }

    /// The attempts of a write in this node's attempt log whose dots are valid in `range`. `None` while one of them
    /// is a ladder that waits for the log.
    ///
    /// # Errors
    /// [`EventualError`] if the WAL cannot be read.
    pub(crate) fn logged_attempts(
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
    pub(crate) fn known_attempt(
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

    /// Purges the attempt log. An unreachable node may have stored retries, and will ask for their attempts.
    pub(crate) fn expire_attempts(&self) {
        // Each range has all nodes as its primaries or stand-ins.
        let mut replicas = self.replicas_including_ended().into_iter();
        let placement = replicas.find_map(|replica| self.placements.place(replica.range));
        let mut nodes = placement.iter().flat_map(|it| it.holders.members());
        let is_reachable = |node: &NodeId| self.can_reach(*node);
        self.attempt_log.expire(nodes.all(is_reachable));
        if !self.peers.has_disk_space(false) {
            self.attempt_log.shrink_to(0);
        }
    }

    /// Whether this node would remember a write that was first tried at that time, had it coordinated it.
    pub(crate) fn remembers_writes_since(&self, first_tried: Timestamp) -> bool {
        // The clock may have been wrong when the node started, or when it forgot a write.
        let now = self.peers.expiry_clock().now;
        let mut dedup = self.dedup.lock();
        dedup.limit_floor(now.saturating_add(CLOCK_OFFSET_MAX));
        first_tried >= now.saturating_sub(self.started.elapsed()) && dedup.is_in_window(first_tried)
    }
}
