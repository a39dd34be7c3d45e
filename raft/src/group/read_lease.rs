//! Lease reads: a leader that holds a read lease in its log serves linearizable reads without a round trip.
//!
//! The leader renews the lease in the background while reads arrive, and releases it before a leadership
//! transfer. `machine::read_lease` explains why this is safe while clock skew stays within the keyspace's
//! bound.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use quorate_cluster::replica_ids::node_of;
use quorate_proto::internal::{Command, ReadLease, command};
use quorate_types::{NodeId, Timestamp};
use tokio::time::Instant;

use crate::group::read_index::Barrier;
use crate::group::{Group, ReadError, ReadPoint};

/// Allows two renewals within a second if the majority is up to 400 ms away.
const RENEW_AFTER: Duration = Duration::from_millis(300);
/// Renewal stops once no read has needed the lease for this long.
const UNUSED_MAX: Duration = Duration::from_secs(10);

/// A replica's in-memory state of its own read lease. It does not survive a restart.
pub(crate) struct OwnLease {
    lasts: Duration,
    state: Mutex<State>,
}

impl OwnLease {
    pub(crate) fn new(lasts: Duration) -> OwnLease {
        OwnLease {
            lasts,
            state: Mutex::default(),
        }
    }
}

#[derive(Default)]
struct State {
    held: Option<Held>,
    /// The time and skew bound of the last read that needed a lease. `None` if no renewal task runs.
    wanted: Option<(Instant, Duration)>,
    /// The term in which the lease was released. It is not acquired again in that term.
    given_up_in: u64,
}

#[derive(Clone, Copy)]
struct Held {
    term: u64,
    bound: Duration,
    /// Expiry on both clocks: the wall clock can be set back, and the monotonic clock stops during suspend.
    until: (Instant, Timestamp),
}

fn command_of(lease: ReadLease) -> Command {
    Command {
        operation: Some(command::Operation::ReadLease(lease)),
        ..Command::default()
    }
}

impl Group {
    /// Like [`Group::read_barrier_of`], for a key or the whole range, but uses this leader's read lease. It
    /// is correct if clock skew is at most `bound`. Returns `None` if this replica holds no lease, or if a
    /// replica's clock is known to exceed the bound.
    pub async fn read_by_lease(
        self: &Arc<Self>,
        key: Option<&[u8]>,
        bound: Duration,
        deadline: Instant,
    ) -> Option<Result<ReadPoint, ReadError>> {
        if !self.is_leader() || self.clock.is_any_beyond(bound, || self.member_nodes()) {
            return None;
        }
        let now = Instant::now();
        let (held, is_renewed) = {
            let mut state = self.lease.state.lock();
            (state.held, state.wanted.replace((now, bound)).is_some())
        };
        if !is_renewed {
            tokio::spawn(self.clone().keep_lease());
        }
        held.filter(|held| {
            held.bound == bound && now < held.until.0 && self.clock.own() < held.until.1
        })?;
        self.wake();
        // A follower may apply a committed entry before the leader does.
        let index = self.acknowledged.told_committed();
        Some(
            match self
                .await_applied(Barrier { term: 0, index }, deadline)
                .await
            {
                Ok(at) => self.settled(key, at, deadline).await,
                Err(error) => Err(error),
            },
        )
    }

    /// The nodes of all voters and learners: any of them may have to wait out the lease.
    fn member_nodes(&self) -> Vec<NodeId> {
        let metrics = self.raft.server_metrics();
        let membership = metrics.borrow_watched().membership_config.clone();
        membership.nodes().map(|(id, _)| node_of(*id)).collect()
    }

    /// Renews the lease while this replica is the leader and reads keep arriving.
    async fn keep_lease(self: Arc<Self>) {
        loop {
            let (began, leads) = (
                Instant::now(),
                self.leads_in().filter(|_| !self.has_ended()),
            );
            let (term, bound) = {
                let mut state = self.lease.state.lock();
                let wanted = state.wanted.filter(|(at, _)| at.elapsed() < UNUSED_MAX);
                let Some((term, (_, bound))) =
                    leads.filter(|it| *it != state.given_up_in).zip(wanted)
                else {
                    state.wanted = None;
                    return;
                };
                (term, bound)
            };
            let lasts = self.lease.lasts;
            let until = (began + lasts, self.clock.own().saturating_add(lasts));
            let said = ReadLease {
                term,
                ends: until.1.saturating_add(bound).0,
                lasts: (lasts + bound).as_micros() as u64,
            };
            let is_committed = self.propose(command_of(said), until.0).await.is_ok();
            let in_force = self.shared.machine.lock().read_lease();
            if is_committed && in_force.is_some_and(|it| it.term == term && it.ends >= said.ends) {
                let mut state = self.lease.state.lock();
                state.held = (state.given_up_in != term).then_some(Held { term, bound, until });
            }
            tokio::time::sleep_until(began + RENEW_AFTER).await;
        }
    }

    /// Stops lease reads for this term and logs the release, so that the next leader need not wait.
    pub(super) async fn give_up_lease(&self, deadline: Instant) {
        let Some(term) = self.leads_in() else {
            return;
        };
        let held = {
            let mut state = self.lease.state.lock();
            state.given_up_in = term;
            state.held.take()
        };
        if held.is_some_and(|held| held.term == term && Instant::now() < held.until.0) {
            let given_up = ReadLease {
                term,
                ..ReadLease::default()
            };
            // If this fails, the next leader waits for the lease to expire.
            let _ = self.propose(command_of(given_up), deadline).await;
        }
    }
}
