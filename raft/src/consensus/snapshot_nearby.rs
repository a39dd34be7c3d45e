//! Delegated snapshots: the leader asks a follower in the recipient's region to send the snapshot, and sends
//! its own only if there is no such follower or the attempt fails.
//!
//! A follower applies only committed entries, so its snapshot is as good as the leader's if it covers the
//! same index. It is sent with the leader's vote. See `snapshot_transfer` for chunking.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::errors::StreamingError;
use openraft::raft::SnapshotResponse;
use parking_lot::Mutex;
use quorate_cluster::replica_ids::{added_of, node_of};
use quorate_cluster::transport::Class;
use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::consensus::network::{Factory, Network, Snapshot};
use crate::consensus::types::{Consensus, Vote, log_id_term, vote_from_wire, vote_to_wire};
use crate::group::Group;

/// Interval at which the leader polls the delegate for progress.
const ASK_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time for the delegate to respond, or to apply up to the required index.
const PATIENCE: Duration = Duration::from_secs(2);

impl Network {
    /// Sends the target a snapshot that covers at least `snapshot`, from a nearby follower if possible.
    pub(super) async fn send_snapshot_from_nearby(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<Consensus>, StreamingError<Consensus>> {
        let is_near = |id: &u64| {
            node_of(*id) != self.target
                && self
                    .distances
                    .are_together_elsewhere(node_of(*id), self.target)
        };
        let near = snapshot.meta.last_membership.voter_ids().filter(is_near);
        let sender = near.max_by_key(|id| self.acknowledged.upto(node_of(*id)));
        if let (Some(sender), Some(last)) = (sender, snapshot.meta.last_log_id)
            && let Some(answer) = self.have_sent(sender, vote, last.index).await
        {
            metrics::counter!("quorate_snapshots_from_nearby_total").increment(1);
            return Ok(SnapshotResponse::new(vote_from_wire(&answer)));
        }
        self.send_snapshot(vote, snapshot).await
    }

    /// Asks `sender` to send its snapshot. Returns the receiver's vote after installation, or `None` on
    /// failure.
    async fn have_sent(&self, sender: u64, vote: Vote, index: u64) -> Option<wire::Vote> {
        let asked = wire::SendSnapshot {
            vote: Some(vote_to_wire(&vote)),
            to: self.member,
            index,
            attempt: self.calls.unique(),
        };
        loop {
            let (to, body) = (
                (node_of(sender), added_of(sender)),
                Body::SendSnapshot(asked),
            );
            match self
                .calls
                .call_one(to, Class::Consensus, self.range.0, body, PATIENCE)
                .await
            {
                Ok(Body::SnapshotResponse(answer)) if answer.installing => {
                    tokio::time::sleep(ASK_INTERVAL).await;
                }
                Ok(Body::SnapshotResponse(answer)) if answer.installed => return answer.vote,
                Ok(_) | Err(_) => return None,
            }
        }
    }
}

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
