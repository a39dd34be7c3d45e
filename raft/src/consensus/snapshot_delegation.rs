//! Delegated snapshots: the leader asks a follower in the recipient's region to send the snapshot, and sends
//! its own only if there is no such follower or the attempt fails.
//!
//! A follower applies only committed entries, so its snapshot is as good as the leader's if it covers the
//! same index. It is sent with the leader's vote. See `snapshot_transfer` for chunking.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use openraft::errors::StreamingError;
use openraft::raft::SnapshotResponse;
use quorate_cluster::replica_ids::{generation_of, node_of};
use quorate_cluster::transport::Class;
use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use quorate_types::{NodeId, probe};
use tracing_mutex::parkinglot::Mutex;

use crate::consensus::network::{Network, Snapshot};
use crate::consensus::snapshot_transfer::{RESEND_PAUSE, RESPONSE_TIMEOUT};
use crate::consensus::types::{Consensus, Vote, vote_from_wire, vote_to_wire};

/// The followers to which the leader is sending a snapshot. Two of one region would otherwise wait for each other.
#[derive(Debug, Default)]
pub(super) struct SnapshotTargets(Mutex<BTreeMap<NodeId, Weak<()>>>);

impl SnapshotTargets {
    /// Adds a follower until the result is dropped.
    fn add(&self, node: NodeId) -> Arc<()> {
        let transfer = Arc::new(());
        self.0.lock().insert(node, Arc::downgrade(&transfer));
        transfer
    }

    fn contains(&self, node: NodeId) -> bool {
        self.0.lock().get(&node).is_some_and(|transfer| transfer.strong_count() > 0)
    }
}

impl Network {
    /// Sends the target a snapshot that covers at least `snapshot`, from a nearby follower if possible.
    pub(super) async fn send_snapshot_from_nearby(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<Consensus>, StreamingError<Consensus>> {
        let targets = &self.replication.snapshot_targets;
        let _transfer = targets.add(self.target);
        let is_near = |id: &u64| {
            !targets.contains(node_of(*id))
                && self.distances.are_in_same_remote_region(node_of(*id), self.target)
        };
        let near = snapshot.meta.last_membership.voter_ids().filter(is_near);
        let sender = near.max_by_key(|id| self.replication.match_index(node_of(*id)));
        if let (Some(sender), Some(last)) = (sender, snapshot.meta.last_log_id)
            && let Some(response) = self.delegate_snapshot(sender, vote, last.index).await
        {
            probe!("snapshot: sent by a nearby replica");
            metrics::counter!("quorate_snapshots_from_nearby_total").increment(1);
            return Ok(SnapshotResponse::new(vote_from_wire(&response)));
        }
        self.send_snapshot(vote, snapshot).await
    }

    /// Asks `sender` to send its snapshot. Returns the receiver's vote after installation, or `None` on
    /// failure.
    async fn delegate_snapshot(&self, sender: u64, vote: Vote, index: u64) -> Option<wire::Vote> {
        let request = wire::SendSnapshot {
            vote: Some(vote_to_wire(&vote)),
            to: self.member,
            index,
            attempt: self.calls.next_id(),
        };
        loop {
            let (to, body) =
                ((node_of(sender), generation_of(sender)), Body::SendSnapshot(request));
            match self
                .calls
                .call_replica(to, Class::Consensus, self.range.0, body, RESPONSE_TIMEOUT)
                .await
            {
                Ok(Body::SnapshotResponse(response)) if response.installing => {
                    tokio::time::sleep(RESEND_PAUSE).await;
                }
                Ok(Body::SnapshotResponse(response)) if response.installed => return response.vote,
                Ok(_) | Err(_) => return None,
            }
        }
    }
}
