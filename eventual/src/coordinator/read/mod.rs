//! The read coordinator: queries as many nodes as the level requires, joins their states, and repairs stale
//! replicas. A session read continues until the responses together cover everything that the session has
//! seen.
//!
//! Read repair follows Dynamo (DeCandia et al. 2007, section 4.7). Sessions are tracked as sets of writes, as
//! in Terry et al. ("Session guarantees for weakly consistent replicated data", 1994). Not here: writes
//! (`coordinator`) and scans (`scan`).

mod estimates;
pub(crate) mod fetches;
mod latency;
pub(super) mod log_reads;
pub(crate) mod scan;

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quorate_proto::internal::{
    Fetch, Fetched, Join, KeyState as WireState, eventual_request::Request,
    eventual_response::Response,
};
use quorate_types::causal::{Dots, KeyState, has_value};
use quorate_types::{Copies, NodeId, RangeId, invariant, probe};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::coordinator::read::estimates::Estimates;
use crate::coordinator::read::fetches::FetchQueues;
use crate::coordinator::read::latency::Latencies;
use crate::coordinator::read::log_reads::LogRead;
use crate::coordinator::staleness::replication_stats::ReplicationStats;
use crate::dependencies::{PeerFailure, RangePlacement};
use crate::error::EventualError;
use crate::host::Host;
use crate::mixed::RaftLogs;
use crate::quorum::Acks;
use crate::registry::Replicas;
use crate::replica::log_entry::Step;
use crate::replica::{KeyRead, Replica};
use crate::request::{Fallback, SessionRequirement};
use crate::retries::Retries;
use crate::timing::{RECHECK_INTERVAL, RESPONSE_OVERDUE};
use crate::transport::Transport;
use crate::wire::{dots_from_wire, dots_to_wire};

/// Most keys under read repair at the same time. Further keys are left to Merkle repair.
const READ_REPAIRS_MAX: usize = 1_024;
/// Initial backoff before a session read asks lagging nodes again. It doubles each time.
pub(crate) const SESSION_BACKOFF: Duration = Duration::from_millis(5);
/// Maximum backoff of a session read.
pub(crate) const SESSION_BACKOFF_MAX: Duration = Duration::from_millis(80);

/// A client's read.
#[derive(Clone, Debug)]
pub struct ReadRequest {
    /// The range that contains the key.
    pub range: RangeId,
    /// The encoded key.
    pub key: Bytes,
    /// How many nodes must respond.
    pub copies: Copies,
    /// Whether only primaries count.
    pub strict: bool,
    /// The writes that the responses must cover together.
    pub wanted: SessionRequirement,
    /// When the read times out.
    pub deadline: Instant,
}

/// The result of a read.
#[derive(Clone, Debug)]
pub struct ReadResult {
    /// The join of all responses.
    pub state: KeyState,
    /// Whether `state` is known to have the same values as this node's committed state.
    pub matches_log: bool,
    /// The nodes that responded.
    pub tally: Acks,
    /// No primary responded, so the state may be incomplete.
    pub partial: bool,
    /// Why the state may lack a write at an overlapping level.
    pub fallback: Option<Fallback>,
    /// The session's dots that no response covered. Non-empty only if `best_effort_after` was reached.
    pub missing: Dots,
    /// The estimated time after which 99.9 % of such reads see a write that was acknowledged with one copy.
    /// `None` if there is no reliable estimate.
    pub visible_after: Option<Duration>,
}

impl ReadResult {
    /// The result of a read that this node's view has served, with the primaries that vouch for it.
    fn of_view(
        read: KeyRead,
        primaries: Vec<NodeId>,
        visible_after: Option<Duration>,
    ) -> ReadResult {
        let KeyRead { state, missing, has_row, .. } = read;
        let tally = Acks { primaries, stand_ins: Vec::new() };
        ReadResult {
            state,
            matches_log: !has_row,
            tally,
            partial: false,
            fallback: None,
            missing,
            visible_after,
        }
    }
}

/// Coordinates reads and scans, and serves those of other coordinators.
pub(crate) struct Reader {
    pub(super) host: Arc<Host>,
    pub(super) transport: Arc<Transport>,
    pub(super) retries: Arc<Retries>,
    pub(super) replicas: Arc<Replicas>,
    pub(super) logs: Arc<RaftLogs>,
    pub(super) replication_stats: Arc<ReplicationStats>,
    pub(super) latencies: Latencies,
    pub(super) estimates: Estimates,
    fetch_queues: Arc<FetchQueues>,
    /// The keys under read repair.
    read_repairs: Mutex<HashSet<(RangeId, Bytes)>>,
}

impl Reader {
    pub(crate) fn new(
        retries: Arc<Retries>,
        replicas: Arc<Replicas>,
        logs: Arc<RaftLogs>,
        replication_stats: Arc<ReplicationStats>,
    ) -> Reader {
        Reader {
            fetch_queues: FetchQueues::new(logs.transport.clone()),
            host: logs.host.clone(),
            transport: logs.transport.clone(),
            retries,
            replicas,
            logs,
            replication_stats,
            latencies: Latencies::default(),
            estimates: Estimates::default(),
            read_repairs: Mutex::default(),
        }
    }

    /// Queries as many nodes as the level requires, and joins their states.
    ///
    /// # Errors
    /// [`EventualError`]; a read changes nothing.
    pub(crate) async fn read(
        self: &Arc<Self>,
        request: ReadRequest,
    ) -> Result<ReadResult, EventualError> {
        let started = Instant::now();
        loop {
            let result = self.read_once(&request).await;
            let lacks_primaries = match &result {
                Ok(read) => read.fallback == Some(Fallback::Primaries),
                Err(error) => matches!(
                    error,
                    EventualError::Unreachable { .. } | EventualError::TooFewResponses { .. }
                ),
            };
            let may_wait =
                lacks_primaries && !matches!(request.copies, Copies::One | Copies::Local);
            if !(may_wait
                && self
                    .replicas
                    .await_takeover(request.range, started, request.deadline, result.is_ok())
                    .await)
            {
                return result;
            }
        }
    }

    async fn read_once(
        self: &Arc<Self>,
        request: &ReadRequest,
    ) -> Result<ReadResult, EventualError> {
        if let Some(result) = self.read_own_copy(request)? {
            return Ok(result);
        }
        let placement = self.host.placement(request.range)?;
        let mut log_timeout = placement
            .overlaps_majority(request.copies)
            .then(|| self.host.step_timeout(&placement, request.deadline));
        if let Some(timeout) = log_timeout {
            match self.read_through_log(request, &placement, timeout).await? {
                LogRead::Done(read) => return Ok(*read),
                LogRead::Failed => log_timeout = Some(Duration::ZERO),
                LogRead::Insufficient => {}
            }
        }
        let mut reading = ReadOperation::begin(self, request)?;
        let placement = reading.placement.clone();
        let copies = placement.holders.required_copies(request.copies)?;
        if reading.reachable() < copies {
            return Err(EventualError::Unreachable {
                range: request.range,
                required: copies,
                reachable: reading.reachable(),
                missing: reading.unreachable,
            });
        }
        // Boxed, to keep the future of a local read small.
        let needs_peers = log_timeout.is_some() || reading.primaries() < copies;
        let is_behind_log =
            needs_peers && Box::pin(reading.query(copies, log_timeout, request.deadline)).await?;
        if reading.counted() < copies {
            return Err(EventualError::TooFewResponses {
                range: request.range,
                required: copies,
                responded: reading.counted(),
            });
        }
        let missing = reading.catch_up(request).await?;
        let done = reading.join(log_timeout.is_some() && !is_behind_log)?;
        invariant!(
            !done.tally.primaries.is_empty() || has_value(done.state.live()),
            "only a primary can report that a key is absent"
        );
        // A stand-in that responded in place of a primary does not receive other writes.
        let primaries = done.tally.primaries.len().min(copies);
        let visible_after = self.visible_after(request.range, &placement.holders, primaries);
        let fallback = if primaries < copies {
            probe!("route: stand-in counted for a read");
            Some(Fallback::Primaries)
        } else {
            (is_behind_log && placement.overlaps_log(request.copies)).then_some(Fallback::Leader)
        };
        Ok(ReadResult { fallback, missing, visible_after, ..done })
    }

    /// Serves a read of one copy from this primary, without ranking all other nodes of the cluster. Returns `None`
    /// if the read needs another node.
    fn read_own_copy(&self, request: &ReadRequest) -> Result<Option<ReadResult>, EventualError> {
        if !matches!(request.copies, Copies::One | Copies::Local) {
            return Ok(None);
        }
        let holders = &self.host.placement(request.range)?.holders;
        if !holders.is_primary(self.host.node) {
            return Ok(None);
        }
        let replica = self.replicas.get(request.range)?;
        let read = match replica.fetch_with_missing(&request.key, &request.wanted.dots) {
            Err(EventualError::Filling(_)) => return Ok(None),
            fetched => fetched?,
        };
        let visible_after = self.visible_after(request.range, holders, 1);
        Ok(read
            .missing
            .is_empty()
            .then(|| ReadResult::of_view(read, vec![self.host.node], visible_after)))
    }

    /// Reads a key on a peer.
    pub(super) async fn fetch(
        &self,
        to: NodeId,
        range: RangeId,
        fetch: Fetch,
    ) -> Result<Fetched, PeerFailure> {
        let started = Instant::now();
        // A read that may wait, or that crosses regions, would delay the others.
        let may_share = fetch.catch_up_ms == 0
            && !fetch.with_log_tail
            && self.host.peers.distance(to).is_zero();
        if may_share
            && let Some(fetched) = self.fetch_queues.fetch(to, range, fetch.clone()).await?
        {
            self.latencies.record(to, started.elapsed());
            return Ok(fetched);
        }
        let Response::Fetched(fetched) =
            self.transport.call_for_client(to, range, Request::Fetch(fetch), || true).await?
        else {
            return Err(PeerFailure::NoResponse(to));
        };
        self.latencies.record(to, started.elapsed());
        Ok(fetched)
    }

    /// Serves a peer's read of a key.
    pub(crate) async fn handle_fetch(
        &self,
        replica: &Replica,
        placement: &RangePlacement,
        fetch: Fetch,
    ) -> Result<Fetched, EventualError> {
        let (range, key) = (replica.range, &fetch.key[..]);
        let primary = replica.permits(placement).stores_rows;
        let timeout = Duration::from_millis(fetch.catch_up_ms.into());
        let is_caught_up = primary && self.logs.catch_up_with_log(range, Some(key), timeout).await;
        if primary && fetch.with_log_tail && !is_caught_up {
            replica.copy_log_tail().await?;
        }
        let mut attempts = self.retries.report(range, placement, &fetch);
        let wanted = dots_from_wire(&fetch.wanted)?;
        let (state, missing) = if primary {
            let read = replica.fetch_with_missing(key, &wanted)?;
            (Some(read.state), read.missing)
        } else {
            replica.fetch_hinted_with_missing(key, &wanted)?
        };
        Retries::retain_reflected(&mut attempts, &fetch, state.as_ref());
        let log = &self.host.committed_state;
        let committed = (primary && fetch.with_log_tail).then(|| log.context(range, key));
        Ok(Fetched {
            primary,
            committed_context: dots_to_wire(&committed.and_then(Result::ok).unwrap_or_default()),
            state: state.map(|state| state.encode()).unwrap_or_default(),
            missing: Some(dots_to_wire(&missing)),
            is_caught_up,
            ..attempts
        })
    }
}

/// One node's response.
struct ReplicaResponse {
    node: NodeId,
    is_primary: bool,
    state: Option<KeyState>,
    /// Whether the peer caught up with the log first.
    is_caught_up: bool,
    /// The session's dots that the node does not know.
    missing: Dots,
}

type PendingFetch = BoxFuture<'static, (NodeId, Result<ReplicaResponse, PeerFailure>)>;

/// A read in progress.
pub(super) struct ReadOperation {
    reader: Arc<Reader>,
    placement: Arc<RangePlacement>,
    /// See `Fetch::with_log_tail`.
    with_log_tail: bool,
    strict: bool,
    /// How many nodes have rejected the read.
    pub(super) refusals: usize,
    /// See `Fetch::catch_up_ms`.
    catch_up_ms: u32,
    /// The primaries that were unreachable at the start.
    unreachable: Vec<NodeId>,
    range: RangeId,
    key: Bytes,
    wanted: Dots,
    is_primary: bool,
    replica: Arc<Replica>,
    /// The last log entry that the local response reflects.
    applied_index: u64,
    /// Whether the local response is the committed state.
    is_local_committed: bool,
    /// The latest response of each node.
    responses: Vec<ReplicaResponse>,
    pending: FuturesUnordered<PendingFetch>,
    /// Nodes with a request in flight.
    in_flight: Vec<NodeId>,
    /// Nodes not yet asked, in reverse order.
    candidates: Vec<NodeId>,
    /// Primaries that would be candidates if they were reachable.
    unreachable_candidates: Vec<NodeId>,
    /// All other reachable nodes.
    reachable_nodes: Vec<NodeId>,
}

impl ReadOperation {
    /// Starts a read with the local state.
    pub(super) fn begin(
        reader: &Arc<Reader>,
        request: &ReadRequest,
    ) -> Result<ReadOperation, EventualError> {
        let placement = reader.host.placement(request.range)?;
        let (holders, me) = (&placement.holders, reader.host.node);
        let targets = reader.host.targets(holders);
        let reachable_nodes: Vec<NodeId> =
            targets.primaries.iter().chain(&targets.stand_ins).rev().copied().collect();
        let counts = |node: &NodeId| {
            holders.counts(request.copies, me, *node)
                && (!request.strict || holders.is_primary(*node))
        };
        let mut reading = ReadOperation {
            reader: reader.clone(),
            with_log_tail: false,
            strict: request.strict,
            catch_up_ms: 0,
            refusals: 0,
            unreachable_candidates: targets.missing.iter().copied().filter(counts).collect(),
            unreachable: targets.missing,
            range: request.range,
            key: request.key.clone(),
            wanted: request.wanted.dots.clone(),
            is_primary: holders.is_primary(me),
            replica: reader.replicas.get(request.range)?,
            applied_index: 0,
            is_local_committed: false,
            responses: Vec::new(),
            pending: FuturesUnordered::new(),
            in_flight: Vec::new(),
            candidates: reachable_nodes.iter().copied().filter(counts).collect(),
            reachable_nodes,
            placement,
        };
        reading.read_local(targets.primaries.is_empty())?;
        Ok(reading)
    }

    /// How many primaries have responded.
    pub(super) fn primaries(&self) -> usize {
        self.responses.iter().filter(|it| it.is_primary).count()
    }

    /// How many responses count towards the level.
    fn counted(&self) -> usize {
        if self.strict { self.primaries() } else { self.responses.len() }
    }

    /// How many nodes can count towards the level, before any is asked.
    pub(super) fn reachable(&self) -> usize {
        self.counted() + self.candidates.len()
    }

    /// Tries to get `copies` responses. With `log_timeout`, it also tries for that long to get one from a primary
    /// that has caught up with the log, and returns whether that failed.
    ///
    /// # Errors
    /// [`EventualError`] if the local replica fails, or if the range has ended.
    pub(super) async fn query(
        &mut self,
        copies: usize,
        log_timeout: Option<Duration>,
        deadline: Instant,
    ) -> Result<bool, EventualError> {
        let has_tails = log_timeout.is_some() && self.replica.is_log_slow.load(Ordering::Relaxed);
        if has_tails {
            self.include_log_tails().await?;
        }
        let is_behind_log = match log_timeout {
            Some(timeout)
                if timeout.is_zero() || !self.reader.logs.is_log_reachable(self.range) =>
            {
                true
            }
            Some(timeout) if self.primaries() > 0 => {
                let (reader, key) = (self.reader.clone(), self.key.clone());
                let catch_up = reader.logs.catch_up_with_log(self.range, Some(&key), timeout);
                let (is_caught_up, ()) = futures::join!(catch_up, self.gather(copies, deadline));
                if reader.host.committed_state.applied_and_durable(self.range).0
                    != self.applied_index
                {
                    self.read_local(false)?;
                }
                !is_caught_up
            }
            timeout => {
                // Leave time for the response.
                self.catch_up_ms = timeout.map_or(0, |timeout| (timeout / 2).as_millis() as u32);
                self.gather(copies, deadline).await;
                timeout.is_some() && !self.responses.iter().any(|it| it.is_caught_up)
            }
        };
        if log_timeout.is_some() {
            self.replica.is_log_slow.store(is_behind_log, Ordering::Relaxed);
        }
        if is_behind_log {
            // The write that this read must see may be committed, but applied only by a leader that has failed.
            if !has_tails {
                self.include_log_tails().await?;
            }
            let late = Instant::now() + log_timeout.unwrap_or_default() / 4;
            self.gather(copies, deadline.max(late)).await;
        }
        if is_behind_log || self.primaries() < copies {
            self.reader.host.placement(self.range)?;
        }
        Ok(is_behind_log)
    }

    /// Starts again with states that include the majority writes in unapplied log entries.
    async fn include_log_tails(&mut self) -> Result<(), EventualError> {
        (self.with_log_tail, self.catch_up_ms) = (true, 0);
        let me = self.reader.host.node;
        let asked = self.responses.extract_if(.., |it| it.node != me).map(|it| it.node);
        self.candidates.extend(self.in_flight.drain(..).chain(asked));
        self.pending.clear();
        self.read_local_with_tail().await
    }

    async fn read_local_with_tail(&mut self) -> Result<(), EventualError> {
        if self.with_log_tail && self.replica.permits(&self.placement).serves {
            self.replica.copy_log_tail().await?;
        }
        self.read_local(false)
    }

    /// Reads the local state. `alone`: no other primary is reachable.
    fn read_local(&mut self, alone: bool) -> Result<(), EventualError> {
        let (node, is_primary) = (self.reader.host.node, self.is_primary);
        let (state, missing) = if is_primary {
            let read = match self.replica.fetch_with_missing(&self.key, &self.wanted) {
                Err(EventualError::Filling(_)) => return Ok(()),
                read => read?,
            };
            (self.applied_index, self.is_local_committed) = (read.applied_index, !read.has_row);
            (Some(read.state), read.missing)
        } else {
            self.replica.fetch_hinted_with_missing(&self.key, &self.wanted)?
        };
        // A primary knows more than a stand-in, but this node's hints may still add something.
        if alone || state.is_some() {
            self.record_response(ReplicaResponse {
                node,
                is_primary,
                is_caught_up: false,
                state,
                missing,
            });
        }
        Ok(())
    }

    /// Records a node's result. Returns whether it succeeded.
    fn record_result(
        &mut self,
        (node, response): (NodeId, Result<ReplicaResponse, PeerFailure>),
    ) -> bool {
        self.in_flight.retain(|in_flight| *in_flight != node);
        self.refusals += usize::from(matches!(response, Err(PeerFailure::Refused { .. })));
        response.map(|response| self.record_response(response)).is_ok()
    }

    fn record_response(&mut self, response: ReplicaResponse) {
        self.responses.retain(|known| known.node != response.node);
        self.responses.push(response);
    }

    fn query_next(&mut self) -> Option<Duration> {
        let has_returned = |node: &mut NodeId| self.reader.host.peers.reachable(*node);
        let to = self
            .candidates
            .pop()
            .or_else(|| self.unreachable_candidates.extract_if(.., has_returned).next())?;
        self.in_flight.push(to);
        let reader = self.reader.clone();
        let hedge_delay = reader.latencies.hedge_delay(to);
        let (range, wanted) = (self.range, self.wanted.clone());
        let fetch = Fetch {
            key: self.key.clone(),
            wanted: dots_to_wire(&wanted),
            catch_up_ms: self.catch_up_ms,
            with_log_tail: self.with_log_tail,
            ..Fetch::default()
        };
        self.pending.push(Box::pin(async move {
            let response = reader.fetch(to, range, fetch).await;
            (to, response.and_then(|response| fetched(to, response, wanted)))
        }));
        Some(hedge_delay)
    }

    /// Whether a reachable primary has yet to respond.
    fn awaits_primary(&self) -> bool {
        let mut awaited = self.in_flight.iter().chain(&self.candidates);
        awaited.any(|node| {
            self.placement.holders.is_primary(*node) && self.reader.host.peers.reachable(*node)
        })
    }

    /// Sends requests until `copies` nodes have responded or none is left, hedging with one more node for each that
    /// is slow or fails. A stand-in lacks most writes, so its response counts only in place of a primary that is
    /// unreachable, has failed, is overdue, or has used up three quarters of the time.
    async fn gather(&mut self, copies: usize, deadline: Instant) {
        let started = Instant::now();
        let overdue = started + RESPONSE_OVERDUE + Duration::from_millis(self.catch_up_ms.into());
        let primaries_deadline = overdue.min(deadline - (deadline - started) / 4);
        let mut hedge = deadline;
        while self.primaries() < copies {
            let has_hinted_value =
                copies == 1 && self.responses.iter().any(|it| it.state.is_some());
            if self.counted() >= copies
                && (has_hinted_value
                    || !self.awaits_primary()
                    || Instant::now() >= primaries_deadline)
            {
                return;
            }
            let usable = if self.awaits_primary() { self.primaries() } else { self.counted() };
            while usable + self.pending.len() < copies
                && let Some(hedge_delay) = self.query_next()
            {
                hedge = hedge.min(Instant::now() + hedge_delay);
            }
            tokio::select! {
                biased;
                response = self.pending.next() => {
                    let Some(response) = response else { return };
                    if !self.record_result(response) {
                        self.query_next();
                    }
                }
                () = tokio::time::sleep_until(deadline) => return,
                () = tokio::time::sleep_until(hedge) => {
                    hedge = Instant::now() + self.query_next().unwrap_or(RECHECK_INTERVAL);
                }
            }
        }
    }

    /// The session's dots that no response covers. A write that any one node knows is reflected in the joined
    /// state, either live or replaced.
    fn missing(&self) -> Dots {
        let known = self.responses.iter();
        known.fold(self.wanted.clone(), |missing, response| missing.intersection(&response.missing))
    }

    /// Asks more nodes, and then all of them again, until the responses cover the session's writes.
    async fn catch_up(&mut self, request: &ReadRequest) -> Result<Dots, EventualError> {
        let best_effort_after = request.wanted.best_effort_after;
        let until = best_effort_after.map_or(request.deadline, |by| by.min(request.deadline));
        let mut pause = SESSION_BACKOFF;
        let (mut retry_at, mut asked_at) = (Instant::now() + pause, Instant::now());
        loop {
            let missing = self.missing();
            if missing.is_empty() {
                return Ok(missing);
            }
            if Instant::now() >= until {
                probe!("route: session's writes not found in time");
                return match best_effort_after {
                    Some(_) => Ok(missing),
                    None => Err(EventualError::SessionBehind {
                        range: self.range,
                        missing: Box::new(missing),
                        queried: self.responses.iter().map(|it| it.node).collect(),
                    }),
                };
            }
            while self.query_next().is_some() {}
            tokio::select! {
                biased;
                Some(response) = self.pending.next() => {
                    self.record_result(response);
                }
                () = tokio::time::sleep_until(until) => {}
                () = tokio::time::sleep_until(retry_at) => {
                    // By now, a healthy log would have applied the session's writes.
                    self.with_log_tail |= pause == SESSION_BACKOFF_MAX;
                    Box::pin(self.read_local_with_tail()).await?;
                    // A message may have been lost.
                    if asked_at.elapsed() >= RESPONSE_OVERDUE {
                        self.in_flight.clear();
                        asked_at = Instant::now();
                    }
                    let reachable = |node: &NodeId| self.reader.host.peers.reachable(*node);
                    let idle = self.reachable_nodes.iter().filter(|node| !self.in_flight.contains(node));
                    self.candidates = idle.copied().filter(reachable).collect();
                    pause = SESSION_BACKOFF_MAX.min(pause * 2);
                    retry_at = Instant::now() + pause;
                }
            }
        }
    }

    /// The join of the responses; `None` if only stand-ins without hints have responded.
    pub(super) fn joined(&self) -> Option<KeyState> {
        let mut states = self.responses.iter().filter_map(|it| it.state.as_ref());
        let mut joined = states.next()?.clone();
        states.for_each(|state| joined.join(state));
        Some(joined)
    }

    /// Joins the responses, and starts read repair of stale primaries in the background. If this node
    /// `is_caught_up` with the log and has nothing more, the log brings them up to date instead.
    fn join(self, is_caught_up: bool) -> Result<ReadResult, EventualError> {
        let mut tally = Acks::default();
        for response in &self.responses {
            tally.add(response.node, response.is_primary);
        }
        let partial = tally.primaries.is_empty();
        let visible = self.joined().filter(|state| !partial || has_value(state.live()));
        let Some(state) = visible else {
            return Err(EventualError::AbsenceUnknown { range: self.range });
        };
        let is_stale = |response: &&ReplicaResponse| {
            let known = response.state.as_ref();
            response.is_primary && known.is_some_and(|known| !has_same_live_dots(known, &state))
        };
        let lagging = self.responses.iter().filter(is_stale);
        let lagging: Vec<NodeId> = lagging.map(|it| it.node).collect();
        let matches_log = self.is_local_committed && !lagging.contains(&self.reader.host.node);
        if !(lagging.is_empty() || is_caught_up && matches_log) {
            probe!("repair: read found a stale replica");
            self.repair(lagging, &state);
        }
        Ok(ReadResult {
            state,
            matches_log,
            tally,
            partial,
            missing: Dots::new(),
            visible_after: None,
            fallback: None,
        })
    }

    /// Sends the joined state to stale primaries. At most one repair per key runs at a time.
    fn repair(self, lagging: Vec<NodeId>, state: &KeyState) {
        let (reader, range, key) = (self.reader, self.range, self.key);
        let repair_key = (range, key.clone());
        {
            let mut running = reader.read_repairs.lock();
            if running.len() >= READ_REPAIRS_MAX || !running.insert(repair_key.clone()) {
                return;
            }
        }
        metrics::counter!("quorate_read_repairs_total").increment(1);
        let state = state.encode();
        tokio::spawn(async move {
            // If this fails, Merkle repair fixes the key later.
            for node in lagging {
                let (key, state) = (key.clone(), state.clone());
                if node == reader.host.node {
                    let _ = self.replica.submit_step(&Step::Join { key, state });
                    continue;
                }
                let join = Join { states: vec![WireState { key, state }], ..Join::default() };
                if let Err(error) = reader.transport.call(node, range, Request::Join(join)).await {
                    tracing::debug!(%range, %error, "read repair failed");
                }
            }
            reader.read_repairs.lock().remove(&repair_key);
        });
    }
}

fn has_same_live_dots(one: &KeyState, other: &KeyState) -> bool {
    one.live().map(|(dot, _)| dot).eq(other.live().map(|(dot, _)| dot))
}

fn fetched(node: NodeId, fetched: Fetched, wanted: Dots) -> Result<ReplicaResponse, PeerFailure> {
    let refused =
        |error: &dyn std::fmt::Display| PeerFailure::Refused { node, problem: error.to_string() };

    let state = if fetched.state.is_empty() {
        None
    } else {
        Some(KeyState::decode(&fetched.state).map_err(|error| refused(&error))?)
    };
    let missing = match &fetched.missing {
        Some(missing) => dots_from_wire(missing).map_err(|error| refused(&error))?,
        None => wanted,
    };
    Ok(ReplicaResponse {
        node,
        is_primary: fetched.primary,
        is_caught_up: fetched.is_caught_up,
        state,
        missing,
    })
}
