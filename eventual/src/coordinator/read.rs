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

use crate::error::EventualError;
use crate::node::{EventualNode, Inner, dots_from_wire, dots_to_wire, missing_of_hints};
use crate::quorum::Tally;
use crate::replica::Replica;
use crate::replica::log_entry::Step;
use crate::seam::PeerFailure;

/// A node that has not responded to a read within this time is treated as unreachable.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of a read repair request.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(2);
/// Most keys under read repair at the same time. Further keys are left to Merkle repair.
const READ_REPAIRS_MAX: usize = 1_024;
/// Initial backoff before a session read asks lagging nodes again. It doubles each time.
pub(crate) const SESSION_PAUSE: Duration = Duration::from_millis(5);
/// Maximum backoff of a session read.
pub(crate) const SESSION_PAUSE_MAX: Duration = Duration::from_millis(80);

/// The writes of a range that a session has seen.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    /// The dots, including those of the log. Empty if the session has seen nothing, or there is no session.
    pub dots: Dots,
    /// After this time, return the best available state. `None`: fail instead of returning less.
    pub best_by: Option<Instant>,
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
    pub wanted: Wanted,
    /// When the read times out.
    pub deadline: Instant,
}

/// The result of a read.
#[derive(Clone, Debug)]
pub struct ReadDone {
    /// The join of all responses.
    pub state: KeyState,
    /// The nodes that responded.
    pub tally: Tally,
    /// No primary responded, so the state may be incomplete.
    pub partial: bool,
    /// The session's dots that no response covered. Non-empty only if `best_by` was reached.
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
    pub async fn read(&self, request: ReadRequest) -> Result<ReadDone, EventualError> {
        let inner = &self.inner;
        let place = inner.place(request.range)?;
        let copies = place.holders.wanted(request.copies)?;
        let me = inner.node;
        let spread = inner.spread(&place.holders);
        let mut others: Vec<NodeId> = spread.stand_ins.iter().rev().copied().collect();
        others.extend(spread.primaries.iter().rev());
        let mut reading = Reading {
            inner: inner.clone(),
            range: request.range,
            key: request.key.clone(),
            wanted: request.wanted.dots.clone(),
            is_primary: place.holders.is_primary(me),
            replica: inner.replica(request.range)?,
            known: Vec::new(),
            asked: FuturesUnordered::new(),
            flying: Vec::new(),
            everyone: others.clone(),
            others,
        };
        reading
            .others
            .retain(|node| place.holders.counts(request.copies, me, *node));
        reading.look_here(spread.primaries.is_empty())?;
        let reachable = reading.known.len() + reading.others.len();
        if reachable < copies {
            return Err(EventualError::Unreachable {
                range: request.range,
                wanted: copies,
                reachable,
                missing: spread.missing,
            });
        }
        reading.gather(copies, request.deadline).await?;
        let missing = reading.catch_up(&request).await?;
        let done = reading.join()?;
        // A stand-in that responded in place of a primary does not receive other writes.
        let primaries = done.tally.primaries.len().min(copies);
        let visible_after = inner.visible_after(request.range, &place.holders, primaries);
        Ok(ReadDone {
            missing,
            visible_after,
            ..done
        })
    }

    /// The dots in `wanted` that this node's replica of a range has not received.
    ///
    /// # Errors
    /// [`EventualError::Filling`] if the replica is not filled yet.
    pub fn lacking(&self, range: RangeId, wanted: &Dots) -> Result<Dots, EventualError> {
        self.inner.replica(range)?.lacking(wanted)
    }

    /// Like [`EventualNode::lacking`], for the dots of one key.
    ///
    /// # Errors
    /// As [`EventualNode::lacking`].
    pub fn lacking_of_key(
        &self,
        range: RangeId,
        key: &[u8],
        wanted: &Dots,
    ) -> Result<Dots, EventualError> {
        Ok(self.inner.replica(range)?.fetch_with(key, wanted)?.1)
    }
}

impl Inner {
    /// Sends a read request to a peer and records its latency.
    async fn ask_timed(
        &self,
        to: NodeId,
        range: RangeId,
        request: Request,
    ) -> Result<Response, PeerFailure> {
        let began = Instant::now();
        let answer = self.ask(to, range, request, FETCH_TIMEOUT).await?;
        self.latencies.answered(to, began.elapsed());
        Ok(answer)
    }
}

/// One node's response.
struct Told {
    node: NodeId,
    is_primary: bool,
    state: Option<KeyState>,
    /// The session's dots that the node does not know.
    missing: Dots,
}

type Asked = BoxFuture<'static, (NodeId, Result<Told, PeerFailure>)>;

/// A read in progress.
struct Reading {
    inner: Arc<Inner>,
    range: RangeId,
    key: Bytes,
    wanted: Dots,
    is_primary: bool,
    replica: Arc<Replica>,
    /// The latest response of each node.
    known: Vec<Told>,
    asked: FuturesUnordered<Asked>,
    /// Nodes with a request in flight.
    flying: Vec<NodeId>,
    /// Nodes not yet asked, in reverse order.
    others: Vec<NodeId>,
    /// All other reachable nodes.
    everyone: Vec<NodeId>,
}

impl Reading {
    /// Reads the local state. `alone`: no other primary is reachable.
    fn look_here(&mut self, alone: bool) -> Result<(), EventualError> {
        let node = self.inner.node;
        if self.is_primary {
            match self.replica.fetch_with(&self.key, &self.wanted) {
                Ok((state, missing)) => self.learn(Told {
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
            let missing = missing_of_hints(state.as_ref(), &self.wanted);
            self.learn(Told {
                node,
                is_primary: false,
                state,
                missing,
            });
        }
        Ok(())
    }

    /// Records a node's result. Returns whether it succeeded.
    fn hear(&mut self, (node, answer): (NodeId, Result<Told, PeerFailure>)) -> bool {
        self.flying.retain(|flying| *flying != node);
        answer.map(|told| self.learn(told)).is_ok()
    }

    fn learn(&mut self, told: Told) {
        self.known.retain(|known| known.node != told.node);
        self.known.push(told);
    }

    fn ask_next(&mut self) -> Option<Duration> {
        let to = self.others.pop()?;
        self.flying.push(to);
        let inner = self.inner.clone();
        let patience = inner.latencies.patience(to);
        let (range, key, wanted) = (self.range, self.key.clone(), self.wanted.clone());
        self.asked.push(Box::pin(async move {
            let fetch = Fetch {
                key,
                wanted: dots_to_wire(&wanted),
            };
            let answer = inner.ask_timed(to, range, Request::Fetch(fetch)).await;
            (to, answer.and_then(|answer| fetched(to, answer, wanted)))
        }));
        Some(patience)
    }

    /// Sends requests until `copies` nodes have responded, hedging with one more node for each that is slow
    /// or fails.
    async fn gather(&mut self, copies: usize, deadline: Instant) -> Result<(), EventualError> {
        let mut hedge = Instant::now() + FETCH_TIMEOUT;
        while self.known.len() + self.asked.len() < copies {
            let Some(patience) = self.ask_next() else {
                break;
            };
            hedge = hedge.min(Instant::now() + patience);
        }
        while self.known.len() < copies {
            tokio::select! {
                biased;
                Some(answer) = self.asked.next() => if !self.hear(answer) {
                    self.ask_next();
                },
                () = tokio::time::sleep_until(deadline) => break,
                () = tokio::time::sleep_until(hedge) => {
                    let patience = self.ask_next().unwrap_or(FETCH_TIMEOUT);
                    hedge = Instant::now() + patience;
                }
            }
            if self.asked.is_empty() && self.others.is_empty() {
                break;
            }
        }
        if self.known.len() >= copies {
            return Ok(());
        }
        Err(EventualError::TooFewAnswers {
            range: self.range,
            wanted: copies,
            answered: self.known.len(),
        })
    }

    /// The session's dots that no response covers. A write that any one node knows is reflected in the joined
    /// state, either live or replaced.
    fn missing(&self) -> Dots {
        let known = self.known.iter();
        known.fold(self.wanted.clone(), |missing, told| {
            missing.common(&told.missing)
        })
    }

    /// Asks more nodes, and then all of them again, until the responses cover the session's writes.
    async fn catch_up(&mut self, request: &ReadRequest) -> Result<Dots, EventualError> {
        let best_by = request.wanted.best_by;
        let until = best_by.map_or(request.deadline, |by| by.min(request.deadline));
        let mut pause = SESSION_PAUSE;
        let mut again = Instant::now() + pause;
        loop {
            let missing = self.missing();
            if missing.is_empty() {
                return Ok(missing);
            }
            if Instant::now() >= until {
                return match best_by {
                    Some(_) => Ok(missing),
                    None => Err(EventualError::SessionBehind {
                        range: self.range,
                        missing: Box::new(missing),
                        asked: self.known.iter().map(|told| told.node).collect(),
                    }),
                };
            }
            while self.ask_next().is_some() {}
            tokio::select! {
                biased;
                Some(answer) = self.asked.next() => {
                    self.hear(answer);
                }
                () = tokio::time::sleep_until(until) => {}
                () = tokio::time::sleep_until(again) => {
                    self.look_here(false)?;
                    let reachable = |node: &NodeId| self.inner.peers.reachable(*node);
                    let idle = self.everyone.iter().filter(|node| !self.flying.contains(node));
                    self.others = idle.copied().filter(reachable).collect();
                    pause = SESSION_PAUSE_MAX.min(pause * 2);
                    again = Instant::now() + pause;
                }
            }
        }
    }

    /// Joins the responses, and starts read repair of stale primaries in the background.
    fn join(self) -> Result<ReadDone, EventualError> {
        let mut tally = Tally::default();
        let mut joined: Option<KeyState> = None;
        for told in &self.known {
            tally.add(told.node, told.is_primary);
            match (&mut joined, &told.state) {
                (Some(joined), Some(state)) => joined.join(state),
                (None, Some(state)) => joined = Some(state.clone()),
                (_, None) => {}
            }
        }
        let partial = tally.primaries.is_empty();
        let shown = joined.filter(|state| !partial || state.live().len() > 0);
        let Some(state) = shown else {
            return Err(EventualError::AbsenceUnknown { range: self.range });
        };
        let knows_less = |told: &&Told| {
            let known = told.state.as_ref();
            told.is_primary && known.is_some_and(|known| !same_live(known, &state))
        };
        let lagging = self.known.iter().filter(knows_less);
        let lagging: Vec<NodeId> = lagging.map(|told| told.node).collect();
        if !lagging.is_empty() {
            self.repair(lagging, &state);
        }
        Ok(ReadDone {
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
        let place = (range, key.clone());
        {
            let mut running = inner.read_repairs.lock();
            if running.len() >= READ_REPAIRS_MAX || !running.insert(place.clone()) {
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
                        let _ = replica.do_step(&Step::Join { key, state });
                    }
                    continue;
                }
                let request = Request::Join(Join {
                    states: vec![WireState { key, state }],
                    ..Join::default()
                });
                let told = inner.ask(node, range, request, REPAIR_TIMEOUT).await;
                if let Err(error) = told {
                    tracing::debug!(%range, %error, "read repair failed");
                }
            }
            inner.read_repairs.lock().remove(&place);
        });
    }
}

fn same_live(one: &KeyState, other: &KeyState) -> bool {
    one.live()
        .map(|(dot, _)| dot)
        .eq(other.live().map(|(dot, _)| dot))
}

fn fetched(node: NodeId, response: Response, wanted: Dots) -> Result<Told, PeerFailure> {
    let refused = |error: &dyn std::fmt::Display| PeerFailure::Refused {
        node,
        problem: error.to_string(),
    };
    let Response::Fetched(fetched) = response else {
        return Err(PeerFailure::NoAnswer(node));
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
    Ok(Told {
        node,
        is_primary: fetched.primary,
        state,
        missing,
    })
}
