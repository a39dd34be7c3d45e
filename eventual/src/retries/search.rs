//! Asks other nodes for the attempts of a write.
//!
//! A node that was asked refuses earlier attempts from then on. So if all nodes deny the write, no other attempt will
//! ever take effect, and no clock is needed to order it.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_proto::internal::{self as wire, Fetch, Fetched};
use quorate_types::causal::{Actor, Dot, KeyState, WriteTag, log_dot};
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{ClientId, NodeId, RangeId, RequestId, Timestamp, probe};
use tokio::time::Instant;

use super::Retries;
use crate::attempts::{COPIES_MAX, KnownAttempt, RETENTION};
use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::request::{AttemptKind, Fallback, WriteRequest};
use crate::timing::RECHECK_INTERVAL;

/// Longest wait for the other nodes if the write can do without them, in addition to the round trip to the farthest one.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(200);

/// The tolerated lateness of an attempt, and the offsets of a client's clock and of a node's.
const WAIT_MAX: Duration = CLOCK_OFFSET_MAX.saturating_mul(3);

/// With less time after that wait, a write would give up on reading its key, and fall back. The next retry need not wait.
const TIME_LEFT_MIN: Duration = Duration::from_millis(50);

/// Reads keys for a search. The coordinator provides it.
pub(crate) trait KeyAccess {
    /// Reads a key on a node, which may be this one. `None` if that fails.
    fn fetch_at(
        &self,
        node: NodeId,
        range: RangeId,
        fetch: &Fetch,
    ) -> impl Future<Output = Option<Fetched>> + Send;
}

/// What is known about the other attempts of a write.
pub(crate) enum SearchResult {
    /// It counts as the first.
    First,
    /// No other has taken effect, or will.
    Denied,
    /// Another may have taken effect.
    Unconfirmed,
    /// Another has taken effect.
    Found(Box<FoundAttempt>),
}

/// An attempt that has taken effect.
pub(crate) struct FoundAttempt {
    pub(crate) attempt: KnownAttempt,
    /// Whether the log has applied its request ID.
    pub(crate) is_in_log: bool,
    /// A state of the key that reflects it.
    pub(crate) state: KeyState,
}

impl Retries {
    /// Looks for the other attempts of a write, if there may be any.
    ///
    /// # Errors
    /// [`EventualError::RetryUnknown`] if the nodes may have forgotten one, or a delayed one could look like a new write.
    /// [`EventualError::TimedOut`] if that stays so until the request's deadline.
    pub(crate) async fn search(
        &self,
        keys: &impl KeyAccess,
        request: &WriteRequest,
        placement: &RangePlacement,
    ) -> Result<SearchResult, EventualError> {
        let is_retry = matches!(request.attempt, AttemptKind::Retry(_));
        let unknown = if is_retry { SearchResult::Unconfirmed } else { SearchResult::First };
        let (Some(tag), Some((id, first_tried))) = (request.tag(), request.request_id) else {
            return Ok(unknown);
        };
        if self.has_coordinated(request.range, placement, id) || is_planted(Bug::NewDotOnRetry) {
            return Ok(unknown);
        }
        let fetch = Fetch {
            key: request.key.clone(),
            write: request.identity(),
            tag: tag.get(),
            first_tried: first_tried.0.max(1),
            attempt_age_us: request.attempt.age().as_micros() as u64,
            ..Fetch::default()
        };
        let holders = &placement.holders;
        let members = holders.members().filter(|node| is_retry || holders.is_primary(**node));
        let members: Vec<NodeId> = members.copied().collect();
        let responses = self.ask(keys, request, placement, &members, &fetch).await;
        if let Some(found) = found_attempt(&responses)? {
            probe!("retry: earlier attempt found on another node");
            return Ok(SearchResult::Found(Box::new(found)));
        }
        if is_retry && responses.iter().filter(|it| it.denies_attempt).count() == members.len() {
            probe!("retry: all nodes denied an earlier attempt");
            return Ok(SearchResult::Denied);
        }
        let may_be_forgotten = responses.iter().any(|it| it.has_dropped_attempts);
        if let AttemptKind::Retry(times) = request.attempt
            && (times.age > RETENTION || may_be_forgotten || times.is_clock_ahead)
        {
            probe!("retry: too old to be recognized");
            return Err(EventualError::RetryUnknown);
        }
        self.outwait_first_attempt(request).await?;
        Ok(unknown)
    }

    /// Delays a retry that some node has not heard of, until that node would recognize the first attempt as late.
    /// Otherwise that attempt could erase a write that follows the retry.
    async fn outwait_first_attempt(&self, request: &WriteRequest) -> Result<(), EventualError> {
        let AttemptKind::Retry(times) = request.attempt else { return Ok(()) };
        let wait = times.prompt_until.saturating_duration_since(self.host.peers.expiry_clock().now);
        // A context already limits what any attempt replaces.
        if wait.is_zero() || request.seen.is_some() {
            return Ok(());
        }
        probe!("retry: waited until its first attempt would be late");
        let until = Instant::now() + wait.min(WAIT_MAX);
        tokio::time::sleep_until(until.min(request.last_deadline())).await;
        let has_time = until + TIME_LEFT_MIN < request.last_deadline();
        if has_time { Ok(()) } else { Err(EventualError::TimedOut) }
    }

    /// Whether a write that is not marked as a retry is one, as far as this node knows.
    pub(crate) fn is_known(&self, request: &WriteRequest) -> bool {
        request.tag().is_some_and(|tag| !self.attempts.find(tag).is_empty())
    }

    /// Sends `fetch` to those of `nodes` that are reachable, and returns the responses that arrive in time.
    async fn ask(
        &self,
        keys: &impl KeyAccess,
        request: &WriteRequest,
        placement: &RangePlacement,
        nodes: &[NodeId],
        fetch: &Fetch,
    ) -> Vec<Fetched> {
        // A local level stays in its region.
        let may_ask = |node: &&NodeId| {
            let mut rungs = request.rungs.iter();
            self.host.can_reach(**node)
                && (!request.strong.is_empty()
                    || rungs.any(|it| placement.holders.counts(it.copies, self.host.node, **node)))
        };
        let asked: Vec<NodeId> = nodes.iter().filter(may_ask).copied().collect();
        let farthest = asked.iter().map(|node| self.host.peers.distance(*node)).max();
        let now = Instant::now();
        let until = now + (request.first_deadline() - now) / 4;
        let overdue = until.min(now + SEARCH_TIMEOUT + farthest.unwrap_or_default());
        // Such a retry fails without all responses, so it waits for slow nodes.
        let needs_all = matches!(request.attempt, AttemptKind::Retry(times) if times.age > RETENTION || !request.update.is_repeatable());
        let mut pending: FuturesUnordered<_> =
            asked.iter().map(|node| keys.fetch_at(*node, request.range, fetch)).collect();
        let (mut responses, mut check_at) = (Vec::new(), overdue);
        loop {
            match tokio::time::timeout_at(check_at, pending.next()).await {
                Ok(Some(fetched)) => responses.extend(fetched),
                Err(_) if needs_all && check_at < until && self.host.can_reach_all(&asked) => {
                    check_at = until.min(Instant::now() + RECHECK_INTERVAL);
                }
                Ok(None) | Err(_) => break,
            }
        }
        responses
    }

    /// The fields of the response to a search. Call it before reading the key, and then [`Retries::retain_reflected`].
    pub(crate) fn report(
        &self,
        range: RangeId,
        placement: &RangePlacement,
        fetch: &Fetch,
    ) -> Fetched {
        let Some(write) = fetch.write.filter(|_| fetch.first_tried != 0) else {
            return Fetched::default();
        };
        let tag = WriteTag::new(fetch.tag);
        if fetch.attempt_age_us > 0 {
            self.attempts.record_retry(tag, Duration::from_micros(fetch.attempt_age_us));
        }
        let id = RequestId { client: ClientId(write.client), sequence: write.sequence };
        // The time is by another node's clock.
        let earliest = Timestamp(fetch.first_tried).saturating_sub(CLOCK_OFFSET_MAX);
        let (logs, remembers) = (&self.host.committed_state, self.remembers_writes_since(earliest));
        let is_new = !self.has_coordinated(range, placement, id)
            && !logs.may_know_request(range, id, earliest);
        let logged = logs.applied_request(range, id, write.digest);
        let mut attempts = self.attempts.find(tag);
        attempts.extend(logged.map(|(revision, has_deleted_key)| KnownAttempt {
            copies: COPIES_MAX,
            has_deleted_key,
            ..KnownAttempt::of_value(log_dot(revision), false)
        }));
        let age = self.host.peers.expiry_clock().now.saturating_duration_since(earliest);
        Fetched {
            has_dropped_attempts: self.attempts.has_dropped_within(age),
            denies_attempt: is_new && remembers && attempts.is_empty(),
            attempts: attempts.iter().map(to_wire).collect(),
            ..Fetched::default()
        }
    }

    /// Keeps the attempts of a report that `state` reflects, and adds those that only `state` has.
    pub(crate) fn retain_reflected(report: &mut Fetched, fetch: &Fetch, state: Option<&KeyState>) {
        report
            .attempts
            .retain(|it| state.is_some_and(|state| state.context().contains(dot_of(it))));
        let live = state.filter(|_| fetch.tag != 0).into_iter().flat_map(KeyState::live);
        for (dot, _) in
            live.filter(|(_, it)| it.attempt.is_some_and(|it| it.tag.get() == fetch.tag))
        {
            report.attempts.push(to_wire(&KnownAttempt::of_value(*dot, false)));
        }
    }

    /// Whether this node still has the record of an attempt that it coordinated.
    pub(crate) fn has_coordinated(
        &self,
        range: RangeId,
        placement: &RangePlacement,
        id: RequestId,
    ) -> bool {
        let dedup = self.dedup.lock();
        dedup.contains(dedup.range_of(range, &placement.ancestors, id), id)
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

/// The best known attempt in the responses, with the join of their states.
fn found_attempt(responses: &[Fetched]) -> Result<Option<FoundAttempt>, EventualError> {
    let (mut state, mut attempts) = (KeyState::default(), Vec::new());
    for fetched in responses {
        // A stand-in without hints of the key has no state.
        if !fetched.state.is_empty() {
            state.join(&KeyState::decode(&fetched.state)?);
        }
        attempts.extend(fetched.attempts.iter().map(from_wire));
    }
    let is_logged = |attempt: &KnownAttempt| attempt.dot.actor == Actor::LOG;
    let is_in_log = attempts.iter().any(is_logged);
    let best = attempts.into_iter().max_by_key(|it| (!is_logged(it), it.copies));
    Ok(best.map(|attempt| FoundAttempt { attempt, is_in_log, state }))
}

fn dot_of(attempt: &wire::KnownAttempt) -> Dot {
    Dot::new(Actor { disk: attempt.disk, start: attempt.incarnation }, attempt.counter)
}

fn from_wire(attempt: &wire::KnownAttempt) -> KnownAttempt {
    KnownAttempt {
        copies: u8::try_from(attempt.copies).unwrap_or(u8::MAX),
        fallback: Fallback::to_code(Fallback::from_name(&attempt.fallback)),
        has_deleted_key: attempt.has_deleted_key,
        ..KnownAttempt::of_value(dot_of(attempt), false)
    }
}

fn to_wire(attempt: &KnownAttempt) -> wire::KnownAttempt {
    wire::KnownAttempt {
        disk: attempt.dot.actor.disk,
        incarnation: attempt.dot.actor.start,
        counter: attempt.dot.counter,
        copies: attempt.copies.into(),
        has_deleted_key: attempt.has_deleted_key,
        fallback: Fallback::from_code(attempt.fallback).map_or("", Fallback::as_str).to_owned(),
    }
}
