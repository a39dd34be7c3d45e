//! One node's part of the eventual store: its replicas, its handlers for peer requests, and its background
//! tasks.

mod maintenance;
pub(crate) mod report;
mod restore;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::internal::{
    EventualChunk as Chunk, EventualRequest, EventualResponse, Joined, KeyState as WireState,
    Store, Stores, StoresTaken, eventual_request::Request, eventual_response::Response,
    stores_taken::Refused,
};
use quorate_storage::disk::DiskMutex;
use quorate_storage::engine::Engine;
use quorate_storage::log::{LogError, NodeLog, Vote};
use quorate_types::causal::{Actor, Clock, Dots, KeyState};
use quorate_types::limits::MESSAGE_MAX_BYTES;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId, Task};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tracing_mutex::parkinglot::{Mutex, RwLock};

use crate::EventualDependencies;
use crate::anti_entropy::RepairHistory;
use crate::anti_entropy::backlog::Backlog;
use crate::anti_entropy::hinted_handoff::{self, HintedHandoff};
use crate::anti_entropy::repair::{self, PeerClock, Repairer};
use crate::anti_entropy::replica_moves::MoveState;
use crate::coordinator::batching::Lanes;
use crate::coordinator::estimates::Estimates;
use crate::coordinator::folds::Folds;
use crate::coordinator::latency::Latencies;
use crate::coordinator::replication_stats::ReplicationStats;
use crate::dependencies::{CommittedState, Peers, Placements};
use crate::error::EventualError;
use crate::held_hints::HeldHints;
use crate::mixed::fence::{COLLECT_INLINE_KEYS_MAX, Fences};
use crate::mixed::leader_clocks::LeaderClocks;
use crate::node::report::WorkCounters;
use crate::registry::copying::{self, Copying};
use crate::replica::hints::Hints;
use crate::replica::log_entry::Step;
use crate::replica::rows::INCARNATION_GROUP;
use crate::replica::{Replica, SyncHandle, VisibleSubscriber, hints_step};
use crate::retries::attempt_log::AttemptLog;
use crate::retries::dedup::DedupTable;
use crate::retries::duplicates::{self, UnconfirmedRetries};
use crate::retries::peer_writes::PeerWrites;
use crate::transport::Transfers;
use crate::write_observer::WriteObserver;

/// Incarnation numbers reserved per disk. A node's next disk starts above them.
const INCARNATIONS_PER_DISK: u32 = 1 << 24;
/// Bytes of a message between nodes that are reserved for the transport's envelope.
const ENVELOPE_BYTES: usize = 65 << 10;

/// Settings of a node's eventual store.
#[derive(Clone, Debug)]
pub struct EventualOptions {
    /// Limit on the bytes of hints across this node's replicas. Beyond it a stand-in rejects new hints.
    pub hints_max_bytes: u64,
    /// Maximum bytes of best-effort hints (those that no acknowledgement relies on) per range.
    pub best_effort_hints_max_bytes: usize,
    /// Whether hinted handoff runs.
    pub hinted_handoff: bool,
    /// Whether Merkle repair runs.
    pub repair: bool,
    /// Pause between repair rounds.
    pub repair_interval: Duration,
    /// Minimum time between attempts to close finished incarnations.
    pub close_interval: Duration,
    /// Bandwidth limit for repair and hinted handoff, in bytes per second.
    pub background_bytes_per_second: u64,
    /// Most keys that one log entry absorbs.
    pub absorb_keys_max: usize,
    /// Larger requests and responses travel in chunks, and a key of about this size is absorbed in
    /// parts. Tests lower it.
    pub message_max_bytes: usize,
    /// Observes every write. Set only by tests.
    #[doc(hidden)]
    pub witness: WriteObserver,
}

impl Default for EventualOptions {
    fn default() -> Self {
        EventualOptions {
            hints_max_bytes: 256 << 20,
            best_effort_hints_max_bytes: 64 << 20,
            hinted_handoff: true,
            repair: true,
            repair_interval: Duration::from_secs(1),
            close_interval: Duration::from_secs(60),
            background_bytes_per_second: 32 << 20,
            absorb_keys_max: 1_024,
            message_max_bytes: MESSAGE_MAX_BYTES - ENVELOPE_BYTES,
            witness: WriteObserver::default(),
        }
    }
}

/// A node's part of the eventual path. Cheap to clone.
#[derive(Clone)]
pub struct EventualNode {
    pub(crate) inner: Arc<Inner>,
}

quorate_types::send_and_sync!(EventualNode: inner);

pub(crate) struct Inner {
    pub(crate) node: NodeId,
    incarnation: u32,
    pub(crate) started: Instant,
    pub(crate) options: EventualOptions,
    pub(crate) log: NodeLog,
    pub(crate) engine: Engine,
    pub(crate) peers: Arc<dyn Peers>,
    pub(crate) placements: Arc<dyn Placements>,
    pub(crate) committed_state: Arc<dyn CommittedState>,
    pub(crate) replicas: RwLock<BTreeMap<RangeId, Arc<Replica>>>,
    pub(crate) opening: DiskMutex<()>,
    pub(crate) move_state: MoveState,
    pub(crate) copying: Copying,
    pub(crate) dedup: Mutex<DedupTable>,
    pub(crate) peer_writes: PeerWrites,
    pub(crate) attempt_log: AttemptLog,
    pub(crate) unconfirmed_retries: UnconfirmedRetries,
    pub(crate) folds: Folds,
    pub(crate) held_hints: HeldHints,
    pub(crate) leader_clocks: LeaderClocks,
    pub(crate) latencies: Latencies,
    /// Replication statistics per peer.
    pub(crate) replication_stats: ReplicationStats,
    pub(crate) estimates: Estimates,
    pub(crate) lanes: Lanes,
    pub(crate) fences: Fences,
    pub(crate) transfers: Transfers,
    pub(crate) read_repairs: Mutex<HashSet<(RangeId, Bytes)>>,
    pub(crate) repair_history: RepairHistory,
    pub(crate) backlog: Backlog,
    pub(crate) counts: WorkCounters,
    pub(crate) is_stale_disk: AtomicBool,
    /// Whether the hints of all replicas exceeded their limit at the last maintenance round.
    were_hints_full: AtomicBool,
    tasks: Mutex<Vec<AbortHandle>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
    }
}

/// A handle that does not keep the `EventualNode` alive.
#[derive(Clone)]
pub struct WeakEventualNode(Weak<Inner>);

impl WeakEventualNode {
    /// Returns the node, unless it has been dropped.
    pub fn upgrade(&self) -> Option<EventualNode> {
        self.0.upgrade().map(|inner| EventualNode { inner })
    }
}

impl std::fmt::Debug for EventualNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EventualNode").field("actor", &self.inner.actor()).finish_non_exhaustive()
    }
}

/// Takes the next incarnation number and returns once it is on disk, so that no dot is issued twice even if
/// unsynced writes were lost.
async fn next_incarnation(log: &NodeLog) -> Result<u32, EventualError> {
    let group = log.group(INCARNATION_GROUP);
    let vote = group.vote().unwrap_or_default();
    let term = if is_planted(Bug::ReuseIncarnation) { vote.term.max(1) } else { vote.term + 1 };
    let (done, synced) = SyncHandle::pair();
    group.save_vote(Vote { term, ..vote }, done);
    synced.wait().await?;
    Ok(u32::try_from(term).unwrap_or(u32::MAX))
}

impl EventualNode {
    /// Opens this node's replicas and starts its background tasks.
    ///
    /// # Errors
    /// [`EventualError`] if the WAL or the engine cannot be read.
    pub fn start(
        node: NodeId,
        dependencies: EventualDependencies,
        options: EventualOptions,
    ) -> BoxFuture<'static, Result<EventualNode, EventualError>> {
        // Boxed, so that it is compiled here, once and optimized.
        Box::pin(Self::open(node, dependencies, options))
    }

    async fn open(
        node: NodeId,
        dependencies: EventualDependencies,
        options: EventualOptions,
    ) -> Result<EventualNode, EventualError> {
        let EventualDependencies { log, engine, peers, placements, committed_state } = dependencies;
        let incarnation = next_incarnation(&log).await?;
        let (unconfirmed_retries, retry_queue) = UnconfirmedRetries::new(node);
        let attempt_log = AttemptLog::open(&log, |attempt| unconfirmed_retries.add(attempt))?;
        let inner = Arc::new(Inner {
            node,
            incarnation,
            started: Instant::now(),
            options,
            log,
            engine,
            peers,
            placements,
            committed_state,
            replicas: RwLock::default(),
            opening: DiskMutex::default(),
            move_state: MoveState::default(),
            copying: Copying::default(),
            dedup: Mutex::default(),
            peer_writes: PeerWrites::default(),
            attempt_log,
            unconfirmed_retries,
            folds: Folds::default(),
            held_hints: HeldHints::default(),
            leader_clocks: LeaderClocks::new(),
            latencies: Latencies::default(),
            replication_stats: ReplicationStats::default(),
            estimates: Estimates::default(),
            lanes: Lanes::default(),
            fences: Fences::default(),
            transfers: Transfers::default(),
            read_repairs: Mutex::default(),
            repair_history: RepairHistory::new(node, Instant::now()),
            backlog: Backlog::default(),
            counts: WorkCounters::default(),
            is_stale_disk: AtomicBool::new(false),
            were_hints_full: AtomicBool::new(false),
            tasks: Mutex::default(),
        });
        inner.open_stored_replicas()?;
        let mut tasks = inner.tasks.lock();
        tasks.push(maintenance::start(&inner));
        tasks.push(crate::registry::start(&inner));
        tasks.push(copying::start(&inner));
        tasks.push(crate::mixed::absorb::start(&inner));
        if inner.options.hinted_handoff {
            tasks.push(hinted_handoff::start(&inner));
        }
        if inner.options.repair {
            tasks.push(repair::start(&inner));
            tasks.push(crate::anti_entropy::takeover::start(&inner));
        }
        tasks.push(duplicates::start(&inner, retry_queue));
        drop(tasks);
        Ok(EventualNode { inner })
    }

    /// Returns a handle that does not keep the node alive.
    pub fn downgrade(&self) -> WeakEventualNode {
        WeakEventualNode(Arc::downgrade(&self.inner))
    }

    /// Stops the background tasks. The WAL and the engine are closed by their owner.
    pub fn stop(&self) {
        for task in self.inner.tasks.lock().drain(..) {
            task.abort();
        }
    }

    /// Whether this node has an open replica of a range.
    pub fn has_replica(&self, range: RangeId) -> bool {
        self.inner.replicas.read().contains_key(&range)
    }

    /// How many hints this node keeps, and their bytes.
    pub fn hints(&self) -> (u64, u64) {
        (self.inner.sum_hints(Hints::len), self.inner.hint_bytes())
    }

    /// The primaries that have not received some hint stored on this node.
    pub fn hint_targets(&self) -> BTreeSet<NodeId> {
        let mut targets = BTreeSet::new();
        for replica in self.inner.active_replicas() {
            let Ok(placement) = self.inner.placement(replica.range) else {
                continue;
            };
            targets.extend(replica.with_hints(|hints| hints.targets(&placement.holders.primaries)));
        }
        targets
    }

    /// The actor that issues this incarnation's dots.
    pub fn actor(&self) -> Actor {
        self.inner.actor()
    }

    /// Opens this node's replicas of ranges that a recent split or merge created. Call it when the catalog
    /// changes; until then those ranges do not serve on this node.
    pub fn on_catalog_change(&self) {
        self.inner.complete_inheritances();
    }

    /// Subscribes to the writes that become visible in this node's replica of a range.
    ///
    /// # Errors
    /// [`EventualError`] if the replica cannot be opened.
    pub fn subscribe(&self, range: RangeId) -> Result<VisibleSubscriber, EventualError> {
        self.inner.replica(range).map(VisibleSubscriber::new)
    }

    /// Handles a peer's request and passes the response, including any error, to `reply`. Writes are applied
    /// inline and acknowledged by the WAL worker. Small fence requests are served inline; all others run in a
    /// new task.
    pub fn handle_with_callback(
        &self,
        from: NodeId,
        range: RangeId,
        request: EventualRequest,
        reply: ResponseCallback,
    ) {
        match request.request {
            Some(Request::Stores(stores)) => self.inner.handle_stores(range, stores, reply),
            // A reader is waiting for it, and it is cheap.
            Some(Request::Collect(collect)) if collect.keys.len() <= COLLECT_INLINE_KEYS_MAX => {
                let response = response_of(self.inner.handle_collect(range, &collect));
                reply(self.inner.chunk_if_large(from, response));
            }
            _ => {
                let node = self.clone();
                tokio::spawn(async move { reply(node.handle(from, range, request).await) });
            }
        }
    }

    /// Handles a peer's request. Errors are returned in the response.
    pub async fn handle(
        &self,
        from: NodeId,
        range: RangeId,
        request: EventualRequest,
    ) -> EventualResponse {
        let inner = &self.inner;
        let request = match &request.request {
            Some(Request::NextChunk(asked)) => return response_of(inner.next_chunk(from, asked)),
            Some(Request::Chunk(chunk)) => match inner.transfers.receive(from, chunk) {
                Ok(Some(request)) => request,
                Ok(None) => return response_of(Ok(Response::Chunk(Chunk::default()))),
                Err(error) => return response_of(Err(error)),
            },
            _ => request,
        };
        let served = inner.serve(from, range, request).await;
        inner.chunk_if_large(from, response_of(served.map(|it| inner.backlog.report_in(it))))
    }
}

/// Converts a result, including an error, to a response.
fn response_of(served: Result<Response, EventualError>) -> EventualResponse {
    let response = served.unwrap_or_else(|error| {
        tracing::debug!(%error, "rejected a peer request");
        Response::Problem(error.to_string())
    });
    EventualResponse { response: Some(response) }
}

impl Inner {
    /// The actor that issues this incarnation's dots. Losing a disk loses the incarnation count, so each new
    /// disk starts above all numbers that the previous one could have used.
    pub(crate) fn actor(&self) -> Actor {
        let former = self.peers.former_disks().unwrap_or(0);
        Actor {
            disk: self.node.0,
            start: self.incarnation.saturating_add(former.saturating_mul(INCARNATIONS_PER_DISK)),
        }
    }

    /// Reports one attempt of a background task to the node's alarms. Failures are expected while the
    /// range is being split, merged or moved, and do not count then.
    pub(crate) fn record_task<T>(
        &self,
        task: Task,
        range: RangeId,
        result: &Result<T, EventualError>,
    ) {
        let is_stable = || {
            self.placement(range).is_ok_and(|placement| {
                !placement.is_ending()
                    && placement.incoming.is_none()
                    && placement.leaving.is_empty()
            })
        };
        let error = result.as_ref().err().filter(|_| is_stable());
        self.peers.record_task(task, range, error.map(ToString::to_string));
    }

    /// The total size of this node's hints, in bytes.
    pub(crate) fn hint_bytes(&self) -> u64 {
        self.sum_hints(Hints::bytes)
    }

    /// Adds up a measure of the hints of all replicas. Copies for a split do not count twice.
    fn sum_hints(&self, measure: fn(&Hints) -> usize) -> u64 {
        let replicas = self.replicas.read();
        let originals = replicas.values().filter(|replica| !replica.is_copy());
        originals.map(|it| it.with_hints(measure) as u64).sum()
    }

    /// Rejects new hints once their space is used up.
    pub(crate) fn check_hint_capacity(&self, replica: &Replica) -> Result<(), EventualError> {
        let limit_bytes = self.options.hints_max_bytes;
        // Summing over all replicas is too slow for every write.
        let replica_bytes = replica.with_hints(|hints| hints.bytes()) as u64;
        let may_be_full =
            replica_bytes * 2 > limit_bytes || self.were_hints_full.load(Ordering::Relaxed);
        if may_be_full && self.hint_bytes() > limit_bytes {
            metrics::counter!("quorate_hints_declined_total").increment(1);
            return Err(EventualError::HintsFull { limit_bytes });
        }
        Ok(())
    }

    /// Detects a disk that was rolled back. If a peer's clock contains a later incarnation of this node, or a
    /// dot that this incarnation never issued, this disk is an old copy and must not serve.
    pub(crate) fn check_clock(
        &self,
        replica: &Replica,
        clock: &Clock,
    ) -> Result<(), EventualError> {
        // Dots are issued before they are sent, so a valid clock is never ahead of this counter.
        let last = replica.counter();
        let own = self.actor();
        let has_unissued_dots = clock.dots().actors().any(|(actor, counters)| {
            actor.disk == own.disk
                && (actor.start > own.start || actor == own && counters.top() > last)
        });
        let mut closed = clock.dots().closed();
        let has_unissued_dots =
            has_unissued_dots || closed.any(|(disk, start)| disk == own.disk && start > own.start);
        if has_unissued_dots {
            tracing::error!("{}", EventualError::StaleDisk);
            self.is_stale_disk.store(true, Ordering::Relaxed);
            return Err(EventualError::StaleDisk);
        }
        Ok(())
    }

    async fn serve(
        &self,
        from: NodeId,
        range: RangeId,
        request: EventualRequest,
    ) -> Result<Response, EventualError> {
        let placement = self.placement(range)?;
        let replica = self.replica(range)?;
        let primary = placement.holders.is_primary(self.node);
        let has_left = !primary && placement.leaving.contains(&self.node);
        self.request_takeover(&replica, &placement);
        let request = request
            .request
            .ok_or_else(|| EventualError::Peer("unknown request type".to_owned()))?;
        match request {
            Request::Stores(stores) => self.handle_stores_async(range, stores).await,
            Request::Fetch(fetch) => {
                Ok(Response::Fetched(self.handle_fetch(&replica, &placement, fetch).await?))
            }
            Request::HandOver(hand_over) => {
                HintedHandoff::new(self).take_hand_over(&replica, primary, hand_over).await
            }
            Request::Join(mut join) => {
                if !primary && !has_left {
                    return Err(EventualError::NoRange(range));
                }
                // Without its log, a former primary cannot seed rows, and would return their values as deleted.
                if has_left && replica.lacks_log() {
                    join.states.iter_mut().for_each(|it| it.state.clear());
                }
                handle_join(&replica, join).await
            }
            Request::Page(page) if primary => Ok(Response::PageOf(
                crate::coordinator::scan::serve_page(self, &replica, &page).await?,
            )),
            Request::RepairNow(_) => {
                let repaired = Repairer::new(self).repair_now(range).await?;
                Ok(Response::RepairedNow(repaired))
            }
            Request::StartsAsked(request) => {
                let report = self.incarnation_report(&replica, primary, request)?;
                Ok(Response::StartsHeld(report))
            }
            Request::SplitStatus(_) => {
                Ok(Response::SplitStatus(self.split_status(&replica, &placement)?))
            }
            Request::Page(_) => Err(EventualError::NoRange(range)),
            Request::Chunk(_) | Request::NextChunk(_) => {
                Err(EventualError::Peer("nested chunk request".to_owned()))
            }
            Request::Ladder(attempt) => self.handle_attempt(range, attempt).await,
            Request::Decide(decide) => self.handle_proposal(range, decide).await,
            Request::Collect(collect) => self.handle_collect(range, &collect),
            Request::TreeRoot(root) => {
                let index = replica.index();
                let response = repair::serve_root(&replica, &root, has_left)?;
                let equal = matches!(&response, Response::TreeSums(sums) if sums.equal);
                self.repair_history.record_comparison((range, from), equal.then_some(index));
                respond_after_sync(&replica, response).await
            }
            Request::TreeLeaves(leaves) => {
                respond_after_sync(&replica, repair::serve_leaves(&replica, &leaves)?).await
            }
            Request::TreeKeys(keys) => {
                respond_after_sync(&replica, repair::serve_keys(&replica, &keys)?).await
            }
            Request::ClockMerge(merge) => {
                let clock = Clock::decode(&merge.clock)?;
                self.check_clock(&replica, &clock)?;
                tracing::debug!(%from, %range, "repair finished");
                let peer = PeerClock {
                    clock: Some(merge.clock),
                    committed: merge.committed,
                    epoch: merge.epoch,
                    peer_state: None,
                };
                Repairer::new(self).merge_clock(&replica, peer).await?;
                self.repair_history.record_completed((range, from));
                let (_, committed) = self.committed_state.applied_and_durable(range);
                Ok(Response::Joined(Joined { primary: true, committed, ..Joined::default() }))
            }
        }
    }

    /// Applies writes as a primary, or stores hints as a stand-in. Responds once they are in memory or on
    /// disk, as requested.
    fn handle_stores(&self, range: RangeId, stores: Stores, reply: ResponseCallback) {
        let respond = |response| EventualResponse { response: Some(response) };
        if self.peers.is_disk_stalled() && !self.log.is_ready() {
            let problem = "the disk is stalled and the WAL queue is full";
            return reply(respond(Response::Problem(problem.to_owned())));
        }
        let memory = stores.memory || is_planted(Bug::AcknowledgeBeforeSync);
        let (replica, primary, counts) = match self.write_target(range) {
            Ok(storing) => storing,
            Err(error) => return reply(respond(Response::Problem(error.to_string()))),
        };
        self.peer_writes.record(range, &stores.stores);
        let steps = stores.stores.into_iter().map(|store| {
            let Store { key, deltas, .. } = store;
            if primary {
                return Ok(Step::accept(key, deltas));
            }
            if is_planted(Bug::HintsNotStored) {
                return Ok(Step::StoreHints { hints: Vec::new() });
            }
            let wanted = u8::try_from(store.holders_wanted).unwrap_or(u8::MAX);
            hints_step(&key, &deltas, wanted)
        });
        replica.apply_batch(steps, |refused| {
            let refused = refused.into_iter().map(|(placement, error)| Refused {
                place: u32::try_from(placement).unwrap_or(u32::MAX),
                problem: error.to_string(),
            });
            let refused = refused.collect();
            let ack = Response::StoresTaken(StoresTaken { primary: counts, refused });
            if memory {
                reply(respond(ack));
                return Box::new(|_| {});
            }
            Box::new(move |result| {
                reply(respond(match result {
                    Ok(()) => ack,
                    Err(error) => Response::Problem(EventualError::Log(error).to_string()),
                }));
            })
        });
    }

    /// The async form of `handle_stores`.
    async fn handle_stores_async(
        &self,
        range: RangeId,
        stores: Stores,
    ) -> Result<Response, EventualError> {
        let (sender, receiver) = oneshot::channel();
        let reply = Box::new(move |response: EventualResponse| {
            // The receiver waits below.
            let _ = sender.send(response);
        });
        self.handle_stores(range, stores, reply);
        let response = receiver.await.ok().and_then(|reply| reply.response);
        response.ok_or_else(|| EventualError::Log(Arc::new(LogError::Closed)))
    }
}

/// Sends a response to a peer. Must not block.
pub type ResponseCallback = Box<dyn FnOnce(EventualResponse) + Send>;

/// Settles all records that are due. In repair, an unsettled record differs from a peer's settled one.
pub(crate) async fn settle_all(replica: &Replica) -> Result<(), EventualError> {
    while replica.settle_batch()? {
        tokio::task::yield_now().await;
    }
    Ok(())
}

/// Encodes dots for the wire. The empty set takes no bytes.
pub(crate) fn dots_to_wire(dots: &Dots) -> Bytes {
    if dots.is_empty() { Bytes::new() } else { dots.to_bytes() }
}

/// Decodes the output of [`dots_to_wire`].
pub(crate) fn dots_from_wire(bytes: &Bytes) -> Result<Dots, EventualError> {
    if bytes.is_empty() { Ok(Dots::new()) } else { Ok(Dots::from_bytes(bytes)?) }
}

/// The dots in `wanted` that a stand-in's hints for a key do not cover.
pub(crate) fn missing_from_hints(hinted_state: Option<&KeyState>, wanted: &Dots) -> Dots {
    match hinted_state {
        Some(state) => wanted.without(state.context()),
        None => wanted.clone(),
    }
}

/// Responds to a repair request only once the compared state is on disk. Otherwise a power failure could lose
/// writes that only this node's memory held, while the peer's clock comes to cover them and so marks them as
/// dead.
async fn respond_after_sync(
    replica: &Replica,
    response: Response,
) -> Result<Response, EventualError> {
    replica.sync_all().wait().await?;
    Ok(response)
}

fn joined_response(states: Vec<WireState>) -> Response {
    Response::Joined(Joined { primary: true, states, ..Joined::default() })
}

/// Joins a peer's states of some keys and, if requested, returns the resulting local states.
pub(crate) async fn handle_join(
    replica: &Replica,
    join: quorate_proto::internal::Join,
) -> Result<Response, EventualError> {
    let (mut states, mut bytes) = (Vec::new(), 0);
    for WireState { key, state } in join.states {
        if join.answer_max_bytes > 0 && bytes >= join.answer_max_bytes {
            break;
        }
        if !state.is_empty() {
            let key = key.clone();
            replica.submit_step(&Step::Join { key, state })?;
        }
        if join.answer_states {
            let state = replica.key_state(&key)?.encode();
            bytes += (key.len() + state.len()) as u64;
            states.push(WireState { key, state });
        }
    }
    respond_after_sync(replica, joined_response(states)).await
}
