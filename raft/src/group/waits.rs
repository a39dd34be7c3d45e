//! How a task waits for its replica: for a change of its state, and for a step that no request gives a deadline.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use quorate_proto::internal::{Command, command::Operation};
use tokio::time::Instant;

use crate::group::{CommittedProposal, Group, ProposeError};

/// Time for one attempt at a step that has no request's deadline, on a fast network and fast disks. Afterwards the step
/// is repeated, or its fallback begins.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

impl Group {
    /// When an attempt that starts now ends, given the measured network and the disks of a majority.
    pub(crate) fn step_deadline(&self) -> Instant {
        let disk_margin = self.network.sync_times.majority_margin(&self.voter_nodes(), |_| true);
        Instant::now() + self.scaled_timeout(STEP_TIMEOUT) + disk_margin
    }

    /// Like [`Group::propose`], for a command that consists of only an operation.
    pub(crate) async fn propose_operation(
        &self,
        operation: Operation,
        deadline: Instant,
    ) -> Result<CommittedProposal, ProposeError> {
        self.propose(Command { operation: Some(operation), ..Command::default() }, deadline).await
    }

    /// Makes one attempt to commit an operation. The caller's next round repeats it if that fails.
    pub(crate) async fn propose_step(&self, operation: Operation, purpose: &str) {
        if let Err(error) = self.propose_operation(operation, self.step_deadline()).await {
            tracing::debug!(range = %self.range, %error, "failed to {purpose}");
        }
    }

    /// Waits until `is_met`, which may depend on Raft's metrics, the leader, check-quorum and the desired voters.
    /// Returns false if the replica stops first.
    pub(crate) async fn until(&self, mut is_met: impl FnMut() -> bool) -> bool {
        let mut metrics = self.raft.metrics();
        loop {
            // Created before the check, so that no notification is missed.
            let notified = self.leadership.changed.notified();
            if is_met() {
                return true;
            }
            tokio::select! {
                biased;
                () = notified => {}
                changed = metrics.changed() => if changed.is_err() { return false },
            }
        }
    }
}
