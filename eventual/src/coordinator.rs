//! The write coordinator: applies a client's write locally, replicates it, and responds once as many nodes
//! have it as the level requires.
//!
//! Uses Dynamo's sloppy quorums and hinted handoff (DeCandia et al. 2007, sections 4.5 and 4.6), with dots
//! instead of vector clocks. Not here: reads (`read`).

pub(crate) mod batching;
pub(crate) mod copy_stats;
pub(crate) mod dedup;
pub(crate) mod estimates;
pub(crate) mod latency;
pub(crate) mod read;
pub(crate) mod removal;
pub(crate) mod replicate;
pub(crate) mod scan;
pub mod staleness;
pub(crate) mod witness;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_types::causal::{
    Actor, Context, Delta, Dot, Dots, KeyState, Limits, Planned, Seen, Update, WriteSource, beside,
    plan,
};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Ack, Author, Copies, NodeId, RangeId, RequestId, Revision, Timestamp};
use tokio::time::Instant;

use crate::coordinator::dedup::{Begun, Remembered};
use crate::coordinator::read::{ReadRequest, Wanted};
use crate::coordinator::removal::Removal;
use crate::coordinator::replicate::{Progress, Replication, Stored, Waiter};
use crate::error::EventualError;
use crate::node::{EventualNode, Inner};
use crate::quorum::{Holders, Reach, Spread, Tally};
use crate::replica::log_entry::Step;
use crate::replica::{Replica, Stamp, Written};
use crate::seam::RangePlacement;

/// If a level still lacks copies after this time plus the round trip to the farthest primary, the write is
/// also sent to stand-ins.
const STAND_IN_PATIENCE: Duration = Duration::from_millis(50);
/// Maximum time that a write waits for the coordinator's own sync before it is sent to other holders.
const LOCAL_SYNC_WAIT_MAX: Duration = Duration::from_millis(100);
/// Maximum time that a delete spends asking other replicas for the values that its session has seen.
const DELETE_LOOKUP_TIMEOUT: Duration = Duration::from_millis(50);

/// One rung of an eventual write.
#[derive(Clone, Copy, Debug)]
pub struct WriteRung {
    /// How many nodes must acknowledge the write.
    pub copies: Copies,
    /// Whether only primaries count.
    pub strict: bool,
    /// When a node acknowledges the write.
    pub ack: Ack,
    /// The deadline for meeting this rung.
    pub deadline: Instant,
}

/// The writes of the range that a write's session has seen.
#[derive(Clone, Debug, Default)]
pub struct SeenBefore {
    /// The dots, including those of the log. Empty if the session has seen nothing, or there is no session.
    pub dots: Dots,
    /// `dots` is not exact: it specifies what a replica must have, not what the write may replace.
    pub is_coarse: bool,
}

/// A client's write.
#[derive(Clone, Debug)]
pub struct WriteRequest {
    /// The range that contains the key.
    pub range: RangeId,
    /// The encoded key.
    pub key: Bytes,
    /// The change to apply.
    pub update: Update,
    /// The client's causal context; `None` if it sent none.
    pub seen: Option<Dots>,
    /// The writes that its session has seen. They are replaced too if the client sent no context.
    pub session: SeenBefore,
    /// When another gateway forwarded it here for a session. It may arrive late, after that gateway has
    /// retried elsewhere and the session has moved on, so values written after this time are not replaced.
    pub sent_at: Option<Timestamp>,
    /// The time from which the value is hidden.
    pub expiry: Option<Timestamp>,
    /// When it was written, by the coordinator's hybrid clock.
    pub timestamp: Timestamp,
    /// The user who wrote it.
    pub author: Author,
    /// The client's request ID, and the time of its first attempt.
    pub name: Option<(RequestId, Timestamp)>,
    /// Digest of the client's request, which tells a retry from a reused request ID; 0: none.
    pub digest: u32,
    /// The deadlines of the ladder's leading strong rungs, which try the range's Raft log first.
    pub strong: Vec<Instant>,
    /// The eventual rungs, the preferred one first; at least one.
    pub rungs: Vec<WriteRung>,
}

impl WriteRequest {
    /// The earliest deadline of any rung.
    fn first_deadline(&self) -> Instant {
        let eventual = self.rungs.iter().map(|rung| rung.deadline);
        let all = self.strong.iter().copied().chain(eventual);
        all.min().unwrap_or_else(Instant::now)
    }
}

/// The result of a successful write.
#[derive(Clone, Debug)]
pub struct WriteDone {
    /// The range that issued the write's dots.
    pub range: RangeId,
    /// What a delete removed; `None` for other writes.
    pub removal: Option<Removal>,
    /// The index of the rung that was met, counting the strong rungs first.
    pub rung: usize,
    /// The revision, if the Raft log committed the write.
    pub committed: Option<Revision>,
    /// Why each earlier rung failed.
    pub failed: Vec<&'static str>,
    /// The write's dot; the first one if it has several deltas.
    pub dot: Dot,
    /// The dots of all its deltas.
    pub dots: Dots,
    /// The nodes that had acknowledged it when the rung was met.
    pub tally: Tally,
    /// The key's state at the coordinator after the write.
    pub state: KeyState,
    /// Whether an earlier attempt had already been applied.
    pub replayed: bool,
    /// Time until it was stored here.
    pub stored_after: Duration,
}

impl EventualNode {
    /// Applies a write locally, replicates it, and waits for the first rung that is met.
    ///
    /// # Errors
    /// [`EventualError`], which reports its effect on the data.
    pub async fn write(&self, request: &WriteRequest) -> Result<WriteDone, EventualError> {
        let inner = &self.inner;
        let place = inner.place(request.range)?;
        let replica = inner.replica(request.range)?;
        let me = inner.node;
        let primary = place.holders.is_primary(me);
        let spread = inner.spread(&place.holders);
        let farthest = spread
            .primaries
            .iter()
            .map(|node| inner.peers.distance(*node))
            .max();
        let patience = STAND_IN_PATIENCE + farthest.unwrap_or_default();
        let rungs = match meetable(&place, me, &spread, request) {
            Err(_) if !request.strong.is_empty() => Vec::new(),
            rungs => rungs?,
        };
        if !primary {
            inner.check_hint_room(&replica)?;
        }
        if place.is_ending {
            Box::pin(inner.await_drained(&replica, &place, request.first_deadline())).await;
        }
        let known = self.caught_up(request, &place).await?;
        inner.log.ready().await;
        self.look_up(request).await;
        let holders_wanted = rungs.iter().map(|rung| rung.wanted).max().unwrap_or(1);
        let holders_wanted = u8::try_from(holders_wanted).unwrap_or(u8::MAX);
        let began = Instant::now();
        let Taken {
            written,
            beside,
            removal,
            replayed,
        } = self.take_in((request, &known), &replica, &place, primary, holders_wanted)?;
        let memory = rungs.iter().all(|rung| rung.memory) && !written.folds;
        // A fold replaces earlier increments, so it must be durable here before any other node sees it.
        let may_fold = written.folds || replayed && place.policy.is_typed();
        let pending_sync = if memory || is_planted(Bug::AcknowledgeBeforeSync) {
            None
        } else if may_fold {
            written.synced.wait().await?;
            None
        } else {
            let half_budget = request.first_deadline().saturating_duration_since(began) / 2;
            let timeout = LOCAL_SYNC_WAIT_MAX.min(half_budget);
            written.synced.wait_at_most(timeout).await?
        };
        let stored_after = began.elapsed();
        let strong = self.strong_rungs(request, &beside, &written.deltas).await;
        let dots = dots_of(&written.deltas)?;
        let stored = Stored {
            range: request.range,
            key: request.key.clone(),
            dot: written.dot,
            deltas: written.deltas,
            memory,
            holders_wanted,
            counts_here: inner.counts(&place, &replica),
            replica,
            primary_here: primary,
            pending_sync,
        };
        let waiter = Replication::begin(inner, stored, spread);
        // Replicate even a committed write, so that the replicas' clocks have no gaps.
        let met = match strong.met {
            Some((at, _)) => Some(at),
            None => wait_for_rung(&waiter, &rungs, patience)
                .await
                .map(|at| request.strong.len() + at),
        };
        let Some(rung) = met else {
            let last = rungs.last();
            return Err(EventualError::TooFewHolders {
                wanted: last.map_or(1, |rung| rung.wanted),
                stored: last.map_or(1, |rung| waiter.count(rung.copies, rung.strict)),
            });
        };
        let tally = waiter.tally();
        drop(waiter);
        let mut failed = strong.failed;
        failed.extend(unmet_above(rung, request, &rungs));
        Ok(WriteDone {
            range: request.range,
            removal,
            rung,
            committed: strong.met.map(|(_, revision)| revision),
            failed,
            dot: written.dot,
            dots,
            tally,
            state: written.state,
            replayed,
            stored_after,
        })
    }

    /// Fetches the key's state from replicas that have the session's writes. This is needed if the session's
    /// dots are coarse, and for typed keys, because a coordinator can replace only the parts that it knows.
    async fn caught_up(
        &self,
        request: &WriteRequest,
        place: &RangePlacement,
    ) -> Result<KeyState, EventualError> {
        let whole = !place.policy.is_typed();
        let session = &request.session;
        let is_said = whole && !session.is_coarse;
        let is_needless = is_said && request.update != Update::Delete;
        if is_needless || session.dots.is_empty() || request.seen.is_some() {
            return Ok(KeyState::default());
        }
        let mut read = ReadRequest {
            range: request.range,
            key: request.key.clone(),
            copies: Copies::One,
            wanted: Wanted {
                dots: session.dots.clone(),
                best_by: None,
            },
            deadline: request.first_deadline(),
        };
        if !is_said {
            return Ok(self.read(read).await?.state);
        }
        // The delete works without the values. It needs them only to report that the key existed.
        let now = Instant::now();
        let left = read.deadline.saturating_duration_since(now);
        read.deadline = now + DELETE_LOOKUP_TIMEOUT.min(left / 4);
        read.wanted.best_by = Some(read.deadline);
        let found = self.read(read).await;
        Ok(found.map(|found| found.state).unwrap_or_default())
    }

    /// Assigns dots to a write and applies it. A retry reuses the dots of its earlier attempt.
    fn take_in(
        &self,
        (request, known): (&WriteRequest, &KeyState),
        replica: &Arc<Replica>,
        place: &RangePlacement,
        primary: bool,
        wanted: u8,
    ) -> Result<Taken, EventualError> {
        let inner = &self.inner;
        let Some((id, first_tried)) = request.name else {
            return self.take_in_new(request, known, replica, place, primary, wanted);
        };
        let (range, begun) = {
            let mut names = inner.names.lock();
            let range = names.range_of(request.range, &place.before, id);
            (range, names.begin(range, id, request.digest))
        };
        match begun {
            Begun::Known(earlier) if !is_planted(Bug::RenameRetries) => {
                return take_in_again(request, replica, primary, wanted, earlier);
            }
            Begun::Busy => return Err(EventualError::RetryUnknown),
            Begun::Reused => return Err(EventualError::RequestIdReused),
            Begun::New | Begun::Known(_) => {}
        }
        let remembers = first_tried >= inner.started && inner.names.lock().would_know(first_tried);
        let taken = if !remembers && !request.update.is_repeatable() {
            Err(EventualError::RetryUnknown)
        } else {
            self.take_in_new(request, known, replica, place, primary, wanted)
        };
        let remembered = taken.as_ref().ok().map(|taken| Remembered {
            dot: taken.written.dot,
            deltas: taken.written.deltas.clone(),
            beside: taken.beside.clone(),
            removal: taken.removal.clone(),
        });
        let name = (range, id);
        inner.names.lock().end(name, first_tried, remembered);
        taken
    }

    fn take_in_new(
        &self,
        request: &WriteRequest,
        known: &KeyState,
        replica: &Arc<Replica>,
        place: &RangePlacement,
        primary: bool,
        wanted: u8,
    ) -> Result<Taken, EventualError> {
        let stamp = Stamp {
            timestamp: request.timestamp,
            expiry: request.expiry,
            author: request.author,
        };
        let mut view = KeyState::default();
        let mut removal = None;
        let make = |held: &KeyState, actor, last| {
            view = held.clone();
            view.join(known);
            let planned = planned(request, place, &view, actor, last)?;
            removal = (request.update == Update::Delete)
                .then(|| Removal::of(place.policy, &view, &planned, request.timestamp));
            Ok(planned)
        };
        let written = if primary {
            replica.write(&request.key, make, stamp)?
        } else {
            replica.write_hints(&request.key, wanted, make, stamp)?
        };
        let witness = &self.inner.options.witness;
        witness.saw(request.range, &request.key, &written.deltas);
        let beside = if request.strong.is_empty() || !place.policy.is_typed() {
            Vec::new()
        } else {
            self.beside(request, place, &view, &written.deltas)?
        };
        Ok(Taken {
            written,
            beside,
            removal,
            replayed: false,
        })
    }

    /// The values that the log may need before it can apply these deltas, judged by the local committed
    /// state.
    fn beside(
        &self,
        request: &WriteRequest,
        place: &RangePlacement,
        view: &KeyState,
        deltas: &[Bytes],
    ) -> Result<Vec<Bytes>, EventualError> {
        let committed_state = &self.inner.committed_state;
        let committed = match committed_state.committed(request.range, &request.key) {
            // The write is already stored. Failing it because the range just ended would cause a duplicate.
            Err(EventualError::NoRange(_) | EventualError::Filling(_)) => None,
            committed => committed?,
        };
        let committed = committed
            .map(|(committed, _)| committed)
            .unwrap_or_default();
        let deltas: Result<Vec<Delta>, _> = deltas.iter().map(Delta::decode).collect();
        let beside = beside(place.policy, view, committed.context(), &deltas?);
        Ok(beside.iter().map(Delta::encode).collect())
    }
}

impl Inner {
    /// The nodes that this node contacts for a range, in order.
    pub(crate) fn spread(&self, holders: &Holders) -> Spread {
        let spread = holders.spread(self.node, |node| self.reach(node));
        holders.nearest_first(spread, |node| self.peers.distance(node))
    }

    /// The reachability of another node.
    pub(crate) fn reach(&self, node: NodeId) -> Reach {
        match (self.peers.reachable(node), self.peers.steady(node)) {
            (false, _) => Reach::Away,
            (true, false) => Reach::Flapping,
            (true, true) => Reach::Steady,
        }
    }
}

/// A write that was applied locally.
struct Taken {
    written: Written,
    /// Deltas that the log must apply first.
    beside: Vec<Bytes>,
    /// What a delete removed.
    removal: Option<Removal>,
    /// Whether an earlier attempt had applied it.
    replayed: bool,
}

/// Applies a retried write with its original dots. Changes nothing if it is already present.
fn take_in_again(
    request: &WriteRequest,
    replica: &Replica,
    primary: bool,
    wanted: u8,
    Remembered {
        dot,
        deltas,
        beside,
        removal,
    }: Remembered,
) -> Result<Taken, EventualError> {
    let key = request.key.clone();
    let (synced, state) = if primary {
        let deltas = deltas.clone();
        let synced = replica.do_step(&Step::Accept { key, deltas })?;
        (synced, replica.held(&request.key)?)
    } else {
        let synced = replica.keep(&key, &deltas, wanted)?;
        (synced, replica.fetch_hinted(&key)?.unwrap_or_default())
    };
    let written = Written {
        dot,
        deltas,
        folds: false,
        state,
        synced,
    };
    Ok(Taken {
        written,
        beside,
        removal,
        replayed: true,
    })
}

/// The dots of a write's deltas.
fn dots_of(deltas: &[Bytes]) -> Result<Dots, EventualError> {
    let named = deltas.iter().map(|delta| Ok(Delta::decode(delta)?.dot));
    named.collect()
}

/// The dots of values written after a session's write was forwarded here.
fn written_since(request: &WriteRequest, held: &KeyState) -> Dots {
    let Some(sent_at) = request.sent_at else {
        return Dots::new();
    };
    let later = held.live().filter(|(_, value)| value.timestamp > sent_at);
    later.map(|(dot, _)| *dot).collect()
}

/// Plans the deltas of a write.
fn planned(
    request: &WriteRequest,
    place: &RangePlacement,
    held: &KeyState,
    actor: Actor,
    last: u64,
) -> Result<Vec<Planned>, EventualError> {
    let limits = Limits::default();
    let session;
    let later = written_since(request, held);
    // For a coarse session, `held` already includes the writes that it has seen.
    let is_held = request.session.dots.is_empty() || request.session.is_coarse;
    let seen = match &request.seen {
        None if is_held && later.is_empty() => Seen::Coordinator,
        // As if the coordinator had caught up with the session.
        None => {
            session = {
                let mut seen = held.context().without(&later);
                if !is_held {
                    Context::refuse_unwritten(&request.session.dots, actor, last)?;
                    seen.union(&request.session.dots);
                }
                seen
            };
            Seen::Client(&session)
        }
        Some(seen) => {
            Context::refuse_unwritten(seen, actor, last)?;
            Seen::Client(seen)
        }
    };
    let now = request.timestamp;
    let by = WriteSource { seen, actor, now };
    Ok(plan(place.policy, &limits, held, by, &request.update)?)
}

/// A rung that can be met now.
struct Meetable {
    /// Its index in the request.
    at: usize,
    copies: Copies,
    wanted: usize,
    strict: bool,
    memory: bool,
    deadline: Instant,
}

/// The rungs that can be met with the reachable nodes.
fn meetable(
    place: &RangePlacement,
    me: NodeId,
    spread: &Spread,
    request: &WriteRequest,
) -> Result<Vec<Meetable>, EventualError> {
    let mut rungs = Vec::with_capacity(request.rungs.len());
    let mut unmet = None;
    for (at, rung) in request.rungs.iter().enumerate() {
        let wanted = place.holders.wanted(rung.copies)?;
        let counted = |nodes: &[NodeId]| {
            let counts = |node: &&NodeId| place.holders.counts(rung.copies, me, **node);
            nodes.iter().filter(counts).count()
        };
        let primary = place.holders.is_primary(me);
        let primaries = usize::from(primary) + counted(&spread.primaries);
        let stand_ins = usize::from(!primary) + counted(&spread.stand_ins);
        let strict = rung.strict && !is_planted(Bug::SloppyAsStrict);
        let reachable = primaries + if strict { 0 } else { stand_ins };
        if reachable < wanted {
            unmet = Some(EventualError::Unreachable {
                range: request.range,
                wanted,
                reachable,
                missing: spread.missing.clone(),
            });
            continue;
        }
        rungs.push(Meetable {
            at,
            copies: rung.copies,
            wanted,
            strict,
            memory: rung.ack == Ack::Memory,
            deadline: rung.deadline,
        });
    }
    match unmet {
        Some(unmet) if rungs.is_empty() => Err(unmet),
        Some(_) | None => Ok(rungs),
    }
}

/// Waits until a rung is met, trying each in turn until its deadline. Sends the write to stand-ins if
/// primaries are slow.
async fn wait_for_rung(waiter: &Waiter, rungs: &[Meetable], patience: Duration) -> Option<usize> {
    for rung in rungs {
        let mut impatient = Instant::now()
            + if rung.copies.is_local() {
                STAND_IN_PATIENCE
            } else {
                patience
            };
        loop {
            match waiter.progress(rung.wanted, rung.copies, rung.strict) {
                Progress::Met => return Some(rung.at),
                Progress::Ended if rung.strict || !waiter.ask_stand_in() => break,
                Progress::UnderWay | Progress::Ended => {}
            }
            tokio::select! {
                biased;
                () = waiter.changed() => {}
                () = tokio::time::sleep_until(rung.deadline) => break,
                () = tokio::time::sleep_until(impatient), if !rung.strict => {
                    impatient = Instant::now() + STAND_IN_PATIENCE;
                    if !waiter.ask_stand_in() {
                        impatient = rung.deadline;
                    }
                }
            }
        }
    }
    None
}

/// Why each eventual rung before `rung` failed.
fn unmet_above(rung: usize, request: &WriteRequest, rungs: &[Meetable]) -> Vec<&'static str> {
    let above = 0..rung.saturating_sub(request.strong.len());
    let why = |at| {
        if rungs.iter().any(|meetable| meetable.at == at) {
            "too few copies in time"
        } else {
            "too few holders in reach"
        }
    };
    above.map(why).collect()
}
