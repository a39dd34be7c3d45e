//! Dispatches incoming peer messages to their handlers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_cluster::failure_detector::{FailureDetector, PeerLiveness};
use quorate_cluster::replica_ids::generation_of;
use quorate_cluster::transport::{Class, PeerHandler, PeerRequest};
use quorate_cluster::version::ClusterVersion;
use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use quorate_proto::v1::EventualStatus;
use quorate_storage::disk::DiskMutex;
use quorate_storage::engine::RangeTable;
use quorate_types::{NodeId, RangeId, Timestamp};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::consensus::log_conflict::LogConflict;
use crate::consensus::network::append_result_to_wire;
use crate::consensus::pace::RoundTrips;
use crate::consensus::types::vote_from_wire;
use crate::node::Inner;
use crate::node::connectivity::PeerReports;
use crate::node::disks::DiskFault;
use crate::node::group_requests::{QueuedAppend, failure, serve, serve_append, try_serve};
use crate::node::routes::Routes;
use crate::node::snapshot_receiver::IncomingTransfer;

/// For this long after a peer restarts, other nodes may still consider it the leader of its former ranges.
const RESTART_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Executes requests that other gateways forward.
#[async_trait::async_trait]
pub trait ForwardHandler: Send + Sync {
    /// Executes a request. Errors are returned in the response.
    async fn handle(&self, from: NodeId, forward: wire::Forward) -> wire::ForwardResponse;

    /// Reads, or waits for, the events of a range.
    async fn events(&self, range: RangeId, request: wire::EventsRequest) -> wire::EventsResponse;
    /// Serves a call to an etcd keyspace.
    async fn etcd(&self, range: RangeId, call: wire::EtcdCall) -> wire::EtcdAnswer;
    /// Reports the keys that encrypt secrets.
    async fn secret_keys(&self) -> Option<quorate_proto::v1::NodeSecretKeys>;
    /// Executes one step of a backup or restore.
    async fn backup(&self, range: RangeId, call: wire::BackupCall) -> wire::BackupAnswer;

    /// Executes one step of a cross-range transaction.
    async fn transaction(
        &self,
        range: RangeId,
        step: wire::TransactionStep,
    ) -> wire::TransactionAnswer;
}

/// Sends the response to an eventual store request. Does not block.
pub type EventualResponder = Box<dyn FnOnce(wire::EventualResponse) + Send>;

/// An eventual store request queued for its handler.
type QueuedEventualRequest = (RangeId, u64, wire::EventualRequest);

/// Serves eventual store requests from other nodes.
pub trait EventualHandler: Send + Sync {
    /// Serves one request for a range. Errors are returned in the response. Calls are sequential per peer, so
    /// slow work must run elsewhere.
    fn handle(
        &self,
        from: NodeId,
        range: RangeId,
        request: wire::EventualRequest,
        respond: EventualResponder,
    );

    /// Reports this node's eventual store data for a range. Scans the whole range.
    fn report(&self, range: RangeId) -> Option<EventualStatus>;

    /// Whether this node has received all eventual store data of a range assigned to it.
    fn is_filled(&self, range: RangeId) -> bool;

    /// Whether this node has a first copy of a range that is moving to it.
    fn has_copied(&self, range: RangeId) -> bool;

    /// Whether the local replica has taken over this node's data from the range's ancestors.
    fn has_inherited(&self, range: RangeId) -> bool;

    /// Whether the range may end: few local writes await absorption, or its records have been copied.
    fn is_drained(&self, range: RangeId) -> bool;

    /// The table of an `eventual` range and the row interval of its records, if this node has them.
    fn records_table(&self, range: RangeId) -> Option<(RangeTable, (Bytes, Bytes))>;

    /// Whether the new replicas of a range that moved away have received all of this node's data.
    fn has_handed_over(&self, range: RangeId) -> bool;

    /// How many hints this node keeps, and their bytes.
    fn hints(&self) -> (u64, u64);

    /// The longest time since a local replica was last found equal to another primary.
    fn repair_lag(&self) -> Duration;
}

/// A peer's state, from its last heartbeat.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerState {
    /// The peer's incarnation. A change means that it restarted.
    pub(crate) incarnation: u64,
    /// When that incarnation was first seen.
    known_since: Instant,
    /// The highest cluster version that the peer's binary supports.
    pub(crate) version: ClusterVersion,
    pub(crate) catalog_epoch: u64,
    /// When the peer last reported a catalog no newer than this node's.
    pub(crate) catalog_current_at: Option<Instant>,
    /// The peer's disk. The ID is 0 if the peer does not report one.
    pub(crate) disk: wire::Disk,
    /// Whether the peer belongs to a cluster.
    pub(crate) member: bool,
    /// The number of ranges that the peer leads.
    pub(crate) leader_count: u32,
    /// The peer's record of this node's disk.
    pub(crate) recorded_disk: Option<wire::Disk>,
    /// The send timestamp of the peer's last heartbeat.
    sent_at: u64,
    /// When that heartbeat arrived.
    received_at: Instant,
}

/// State of the receiving side.
pub(crate) struct Inbound {
    /// The failure detector's time origin.
    origin: Instant,
    liveness: Mutex<FailureDetector>,
    pub(crate) reports: PeerReports,
    pub(crate) routes: Routes,
    append_queues: Mutex<BTreeMap<NodeId, mpsc::UnboundedSender<QueuedAppend>>>,
    /// Separate queues for eventual store requests, which may read the disk and must not block Raft.
    eventual_queues: Mutex<BTreeMap<NodeId, mpsc::UnboundedSender<QueuedEventualRequest>>>,
    pub(crate) peers: Mutex<BTreeMap<NodeId, PeerState>>,
    round_trips: Mutex<BTreeMap<NodeId, RoundTrips>>,
    /// Round-trip time to the farthest peer, in microseconds.
    pub(crate) farthest: AtomicU64,
    pub(crate) snapshots: DiskMutex<BTreeMap<(RangeId, NodeId), IncomingTransfer>>,
}

impl Inbound {
    /// Creates the initial state. A peer whose phi exceeds `phi_max` counts as unreachable.
    pub(crate) fn new(phi_max: f64) -> Inbound {
        Inbound {
            origin: Instant::now(),
            liveness: Mutex::new(FailureDetector::new(phi_max)),
            reports: PeerReports::default(),
            routes: Routes::default(),
            append_queues: Mutex::default(),
            eventual_queues: Mutex::default(),
            peers: Mutex::default(),
            round_trips: Mutex::default(),
            farthest: AtomicU64::new(0),
            snapshots: DiskMutex::default(),
        }
    }

    /// Records a heartbeat. Returns whether the peer was unreachable before.
    fn record_heartbeat(&self, node: NodeId) -> bool {
        let now = self.origin.elapsed();
        self.liveness.lock().record_heartbeat(node, now)
    }

    /// Whether the failure detector considers a peer alive.
    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        let now = self.origin.elapsed();
        self.liveness.lock().is_reachable(node, now)
    }

    /// Whether a peer is alive and has not restarted recently, so that it still leads its ranges.
    pub(crate) fn is_alive_without_restart(&self, node: NodeId) -> bool {
        let since = self.peers.lock().get(&node).map(|peer| peer.known_since);
        since.is_some_and(|since| since.elapsed() >= RESTART_GRACE_PERIOD) && self.is_alive(node)
    }

    /// Whether a peer is alive and not flapping.
    pub(crate) fn is_steady(&self, node: NodeId) -> bool {
        let now = self.origin.elapsed();
        self.liveness.lock().is_steady(node, now)
    }

    /// Whether a peer is alive and has not just reconnected.
    pub(crate) fn is_stably_connected(&self, node: NodeId) -> bool {
        let now = self.origin.elapsed();
        self.liveness.lock().is_stable(node, now)
    }

    /// The median round-trip time to a peer, or `None` if it has not been measured.
    pub(crate) fn round_trip(&self, node: NodeId) -> Option<Duration> {
        self.round_trips.lock().get(&node)?.median()
    }

    /// The failure detector's view of a peer.
    pub(crate) fn peer_liveness(&self, node: NodeId) -> PeerLiveness {
        let now = self.origin.elapsed();
        self.liveness.lock().peer_state(node, now)
    }
}

impl PeerHandler for Inner {
    fn receive(&self, from: NodeId, envelopes: Vec<wire::Envelope>) {
        for envelope in envelopes {
            let range = RangeId(envelope.group);
            // The first node to open a successor range campaigns at once, maybe before it is open here.
            let is_early = matches!(envelope.body, Some(Body::Vote(_) | Body::Append(_)))
                && self.group(range).is_none()
                && self.expects_successor(range);
            if !is_early {
                self.handle_envelope(from, envelope);
            } else if let Some(inner) = self.this() {
                tokio::spawn(async move {
                    inner.await_successor(range).await;
                    inner.handle_envelope(from, envelope);
                    if inner.group(range).is_none() && inner.disks.peer_fault(from).is_none() {
                        inner.skip_split_if_stuck(range).await;
                    }
                });
            }
        }
    }

    fn greet(&self, peer: NodeId) -> Option<wire::Envelope> {
        Some(wire::Envelope {
            body: Some(Body::Beat(self.heartbeat_for(peer))),
            ..wire::Envelope::default()
        })
    }

    fn lost(&self, peer: NodeId, class: Class) {
        self.calls.fail_pending(peer, class);
    }
}

/// Whether the message is sent by or to a replica.
fn is_replica_message(body: &Body) -> bool {
    is_for_specific_replica(body)
        || matches!(
            body,
            Body::AppendResponse(_)
                | Body::VoteResponse(_)
                | Body::TransferLeaderResponse(_)
                | Body::SnapshotResponse(_)
                | Body::ReadIndex(_)
                | Body::ReadIndexResponse(_)
                | Body::CloseAt(_)
                | Body::ReplaceVoter(_)
                | Body::Relay(_)
                | Body::Quiesce(_)
                | Body::Eventual(_)
                | Body::EventualResponse(_)
        )
}

/// Whether the message is addressed to one specific replica, rather than to any replica of the range on the
/// node.
fn is_for_specific_replica(body: &Body) -> bool {
    matches!(
        body,
        Body::Append(_)
            | Body::Vote(_)
            | Body::TransferLeader(_)
            | Body::Snapshot(_)
            | Body::SendSnapshot(_)
    )
}

impl Inner {
    fn handle_envelope(&self, from: NodeId, envelope: wire::Envelope) {
        let Some(body) = envelope.body else { return };
        let range = RangeId(envelope.group);
        let barred = if is_replica_message(&body) {
            self.disks.peer_fault(from)
        } else {
            None
        };
        match (barred, envelope.response) {
            // A barred peer's responses count neither as votes nor as acknowledgements.
            (Some(fault), true) => {
                let body = failure(&fault.to_string());
                self.calls.complete(from, envelope.id, body);
            }
            (Some(fault), false) => {
                self.refuse(from, range, envelope.id, &fault.to_string());
            }
            (None, true) => self.calls.complete(from, envelope.id, body),
            (None, false)
                if is_for_specific_replica(&body)
                    && !self.is_addressed_replica(range, envelope.added) =>
            {
                let problem = "the addressed replica no longer exists";
                self.refuse(from, range, envelope.id, problem);
            }
            // The replica could not respond before its next sync, and these would pile up in memory.
            (None, false) if is_for_specific_replica(&body) && self.is_disk_stalled() => {
                self.refuse(from, range, envelope.id, "the disk is stalled");
            }
            (None, false) if !self.has_space_for(from, range, &body) => {
                self.refuse(from, range, envelope.id, "the disk is full");
            }
            (None, false) => self.dispatch(from, range, envelope.id, body),
        }
    }

    /// Whether the local replica is the one that the sender addressed, and not a later one on the same node.
    fn is_addressed_replica(&self, range: RangeId, generation: u32) -> bool {
        let group = self.groups.read().get(&range).map(|group| group.id);
        group.is_none_or(|id| generation_of(id) == generation)
    }

    fn dispatch(&self, from: NodeId, range: RangeId, id: u64, body: Body) {
        match body {
            Body::Append(request) => self.handle_append(from, range, id, request),
            Body::Beat(heartbeat) => self.handle_heartbeat(from, &heartbeat),
            Body::Quiesce(quiesce) => self.handle_quiesce(from, range, &quiesce),
            Body::Catalog(catalog) => self.adopt_catalog(catalog),
            Body::CatalogRequest(request) => self.send_catalog(from, &request),
            Body::Snapshot(chunk) => self.handle_snapshot_chunk(from, range, id, *chunk),
            Body::Vote(_)
            | Body::TransferLeader(_)
            | Body::ReadIndex(_)
            | Body::CloseAt(_)
            | Body::SendSnapshot(_)
            | Body::ReplaceVoter(_) => self.serve_group(from, range, id, body),
            Body::CatalogUpdate(update) => {
                self.learn_peer_address(from, &update);
                self.serve_node(from, range, id, Body::CatalogUpdate(update));
            }
            Body::Forward(_)
            | Body::Status(_)
            | Body::Events(_)
            | Body::Etcd(_)
            | Body::Backup(_)
            | Body::Relay(_)
            | Body::Transaction(_) => self.serve_node(from, range, id, body),
            Body::Eventual(request) => self.serve_eventual(from, range, id, *request),
            Body::AppendResponse(_)
            | Body::VoteResponse(_)
            | Body::TransferLeaderResponse(_)
            | Body::SnapshotResponse(_)
            | Body::ForwardResponse(_)
            | Body::ReadIndexResponse(_)
            | Body::StatusResponse(_)
            | Body::CatalogUpdated(_)
            | Body::ReplaceVoterResponse(_)
            | Body::EventualResponse(_)
            | Body::EventsResponse(_)
            | Body::EtcdAnswer(_)
            | Body::BackupAnswer(_)
            | Body::TransactionAnswer(_)
            | Body::RelayFailed(_)
            | Body::Failure(_) => {
                tracing::warn!(%from, "received a response as a request");
            }
        }
    }

    pub(crate) fn refuse(&self, from: NodeId, range: RangeId, id: u64, problem: &str) {
        self.calls
            .respond(from, Class::Consensus, range.0, id, failure(problem));
    }

    /// Each peer's AppendEntries requests go through one queue, in order, because openraft pipelines them.
    fn handle_append(&self, from: NodeId, range: RangeId, id: u64, request: wire::AppendRequest) {
        let Some(group) = self.group(range) else {
            return self.refuse(from, range, id, "this node has no replica of the range");
        };
        let log = self.log.group(range.0);
        if let Some(conflict) = LogConflict::find(&log, from, &request) {
            self.stop_replica(range, conflict);
            return self.refuse(from, range, id, &conflict.to_string());
        }
        let vote = request.vote.unwrap_or_default();
        // Earlier releases can pair an old vote with a later leader's commit index. openraft would then treat
        // this replica's own last entries as committed.
        let term_of = |id: Option<wire::LogId>| id.map_or(0, |id| id.term);
        if term_of(request.committed) > vote.term {
            return self.refuse(
                from,
                range,
                id,
                "the committed entry has a later term than the leader",
            );
        }
        // Earlier releases can send one, and openraft asserts that it never receives it.
        if !vote.committed {
            return self.refuse(from, range, id, "the leader's vote is not committed");
        }
        if request.is_confirmation && group.follows(&vote_from_wire(&vote)) {
            let success = Body::AppendResponse(append_result_to_wire(&Ok(None)));
            return self
                .calls
                .respond(from, Class::Consensus, range.0, id, success);
        }
        let append = QueuedAppend::new(group, id, request);
        let mut append_queues = self.inbound.append_queues.lock();
        let queue = append_queues
            .entry(from)
            .or_insert_with(|| self.spawn_append_queue(from));
        // The lane ends with the node.
        let _ = queue.send(append);
    }

    /// The queue can be unbounded because each sending leader limits its requests in flight.
    fn spawn_append_queue(&self, from: NodeId) -> mpsc::UnboundedSender<QueuedAppend> {
        let (sender, mut receiver) = mpsc::unbounded_channel::<QueuedAppend>();
        let calls = self.calls.clone();
        let task = tokio::spawn(async move {
            let mut in_flight = FuturesUnordered::new();
            loop {
                tokio::select! {
                    biased;
                    Some((range, id, body)) = in_flight.next() => {
                        calls.respond(from, Class::Consensus, range, id, body);
                    }
                    append = receiver.recv() => match append {
                        // Futures are first polled in push order, and submit their request to openraft on
                        // that first poll, so order is preserved.
                        Some(append) => in_flight.push(serve_append(append)),
                        None => return,
                    },
                }
            }
        });
        self.tasks.lock().push(task.abort_handle());
        sender
    }

    fn serve_group(&self, from: NodeId, range: RangeId, id: u64, body: Body) {
        let Some(group) = self.group(range) else {
            return self.refuse(from, range, id, "this node has no replica of the range");
        };
        if matches!(body, Body::Vote(_)) {
            // Ensures that a new leader knows the clocks of a majority. If this is lost, so is the vote.
            let heartbeat = Body::Beat(self.heartbeat_for(from));
            let _ = self.calls.notify(from, Class::Consensus, 0, heartbeat);
            self.wake_for_candidate(&group, from);
        }
        if let Some(response) = try_serve(&group, &body) {
            return self
                .calls
                .respond(from, Class::Consensus, range.0, id, response);
        }
        let calls = self.calls.clone();
        tokio::spawn(async move {
            let response = serve(&group, body).await;
            calls.respond(from, Class::Consensus, range.0, id, response);
        });
    }

    fn serve_node(&self, from: NodeId, range: RangeId, id: u64, body: Body) {
        let Some(inner) = self.this() else { return };
        tokio::spawn(async move {
            let response = inner.serve_request(from, range, body).await;
            let class = match &response {
                Body::StatusResponse(_) | Body::BackupAnswer(_) | Body::EventsResponse(_) => {
                    Class::Bulk
                }
                Body::EtcdAnswer(response) => Class::by_size(&**response),
                Body::TransactionAnswer(response) => Class::by_size(&**response),
                Body::ForwardResponse(response) => Class::by_size(&**response),
                _ => Class::Consensus,
            };
            inner.calls.respond(from, class, range.0, id, response);
        });
    }

    fn serve_eventual(
        &self,
        from: NodeId,
        range: RangeId,
        id: u64,
        request: wire::EventualRequest,
    ) {
        let Some(handler) = self.eventual.get() else {
            return self.refuse(from, range, id, "the eventual store has not started yet");
        };
        let mut append_queues = self.inbound.eventual_queues.lock();
        let queue = append_queues
            .entry(from)
            .or_insert_with(|| self.spawn_eventual_queue(from, handler.clone()));
        // The lane ends with the node.
        let _ = queue.send((range, id, request));
    }

    /// The queue can be unbounded because each sender limits its requests in flight.
    fn spawn_eventual_queue(
        &self,
        from: NodeId,
        handler: Arc<dyn EventualHandler>,
    ) -> mpsc::UnboundedSender<QueuedEventualRequest> {
        let (sender, mut receiver) = mpsc::unbounded_channel::<QueuedEventualRequest>();
        let calls = self.calls.clone();
        let task = tokio::spawn(async move {
            while let Some((range, id, request)) = receiver.recv().await {
                let (calls, class) = (calls.clone(), request.class());
                let respond = move |response| {
                    let body = Body::EventualResponse(Box::new(response));
                    calls.respond(from, class, range.0, id, body);
                };
                handler.handle(from, range, request, Box::new(respond));
                // The queue may be long, so let other tasks on this thread run.
                tokio::task::consume_budget().await;
            }
        });
        self.tasks.lock().push(task.abort_handle());
        sender
    }

    async fn serve_request(self: &Arc<Self>, from: NodeId, range: RangeId, body: Body) -> Body {
        match body {
            Body::Etcd(call) => match self.forward.get() {
                Some(handler) => Body::EtcdAnswer(Box::new(handler.etcd(range, *call).await)),
                None => failure("the gateway has not started yet"),
            },
            Body::Backup(call) => match self.forward.get() {
                Some(handler) => Body::BackupAnswer(Box::new(handler.backup(range, *call).await)),
                None => failure("the gateway has not started yet"),
            },
            Body::Transaction(step) => match self.forward.get() {
                Some(handler) => {
                    Body::TransactionAnswer(Box::new(handler.transaction(range, *step).await))
                }
                None => failure("the gateway has not started yet"),
            },
            Body::Events(request) => match self.forward.get() {
                Some(handler) => {
                    Body::EventsResponse(Box::new(handler.events(range, *request).await))
                }
                None => failure("the gateway has not started yet"),
            },
            Body::Forward(forward) => match self.forward.get() {
                Some(handler) => {
                    Body::ForwardResponse(Box::new(handler.handle(from, *forward).await))
                }
                None => failure("the gateway has not started yet"),
            },
            // Boxed, so that these rare requests do not enlarge the task of every forwarded one.
            Body::Relay(relay) => Box::pin(self.serve_relay(range, relay)).await,
            Body::Status(request) => {
                Body::StatusResponse(Box::new(Box::pin(self.report(&request)).await))
            }
            Body::CatalogUpdate(update) => {
                Body::CatalogUpdated(Box::pin(self.serve_update(update)).await)
            }
            _ => failure("unexpected request type for a node"),
        }
    }

    /// Extends `base_timeout`, a timeout for a low-latency network, by the time needed to reach another node and for
    /// that node to reach others.
    pub(crate) fn scaled_timeout(&self, base_timeout: Duration) -> Duration {
        let farthest = self.inbound.farthest.load(Ordering::Relaxed);
        base_timeout + 4 * Duration::from_micros(farthest)
    }

    /// The timing fields of a heartbeat to a peer.
    pub(crate) fn heartbeat_timing(&self, to: NodeId) -> wire::NodeBeat {
        let (echo, held) = match self.inbound.peers.lock().get(&to) {
            Some(peer) if peer.sent_at > 0 => (peer.sent_at, peer.received_at.elapsed()),
            Some(_) | None => (0, Duration::ZERO),
        };
        wire::NodeBeat {
            // Read after `held`, so that it lies within the round trip that the peer measures.
            clock: self.clock.local_now().0,
            revision_floor: self.clock.revision_floor().0,
            sent: self.heartbeat_time(),
            echo,
            held: u64::try_from(held.as_micros()).unwrap_or(u64::MAX),
            ..wire::NodeBeat::default()
        }
    }

    /// Microseconds since this process started, plus a random per-process offset, so that an echo of an
    /// earlier process's heartbeat can be recognized.
    fn heartbeat_time(&self) -> u64 {
        let elapsed = u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.incarnation.wrapping_add(elapsed)
    }

    /// Records the round trip that a heartbeat completes. Returns the earliest time it can have been sent.
    fn record_round_trip(&self, from: NodeId, heartbeat: &wire::NodeBeat) -> Option<Instant> {
        let arrived = Instant::now();
        let sent_ago = self.heartbeat_time().wrapping_sub(heartbeat.echo);
        let uptime = u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX);
        if heartbeat.echo == 0 || sent_ago > uptime || heartbeat.held > sent_ago {
            return None;
        }
        let round_trip = Duration::from_micros(sent_ago - heartbeat.held);
        let mut round_trips = self.inbound.round_trips.lock();
        round_trips
            .entry(from)
            .or_default()
            .record(round_trip, heartbeat.echo);
        arrived.checked_sub(round_trip)
    }

    fn handle_heartbeat(&self, from: NodeId, heartbeat: &wire::NodeBeat) {
        let not_before = self.record_round_trip(from, heartbeat);
        self.clock
            .record_heartbeat(from, Timestamp(heartbeat.clock), not_before);
        if heartbeat.cluster == self.catalog.borrow().cluster_id() {
            self.clock
                .observe_revision(Timestamp(heartbeat.revision_floor));
        }
        let was_heard = self.inbound.is_alive(from);
        self.inbound.reports.record(from, heartbeat);
        self.calls.record_heartbeat(from);
        if self.inbound.record_heartbeat(from) {
            tracing::info!(peer = %from, "peer heartbeats resumed");
            metrics::counter!("quorate_peer_returns_total", "peer" => from.to_string())
                .increment(1);
        }
        let catalog_current_at = if heartbeat.catalog_epoch <= self.catalog.borrow().epoch() {
            Some(Instant::now())
        } else {
            self.inbound
                .peers
                .lock()
                .get(&from)
                .and_then(|peer| peer.catalog_current_at)
        };
        let known = self.inbound.peers.lock().get(&from).copied();
        let known = known.filter(|known| known.incarnation == heartbeat.started);
        let state = PeerState {
            catalog_current_at,
            known_since: known.map_or_else(Instant::now, |known| known.known_since),
            incarnation: heartbeat.started,
            version: ClusterVersion(heartbeat.version),
            catalog_epoch: heartbeat.catalog_epoch,
            disk: heartbeat.disk.unwrap_or_default(),
            member: heartbeat.member,
            leader_count: heartbeat.leads,
            recorded_disk: heartbeat.met,
            sent_at: heartbeat.sent,
            received_at: Instant::now(),
        };
        self.check_heartbeat_disks(from, heartbeat);
        let before = self.inbound.peers.lock().insert(from, state);
        if before.is_some_and(|b| b.incarnation != heartbeat.started) {
            self.wake_groups_with(from);
        }
        if !was_heard && self.peers().contains(&from) {
            // The peer treats this node as unreachable until it learns that it is heard.
            let heartbeat = Body::Beat(self.heartbeat_for(from));
            let _ = self.calls.notify(from, Class::Consensus, 0, heartbeat);
        }
        self.notify_if_removed(from, heartbeat.catalog_epoch);
        let is_foreign = self.disks.peer_fault(from) == Some(DiskFault::OtherCluster);
        if !is_foreign && heartbeat.catalog_epoch > self.catalog.borrow().epoch() {
            let request = wire::CatalogRequest {
                epoch: self.catalog.borrow().epoch(),
            };
            // If this request is lost, the next heartbeat triggers another.
            let _ = self
                .calls
                .notify(from, Class::Bulk, 0, Body::CatalogRequest(request));
        }
    }

    pub(crate) fn send_catalog(&self, to: NodeId, request: &wire::CatalogRequest) {
        let catalog = self.catalog.borrow().clone();
        if catalog.epoch() > request.epoch {
            // If this is lost, the peer asks again.
            let _ = self
                .calls
                .notify(to, Class::Bulk, 0, Body::Catalog(catalog.wire().clone()));
        }
    }
}
