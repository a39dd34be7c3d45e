//! Serving writes of clients: this node takes a write in, spreads it, and answers once as many
//! holders have it as the level wants.
//!
//! The parts of Dynamo (DeCandia et al. 2007, sections 4.5 and 4.6): sloppy quorums, hinted
//! hand-off; with names of writes instead of vector clocks. Not here: reads (`read`).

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

use crate::dedup::{Begun, Remembered};
use crate::error::EventualError;
use crate::log_entry::Step;
use crate::node::{EventualNode, Inner};
use crate::quorum::{Holders, Reach, Spread, Tally};
use crate::read::{ReadRequest, Wanted};
use crate::removal::Removal;
use crate::replica::{Replica, Stamp, Written};
use crate::replicate::{Progress, Replication, Stored, Waiter};
use crate::seam::RangePlacement;

/// Where a level still lacks holders after this, and the way to their regions, stand-ins are asked as well.
const STAND_IN_PATIENCE: Duration = Duration::from_millis(50);
/// Maximum time that a write waits for the coordinator's own sync before it is sent to other holders.
const LOCAL_SYNC_WAIT_MAX: Duration = Duration::from_millis(100);
/// Maximum time that a delete spends asking other replicas for the values that its session has seen.
const DELETE_LOOKUP_TIMEOUT: Duration = Duration::from_millis(50);

/// One rung of an eventual write.
#[derive(Clone, Copy, Debug)]
pub struct WriteRung {
    /// By how many holders.
    pub copies: Copies,
    /// Whether only primaries count.
    pub strict: bool,
    /// When a holder counts.
    pub ack: Ack,
    /// Until when this rung is waited for.
    pub deadline: Instant,
}

/// What the session of a write has seen of the range.
#[derive(Clone, Debug, Default)]
pub struct SeenBefore {
    /// Names of writes, those of the log included. Empty: nothing, or there is no session.
    pub dots: Dots,
    /// They say what a holder must know, but not what was seen: some names stand for others.
    pub is_coarse: bool,
}

/// A client's write.
#[derive(Clone, Debug)]
pub struct WriteRequest {
    /// Of which range.
    pub range: RangeId,
    /// The encoded key.
    pub key: Bytes,
    /// What.
    pub update: Update,
    /// What the client has seen; `None`: it did not say.
    pub seen: Option<Dots>,
    /// What its session has seen of the range: replaced as well, where the client did not say.
    pub session: SeenBefore,
    /// When another gateway sent it here for a session. It may come late, when that one has had it done
    /// elsewhere and the session goes on: what was written since then stays.
    pub sent_at: Option<Timestamp>,
    /// Hidden from then on.
    pub expiry: Option<Timestamp>,
    /// When it was written, by the coordinator's hybrid clock.
    pub timestamp: Timestamp,
    /// Who wrote it.
    pub author: Author,
    /// The client's name for it, and when it was first tried.
    pub name: Option<(RequestId, Timestamp)>,
    /// Digest of the client's request, which tells a retry from a reused request ID; 0: none.
    pub digest: u32,
    /// Until when the log of the range is tried first, in a ladder that begins with it.
    pub strong: Vec<Instant>,
    /// The preferred rung first; at least one.
    pub rungs: Vec<WriteRung>,
}

impl WriteRequest {
    /// When the time of the first of its rungs is up.
    fn first_deadline(&self) -> Instant {
        let eventual = self.rungs.iter().map(|rung| rung.deadline);
        let all = self.strong.iter().copied().chain(eventual);
        all.min().unwrap_or_else(Instant::now)
    }
}

/// What became of a write.
#[derive(Clone, Debug)]
pub struct WriteDone {
    /// The range that issued the write's dots.
    pub range: RangeId,
    /// What a delete removed; `None` for other writes.
    pub removal: Option<Removal>,
    /// Which rung was met: the strong ones first.
    pub rung: usize,
    /// Where the log has committed it, as which revision.
    pub committed: Option<Revision>,
    /// Why rungs above the one that was met were not.
    pub failed: Vec<&'static str>,
    /// The write's name; of several parts the first one's.
    pub dot: Dot,
    /// The names of all its parts.
    pub dots: Dots,
    /// Who had it when the rung was met.
    pub tally: Tally,
    /// What the coordinator knows of the key now.
    pub state: KeyState,
    /// An earlier attempt had been taken in already.
    pub replayed: bool,
    /// Time until it was stored here.
    pub stored_after: Duration,
}

impl EventualNode {
    /// Takes a write in, spreads it, and waits for the first rung that is met.
    ///
    /// # Errors
    /// [`EventualError`], which says what it did to the data.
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
        // What the log has committed travels on, too: clocks stay without gaps.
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

    /// What the session has seen of the key, asked of those who have it: where its names do not say
    /// what that is, and for a change of a typed key, which replaces parts: of parts a coordinator
    /// can only replace what it knows.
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

    /// Names a write and takes it in; a retry finds the name of its earlier attempt.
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

    /// What the log may have to learn before it takes in these deltas, as far as this node knows
    /// what it knows.
    fn beside(
        &self,
        request: &WriteRequest,
        place: &RangePlacement,
        view: &KeyState,
        deltas: &[Bytes],
    ) -> Result<Vec<Bytes>, EventualError> {
        let committed_state = &self.inner.committed_state;
        let committed = match committed_state.committed(request.range, &request.key) {
            // The write is stored by now: refused for a range that has just ended, it would be made again.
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
    /// Whom this node asks of a range, and in which order.
    pub(crate) fn spread(&self, holders: &Holders) -> Spread {
        let spread = holders.spread(self.node, |node| self.reach(node));
        holders.nearest_first(spread, |node| self.peers.distance(node))
    }

    /// What is known of the way to another node.
    pub(crate) fn reach(&self, node: NodeId) -> Reach {
        match (self.peers.reachable(node), self.peers.steady(node)) {
            (false, _) => Reach::Away,
            (true, false) => Reach::Flapping,
            (true, true) => Reach::Steady,
        }
    }
}

/// A write that was taken in here.
struct Taken {
    written: Written,
    /// Deltas that the log is to take in first.
    beside: Vec<Bytes>,
    /// What a delete removed.
    removal: Option<Removal>,
    /// By an earlier attempt.
    replayed: bool,
}

/// Takes in another copy of a write that was named before: if it is there, nothing changes.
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

/// The names of a write's parts.
fn dots_of(deltas: &[Bytes]) -> Result<Dots, EventualError> {
    let named = deltas.iter().map(|delta| Ok(Delta::decode(delta)?.dot));
    named.collect()
}

/// The names of values that were written after a session's write was sent here.
fn written_since(request: &WriteRequest, held: &KeyState) -> Dots {
    let Some(sent_at) = request.sent_at else {
        return Dots::new();
    };
    let later = held.live().filter(|(_, value)| value.timestamp > sent_at);
    later.map(|(dot, _)| *dot).collect()
}

/// The deltas of a write.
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
    // Where it is coarse, what it stands for is held by now.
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
    /// Its place in the request.
    at: usize,
    copies: Copies,
    wanted: usize,
    strict: bool,
    memory: bool,
    deadline: Instant,
}

/// The rungs that can be met with who is reachable.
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

/// Waits until a rung is met: the first one until its deadline, then the next one. Stand-ins are
/// asked where primaries are slow.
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

/// Why the eventual rungs above the one that was met were not.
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
