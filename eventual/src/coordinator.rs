//! The write coordinator: applies a client's write locally, replicates it, and responds once as many nodes
//! have it as the level requires.
//!
//! Uses Dynamo's sloppy quorums and hinted handoff (DeCandia et al. 2007, sections 4.5 and 4.6), with dots
//! instead of vector clocks. Not here: planning and storing a write (`local`), and reads (`read`).

pub(crate) mod batching;
pub(crate) mod estimates;
pub(crate) mod folds;
mod ladder;
pub(crate) mod latency;
pub(crate) mod local;
pub(crate) mod overlap;
pub(crate) mod read;
pub(crate) mod replicate;
pub(crate) mod replication_stats;
pub(crate) mod scan;
pub mod staleness;

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal::WriteIdentity;
use quorate_types::causal::{Dot, Dots, KeyState, Update};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Ack, Author, Copies, NodeId, RangeId, RequestId, Revision, Timestamp};
use tokio::time::Instant;

use crate::coordinator::local::{AppliedWrite, Durability, LocalWriter};
use crate::coordinator::overlap::{CollectedState, Fallback};
use crate::coordinator::read::{ReadRequest, SessionRequirement};
use crate::coordinator::replicate::{
    Progress, Replication, StoredWrite, Waiter, prefers_primaries,
};
use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::node::{EventualNode, Inner};
use crate::quorum::{Acks, Holders, Reachability, Targets};
use crate::replica::SyncHandle;
use crate::request::removal::Removal;

/// If a level still lacks copies after this time plus the round trip to the farthest primary, the write is
/// also sent to stand-ins. Primaries that have just responded get longer: see [`Inner::step_timeout`].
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
    /// Those of `dots` that the write replaces even if its coordinator lacks them.
    pub replaced: Dots,
    /// Those of `dots` that the session may or may not have seen for this key. The write reads replicas that have them.
    pub awaited: SessionRequirement,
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
    /// The writes that its session has seen. They apply only if the client sent no context.
    pub session: SessionDots,
    /// Without a context, values written after this time are not replaced; see `late_writes`.
    pub sent_at: Option<Timestamp>,
    /// Whether an earlier attempt may have taken effect at another coordinator.
    pub is_retry: bool,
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
    pub(crate) fn first_deadline(&self) -> Instant {
        let eventual = self.rungs.iter().map(|rung| rung.deadline);
        let all = self.strong.iter().copied().chain(eventual);
        all.min().unwrap_or_else(Instant::now)
    }

    /// What identifies the write's attempts at other nodes.
    pub(crate) fn identity(&self, placement: &RangePlacement) -> Option<WriteIdentity> {
        let (id, _) = self.request_id.filter(|_| placement.supports_one_copy)?;
        Some(WriteIdentity { client: id.client.0, sequence: id.sequence, digest: self.digest })
    }

    /// The deadline of the last rung.
    fn last_deadline(&self) -> Instant {
        let eventual = self.rungs.last().map(|rung| rung.deadline);
        eventual.or(self.strong.last().copied()).unwrap_or_else(Instant::now)
    }

    /// How long it waits for the coordinator's own sync before it is sent to other holders.
    fn local_sync_timeout(&self) -> Duration {
        let deadline =
            self.rungs.first().map_or_else(|| self.first_deadline(), |rung| rung.deadline);
        LOCAL_SYNC_WAIT_MAX.min(deadline.saturating_duration_since(Instant::now()) / 2)
    }

    /// Waits for the local disk, which may be stalled, until the last rung's deadline.
    pub(crate) async fn await_disk<T>(
        &self,
        disk: impl Future<Output = T>,
    ) -> Result<T, EventualError> {
        let done = tokio::time::timeout_at(self.last_deadline(), disk).await;
        done.map_err(|_| EventualError::TooFewAcks { required: 1, stored: 0 })
    }
}

/// The outcome of a ladder's strong rungs.
#[derive(Default)]
pub(crate) struct StrongOutcome {
    /// The rung that was met, and the revision.
    pub(crate) met_rung: Option<(usize, Revision)>,
    /// The node that committed that rung, if it is known.
    pub(crate) leader: Option<NodeId>,
    /// Why each earlier rung failed.
    pub(crate) failed: Vec<&'static str>,
    /// The log knows the request ID for a different write, so this one was discarded.
    pub(crate) is_reused: bool,
}

impl StrongOutcome {
    /// Records that all remaining strong rungs fail for one reason.
    pub(crate) fn fail_rest(&mut self, request: &WriteRequest, reason: &'static str) {
        self.failed.resize(request.strong.len(), reason);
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
    /// The revision, if a strong rung was met.
    pub committed: Option<Revision>,
    /// Whether the range has a log that may not have the write yet.
    pub is_tentative: bool,
    /// Why the write may not behave as on one copy.
    pub fallback: Option<Fallback>,
    /// The session's writes that it did not wait for; see [`SessionRequirement::best_effort_after`].
    pub session_missing: Dots,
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
        let mut placement = inner.placement(request.range)?;
        let replica = inner.replica(request.range)?;
        let mut is_primary = placement.holders.is_primary(inner.node);
        let mut targets = inner.targets(&placement.holders);
        let mut rungs = match feasible_rungs(&placement, inner.node, &targets, request) {
            Err(_) if !request.strong.is_empty() && inner.has_majority(&placement) => Vec::new(),
            rungs => rungs?,
        };
        if !is_primary {
            inner.check_hint_capacity(&replica)?;
        }
        if placement.is_ending() && placement.has_log {
            Box::pin(inner.await_drained(&replica, &placement, request.first_deadline())).await;
        }
        let (mut known, session_missing) = self.fetch_session_state(request).await?;
        let mut search = None;
        if request.is_retry {
            search = Box::pin(inner.search_attempts(request, &placement)).await?;
        }
        if !inner.log.is_ready() {
            request.await_disk(inner.log.ready()).await?;
        }
        // The primaries may have changed during these waits. A new one must get the write, here or when it fills.
        if placement.change.is_pending {
            placement = inner.placement(request.range)?;
            is_primary = placement.holders.is_primary(inner.node);
            targets = inner.targets(&placement.holders);
            overlap::recount(&mut rungs, &placement)?;
        }
        // The steps that involve other nodes are boxed, to keep the future of a write of one copy small.
        let mut collected = CollectedState::default();
        let is_changing_role = placement.change.is_pending && !(is_primary && replica.is_filled());
        if request.must_collect(&placement, &rungs, is_changing_role) {
            collected = Box::pin(self.collect_state(request, &placement, &mut rungs)).await?;
            known.join(&collected.state);
            // A replica may have moved meanwhile.
            placement = inner.placement(request.range)?;
            is_primary = placement.holders.is_primary(inner.node);
            targets = inner.targets(&placement.holders);
        }
        let required_copies = overlap::recount(&mut rungs, &placement)?;
        let writer = LocalWriter {
            inner,
            request,
            placement: &placement,
            replica: &replica,
            known: &known,
            search: search.as_ref(),
            is_primary,
            required_copies: u8::try_from(required_copies).unwrap_or(u8::MAX),
            fallback: collected
                .fallback(required_copies)
                .max(search.as_ref().and_then(|it| it.fallback(inner, &placement))),
        };
        let mut started = Instant::now();
        let mut strong = StrongOutcome::default();
        let is_decided_first = placement.supports_one_copy && !request.strong.is_empty();
        let (applied, durability) = if is_decided_first {
            let stored = Box::pin(writer.run_ladder(&mut strong)).await?;
            started = Instant::now();
            stored
        } else {
            writer.store(None)?
        };
        let memory = rungs.iter().all(|rung| rung.memory) && !durability.folds;
        let pending_sync = match strong.met_rung {
            Some(_) => Some(durability.synced),
            None => writer.await_sync(&applied, durability, memory).await?,
        };
        let stored_after = started.elapsed();
        if !is_decided_first {
            strong = self.try_strong_rungs(request, &applied.record).await;
        }
        let stored = StoredWrite {
            range: request.range,
            dot: applied.record.dot,
            store: writer.to_store(&applied),
            memory,
            counts_as_primary: applied.is_in_view && inner.counts_as_primary(&placement, &replica),
            replica: replica.clone(),
            is_local_primary: is_primary,
            pending_sync,
        };
        if required_copies > 1 {
            inner.peer_writes.record(request.range, [&stored.store]);
        }
        let farthest = targets.primaries.iter().map(|node| inner.peers.distance(*node)).max();
        // Replicate even a committed write, so that the replicas' clocks have no gaps.
        let waiter = Replication::begin(inner, stored, targets);
        if strong.is_reused {
            return Err(EventualError::RequestIdReused);
        }
        let met = if let Some((index, _)) = strong.met_rung {
            MetRung { index, fallback: None, is_committed: true }
        } else {
            writer
                .await_rungs(&waiter, &rungs, &applied, &collected, farthest.unwrap_or_default())
                .await?
        };
        let mut tally = waiter.acks();
        if let Some(leader) = strong.leader {
            tally.add(leader, true);
        }
        let mut failed = strong.failed;
        failed.extend(failure_reasons(met.index, request, &rungs));
        Ok(WriteResult {
            range: request.range,
            removal: applied.record.removal,
            rung: met.index,
            committed: strong.met_rung.map(|(_, revision)| revision),
            is_tentative: placement.has_log && !met.is_committed,
            fallback: met.fallback,
            session_missing,
            failed,
            dot: applied.record.dot,
            dots: applied.dots,
            tally,
            state: applied.state,
            replayed: applied.replayed,
            stored_after,
        })
    }

    /// Fetches the key's state from replicas that have the session's awaited writes. Also returns the writes that
    /// no replica had in time.
    async fn fetch_session_state(
        &self,
        request: &WriteRequest,
    ) -> Result<(KeyState, Dots), EventualError> {
        let SessionDots { replaced, awaited, .. } = &request.session;
        let needs_lookup = request.update == Update::Delete && !replaced.is_empty();
        let (mut state, mut missing) = (KeyState::default(), Dots::new());
        if request.seen.is_some() {
            return Ok((state, missing));
        }
        // Boxed, to keep the future of every other write small.
        let read = |wanted, deadline| {
            Box::pin(self.read(ReadRequest {
                range: request.range,
                key: request.key.clone(),
                copies: Copies::One,
                strict: false,
                wanted,
                deadline,
            }))
        };
        if !awaited.dots.is_empty() {
            (state, missing) = match read(awaited.clone(), request.last_deadline()).await {
                Ok(found) => (found.state, found.missing),
                Err(EventualError::AbsenceUnknown { .. })
                    if awaited.best_effort_after.is_some() =>
                {
                    (state, awaited.dots.clone())
                }
                Err(error) => return Err(error),
            };
        }
        // A delete works without the values. It needs them only to report that the key existed.
        if needs_lookup {
            let now = Instant::now();
            let deadline = now + DELETE_LOOKUP_TIMEOUT.min((request.first_deadline() - now) / 4);
            let wanted =
                SessionRequirement { dots: replaced.clone(), best_effort_after: Some(deadline) };
            if let Ok(found) = read(wanted, deadline).await {
                state.join(&found.state);
            }
        }
        Ok((state, missing))
    }
}

/// How a write was served.
struct MetRung {
    /// The rung's index, counting the strong rungs first.
    index: usize,
    fallback: Option<Fallback>,
    /// Whether the log has the write.
    is_committed: bool,
}

impl LocalWriter<'_> {
    /// Waits for the first eventual rung that is met and, if a rung overlaps `linearizable`, for the log.
    /// `farthest` is the longest round trip to a primary.
    async fn await_rungs(
        &self,
        waiter: &Waiter,
        rungs: &[FeasibleRung],
        applied: &AppliedWrite,
        collected: &CollectedState,
        farthest: Duration,
    ) -> Result<MetRung, EventualError> {
        let LocalWriter { inner, request, placement, .. } = *self;
        let needs_log = |rung: &FeasibleRung| {
            placement.overlaps_log(rung.copies) && !rung.memory && request.is_from_client()
        };
        let commit = async {
            // Do not wait twice for a log that has just failed to respond, unless a ladder gave it little time.
            let is_worth_trying = !collected.is_behind_log || !request.strong.is_empty();
            let Some(rung) = rungs.iter().find(|rung| is_worth_trying && needs_log(rung)) else {
                return false;
            };
            // This is the last step, so it leaves time only for the response.
            let now = Instant::now();
            let deadline =
                now + inner.step_timeout_max(placement).min((rung.deadline - now) * 3 / 4);
            Box::pin(inner.commit_stored(request, applied, deadline)).await
        };
        let stand_in_delay = |rung: &FeasibleRung| {
            if rung.copies.is_local() {
                STAND_IN_DELAY
            } else if prefers_primaries(rung.copies) && collected.has_primaries(rung.required) {
                inner.step_timeout(placement, rung.deadline)
            } else {
                STAND_IN_DELAY + farthest
            }
        };
        let (met, is_committed) =
            futures::join!(wait_for_rung(waiter, rungs, stand_in_delay), commit);
        let met = met?;
        let fallback = if waiter.primaries() < met.required {
            Some(Fallback::Primaries)
        } else {
            applied
                .record
                .fallback
                .or((needs_log(met) && !is_committed).then_some(Fallback::Leader))
        };
        Ok(MetRung { index: request.strong.len() + met.index, fallback, is_committed })
    }

    /// Waits for the coordinator's own sync, and returns it if replication should start without it.
    async fn await_sync(
        &self,
        applied: &AppliedWrite,
        durability: Durability,
        memory: bool,
    ) -> Result<Option<SyncHandle>, EventualError> {
        let Durability { folds, flush, synced } = durability;
        // A fold replaces earlier increments, so it must be durable here before any other node sees it.
        let may_fold = folds || applied.replayed && self.placement.policy.is_typed();
        if memory || may_fold {
            // A clean shutdown syncs only what is queued in the WAL, and readers can already see the write.
            self.replica.flush_appends();
        } else {
            flush.after_other_writes().await;
        }
        if memory || is_planted(Bug::AcknowledgeBeforeSync) {
            return Ok(None);
        }
        let timeout = self.request.local_sync_timeout();
        let pending = synced.wait_at_most(timeout).await?;
        self.inner.folds.set_disk_slow(pending.is_some());
        match pending {
            Some(synced) if may_fold || is_planted(Bug::IgnoreStalledDisk) => {
                self.request.await_disk(synced.wait()).await??;
                Ok(None)
            }
            pending => Ok(pending),
        }
    }
}

impl Inner {
    /// The nodes that this node contacts for a range, in order.
    pub(crate) fn targets(&self, holders: &Holders) -> Targets {
        let targets = holders.targets(self.node, |node| self.reachability(node));
        holders.nearest_first(targets, |node| self.peers.distance(node))
    }

    /// Whether `node` is this node or a reachable peer.
    pub(crate) fn can_reach(&self, node: NodeId) -> bool {
        node == self.node || self.peers.reachable(node)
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
        // Before cluster version 10, a linearizable update has only a strong rung.
        None if rungs.is_empty() => Err(EventualError::Unreachable {
            range: request.range,
            required: placement.holders.required_copies(Copies::Quorum)?,
            reachable: placement.holders.primaries.len() - targets.missing.len(),
            missing: targets.missing.clone(),
        }),
        Some(_) | None => Ok(rungs),
    }
}

/// Waits until a rung is met, trying each in turn until its deadline. Sends the write to stand-ins if
/// primaries are slow.
async fn wait_for_rung<'a>(
    waiter: &Waiter,
    rungs: &'a [FeasibleRung],
    stand_in_delay: impl Fn(&FeasibleRung) -> Duration,
) -> Result<&'a FeasibleRung, EventualError> {
    for rung in rungs {
        let mut next_stand_in_at = Instant::now() + stand_in_delay(rung);
        loop {
            match waiter.progress(rung.required, rung.copies, rung.strict) {
                Progress::Met => return Ok(rung),
                Progress::Ended if rung.strict || !waiter.send_to_stand_in() => break,
                Progress::InFlight | Progress::Ended => {}
            }
            tokio::select! {
                biased;
                () = waiter.changed() => {}
                () = tokio::time::sleep_until(rung.deadline) => {
                    if !waiter.count_own_hint() {
                        break;
                    }
                }
                () = tokio::time::sleep_until(next_stand_in_at), if !rung.strict => {
                    next_stand_in_at = Instant::now() + STAND_IN_DELAY;
                    if !waiter.send_to_stand_in() {
                        next_stand_in_at = rung.deadline;
                    }
                }
            }
        }
    }
    let last = rungs.last();
    Err(EventualError::TooFewAcks {
        required: last.map_or(1, |rung| rung.required),
        stored: last.map_or(1, |rung| waiter.count(rung.copies, rung.strict)),
    })
}

/// Why each eventual rung before `rung` failed.
fn failure_reasons(
    rung: usize,
    request: &WriteRequest,
    rungs: &[FeasibleRung],
) -> Vec<&'static str> {
    let above = 0..rung.saturating_sub(request.strong.len());
    let reason = |index| {
        if rungs.iter().any(|feasible_rungs| feasible_rungs.index == index) {
            "too few copies in time"
        } else {
            "too few holders in reach"
        }
    };
    above.map(reason).collect()
}
