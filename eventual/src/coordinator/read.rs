//! The read coordinator: queries as many nodes as the level requires, joins their states, and repairs stale
//! replicas. A session read continues until the responses together cover everything that the session has
//! seen.
//!
//! Read repair follows Dynamo (DeCandia et al. 2007, section 4.7). Sessions are tracked as sets of writes, as
//! in Terry et al. ("Session guarantees for weakly consistent replicated data", 1994). Not here: writes
//! (`coordinator`) and scans (`scan`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quorate_proto::internal::{
    Fetch, Join, KeyState as WireState, eventual_request::Request, eventual_response::Response,
};
use quorate_types::causal::{Dots, KeyState};
use quorate_types::{Copies, NodeId, RangeId};
use tokio::time::Instant;

use crate::dependencies::PeerFailure;
use crate::error::EventualError;
use crate::node::{EventualNode, Inner, dots_from_wire, dots_to_wire, missing_from_hints};
use crate::quorum::Acks;
use crate::replica::Replica;
use crate::replica::log_entry::Step;

/// A node that has not responded to a read within this time is treated as unreachable.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of a read repair request.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(2);
/// Most keys under read repair at the same time. Further keys are left to Merkle repair.
const READ_REPAIRS_MAX: usize = 1_024;
/// Initial backoff before a session read asks lagging nodes again. It doubles each time.
pub(crate) const SESSION_BACKOFF: Duration = Duration::from_millis(5);
/// Maximum backoff of a session read.
pub(crate) const SESSION_BACKOFF_MAX: Duration = Duration::from_millis(80);

/// The writes of a range that a session has seen.
#[derive(Clone, Debug, Default)]
pub struct SessionRequirement {
    /// The dots, including those of the log. Empty if the session has seen nothing, or there is no session.
    pub dots: Dots,
    /// After this time, return the best available state. `None`: fail instead of returning less.
    pub best_effort_after: Option<Instant>,
}

/// A client's read.
#[derive(Clone, Debug)]
pub struct ReadRequest {
    /// The range that contains the key.
    pub range: RangeId,
    /// The encoded key.
    pub key: Bytes,
    /// How many nodes must respond.
    pub copies: Copies,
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
    /// The nodes that responded.
    pub tally: Acks,
    /// No primary responded, so the state may be incomplete.
    pub partial: bool,
    /// The session's dots that no response covered. Non-empty only if `best_effort_after` was reached.
    pub missing: Dots,
    /// The estimated time after which 99.9 % of such reads see a write that was acknowledged with one copy.
    /// `None` if there is no reliable estimate.
    pub visible_after: Option<Duration>,
}

impl EventualNode {
    /// Queries as many nodes as the level requires, and joins their states.
    ///
    /// # Errors
    /// [`EventualError`]; a read changes nothing.
    pub async fn read(&self, request: ReadRequest) -> Result<ReadResult, EventualError> {
        let inner = &self.inner;
        let placement = inner.placement(request.range)?;
        let copies = placement.holders.required_copies(request.copies)?;
        let me = inner.node;
        let targets = inner.targets(&placement.holders);
        let mut candidates: Vec<NodeId> = targets.stand_ins.iter().rev().copied().collect();
        candidates.extend(targets.primaries.iter().rev());
        let mut reading = ReadOperation {
            inner: inner.clone(),
            range: request.range,
            key: request.key.clone(),
            wanted: request.wanted.dots.clone(),
            is_primary: placement.holders.is_primary(me),
            replica: inner.replica(request.range)?,
            responses: Vec::new(),
            pending: FuturesUnordered::new(),
            in_flight: Vec::new(),
            reachable_nodes: candidates.clone(),
            candidates,
        };
        reading
            .candidates
            .retain(|node| placement.holders.counts(request.copies, me, *node));
        reading.read_local(targets.primaries.is_empty())?;
        let reachable = reading.responses.len() + reading.candidates.len();
        if reachable < copies {
            return Err(EventualError::Unreachable {
                range: request.range,
                required: copies,
                reachable,
                missing: targets.missing,
            });
        }
        reading.gather(copies, request.deadline).await?;
        let missing = reading.catch_up(&request).await?;
        let done = reading.join()?;
        // A stand-in that responded in place of a primary does not receive other writes.
        let primaries = done.tally.primaries.len().min(copies);
        let visible_after = inner.visible_after(request.range, &placement.holders, primaries);
        Ok(ReadResult {
            missing,
            visible_after,
            ..done
        })
    }

    /// The dots in `wanted` that this node's replica of a range has not received.
    ///
    /// # Errors
    /// [`EventualError::Filling`] if the replica is not filled yet.
    pub fn missing_dots(&self, range: RangeId, wanted: &Dots) -> Result<Dots, EventualError> {
        self.inner.replica(range)?.missing_dots(wanted)
    }

    /// Like [`EventualNode::missing_dots`], for the dots of one key.
    ///
    /// # Errors
    /// As [`EventualNode::missing_dots`].
    pub fn missing_dots_of_key(
        &self,
        range: RangeId,
        key: &[u8],
        wanted: &Dots,
    ) -> Result<Dots, EventualError> {
        Ok(self
            .inner
            .replica(range)?
            .fetch_with_missing(key, wanted)?
            .1)
    }
}

impl Inner {
    /// Sends a read request to a peer and records its latency.
    async fn request_timed(
        &self,
        to: NodeId,
        range: RangeId,
        request: Request,
    ) -> Result<Response, PeerFailure> {
        let started = Instant::now();
        let response = self.request(to, range, request, FETCH_TIMEOUT).await?;
        self.latencies.record(to, started.elapsed());
        Ok(response)
    }
}

/// One node's response.
struct ReplicaResponse {
    node: NodeId,
    is_primary: bool,
    state: Option<KeyState>,
    /// The session's dots that the node does not know.
    missing: Dots,
}

type PendingFetch = BoxFuture<'static, (NodeId, Result<ReplicaResponse, PeerFailure>)>;

/// A read in progress.
struct ReadOperation {
    inner: Arc<Inner>,
    range: RangeId,
    key: Bytes,
    wanted: Dots,
    is_primary: bool,
    replica: Arc<Replica>,
    /// The latest response of each node.
    responses: Vec<ReplicaResponse>,
    pending: FuturesUnordered<PendingFetch>,
    /// Nodes with a request in flight.
    in_flight: Vec<NodeId>,
    /// Nodes not yet asked, in reverse order.
    candidates: Vec<NodeId>,
    /// All other reachable nodes.
    reachable_nodes: Vec<NodeId>,
}

impl ReadOperation {
    /// Reads the local state. `alone`: no other primary is reachable.
    fn read_local(&mut self, alone: bool) -> Result<(), EventualError> {
        let node = self.inner.node;
        if self.is_primary {
            match self.replica.fetch_with_missing(&self.key, &self.wanted) {
                Ok((state, missing)) => self.record_response(ReplicaResponse {
                    node,
                    is_primary: true,
                    state: Some(state),
                    missing,
                }),
                Err(EventualError::Filling(_)) => {}
                Err(error) => return Err(error),
            }
            return Ok(());
        }
        let state = self.replica.fetch_hinted(&self.key)?;
        // A primary knows more, but this node's hints may still add something.
        if alone || state.is_some() {
            let missing = missing_from_hints(state.as_ref(), &self.wanted);
            self.record_response(ReplicaResponse {
                node,
                is_primary: false,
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
        response
            .map(|replica_response| self.record_response(replica_response))
            .is_ok()
    }

    fn record_response(&mut self, replica_response: ReplicaResponse) {
        self.responses
            .retain(|known| known.node != replica_response.node);
        self.responses.push(replica_response);
    }

    fn query_next(&mut self) -> Option<Duration> {
        let to = self.candidates.pop()?;
        self.in_flight.push(to);
        let inner = self.inner.clone();
        let hedge_delay = inner.latencies.hedge_delay(to);
        let (range, key, wanted) = (self.range, self.key.clone(), self.wanted.clone());
        self.pending.push(Box::pin(async move {
            let fetch = Fetch {
                key,
                wanted: dots_to_wire(&wanted),
            };
            let response = inner.request_timed(to, range, Request::Fetch(fetch)).await;
            (
                to,
                response.and_then(|response| fetched(to, response, wanted)),
            )
        }));
        Some(hedge_delay)
    }

    /// Sends requests until `copies` nodes have responded, hedging with one more node for each that is slow
    /// or fails.
    async fn gather(&mut self, copies: usize, deadline: Instant) -> Result<(), EventualError> {
        let mut hedge = Instant::now() + FETCH_TIMEOUT;
        while self.responses.len() + self.pending.len() < copies {
            let Some(hedge_delay) = self.query_next() else {
                break;
            };
            hedge = hedge.min(Instant::now() + hedge_delay);
        }
        while self.responses.len() < copies {
            tokio::select! {
                biased;
                Some(response) = self.pending.next() => if !self.record_result(response) {
                    self.query_next();
                },
                () = tokio::time::sleep_until(deadline) => break,
                () = tokio::time::sleep_until(hedge) => {
                    let hedge_delay = self.query_next().unwrap_or(FETCH_TIMEOUT);
                    hedge = Instant::now() + hedge_delay;
                }
            }
            if self.pending.is_empty() && self.candidates.is_empty() {
                break;
            }
        }
        if self.responses.len() >= copies {
            return Ok(());
        }
        Err(EventualError::TooFewResponses {
            range: self.range,
            required: copies,
            responded: self.responses.len(),
        })
    }

    /// The session's dots that no response covers. A write that any one node knows is reflected in the joined
    /// state, either live or replaced.
    fn missing(&self) -> Dots {
        let known = self.responses.iter();
        known.fold(self.wanted.clone(), |missing, replica_response| {
            missing.intersection(&replica_response.missing)
        })
    }

    /// Asks more nodes, and then all of them again, until the responses cover the session's writes.
    async fn catch_up(&mut self, request: &ReadRequest) -> Result<Dots, EventualError> {
        let best_effort_after = request.wanted.best_effort_after;
        let until = best_effort_after.map_or(request.deadline, |by| by.min(request.deadline));
        let mut pause = SESSION_BACKOFF;
        let mut retry_at = Instant::now() + pause;
        loop {
            let missing = self.missing();
            if missing.is_empty() {
                return Ok(missing);
            }
            if Instant::now() >= until {
                return match best_effort_after {
                    Some(_) => Ok(missing),
                    None => Err(EventualError::SessionBehind {
                        range: self.range,
                        missing: Box::new(missing),
                        queried: self
                            .responses
                            .iter()
                            .map(|replica_response| replica_response.node)
                            .collect(),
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
                    self.read_local(false)?;
                    let reachable = |node: &NodeId| self.inner.peers.reachable(*node);
                    let idle = self.reachable_nodes.iter().filter(|node| !self.in_flight.contains(node));
                    self.candidates = idle.copied().filter(reachable).collect();
                    pause = SESSION_BACKOFF_MAX.min(pause * 2);
                    retry_at = Instant::now() + pause;
                }
            }
        }
    }

    /// Joins the responses, and starts read repair of stale primaries in the background.
    fn join(self) -> Result<ReadResult, EventualError> {
        let mut tally = Acks::default();
        let mut joined: Option<KeyState> = None;
        for replica_response in &self.responses {
            tally.add(replica_response.node, replica_response.is_primary);
            match (&mut joined, &replica_response.state) {
                (Some(joined), Some(state)) => joined.join(state),
                (None, Some(state)) => joined = Some(state.clone()),
                (_, None) => {}
            }
        }
        let partial = tally.primaries.is_empty();
        let visible = joined.filter(|state| !partial || state.live().len() > 0);
        let Some(state) = visible else {
            return Err(EventualError::AbsenceUnknown { range: self.range });
        };
        let is_stale = |replica_response: &&ReplicaResponse| {
            let known = replica_response.state.as_ref();
            replica_response.is_primary
                && known.is_some_and(|known| !has_same_live_dots(known, &state))
        };
        let lagging = self.responses.iter().filter(is_stale);
        let lagging: Vec<NodeId> = lagging
            .map(|replica_response| replica_response.node)
            .collect();
        if !lagging.is_empty() {
            self.repair(lagging, &state);
        }
        Ok(ReadResult {
            state,
            tally,
            partial,
            missing: Dots::new(),
            visible_after: None,
        })
    }

    /// Sends the joined state to stale primaries. At most one repair per key runs at a time.
    fn repair(self, lagging: Vec<NodeId>, state: &KeyState) {
        let (inner, range, key) = (self.inner, self.range, self.key);
        let repair_key = (range, key.clone());
        {
            let mut running = inner.read_repairs.lock();
            if running.len() >= READ_REPAIRS_MAX || !running.insert(repair_key.clone()) {
                return;
            }
        }
        metrics::counter!("quorate_read_repairs_total").increment(1);
        let state = state.encode();
        tokio::spawn(async move {
            for node in lagging {
                let state = state.clone();
                let key = key.clone();
                if node == inner.node {
                    if let Ok(replica) = inner.replica(range) {
                        // If this fails, Merkle repair fixes the key later.
                        let _ = replica.submit_step(&Step::Join { key, state });
                    }
                    continue;
                }
                let request = Request::Join(Join {
                    states: vec![WireState { key, state }],
                    ..Join::default()
                });
                let result = inner.request(node, range, request, REPAIR_TIMEOUT).await;
                if let Err(error) = result {
                    tracing::debug!(%range, %error, "read repair failed");
                }
            }
            inner.read_repairs.lock().remove(&repair_key);
        });
    }
}

fn has_same_live_dots(one: &KeyState, other: &KeyState) -> bool {
    one.live()
        .map(|(dot, _)| dot)
        .eq(other.live().map(|(dot, _)| dot))
}

fn fetched(node: NodeId, response: Response, wanted: Dots) -> Result<ReplicaResponse, PeerFailure> {
    let refused = |error: &dyn std::fmt::Display| PeerFailure::Refused {
        node,
        problem: error.to_string(),
    };
    let Response::Fetched(fetched) = response else {
        return Err(PeerFailure::NoResponse(node));
    };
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
        state,
        missing,
    })
}
