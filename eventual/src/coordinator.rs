//! The write coordinator: applies a client's write locally, replicates it, and responds once as many nodes
//! have it as the level requires.
//!
//! Uses Dynamo's sloppy quorums and hinted handoff (DeCandia et al. 2007, sections 4.5 and 4.6), with dots
//! instead of vector clocks. Not here: reads (`read`).

pub(crate) mod batching;
pub(crate) mod dedup;
pub(crate) mod estimates;
mod late_writes;
pub(crate) mod latency;
pub(crate) mod read;
pub(crate) mod removal;
pub(crate) mod replicate;
pub(crate) mod replication_stats;
pub(crate) mod scan;
pub mod staleness;
pub(crate) mod write_observer;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_types::causal::{
    Actor, Context, Delta, Dot, Dots, KeyState, Limits, PlannedDelta, Update, WriteContext,
    WriteError, WriteSource, missing_concurrent_deltas, plan,
};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Ack, Author, Copies, NodeId, RangeId, RequestId, Revision, Timestamp};
use tokio::time::Instant;

use crate::coordinator::dedup::{AppliedRecord, DedupLookup};
use crate::coordinator::late_writes::written_since;
use crate::coordinator::read::{ReadRequest, SessionRequirement};
use crate::coordinator::removal::Removal;
use crate::coordinator::replicate::{Progress, Replication, StoredWrite, Waiter};
use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::node::{EventualNode, Inner};
use crate::quorum::{Acks, Holders, Reachability, Targets};
use crate::replica::log_entry::Step;
use crate::replica::{LocalWrite, PendingFlush, Replica, WriteMetadata};

/// If a level still lacks copies after this time plus the round trip to the farthest primary, the write is
/// also sent to stand-ins.
const STAND_IN_DELAY: Duration = Duration::from_millis(50);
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
pub struct SessionDots {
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
    pub session: SessionDots,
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
    pub request_id: Option<(RequestId, Timestamp)>,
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

    /// Waits for the local disk, which may be stalled, until the last rung's deadline.
    async fn await_disk<T>(&self, disk: impl Future<Output = T>) -> Result<T, EventualError> {
        let last = self
            .rungs
            .last()
            .map(|rung| rung.deadline)
            .or(self.strong.last().copied());
        let done = tokio::time::timeout_at(last.unwrap_or_else(Instant::now), disk).await;
        done.map_err(|_| EventualError::TooFewAcks {
            required: 1,
            stored: 0,
        })
    }
}

/// The result of a successful write.
#[derive(Clone, Debug)]
pub struct WriteResult {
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
    pub tally: Acks,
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
    pub async fn write(&self, request: &WriteRequest) -> Result<WriteResult, EventualError> {
        let inner = &self.inner;
        let placement = inner.placement(request.range)?;
        let replica = inner.replica(request.range)?;
        let me = inner.node;
        let primary = placement.holders.is_primary(me);
        let targets = inner.targets(&placement.holders);
        let farthest = targets
            .primaries
            .iter()
            .map(|node| inner.peers.distance(*node))
            .max();
        let stand_in_delay = STAND_IN_DELAY + farthest.unwrap_or_default();
        let rungs = match feasible_rungs(&placement, me, &targets, request) {
            Err(_) if !request.strong.is_empty() => Vec::new(),
            rungs => rungs?,
        };
        if !primary {
            inner.check_hint_capacity(&replica)?;
        }
        if placement.is_ending() && placement.has_log {
            Box::pin(inner.await_drained(&replica, &placement, request.first_deadline())).await;
        }
        let known = self.fetch_session_state(request, &placement).await?;
        if !inner.log.is_ready() {
            request.await_disk(inner.log.ready()).await?;
        }
        self.catch_up_for_ladder(request).await;
        let required_copies = rungs.iter().map(|rung| rung.required).max().unwrap_or(1);
        let required_copies = u8::try_from(required_copies).unwrap_or(u8::MAX);
        let started = Instant::now();
        let AppliedWrite {
            written,
            prerequisites,
            removal,
            replayed,
        } = self.apply_write(
            (request, &known),
            &replica,
            &placement,
            primary,
            required_copies,
        )?;
        let memory = rungs.iter().all(|rung| rung.memory) && !written.folds;
        // A fold replaces earlier increments, so it must be durable here before any other node sees it.
        let may_fold = written.folds || replayed && placement.policy.is_typed();
        if memory || may_fold {
            // A clean shutdown syncs only what is queued in the WAL, and readers can already see the write.
            replica.flush_appends();
        } else {
            written.flush.after_other_writes().await;
        }
        let pending_sync = if memory || is_planted(Bug::AcknowledgeBeforeSync) {
            None
        } else if may_fold || is_planted(Bug::IgnoreStalledDisk) {
            request.await_disk(written.synced.wait()).await??;
            None
        } else {
            let half_budget = request.first_deadline().saturating_duration_since(started) / 2;
            let timeout = LOCAL_SYNC_WAIT_MAX.min(half_budget);
            written.synced.wait_at_most(timeout).await?
        };
        let stored_after = started.elapsed();
        let strong = self
            .try_strong_rungs(request, &prerequisites, &written.deltas)
            .await;
        let stored = StoredWrite {
            range: request.range,
            key: request.key.clone(),
            dot: written.dot,
            deltas: written.deltas,
            memory,
            required_copies,
            counts_as_primary: inner.counts_as_primary(&placement, &replica),
            replica,
            is_local_primary: primary,
            pending_sync,
        };
        let waiter = Replication::begin(inner, stored, targets);
        // Replicate even a committed write, so that the replicas' clocks have no gaps.
        let met_rung = match strong.met_rung {
            Some((index, _)) => Some(index),
            None => wait_for_rung(&waiter, &rungs, stand_in_delay)
                .await
                .map(|index| request.strong.len() + index),
        };
        let Some(rung) = met_rung else {
            let last = rungs.last();
            return Err(EventualError::TooFewAcks {
                required: last.map_or(1, |rung| rung.required),
                stored: last.map_or(1, |rung| waiter.count(rung.copies, rung.strict)),
            });
        };
        let tally = waiter.acks();
        drop(waiter);
        let mut failed = strong.failed;
        failed.extend(failure_reasons(rung, request, &rungs));
        Ok(WriteResult {
            range: request.range,
            removal,
            rung,
            committed: strong.met_rung.map(|(_, revision)| revision),
            failed,
            dot: written.dot,
            dots: written.dots,
            tally,
            state: written.state,
            replayed,
            stored_after,
        })
    }

    /// Fetches the key's state from replicas that have the session's writes. This is needed if the session's
    /// dots are coarse, and for typed keys, because a coordinator can replace only the parts that it knows.
    async fn fetch_session_state(
        &self,
        request: &WriteRequest,
        placement: &RangePlacement,
    ) -> Result<KeyState, EventualError> {
        let is_untyped = !placement.policy.is_typed();
        let session = &request.session;
        let is_exact = is_untyped && !session.is_coarse;
        let can_skip = is_exact && request.update != Update::Delete;
        if can_skip || session.dots.is_empty() || request.seen.is_some() {
            return Ok(KeyState::default());
        }
        let mut read = ReadRequest {
            range: request.range,
            key: request.key.clone(),
            copies: Copies::One,
            wanted: SessionRequirement {
                dots: session.dots.clone(),
                best_effort_after: None,
            },
            deadline: request.first_deadline(),
        };
        if !is_exact {
            // Boxed, to keep the future of every other write small.
            return Ok(Box::pin(self.read(read)).await?.state);
        }
        // The delete works without the values. It needs them only to report that the key existed.
        let now = Instant::now();
        let remaining = read.deadline.saturating_duration_since(now);
        read.deadline = now + DELETE_LOOKUP_TIMEOUT.min(remaining / 4);
        read.wanted.best_effort_after = Some(read.deadline);
        let found = Box::pin(self.read(read)).await;
        Ok(found.map(|found| found.state).unwrap_or_default())
    }

    /// Assigns dots to a write and applies it. A retry reuses the dots of its earlier attempt.
    fn apply_write(
        &self,
        (request, known): (&WriteRequest, &KeyState),
        replica: &Arc<Replica>,
        placement: &RangePlacement,
        primary: bool,
        required: u8,
    ) -> Result<AppliedWrite, EventualError> {
        let inner = &self.inner;
        if let Update::Assigned(deltas) = &request.update {
            let first = deltas.first().ok_or(WriteError::Empty("a linked write"))?;
            let record = AppliedRecord {
                dot: first.dot,
                deltas: deltas.iter().map(Delta::encode).collect(),
                prerequisites: Vec::new(),
                removal: None,
            };
            return reapply_write(request, replica, primary, required, record);
        }
        let Some((id, first_tried)) = request.request_id else {
            return self.apply_new_write(request, known, replica, placement, primary, required);
        };
        let (range, lookup) = {
            let mut dedup = inner.dedup.lock();
            let range = dedup.range_of(request.range, &placement.ancestors, id);
            (range, dedup.begin(range, id, request.digest))
        };
        match lookup {
            DedupLookup::Applied(earlier) if !is_planted(Bug::NewDotOnRetry) => {
                return reapply_write(request, replica, primary, required, earlier);
            }
            DedupLookup::InFlight => return Err(EventualError::RetryUnknown),
            DedupLookup::Reused => return Err(EventualError::RequestIdReused),
            DedupLookup::New | DedupLookup::Applied(_) => {}
        }
        let is_in_dedup_window =
            first_tried >= inner.started && inner.dedup.lock().is_in_window(first_tried);
        let applied = if !is_in_dedup_window && !request.update.is_repeatable() {
            Err(EventualError::RetryUnknown)
        } else {
            self.apply_new_write(request, known, replica, placement, primary, required)
        };
        let record = applied.as_ref().ok().map(|applied| AppliedRecord {
            dot: applied.written.dot,
            deltas: applied.written.deltas.clone(),
            prerequisites: applied.prerequisites.clone(),
            removal: applied.removal.clone(),
        });
        let dedup_key = (range, id);
        inner.dedup.lock().end(dedup_key, first_tried, record);
        applied
    }

    fn apply_new_write(
        &self,
        request: &WriteRequest,
        known: &KeyState,
        replica: &Arc<Replica>,
        placement: &RangePlacement,
        primary: bool,
        required: u8,
    ) -> Result<AppliedWrite, EventualError> {
        let stamp = WriteMetadata {
            timestamp: request.timestamp,
            expiry: request.expiry,
            author: request.author,
        };
        let has_prerequisites = !request.strong.is_empty() && placement.policy.is_typed();
        let committed = if request.sent_at.is_some() && request.session.is_coarse {
            self.committed_key(request)?
        } else {
            KeyState::default()
        };
        let mut planned_from = None;
        let mut removal = None;
        let plan_deltas = |current_state: &KeyState, actor, last| {
            let mut view = Cow::Borrowed(current_state);
            if !known.context().is_empty() {
                view.to_mut().join(known);
            }
            let later = request.sent_at.map_or_else(Dots::new, |sent_at| {
                written_since(sent_at, &request.session.dots, &view, &committed)
            });
            let planned = planned(request, placement, &view, &later, actor, last)?;
            removal = (request.update == Update::Delete)
                .then(|| Removal::classify(placement.policy, &view, &planned, request.timestamp));
            planned_from = has_prerequisites.then(|| view.into_owned());
            Ok(planned)
        };
        let written = if primary {
            replica.write(&request.key, plan_deltas, stamp)?
        } else {
            replica.write_hints(&request.key, required, plan_deltas, stamp)?
        };
        let witness = &self.inner.options.witness;
        witness.observe(request.range, &request.key, &written.deltas);
        let prerequisites = match planned_from {
            Some(view) => self.prerequisites(request, placement, &view, &written.deltas)?,
            None => Vec::new(),
        };
        Ok(AppliedWrite {
            written,
            prerequisites,
            removal,
            replayed: false,
        })
    }

    /// The committed state of a write's key. It is empty while the range has no open replica here: failing a
    /// stored write because its range just ended would cause a duplicate.
    fn committed_key(&self, request: &WriteRequest) -> Result<KeyState, EventualError> {
        let committed_state = &self.inner.committed_state;
        match committed_state.committed(request.range, &request.key) {
            Err(EventualError::NoRange(_) | EventualError::Filling(_)) => Ok(KeyState::default()),
            committed => Ok(committed?.unwrap_or_default().0),
        }
    }

    /// The values that the log may need before it can apply these deltas, judged by the local committed
    /// state.
    fn prerequisites(
        &self,
        request: &WriteRequest,
        placement: &RangePlacement,
        view: &KeyState,
        deltas: &[Bytes],
    ) -> Result<Vec<Bytes>, EventualError> {
        let committed = self.committed_key(request)?;
        let deltas: Result<Vec<Delta>, _> = deltas.iter().map(Delta::decode).collect();
        let prerequisites =
            missing_concurrent_deltas(placement.policy, view, committed.context(), &deltas?);
        Ok(prerequisites.iter().map(Delta::encode).collect())
    }
}

impl Inner {
    /// The nodes that this node contacts for a range, in order.
    pub(crate) fn targets(&self, holders: &Holders) -> Targets {
        let targets = holders.targets(self.node, |node| self.reachability(node));
        holders.nearest_first(targets, |node| self.peers.distance(node))
    }

    /// The reachability of another node.
    pub(crate) fn reachability(&self, node: NodeId) -> Reachability {
        match (self.peers.reachable(node), self.peers.steady(node)) {
            (false, _) => Reachability::Unreachable,
            (true, false) => Reachability::Flapping,
            (true, true) => Reachability::Steady,
        }
    }
}

/// A write that was applied locally.
struct AppliedWrite {
    written: LocalWrite,
    /// Deltas that the log must apply first.
    prerequisites: Vec<Bytes>,
    /// What a delete removed.
    removal: Option<Removal>,
    /// Whether an earlier attempt had applied it.
    replayed: bool,
}

/// Applies a retried write with its original dots. Changes nothing if it is already present.
fn reapply_write(
    request: &WriteRequest,
    replica: &Replica,
    primary: bool,
    required: u8,
    AppliedRecord {
        dot,
        deltas,
        prerequisites,
        removal,
    }: AppliedRecord,
) -> Result<AppliedWrite, EventualError> {
    let key = request.key.clone();
    let (synced, state) = if primary {
        let deltas = deltas.clone();
        let synced = replica.submit_step(&Step::Accept { key, deltas })?;
        (synced, replica.key_state(&request.key)?)
    } else {
        let synced = replica.store_hints(&key, &deltas, required)?;
        (synced, replica.fetch_hinted(&key)?.unwrap_or_default())
    };
    let written = LocalWrite {
        dot,
        dots: dots_of(&deltas)?,
        deltas,
        folds: false,
        state,
        flush: PendingFlush::default(),
        synced,
    };
    Ok(AppliedWrite {
        written,
        prerequisites,
        removal,
        replayed: true,
    })
}

/// The dots of a write's deltas.
fn dots_of(deltas: &[Bytes]) -> Result<Dots, EventualError> {
    let dots = deltas.iter().map(|delta| Ok(Delta::decode(delta)?.dot));
    dots.collect()
}

/// Plans the deltas of a write. Without a causal context, it keeps the values in `later`.
fn planned(
    request: &WriteRequest,
    placement: &RangePlacement,
    current_state: &KeyState,
    later: &Dots,
    actor: Actor,
    last: u64,
) -> Result<Vec<PlannedDelta>, EventualError> {
    let limits = Limits::default();
    let session;
    // For a coarse session, `current_state` already includes the writes that it has seen.
    let state_covers_session = request.session.dots.is_empty() || request.session.is_coarse;
    let seen = match &request.seen {
        None if state_covers_session && later.is_empty() => WriteContext::Coordinator,
        // As if the coordinator had caught up with the session.
        None => {
            session = {
                let mut seen = current_state.context().without(later);
                if !state_covers_session {
                    Context::refuse_unwritten(&request.session.dots, actor, last)?;
                    seen.union(&request.session.dots);
                }
                seen
            };
            WriteContext::Client(&session)
        }
        Some(seen) => {
            Context::refuse_unwritten(seen, actor, last)?;
            WriteContext::Client(seen)
        }
    };
    let now = request.timestamp;
    let source = WriteSource { seen, actor, now };
    Ok(plan(
        placement.policy,
        &limits,
        current_state,
        source,
        &request.update,
    )?)
}

/// A rung that can be met now.
struct FeasibleRung {
    /// Its index in the request.
    index: usize,
    copies: Copies,
    required: usize,
    strict: bool,
    memory: bool,
    deadline: Instant,
}

/// The rungs that can be met with the reachable nodes.
fn feasible_rungs(
    placement: &RangePlacement,
    me: NodeId,
    targets: &Targets,
    request: &WriteRequest,
) -> Result<Vec<FeasibleRung>, EventualError> {
    let mut rungs = Vec::with_capacity(request.rungs.len());
    let mut unmet = None;
    for (index, rung) in request.rungs.iter().enumerate() {
        let required = placement.holders.required_copies(rung.copies)?;
        let counted = |nodes: &[NodeId]| {
            let counts = |node: &&NodeId| placement.holders.counts(rung.copies, me, **node);
            nodes.iter().filter(counts).count()
        };
        let primary = placement.holders.is_primary(me);
        let primaries = usize::from(primary) + counted(&targets.primaries);
        let stand_ins = usize::from(!primary) + counted(&targets.stand_ins);
        let strict = rung.strict && !is_planted(Bug::SloppyAsStrict);
        let reachable = primaries + if strict { 0 } else { stand_ins };
        if reachable < required {
            unmet = Some(EventualError::Unreachable {
                range: request.range,
                required,
                reachable,
                missing: targets.missing.clone(),
            });
            continue;
        }
        rungs.push(FeasibleRung {
            index,
            copies: rung.copies,
            required,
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
async fn wait_for_rung(
    waiter: &Waiter,
    rungs: &[FeasibleRung],
    stand_in_delay: Duration,
) -> Option<usize> {
    for rung in rungs {
        let mut next_stand_in_at = Instant::now()
            + if rung.copies.is_local() {
                STAND_IN_DELAY
            } else {
                stand_in_delay
            };
        loop {
            match waiter.progress(rung.required, rung.copies, rung.strict) {
                Progress::Met => return Some(rung.index),
                Progress::Ended if rung.strict || !waiter.send_to_stand_in() => break,
                Progress::InFlight | Progress::Ended => {}
            }
            tokio::select! {
                biased;
                () = waiter.changed() => {}
                () = tokio::time::sleep_until(rung.deadline) => break,
                () = tokio::time::sleep_until(next_stand_in_at), if !rung.strict => {
                    next_stand_in_at = Instant::now() + STAND_IN_DELAY;
                    if !waiter.send_to_stand_in() {
                        next_stand_in_at = rung.deadline;
                    }
                }
            }
        }
    }
    None
}

/// Why each eventual rung before `rung` failed.
fn failure_reasons(
    rung: usize,
    request: &WriteRequest,
    rungs: &[FeasibleRung],
) -> Vec<&'static str> {
    let above = 0..rung.saturating_sub(request.strong.len());
    let reason = |index| {
        if rungs
            .iter()
            .any(|feasible_rungs| feasible_rungs.index == index)
        {
            "too few copies in time"
        } else {
            "too few holders in reach"
        }
    };
    above.map(reason).collect()
}
