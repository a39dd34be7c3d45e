//! Lease reads: a leader that holds a read lease in its log serves linearizable reads without a round trip.
//!
//! The leader renews the lease in the background while reads arrive, and releases it before a leadership
//! transfer. `machine::read_lease` explains why this is safe while clock skew stays within the keyspace's
//! bound.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use quorate_cluster::replica_ids::node_of;
use quorate_proto::internal::{ReadLease, command::Operation};
use quorate_types::{NodeId, Timestamp, probe};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::group::read_index::Barrier;
use crate::group::{Group, ReadError, ReadPoint};

/// Allows two renewals within a second if the majority is up to 400 ms away.
const RENEW_AFTER: Duration = Duration::from_millis(300);
/// Renewal stops once no read has needed the lease for this long.
const UNUSED_MAX: Duration = Duration::from_secs(10);

/// A replica's in-memory state of its own read lease. It does not survive a restart.
pub(crate) struct ReadLeaseState {
    duration: Duration,
    state: Mutex<State>,
}

impl ReadLeaseState {
    pub(crate) fn new(duration: Duration) -> ReadLeaseState {
        ReadLeaseState { duration, state: Mutex::default() }
    }
}

#[derive(Default)]
struct State {
    held: Option<HeldLease>,
    /// The time and skew bound of the last read that needed a lease. `None` if no renewal task runs.
    last_read: Option<(Instant, Duration)>,
    /// The term in which the lease was released. It is not acquired again in that term.
    released_term: u64,
}

#[derive(Clone, Copy)]
struct HeldLease {
    term: u64,
    bound: Duration,
    /// Expiry on both clocks: the wall clock can be set back, and the monotonic clock stops during suspend.
    until: (Instant, Timestamp),
}

impl Group {
    /// Like [`Group::read_barrier_for_key`], for a key or the whole range, but uses this leader's read lease. It
    /// is correct if clock skew is at most `bound`. Returns `None` if this replica holds no lease, or if a
    /// replica's clock is known to exceed the bound.
    pub async fn read_by_lease(
        self: &Arc<Self>,
        key: Option<&[u8]>,
        bound: Duration,
        deadline: Instant,
    ) -> Option<Result<ReadPoint, ReadError>> {
        if !self.is_leader() || self.clock.is_any_beyond(bound, || self.member_nodes()) {
            if self.is_leader() {
                probe!("clock: read lease unusable with a wrong clock");
            }
            return None;
        }
        let now = Instant::now();
        let (held, is_renewing) = {
            let mut state = self.lease.state.lock();
            (state.held, state.last_read.replace((now, bound)).is_some())
        };
        if !is_renewing {
            tokio::spawn(self.clone().run_lease_renewal());
        }
        held.filter(|held| {
            held.bound == bound && now < held.until.0 && self.clock.local_now() < held.until.1
        })?;
        probe!("raft: read served by lease");
        self.wake();
        // A follower may apply a committed entry before the leader does.
        let index = self.replication.sent_commit_index();
        Some(match self.await_applied(Barrier::new(0, index), deadline).await {
            Ok(at) => self.await_transactions(key, at, deadline).await,
            Err(error) => Err(error),
        })
    }

    /// The nodes of all voters and learners: any of them may have to wait out the lease.
    fn member_nodes(&self) -> Vec<NodeId> {
        let membership = self.server_metrics.borrow_watched().membership_config.clone();
        membership.nodes().map(|(id, _)| node_of(*id)).collect()
    }

    /// Renews the lease while this replica is the leader and reads keep arriving.
    async fn run_lease_renewal(self: Arc<Self>) {
        loop {
            let (started, leader_term) =
                (Instant::now(), self.leader_term().filter(|_| self.phase().permits().leads));
            let (term, bound) = {
                let mut state = self.lease.state.lock();
                let last_read = state.last_read.filter(|(at, _)| at.elapsed() < UNUSED_MAX);
                let Some((term, (_, bound))) =
                    leader_term.filter(|it| *it != state.released_term).zip(last_read)
                else {
                    state.last_read = None;
                    return;
                };
                (term, bound)
            };
            let duration = self.lease.duration;
            let until = (started + duration, self.clock.local_now().saturating_add(duration));
            let proposed = ReadLease {
                term,
                ends: until.1.saturating_add(bound).0,
                lasts: (duration + bound).as_micros() as u64,
            };
            let is_committed =
                self.propose_operation(Operation::ReadLease(proposed), until.0).await.is_ok();
            let in_force = self.shared.machine.lock().read_lease();
            if is_committed
                && in_force.is_some_and(|it| it.term == term && it.ends >= proposed.ends)
            {
                let mut state = self.lease.state.lock();
                state.held =
                    (state.released_term != term).then_some(HeldLease { term, bound, until });
            }
            tokio::time::sleep_until(started + RENEW_AFTER).await;
        }
    }

    /// Stops lease reads for this term and logs the release, so that the next leader need not wait.
    pub(super) async fn release_lease(&self, deadline: Instant) {
        let Some(term) = self.leader_term() else {
            return;
        };
        let held = {
            let mut state = self.lease.state.lock();
            state.released_term = term;
            state.held.take()
        };
        if held.is_some_and(|held| held.term == term && Instant::now() < held.until.0) {
            probe!("raft: read lease released early");
            let release = ReadLease { term, ..ReadLease::default() };
            // If this fails, the next leader waits for the lease to expire.
            let _ = self.propose_operation(Operation::ReadLease(release), deadline).await;
        }
    }
}
