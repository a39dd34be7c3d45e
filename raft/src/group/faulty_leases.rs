//! Planted bugs in which a leader serves reads without confirming with a majority. Tests must detect them.
//!
//! See `read_index` for the correct protocol.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use quorate_cluster::node_clock::NodeClock;
use quorate_types::Timestamp;
use quorate_types::planted::{Bug, is_planted};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::group::read_index::Barrier;
use crate::group::{RangeRaft, ReadError};

/// Longer than any election timeout.
const STALE_LEASE: Duration = Duration::from_secs(5);
/// Far shorter than any election timeout or follower restart.
const WALL_CLOCK_LEASE_MICROSECONDS: u64 = 40_000;

/// A faulty leader's record of its last confirmation.
#[derive(Debug)]
pub(super) struct FaultyLeases {
    clock: Arc<NodeClock>,
    confirmed: Mutex<Option<Instant>>,
    expires_at: Mutex<Timestamp>,
}

impl FaultyLeases {
    pub(super) fn new(clock: Arc<NodeClock>) -> FaultyLeases {
        FaultyLeases { clock, confirmed: Mutex::default(), expires_at: Mutex::default() }
    }

    /// Whether any of these bugs is enabled.
    pub(super) fn are_planted() -> bool {
        is_planted(Bug::UnconfirmedReads)
            || is_planted(Bug::StaleLease)
            || is_planted(Bug::LeaseByWallClock)
    }

    /// Skips the round if the faulty leader trusts its lease. Otherwise runs it and records its success.
    pub(super) async fn wrap_round(
        &self,
        raft: &RangeRaft,
        id: u64,
        commit_index: u64,
        round: impl Future<Output = Result<Barrier, ReadError>>,
    ) -> Result<Barrier, ReadError> {
        let is_leader = raft.server_metrics().borrow_watched().current_leader == Some(id);
        if is_leader && self.trusts_lease() {
            let applied = raft.metrics().borrow_watched().last_applied;
            let index = applied.map_or(0, |id| id.index);
            // The metrics lag. Only a wrong clock may make reads by the wall-clock lease stale.
            let read_index = if is_planted(Bug::LeaseByWallClock) { commit_index } else { index };
            return Ok(Barrier::new(0, read_index));
        }
        // The lease starts before the round, so it expires long before any follower votes.
        let round_start = self.clock.local_now();
        let barrier = round.await?;
        *self.confirmed.lock() = Some(Instant::now());
        *self.expires_at.lock() = Timestamp(round_start.0 + WALL_CLOCK_LEASE_MICROSECONDS);
        Ok(barrier)
    }

    fn trusts_lease(&self) -> bool {
        let confirmed = *self.confirmed.lock();
        let is_fresh = confirmed.is_some_and(|at| at.elapsed() < STALE_LEASE);
        is_planted(Bug::UnconfirmedReads)
            || is_planted(Bug::StaleLease) && is_fresh
            || is_planted(Bug::LeaseByWallClock) && self.clock.local_now() < *self.expires_at.lock()
    }
}
