//! A leader that serves linearizable reads by a lease in its log, without a round trip.
//!
//! It renews the lease in the background while reads come, and gives it up before it hands over. Why that
//! is safe, as long as no two clocks are farther apart than the keyspace says: `machine::read_lease`.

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

/// Twice within a second, where a majority is up to 400 ms away.
const RENEW_AFTER: Duration = Duration::from_millis(300);
/// A lease that no read has wanted for so long is not renewed.
const UNUSED_MAX: Duration = Duration::from_secs(10);

/// What a replica remembers of its own lease. Nothing of it outlives the process.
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
    /// When a read last wanted one, and for which bound; none: nobody renews it.
    wanted: Option<(Instant, Duration)>,
    /// In this term it holds none any more.
    given_up_in: u64,
}

#[derive(Clone, Copy)]
struct Held {
    term: u64,
    bound: Duration,
    /// By both clocks: one may be set back, and the other stands still while a machine sleeps.
    until: (Instant, Timestamp),
}

fn command_of(lease: ReadLease) -> Command {
    Command {
        operation: Some(command::Operation::ReadLease(lease)),
        ..Command::default()
    }
}

impl Group {
    /// As [`Group::read_barrier_of`] a key, or of the range, by this leader's lease: right if no two clocks
    /// are more than `bound` apart. None: it holds none now, or a replica's clock is known to be past the
    /// bound.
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
        // A follower may have applied what it was told before this replica has.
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

    /// Renews it for as long as this replica leads and reads come.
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

    /// Serves by no lease any more in this term, and has the log say so: the next leader need not wait.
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
            // Without it the next leader waits the lease out.
            let _ = self.propose(command_of(given_up), deadline).await;
        }
    }
}
