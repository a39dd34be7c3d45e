//! The write coordinator: applies a client's write locally, replicates it, and responds once as many nodes
//! have it as the level requires.
//!
//! Uses Dynamo's sloppy quorums and hinted handoff (DeCandia et al. 2007, sections 4.5 and 4.6), with dots
//! instead of vector clocks. Not here: planning and storing a write (`local`), and reads (`read`).

pub(crate) mod batching;
mod estimates;
mod folds;
mod ladder;
mod latency;
mod local;
mod overlap;
pub(crate) mod read;
mod replicate;
pub(crate) mod replication_stats;
pub(crate) mod scan;
pub mod staleness;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::internal::{Fetch, Fetched};
use quorate_types::causal::{Dots, KeyState, Update};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Ack, Copies, NodeId, RangeId, Revision};
use tokio::time::Instant;

use crate::coordinator::batching::Replicator;
use crate::coordinator::folds::Folds;
use crate::coordinator::local::{Durability, LocalWriter};
use crate::coordinator::overlap::CollectedState;
use crate::coordinator::read::{ReadRequest, Reader};
use crate::coordinator::replicate::{
    Progress, Replication, StoredWrite, Waiter, prefers_primaries,
};
use crate::dependencies::{Proposal, RangePlacement};
use crate::error::EventualError;
use crate::held_hints::HeldHints;
use crate::host::Host;
use crate::mixed::RaftLogs;
use crate::mixed::propose::TOO_LARGE;
use crate::quorum::Targets;
use crate::registry::Replicas;
use crate::replica::SyncHandle;
use crate::request::{
    AppliedRecord, AppliedWrite, Fallback, SessionDots, SessionRequirement, WriteRequest,
    WriteResult,
};
use crate::retries::{KeyAccess, Retries};

/// If a level still lacks copies after this time plus the round trip to the farthest primary, the write is
/// also sent to stand-ins. Primaries that have just responded get longer: see [`Host::step_timeout`].
const STAND_IN_DELAY: Duration = Duration::from_millis(50);
/// Maximum time that a delete spends asking other replicas for the values that its session has seen.
const DELETE_LOOKUP_TIMEOUT: Duration = Duration::from_millis(50);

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

/// Coordinates writes.
pub(crate) struct Writer {
    host: Arc<Host>,
    held_hints: Arc<HeldHints>,
    retries: Arc<Retries>,
    replicas: Arc<Replicas>,
    logs: Arc<RaftLogs>,
    reader: Arc<Reader>,
    replicator: Arc<Replicator>,
    folds: Folds,
}

impl Writer {
    pub(crate) fn new(
        host: Arc<Host>,
        held_hints: Arc<HeldHints>,
        retries: Arc<Retries>,
        replicas: Arc<Replicas>,
        logs: Arc<RaftLogs>,
        reader: Arc<Reader>,
        replicator: Arc<Replicator>,
    ) -> Writer {
        Writer {
            host,
            held_hints,
            retries,
            replicas,
            logs,
            reader,
            replicator,
            folds: Folds::default(),
        }
    }

    /// Applies a write locally, replicates it, and waits for the first rung that is met.
    ///
    /// # Errors
    /// [`EventualError`], which reports its effect on the data.
    pub(crate) async fn write(&self, request: &WriteRequest) -> Result<WriteResult, EventualError> {
        let mut placement = self.host.placement(request.range)?;
        let replica = self.replicas.get(request.range)?;
        let mut is_primary = placement.holders.is_primary(self.host.node);
        let mut targets = self.host.targets(&placement.holders);
        let mut rungs = match feasible_rungs(&placement, self.host.node, &targets, request) {
            Err(_) if !request.strong.is_empty() && self.host.has_majority(&placement) => {
                Vec::new()
            }
            rungs => rungs?,
        };
        if !is_primary {
            self.replicas.check_hint_capacity(&replica)?;
        }
        if placement.is_ending() && placement.has_log {
            Box::pin(self.replicas.await_drained(&replica, &placement, request.first_deadline()))
                .await;
        }
        let (mut known, session_missing) = self.fetch_session_state(request).await?;
        let mut search = None;
        if request.is_retry {
            search = Box::pin(self.retries.search_attempts(self, request, &placement)).await?;
        }
        if !self.host.log.is_ready() {
            request.await_disk(self.host.log.ready()).await?;
        }
        // The primaries may have changed during these waits. A new one must get the write, here or when it fills.
        if placement.change.is_pending {
            placement = self.host.placement(request.range)?;
            is_primary = placement.holders.is_primary(self.host.node);
            targets = self.host.targets(&placement.holders);
            overlap::recount(&mut rungs, &placement)?;
        }
        // The steps that involve other nodes are boxed, to keep the future of a write of one copy small.
        let mut collected = CollectedState::default();
        let is_changing_role = placement.change.is_pending && !(is_primary && replica.is_filled());
        if overlap::must_collect(request, &placement, &rungs, is_changing_role) {
            collected = Box::pin(self.collect_state(request, &placement, &mut rungs)).await?;
            known.join(&collected.state);
            // A replica may have moved meanwhile.
            placement = self.host.placement(request.range)?;
            is_primary = placement.holders.is_primary(self.host.node);
            targets = self.host.targets(&placement.holders);
        }
        let required_copies = overlap::recount(&mut rungs, &placement)?;
        let writer = LocalWriter {
            writer: self,
            request,
            placement: &placement,
            replica: &replica,
            known: &known,
            search: search.as_ref(),
            is_primary,
            required_copies: u8::try_from(required_copies).unwrap_or(u8::MAX),
            fallback: collected
                .fallback(required_copies)
                .max(search.as_ref().and_then(|it| it.fallback(&self.host, &placement))),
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
            counts_as_primary: applied.is_in_view
                && self.replicas.counts_as_primary(&placement, &replica),
            replica: replica.clone(),
            is_local_primary: is_primary,
            pending_sync,
        };
        if required_copies > 1 {
            self.retries.remember(request.range, [&stored.store]);
        }
        let farthest = targets.primaries.iter().map(|node| self.host.peers.distance(*node)).max();
        // Replicate even a committed write, so that the replicas' clocks have no gaps.
        let waiter = Replication::begin(&self.replicator, stored, targets);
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
            Box::pin(self.reader.read(ReadRequest {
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
        let LocalWriter { writer, request, placement, .. } = *self;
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
                now + writer.host.step_timeout_max(placement).min((rung.deadline - now) * 3 / 4);
            Box::pin(writer.logs.commit_stored(request, applied, deadline)).await
        };
        let stand_in_delay = |rung: &FeasibleRung| {
            if rung.copies.is_local() {
                STAND_IN_DELAY
            } else if prefers_primaries(rung.copies) && collected.has_primaries(rung.required) {
                writer.host.step_timeout(placement, rung.deadline)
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
        self.writer.folds.set_disk_slow(pending.is_some());
        match pending {
            Some(synced) if may_fold || is_planted(Bug::IgnoreStalledDisk) => {
                self.request.await_disk(synced.wait()).await??;
                Ok(None)
            }
            pending => Ok(pending),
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

impl Writer {
    /// Tries the strong rungs of a ladder before cluster version 10. The log only commits the deltas that the
    /// coordinator has already published.
    async fn try_strong_rungs(
        &self,
        request: &WriteRequest,
        record: &AppliedRecord,
    ) -> StrongOutcome {
        let mut strong = StrongOutcome::default();
        if request.strong.is_empty() || !record.fits_log_entry() {
            strong.fail_rest(request, TOO_LARGE);
            return strong;
        }
        let proposal =
            Proposal::Tentative { key: request.key.clone(), deltas: record.log_deltas() };
        for (index, deadline) in request.strong.iter().enumerate() {
            // Boxed, to keep the future of a write without strong rungs small.
            match Box::pin(self.logs.propose(request.range, &proposal, *deadline)).await {
                Ok(revision) => {
                    strong.met_rung = Some((index, revision));
                    return strong;
                }
                Err(error) => strong.failed.push(error.reason()),
            }
        }
        strong
    }
}

impl KeyAccess for Writer {
    async fn fetch_at(&self, node: NodeId, range: RangeId, fetch: &Fetch) -> Option<Fetched> {
        if node != self.host.node {
            return self.reader.fetch(node, range, fetch.clone()).await.ok();
        }
        let (replica, placement) =
            (self.replicas.get(range).ok()?, self.host.placement(range).ok()?);
        self.reader.handle_fetch(&replica, &placement, fetch.clone()).await.ok()
    }

    fn local_state(&self, key: &Bytes) -> Result<Option<KeyState>, EventualError> {
        let Some(range) = self.host.placements.range_of(key) else {
            return Ok(None);
        };
        let replica = self.replicas.get(range)?;
        if self.host.placement(range)?.holders.is_primary(self.host.node) {
            replica.key_state(key).map(Some)
        } else {
            self.reader.read_hints(&replica, key)
        }
    }

    fn submit<'a>(
        &'a self,
        request: &'a WriteRequest,
    ) -> BoxFuture<'a, Result<WriteResult, EventualError>> {
        Box::pin(self.write(request))
    }
}
