//! Closed timestamps. Once a revision is closed, no write will commit at or below it, so any replica that has
//! applied that far can serve reads at it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_proto::internal as wire;
use quorate_proto::internal::command;
use quorate_proto::internal::envelope::Body;
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::{Revision, boxed_future};
use tokio::time::Instant;

use crate::group::{Group, ProposeError, ReadError, leader_calls};

impl Group {
    /// How far the clock that assigns this range's revisions may be ahead of this node's clock. Add it to any
    /// age computed from a revision. At least [`CLOCK_OFFSET_MAX`].
    pub fn clock_uncertainty(&self) -> Duration {
        self.clock.uncertainty(self.leader())
    }

    /// Waits until `revision` is closed on this replica, asking the leader to close it if necessary.
    #[boxed_future]
    pub async fn close_at(&self, revision: Revision, deadline: Instant) -> Result<(), ReadError> {
        if self.closed() >= revision {
            return Ok(());
        }
        self.wake();
        match self.leader() {
            Some(leader) if leader == self.node => self.raise_ceiling(revision, deadline).await?,
            Some(leader)
                if self.replication.unreachable_leader.load(Ordering::Relaxed) == leader.0 =>
            {
                return Err(ReadError::NotLeader { hint: None });
            }
            Some(leader) => {
                let body = Body::CloseAt(wire::CloseAt { revision: revision.0 });
                let remaining = deadline.saturating_duration_since(Instant::now());
                let group = (&self.raft, &*self.network.calls, self.range);
                leader_calls::call_leader(group, leader, body, remaining).await?;
            }
            None => return Err(ReadError::NotLeader { hint: None }),
        }
        let closed = self.wait_applied_until(|at| at.closed >= revision, deadline);
        closed.await.map(|_| ())
    }

    /// Makes one attempt to close `revision` in the background. All calls during an attempt share the next one.
    /// `base_timeout` is the timeout on a low-latency network.
    pub fn close_in_background(self: &Arc<Self>, revision: Revision, base_timeout: Duration) {
        // The leader would refuse it, and with it the revisions of the other callers.
        if self.is_in_future(revision) {
            return;
        }
        let mut next = self.next_to_close.lock();
        let is_running = next.is_some();
        *next = Some(revision).max(*next);
        drop(next);
        if is_running {
            return;
        }
        let group = self.clone();
        tokio::spawn(async move {
            while let Some(revision) = group.take_next_to_close() {
                let deadline = Instant::now() + group.scaled_timeout(base_timeout);
                if group.close_at(revision, deadline).await.is_err() {
                    // A read that needs the revision will get the error itself. Do not retry before the deadline.
                    tokio::time::sleep_until(deadline).await;
                }
            }
        });
    }

    /// The revision for the background task's next attempt. After `None`, the task must end.
    fn take_next_to_close(&self) -> Option<Revision> {
        let mut next = self.next_to_close.lock();
        let revision = next.take().filter(|revision| !revision.is_none())?;
        *next = Some(Revision::ZERO);
        Some(revision)
    }

    fn is_in_future(&self, revision: Revision) -> bool {
        revision.0 > self.clock.now().saturating_add(CLOCK_OFFSET_MAX).0
    }

    /// The leader's part of [`Group::close_at`].
    pub(crate) async fn raise_ceiling(
        &self,
        revision: Revision,
        deadline: Instant,
    ) -> Result<(), ReadError> {
        if self.closed() >= revision {
            return Ok(());
        }
        // Refuse to close a future revision: the caller's clock may be wrong, and all later revisions of the
        // range would have to exceed it.
        if self.is_in_future(revision) {
            return Err(ReadError::TimedOut);
        }
        self.propose_ceiling(revision, deadline).await
    }

    pub(super) async fn propose_ceiling(
        &self,
        revision: Revision,
        deadline: Instant,
    ) -> Result<(), ReadError> {
        match self.propose_operation(command::Operation::Ceiling(revision.0), deadline).await {
            Ok(_) => Ok(()),
            Err(ProposeError::NotLeader { hint }) => Err(ReadError::NotLeader { hint }),
            Err(ProposeError::NoMajority) => Err(ReadError::NoMajority),
            Err(ProposeError::Stopped) => Err(ReadError::Stopped),
            Err(_) => Err(ReadError::TimedOut),
        }
    }
}
