//! Linearizable reads at a follower that is far behind, as while it receives a snapshot. They go to the leader.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_types::planted::{Bug, is_planted};
use quorate_types::probe;
use tokio::time::Instant;

use crate::consensus::state_machine::AppliedState;
use crate::group::read_index::Barrier;
use crate::group::{Group, ReadError, ReadPoint};

impl Group {
    /// Like [`Group::read_barrier`], for a read of `key` or of the whole range that another replica can serve too.
    ///
    /// # Errors
    /// As [`Group::read_barrier`]. A follower that does not catch up soon returns [`ReadError::NotLeader`].
    pub async fn read_barrier_or_redirect(
        &self,
        key: Option<&[u8]>,
        deadline: Instant,
    ) -> Result<ReadPoint, ReadError> {
        self.wake();
        let started = Instant::now();
        let barrier = self.read_rounds.join_until(deadline).await?;
        let mut at = self.applied();
        if !barrier.is_reached(&at) && !is_planted(Bug::ReadBeforeApplied) {
            at = self.catch_up_or_redirect(barrier, started.elapsed(), deadline).await?;
        }
        self.await_transactions(key, at, deadline).await
    }

    /// Waits for `barrier`, but leaves half of the time for the leader, if that is enough for another `round_trip`.
    async fn catch_up_or_redirect(
        &self,
        barrier: Barrier,
        round_trip: Duration,
        deadline: Instant,
    ) -> Result<AppliedState, ReadError> {
        let hint = self.leader().filter(|leader| *leader != self.node);
        let missed = &self.replication.missed_read_index;
        if hint.is_some() && self.applied().index < missed.load(Ordering::Relaxed) {
            return Err(ReadError::NotLeader { hint });
        }
        let half = deadline.saturating_duration_since(Instant::now()) / 2;
        let limit = if hint.is_some() && half > round_trip { deadline - half } else { deadline };
        match self.await_applied(barrier, limit).await {
            Err(ReadError::TimedOut) if hint.is_some() => {
                probe!("read: lagging follower redirected to the leader");
                missed.fetch_max(barrier.read_index, Ordering::Relaxed);
                Err(ReadError::NotLeader { hint })
            }
            result => result,
        }
    }
}
