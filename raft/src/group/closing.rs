//! Closing revisions: the log promises that nothing is written at or below one any more, so that any replica
//! that has come so far can serve reads at it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use quorate_proto::internal::{Command, command};
use quorate_types::Revision;
use quorate_types::limits::CLOCK_OFFSET_MAX;
use tokio::time::Instant;

use crate::group::{Group, ProposeError, ReadError, leader_calls};

impl Group {
    /// How far the clock behind this range's revisions may be ahead of this node's. Add it to an age
    /// that is computed from a revision. At least [`CLOCK_OFFSET_MAX`].
    pub fn clock_uncertainty(&self) -> Duration {
        self.clock.uncertainty(self.leader())
    }

    /// Makes reads at `revision` complete here: waits until it is closed, and has the leader close
    /// it where nothing else does.
    pub async fn close_at(&self, revision: Revision, deadline: Instant) -> Result<(), ReadError> {
        if self.closed() >= revision {
            return Ok(());
        }
        self.wake();
        match self.leader() {
            Some(leader) if leader == self.node => self.raise_ceiling(revision, deadline).await?,
            Some(leader) => {
                let body = Body::CloseAt(wire::CloseAt {
                    revision: revision.0,
                });
                let left = deadline.saturating_duration_since(Instant::now());
                let group = (&self.raft, &*self.calls, self.range);
                leader_calls::ask(group, leader, body, left).await?;
            }
            None => return Err(ReadError::NotLeader { hint: None }),
        }
        let closed = self.applied_once(|at| at.closed >= revision, deadline);
        closed.await.map(|_| ())
    }

    /// The same without waiting, and within `near` among near nodes; not while the last such is under way.
    pub fn close_in_background(self: &Arc<Self>, revision: Revision, near: Duration) {
        if self.is_closing.swap(true, Ordering::Relaxed) {
            return;
        }
        let group = self.clone();
        tokio::spawn(async move {
            let deadline = Instant::now() + group.time_for(near);
            if group.close_at(revision, deadline).await.is_err() {
                // Whoever needs it finds out why; until then nobody asks again.
                tokio::time::sleep_until(deadline).await;
            }
            group.is_closing.store(false, Ordering::Relaxed);
        });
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
        // All later revisions of the range are above it, and whoever asks may have a wrong clock: its
        // time has not come.
        if revision.0 > self.clock.now().saturating_add(CLOCK_OFFSET_MAX).0 {
            return Err(ReadError::TimedOut);
        }
        self.propose_ceiling(revision, deadline).await
    }

    pub(super) async fn propose_ceiling(
        &self,
        revision: Revision,
        deadline: Instant,
    ) -> Result<(), ReadError> {
        let operation = Some(command::Operation::Ceiling(revision.0));
        let command = Command {
            operation,
            ..Command::default()
        };
        match self.propose(command, deadline).await {
            Ok(_) => Ok(()),
            Err(ProposeError::NotLeader { hint }) => Err(ReadError::NotLeader { hint }),
            Err(ProposeError::NoMajority) => Err(ReadError::NoMajority),
            Err(
                ProposeError::Unknown
                | ProposeError::TooLarge { .. }
                | ProposeError::Reserved
                | ProposeError::Overloaded { .. },
            ) => Err(ReadError::TimedOut),
            Err(ProposeError::Stopped) => Err(ReadError::Stopped),
        }
    }
}
