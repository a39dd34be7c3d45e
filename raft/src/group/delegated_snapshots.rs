//! The follower's side of a delegated snapshot: it sends its own snapshot on the leader's behalf. The leader's
//! side is in `consensus::snapshot_delegation`.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use openraft::errors::StreamingError;
use quorate_proto::internal as wire;
use tokio::task::AbortHandle;
use tracing_mutex::parkinglot::Mutex;

use crate::consensus::network::NetworkFactory;
use crate::consensus::snapshot_transfer::RESEND_PAUSE;
use crate::consensus::types::{Vote, log_id_term, vote_from_wire, vote_to_wire};
use crate::group::Group;

/// Attempts before the leader takes over, and sends across regions. The first ones fail if the receiver restarts: the
/// export was released during its silence, and it refuses chunks until it has opened its replica.
const SEND_ATTEMPTS_MAX: u32 = 25;

/// The latest delegated snapshot transfer from this follower to each other member.
#[derive(Default)]
pub(crate) struct DelegatedTransfers(Mutex<BTreeMap<u64, DelegatedTransfer>>);

struct DelegatedTransfer {
    attempt: u64,
    task: AbortHandle,
    /// The receiver's vote, or `None` if the transfer failed.
    outcome: Arc<OnceLock<Option<Vote>>>,
}

impl Group {
    /// Starts the transfer that the leader requests, unless it has already started, and reports its status.
    pub(crate) fn handle_send_snapshot(
        self: &Arc<Self>,
        counts: wire::SendSnapshot,
    ) -> wire::SnapshotResponse {
        let mut transfers = self.delegated_transfers.0.lock();
        if let Some(transfer) = transfers.get(&counts.to).filter(|it| it.attempt == counts.attempt)
        {
            let outcome = transfer.outcome.get();
            let vote = outcome.and_then(|vote| vote.as_ref().map(vote_to_wire));
            return wire::SnapshotResponse {
                installing: outcome.is_none(),
                installed: vote.is_some(),
                vote,
                next: 0,
            };
        }
        let outcome = Arc::<OnceLock<_>>::default();
        let (group, task_outcome) = (self.clone(), outcome.clone());
        let task =
            tokio::spawn(async move { task_outcome.set(group.send_own_snapshot(counts).await) });
        let transfer =
            DelegatedTransfer { attempt: counts.attempt, task: task.abort_handle(), outcome };
        if let Some(previous) = transfers.insert(counts.to, transfer) {
            previous.task.abort();
        }
        wire::SnapshotResponse { installing: true, ..wire::SnapshotResponse::default() }
    }

    async fn send_own_snapshot(&self, counts: wire::SendSnapshot) -> Option<Vote> {
        let vote = counts.vote?;
        let applied = self.wait_applied_until(|at| at.index >= counts.index, self.step_deadline());
        applied.await.ok()?;
        let factory = NetworkFactory { replication: Arc::default(), ..self.network.clone() };
        let network = factory.network(counts.to);
        for _ in 0..SEND_ATTEMPTS_MAX {
            let snapshot = self.raft.get_snapshot().await.ok()??;
            // A replica must never have entries from a term later than its vote's.
            let last = snapshot.meta.last_log_id?;
            if last.index < counts.index || log_id_term(&last) > vote.term {
                return None;
            }
            match network.send_snapshot(vote_from_wire(&vote), snapshot).await {
                Err(StreamingError::Unreachable(_)) => tokio::time::sleep(RESEND_PAUSE).await,
                sent => return Some(sent.ok()?.vote),
            }
        }
        None
    }
}
