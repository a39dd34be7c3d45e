//! ReadIndex: leadership confirmation rounds for linearizable reads, shared by all waiting reads.
//!
//! A read only joins a round that starts after it arrived. A round already in flight may have been confirmed
//! before the acknowledgement of a write that the read must see.
//!
//! A follower's request is itself a confirmation: it is sent after the follower's reads arrived, and states
//! that the follower has not voted in a later term. With up to three voters, the leader needs no other.
//!
//! While the leader has applied its whole log, the read index is the log's end, and openraft is not involved.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;
use quorate_cluster::node_clock::NodeClock;
use quorate_cluster::replica_ids::{generation_of, node_of};
use quorate_cluster::transport::{Calls, Class};
use quorate_proto::internal as wire;
use quorate_proto::internal::append_response::Kind;
use quorate_proto::internal::envelope::Body;
use quorate_storage::log::GroupLog;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use tracing_mutex::parkinglot::{Mutex, MutexGuard};

use crate::consensus::network::{NetworkFactory, ReplicationState};
use crate::consensus::pace::Pace;
use crate::consensus::state_machine::AppliedState;
use crate::consensus::types::{LogId, Vote, log_id_term, vote_to_wire};
use crate::group::faulty_leases::FaultyLeases;
use crate::group::{RangeRaft, ReadError, leader_calls};

/// Timeout of a round on a low-latency network.
const ROUND_TIMEOUT: Duration = Duration::from_millis(1_000);
/// Time before a request to a voter is resent, on a low-latency network.
const RESEND_AFTER: Duration = Duration::from_millis(200);
/// Delay before a round is repeated because the last one did not help.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// If the majority is far, rounds overlap, and this many start per round trip. Otherwise a read would take
/// two round trips.
const FAR_ROUNDS: u32 = 8;
/// For this long, rounds ask only the majority that responded first.
const FASTEST_MAJORITY_TTL: Duration = Duration::from_millis(100);
/// Such a round asks the other voters too if it takes this much longer than two round trips.
const HEDGE_DELAY: Duration = Duration::from_millis(5);

type Waiter = oneshot::Sender<Result<Barrier, ReadError>>;

/// The log position that a replica must apply before it serves a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Barrier {
    /// The term of the confirmed leader, or 0 if unknown.
    pub(crate) term: u64,
    /// The read index: the leader's commit index, or the index of the first entry of its term.
    pub(crate) read_index: u64,
    pub(crate) witnesses: Witnesses,
}

/// Other nodes that have confirmed the leader for a read, and the highest of their overlay marks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Witnesses {
    /// Unused elements are 0. A node that does not fit is left out, but its mark counts.
    nodes: [u32; 6],
    pub(crate) mark: u64,
}

impl Witnesses {
    pub(crate) fn add(&mut self, node: NodeId, mark: u64) {
        self.mark = self.mark.max(mark);
        if let Ok(node) = u32::try_from(node.0)
            && let Some(element) = self.nodes.iter_mut().find(|it| [0, node].contains(it))
        {
            *element = node;
        }
    }

    pub(crate) fn nodes(self) -> impl Iterator<Item = NodeId> {
        self.nodes.into_iter().take_while(|node| *node != 0).map(|node| NodeId(node.into()))
    }
}

impl Barrier {
    pub(crate) fn new(term: u64, read_index: u64) -> Barrier {
        Barrier { term, read_index, witnesses: Witnesses::default() }
    }

    fn at(read_log_id: &LogId) -> Barrier {
        Barrier::new(log_id_term(read_log_id), read_log_id.index)
    }

    /// Whether a read may be served at `at`. An applied entry from a later term also suffices, because it
    /// follows everything committed before it. The read index itself may never be reached: the confirmed
    /// leader's first entry can be lost if no majority stored it.
    pub(crate) fn is_reached(&self, at: &AppliedState) -> bool {
        at.index >= self.read_index || self.term != 0 && at.term > self.term
    }
}

/// A leader's vote and its voters.
#[derive(Clone, Debug, PartialEq, Eq)]
struct LeaderState {
    vote: Vote,
    /// Two sets during joint consensus, when a majority of each is required.
    voters: Vec<BTreeSet<u64>>,
}

impl LeaderState {
    fn term(&self) -> u64 {
        vote_to_wire(&self.vote).term
    }

    fn is_majority(&self, members: &BTreeSet<u64>) -> bool {
        let mut sets = self.voters.iter();
        sets.all(|voters| voters.intersection(members).count() * 2 > voters.len())
    }

    /// Whether this leader, whose member ID is `id`, and the sender of `request` are a majority in its term.
    fn is_confirmed_by(&self, id: u64, request: &wire::ReadIndexRequest) -> bool {
        request.voted_term == self.term() && self.is_majority(&BTreeSet::from([id, request.member]))
    }
}

/// The local replica as a member of its group.
#[derive(Debug)]
pub(crate) struct Member {
    /// Its Raft member ID.
    pub(crate) id: u64,
    /// The highest term that it has stored a vote for. It is raised before the vote is granted, whereas
    /// openraft's metrics can lag.
    pub(crate) voted_term: Arc<AtomicU64>,
    /// Its Raft log.
    pub(crate) log: GroupLog,
    /// How far it has applied that log.
    pub(crate) applied: watch::Receiver<AppliedState>,
}

impl Member {
    /// The read index of the leader of `term`, if this member is that leader and has applied its whole log.
    ///
    /// A leader's log has all committed entries. The term check is this member's own part of the majority
    /// that confirms the leader, so call this after the reads have arrived.
    fn idle_read_index(&self, term: u64) -> Option<Barrier> {
        let last = self.log.last()?;
        let is_applied = {
            let applied = self.applied.borrow();
            (applied.term, applied.index) == (last.term, last.index)
        };
        let is_current = last.term == term && self.voted_term.load(Ordering::Acquire) == term;
        (is_applied && is_current).then(|| Barrier::new(term, last.index))
    }
}

/// The rounds of one group.
#[derive(Debug)]
pub(crate) struct ReadRounds {
    raft: RangeRaft,
    calls: Arc<Calls>,
    range: RangeId,
    member: Member,
    pace: Arc<Pace>,
    replication: Arc<ReplicationState>,
    state: Mutex<State>,
    /// The term in which this leader started a leadership transfer, or 0.
    transfer_term: AtomicU64,
    /// Whether the next round must involve openraft, to renew its leader lease.
    must_renew_lease: AtomicBool,
    /// The members that confirmed a recent round, and when they were chosen.
    fastest_majority: Mutex<Option<(Instant, BTreeSet<u64>)>>,
    faulty_leases: FaultyLeases,
}

#[derive(Debug, Default)]
struct State {
    waiting: Vec<Waiter>,
    running: bool,
    /// When the latest round times out.
    round_deadline: Option<Instant>,
    /// The earliest deadline among the waiting reads that have no timer. Their round must end by then.
    waiting_deadline: Option<Instant>,
}

impl State {
    /// Makes the next round end by `deadline`, unless that could leave it less than `timeout`. Returns whether
    /// it did.
    fn try_cover(&mut self, deadline: Instant, now: Instant, timeout: Duration) -> bool {
        let latest_start = self.round_deadline.map_or(now, |end| end.max(now));
        let has_time = latest_start + timeout < deadline;
        if has_time && self.waiting_deadline.is_none_or(|it| deadline < it) {
            self.waiting_deadline = Some(deadline);
        }
        has_time
    }

    /// Takes the reads of a round that starts `now`, and returns its timeout, which is at most `timeout`.
    fn start_round(&mut self, now: Instant, mut timeout: Duration) -> (Vec<Waiter>, Duration) {
        if let Some(deadline) = self.waiting_deadline.take() {
            timeout = timeout.min(deadline.saturating_duration_since(now));
        }
        self.running = !self.waiting.is_empty();
        self.round_deadline = Some(now + timeout);
        (std::mem::take(&mut self.waiting), timeout)
    }
}

impl ReadRounds {
    pub(crate) fn new(
        raft: RangeRaft,
        network: &NetworkFactory,
        member: Member,
        pace: Arc<Pace>,
        clock: Arc<NodeClock>,
    ) -> ReadRounds {
        ReadRounds {
            raft,
            calls: network.calls.clone(),
            range: network.range,
            member,
            pace,
            replication: network.replication.clone(),
            state: Mutex::default(),
            transfer_term: AtomicU64::new(0),
            must_renew_lease: AtomicBool::new(false),
            fastest_majority: Mutex::default(),
            faulty_leases: FaultyLeases::new(clock),
        }
    }

    /// The replica's Raft log.
    pub(crate) fn log(&self) -> &GroupLog {
        &self.member.log
    }

    /// Stops confirming reads in this term. Call it before a leadership transfer.
    ///
    /// The leader also rejects writes for the rest of its term. If the transfer target is down, the term ends
    /// when the followers' election timers expire, and a confirmation round would reset them.
    pub(crate) fn disable_for_term(&self) {
        let term = self.raft.metrics().borrow_watched().current_term;
        self.transfer_term.store(term, Ordering::Relaxed);
    }

    /// Waits for the next round, and returns the position that the read must see applied.
    pub(crate) async fn join(self: &Arc<Self>) -> Result<Barrier, ReadError> {
        let result = self.enqueue(self.state.lock());
        result.await.unwrap_or(Err(ReadError::Stopped))
    }

    /// Like `join`, but fails by `deadline`. Rounds time out themselves, so only a read with a close deadline
    /// needs a timer.
    pub(crate) async fn join_until(
        self: &Arc<Self>,
        deadline: Instant,
    ) -> Result<Barrier, ReadError> {
        let (now, timeout) = (Instant::now(), self.timeout());
        let (result, needs_timer) = {
            let mut state = self.state.lock();
            let needs_timer = !state.try_cover(deadline, now, timeout);
            (self.enqueue(state), needs_timer)
        };
        let result = if needs_timer {
            let timed = Box::pin(tokio::time::timeout_at(deadline, result));
            timed.await.map_err(|_| ReadError::TimedOut)?
        } else {
            result.await
        };
        result.unwrap_or(Err(ReadError::Stopped))
    }

    /// Adds a read to the next round.
    fn enqueue(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, State>,
    ) -> oneshot::Receiver<Result<Barrier, ReadError>> {
        let (sender, receiver) = oneshot::channel();
        state.waiting.push(sender);
        let is_running = std::mem::replace(&mut state.running, true);
        drop(state);
        if !is_running {
            tokio::spawn(self.clone().run());
        }
        receiver
    }

    /// Like `join`, and also renews openraft's leader lease, without which it rejects writes.
    pub(crate) async fn join_and_renew_lease(self: &Arc<Self>) -> Result<Barrier, ReadError> {
        self.must_renew_lease.store(true, Ordering::Relaxed);
        self.join().await
    }

    /// Answers a follower's ReadIndex request without waiting, if the request confirms this leader and the
    /// leader has applied its whole log.
    pub(crate) fn try_read_index(&self, request: &wire::ReadIndexRequest) -> Option<Barrier> {
        let leader_state = self.state_confirmed_by(request)?;
        self.member.idle_read_index(leader_state.term())
    }

    /// Like `join`, for a follower's ReadIndex request. Fails instead of forwarding if this node is not the
    /// leader.
    pub(crate) async fn join_as_leader(
        self: &Arc<Self>,
        request: &wire::ReadIndexRequest,
    ) -> Result<Barrier, ReadError> {
        let leader = self.raft.server_metrics().borrow_watched().current_leader;
        if leader != Some(self.member.id) {
            return Err(ReadError::NotLeader { hint: leader.map(node_of) });
        }
        match self.confirm_by_request(request).await {
            Some(barrier) => Ok(barrier),
            None => self.join().await,
        }
    }

    /// Runs rounds, sequentially or overlapping, until no read is waiting.
    async fn run(self: Arc<Self>) {
        loop {
            let now = Instant::now();
            let (waiting, timeout) = self.state.lock().start_round(now, self.timeout());
            if waiting.is_empty() {
                return;
            }
            if self.pace.is_far() {
                let rounds = self.clone();
                tokio::spawn(async move { rounds.serve(waiting, timeout).await });
                tokio::time::sleep(self.pace.majority_round_trip() / FAR_ROUNDS).await;
            } else {
                self.serve(waiting, timeout).await;
            }
        }
    }

    /// Runs one round for reads that arrived before it.
    async fn serve(&self, mut waiting: Vec<Waiter>, timeout: Duration) {
        let result = self.confirm(timeout).await;
        if is_planted(Bug::JoinRunningRound) {
            waiting.append(&mut self.state.lock().waiting);
        }
        for waiter in waiting {
            // The caller may have timed out.
            let _ = waiter.send(result.clone());
        }
    }

    async fn confirm(&self, timeout: Duration) -> Result<Barrier, ReadError> {
        let leader = self.raft.server_metrics().borrow_watched().current_leader;
        match leader {
            Some(leader) if leader != self.member.id => {
                self.confirm_via_leader(node_of(leader), timeout).await
            }
            Some(_) | None => self.confirm_as_leader(timeout).await,
        }
    }

    /// The leader's round: a majority confirms that no newer leader has been elected.
    ///
    /// Only responses to [`ReadRounds::collect_witnesses`] count. openraft's lease and heartbeats may predate the read.
    async fn confirm_as_leader(&self, timeout: Duration) -> Result<Barrier, ReadError> {
        let round = async {
            let round = tokio::time::timeout(timeout, self.round());
            // Later reads wait for this round, so it must end when another node can serve them.
            tokio::select! {
                biased;
                result = round => result.unwrap_or(Err(ReadError::NoMajority)),
                hint = leader_calls::next_leader(&self.raft, node_of(self.member.id)) => {
                    Err(ReadError::NotLeader { hint })
                }
            }
        };
        if FaultyLeases::are_planted() {
            let applied = self.member.applied.borrow().index;
            let commit_index = applied.max(self.replication.sent_commit_index());
            Box::pin(self.faulty_leases.wrap_round(&self.raft, self.member.id, commit_index, round))
                .await
        } else {
            round.await
        }
    }

    /// This leader's state, if a follower's request confirms it.
    fn state_confirmed_by(&self, request: &wire::ReadIndexRequest) -> Option<LeaderState> {
        if self.replication.is_muted.load(Ordering::Relaxed) || FaultyLeases::are_planted() {
            return None;
        }
        self.leader_state().filter(|state| state.is_confirmed_by(self.member.id, request))
    }

    /// Returns the read index without a round, if a follower's request confirms this leader.
    async fn confirm_by_request(&self, request: &wire::ReadIndexRequest) -> Option<Barrier> {
        let leader_state = self.state_confirmed_by(request)?;
        // This policy sends no message. Safety does not depend on its lease.
        let read = self.raft.get_read_log_id(ReadPolicy::LeaseRead).await;
        let (read, _applied) = read.ok()?;
        // The term or the membership may have changed meanwhile.
        (self.leader_state()? == leader_state).then(|| Barrier::at(read.log_id()))
    }

    /// One attempt of a leader that has applied its whole log. It is not repeated, because openraft must
    /// learn if the leader was deposed.
    async fn idle_round(&self) -> Option<Barrier> {
        let leader_state = self.leader_state()?;
        let barrier = self.member.idle_read_index(leader_state.term())?;
        let witnesses = self.collect_witnesses(&leader_state).await?;
        (self.leader_state()? == leader_state).then_some(Barrier { witnesses, ..barrier })
    }

    /// Retries until a majority has responded, as long as this node is the leader.
    async fn round(&self) -> Result<Barrier, ReadError> {
        if !self.must_renew_lease.swap(false, Ordering::Relaxed)
            && let Some(barrier) = self.idle_round().await
        {
            return Ok(barrier);
        }
        // Boxed, to keep the task of the other rounds small.
        Box::pin(self.round_with_openraft()).await
    }

    async fn round_with_openraft(&self) -> Result<Barrier, ReadError> {
        loop {
            let leader_state = self.leader_state();
            let (barrier, witnesses) = futures::join!(self.read_index(), async {
                match &leader_state {
                    Some(leader_state) => self.collect_witnesses(leader_state).await,
                    None => None,
                }
            });
            let barrier = barrier?;
            // The membership, and with it the quorum, may have changed during the round.
            if let Some(witnesses) = witnesses
                && self.leader_state() == leader_state
            {
                return Ok(Barrier { witnesses, ..barrier });
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    fn timeout(&self) -> Duration {
        ROUND_TIMEOUT + 2 * self.pace.rpc_margin()
    }

    /// The current vote and voters, if this node is the leader and is not transferring leadership.
    fn leader_state(&self) -> Option<LeaderState> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        // The metrics show the vote on disk, which a new leader marks as committed only afterwards.
        let is_leader = metrics.current_leader == Some(self.member.id) && metrics.vote.committed;
        let is_transferring = self.transfer_term.load(Ordering::Relaxed) == metrics.current_term;
        (is_leader && !is_transferring).then(|| LeaderState {
            vote: metrics.vote,
            voters: membership.get_joint_config().clone(),
        })
    }

    /// The read index: the commit index, or the index of the leader's first entry.
    async fn read_index(&self) -> Result<Barrier, ReadError> {
        // Any acknowledgement within openraft's lease suffices, including that of a heartbeat in flight.
        let within_lease = LinearizerOption::new(None, true);
        match self.raft.get_read_linearizer(within_lease).await {
            Ok(read) => Ok(Barrier::at(read.read_log_id().log_id())),
            Err(RaftError::APIError(error)) => Err(match error {
                LinearizableReadError::ForwardToLeader(forward) => {
                    ReadError::NotLeader { hint: forward.leader_id.map(node_of) }
                }
                LinearizableReadError::QuorumNotEnough(_) => ReadError::NoMajority,
            }),
            Err(RaftError::Fatal(_)) => Err(ReadError::Stopped),
        }
    }

    /// Sends voters an empty AppendEntries. A voter that accepts it has seen no higher term, so a
    /// majority proves that no newer leader existed when this was called (Ongaro's dissertation, 6.4).
    /// Voters outside the fastest majority of a recent round are asked only if that majority is late.
    async fn collect_witnesses(&self, leader_state: &LeaderState) -> Option<Witnesses> {
        let mut witnesses = Witnesses::default();
        if is_planted(Bug::LeaseReads) {
            return Some(witnesses);
        }
        // These appends would keep followers from electing another leader.
        if self.replication.is_muted.load(Ordering::Relaxed) {
            return None;
        }
        let append = wire::AppendRequest {
            vote: Some(vote_to_wire(&leader_state.vote)),
            is_confirmation: true,
            ..wire::AppendRequest::default()
        };
        let timeout = RESEND_AFTER + 2 * self.pace.rpc_margin();
        let voters: BTreeSet<u64> = leader_state.voters.iter().flatten().copied().collect();
        let fastest = self.fastest_majority.lock().clone();
        let fastest = fastest.filter(|(chosen, _)| chosen.elapsed() < FASTEST_MAJORITY_TTL);
        let fastest = fastest.map(|(_, members)| members);
        let mut responses: FuturesUnordered<_> = voters
            .into_iter()
            .filter(|id| *id != self.member.id)
            .map(|voter| {
                let is_spare = fastest.as_ref().is_some_and(|it| !it.contains(&voter));
                let to = (node_of(voter), generation_of(voter));
                let (class, body) = (Class::Consensus, Body::Append(append.clone()));
                async move {
                    if is_spare {
                        tokio::time::sleep(HEDGE_DELAY + 2 * self.pace.majority_round_trip()).await;
                    }
                    let response = self.calls.call_replica(to, class, self.range.0, body, timeout);
                    (voter, response.await)
                }
            })
            .collect();
        let mut confirmed = BTreeSet::from([self.member.id]);
        while !leader_state.is_majority(&confirmed) {
            match responses.next().await {
                Some((voter, Ok(Body::AppendResponse(response))))
                    if response.kind() == Kind::Success =>
                {
                    confirmed.insert(voter);
                    witnesses.add(node_of(voter), response.overlay_mark);
                }
                Some(_) => {}
                None => return None,
            }
        }
        if fastest.as_ref() != Some(&confirmed) {
            *self.fastest_majority.lock() = Some((Instant::now(), confirmed));
        }
        Some(witnesses)
    }

    /// A follower's round: asks the leader for the read index.
    async fn confirm_via_leader(
        &self,
        leader: NodeId,
        timeout: Duration,
    ) -> Result<Barrier, ReadError> {
        if self.replication.unreachable_leader.load(Ordering::Relaxed) == leader.0 {
            return Err(ReadError::NotLeader { hint: None });
        }
        let group = (&self.raft, &*self.calls, self.range);
        let request = Body::ReadIndex(wire::ReadIndexRequest {
            member: self.member.id,
            voted_term: self.member.voted_term.load(Ordering::Acquire),
        });
        let response = leader_calls::call_leader(group, leader, request, timeout).await?;
        let wire::LogId { term, index: read_index } = response.log_id.unwrap_or_default();
        let mut barrier = Barrier::new(term, read_index);
        for node in response.witnesses {
            barrier.witnesses.add(NodeId(node), response.overlay_mark);
        }
        Ok(barrier)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::path::Path;

    use bytes::Bytes;
    use quorate_storage::disk::SimDisk;
    use quorate_storage::log::{LogEntry, LogIdentity, LogOptions, NodeLog};

    use super::*;

    #[tokio::test]
    async fn the_log_end_is_the_read_index_only_for_an_idle_and_current_leader() {
        let identity = LogIdentity { cluster: [0; 16], node: 1 };
        let (disk, options) = (Arc::new(SimDisk::new()), LogOptions::small(64 << 10));
        let log = NodeLog::open(disk, Path::new("/log"), identity, options).unwrap();
        let entry = LogEntry { term: 7, index: 5, payload: Bytes::new() };
        log.group(1).append(vec![entry], Box::new(drop));
        let read_index = |term, voted_term, (applied_term, index)| {
            let applied = watch::Sender::new(AppliedState {
                term: applied_term,
                index,
                ..AppliedState::default()
            });
            let member = Member {
                id: 1,
                voted_term: Arc::new(AtomicU64::new(voted_term)),
                log: log.group(1),
                applied: applied.subscribe(),
            };
            member.idle_read_index(term).map(|it| it.read_index)
        };
        assert_eq!(read_index(7, 7, (7, 5)), Some(5));
        assert_eq!(read_index(7, 7, (7, 4)), None, "an entry is not applied");
        assert_eq!(read_index(7, 8, (7, 5)), None, "it has voted since");
        assert_eq!(read_index(8, 8, (7, 5)), None, "its term has no entry");
    }

    #[test]
    fn a_round_ends_by_the_deadlines_that_it_covers() {
        let (mut state, start) = (State::default(), Instant::now());
        let seconds = Duration::from_secs;
        state.start_round(start, seconds(2));
        let covered =
            [3, 7, 5, 6].map(|it| state.try_cover(start + seconds(it), start, seconds(1)));
        assert_eq!(covered, [false, true, true, true]);
        // The network has become much slower.
        let mut timeout_at = |it| state.start_round(start + seconds(it), seconds(9)).1;
        assert_eq!(timeout_at(2), seconds(3));
        assert_eq!(timeout_at(5), seconds(9));
    }

    #[test]
    fn a_request_confirms_the_leader_only_if_the_two_are_a_majority() {
        let cases: [(&[&[u64]], u64, bool); 7] = [
            (&[&[1, 2, 3]], 2, true),
            (&[&[1, 2, 3]], 1, false),
            (&[&[1, 2, 3]], 4, false),
            (&[&[1, 2, 3, 4]], 2, false),
            (&[&[1, 2, 3, 4, 5]], 2, false),
            (&[&[1, 2, 3], &[1, 2, 4]], 2, true),
            (&[&[1, 2, 3], &[1, 2, 4]], 3, false),
        ];
        for (voters, member, expected) in cases {
            let leader = LeaderState {
                vote: Vote::new_committed(7, 1),
                voters: voters.iter().map(|set| set.iter().copied().collect()).collect(),
            };
            let request = wire::ReadIndexRequest { member, voted_term: 7 };
            assert_eq!(leader.is_confirmed_by(1, &request), expected, "{voters:?}, {member}");
        }
    }
}
