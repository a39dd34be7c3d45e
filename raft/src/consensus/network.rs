//! openraft's network, implemented on peer RPCs, with one instance per group and target. AppendEntries
//! requests are pipelined in a bounded window. `snapshot_transfer` sends snapshots in chunks.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::impls::EmptyNode;
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, OptionalSend};
use quorate_cluster::distances::Distances;
use quorate_cluster::replica_ids::{generation_of, node_of};
use quorate_cluster::transport::{CallError, Calls, Class};
use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use quorate_types::causal::MARK_UNABSORBED;
use quorate_types::{NodeId, RangeId};
use tracing_mutex::parkinglot::Mutex;

use crate::consensus::append_batching::{CoalescedAppends, PacedAppends};
use crate::consensus::congestion::{CommitDemand, Congestion};
use crate::consensus::pace;
use crate::consensus::pre_vote_tiebreak::PreVoteTiebreak;
use crate::consensus::probes::{Election, ProbeResult};
use crate::consensus::snapshot::SnapshotData;
use crate::consensus::snapshot_delegation::SnapshotTargets;
use crate::consensus::sync_times::{SYNC_TIME_MAX, SyncTimes};
use crate::consensus::types::{
    Consensus, LogId, Vote, encode_payload, log_id_from_wire, log_id_term, log_id_to_wire,
    vote_from_wire, vote_to_wire,
};

/// Maximum AppendEntries requests in flight per group and follower. Their bytes count against
/// the follower's budget. At the rate set by `append_batching`, the window fills at a round-trip time of
/// 250 ms.
const APPENDS_IN_FLIGHT_MAX: usize = 128;
/// AppendEntries timeout for a fast disk, after which the follower is treated as unreachable.
const APPEND_TIMEOUT: Duration = Duration::from_millis(2_000);
/// Disk speed assumed when extending the timeout for large requests. An entry that is never stored in time
/// would block its range forever.
const APPEND_BYTES_PER_MILLISECOND: usize = 1 << 10;

pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<Consensus, SnapshotData>;

/// Creates the network clients of one group.
#[derive(Clone, Debug)]
pub(crate) struct NetworkFactory {
    pub(crate) is_short_of_space: Arc<AtomicBool>,
    pub(crate) range: RangeId,
    pub(crate) calls: Arc<Calls>,
    pub(crate) distances: Arc<Distances>,
    pub(crate) sync_times: Arc<SyncTimes>,
    pub(crate) replication: Arc<ReplicationState>,
}

/// The last entry that each follower has acknowledged, for receipts: openraft only reports that a majority
/// has an entry. It is updated before openraft sees the response, so the followers that committed an entry
/// are recorded by the time it is applied.
#[derive(Debug, Default)]
pub(crate) struct ReplicationState {
    match_index: Mutex<BTreeMap<NodeId, LogId>>,
    pub(super) election: Mutex<Election>,
    pub(crate) tiebreak: PreVoteTiebreak,
    reports: Mutex<BTreeMap<NodeId, ReplicaBacklog>>,
    /// Each follower's overlay mark, and when the request was sent that it responded to.
    overlay_marks: Mutex<BTreeMap<NodeId, (u64, tokio::time::Instant)>>,
    /// The highest usage among the least loaded followers that form a majority with the leader.
    majority_memory: AtomicU32,
    sent_commit_index: AtomicU64,
    /// Whether the last acknowledged entries found the node congested (see `congestion`).
    pub(crate) is_congested: AtomicBool,
    /// Raised when a follower waits for the commit index.
    pub(crate) commit_demand: Arc<CommitDemand>,
    /// Set by check-quorum: this leader sends no appends.
    pub(crate) is_muted: AtomicBool,
    /// Set by check-quorum: the ID of the leader's node if it is unreachable from here, or 0.
    pub(crate) unreachable_leader: AtomicU64,
    /// The highest read index that this replica, as a follower, has failed to apply in time for a read.
    pub(crate) missed_read_index: AtomicU64,
    pub(super) snapshot_targets: SnapshotTargets,
}

/// The work that a replica has queued. Followers report it in their responses.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplicaBacklog {
    /// The unflushed data of all ranges on its node, in percent of the limit.
    pub(crate) percent: u32,
    /// The unflushed data of this range, in bytes.
    pub(crate) range_bytes: u64,
    /// The size of the flush that occupies this range's engine file, in bytes.
    pub(crate) flushing_bytes: u64,
    /// The committed entries of this range that await apply.
    pub(crate) unapplied_entries: u64,
}

impl ReplicationState {
    /// The highest commit index that this node may have sent to any follower.
    pub(crate) fn sent_commit_index(&self) -> u64 {
        self.sent_commit_index.load(Ordering::SeqCst)
    }

    /// Records the report in a follower's response.
    fn record_report(&self, node: NodeId, response: &wire::AppendResponse) {
        let report = ReplicaBacklog {
            percent: response.memory_percent,
            range_bytes: response.unflushed_bytes,
            flushing_bytes: response.flushing_bytes,
            unapplied_entries: response.unapplied_entries,
        };
        let mut reports = self.reports.lock();
        let previous = reports.insert(node, report);
        if previous.is_some_and(|previous| previous.percent == report.percent) {
            return;
        }
        self.update_majority_memory(&reports);
    }

    fn record_overlay_mark(&self, node: NodeId, mark: u64, sent_at: tokio::time::Instant) {
        let mut marks = self.overlay_marks.lock();
        let known = marks.entry(node).or_insert((mark, sent_at));
        // Responses to heartbeats and to appends can overtake each other.
        if known.1 <= sent_at {
            *known = (mark, sent_at);
        }
    }

    /// The overlay mark in a follower's latest response.
    pub(crate) fn overlay_mark_of(&self, node: NodeId) -> u64 {
        self.overlay_marks.lock().get(&node).map_or(MARK_UNABSORBED, |(mark, _)| *mark)
    }

    /// Whether the followers that have responded most recently have no unabsorbed majority write.
    pub(crate) fn are_marks_finite(&self) -> bool {
        let marks = self.overlay_marks.lock();
        let Some(latest) = marks.values().map(|(_, sent_at)| *sent_at).max() else { return false };
        let mut recent = marks.values().filter(|(_, sent_at)| latest - *sent_at < APPEND_TIMEOUT);
        recent.all(|(mark, _)| *mark != MARK_UNABSORBED)
    }

    /// Forgets former followers, whose last report would otherwise throttle writes forever.
    pub(crate) fn retain_reports(&self, is_member: impl Fn(NodeId) -> bool) {
        let mut reports = self.reports.lock();
        reports.retain(|node, _| is_member(*node));
        self.update_majority_memory(&reports);
    }

    fn update_majority_memory(&self, reports: &BTreeMap<NodeId, ReplicaBacklog>) {
        let mut all: Vec<u32> = reports.values().map(|it| it.percent).collect();
        all.sort_unstable();
        // A majority needs one of two followers, or two of four.
        let needed = all.len().div_ceil(2);
        let highest = all.get(needed.saturating_sub(1)).copied().unwrap_or(0);
        self.majority_memory.store(highest, Ordering::Relaxed);
    }

    /// Memory usage for unflushed data, in percent, on the fastest followers that form a majority with the
    /// leader. Slower followers catch up later.
    pub(crate) fn majority_memory(&self) -> u32 {
        self.majority_memory.load(Ordering::Relaxed)
    }

    /// A follower's last report, or zeros if it has sent none.
    pub(crate) fn report_of(&self, node: NodeId) -> ReplicaBacklog {
        self.reports.lock().get(&node).copied().unwrap_or_default()
    }

    /// Whether a follower's replica has ever responded to this one.
    pub(crate) fn has_responded(&self, node: NodeId) -> bool {
        self.reports.lock().contains_key(&node)
    }

    /// The last index that a follower has acknowledged to this node, in any term.
    pub(super) fn match_index(&self, node: NodeId) -> u64 {
        self.match_index.lock().get(&node).map_or(0, |id| id.index)
    }

    fn record_match(&self, node: NodeId, upto: LogId) {
        let mut followers = self.match_index.lock();
        let known = followers.entry(node).or_insert(upto);
        *known = upto.max(*known);
    }

    /// The followers that acknowledged an entry in the term in which it was created.
    pub(crate) fn followers_with(&self, entry: &LogId) -> Vec<NodeId> {
        let term = log_id_term(entry);
        let has_entry = |upto: &LogId| log_id_term(upto) == term && upto.index >= entry.index;
        let followers = self.match_index.lock();
        let matching = followers.iter().filter(|(_, upto)| has_entry(upto));
        matching.map(|(node, _)| *node).collect()
    }
}

impl RaftNetworkFactory<Consensus> for NetworkFactory {
    type Network = Network;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> Network {
        self.network(target)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &EmptyNode) -> Network {
        Network { sends_heartbeats: true, ..self.network(target) }
    }
}

impl NetworkFactory {
    /// Creates a client for a member of the group.
    pub(crate) fn network(&self, target: u64) -> Network {
        Network {
            is_short_of_space: self.is_short_of_space.clone(),
            range: self.range,
            member: target,
            distances: self.distances.clone(),
            sync_times: self.sync_times.clone(),
            target: node_of(target),
            generation: generation_of(target),
            calls: self.calls.clone(),
            replication: self.replication.clone(),
            has_subscribers: Arc::default(),
            congestion: Arc::new(Congestion::new(
                pace::current(),
                self.replication.commit_demand.clone(),
            )),
            probe: Arc::default(),
            sends_heartbeats: false,
        }
    }
}

/// One group's RPC client for one node.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    /// Whether the sending node has no spare disk space.
    pub(super) is_short_of_space: Arc<AtomicBool>,
    pub(crate) range: RangeId,
    pub(crate) member: u64,
    pub(crate) target: NodeId,
    pub(crate) distances: Arc<Distances>,
    sync_times: Arc<SyncTimes>,
    /// Distinguishes the target replica from earlier ones on its node, by disk and move number.
    generation: u32,
    pub(crate) calls: Arc<Calls>,
    pub(super) replication: Arc<ReplicationState>,
    /// Whether the follower's last response reported subscribers waiting for commits.
    has_subscribers: Arc<AtomicBool>,
    congestion: Arc<Congestion>,
    pub(super) probe: Arc<ProbeResult>,
    /// Whether openraft uses this client for heartbeats instead of replication.
    sends_heartbeats: bool,
}

impl Network {
    pub(crate) async fn call(
        &self,
        class: Class,
        body: Body,
        timeout: Duration,
    ) -> Result<Body, CallError> {
        let to = (self.target, self.generation);
        self.calls.call_replica(to, class, self.range.0, body, timeout).await
    }

    /// Like [`Network::call`], for data: see [`Calls::transfer`].
    pub(crate) async fn transfer(
        &self,
        class: Class,
        body: Body,
        timeout: Duration,
    ) -> Result<Body, CallError> {
        let to = (self.target, self.generation);
        self.calls.transfer(to, class, self.range.0, body, timeout).await
    }

    pub(super) async fn append(
        &self,
        request: AppendEntriesRequest<Consensus>,
    ) -> Result<AppendResult<Consensus>, RPCError<Consensus>> {
        self.append_within(request, APPEND_TIMEOUT + self.sync_times.margin(self.target)).await
    }

    /// Sends one request. The time to store its entries is added to `timeout`.
    async fn append_within(
        &self,
        request: AppendEntriesRequest<Consensus>,
        timeout: Duration,
    ) -> Result<AppendResult<Consensus>, RPCError<Consensus>> {
        if self.replication.is_muted.load(Ordering::Relaxed) {
            return Err(unreachable_error("the leader is not connected to a quorum"));
        }
        let (previous, last) = (request.prev_log_id, request.last_log_id());
        let request = append_to_wire(&request);
        let committed = request.committed.map_or(0, |id| id.index);
        self.replication.sent_commit_index.fetch_max(committed, Ordering::SeqCst);
        let bytes: usize = request.entries.iter().map(|e| e.payload.len()).sum();
        let write_time = Duration::from_millis((bytes / APPEND_BYTES_PER_MILLISECOND) as u64);
        let body = Body::Append(request);
        let sent_at = tokio::time::Instant::now();
        let response = if self.sends_heartbeats {
            self.call(Class::Control, body, timeout).await
        } else {
            self.transfer(Class::Consensus, body, timeout + write_time).await
        };
        match response {
            Ok(Body::AppendResponse(response)) => {
                self.congestion.record(sent_at.elapsed());
                if bytes > 0 {
                    let is_congested = self.congestion.is_congested();
                    self.replication.is_congested.store(is_congested, Ordering::Relaxed);
                }
                self.congestion.set_unread(response.is_unread);
                let has_subscribers = response.is_followed;
                self.has_subscribers.store(has_subscribers, Ordering::Relaxed);
                self.replication.record_report(self.target, &response);
                self.replication.record_overlay_mark(self.target, response.overlay_mark, sent_at);
                append_result_from_wire(&response, previous, last)
            }
            other => Err(unexpected(other)),
        }
    }
}

fn unexpected<T>(result: Result<Body, T>) -> RPCError<Consensus>
where
    T: std::error::Error + 'static,
{
    match result {
        Err(error) => RPCError::Unreachable(Unreachable::new(&error)),
        Ok(_) => unreachable_error("unexpected response type"),
    }
}

/// An error after which openraft retries with a backoff.
fn unreachable_error(problem: &str) -> RPCError<Consensus> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error(problem)))
}

/// Converts a request to its wire format.
pub(crate) fn append_to_wire(request: &AppendEntriesRequest<Consensus>) -> wire::AppendRequest {
    let entries = request.entries.iter().map(|entry| wire::Entry {
        term: log_id_term(&entry.log_id),
        index: entry.log_id.index,
        payload: encode_payload(entry),
    });
    wire::AppendRequest {
        vote: Some(vote_to_wire(&request.vote)),
        previous: request.prev_log_id.as_ref().map(log_id_to_wire),
        committed: request.leader_commit.as_ref().map(log_id_to_wire),
        entries: entries.collect(),
        is_confirmation: false,
    }
}

/// Copies a received entry, unless it is large. The log's cache counts only its size, but a slice keeps the
/// connection's whole buffer in memory.
fn detach(payload: Bytes) -> Bytes {
    const COPY_BYTES_MAX: usize = 64 << 10;
    if payload.len() <= COPY_BYTES_MAX { Bytes::copy_from_slice(&payload) } else { payload }
}

/// The inverse of [`append_to_wire`].
pub(crate) fn append_from_wire(
    request: wire::AppendRequest,
) -> Result<AppendEntriesRequest<Consensus>, std::io::Error> {
    let entries = request
        .entries
        .into_iter()
        .map(|e| crate::consensus::types::decode_entry(e.term, e.index, detach(e.payload)))
        .collect::<Result<Vec<_>, _>>()?;
    Ok(AppendEntriesRequest {
        vote: vote_from_wire(&request.vote.unwrap_or_default()),
        prev_log_id: request.previous.as_ref().map(log_id_from_wire),
        entries,
        leader_commit: request.committed.as_ref().map(log_id_from_wire),
    })
}

/// Converts the result of a request to its wire format, which has no conflict hint (see `probes`).
pub(crate) fn append_result_to_wire(result: &AppendResult<Consensus>) -> wire::AppendResponse {
    use wire::append_response::Kind;
    let (kind, vote) = match result {
        Ok(_) => (Kind::Success, None),
        Err(AppendError::Conflict { .. }) => (Kind::Conflict, None),
        Err(AppendError::HigherVote(vote)) => (Kind::HigherVote, Some(vote_to_wire(vote))),
    };
    wire::AppendResponse { kind: kind.into(), vote, ..wire::AppendResponse::default() }
}

/// Interprets the response to a request for the entries after `previous`, up to `last`.
fn append_result_from_wire(
    response: &wire::AppendResponse,
    previous: Option<LogId>,
    last: Option<LogId>,
) -> Result<AppendResult<Consensus>, RPCError<Consensus>> {
    use wire::append_response::Kind;
    Ok(match response.kind() {
        Kind::Success => Ok(last),
        Kind::Partial => Ok(response.log_id.as_ref().map(log_id_from_wire)),
        Kind::Conflict => Err(AppendError::Conflict {
            log_id: previous
                .ok_or_else(|| unreachable_error("conflict at the start of the log"))?,
            hint: None,
        }),
        Kind::HigherVote => {
            Err(AppendError::HigherVote(vote_from_wire(&response.vote.unwrap_or_default())))
        }
    })
}

pub(crate) fn vote_request_to_wire(
    request: &VoteRequest<Consensus>,
    pre_vote: bool,
) -> wire::VoteRequest {
    wire::VoteRequest {
        vote: Some(vote_to_wire(&request.vote)),
        last: request.last_log_id.as_ref().map(log_id_to_wire),
        leadership_transfer: request.leadership_transfer_from.is_some(),
        pre_vote,
    }
}

/// The inverse of [`vote_request_to_wire`], for a replica whose stored vote is `own_vote`.
///
/// The target of a leadership transfer campaigns in the term after its leader's, and a term has one leader. The
/// wire format therefore need not name that leader.
pub(crate) fn vote_request_from_wire(
    request: &wire::VoteRequest,
    own_vote: &Vote,
) -> VoteRequest<Consensus> {
    let vote = request.vote.unwrap_or_default();
    let leader = wire::Vote { committed: true, ..vote_to_wire(own_vote) };
    let is_transfer = request.leadership_transfer && vote.term.checked_sub(1) == Some(leader.term);
    VoteRequest {
        vote: vote_from_wire(&vote),
        last_log_id: request.last.as_ref().map(log_id_from_wire),
        leadership_transfer_from: is_transfer.then(|| vote_from_wire(&leader)),
    }
}

pub(crate) fn vote_response_to_wire(response: &VoteResponse<Consensus>) -> wire::VoteResponse {
    wire::VoteResponse {
        vote: Some(vote_to_wire(&response.vote)),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(log_id_to_wire),
    }
}

fn vote_response_from_wire(response: &wire::VoteResponse) -> VoteResponse<Consensus> {
    let vote: Vote = vote_from_wire(&response.vote.unwrap_or_default());
    let last: Option<LogId> = response.last.as_ref().map(log_id_from_wire);
    VoteResponse::new(vote, last, response.granted)
}

impl RaftNetworkV2<Consensus> for Network {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Consensus>,
        _option: RPCOption,
    ) -> Result<AppendResult<Consensus>, RPCError<Consensus>> {
        self.append(request).await
    }

    /// Pipelines requests in order, up to the window size, and yields responses in the same order. [`CoalescedAppends`]
    /// drops superseded requests and [`PacedAppends`] limits the rate.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxedFuture<'s, Result<AppendStream<'s>, RPCError<Consensus>>>
    where
        S: Stream<Item = AppendEntriesRequest<Consensus>> + OptionalSend + Unpin + 'static,
    {
        if self.sends_heartbeats {
            // openraft sends the next heartbeat only after this one, so a lost one must time out soon.
            let (network, timeout) = (&*self, pace::scale_timeout(option.hard_ttl()));
            let responses = input.then(move |request| network.append_within(request, timeout));
            return Box::pin(std::future::ready(Ok(responses.boxed())));
        }
        let network = self.clone();
        let requests =
            CoalescedAppends::new(input, self.has_subscribers.clone(), self.congestion.clone());
        let responses =
            PacedAppends::new(requests, self.congestion.clone(), self.calls.budget(self.target))
                .map(move |(request, guard)| {
                    let network = network.clone();
                    async move {
                        let response = match network.follower_has_entries(&request).await {
                            Ok(true) => Ok(Ok(request.last_log_id())),
                            Ok(false) => network.append(request).await,
                            Err(error) => Err(error),
                        };
                        drop(guard);
                        if let Ok(Ok(Some(last))) = response {
                            network.replication.record_match(network.target, last);
                        }
                        response
                    }
                })
                .buffered(APPENDS_IN_FLIGHT_MAX);
        let responses: AppendStream<'s> = Box::pin(responses);
        Box::pin(std::future::ready(Ok(responses)))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Consensus>,
        option: RPCOption,
    ) -> Result<VoteResponse<Consensus>, RPCError<Consensus>> {
        let election = &self.replication.election;
        let term = vote_to_wire(&request.vote).term;
        election.lock().record_candidacy(term, request.last_log_id);
        let body = Body::Vote(vote_request_to_wire(&request, false));
        // The voter's disk may have just become slow, and a late vote counts for as long as its term lasts.
        let timeout = pace::scale_timeout(option.hard_ttl())
            + SYNC_TIME_MAX
            + self.sync_times.margin(self.target);
        match self.call(Class::Control, body, timeout).await {
            Ok(Body::VoteResponse(response)) => {
                let response = vote_response_from_wire(&response);
                election.lock().record_response(self.target, response.last_log_id);
                Ok(response)
            }
            other => Err(unexpected(other)),
        }
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Consensus>,
        option: RPCOption,
    ) -> Result<VoteResponse<Consensus>, RPCError<Consensus>> {
        let body = Body::Vote(vote_request_to_wire(&request, true));
        match self.call(Class::Control, body, pace::scale_timeout(option.hard_ttl())).await {
            Ok(Body::VoteResponse(mut response)) => {
                let term = vote_to_wire(&request.vote).term;
                response.granted &= !self.replication.tiebreak.is_yielding(term);
                Ok(vote_response_from_wire(&response))
            }
            other => Err(unexpected(other)),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Consensus>, StreamingError<Consensus>> {
        let sending = self.send_snapshot_from_nearby(vote, snapshot);
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = sending => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Consensus>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Consensus>, RPCError<Consensus>> {
        let body = Body::TransferLeader(wire::TransferLeader {
            from: Some(vote_to_wire(request.from_leader())),
            to: *request.to_node_id(),
            last: request.last_log_id().map(log_id_to_wire),
        });
        match self.call(Class::Consensus, body, pace::scale_timeout(option.hard_ttl())).await {
            Ok(Body::TransferLeaderResponse(response)) if response.accepted => Ok(Ok(())),
            Ok(Body::TransferLeaderResponse(response)) => Err(unreachable_error(&response.problem)),
            other => Err(unexpected(other)),
        }
    }
}

type BoxedFuture<'s, T> = futures::future::BoxFuture<'s, T>;
type AppendStream<'s> =
    futures::stream::BoxStream<'s, Result<AppendResult<Consensus>, RPCError<Consensus>>>;
