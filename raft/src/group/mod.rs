//! One replica of one range, as the gateway uses it: proposals, reads and apply progress.

pub(crate) mod backpressure;
pub(crate) mod backup_pages;
pub(crate) mod claims;
mod closed_timestamp;
pub(crate) mod committed_reader;
pub(crate) mod committed_view;
pub(crate) mod delegated_snapshots;
mod earlier_attempts;
pub(crate) mod expired_values;
mod faulty_leases;

mod flush_ahead;
mod lagging;
mod leader_calls;
pub(crate) mod leadership;
pub(crate) mod lease_renewals;
pub(crate) mod lease_timer;
pub(crate) mod load;
pub(crate) mod majority_writes;
pub(crate) mod membership;
mod missed_touches;
pub(crate) mod overdue_values;
pub(crate) mod phase;
pub(crate) mod proposals;
pub(crate) mod quota_claims;
pub(crate) mod range_options;
pub(crate) mod read_index;
pub(crate) mod read_lease;
pub(crate) mod readers;
pub(crate) mod rebalance_state;
mod replace_voter;
pub(crate) mod report;
pub(crate) mod required_options;
pub(crate) mod reservations;
mod revision_time;
mod snapshot_attempts;
pub(crate) mod space_gate;
mod timers;
mod waits;
pub(crate) mod write_gate;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason, ForwardToLeader};
use openraft::metrics::{RaftMetrics, RaftServerMetrics};
use openraft::type_config::alias::WatchReceiverOf;
use quorate_cluster::catalog::CatalogView;
use quorate_cluster::node_clock::NodeClock;
use quorate_cluster::replica_ids::node_of;
use quorate_cluster::transport::ENTRY_MAX_BYTES;
use quorate_proto::internal::Command;
use quorate_storage::engine::RangeTable;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{LeaseId, NodeId, RangeId, Revision, probe};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;
use tracing_mutex::parkinglot::raw::RwLockReadGuard;

use crate::consensus::key_counts::KeyCounter;
use crate::consensus::network::{NetworkFactory, ReplicationState};
use crate::consensus::pace::Pace;
use crate::consensus::recent_events::Subscriber;
use crate::consensus::state_machine::{AppliedState, RangeMachine, SharedState};
use crate::consensus::types::{CommandBytes, Consensus, LogId, Vote, vote_to_wire};
use crate::group::backpressure::{RangePressure, WriteThrottle};
use crate::group::claims::Claims;
use crate::group::delegated_snapshots::DelegatedTransfers;
use crate::group::leadership::Leadership;
use crate::group::lease_renewals::Renewals;
use crate::group::lease_timer::{DueCommands, LeaseTimer};
use crate::group::load::Load;
use crate::group::proposals::{Batching, Proposals};
use crate::group::read_index::{Barrier, ReadRounds};
use crate::group::read_lease::ReadLeaseState;
use crate::group::rebalance_state::{RequestOrigins, SizeEstimate, SplitState};
use crate::group::reservations::{QueueTicket, ReservationQueue};
use crate::group::space_gate::DiskFull;
use crate::group::write_gate::WriteGate;
use crate::machine::etcd::Revisions;
use crate::machine::footprint::Footprint;
use crate::machine::leases::{Lease, LeaseKey};
use crate::machine::{Applied, ApplyOutcome, ApplyRefusal};

pub(crate) type RangeRaft = Raft<Consensus, RangeMachine>;

/// For [`Bug::AcknowledgeBeforeMajority`]: long enough to get a rejection, too short to reach a majority.
const FAULTY_TIMEOUT: Duration = Duration::from_micros(50);

const ENDED: ApplyOutcome = ApplyOutcome::Refused(ApplyRefusal::Ended);
const RESERVED: ApplyOutcome = ApplyOutcome::Refused(ApplyRefusal::Reserved);

/// A committed command and its result.
#[derive(Clone, Debug, PartialEq)]
pub struct CommittedProposal {
    /// The result of applying the command.
    pub applied: Applied,
    /// Index of its entry.
    pub index: u64,
    /// The followers that had it on disk when it was applied here.
    pub followers: Vec<NodeId>,
    /// Time from proposal to result.
    pub consensus: Duration,
}

/// Why a command was not committed, or is not known to be.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This replica is not the leader. No effect.
    #[error("this replica is not the range's leader")]
    NotLeader {
        /// The presumed leader.
        hint: Option<NodeId>,
    },
    /// The command was proposed, and may or may not be committed.
    #[error("the outcome is unknown")]
    Unknown,
    /// The leader cannot reach a majority. No effect.
    #[error("a majority of the range's replicas is unreachable")]
    NoMajority,
    /// The replica has stopped. No effect.
    #[error("the replica has stopped")]
    Stopped,
    /// The entry is too large for a message between nodes. No effect.
    #[error(
        "the log entry is {bytes} bytes, which exceeds the limit of {ENTRY_MAX_BYTES}; send smaller requests"
    )]
    TooLarge {
        /// Size of the entry, in bytes.
        bytes: usize,
    },
    /// Flushes do not keep up with writers, and memory is full. No effect.
    #[error("unflushed writes have reached the memory limit of {limit_bytes} bytes")]
    Overloaded {
        /// The limit on unflushed data, in bytes.
        limit_bytes: usize,
    },
    /// A replica has no space for the data that the command adds. No effect.
    #[error(transparent)]
    DiskFull(#[from] DiskFull),
    /// An unfinished cross-range transaction has reserved one of the command's keys. No effect.
    #[error("a key is reserved by a transaction whose outcome this replica does not know yet")]
    Reserved,
}

/// Why a read could not be confirmed. Reads have no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This replica is not the leader and could not reach the leader.
    #[error("this replica cannot reach the range's leader")]
    NotLeader {
        /// The presumed leader.
        hint: Option<NodeId>,
    },
    /// The leader cannot reach a majority.
    #[error("a majority of the range's replicas is unreachable")]
    NoMajority,
    /// The deadline passed.
    #[error("timed out while confirming the read")]
    TimedOut,
    /// The replica has stopped.
    #[error("the replica has stopped")]
    Stopped,
}

/// State that is at least as new as everything acknowledged before the read began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadPoint {
    /// Revision of the last command applied on this replica.
    pub revision: Revision,
    /// This replica has applied at least up to this index.
    pub index: u64,
}

/// A replica of a range on this node. Cheap to share behind an `Arc`.
pub struct Group {
    pub(crate) range: RangeId,
    pub(crate) node: NodeId,
    /// This replica's Raft member ID.
    pub(crate) id: u64,
    /// The target voters of a membership change that this replica is driving.
    pub(crate) new_voters: Mutex<Option<BTreeSet<u64>>>,
    /// Non-voting members that must keep receiving the log, such as those that still have data to hand off.
    pub(crate) kept_learners: Mutex<BTreeSet<u64>>,
    /// Progress of a split, while this replica is the leader.
    pub(crate) split_state: SplitState,
    /// The range's last measured size.
    pub(crate) size_estimate: SizeEstimate,
    /// Request rate and key sample.
    pub(crate) load: Load,
    pub(crate) raft: RangeRaft,
    /// Kept here because every request reads the leader, and subscribing costs more than reading.
    pub(crate) server_metrics: WatchReceiverOf<Consensus, RaftServerMetrics<Consensus>>,
    pub(crate) metrics: WatchReceiverOf<Consensus, RaftMetrics<Consensus>>,
    pub(crate) catalog: watch::Receiver<Arc<CatalogView>>,
    /// The phase when [`Group::phase`] was last called.
    pub(crate) phase: Mutex<phase::Phase>,
    pub(crate) shared: SharedState,
    pub(crate) network: NetworkFactory,
    pub(crate) clock: Arc<NodeClock>,
    pub(crate) proposals: Proposals,
    pub(crate) read_rounds: Arc<ReadRounds>,
    pub(crate) lease: ReadLeaseState,
    /// Pauses of writes for scans of several ranges.
    pub(crate) gate: WriteGate,
    /// The revision that the background task closes next; `None`: no such task is running.
    pub(crate) next_to_close: Mutex<Option<Revision>>,
    /// See [`Group::record_confirmation`].
    pub(crate) confirmed_at: Mutex<Option<Instant>>,
    /// Caches [`Group::has_applied_own_addition`].
    pub(crate) is_addition_applied: AtomicBool,
    /// The leader's commit index when this replica was still empty; see [`Group::is_filling`].
    pub(crate) fill_index: AtomicU64,
    pub(crate) required_options: Mutex<required_options::RequiredOptions>,
    /// Where the leader's requests come from.
    pub(crate) request_origins: RequestOrigins,
    /// Snapshots that this replica sends on the leader's behalf.
    pub(crate) delegated_transfers: DelegatedTransfers,
    pub(crate) replication: Arc<ReplicationState>,
    pub(crate) leadership: Leadership,
    /// Held while a snapshot is installed.
    pub(crate) installing: tokio::sync::Mutex<()>,
    /// The term of the latest vote, including one that is still being synced.
    pub(crate) voted_term: Arc<AtomicU64>,
    /// The term of the latest leader whose entries this replica has refused, because its disk was stalled.
    pub(crate) refused_term: AtomicU64,
    /// Scales the configured Raft timings to the network.
    pub(crate) pace: Arc<Pace>,
    /// Whether the group is quiesced: timers are off because it is idle and all replicas are caught up.
    pub(crate) quiesced: AtomicBool,
    /// The node's ranges that its background tasks visit in every round.
    pub(crate) active_ranges: Arc<Mutex<BTreeSet<RangeId>>>,
    pub(crate) readers: readers::Readers,
    /// The term in which the group last quiesced. Locked while timers are switched on or off.
    pub(crate) quiesced_term: Mutex<u64>,
    /// Lease expiry timers, while this replica is the leader.
    pub(crate) lease_timer: Mutex<LeaseTimer>,
    pub(crate) renewals: Renewals,
    /// Writes waiting for keys that transactions have reserved.
    pub(crate) queue: ReservationQueue,
    pub(crate) overdue_wait: overdue_values::OverdueWait,
    /// Unique index terms claimed by in-flight writes.
    pub(crate) claims: Claims,
    pub(crate) quota_claims: Mutex<quota_claims::QuotaClaims>,
    pub(crate) backlog: Arc<WriteThrottle>,
    /// The lease timer's time origin.
    pub(crate) opened_at: Instant,
    /// Activity counter. Node maintenance compares it with its previous value to detect idleness.
    pub(crate) activity: AtomicU64,
}

quorate_types::send_and_sync!(
    Group: range, node, id, new_voters, kept_learners, split_state,
    size_estimate, load, raft, server_metrics, shared, network, clock,
    proposals, read_rounds, lease, gate, next_to_close, confirmed_at, is_addition_applied,
    fill_index, required_options, request_origins, delegated_transfers, replication, leadership,
    installing, voted_term, refused_term, pace, quiesced, quiesced_term, lease_timer, renewals, queue, claims,
    quota_claims, backlog, opened_at, activity, overdue_wait, metrics, catalog, phase,
    active_ranges, readers,
);

impl std::fmt::Debug for Group {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Group").field("range", &self.range).finish_non_exhaustive()
    }
}

impl Group {
    /// The ID of this replica's range.
    pub fn range_id(&self) -> RangeId {
        self.range
    }

    /// Checks the state machine's invariants.
    ///
    /// # Errors
    /// A description of the violated invariant.
    #[doc(hidden)]
    pub fn validate(&self) -> Result<(), String> {
        self.shared.machine.lock().validate()
    }

    /// openraft's latest metrics. It cannot publish newer ones until the guard is dropped.
    pub(crate) fn metrics(&self) -> RwLockReadGuard<'_, RaftMetrics<Consensus>> {
        self.metrics.borrow_watched()
    }

    /// Stops Raft on this replica. Its data stays on disk.
    pub(crate) async fn shut_down(self: Arc<Self>) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(range = %self.range, %error, "failed to shut down replica");
        }
    }

    /// The term in which this replica believes it is the leader, if any.
    pub fn leader_term(&self) -> Option<u64> {
        let metrics = self.metrics();
        let is_leader = metrics.current_leader == Some(self.id);
        is_leader.then_some(metrics.current_term)
    }

    /// Whether this replica believes it is the leader. This may be stale; reads and writes verify it.
    pub fn is_leader(&self) -> bool {
        self.leader_id() == Some(self.id)
    }

    /// The presumed leader.
    pub fn leader(&self) -> Option<NodeId> {
        // A leader ID for this node's lost disk refers to a replica that no longer exists.
        let leader = self.leader_id().filter(|id| *id == self.id || node_of(*id) != self.node);
        leader.map(node_of)
    }

    fn leader_id(&self) -> Option<u64> {
        let metrics = self.server_metrics.borrow_watched();
        // openraft does nothing else while it syncs a vote, so on a stalled disk its metrics go stale.
        let voted_term = self.voted_term.load(Ordering::Acquire);
        let newest_term = voted_term.max(self.refused_term.load(Ordering::Relaxed));
        metrics.current_leader.filter(|_| newest_term <= vote_to_wire(&metrics.vote).term)
    }

    /// Whether this replica has accepted the leader with this vote, and has not voted in a later term.
    pub(crate) fn follows(&self, leader: &Vote) -> bool {
        self.stored_vote() == *leader
            && self.voted_term.load(Ordering::Acquire) == vote_to_wire(leader).term
    }

    /// The last vote that this replica has synced to disk.
    pub(crate) fn stored_vote(&self) -> Vote {
        self.server_metrics.borrow_watched().vote
    }

    /// The member ID of a node's current replica in this group.
    pub(crate) fn member_id(&self, node: NodeId) -> u64 {
        let mut voters = self.raft.voter_ids().filter(|id| node_of(*id) == node);
        voters.next().unwrap_or(node.0)
    }

    /// The table with the replica's keys.
    pub fn table(&self) -> &RangeTable {
        &self.shared.table
    }

    /// How far this replica has applied.
    pub fn applied(&self) -> AppliedState {
        *self.shared.applied.borrow()
    }

    /// Whether this replica has applied a split or merge that moved the range's keys to its successors.
    pub fn has_ended(&self) -> bool {
        self.applied().has_ended
    }

    /// The revision of the last command applied here.
    pub fn applied_revision(&self) -> Revision {
        self.applied().revision
    }

    /// The closed timestamp: no further write commits at or below it, so reads at it are complete.
    pub fn closed(&self) -> Revision {
        self.applied().closed
    }

    /// Subscribes to changes of the applied position.
    pub fn watch_applied(&self) -> watch::Receiver<AppliedState> {
        self.readers.record();
        self.shared.applied.subscribe()
    }

    /// Subscribes to committed changes. From now on, recent events are kept in memory.
    pub fn subscribe(&self) -> Subscriber {
        if let Some(subscriber) = self.shared.feed.subscribe_if_active() {
            return subscriber;
        }
        // Subscribe under the lock, so that the subscriber never sees part of a batch.
        let machine = self.shared.machine.lock();
        self.shared.feed.subscribe(machine.closed(), machine.complete_revision())
    }

    /// Whether the range has subscribers, or had some recently.
    pub(crate) fn has_subscribers(&self) -> bool {
        self.shared.feed.is_active()
    }

    /// Proposes a command and waits until it is applied on this replica, which must be the leader.
    ///
    /// Sets the command's `proposed` field. Waits for keys that a transaction has reserved.
    pub fn propose(
        &self,
        command: Command,
        deadline: Instant,
    ) -> impl Future<Output = Result<CommittedProposal, ProposeError>> + Send + '_ {
        self.propose_or_wait(command, true, deadline)
    }

    /// Like `propose`, but fails instead of waiting if a key is reserved.
    pub fn propose_no_wait(
        &self,
        command: Command,
        deadline: Instant,
    ) -> impl Future<Output = Result<CommittedProposal, ProposeError>> + Send + '_ {
        self.propose_or_wait(command, false, deadline)
    }

    fn propose_or_wait(
        &self,
        mut command: Command,
        waits_for_keys: bool,
        deadline: Instant,
    ) -> impl Future<Output = Result<CommittedProposal, ProposeError>> + Send + '_ {
        let started = Instant::now();
        self.wake();
        self.set_time(&mut command);
        // Encode before creating the future, so that it holds only the encoded bytes.
        let bytes = CommandBytes::encode(&command);
        let footprint = command.operation.as_ref().map(Footprint::of).unwrap_or_default();
        self.load.count_command(&footprint);
        let is_throttled = self.range != RangeId::META && footprint.is_throttled();
        let is_queued = self.queue.must_queue(command.operation.as_ref());
        let is_gated = footprint.is_gated();
        let needs_space =
            self.backlog.space.is_active() && self.range != RangeId::META && footprint.adds_data();
        drop(command);
        let admission =
            Admission { needs_space, is_throttled, is_queued, is_gated, waits_for_keys };
        self.commit_proposal(bytes, admission, started, deadline)
    }

    /// The common path of all proposals. Rejects entries that are too large to replicate and applies
    /// backpressure.
    async fn commit_proposal(
        &self,
        bytes: CommandBytes,
        admission: Admission,
        started: Instant,
        deadline: Instant,
    ) -> Result<CommittedProposal, ProposeError> {
        if bytes.len() > ENTRY_MAX_BYTES {
            let bytes = bytes.len();
            return Err(ProposeError::TooLarge { bytes });
        }
        if admission.is_throttled {
            let pressure = RangePressure {
                followers_percent: self.replication.majority_memory(),
                is_draining: self.split_state.is_draining.load(Ordering::Relaxed),
            };
            let held = self.backlog.throttle(bytes.len(), pressure, deadline);
            held.await
                .map_err(|full| ProposeError::Overloaded { limit_bytes: full.limit_bytes })?;
        }
        if admission.needs_space {
            Box::pin(self.admit_data(bytes.len(), deadline)).await?;
        }
        let _permit =
            if admission.is_gated { Some(self.admit_write(started, deadline).await) } else { None };
        let mut refusals = 0;
        let mut ticket: Option<QueueTicket<'_>> = None;
        if admission.is_queued {
            ticket = Some(self.wait_in_queue(&bytes, admission, None, deadline).await?);
        }
        loop {
            let submit = async {
                if admission.is_throttled
                    && let Some(options) = self.missing_options()
                {
                    Box::pin(self.submit(options, deadline)).await?;
                }
                self.submit(bytes.clone(), deadline).await
            };
            match submit.await {
                // Boxed: this is rare, and every write's future would be as large.
                Err(SubmitError::LeaseExpired) => {
                    Box::pin(self.reconfirm_leadership(refusals, deadline)).await?;
                    refusals += 1;
                }
                Err(SubmitError::Final(error)) => return Err(error),
                // Commands after the range's end have no effect.
                Ok((applied, _)) if applied.outcome == ENDED => {
                    probe!("split: command after the end of its range");
                    return Err(ProposeError::Stopped);
                }
                Ok((applied, _)) if applied.outcome == RESERVED => {
                    probe!("transaction: write met a reserved key");
                    ticket =
                        Some(self.wait_in_queue(&bytes, admission, ticket.take(), deadline).await?);
                }
                Ok((applied, entry)) => {
                    return Ok(CommittedProposal {
                        applied,
                        index: entry.map_or(0, |entry| entry.index),
                        followers: entry
                            .map_or(Vec::new(), |id| self.replication.followers_with(&id)),
                        consensus: started.elapsed(),
                    });
                }
            }
        }
    }

    /// Waits until the command's keys are neither reserved nor awaited by an earlier command.
    async fn wait_in_queue<'a>(
        &'a self,
        bytes: &CommandBytes,
        admission: Admission,
        ticket: Option<QueueTicket<'a>>,
        deadline: Instant,
    ) -> Result<QueueTicket<'a>, ProposeError> {
        if !admission.waits_for_keys {
            return Err(ProposeError::Reserved);
        }
        let command = bytes.decode().map_err(|_| ProposeError::Reserved)?;
        // Boxed: this is rare, and every write's future would be as large.
        Box::pin(self.await_turn(command.operation.as_ref(), ticket, deadline)).await
    }

    async fn submit(
        &self,
        bytes: CommandBytes,
        deadline: Instant,
    ) -> Result<(Applied, Option<LogId>), SubmitError> {
        let batching = if self.pace.is_far() {
            Batching::Never
        } else if self.replication.is_congested.load(Ordering::Relaxed) {
            Batching::Congested
        } else {
            Batching::UnderLoad
        };
        let refused_term = self.refused_term.load(Ordering::Relaxed);
        let sent = self.proposals.send(bytes, batching).await;
        let (receiver, _awaited) = sent.ok_or(ProposeError::Stopped)?;
        if is_planted(Bug::AcknowledgeBeforeLog) && self.is_leader() {
            return Ok((Applied::nothing(Revision::ZERO), None));
        }
        let is_hasty = is_planted(Bug::AcknowledgeBeforeMajority);
        let deadline =
            if is_hasty { deadline.min(Instant::now() + FAULTY_TIMEOUT) } else { deadline };
        let received = tokio::select! {
            biased;
            received = tokio::time::timeout_at(deadline, receiver) => received,
            () = self.await_refused_successor(refused_term) => return Err(ProposeError::Unknown.into()),
        };
        let result = match received {
            Ok(Ok(result)) => result,
            Err(_) if is_hasty => return Ok((Applied::nothing(Revision::ZERO), None)),
            Ok(Err(_)) | Err(_) => return Err(ProposeError::Unknown.into()),
        };
        match result {
            Ok(response) => {
                let applied = response.data.applied.ok_or(ProposeError::Unknown)?;
                Ok((*applied, Some(response.log_id)))
            }
            Err(ClientWriteError::ForwardToLeader(forward)) => Err(to_submit_error(&forward)),
            Err(
                ClientWriteError::LogEntryDiscarded(_)
                | ClientWriteError::ChangeMembershipError(_)
                | ClientWriteError::PreconditionFailed(_),
            ) => Err(SubmitError::Final(ProposeError::Unknown)),
        }
    }

    /// A leader that was quiesced or partitioned rejects writes until a majority has responded again. One
    /// confirmation round is normally enough, so this sleeps only after a repeated rejection.
    async fn reconfirm_leadership(
        &self,
        refusals: u32,
        deadline: Instant,
    ) -> Result<(), ProposeError> {
        match tokio::time::timeout_at(deadline, self.read_rounds.join_and_renew_lease()).await {
            Ok(Ok(_)) if refusals == 0 => {}
            Ok(Ok(_)) => tokio::time::sleep(read_index::RETRY_PAUSE).await,
            Ok(Err(ReadError::NotLeader { hint })) => {
                return Err(ProposeError::NotLeader { hint });
            }
            Ok(Err(ReadError::Stopped)) => return Err(ProposeError::Stopped),
            Ok(Err(ReadError::NoMajority | ReadError::TimedOut)) | Err(_) => {
                return Err(ProposeError::NoMajority);
            }
        }
        Ok(())
    }

    /// Waits until this replica can serve a linearizable read: on return, it has applied every write
    /// acknowledged before the call. Concurrent calls share a confirmation round, but only one that starts
    /// after they arrived (ReadIndex; Ongaro's dissertation, 6.4).
    pub async fn read_barrier(&self, deadline: Instant) -> Result<ReadPoint, ReadError> {
        let at = self.confirm_read(deadline).await?;
        self.await_transactions(None, at, deadline).await
    }

    /// The read barrier for a single key.
    ///
    /// # Errors
    /// As [`Group::read_barrier`].
    pub async fn read_barrier_for_key(
        &self,
        key: &[u8],
        deadline: Instant,
    ) -> Result<ReadPoint, ReadError> {
        let at = self.confirm_read(deadline).await?;
        self.await_transactions(Some(key), at, deadline).await
    }

    /// Waits until this replica has applied every entry committed before the call.
    async fn confirm_read(&self, deadline: Instant) -> Result<AppliedState, ReadError> {
        self.wake();
        let barrier = self.read_rounds.join_until(deadline).await?;
        if is_planted(Bug::ReadBeforeApplied) {
            return Ok(self.applied());
        }
        self.await_applied(barrier, deadline).await
    }

    async fn await_applied(
        &self,
        barrier: Barrier,
        deadline: Instant,
    ) -> Result<AppliedState, ReadError> {
        let at = self.applied();
        if barrier.is_reached(&at) {
            return Ok(at);
        }
        self.wait_applied_until(|at| barrier.is_reached(at), deadline).await
    }

    /// Waits until the applied position satisfies `predicate`.
    pub(crate) async fn wait_applied_until(
        &self,
        predicate: impl FnMut(&AppliedState) -> bool,
        deadline: Instant,
    ) -> Result<AppliedState, ReadError> {
        let mut watch = self.shared.applied.subscribe();
        match tokio::time::timeout_at(deadline, watch.wait_for(predicate)).await {
            Ok(Ok(at)) => Ok(*at),
            Ok(Err(_)) => Err(ReadError::Stopped),
            Err(_) => Err(ReadError::TimedOut),
        }
    }

    /// Returns a lease owned by this range, as applied on this replica, and its remaining time.
    pub fn lease(&self, id: LeaseId) -> Option<(Lease, Duration)> {
        let lease = *self.shared.machine.lock().leases().get(id)?;
        let now = self.opened_at.elapsed();
        let size_estimate = self.lease_timer.lock().remaining(id, lease.renewed, now);
        // The timer starts shortly after the entry is applied.
        let remaining = size_estimate.unwrap_or(Duration::from_micros(lease.remaining));
        Some((lease, remaining))
    }

    /// The keys of this range that are attached to a lease, as applied on this replica.
    pub fn lease_keys(&self, name: LeaseKey) -> Vec<Bytes> {
        let machine = self.shared.machine.lock();
        machine.leases().keys_of(name).cloned().collect()
    }

    /// The lease that a version of a key was attached to. For a version that is older than the range's
    /// lease history, a later one.
    pub fn lease_at(&self, key: &Bytes, revision: Revision) -> Option<LeaseId> {
        self.shared.machine.lock().leases().lease_at(key, revision)
    }

    /// Up to `limit` leases that this range owns or has keys attached to, in ID order starting at `from`.
    pub fn leases_from(&self, from: LeaseId, limit: usize) -> Vec<LeaseKey> {
        self.shared.machine.lock().leases().all_from(from, limit)
    }

    /// Calls `read` with the revision counter of an etcd keyspace. The counter covers every write that is
    /// visible in the table.
    pub fn etcd<T>(&self, read: impl FnOnce(&Revisions) -> T) -> T {
        match self.shared.machine.lock().etcd() {
            Some(revisions) => read(revisions),
            None => read(&Revisions::default()),
        }
    }

    /// Starts to count the stored keys that existed at a revision. All writes up to it must have been applied.
    pub fn count_keys(&self, keys: std::ops::Range<Bytes>, at: Revision) -> KeyCounter<'_> {
        KeyCounter::new(&self.shared.table, &self.shared.key_counts, keys, at)
    }

    /// All leases that this range owns, as applied on this replica.
    pub fn lease_ids(&self) -> Vec<LeaseId> {
        self.shared.machine.lock().leases().ids().collect()
    }

    /// Up to `limit` leases after `after` that other ranges own and that keys of this range are attached to.
    pub fn foreign_leases(&self, after: Option<LeaseKey>, limit: usize) -> Vec<LeaseKey> {
        self.shared.machine.lock().leases().foreign(after, limit)
    }

    /// The lease commands to propose now. The leases of a read-only copy end in its source, so their timers
    /// start only when it is promoted.
    pub(crate) fn leases_due(&self, is_copy: bool) -> DueCommands {
        // Fast path: most ranges own no leases.
        if is_copy || self.shared.machine.lock().leases().is_empty() || !self.is_leader() {
            self.lease_timer.lock().reset();
            return DueCommands::default();
        }
        let term = self.metrics().current_term;
        let machine = self.shared.machine.lock();
        let now = self.opened_at.elapsed();
        self.lease_timer.lock().poll(now, term, machine.leases())
    }

    /// Extends `base_timeout`, a timeout for a low-latency network, by the time needed to reach the leader and for
    /// the leader to reach a majority.
    pub fn scaled_timeout(&self, base_timeout: Duration) -> Duration {
        base_timeout + 2 * self.pace.rpc_margin()
    }

    /// Whether the replica is quiesced: its timers are off because the range is idle.
    pub fn is_quiesced(&self) -> bool {
        self.quiesced.load(Ordering::Relaxed)
    }

    /// Transfers leadership to another voter, and waits until this replica is no longer the leader.
    ///
    /// # Errors
    ///
    /// [`ProposeError::Unknown`] if it is still the leader at the deadline.
    pub async fn transfer_leadership(
        &self,
        to: NodeId,
        deadline: Instant,
    ) -> Result<(), ProposeError> {
        self.wake();
        self.transfer_to_member(self.member_id(to), deadline).await
    }

    /// As [`Group::transfer_leadership`], but takes a member ID.
    pub(crate) async fn transfer_to_member(
        &self,
        member: u64,
        deadline: Instant,
    ) -> Result<(), ProposeError> {
        // The replica is already the leader, and a transfer would disable its reads for the rest of the term.
        if member == self.id {
            return Ok(());
        }
        self.release_lease(deadline).await;
        self.read_rounds.disable_for_term();
        self.start_transfer(member);
        let triggered = self.raft.trigger().transfer_leader(member).await;
        triggered.map_err(|_| ProposeError::Stopped)?;
        match tokio::time::timeout_at(deadline, self.until(|| !self.is_leader())).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(ProposeError::Stopped),
            Err(_) => Err(ProposeError::Unknown),
        }
    }
}

/// The conditions that a command waits for before it is proposed.
#[derive(Clone, Copy)]
struct Admission {
    /// Check the free space of the replicas.
    needs_space: bool,
    /// Wait while memory is full.
    is_throttled: bool,
    /// Earlier commands are waiting for one of its keys.
    is_queued: bool,
    /// Wait while a scan pauses writes.
    is_gated: bool,
    /// Wait for reserved keys instead of failing.
    waits_for_keys: bool,
}

/// Why one submission failed.
enum SubmitError {
    LeaseExpired,
    Final(ProposeError),
}

impl From<ProposeError> for SubmitError {
    fn from(error: ProposeError) -> Self {
        SubmitError::Final(error)
    }
}

fn to_submit_error(forward: &ForwardToLeader<Consensus>) -> SubmitError {
    if matches!(forward.reason, ForwardReason::LeaseExpired) {
        return SubmitError::LeaseExpired;
    }
    SubmitError::Final(ProposeError::NotLeader { hint: forward.leader_id.map(node_of) })
}
