//! The follower's side of a delegated snapshot: it sends its own snapshot on the leader's behalf. The leader's
//! side is in `consensus::snapshot_nearby`.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use quorate_proto::internal as wire;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::consensus::network::Factory;
use crate::consensus::snapshot_nearby::PATIENCE;
use crate::consensus::types::{Vote, log_id_term, vote_from_wire, vote_to_wire};
use crate::group::Group;

/// The latest delegated snapshot transfer from this follower to each other member.
#[derive(Default)]
pub(crate) struct Errands(Mutex<BTreeMap<u64, Errand>>);

struct Errand {
    attempt: u64,
    task: AbortHandle,
    /// The receiver's vote, or `None` if the transfer failed.
    outcome: Arc<OnceLock<Option<Vote>>>,
}

impl Group {
    /// Starts the transfer that the leader requests, unless it has already started, and reports its status.
    pub(crate) fn send_snapshot_for(
        self: &Arc<Self>,
        asked: wire::SendSnapshot,
    ) -> wire::SnapshotResponse {
        let mut errands = self.errands.0.lock();
        if let Some(errand) = errands
            .get(&asked.to)
            .filter(|it| it.attempt == asked.attempt)
        {
            let outcome = errand.outcome.get();
            let vote = outcome.and_then(|vote| vote.as_ref().map(vote_to_wire));
            return wire::SnapshotResponse {
                installing: outcome.is_none(),
                installed: vote.is_some(),
                vote,
                next: 0,
            };
        }
        let outcome = Arc::<OnceLock<_>>::default();
        let (group, told) = (self.clone(), outcome.clone());
        let task = tokio::spawn(async move { told.set(group.send_own_snapshot(asked).await) });
        let errand = Errand {
            attempt: asked.attempt,
            task: task.abort_handle(),
            outcome,
        };
        if let Some(former) = errands.insert(asked.to, errand) {
            former.task.abort();
        }
        wire::SnapshotResponse {
            installing: true,
            ..wire::SnapshotResponse::default()
        }
    }

    async fn send_own_snapshot(&self, asked: wire::SendSnapshot) -> Option<Vote> {
        let vote = asked.vote?;
        let applied = self.applied_once(|at| at.index >= asked.index, Instant::now() + PATIENCE);
        applied.await.ok()?;
        let snapshot = self.raft.get_snapshot().await.ok()??;
        // A replica must never have entries from a term later than its vote's.
        let last = snapshot.meta.last_log_id?;
        if last.index < asked.index || log_id_term(&last) > vote.term {
            return None;
        }
        let factory = Factory {
            range: self.range,
            calls: self.calls.clone(),
            distances: self.distances.clone(),
            acknowledged: Arc::default(),
        };
        let network = factory.network(asked.to);
        let sent = network.send_snapshot(vote_from_wire(&vote), snapshot).await;
        Some(sent.ok()?.vote)
    }
}
