//! Connects the two stores: implements the eventual store's traits for peers and committed state
//! on top of the Raft node. Neither crate depends on the other.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_cluster::catalog::CatalogView;
use quorate_cluster::clock_offsets::exceeds_max_offset;
use quorate_cluster::merges::with_old_dots;
use quorate_cluster::transport::CallError;
use quorate_eventual::{
    CommittedState, EventualDependencies, EventualError, EventualNode, EventualOptions, KeysPage,
    PeerFailure, Peers, Proposal, RangeEnd, WeakEventualNode,
};
use quorate_proto::internal::eventual_request::Request;
use quorate_proto::internal::{
    Absorb, Command, EventualRequest, EventualResponse, LadderOutcome, Tentative, absorb, command,
    eventual_response,
};
use quorate_proto::v1::EventualStatus;
use quorate_raft::machine::{ApplyOutcome, ApplyRefusal};
use quorate_raft::{EventualHandler, EventualResponder, Group, RaftNode};
use quorate_storage::engine::{IndexPage, IndexRequest, RangeTable, ScanRequest};
use quorate_types::causal::{Delta, Dot, Dots, KeyState};
use quorate_types::{
    ConflictPolicy, ExpiryClock, NodeId, RangeId, RequestId, Revision, Task, Timestamp,
};
use tokio::sync::watch;
use tokio::time::Instant;

use super::late_merges::with_missed_touches;
use super::placements::CatalogPlacements;
use crate::request::request_ids::command_without_id;
use crate::timers::Backoff;
use quorate_eventual::{CatchUp, LoggedAttempt, TailPage};
use quorate_raft::CommittedProposal;
use quorate_raft::machine::AppliedAttempt;
use quorate_storage::engine::Position;
use quorate_types::causal::MARK_UNABSORBED;
use quorate_types::planted::{Bug, is_planted};

/// Starts a node's eventual store, which shares the log, engine and connections of its Raft groups.
///
/// # Errors
///
/// [`EventualError`] if the stored state cannot be read.
pub async fn start_eventual(
    raft: &RaftNode,
    options: EventualOptions,
) -> Result<EventualNode, EventualError> {
    let dependencies = EventualDependencies {
        log: raft.log().clone(),
        engine: raft.engine().clone(),
        peers: Arc::new(RaftPeers(raft.clone())),
        placements: Arc::new(CatalogPlacements::new(raft.clone())),
        committed_state: Arc::new(RaftCommittedState(raft.clone())),
    };
    let eventual = EventualNode::start(raft.node_id(), dependencies, options).await?;
    raft.set_eventual_handler(Arc::new(PeerRequestHandler(
        eventual.downgrade(),
        raft.watch_catalog(),
    )));
    let weak = eventual.downgrade();
    let mark = move |range| weak.upgrade().map_or(MARK_UNABSORBED, |it| it.overlay_mark(range));
    raft.overlay_link().set_marks(mark);
    let weak = eventual.downgrade();
    let is_known = move |tag| weak.upgrade().is_some_and(|it| it.knows_write(tag));
    raft.overlay_link().set_known_writes(is_known);
    let (weak, mut catalog) = (eventual.downgrade(), raft.watch_catalog());
    tokio::spawn(async move {
        while catalog.changed().await.is_ok() {
            let Some(eventual) = weak.upgrade() else {
                return;
            };
            eventual.on_catalog_change();
        }
    });
    Ok(eventual)
}

/// Reaches peers over the Raft node's connections.
struct RaftPeers(RaftNode);

#[tonic::async_trait]
impl Peers for RaftPeers {
    async fn ask(
        &self,
        to: NodeId,
        range: RangeId,
        mut request: EventualRequest,
        timeout: Duration,
    ) -> Result<EventualResponse, PeerFailure> {
        request.generation = Some(self.0.catalog().moves(range).generation);
        request.catalog_epoch = self.0.catalog().epoch();
        let response = match &request.request {
            // A coordinator that is cut off from the leader may have planned these deltas from stale state.
            Some(Request::Decide(decide)) if !decide.deltas.is_empty() && !self.reachable(to) => {
                return Err(PeerFailure::NotSent(to));
            }
            // This node would have to store the states in the response.
            Some(Request::Join(join)) if join.answer_states && self.0.declines_data() => {
                return Err(PeerFailure::NotSent(to));
            }
            Some(Request::Decide(_) | Request::Ladder(_)) => {
                self.0.call_peer(to, range, request, timeout).await
            }
            // A node repairs one range at a time, so it must not wait for a peer that has failed meanwhile.
            Some(
                Request::TreeRoot(_)
                | Request::TreeLeaves(_)
                | Request::TreeKeys(_)
                | Request::Join(_)
                | Request::ClockMerge(_),
            ) if self.reachable(to) => self.0.call_peer(to, range, request, timeout).await,
            Some(_) | None => self.0.request(to, range, request, timeout).await,
        };
        response.map_err(|error| match error {
            CallError::NotSent(_) => PeerFailure::NotSent(to),
            CallError::ConnectionLost | CallError::TimedOut => PeerFailure::NoResponse(to),
            CallError::Refused(problem) => PeerFailure::Refused { node: to, problem },
            CallError::TooLarge { .. } | CallError::ResponseTooLarge { .. } => {
                PeerFailure::Refused { node: to, problem: error.to_string() }
            }
        })
    }

    fn reachable(&self, node: NodeId) -> bool {
        self.0.peer_reachable(node)
    }

    fn steady(&self, node: NodeId) -> bool {
        self.0.peer_steady(node)
    }

    fn has_disk_space(&self, is_urgent: bool) -> bool {
        !self.0.declines_data() && (is_urgent || !self.0.is_disk_full(self.0.node_id()))
    }

    fn is_disk_stalled(&self) -> bool {
        self.0.is_disk_stalled()
    }

    fn is_disk_confirmed(&self) -> bool {
        self.0.is_disk_confirmed()
    }

    fn record_task(&self, task: Task, range: RangeId, error: Option<String>) {
        self.0.record_task(task, range, error);
    }

    fn distance(&self, node: NodeId) -> Duration {
        self.0.distances().round_trip_to(node)
    }

    async fn pace(&self, node: NodeId, bytes: usize) {
        self.0.distances().throttle(node, bytes).await;
    }

    fn now(&self) -> Timestamp {
        self.0.expiry_clock().wall()
    }

    fn expiry_clock(&self) -> ExpiryClock {
        self.0.expiry_clock()
    }

    fn clock_is_sound(&self) -> bool {
        let catalog = self.0.catalog();
        let present = catalog.nodes().iter().filter(|node| !node.removed);
        // Drained nodes may be stopped, and must not count against the majority.
        let present = present.filter(|node| !node.draining || self.0.peer_reachable(node.id));
        let is_near = |node: &NodeId| {
            // Uses the offset's lower bound: a clock that may be ahead must not remove values early.
            let offset = self.0.peer_clock_offset(*node);
            let is_reachable = self.0.peer_reachable(*node);
            *node == self.0.node_id()
                || is_reachable && offset.is_some_and(|offset| !exceeds_max_offset(offset.lower))
        };
        let (near, all) = present
            .fold((0, 0), |(near, all), node| (near + usize::from(is_near(&node.id)), all + 1));
        near * 2 > all
    }

    fn former_disks(&self) -> Option<u32> {
        self.0.former_disks()
    }
}

/// Reads committed state from this node's Raft replicas.
struct RaftCommittedState(RaftNode);

impl RaftCommittedState {
    /// Commits a command through the local replica, which must be the leader.
    async fn propose(
        &self,
        range: RangeId,
        command: Command,
        deadline: Instant,
    ) -> Result<(Arc<Group>, CommittedProposal), EventualError> {
        let group = self.0.group(range).ok_or(EventualError::NoRange(range))?;
        // Its Raft core may be waiting for a vote to be synced, and would not even reject the proposal.
        if self.0.is_disk_slow(self.0.node_id()) && !group.is_leader() {
            let reason = "this replica is not the leader".to_owned();
            return Err(EventualError::NotCommitted { range, reason });
        }
        let is_ladder = matches!(&command.operation, Some(command::Operation::Update(it)) if !it.is_majority_write);
        let checker = (is_ladder && group.has_quotas()).then(|| self.0.quota_checker()).flatten();
        let proposed = match checker {
            Some(checker) => checker.propose(&group, command, deadline).await,
            None => group.propose(command, deadline).await.map_err(|error| error.to_string()),
        };
        Ok((group, proposed.map_err(|reason| EventualError::NotCommitted { range, reason })?))
    }
}

#[tonic::async_trait]
impl CommittedState for RaftCommittedState {
    fn committed(
        &self,
        range: RangeId,
        key: &[u8],
    ) -> Result<Option<(KeyState, u64)>, EventualError> {
        if let Some(group) = self.0.group(range) {
            if !group.phase().permits().overlay_writes {
                return Err(EventualError::Filling(range));
            }
            let committed = group.committed(key)?;
            return Ok(Some((committed.state, committed.index)));
        }
        let catalog = self.0.catalog();
        let is_replica = catalog
            .range(range)
            .is_some_and(|(_, range)| range.replicas.contains(&self.0.node_id()));
        if is_replica { Err(EventualError::Filling(range)) } else { Ok(None) }
    }

    fn keys(
        &self,
        range: RangeId,
        request: &ScanRequest,
    ) -> Result<Option<KeysPage>, EventualError> {
        let Some(group) = self.0.group(range) else {
            return Err(EventualError::Filling(range));
        };
        let (keys, base, resume) = group.committed_keys(request)?;
        Ok(Some(KeysPage { keys, base, resume }))
    }

    fn entries(&self, range: RangeId, request: &IndexRequest) -> Result<IndexPage, EventualError> {
        let group = self.0.group(range).ok_or(EventualError::Filling(range))?;
        Ok(group.table().index_page(request)?)
    }

    fn taken_in(&self, range: RangeId) -> Option<(Dots, u64)> {
        Some(self.0.group(range)?.absorbed_dots())
    }

    fn closed(&self, range: RangeId) -> Revision {
        self.0.group(range).map_or(Revision::ZERO, |group| group.closed())
    }

    fn oldest_tombstone(&self, range: RangeId) -> Option<Timestamp> {
        self.0.group(range)?.oldest_tombstone()
    }

    fn may_know_request(&self, range: RangeId, id: RequestId, first_tried: Timestamp) -> bool {
        self.0.group(range).is_some_and(|group| !group.is_new_request(id, first_tried))
    }

    fn applied_request(
        &self,
        range: RangeId,
        id: RequestId,
        digest: u32,
    ) -> Option<(Revision, bool)> {
        self.0.group(range)?.applied_request(id, digest)
    }

    fn take_attempts(&self) -> Vec<LoggedAttempt> {
        let convert = |AppliedAttempt { key, dot, attempt, is_linearizable }| LoggedAttempt {
            key,
            dot,
            attempt,
            is_linearizable,
        };
        self.0.overlay_link().take_attempts().into_iter().map(convert).collect()
    }

    fn context(&self, range: RangeId, key: &[u8]) -> Result<Dots, EventualError> {
        let group = self.0.group(range).filter(|group| group.phase().permits().overlay_writes);
        Ok(group.ok_or(EventualError::Filling(range))?.committed_context(key))
    }

    fn last_index(&self, range: RangeId) -> u64 {
        self.0.log().group(range.0).last().map_or(0, |last| last.index)
    }

    fn unapplied_writes(
        &self,
        range: RangeId,
        after: Option<Position>,
    ) -> Result<TailPage, EventualError> {
        let Some(group) = self.0.group(range) else { return Ok(TailPage::default()) };
        let page = group.unapplied_majority_writes(after);
        let page = page.map_err(|error| EventualError::Log(Arc::new(error)))?;
        Ok(TailPage { writes: page.writes, last: page.last })
    }

    async fn catch_up_with_overlays(
        &self,
        range: RangeId,
        key: &[u8],
        deadline: Instant,
    ) -> CatchUp {
        let Some(group) = self.0.group(range) else { return CatchUp::Failed };
        let mut backoff = Backoff::default();
        loop {
            match group.read_barrier_with_overlays(key, deadline).await {
                // Later writes are in the logs of the successors.
                Ok(_) if group.has_ended() => return CatchUp::Failed,
                Ok(witnesses) => return witnesses.map_or(CatchUp::Unabsorbed, CatchUp::Complete),
                Err(_) if backoff.wait(Some(&group), deadline).await => {}
                Err(_) => return CatchUp::Failed,
            }
        }
    }

    fn applied_and_durable(&self, range: RangeId) -> (u64, u64) {
        let group = self.0.group(range);
        group.map_or((0, 0), |group| group.applied_and_durable())
    }

    fn ending(&self, range: RangeId) -> Option<RangeEnd> {
        let group = self.0.group(range)?;
        if !group.has_ended() {
            return Some(RangeEnd::Pending);
        }
        Some(match group.merge_result() {
            None => RangeEnd::Split,
            // While a parent is still on this node, the successor is open only if it was built from both.
            Some((neighbour, successor)) if self.0.group(successor).is_some() => {
                RangeEnd::Merged(neighbour)
            }
            Some(_) => RangeEnd::Pending,
        })
    }

    async fn note_old_names(
        &self,
        range: RangeId,
        merge: u64,
        dots: &Dots,
        deadline: Instant,
    ) -> Result<(), EventualError> {
        let dots = dots.to_bytes();
        let update = self.0.update_catalog(deadline, |base| with_old_dots(base, merge, &dots));
        update
            .await
            .map(drop)
            .map_err(|error| EventualError::NotCommitted { range, reason: error.to_string() })
    }

    fn leader(&self, range: RangeId) -> Option<NodeId> {
        self.0.group(range)?.leader()
    }

    fn is_reserved(&self, range: RangeId, key: &[u8]) -> bool {
        let group = self.0.group(range);
        group.is_some_and(|group| group.is_reserved(key))
    }

    async fn flush(&self, range: RangeId) {
        if let Some(group) = self.0.group(range) {
            group.flush().await;
        }
    }

    async fn catch_up(&self, range: RangeId, key: Option<&[u8]>, deadline: Instant) -> bool {
        let Some(group) = self.0.group(range) else {
            return false;
        };
        let group = &*group;
        let barrier = || async move {
            match key {
                Some(key) => group.read_barrier_for_key(key, deadline).await,
                None => group.read_barrier(deadline).await,
            }
        };
        // A replica that has not heard of a leader yet may do so in a moment.
        let mut backoff = Backoff::default();
        while barrier().await.is_err() {
            if !backoff.wait(Some(group), deadline).await {
                return false;
            }
        }
        // Later writes are in the logs of the successors.
        !group.has_ended()
    }

    async fn decide_ladder(
        &self,
        range: RangeId,
        mut command: Command,
        is_blind: bool,
        deadline: Instant,
    ) -> Result<LadderOutcome, EventualError> {
        let Some(command::Operation::Update(update)) = &command.operation else {
            return Err(EventualError::Peer("the attempt is not an update".to_owned()));
        };
        let (key, first_delta) = (update.key.clone(), update.deltas.first().cloned());
        let is_typed = update.conflict.parse().is_ok_and(ConflictPolicy::is_typed);
        let may_leave_siblings = !is_typed && (update.seen.is_some() || update.is_retry);
        let mut point = None;
        if update.is_majority_write {
            let group = self.0.group(range).ok_or(EventualError::NoRange(range))?;
            let is_absorbed =
                !is_blind || group.are_overlays_absorbed() || is_planted(Bug::OverlayMarksIgnored);
            point = group.add_committed_context(&mut command);
            if is_blind && (point.is_none() || !is_absorbed) {
                return Ok(LadderOutcome { is_declined: true, ..LadderOutcome::default() });
            }
            if point.is_none() {
                let reason = "this replica is not the leader, or has just become it".to_owned();
                return Err(EventualError::NotCommitted { range, reason });
            }
        }
        let may_be_shown = matches!(&command.operation, Some(command::Operation::Update(it)) if it.is_majority_write);
        let (group, entry) = self.propose(range, command, deadline).await?;
        let may_miss_write = point.is_some_and(|point| group.may_have_missed_write(point, &entry));
        let replicas = [self.0.node_id()].into_iter().chain(entry.followers).map(|node| node.0);
        let applied = entry.applied;
        let (is_linearizable, has_deleted_key) = match &applied.outcome {
            ApplyOutcome::Updated { is_linearizable, has_deleted_key, .. } => {
                (*is_linearizable, *has_deleted_key)
            }
            ApplyOutcome::Deduplicated { closed: false, succeeded, deleted } => {
                (*succeeded, *deleted > 0)
            }
            rejected => {
                return Ok(LadderOutcome {
                    is_reused: *rejected == ApplyOutcome::Refused(ApplyRefusal::RequestIdReused),
                    ..LadderOutcome::default()
                });
            }
        };
        let mut outcome = LadderOutcome {
            revision: applied.revision.0,
            is_replayed: applied.replayed,
            is_linearizable,
            has_deleted_key,
            may_be_shown,
            may_miss_write,
            replicas: replicas.collect(),
            ..LadderOutcome::default()
        };
        if let ApplyOutcome::Updated { replaced, context, .. } = &applied.outcome {
            let context = context.as_ref().filter(|_| is_typed);
            outcome.context = context.map(|it| it.to_bytes()).unwrap_or_default();
            outcome.replaced = replaced.to_bytes();
        }
        if let Some(delta) = first_delta.filter(|_| applied.replayed || may_leave_siblings) {
            let dot = Delta::decode(&delta)?.dot;
            outcome.has_other_dots = applied.replayed
                && !group.uncommitted(Some(&key), &Dots::from_iter([dot])).is_empty();
            if may_leave_siblings && let Ok(committed) = group.committed(&key) {
                outcome.state = without_value(committed.state, dot).encode();
            }
        }
        if is_typed && let Some(state) = group.state_after(&key, applied) {
            outcome.state = state.encode();
        }
        Ok(outcome)
    }

    async fn decide(
        &self,
        range: RangeId,
        proposal: Proposal,
        deadline: Instant,
    ) -> Result<Revision, EventualError> {
        let absorb = |items: Vec<(Bytes, Bytes)>, base| {
            let group = self.0.group(range);
            let items = items.into_iter().map(|(key, mut state)| {
                if let Some(group) = &group {
                    state = with_missed_touches(group, &key, state);
                }
                absorb::Item { key, state }
            });
            command::Operation::Absorb(Absorb {
                items: items.collect(),
                base,
                tombstone_horizon: 0,
            })
        };
        let operation = match proposal {
            Proposal::Absorb { items, base } => absorb(items, base.unwrap_or_default()),
            Proposal::Writes { items, dots } => absorb(items, dots),
            Proposal::DropTombstones { before } => command::Operation::Absorb(Absorb {
                tombstone_horizon: before.0,
                ..Absorb::default()
            }),
            Proposal::Tentative { key, deltas } => {
                command::Operation::Tentative(Tentative { key, deltas })
            }
        };
        let (_, CommittedProposal { applied, .. }) =
            self.propose(range, command_without_id(operation), deadline).await?;
        match applied.outcome {
            ApplyOutcome::Refused(refusal) => Err(EventualError::NotCommitted {
                range,
                reason: format!("the proposal was rejected: {refusal:?}"),
            }),
            _ => Ok(applied.revision),
        }
    }
}

/// A key's state as if the value `dot` had not arrived yet, if it is live. Its coordinator already has the payload.
fn without_value(state: KeyState, dot: Dot) -> KeyState {
    if !state.is_live(dot) {
        return state;
    }
    let others = state.live().filter(|(other, _)| *other != dot).cloned();
    KeyState::new(others, state.context().without_keeping_closed(&Dots::from_iter([dot])))
}

/// Serves peers' requests for as long as the eventual store exists.
struct PeerRequestHandler(WeakEventualNode, watch::Receiver<Arc<CatalogView>>);

impl PeerRequestHandler {
    /// Whether the sender of a request and this node agree closely enough on the range's primaries.
    fn accepts(&self, from: NodeId, range: RangeId, request: &EventualRequest) -> bool {
        let catalog = self.1.borrow();
        request.generation.is_none_or(|generation| match request.request {
            // The log orders these, regardless of the primaries.
            Some(Request::Decide(_) | Request::Ladder(_)) => true,
            Some(Request::TreeRoot(_)) => generation == catalog.moves(range).generation,
            Some(_) | None => catalog.accepts_generation(range, from, generation),
        })
    }
}

impl EventualHandler for PeerRequestHandler {
    fn handle(
        &self,
        from: NodeId,
        range: RangeId,
        request: EventualRequest,
        respond: EventualResponder,
    ) {
        let problem = match self.0.upgrade() {
            Some(eventual) if self.accepts(from, range, &request) => {
                let is_kept = || self.1.borrow().awaits_old_copy(range, eventual.node_id());
                return match request.request {
                    Some(Request::HandOver(hints)) if hints.is_from_old_copy && is_kept() => {
                        eventual.take_last_hints(range, hints, respond);
                    }
                    _ => eventual.handle_with_callback(from, range, request, respond),
                };
            }
            Some(_) => "the range's primaries have changed",
            None => "this node is stopping",
        };
        respond(EventualResponse {
            response: Some(eventual_response::Response::Problem(problem.to_owned())),
        });
    }

    fn report(&self, range: RangeId) -> Option<EventualStatus> {
        let eventual = self.0.upgrade()?;
        if !eventual.has_replica(range) {
            return None;
        }
        match eventual.report(range) {
            Ok(report) => Some(EventualStatus {
                hash: report.hash.map_or(String::new(), |hash| format!("{hash:032x}")),
                filled: report.filled,
                record_bytes: report.record_bytes,
                hints: report.hints,
                hint_bytes: report.hint_bytes,
                counted_hints: report.counted_hints,
                gaps: report.gaps,
                overlay_rows: report.overlay_rows,
                overlay_age_ms: report.overlay_age.as_millis() as u64,
            }),
            Err(error) => {
                tracing::warn!(%range, %error, "failed to get the status of the eventual store");
                None
            }
        }
    }

    fn is_filled(&self, range: RangeId) -> bool {
        self.0.upgrade().is_none_or(|eventual| eventual.is_filled(range))
    }

    fn has_copied(&self, range: RangeId) -> bool {
        self.0.upgrade().is_some_and(|eventual| eventual.has_copied(range))
    }

    fn has_inherited(&self, range: RangeId) -> bool {
        let eventual = self.0.upgrade();
        eventual.is_some_and(|eventual| eventual.has_inherited(range))
    }

    fn is_drained(&self, range: RangeId) -> bool {
        let eventual = self.0.upgrade();
        eventual.is_none_or(|eventual| eventual.is_drained(range))
    }

    fn records_table(&self, range: RangeId) -> Option<(RangeTable, (Bytes, Bytes))> {
        self.0.upgrade()?.records_table(range)
    }

    fn has_handed_over(&self, range: RangeId) -> bool {
        let eventual = self.0.upgrade();
        eventual.is_some_and(|eventual| eventual.has_handed_off(range))
    }

    fn hand_off_old_copy(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            let eventual = self.0.upgrade().ok_or("this node is stopping")?;
            let catalog = self.1.borrow().clone();
            let former_disks = |node| catalog.disk_of(node).map_or(0, |disk| disk.added);
            let is_kept = |range, node| catalog.awaits_old_copy(range, node);
            let handed_off = eventual.hand_off_old_copy(&former_disks, &is_kept).await;
            handed_off.map_err(|error| error.to_string())
        })
    }

    fn hints(&self) -> (u64, u64) {
        self.0.upgrade().map_or((0, 0), |eventual| eventual.hints())
    }

    fn repair_lag(&self) -> Duration {
        let eventual = self.0.upgrade();
        eventual.map_or(Duration::ZERO, |eventual| eventual.repair_lag())
    }
}
