//! Dispatches incoming peer messages to their handlers.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_cluster::replica_ids::generation_of;
use quorate_cluster::transport::{Class, PeerHandler, PeerRequest, Rejection};
use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use quorate_proto::internal::eventual_request::Request;
use quorate_storage::disk::DiskMutex;
use quorate_types::{NodeId, RangeId, probe};
use tokio::sync::mpsc;
use tracing_mutex::parkinglot::Mutex;

use crate::consensus::log_conflict::LogConflict;
use crate::consensus::network::append_result_to_wire;
use crate::consensus::types::vote_from_wire;
use crate::node::Inner;
use crate::node::disks::DiskFault;
use crate::node::group_requests::{QueuedAppend, failure, serve, serve_append, try_serve};
use crate::node::handlers::EventualHandler;
use crate::node::peers::Admission;
use crate::node::snapshot_receiver::IncomingTransfer;

/// An eventual store request queued for its handler.
type QueuedEventualRequest = (RangeId, u64, wire::EventualRequest);

/// Requests and snapshots from peers that are waiting to be served.
#[derive(Default)]
pub(crate) struct Inbound {
    append_queues: Mutex<BTreeMap<NodeId, mpsc::UnboundedSender<QueuedAppend>>>,
    /// Separate queues for eventual store requests, which may read the disk and must not block Raft.
    eventual_queues: Mutex<BTreeMap<NodeId, mpsc::UnboundedSender<QueuedEventualRequest>>>,
    pub(crate) snapshots: DiskMutex<BTreeMap<(RangeId, NodeId), IncomingTransfer>>,
}

impl PeerHandler for Inner {
    fn incarnation(&self) -> u64 {
        self.peers.incarnation()
    }

    fn receive(
        &self,
        from: NodeId,
        incarnation: u64,
        envelopes: Vec<wire::Envelope>,
    ) -> Result<(), Rejection> {
        let mut known = None;
        for envelope in envelopes {
            let admission = match (&envelope.body, known) {
                (Some(Body::Beat(heartbeat)), _) => {
                    self.peers.admit(from, incarnation, Some(heartbeat))
                }
                (_, None) => self.peers.admit(from, incarnation, None),
                (_, Some(admission)) => admission,
            };
            match *known.insert(admission) {
                Admission::AwaitHeartbeat
                    if envelope.body.as_ref().is_some_and(is_replica_message) =>
                {
                    self.ignore_envelope(from, &envelope);
                }
                Admission::Accept | Admission::AwaitHeartbeat => {
                    self.accept_envelope(from, envelope);
                }
                Admission::Ignore => self.ignore_envelope(from, &envelope),
                Admission::Reject(rejection) => {
                    if let (Rejection::OtherCluster, Some(Body::Beat(heartbeat))) =
                        (rejection, &envelope.body)
                    {
                        self.check_foreign_heartbeat(heartbeat);
                    }
                    return Err(rejection);
                }
            }
        }
        Ok(())
    }

    fn rejected(&self, by: NodeId, rejection: Rejection) {
        match rejection {
            Rejection::OtherCluster => self.peers.record_other_cluster(by),
            // The rejecting node may be a copy itself, so a process that members still dial continues.
            Rejection::DuplicateId if self.peers.is_dialled() => {}
            Rejection::DuplicateId => self.bar(DiskFault::Duplicate),
        }
    }

    fn greet(&self, peer: NodeId) -> Option<wire::Envelope> {
        Some(wire::Envelope {
            body: Some(Body::Beat(self.heartbeat_for(peer))),
            ..wire::Envelope::default()
        })
    }

    fn lost(&self, peer: NodeId) {
        self.calls.fail_pending(peer);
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
    fn accept_envelope(&self, from: NodeId, envelope: wire::Envelope) {
        let range = RangeId(envelope.group);
        // The first node to open a successor range campaigns at once, maybe before it is open here.
        let is_early = !self.catalog.is_migrating()
            && matches!(envelope.body, Some(Body::Vote(_) | Body::Append(_)))
            && self.groups.get(range).is_none()
            && self.expects_successor(range);
        if !is_early {
            self.handle_envelope(from, envelope);
        } else if let Some(inner) = self.this() {
            tokio::spawn(async move {
                inner.await_successor(range).await;
                inner.handle_envelope(from, envelope);
                if inner.groups.get(range).is_none() && inner.disks.peer_fault(from).is_none() {
                    inner.skip_split_if_stuck(range).await;
                }
            });
        }
    }

    /// Handles a message from a process that may have just restarted. A heartbeat lets it prove that at once.
    fn ignore_envelope(&self, from: NodeId, envelope: &wire::Envelope) {
        if envelope.response {
            self.calls.fail(envelope.id);
        } else if matches!(envelope.body, Some(Body::Beat(_))) {
            self.send_heartbeat(from);
        }
    }

    /// A send error is ignored: the failure detector notices unreachable peers.
    pub(super) fn send_heartbeat(&self, to: NodeId) {
        // A peer that is ignored must consider this node down, or it would wait for its responses.
        if !self.peers.runs_outdated_release(to) {
            let _ = self.calls.notify(to, Class::Control, 0, Body::Beat(self.heartbeat_for(to)));
        }
    }

    fn handle_envelope(&self, from: NodeId, envelope: wire::Envelope) {
        let Some(body) = envelope.body else { return };
        let range = RangeId(envelope.group);
        let barred = if is_replica_message(&body) { self.disks.peer_fault(from) } else { None };
        let barred = barred
            .filter(|fault| !(fault.is_old_copy() && self.is_last_handoff(from, range, &body)));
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
            (None, false) if is_for_specific_replica(&body) && self.disk_health.is_stalled() => {
                // A deposed leader must still learn of its successor, or it would keep the requests of its node.
                if let (Body::Append(append), Some(group)) = (&body, self.groups.get(range)) {
                    group.record_refusal(append.vote.map_or(0, |vote| vote.term));
                }
                self.refuse(from, range, envelope.id, "the disk is stalled");
            }
            (None, false) if !self.has_space_for(from, range, &body) => {
                self.refuse(from, range, envelope.id, "the disk is full");
            }
            (None, false) => self.dispatch(from, range, envelope.id, body),
        }
    }

    /// Whether a message of an old copy passes on the writes that it acknowledged before it was barred, or confirms
    /// those of this node. It may confirm them for a range that was recovered from it, because it keeps that range.
    fn is_last_handoff(&self, from: NodeId, range: RangeId, body: &Body) -> bool {
        match body {
            Body::Eventual(request) => {
                matches!(&request.request, Some(Request::HandOver(it)) if it.is_from_old_copy)
            }
            Body::EventualResponse(it) => {
                matches!(it.response, Some(wire::eventual_response::Response::Stored(_)))
                    && !self.membership.is_member()
                    && self.catalog.borrow().awaits_old_copy(range, from)
            }
            _ => false,
        }
    }

    /// Whether the local replica is the one that the sender addressed, and not a later one on the same node.
    fn is_addressed_replica(&self, range: RangeId, generation: u32) -> bool {
        self.groups.get(range).is_none_or(|group| generation_of(group.id) == generation)
    }

    fn dispatch(&self, from: NodeId, range: RangeId, id: u64, body: Body) {
        match body {
            Body::Append(request) => self.handle_append(from, range, id, request),
            Body::Beat(heartbeat) => self.handle_heartbeat(from, &heartbeat),
            Body::Quiesce(quiesce) => self.handle_quiesce(from, range, &quiesce),
            Body::Catalog(catalog) => self.catalog.adopt(catalog),
            Body::CatalogRequest(request) => self.peers.send_catalog(from, &request),
            Body::Snapshot(chunk) => self.handle_snapshot_chunk(from, range, id, *chunk),
            Body::Vote(_)
            | Body::TransferLeader(_)
            | Body::ReadIndex(_)
            | Body::CloseAt(_)
            | Body::SendSnapshot(_)
            | Body::ReplaceVoter(_) => self.serve_group(from, range, id, body),
            Body::CatalogUpdate(update) => {
                if self.peers.learn_address(from, &update) {
                    self.serve_node(from, range, id, Body::CatalogUpdate(update));
                }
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
        self.calls.respond(from, Class::Consensus, range.0, id, failure(problem));
    }

    /// Each peer's AppendEntries requests go through one queue, in order, because openraft pipelines them.
    fn handle_append(&self, from: NodeId, range: RangeId, id: u64, request: wire::AppendRequest) {
        let Some(group) = self.groups.get(range) else {
            return self.refuse(from, range, id, "this node has no replica of the range");
        };
        let log = self.log.group(range.0);
        if let Some(conflict) = LogConflict::find(&log, from, &request) {
            self.stop_replica(range, conflict);
            return self.refuse(from, range, id, &conflict.to_string());
        }
        let vote = request.vote.unwrap_or_default();
        // If an old vote were paired with a later leader's commit index, openraft would treat
        // this replica's own last entries as committed.
        let term_of = |id: Option<wire::LogId>| id.map_or(0, |id| id.term);
        if term_of(request.committed) > vote.term {
            let problem = "the committed entry has a later term than the leader";
            return self.refuse(from, range, id, problem);
        }
        // openraft asserts that it never receives such a vote.
        if !vote.committed {
            return self.refuse(from, range, id, "the leader's vote is not committed");
        }
        if request.is_confirmation && group.follows(&vote_from_wire(&vote)) {
            let success = Body::AppendResponse(wire::AppendResponse {
                overlay_mark: group.overlay_mark(),
                ..append_result_to_wire(&Ok(None))
            });
            return self.calls.respond(from, Class::Consensus, range.0, id, success);
        }
        let append = QueuedAppend::new(group, id, request);
        let mut append_queues = self.inbound.append_queues.lock();
        let queue = append_queues.entry(from).or_insert_with(|| self.spawn_append_queue(from));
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
                    Some((class, range, id, body)) = in_flight.next() => {
                        calls.respond(from, class, range, id, body);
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
        let Some(group) = self.groups.get(range) else {
            return self.refuse(from, range, id, "this node has no replica of the range");
        };
        let is_vote = matches!(body, Body::Vote(_));
        let class = if is_vote { Class::Control } else { Class::Consensus };
        if is_vote {
            // Ensures that a new leader knows the clocks of a majority. If this is lost, so is the vote.
            self.send_heartbeat(from);
            self.wake_for_candidate(&group, from);
        }
        if matches!(&body, Body::Vote(request) if request.pre_vote)
            && group.leader().is_some_and(|it| it != from && self.peers.excuses_leader(it))
        {
            return self.refuse(from, range, id, "this node was paused, and waits for the leader");
        }
        if let Some(response) = try_serve(&group, &body) {
            return self.calls.respond(from, class, range.0, id, response);
        }
        let calls = self.calls.clone();
        tokio::spawn(async move {
            let response = serve(&group, body).await;
            calls.respond(from, class, range.0, id, response);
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
        let Some(epoch) = self.epoch_needed_for(range, request.catalog_epoch) else {
            return self.queue_eventual(from, range, id, request);
        };
        // A refusal would fail the first requests to a new keyspace.
        probe!("catalog: eventual request waited for a new range");
        let (opened, inner) = (self.await_catalog(epoch, Some(from)), self.weak.clone());
        tokio::spawn(async move {
            opened.await;
            if let Some(inner) = inner.upgrade() {
                inner.queue_eventual(from, range, id, request);
            }
        });
    }

    fn queue_eventual(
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
                let is_page = matches!(request.request, Some(Request::Page(_)));
                let respond = move |response| {
                    // A small page must not wait behind repair, nor a large one delay appends.
                    let class = if is_page { Class::by_size(&response) } else { class };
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
        match (body, self.forward.get()) {
            (Body::Etcd(call), Some(gateway)) => {
                Body::EtcdAnswer(Box::new(gateway.etcd(range, *call).await))
            }
            (Body::Backup(call), Some(gateway)) => {
                Body::BackupAnswer(Box::new(gateway.backup(range, *call).await))
            }
            (Body::Transaction(step), Some(gateway)) => {
                Body::TransactionAnswer(Box::new(gateway.transaction(range, *step).await))
            }
            (Body::Events(request), Some(gateway)) => {
                Body::EventsResponse(Box::new(gateway.events(range, *request).await))
            }
            (Body::Forward(forward), Some(gateway)) => {
                Body::ForwardResponse(Box::new(gateway.handle(from, *forward).await))
            }
            // Boxed, so that these rare requests do not enlarge the task of every forwarded one.
            (Body::Relay(relay), _) => Box::pin(self.peers.serve_relay(range, relay)).await,
            (Body::Status(request), _) => {
                Body::StatusResponse(Box::new(Box::pin(self.report(&request)).await))
            }
            (Body::CatalogUpdate(update), _) => {
                Body::CatalogUpdated(Box::pin(self.updater.serve_update(update)).await)
            }
            (_, None) => failure("the gateway has not started yet"),
            (_, Some(_)) => failure("unexpected request type for a node"),
        }
    }

    fn handle_heartbeat(&self, from: NodeId, heartbeat: &wire::NodeBeat) {
        let was_heard = self.peers.is_alive(from);
        let state = self.peers.record_heartbeat(from, heartbeat);
        self.check_heartbeat_disks(from, heartbeat, state.is_verified);
        let before = self.peers.replace_state(from, state);
        self.peers.announce();
        let is_new_process = before.is_none_or(|it| it.incarnation != heartbeat.started);
        if is_new_process && before.is_some() {
            self.wake_groups_with(from);
        }
        // A peer treats this node as unreachable until it learns that it is heard. A removed one gets no other
        // heartbeats, and needs them to hand off its writes.
        if self.peers.notify_if_removed(from, heartbeat.catalog_epoch, is_new_process)
            && !self.membership.is_removed()
            || (!was_heard || is_new_process) && self.peers.ids().contains(&from)
        {
            self.send_heartbeat(from);
        }
        self.request_catalog(from, heartbeat.catalog_epoch);
    }

    /// Asks a peer for its catalog, if its `epoch` is newer than this node's.
    pub(super) fn request_catalog(&self, from: NodeId, epoch: u64) {
        let request = wire::CatalogRequest { epoch: self.catalog.borrow().epoch() };
        if epoch > request.epoch {
            // If this request is lost, the next heartbeat triggers another.
            let _ = self.calls.notify(from, Class::Bulk, 0, Body::CatalogRequest(request));
        }
    }
}
