//! Drives the end of this node's replicas. It delays the split of an `eventual` range until its primaries have
//! copied it, removes an ended replica once its successors have its state on disk, and removes a replica whose
//! range has moved away.
//!
//! Not here: what a successor inherits (`registry::inheritance`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::internal::{
    SplitStatus, SplitStatusRequest, eventual_request::Request, eventual_response::Response,
};
use quorate_types::RangeId;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::anti_entropy::repair::Repairer;
use crate::anti_entropy::retire_incarnations::DotCloser;
use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::host::Host;
use crate::registry::Replicas;
use crate::replica::Replica;

/// Maximum time that a leader whose own copy is complete waits for the other primaries.
const PEERS_WAIT_MAX: Duration = Duration::from_secs(60);

/// A leader's wait for the copies of the other primaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeersWait {
    Since(Instant),
    Over,
}

/// Starts the background task. It waits for peers and disks, so it is separate from the maintenance task that
/// frees memory. That one wakes it after each round that finds work, because a replica in use cannot be removed.
pub(crate) fn start(succession: &Arc<Succession>) -> AbortHandle {
    let (weak, signals) = (Arc::downgrade(succession), succession.host.signals.clone());
    let task = tokio::spawn(async move {
        loop {
            signals.succession.notified().await;
            let Some(succession) = weak.upgrade() else { return };
            for replica in succession.replicas.including_ended() {
                let range = replica.range;
                if succession.host.has_ended(range) {
                    succession.retire_ended_replica(&replica).await;
                } else {
                    succession.prepare_split(&replica).await;
                    drop(replica);
                    succession.repairer.remove_if_moved_away(range).await;
                }
            }
        }
    });
    task.abort_handle()
}

/// Prepares splits, and removes the replicas that this node no longer needs.
pub(crate) struct Succession {
    host: Arc<Host>,
    replicas: Arc<Replicas>,
    repairer: Arc<Repairer>,
    closer: Arc<DotCloser>,
    waits: Mutex<BTreeMap<RangeId, PeersWait>>,
}

impl Succession {
    pub(crate) fn new(repairer: Arc<Repairer>, closer: Arc<DotCloser>) -> Succession {
        let (host, replicas) = (repairer.host.clone(), repairer.replicas.clone());
        Succession { host, replicas, repairer, closer, waits: Mutex::default() }
    }

    /// This node's response to a leader that waits for its copy.
    pub(crate) fn split_status(
        &self,
        replica: &Replica,
        placement: &RangePlacement,
    ) -> Result<SplitStatus, EventualError> {
        let is_copied =
            placement.is_ending() && self.replicas.copy_for_split(replica, placement)?;
        Ok(SplitStatus { is_copied })
    }

    /// Advances the preparation of an `eventual` range's split, if one has begun.
    async fn prepare_split(&self, replica: &Replica) {
        let range = replica.range;
        let placement = self.host.placements.place(range);
        let Some(placement) = placement.filter(|it| it.is_ending() && !it.has_log) else {
            return;
        };
        if !replica.has_inherited() {
            return;
        }
        match self.replicas.copy_for_split(replica, &placement) {
            Ok(true) if self.host.committed_state.leader(range) == Some(self.host.node) => {
                self.poll_primaries(range, &placement).await;
            }
            Ok(_) => {}
            Err(error) => tracing::error!(%range, %error, "failed to prepare the split"),
        }
    }

    /// Ends the leader's wait if no other reachable primary is still copying.
    async fn poll_primaries(&self, range: RangeId, placement: &RangePlacement) {
        let begun = PeersWait::Since(Instant::now());
        let wait = *self.waits.lock().entry(range).or_insert(begun);
        let PeersWait::Since(since) = wait else {
            return;
        };
        let primaries = placement.holders.primaries.iter().copied();
        for node in primaries.filter(|node| *node != self.host.node) {
            if !self.host.peers.reachable(node) || since.elapsed() >= PEERS_WAIT_MAX {
                continue;
            }
            let request = Request::SplitStatus(SplitStatusRequest {});
            let response = self.repairer.transport.call(node, range, request).await;
            // A node that does not respond serves no requests either.
            if matches!(response, Ok(Response::SplitStatus(status)) if !status.is_copied) {
                return;
            }
        }
        self.waits.lock().insert(range, PeersWait::Over);
    }

    /// Whether the leader of an `eventual` range may end it.
    pub(crate) fn is_copied_everywhere(&self, range: RangeId) -> bool {
        // Opens an unused replica, so that the task prepares its split.
        self.replicas.get(range).is_ok() && self.waits.lock().get(&range) == Some(&PeersWait::Over)
    }

    /// Passes the state of an ended range to its successors, and removes it once they have it on disk.
    async fn retire_ended_replica(&self, former: &Replica) {
        let range = former.range;
        let successors = match self.replicas.pass_on(former) {
            Ok(successors) => successors,
            Err(error) => {
                tracing::debug!(%range, %error, "successor ranges lack some state");
                return;
            }
        };
        for successor in successors {
            if let Err(error) = self.sync_successor(successor).await {
                tracing::debug!(%range, %error, "failed to sync successor range");
                return;
            }
        }
        if self.replicas.was_inherited(range) {
            self.waits.lock().remove(&range);
            self.closer.forget(range);
            self.replicas.drop_replica(range).await;
        }
    }

    /// Syncs a successor, and makes its log's leader learn the inherited dots, including those of writes that now belong
    /// to other ranges. Sessions contain these dots, and wait for a log that knows them.
    async fn sync_successor(&self, range: RangeId) -> Result<(), EventualError> {
        if let Some(successor) = self.replicas.get_if_open(range) {
            successor.sync_all().wait().await?;
        }
        let placement = self.host.placements.place(range);
        // A successor that has also ended passes its state on in turn.
        if !placement.is_some_and(|it| it.has_log && it.holders.is_primary(self.host.node)) {
            return Ok(());
        }
        let successor = self.replicas.get(range)?;
        let committed = self.host.committed_state.taken_in(range);
        if committed.is_some_and(|(committed, _)| successor.clock().dots().is_subset(&committed)) {
            return Ok(());
        }
        match self.host.committed_state.leader(range) {
            Some(leader) if leader == self.host.node => Ok(()),
            Some(leader) => self.repairer.repair_with(&successor, leader).await.map(drop),
            None => Err(EventualError::NoRange(range)),
        }
    }
}
