//! Dispatches incoming peer messages to their handlers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::raft::TransferLeaderRequest;
use parking_lot::Mutex;
use quorate_cluster::failure_detector::{Liveness, PeerLiveness};
use quorate_cluster::replica_ids::added_of;
use quorate_cluster::transport::{Class, PeerHandler, PeerRequest};
use quorate_cluster::version::ClusterVersion;
use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use quorate_proto::v1::EventualStatus;
use quorate_types::{NodeId, RangeId, Revision, Timestamp};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::consensus::contradiction::Contradiction;
use crate::consensus::network::{
    append_from_wire, append_response_to_wire, vote_request_from_wire, vote_response_to_wire,
};
use crate::consensus::pace::RoundTrips;
use crate::consensus::state_machine::AppliedAt;
use crate::consensus::types::{log_id_from_wire, vote_from_wire};
use crate::group::read_index::Barrier;
use crate::group::{Group, ReadError};
use crate::node::Inner;
use crate::node::connectivity::PeerReports;
use crate::node::disks::DiskFault;
use crate::node::snapshot_receiver::Incoming;

/// Timeout for serving a follower's request on the leader.
const ASKED_TIMEOUT: Duration = Duration::from_secs(2);
/// For this long after a peer restarts, other nodes may still consider it the leader of its former ranges.
const RESTARTED_LATELY: Duration = Duration::from_secs(5);

/// Executes requests that other gateways forward.
#[async_trait::async_trait]
pub trait ForwardHandler: Send + Sync {
    /// Executes a request. Errors are returned in the response.
    async fn handle(&self, from: NodeId, forward: wire::Forward) -> wire::ForwardResponse;

    /// Reads, or waits for, the events of a range.
    async fn events(&self, range: RangeId, request: wire::EventsRequest) -> wire::EventsResponse;
    /// Serves a call to an etcd keyspace.
    async fn etcd(&self, range: RangeId, call: wire::EtcdCall) -> wire::EtcdAnswer;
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
pub type EventualAnswer = Box<dyn FnOnce(wire::EventualResponse) + Send>;

/// An eventual store request queued for its handler.
type EventualAsked = (RangeId, u64, wire::EventualRequest);

/// Serves eventual store requests from other nodes.
pub trait EventualHandler: Send + Sync {
    /// Serves one request for a range. Errors are returned in the response. Calls are sequential per peer, so
    /// slow work must run elsewhere.
    fn handle(
        &self,
        from: NodeId,
        range: RangeId,
        request: wire::EventualRequest,
        answer: EventualAnswer,
    );

    /// Reports this node's eventual store data for a range. Scans the whole range.
    fn report(&self, range: RangeId) -> Option<EventualStatus>;

    /// Whether this node has received all eventual store data of a range assigned to it.
    fn is_filled(&self, range: RangeId) -> bool;

    /// Whether the local replica has taken over this node's data from the range's ancestors.
    fn has_inherited(&self, range: RangeId) -> bool;

    /// Whether few enough local writes await absorption for the range to split or merge.
    fn is_drained(&self, range: RangeId) -> bool;

    /// Whether the new replicas of a range that moved away have received all of this node's data.
    fn has_handed_over(&self, range: RangeId) -> bool;

    /// How many hints this node keeps, and their bytes.
    fn hints(&self) -> (u64, u64);

    /// The longest time since a local replica was last found equal to another primary.
    fn repair_lag(&self) -> Duration;
}

/// An AppendEntries request queued for its group.
struct Append {
    group: Arc<Group>,
    id: u64,
    request: wire::AppendRequest,
}

/// A peer's state, from its last heartbeat.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerState {
    /// The peer's incarnation. A change means that it restarted.
    pub(crate) started: u64,
    /// When that incarnation was first seen.
    known_since: Instant,
    /// The highest cluster version that the peer's binary supports.
    pub(crate) version: ClusterVersion,
    pub(crate) catalog_epoch: u64,
    /// When the peer last reported a catalog no newer than this node's.
    pub(crate) agreed: Option<Instant>,
    /// The peer's disk. The ID is 0 if the peer does not report one.
    pub(crate) disk: wire::Disk,
    /// Whether the peer belongs to a cluster.
    pub(crate) member: bool,
    /// The number of ranges that the peer leads.
    pub(crate) leads: u32,
    /// The peer's record of this node's disk.
    pub(crate) met: Option<wire::Disk>,
    /// The send timestamp of the peer's last heartbeat.
    sent: u64,
    /// When that heartbeat arrived.
    came: Instant,
}

/// State of the receiving side.
pub(crate) struct Inbound {
    /// The failure detector's time origin.
    origin: Instant,
    liveness: Mutex<Liveness>,
    pub(crate) reports: PeerReports,
    lanes: Mutex<BTreeMap<NodeId, mpsc::UnboundedSender<Append>>>,
    /// Separate queues for eventual store requests, which may read the disk and must not block Raft.
    eventual_lanes: Mutex<BTreeMap<NodeId, mpsc::UnboundedSender<EventualAsked>>>,
    pub(crate) peers: Mutex<BTreeMap<NodeId, PeerState>>,
    round_trips: Mutex<BTreeMap<NodeId, RoundTrips>>,
    /// Round-trip time to the farthest peer, in microseconds.
    pub(crate) farthest: AtomicU64,
    pub(crate) snapshots: Mutex<BTreeMap<(RangeId, NodeId), Incoming>>,
}

impl Inbound {
    /// Creates the initial state. A peer whose phi exceeds `phi_max` counts as unreachable.
    pub(crate) fn new(phi_max: f64) -> Inbound {
        Inbound {
            origin: Instant::now(),
            liveness: Mutex::new(Liveness::new(phi_max)),
            reports: PeerReports::default(),
            lanes: Mutex::default(),
            eventual_lanes: Mutex::default(),
            peers: Mutex::default(),
            round_trips: Mutex::default(),
            farthest: AtomicU64::new(0),
            snapshots: Mutex::default(),
        }
    }

    /// Records a heartbeat. Returns whether the peer was unreachable before.
    fn take_beat_of(&self, node: NodeId) -> bool {
        let now = self.origin.elapsed();
        self.liveness.lock().beat(node, now)
    }

    /// Whether the failure detector considers a peer alive.
    pub(crate) fn heard_lately(&self, node: NodeId) -> bool {
        let now = self.origin.elapsed();
        self.liveness.lock().is_reachable(node, now)
    }

    /// Whether a peer is alive and has not restarted recently, so that it still leads its ranges.
    pub(crate) fn runs_on(&self, node: NodeId) -> bool {
        let since = self.peers.lock().get(&node).map(|peer| peer.known_since);
        since.is_some_and(|since| since.elapsed() >= RESTARTED_LATELY) && self.heard_lately(node)
    }

    /// Whether a peer is alive and not flapping.
    pub(crate) fn is_steady(&self, node: NodeId) -> bool {
        let now = self.origin.elapsed();
        self.liveness.lock().is_steady(node, now)
    }

    /// Whether a peer is alive and has not just reconnected.
    pub(crate) fn has_stayed(&self, node: NodeId) -> bool {
        let now = self.origin.elapsed();
        self.liveness.lock().has_stayed(node, now)
    }

    /// The median round-trip time to a peer, or `None` if it has not been measured.
    pub(crate) fn round_trip(&self, node: NodeId) -> Option<Duration> {
        self.round_trips.lock().get(&node)?.usual()
    }

    /// The failure detector's view of a peer.
    pub(crate) fn look_at(&self, node: NodeId) -> PeerLiveness {
        let now = self.origin.elapsed();
        self.liveness.lock().look(node, now)
    }
}

impl PeerHandler for Inner {
    fn receive(&self, from: NodeId, envelopes: Vec<wire::Envelope>) {
        for envelope in envelopes {
            let range = RangeId(envelope.group);
            // The first node to open a successor range campaigns at once, maybe before it is open here.
            let is_early = matches!(envelope.body, Some(Body::Vote(_) | Body::Append(_)))
                && self.group(range).is_none()
                && self.expects_heir(range);
            if !is_early {
                self.take_envelope(from, envelope);
            } else if let Some(inner) = self.this() {
                tokio::spawn(async move {
                    inner.await_heir(range).await;
                    inner.take_envelope(from, envelope);
                });
            }
        }
    }

    fn greet(&self, peer: NodeId) -> Option<wire::Envelope> {
        Some(wire::Envelope {
            body: Some(Body::Beat(self.beat_for(peer))),
            ..wire::Envelope::default()
        })
    }

    fn lost(&self, peer: NodeId, class: Class) {
        self.calls.lost(peer, class);
    }
}

/// Whether the message is sent by or to a replica.
fn is_of_replicas(body: &Body) -> bool {
    is_for_one(body)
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
                | Body::Quiesce(_)
                | Body::Eventual(_)
                | Body::EventualResponse(_)
        )
}

/// Whether the message is addressed to one specific replica, rather than to any replica of the range on the
/// node.
fn is_for_one(body: &Body) -> bool {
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
    fn take_envelope(&self, from: NodeId, envelope: wire::Envelope) {
        let Some(body) = envelope.body else { return };
        let range = RangeId(envelope.group);
        let barred = if is_of_replicas(&body) {
            self.disks.fault_of_peer(from)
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
            (None, false) if is_for_one(&body) && !self.is_meant(range, envelope.added) => {
                let problem = "the addressed replica no longer exists";
                self.refuse(from, range, envelope.id, problem);
            }
            // The replica could not respond before its next sync, and these would pile up in memory.
            (None, false) if is_for_one(&body) && self.is_disk_stalled() => {
                self.refuse(from, range, envelope.id, "the disk is stalled");
            }
            (None, false) => self.dispatch(from, range, envelope.id, body),
        }
    }

    /// Whether the local replica is the one that the sender addressed, and not a later one on the same node.
    fn is_meant(&self, range: RangeId, added: u32) -> bool {
        let group = self.groups.read().get(&range).map(|group| group.id);
        group.is_none_or(|id| added_of(id) == added)
    }

    fn dispatch(&self, from: NodeId, range: RangeId, id: u64, body: Body) {
        match body {
            Body::Append(request) => self.take_append(from, range, id, request),
            Body::Beat(beat) => self.take_beat(from, &beat),
            Body::Quiesce(quiesce) => self.take_quiesce(from, range, &quiesce),
            Body::Catalog(catalog) => self.take_catalog(catalog),
            Body::CatalogRequest(request) => self.give_catalog(from, &request),
            Body::Snapshot(chunk) => self.take_snapshot(from, range, id, *chunk),
            Body::Vote(_)
            | Body::TransferLeader(_)
            | Body::ReadIndex(_)
            | Body::CloseAt(_)
            | Body::SendSnapshot(_)
            | Body::ReplaceVoter(_) => self.serve_group(from, range, id, body),
            Body::CatalogUpdate(update) => {
                self.meet(from, &update);
                self.serve_node(from, range, id, Body::CatalogUpdate(update));
            }
            Body::Forward(_)
            | Body::Status(_)
            | Body::Events(_)
            | Body::Etcd(_)
            | Body::Backup(_)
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
            | Body::Failure(_) => {
                tracing::warn!(%from, "received a response as a request");
            }
        }
    }

    pub(crate) fn refuse(&self, from: NodeId, range: RangeId, id: u64, problem: &str) {
        let failure = Body::Failure(wire::Failure {
            problem: problem.to_string(),
            answer_bytes: 0,
        });
        self.calls
            .answer(from, Class::Consensus, range.0, id, failure);
    }

    /// Each peer's AppendEntries requests go through one queue, in order, because openraft pipelines them.
    fn take_append(&self, from: NodeId, range: RangeId, id: u64, request: wire::AppendRequest) {
        let Some(group) = self.group(range) else {
            return self.refuse(from, range, id, "this node has no replica of the range");
        };
        let log = self.log.group(range.0);
        if let Some(contradiction) = Contradiction::find(&log, from, &request) {
            self.stop_replica(range, contradiction);
            return self.refuse(from, range, id, &contradiction.to_string());
        }
        // openraft can pair an old vote with a later leader's commit index, and would then treat this
        // replica's own last entries as committed.
        let term_of = |id: Option<wire::LogId>| id.map_or(0, |id| id.term);
        if term_of(request.committed) > request.vote.unwrap_or_default().term {
            return self.refuse(
                from,
                range,
                id,
                "the committed entry has a later term than the leader",
            );
        }
        // Earlier releases can send one, and openraft asserts that it never receives it.
        if !request.vote.unwrap_or_default().committed {
            return self.refuse(from, range, id, "the leader's vote is not committed");
        }
        group.wake_by_leader();
        let append = Append { group, id, request };
        let mut lanes = self.inbound.lanes.lock();
        let lane = lanes.entry(from).or_insert_with(|| self.start_lane(from));
        // The lane ends with the node.
        let _ = lane.send(append);
    }

    /// The queue can be unbounded because each sending leader limits its requests in flight.
    fn start_lane(&self, from: NodeId) -> mpsc::UnboundedSender<Append> {
        let (sender, mut receiver) = mpsc::unbounded_channel::<Append>();
        let calls = self.calls.clone();
        let task = tokio::spawn(async move {
            let mut under_way = FuturesUnordered::new();
            loop {
                tokio::select! {
                    biased;
                    Some((range, id, body)) = under_way.next() => {
                        calls.answer(from, Class::Consensus, range, id, body);
                    }
                    append = receiver.recv() => match append {
                        // Futures are first polled in push order, and submit their request to openraft on
                        // that first poll, so order is preserved.
                        Some(append) => under_way.push(serve_append(append)),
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
            let beat = Body::Beat(self.beat_for(from));
            let _ = self.calls.tell(from, Class::Consensus, 0, beat);
            self.wake_for_candidate(&group, from);
        }
        let calls = self.calls.clone();
        tokio::spawn(async move {
            let answer = serve(&group, body).await;
            calls.answer(from, Class::Consensus, range.0, id, answer);
        });
    }

    fn serve_node(&self, from: NodeId, range: RangeId, id: u64, body: Body) {
        let Some(inner) = self.this() else { return };
        let is_large = matches!(&body, Body::Status(_) | Body::Backup(_) | Body::Events(_));
        tokio::spawn(async move {
            let answer = inner.serve_request(from, range, body).await;
            let class = match &answer {
                _ if is_large => Class::Bulk,
                Body::EtcdAnswer(answer) => Class::by_size(&**answer),
                Body::TransactionAnswer(answer) => Class::by_size(&**answer),
                Body::ForwardResponse(answer) => Class::by_size(&**answer),
                _ => Class::Consensus,
            };
            inner.calls.answer(from, class, range.0, id, answer);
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
        let mut lanes = self.inbound.eventual_lanes.lock();
        let lane = lanes
            .entry(from)
            .or_insert_with(|| self.start_eventual_lane(from, handler.clone()));
        // The lane ends with the node.
        let _ = lane.send((range, id, request));
    }

    /// The queue can be unbounded because each sender limits its requests in flight.
    fn start_eventual_lane(
        &self,
        from: NodeId,
        handler: Arc<dyn EventualHandler>,
    ) -> mpsc::UnboundedSender<EventualAsked> {
        let (sender, mut receiver) = mpsc::unbounded_channel::<EventualAsked>();
        let calls = self.calls.clone();
        let task = tokio::spawn(async move {
            while let Some((range, id, request)) = receiver.recv().await {
                let (calls, class) = (calls.clone(), request.class());
                let answer = move |response| {
                    let body = Body::EventualResponse(Box::new(response));
                    calls.answer(from, class, range.0, id, body);
                };
                handler.handle(from, range, request, Box::new(answer));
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
            Body::Status(request) => Body::StatusResponse(Box::new(self.report(&request).await)),
            Body::CatalogUpdate(update) => Body::CatalogUpdated(self.serve_update(update).await),
            _ => failure("unexpected request type for a node"),
        }
    }

    /// Extends `near`, a timeout for a low-latency network, by the time needed to reach another node and for
    /// that node to reach others.
    pub(crate) fn time_for(&self, near: Duration) -> Duration {
        let farthest = self.inbound.farthest.load(Ordering::Relaxed);
        near + 4 * Duration::from_micros(farthest)
    }

    /// The timing fields of a heartbeat to a peer.
    pub(crate) fn stamp(&self, to: NodeId) -> wire::NodeBeat {
        let (echo, held) = match self.inbound.peers.lock().get(&to) {
            Some(peer) if peer.sent > 0 => (peer.sent, peer.came.elapsed()),
            Some(_) | None => (0, Duration::ZERO),
        };
        wire::NodeBeat {
            // Read after `held`, so that it lies within the round trip that the peer measures.
            clock: self.clock.own().0,
            sent: self.beat_time(),
            echo,
            held: u64::try_from(held.as_micros()).unwrap_or(u64::MAX),
            ..wire::NodeBeat::default()
        }
    }

    /// Microseconds since this process started, plus a random per-process offset, so that an echo of an
    /// earlier process's heartbeat can be recognized.
    fn beat_time(&self) -> u64 {
        let passed = u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.started.wrapping_add(passed)
    }

    /// Records the round trip that a heartbeat completes. Returns the earliest time it can have been sent.
    fn measure(&self, from: NodeId, beat: &wire::NodeBeat) -> Option<Instant> {
        let arrived = Instant::now();
        let sent_ago = self.beat_time().wrapping_sub(beat.echo);
        let lives = u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX);
        if beat.echo == 0 || sent_ago > lives || beat.held > sent_ago {
            return None;
        }
        let round_trip = Duration::from_micros(sent_ago - beat.held);
        let mut round_trips = self.inbound.round_trips.lock();
        round_trips
            .entry(from)
            .or_default()
            .take(round_trip, beat.echo);
        arrived.checked_sub(round_trip)
    }

    fn take_beat(&self, from: NodeId, beat: &wire::NodeBeat) {
        let not_before = self.measure(from, beat);
        self.clock.hear(from, Timestamp(beat.clock), not_before);
        let was_heard = self.inbound.heard_lately(from);
        self.inbound.reports.record(from, beat);
        if self.inbound.take_beat_of(from) {
            tracing::info!(peer = %from, "peer heartbeats resumed");
            metrics::counter!("quorate_peer_returns_total", "peer" => from.to_string())
                .increment(1);
        }
        let agreed = if beat.catalog_epoch <= self.catalog.borrow().epoch() {
            Some(Instant::now())
        } else {
            self.inbound
                .peers
                .lock()
                .get(&from)
                .and_then(|peer| peer.agreed)
        };
        let known = self.inbound.peers.lock().get(&from).copied();
        let known = known.filter(|known| known.started == beat.started);
        let state = PeerState {
            agreed,
            known_since: known.map_or_else(Instant::now, |known| known.known_since),
            started: beat.started,
            version: ClusterVersion(beat.version),
            catalog_epoch: beat.catalog_epoch,
            disk: beat.disk.unwrap_or_default(),
            member: beat.member,
            leads: beat.leads,
            met: beat.met,
            sent: beat.sent,
            came: Instant::now(),
        };
        self.take_disks(from, beat);
        let before = self.inbound.peers.lock().insert(from, state);
        if before.is_some_and(|b| b.started != beat.started) {
            self.wake_groups_with(from);
        }
        if !was_heard && self.peers().contains(&from) {
            // The peer treats this node as unreachable until it learns that it is heard.
            let beat = Body::Beat(self.beat_for(from));
            let _ = self.calls.tell(from, Class::Consensus, 0, beat);
        }
        self.tell_if_removed(from, beat.catalog_epoch);
        let is_foreign = self.disks.fault_of_peer(from) == Some(DiskFault::OtherCluster);
        if !is_foreign && beat.catalog_epoch > self.catalog.borrow().epoch() {
            let request = wire::CatalogRequest {
                epoch: self.catalog.borrow().epoch(),
            };
            // If this request is lost, the next heartbeat triggers another.
            let _ = self
                .calls
                .tell(from, Class::Bulk, 0, Body::CatalogRequest(request));
        }
    }

    pub(crate) fn give_catalog(&self, to: NodeId, request: &wire::CatalogRequest) {
        let catalog = self.catalog.borrow().clone();
        if catalog.epoch() > request.epoch {
            // If this is lost, the peer asks again.
            let _ = self
                .calls
                .tell(to, Class::Bulk, 0, Body::Catalog(catalog.wire().clone()));
        }
    }
}

fn failure(problem: &str) -> Body {
    Body::Failure(wire::Failure {
        problem: problem.to_string(),
        answer_bytes: 0,
    })
}

async fn serve_append(append: Append) -> (u64, u64, Body) {
    let range = append.group.range.0;
    let body = match append_from_wire(append.request) {
        Ok(request) => match append.group.raft.append_entries(request).await {
            Ok(response) => Body::AppendResponse(wire::AppendResponse {
                is_followed: append.group.is_followed(),
                memory_percent: append.group.backlog.memory_percent(),
                ..append_response_to_wire(&response)
            }),
            Err(error) => failure(&error.to_string()),
        },
        Err(error) => failure(&error.to_string()),
    };
    (range, append.id, body)
}

async fn serve(group: &Arc<Group>, body: Body) -> Body {
    match body {
        Body::Vote(request) => serve_vote(group, &request).await,
        Body::TransferLeader(request) => serve_transfer(group, &request).await,
        Body::ReadIndex(_) => {
            group.wake();
            read_index_answer(group, group.rounds.join_as_leader().await)
        }
        Body::CloseAt(request) => {
            let deadline = Instant::now() + ASKED_TIMEOUT;
            let raised = group
                .raise_ceiling(Revision(request.revision), deadline)
                .await;
            let at = raised.map(|()| group.applied());
            let barrier = at.map(|AppliedAt { term, index, .. }| Barrier { term, index });
            read_index_answer(group, barrier)
        }
        Body::SendSnapshot(asked) => Body::SnapshotResponse(group.send_snapshot_for(asked)),
        Body::ReplaceVoter(request) => {
            Body::ReplaceVoterResponse(group.serve_replace(&request).await)
        }
        _ => failure("unexpected request type for a Raft group"),
    }
}

async fn serve_vote(group: &Group, request: &wire::VoteRequest) -> Body {
    let vote = vote_request_from_wire(request);
    let response = if request.pre_vote {
        let (rival, last) = (request.vote.unwrap_or_default(), vote.last_log_id);
        group.raft.pre_vote(vote).await.inspect(|own| {
            // The more up-to-date log has priority, then the lower member ID.
            if own.vote_granted && (last > own.last_log_id || rival.node < group.id) {
                let rivals = &group.acknowledged.rivals;
                rivals.give_way(rival.term, group.pace.patience());
            }
        })
    } else {
        group.raft.vote(vote).await
    };
    match response {
        Ok(response) => Body::VoteResponse(vote_response_to_wire(&response)),
        Err(error) => failure(&error.to_string()),
    }
}

async fn serve_transfer(group: &Group, request: &wire::TransferLeader) -> Body {
    group.wake_by_leader();
    let from = vote_from_wire(&request.from.unwrap_or_default());
    let last = request.last.as_ref().map(log_id_from_wire);
    let transfer = TransferLeaderRequest::new(from, request.to, last);
    let problem = match group.raft.handle_transfer_leader(transfer).await {
        Ok(Ok(())) => String::new(),
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    let accepted = problem.is_empty();
    Body::TransferLeaderResponse(wire::TransferLeaderResponse { accepted, problem })
}

fn read_index_answer(group: &Group, result: Result<Barrier, ReadError>) -> Body {
    let hint = || group.leader().map_or(0, |l| l.0);
    let answer = match result {
        Ok(Barrier { term, index }) => wire::ReadIndexResponse {
            ok: true,
            log_id: Some(wire::LogId { term, index }),
            revision: group.applied_revision().0,
            leader_hint: 0,
        },
        Err(_) => wire::ReadIndexResponse {
            leader_hint: hint(),
            ..Default::default()
        },
    };
    Body::ReadIndexResponse(answer)
}
