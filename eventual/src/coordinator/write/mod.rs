//! The write coordinator: applies a client's write locally, replicates it, and responds once as many nodes
//! have it as the level requires. [`Writer::write`] lists the steps.
//!
//! `route` chooses among `batched`, `logged` and `dynamo`. All three plan and store a write in the same way (`planning`,
//! `local`).

mod batched;
mod blind;
mod dynamo;
mod folds;
mod local;
mod log_wait;
mod logged;
mod overlap;
mod planning;
mod proposal;
mod removals;
mod replicate;
pub(crate) mod replicator;
mod route;
mod rungs;
mod transit;
mod verdict;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use metrics::{Counter, counter};
use quorate_proto::internal::{Fetch, Fetched};
use quorate_types::causal::{Dots, KeyState, Update};
use quorate_types::{Copies, NodeId, RangeId, invariant, probe};
use tokio::time::Instant;

use crate::coordinator::read::{ReadRequest, Reader};
use crate::coordinator::write::folds::Folds;
use crate::coordinator::write::local::LocalWriter;
use crate::coordinator::write::overlap::CollectedState;
use crate::coordinator::write::proposal::NOT_ORDERED;
use crate::coordinator::write::replicator::Replicator;
use crate::coordinator::write::route::Route;
use crate::coordinator::write::rungs::LogResult;
use crate::coordinator::write::rungs::{
    FeasibleRung, MetRung, StrongOutcome, failure_reasons, feasible_rungs, most_required,
};
use crate::coordinator::write::transit::Transit;
use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::host::Host;
use crate::mixed::RaftLogs;
use crate::quorum::Acks;
use crate::quorum::Targets;
use crate::registry::Replicas;
use crate::replica::{Replica, SyncHandle};
use crate::request::{AppliedWrite, SessionDots, SessionRequirement, WriteRequest, WriteResult};
use crate::request::{AttemptKind, Fallback};
use crate::retries::{KeyAccess, Retries, SearchResult};
use quorate_types::limits::CLOCK_OFFSET_MAX;

/// Maximum time that a delete spends asking other replicas for the values that its session has seen.
const DELETE_LOOKUP_TIMEOUT: Duration = Duration::from_millis(50);

/// Where a write goes, under the one placement that it is planned with.
struct PlacedWrite {
    placement: Arc<RangePlacement>,
    replica: Arc<Replica>,
    targets: Targets,
    rungs: Vec<FeasibleRung>,
}

/// What a write has learned from other nodes before it is planned.
struct Findings {
    /// The key's state on other replicas.
    known: KeyState,
    search: SearchResult,
    route: Route,
    /// The session's writes that no replica had in time.
    session_missing: Dots,
    collected: CollectedState,
    /// The most copies that a rung requires.
    required_copies: usize,
}

/// A write that its coordinator has stored, and may now replicate.
struct LocalCopy {
    applied: AppliedWrite,
    strong: StrongOutcome,
    /// Whether nodes acknowledge it once it is in memory.
    memory: bool,
    /// The coordinator's own sync, if it has not completed.
    pending_sync: Option<SyncHandle>,
    stored_after: Duration,
    log: LogResult,
    /// The rung that it has met without replication, and the nodes that have it.
    met: Option<(MetRung, Acks)>,
    /// Whether it has kept a value that hides its effect, and that may be earlier.
    is_defeated: bool,
}

impl LocalCopy {
    fn new(applied: AppliedWrite, stored_after: Duration) -> LocalCopy {
        let (strong, log) = (StrongOutcome::default(), LogResult::Unknown);
        LocalCopy {
            applied,
            strong,
            memory: false,
            pending_sync: None,
            stored_after,
            log,
            met: None,
            is_defeated: false,
        }
    }
}

/// The result of storing a write.
enum Routed {
    Copy(Box<LocalCopy>),
    /// It has had no effect, and must start again on this route or a later one.
    Again(Route),
    /// It has had no effect, because the log has another attempt.
    Duplicate,
}

/// Coordinates writes.
pub(crate) struct Writer {
    host: Arc<Host>,
    retries: Arc<Retries>,
    replicas: Arc<Replicas>,
    logs: Arc<RaftLogs>,
    reader: Arc<Reader>,
    replicator: Arc<Replicator>,
    transit: Arc<Transit>,
    folds: Folds,
    /// The acknowledged writes, by route.
    counters: [OnceLock<Counter>; Route::Dynamo as usize + 1],
}

impl Writer {
    pub(crate) fn new(reader: Arc<Reader>, replicator: Arc<Replicator>) -> Writer {
        let (host, logs) = (reader.host.clone(), reader.logs.clone());
        let (retries, replicas) = (reader.retries.clone(), reader.replicas.clone());
        let transit = Arc::new(Transit::new(logs.clone(), replicator.clone()));
        let (folds, counters) = Default::default();
        Writer { host, retries, replicas, logs, reader, replicator, transit, folds, counters }
    }

    /// Moves on the writes that a replica has recovered from a crash, if there are any.
    pub(crate) fn resume_in_transit(&self, replica: &Arc<Replica>) {
        if replica.claim_in_transit() {
            self.transit.start(replica);
        }
    }

    /// Stores a write locally or in the log, replicates it if necessary, and waits for the first rung that is met.
    pub(crate) async fn write(&self, request: &WriteRequest) -> Result<WriteResult, EventualError> {
        let (mut earliest, mut is_duplicate) = (Route::Batched, false);
        loop {
            let mut placed = self.place(request)?;
            let found = self.collect(request, &mut placed, earliest, is_duplicate).await;
            // The write has had no effect yet. A new primary must get it, from this node or when it fills.
            if self.is_outdated(request.range, &placed.placement) {
                probe!("route: write restarted under a new placement");
                continue;
            }
            let found = found?;
            let PlacedWrite { placement, replica, targets, rungs } = placed;
            let local = LocalWriter::new(self, request, &placement, &replica, &found);
            let stored = match found.route {
                Route::Batched => local.store_batched(&rungs).await?,
                Route::Blind => local.store_logged(&rungs, true).await?,
                Route::Logged => local.store_logged(&rungs, false).await?,
                Route::Dynamo => local.store_copy(&rungs, NOT_ORDERED).await?,
            };
            let mut copy = match stored {
                Routed::Copy(copy) => *copy,
                Routed::Again(route) => {
                    earliest = route;
                    continue;
                }
                Routed::Duplicate => {
                    (earliest, is_duplicate) = (Route::Dynamo, true);
                    continue;
                }
            };
            let (route, (met, tally)) = match copy.met.take() {
                Some(met) => (found.route, met),
                None => {
                    let met =
                        local.replicate_until_met(&mut copy, targets, &rungs, &found.collected);
                    (Route::Dynamo, met.await?)
                }
            };
            let register = || counter!("quorate_eventual_writes_total", "route" => route.name());
            self.counters[route as usize].get_or_init(register).increment(1);
            return Ok(local.to_result(copy, tally, met, &rungs, found.session_missing.clone()));
        }
    }

    /// Finds the write's holders, and the rungs that they can meet.
    fn place(&self, request: &WriteRequest) -> Result<PlacedWrite, EventualError> {
        let placement = self.host.placement(request.range)?;
        let replica = self.replicas.get(request.range)?;
        let targets = self.host.targets(&placement.holders);
        let rungs = match feasible_rungs(&placement, self.host.node, &targets, request) {
            Err(_) if !request.strong.is_empty() && self.host.has_majority(&placement) => {
                Vec::new()
            }
            rungs => rungs?,
        };
        if !replica.permits(&placement).stores_rows || !self.host.peers.is_disk_confirmed() {
            self.replicas.check_hint_capacity(&replica)?;
        }
        Ok(PlacedWrite { placement, replica, targets, rungs })
    }

    /// Whether a range is now served under another placement.
    fn is_outdated(&self, range: RangeId, placement: &RangePlacement) -> bool {
        let current = self.host.placements.place(range);
        current.is_some_and(|it| !std::ptr::eq(&*it, placement) && *it != *placement)
    }

    /// Waits until the range and the WAL take writes, and asks other nodes for what the write must replace or
    /// reuse. Chooses a route from `earliest` on. Steps that involve other nodes are boxed, to keep the future of a
    /// write of one copy small.
    async fn collect(
        &self,
        request: &WriteRequest,
        placed: &mut PlacedWrite,
        earliest: Route,
        is_duplicate: bool,
    ) -> Result<Findings, EventualError> {
        let PlacedWrite { placement, replica, .. } = &*placed;
        if placement.is_ending() && placement.has_log {
            Box::pin(self.replicas.await_drained(replica, placement, request.first_deadline()))
                .await;
        }
        let (mut known, session_missing) = self.fetch_session_state(request).await?;
        let may_be_repeated = match request.attempt {
            AttemptKind::First => is_duplicate || self.retries.is_known(request),
            AttemptKind::Stale | AttemptKind::Retry(_) => true,
        };
        let mut search = SearchResult::First;
        if may_be_repeated {
            search = Box::pin(self.retries.search(self, request, placement)).await?;
        }
        if is_duplicate && !matches!(search, SearchResult::Found(_)) {
            return Err(EventualError::RetryUnknown);
        }
        if !self.host.log.is_ready() {
            request.await_disk(self.host.log.ready()).await?;
        }
        let mut route = self.route(request, placed, &search, earliest);
        let PlacedWrite { placement, replica, rungs, .. } = &mut *placed;
        let has_replica = replica.permits(placement).serves;
        let is_changing_role = placement.change.is_pending && !has_replica;
        let mut collected = CollectedState::default();
        if route >= Route::Logged
            && overlap::must_collect(request, placement, rungs, is_changing_role)
        {
            collected = Box::pin(self.collect_state(request, placement, rungs)).await?;
            known.join(&collected.state);
            let is_unavailable = collected.is_behind_log && request.strong.is_empty();
            let earliest = if is_unavailable { Route::Dynamo } else { route };
            route = self.route(request, placed, &search, earliest).max(route);
        }
        if !has_replica
            && collected.primaries.unwrap_or(0) == 0
            && request.update.removes()
            && request.seen.is_none()
            && !matches!(search, SearchResult::Found(_))
        {
            Box::pin(self.find_removed(request, placed, &mut known)).await?;
        }
        if may_be_repeated || collected.primaries.is_some() {
            // The range may have ended, or a node failed, during the waits.
            self.host.placement(request.range)?;
            placed.targets = self.host.targets(&placed.placement.holders);
        }
        let required_copies = most_required(&placed.rungs);
        invariant!(
            required_copies <= 1
                || request.seen.is_some()
                || !request.is_from_client()
                || route == Route::Blind
                || collected.primaries.is_some(),
            "a quorum write reads before it publishes"
        );
        Ok(Findings { known, search, route, session_missing, collected, required_copies })
    }

    /// Fetches the key's state from replicas that have the session's awaited writes, or the context of a removal of parts.
    /// Also returns the session's writes that no replica had in time.
    async fn fetch_session_state(
        &self,
        request: &WriteRequest,
    ) -> Result<(KeyState, Dots), EventualError> {
        let SessionDots { replaced, awaited, .. } = &request.session;
        let needs_lookup = request.update == Update::Delete && !replaced.is_empty();
        let (mut state, mut missing) = (KeyState::default(), Dots::new());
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
        if let Some(seen) = &request.seen {
            // Only a replica that has a dot can tell which element or field it belongs to.
            if request.update.removes() && request.update != Update::Delete {
                let wanted = SessionRequirement { dots: seen.clone(), best_effort_after: None };
                state = read(wanted, request.last_deadline()).await?.state;
            }
            return Ok((state, missing));
        }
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

impl<'a> LocalWriter<'a> {
    fn new(
        writer: &'a Writer,
        request: &'a WriteRequest,
        placement: &'a RangePlacement,
        replica: &'a Arc<Replica>,
        found: &'a Findings,
    ) -> Self {
        let search = &found.search;
        // A write that has waited here for long keeps what was certainly written after it arrived, or after its retry.
        let certainly_later = request.timestamp.saturating_add(CLOCK_OFFSET_MAX);
        let prompt_until = request.prompt_until.filter(|_| request.attempt.is_first());
        let certainly_later = prompt_until.map_or(certainly_later, |it| it.min(certainly_later));
        let has_waited = || writer.host.peers.expiry_clock().now > certainly_later;
        let cutoff = match (search, request.attempt) {
            (SearchResult::Unconfirmed, AttemptKind::Retry(times)) => Some(times.earliest),
            _ => request.sent_at.or_else(|| has_waited().then_some(certainly_later)),
        };
        LocalWriter {
            writer,
            request,
            placement,
            replica,
            known: &found.known,
            search,
            tag: request.tag(),
            cutoff,
            is_primary: placement.holders.is_primary(writer.host.node),
            required_copies: u8::try_from(found.required_copies).unwrap_or(u8::MAX),
            fallback: found.collected.fallback(found.required_copies),
        }
    }

    fn to_result(
        &self,
        copy: LocalCopy,
        mut tally: Acks,
        met: MetRung,
        rungs: &[FeasibleRung],
        session_missing: Dots,
    ) -> WriteResult {
        let LocalCopy { applied, strong, stored_after, .. } = copy;
        strong.replicas.into_iter().for_each(|node| tally.add(node, true));
        let is_unconfirmed = matches!(self.search, SearchResult::Unconfirmed)
            && strong.met_rung.is_none()
            && !applied.replayed;
        let mut failed = strong.failed;
        failed.extend(failure_reasons(met.index, self.request, rungs));
        WriteResult {
            range: self.request.range,
            removal: applied.record.removal,
            rung: met.index,
            committed: strong.met_rung.map(|(_, revision)| revision),
            is_tentative: self.placement.has_log && !met.is_committed,
            fallback: met.fallback.max(is_unconfirmed.then_some(Fallback::Retry)),
            session_missing,
            failed,
            dot: applied.record.dot,
            dots: applied.dots,
            tally,
            state: applied.state,
            replayed: applied.replayed,
            stored_after,
        }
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
}
