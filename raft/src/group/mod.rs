//! One replica of one range, as the gateway sees it: propose, read, and how far it is.

pub(crate) mod claims;
mod closing;
pub(crate) mod committed_view;
pub(crate) mod compare;
mod leader_calls;
pub(crate) mod leadership;
pub(crate) mod lease_renewals;
pub(crate) mod lease_timer;
pub(crate) mod load;
pub(crate) mod pace;
pub(crate) mod proposals;
pub(crate) mod read_index;
pub(crate) mod read_lease;
pub(crate) mod recent_events;
pub(crate) mod reserved;
pub(crate) mod saving;
pub(crate) mod voters;
pub(crate) mod write_gate;
mod wrong_leases;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason, ForwardToLeader};
use parking_lot::Mutex;
use quorate_cluster::distances::Distances;
use quorate_cluster::node_clock::NodeClock;
use quorate_cluster::replica_ids::node_of;
use quorate_cluster::transport::{Calls, ENTRY_MAX_BYTES};
use quorate_proto::internal::Command;
use quorate_storage::engine::RangeTable;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{LeaseId, NodeId, RangeId, Revision};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::consensus::network::Acknowledged;
use crate::consensus::snapshot_nearby::Errands;
use crate::consensus::state_machine::{AppliedAt, RangeMachine, Shared};
use crate::consensus::types::{CommandBytes, Consensus, LogId, vote_to_wire};
use crate::group::claims::Claims;
use crate::group::leadership::Leadership;
use crate::group::lease_renewals::Renewals;
use crate::group::lease_timer::{Due, LeaseTimer};
use crate::group::load::Load;
use crate::group::pace::Pace;
use crate::group::proposals::Proposals;
use crate::group::read_index::{Barrier, Rounds};
use crate::group::read_lease::OwnLease;
use crate::group::recent_events::Subscriber;
use crate::group::reserved::{Queue, Turn};
use crate::group::write_gate::{WriteGate, is_gated};
use crate::machine::etcd::Revisions;
use crate::machine::leases::{Lease, LeaseName};
use crate::machine::{Applied, ApplyOutcome, ApplyRefusal};
use crate::node::auto_merge::Calm;
use crate::node::auto_split::Measured;
use crate::node::backlog::{Backlog, is_held};
use crate::node::merges::MergeState;
use crate::node::moves::MoveState;
use crate::node::splits::SplitState;
use crate::node::spread_leaders::Writers;

pub(crate) type RangeRaft = Raft<Consensus, RangeMachine>;

/// Pause before a leader that has its quorum's ear, and yet refused twice, is asked again.
const LEASE_RETRY_PAUSE: Duration = Duration::from_millis(5);
/// How often it is looked whether a leader that hands over has done so.
const MOVE_POLL: Duration = Duration::from_millis(10);
/// Enough for a refusal, too little for a majority: [`Bug::AcknowledgeBeforeMajority`].
const FAULTY_PATIENCE: Duration = Duration::from_micros(50);

const ENDED: ApplyOutcome = ApplyOutcome::Refused(ApplyRefusal::Ended);
const RESERVED: ApplyOutcome = ApplyOutcome::Refused(ApplyRefusal::Reserved);

/// A command that was committed, and what it did.
#[derive(Clone, Debug, PartialEq)]
pub struct Proposed {
    /// What apply answered.
    pub applied: Applied,
    /// Index of its entry.
    pub index: u64,
    /// The followers that had it on disk when it was applied here.
    pub followers: Vec<NodeId>,
    /// From proposing to the answer.
    pub consensus: Duration,
}

/// Why a command was not committed, or is not known to be.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This replica does not lead. No effect.
    #[error("this replica does not lead range")]
    NotLeader {
        /// Who is thought to.
        hint: Option<NodeId>,
    },
    /// It was handed to the log; whether it is committed is not known.
    #[error("the outcome is not known")]
    Unknown,
    /// The leader cannot reach a majority. No effect.
    #[error("no majority of the range answers")]
    NoMajority,
    /// The replica has stopped. No effect.
    #[error("the replica has stopped")]
    Stopped,
    /// No message between nodes would hold its entry. No effect.
    #[error(
        "it takes {bytes} bytes in the range's log, and an entry has at most {ENTRY_MAX_BYTES}; send less at a time"
    )]
    TooLarge {
        /// Size of the entry.
        bytes: usize,
    },
    /// Flushes do not keep up with writers, and memory is full. No effect.
    #[error("writes wait in memory for the disk, up to the limit of {limit_bytes} bytes")]
    Overloaded {
        /// What may wait.
        limit_bytes: usize,
        /// When to come again.
        retry_after: Duration,
    },
    /// A transaction over several ranges has reserved one of its keys, and is not over yet. No effect.
    #[error("a transaction has reserved one of its keys, and its outcome is not known here yet")]
    Reserved,
}

/// Why a read point cannot be had. Reads have no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This replica does not lead, and whoever does could not be asked.
    #[error("no leader of the range can be reached from this replica")]
    NotLeader {
        /// Who is thought to lead.
        hint: Option<NodeId>,
    },
    /// The leader cannot reach a majority.
    #[error("no majority of the range answers")]
    NoMajority,
    /// It took too long.
    #[error("timed out while confirming the read")]
    TimedOut,
    /// The replica has stopped.
    #[error("the replica has stopped")]
    Stopped,
}

/// State that is at least as new as everything acknowledged before the read began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadPoint {
    /// Of the last command applied here.
    pub revision: Revision,
    /// Applied here at least up to it.
    pub index: u64,
}

/// A replica of a range on this node. Cheap to share behind an `Arc`.
pub struct Group {
    pub(crate) range: RangeId,
    pub(crate) node: NodeId,
    /// This replica's number among the group's members.
    pub(crate) id: u64,
    /// To whom the voters are being changed from here.
    pub(crate) new_voters: Mutex<Option<BTreeSet<u64>>>,
    /// Members that get the log though they do not vote: they still hand over what they know.
    pub(crate) kept_learners: Mutex<BTreeSet<u64>>,
    /// How far a move of this range is, while this replica leads.
    pub(crate) moving: MoveState,
    /// How far its end is, while this replica leads.
    pub(crate) splitting: SplitState,
    pub(crate) merging: MergeState,
    pub(crate) calm: Calm,
    /// How large it was when that was looked at last.
    pub(crate) measured: Measured,
    /// How much this replica is asked, and for what.
    pub(crate) load: Load,
    pub(crate) raft: RangeRaft,
    pub(crate) shared: Shared,
    pub(crate) calls: Arc<Calls>,
    pub(crate) distances: Arc<Distances>,
    pub(crate) clock: Arc<NodeClock>,
    pub(crate) proposals: Proposals,
    pub(crate) rounds: Rounds,
    pub(crate) lease: OwnLease,
    /// Pauses of writes for scans of several ranges.
    pub(crate) gate: WriteGate,
    /// A revision is being closed that no read waits for.
    pub(crate) is_closing: AtomicBool,
    /// From where it is asked as the leader.
    pub(crate) writers: Writers,
    /// Snapshots that it sends in its leader's place.
    pub(crate) errands: Errands,
    pub(crate) acknowledged: Arc<Acknowledged>,
    pub(crate) leadership: Leadership,
    /// Held while a snapshot is installed.
    pub(crate) installing: tokio::sync::Mutex<()>,
    /// The term of the latest vote, including one that is still being synced.
    pub(crate) voted: Arc<AtomicU64>,
    /// How much longer than its settings say everything takes here.
    pub(crate) pace: Arc<Pace>,
    /// Ticks are off: nothing has happened for a while, and all replicas are equally far.
    pub(crate) quiet: AtomicBool,
    /// The term in which they went off last. Held while they are switched.
    pub(crate) quiet_term: Mutex<u64>,
    /// When leases end, while this replica leads.
    pub(crate) lease_timer: Mutex<LeaseTimer>,
    pub(crate) renewals: Renewals,
    /// Writes that wait for what transactions have reserved.
    pub(crate) queue: Queue,
    /// Terms of unique indexes that writes under way are to bring.
    pub(crate) claims: Claims,
    pub(crate) backlog: Arc<Backlog>,
    /// From when on the lease timer counts.
    pub(crate) opened: Instant,
    /// Counts uses; the node's upkeep compares it with what it saw last.
    pub(crate) uses: AtomicU64,
}

impl std::fmt::Debug for Group {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Group")
            .field("range", &self.range)
            .finish_non_exhaustive()
    }
}

impl Group {
    /// The range.
    pub fn range_id(&self) -> RangeId {
        self.range
    }

    /// Checks what must always hold of what the log has come to here.
    ///
    /// # Errors
    /// The rule that is broken, in words.
    #[doc(hidden)]
    pub fn validate(&self) -> Result<(), String> {
        self.shared.machine.lock().validate()
    }

    /// The term in which this replica believes to lead, if it does.
    pub fn leads_in(&self) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leads = metrics.current_leader == Some(self.id);
        leads.then_some(metrics.current_term)
    }

    /// Whether this replica believes to lead. It may be wrong: reads and writes find out.
    pub fn is_leader(&self) -> bool {
        self.leader_id() == Some(self.id)
    }

    /// Who is thought to lead.
    pub fn leader(&self) -> Option<NodeId> {
        // This node's own replica of a disk that it has lost leads no more.
        let leader = self
            .leader_id()
            .filter(|id| *id == self.id || node_of(*id) != self.node);
        leader.map(node_of)
    }

    fn leader_id(&self) -> Option<u64> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        // openraft does nothing else while it syncs a vote, so on a stalled disk its metrics go stale.
        let is_current = self.voted.load(Ordering::Acquire) <= vote_to_wire(&metrics.vote).term;
        metrics.current_leader.filter(|_| is_current)
    }

    /// The member of the group that a node has now.
    pub(crate) fn member_of(&self, node: NodeId) -> u64 {
        let mut voters = self.raft.voter_ids().filter(|id| node_of(*id) == node);
        voters.next().unwrap_or(node.0)
    }

    /// The replica's keys.
    pub fn table(&self) -> &RangeTable {
        &self.shared.table
    }

    /// How far this replica has applied.
    pub fn applied(&self) -> AppliedAt {
        *self.shared.applied.borrow()
    }

    /// Whether the log has ended the range, as far as is applied here: others have its keys.
    pub fn has_ended(&self) -> bool {
        self.applied().has_ended
    }

    /// The revision of the last command applied here.
    pub fn applied_revision(&self) -> Revision {
        self.applied().revision
    }

    /// Nothing is written any more at or below it: reads here at it are complete.
    pub fn closed(&self) -> Revision {
        self.applied().closed
    }

    /// Tells when the replica applies more.
    pub fn watch_applied(&self) -> watch::Receiver<AppliedAt> {
        self.shared.applied.subscribe()
    }

    /// Follows what the log decides: from now on events are kept for a while in memory.
    pub fn subscribe(&self) -> Subscriber {
        if let Some(subscriber) = self.shared.feed.subscribe_kept() {
            return subscriber;
        }
        // Under the lock, so that no batch is half told.
        let machine = self.shared.machine.lock();
        self.shared
            .feed
            .subscribe(machine.closed(), machine.complete())
    }

    /// Whether somebody follows, or did until lately.
    pub(crate) fn is_followed(&self) -> bool {
        self.shared.feed.is_on()
    }

    /// Puts a command into the range's log and waits until it is applied here.
    ///
    /// The command's `proposed` is filled in. Only a leader can do it. What a transaction has reserved
    /// is waited for.
    pub fn propose(
        &self,
        command: Command,
        deadline: Instant,
    ) -> impl Future<Output = Result<Proposed, ProposeError>> + Send + '_ {
        self.propose_or_wait(command, true, deadline)
    }

    /// The same, but that it is refused where a key is reserved.
    pub fn propose_at_once(
        &self,
        command: Command,
        deadline: Instant,
    ) -> impl Future<Output = Result<Proposed, ProposeError>> + Send + '_ {
        self.propose_or_wait(command, false, deadline)
    }

    fn propose_or_wait(
        &self,
        mut command: Command,
        waits: bool,
        deadline: Instant,
    ) -> impl Future<Output = Result<Proposed, ProposeError>> + Send + '_ {
        let started = Instant::now();
        self.wake();
        self.load.count_command(command.operation.as_ref());
        command.proposed = self.clock.tick().0;
        // Here, so that whoever waits holds the bytes alone.
        let bytes = CommandBytes::encode(&command);
        let is_held = self.range != RangeId::META && is_held(command.operation.as_ref());
        let is_queued = self.queue.is_before(command.operation.as_ref());
        let is_gated = is_gated(command.operation.as_ref());
        drop(command);
        let way = Way {
            is_held,
            is_queued,
            is_gated,
            waits,
        };
        self.decide(bytes, way, started, deadline)
    }

    /// What all proposals pass: nothing is committed that cannot be replicated, or has no room.
    async fn decide(
        &self,
        bytes: CommandBytes,
        way: Way,
        started: Instant,
        deadline: Instant,
    ) -> Result<Proposed, ProposeError> {
        if bytes.len() > ENTRY_MAX_BYTES {
            let bytes = bytes.len();
            return Err(ProposeError::TooLarge { bytes });
        }
        if way.is_held {
            let followers = self.acknowledged.majority_memory();
            let held = self.backlog.hold(bytes.len(), followers, deadline);
            held.await.map_err(|full| ProposeError::Overloaded {
                limit_bytes: full.limit_bytes,
                retry_after: full.retry_after,
            })?;
        }
        let _permit = if way.is_gated {
            Some(self.admit_write(started, deadline).await)
        } else {
            None
        };
        let mut refusals = 0;
        let mut turn: Option<Turn<'_>> = None;
        if way.is_queued {
            turn = Some(self.queued(&bytes, way, None, deadline).await?);
        }
        loop {
            match self.submit(bytes.clone(), deadline).await {
                // Boxed: this is rare, and every write's future would be as large.
                Err(Refused::LeaseExpired) => {
                    Box::pin(self.renew(refusals, deadline)).await?;
                    refusals += 1;
                }
                Err(Refused::Final(error)) => return Err(error),
                // Behind the range's end nothing has an effect.
                Ok((applied, _)) if applied.outcome == ENDED => return Err(ProposeError::Stopped),
                Ok((applied, _)) if applied.outcome == RESERVED => {
                    turn = Some(self.queued(&bytes, way, turn.take(), deadline).await?);
                }
                Ok((applied, entry)) => {
                    return Ok(Proposed {
                        applied,
                        index: entry.map_or(0, |entry| entry.index),
                        followers: entry.map_or(Vec::new(), |id| self.acknowledged.of(&id)),
                        consensus: started.elapsed(),
                    });
                }
            }
        }
    }

    /// Waits until nobody has reserved, or waits for, the keys of a command.
    async fn queued<'a>(
        &'a self,
        bytes: &CommandBytes,
        way: Way,
        turn: Option<Turn<'a>>,
        deadline: Instant,
    ) -> Result<Turn<'a>, ProposeError> {
        if !way.waits {
            return Err(ProposeError::Reserved);
        }
        let command = bytes.decode().map_err(|_| ProposeError::Reserved)?;
        // Boxed: this is rare, and every write's future would be as large.
        Box::pin(self.await_turn(command.operation.as_ref(), turn, deadline)).await
    }

    async fn submit(
        &self,
        bytes: CommandBytes,
        deadline: Instant,
    ) -> Result<(Applied, Option<LogId>), Refused> {
        // Over oceans many are under way without any load.
        let sent = self.proposals.send(bytes, !self.pace.is_far()).await;
        let (receiver, _awaited) = sent.ok_or(ProposeError::Stopped)?;
        if is_planted(Bug::AcknowledgeBeforeLog) && self.is_leader() {
            return Ok((Applied::nothing(Revision::ZERO), None));
        }
        let patience = self.patience(deadline);
        let result = match tokio::time::timeout_at(patience, receiver).await {
            Ok(Ok(result)) => result,
            Err(_) if is_planted(Bug::AcknowledgeBeforeMajority) => {
                return Ok((Applied::nothing(Revision::ZERO), None));
            }
            Ok(Err(_)) | Err(_) => return Err(Refused::Final(ProposeError::Unknown)),
        };
        match result {
            Ok(response) => {
                let applied = response.data.applied.ok_or(ProposeError::Unknown)?;
                Ok((*applied, Some(response.log_id)))
            }
            Err(ClientWriteError::ForwardToLeader(forward)) => Err(refusal(&forward)),
            Err(
                ClientWriteError::LogEntryDiscarded(_)
                | ClientWriteError::ChangeMembershipError(_)
                | ClientWriteError::PreconditionFailed(_),
            ) => Err(Refused::Final(ProposeError::Unknown)),
        }
    }

    /// Until when an answer is waited for: the deadline, but in a negative control.
    fn patience(&self, deadline: Instant) -> Instant {
        if is_planted(Bug::AcknowledgeBeforeMajority) {
            return deadline.min(Instant::now() + FAULTY_PATIENCE);
        }
        deadline
    }

    /// A leader that was quiet, or cut off, refuses writes until a majority has answered again.
    /// One round is enough, so only a leader that was refused before, after such a round, pauses.
    async fn renew(&self, refusals: u32, deadline: Instant) -> Result<(), ProposeError> {
        match tokio::time::timeout_at(deadline, self.rounds.join()).await {
            Ok(Ok(_)) if refusals == 0 => {}
            Ok(Ok(_)) => tokio::time::sleep(LEASE_RETRY_PAUSE).await,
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

    /// A point at which this replica may serve linearizable reads: everything acknowledged before
    /// the call is applied here when it returns. Calls that wait share a confirmation round, but
    /// only one that starts after they came (ReadIndex; Ongaro's dissertation, 6.4).
    pub async fn read_barrier(&self, deadline: Instant) -> Result<ReadPoint, ReadError> {
        let at = self.confirmed(deadline).await?;
        self.settled(None, at, deadline).await
    }

    /// The same for reads of one key.
    ///
    /// # Errors
    /// As [`Group::read_barrier`].
    pub async fn read_barrier_of(
        &self,
        key: &[u8],
        deadline: Instant,
    ) -> Result<ReadPoint, ReadError> {
        let at = self.confirmed(deadline).await?;
        self.settled(Some(key), at, deadline).await
    }

    /// Everything that the log had committed before the call is applied here.
    async fn confirmed(&self, deadline: Instant) -> Result<AppliedAt, ReadError> {
        self.wake();
        let barrier = match tokio::time::timeout_at(deadline, self.rounds.join()).await {
            Ok(result) => result?,
            Err(_) => return Err(ReadError::TimedOut),
        };
        if is_planted(Bug::ReadBeforeApplied) {
            return Ok(self.applied());
        }
        self.await_applied(barrier, deadline).await
    }

    async fn await_applied(
        &self,
        barrier: Barrier,
        deadline: Instant,
    ) -> Result<AppliedAt, ReadError> {
        let at = self.applied();
        if barrier.is_passed(&at) {
            return Ok(at);
        }
        self.applied_once(|at| barrier.is_passed(at), deadline)
            .await
    }

    /// Waits until something is so of what is applied here.
    pub(crate) async fn applied_once(
        &self,
        is_so: impl FnMut(&AppliedAt) -> bool,
        deadline: Instant,
    ) -> Result<AppliedAt, ReadError> {
        let mut watch = self.watch_applied();
        match tokio::time::timeout_at(deadline, watch.wait_for(is_so)).await {
            Ok(Ok(at)) => Ok(*at),
            Ok(Err(_)) => Err(ReadError::Stopped),
            Err(_) => Err(ReadError::TimedOut),
        }
    }

    /// A lease that this range keeps, as far as is applied here, and what the leader has left of
    /// it.
    pub fn lease(&self, id: LeaseId) -> Option<(Lease, Duration)> {
        let lease = *self.shared.machine.lock().leases().get(id)?;
        let now = self.opened.elapsed();
        let measured = self.lease_timer.lock().remaining(id, lease.renewed, now);
        // The timer looks a moment after the entry was applied.
        let left = measured.unwrap_or(Duration::from_micros(lease.remaining));
        Some((lease, left))
    }

    /// The keys of this range that are attached to a lease, as far as is applied here.
    pub fn lease_keys(&self, name: LeaseName) -> Vec<Bytes> {
        let machine = self.shared.machine.lock();
        machine.leases().keys_of(name).cloned().collect()
    }

    /// Up to `limit` leases that this range keeps or has keys of, by id, from `from` on.
    pub fn leases_from(&self, from: LeaseId, limit: usize) -> Vec<LeaseName> {
        self.shared.machine.lock().leases().all_from(from, limit)
    }

    /// Looks at the counter of an etcd keyspace. What is visible in the table is counted by then.
    pub fn etcd<T>(&self, look: impl FnOnce(&Revisions) -> T) -> T {
        match self.shared.machine.lock().etcd() {
            Some(revisions) => look(revisions),
            None => look(&Revisions::default()),
        }
    }

    /// All leases that this range keeps, as far as is applied here.
    pub fn lease_ids(&self) -> Vec<LeaseId> {
        self.shared.machine.lock().leases().ids().collect()
    }

    /// Up to `limit` leases that other ranges keep and that keys of this one are attached to, from
    /// the first behind `after` on.
    pub fn foreign_leases(&self, after: Option<LeaseName>, limit: usize) -> Vec<LeaseName> {
        self.shared.machine.lock().leases().foreign(after, limit)
    }

    /// What the lease timer has to propose now.
    pub(crate) fn leases_due(&self) -> Due {
        // First what is cheap: most ranges keep no leases.
        if self.shared.machine.lock().leases().is_empty() || !self.is_leader() {
            self.lease_timer.lock().rest();
            return Due::default();
        }
        let term = self.raft.metrics().borrow_watched().current_term;
        let machine = self.shared.machine.lock();
        let now = self.opened.elapsed();
        self.lease_timer.lock().look(now, term, machine.leases())
    }

    /// How long something may take that goes to the leader, and from it to a majority, where `near`
    /// is enough among near nodes.
    pub fn time_for(&self, near: Duration) -> Duration {
        near + 2 * self.pace.patience()
    }

    /// Whether the replica's ticks are off, since nobody uses the range.
    pub fn is_quiet(&self) -> bool {
        self.quiet.load(Ordering::Relaxed)
    }

    /// Has another voter lead, and waits until this replica does not any more.
    ///
    /// # Errors
    ///
    /// [`ProposeError::Unknown`]: it leads still.
    pub async fn move_leader(&self, to: NodeId, deadline: Instant) -> Result<(), ProposeError> {
        self.wake();
        self.hand_to(self.member_of(to), deadline).await
    }

    /// As [`Group::move_leader`], to a member of the group.
    pub(crate) async fn hand_to(&self, member: u64, deadline: Instant) -> Result<(), ProposeError> {
        // openraft would stop serving for the rest of the term, and never campaign.
        if member == self.id {
            return Ok(());
        }
        self.give_up_lease(deadline).await;
        self.rounds.end_with_term();
        self.start_transfer(member);
        let asked = self.raft.trigger().transfer_leader(member).await;
        asked.map_err(|_| ProposeError::Stopped)?;
        while self.is_leader() {
            if Instant::now() >= deadline {
                return Err(ProposeError::Unknown);
            }
            tokio::time::sleep(MOVE_POLL).await;
        }
        Ok(())
    }

    /// Marks the group as used. Ticks that had stopped start again, but for a follower's: its
    /// leader is woken by what the follower asks of it, and wakes the follower.
    pub(crate) fn wake(&self) {
        self.uses.fetch_add(1, Ordering::Relaxed);
        self.pace.set_idle(false);
        if self.is_quiet() && self.leader_id().is_none_or(|leader| leader == self.id) {
            self.start_ticks();
        }
    }

    /// The leader, or a candidate, has spoken: the group is not quiet any more.
    pub(crate) fn wake_by_leader(&self) {
        if self.is_quiet() {
            self.start_ticks();
        }
    }

    pub(crate) fn start_ticks(&self) {
        self.uses.fetch_add(1, Ordering::Relaxed);
        self.pace.set_idle(false);
        let _switching = self.quiet_term.lock();
        self.quiet.store(false, Ordering::Release);
        self.raft.runtime_config().tick(true);
    }

    pub(crate) fn stop_ticks(&self, term: u64) {
        let mut switching = self.quiet_term.lock();
        *switching = term;
        self.quiet.store(true, Ordering::Release);
        self.raft.runtime_config().tick(false);
    }
}

/// What a command has to pass on its way into the log.
#[derive(Clone, Copy)]
struct Way {
    /// It waits where memory is full.
    is_held: bool,
    /// Others wait for one of its keys.
    is_queued: bool,
    /// It waits while a scan pauses writes.
    is_gated: bool,
    /// It waits for reserved keys, or else is refused.
    waits: bool,
}

/// Why one submission did not go through.
enum Refused {
    LeaseExpired,
    Final(ProposeError),
}

impl From<ProposeError> for Refused {
    fn from(error: ProposeError) -> Self {
        Refused::Final(error)
    }
}

fn refusal(forward: &ForwardToLeader<Consensus>) -> Refused {
    if matches!(forward.reason, ForwardReason::LeaseExpired) {
        return Refused::LeaseExpired;
    }
    Refused::Final(ProposeError::NotLeader {
        hint: forward.leader_id.map(node_of),
    })
}
