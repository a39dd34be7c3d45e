//! The receiver of a chunked InstallSnapshot: spools the chunks to a file, installs the snapshot, and
//! acknowledges it once it is on disk. The sender is in `consensus::snapshot_transfer`.

use std::sync::Arc;
use std::time::Duration;

use openraft::errors::Fatal;
use quorate_cluster::transport::Class;
use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use quorate_storage::log::GroupLog;
use quorate_types::{Mode, NodeId, RangeId, probe};
use tokio::time::Instant;

use crate::consensus::log_store::wait_synced;
use crate::consensus::snapshot::{SnapshotData, SnapshotError, Spool};
use crate::consensus::types::{
    log_id_from_wire, membership_from_wire, vote_from_wire, vote_to_wire,
};
use crate::group::Group;
use crate::node::Inner;

/// A transfer without a chunk for this long was given up by its sender.
const ABANDONED_AFTER: Duration = Duration::from_secs(600);

/// The receiver's state for the latest attempt of one sender and range.
#[derive(Debug)]
pub(crate) struct IncomingTransfer {
    attempt: String,
    stage: Stage,
    last_chunk_at: Instant,
}

#[derive(Debug)]
enum Stage {
    Collecting(Arc<Spool>),
    /// With the size of the spool file.
    Installing(u64),
    Installed(wire::SnapshotResponse),
}

/// The result of receiving a chunk.
enum ChunkOutcome {
    Respond(wire::SnapshotResponse),
    Complete(Arc<Spool>),
}

impl Inner {
    /// Removes the spool files of transfers that a crash has interrupted.
    pub(super) fn remove_stale_spools(&self) {
        let (disk, dir) = (&self.env.disk, &self.options.dir);
        for name in disk.list(dir).unwrap_or_default() {
            if name.starts_with("snapshot-")
                && name.ends_with(".part")
                && let Err(error) = disk.remove(&dir.join(&name))
            {
                tracing::warn!(%error, name, "failed to remove the file of an interrupted snapshot");
            }
        }
    }

    /// The size of the snapshots that are still to be imported. Removes those that their senders have given up.
    pub(super) fn spooled_bytes(&self) -> u64 {
        let mut incoming = self.inbound.snapshots.lock();
        incoming.retain(|_, it| {
            !matches!(it.stage, Stage::Collecting(_))
                || it.last_chunk_at.elapsed() < ABANDONED_AFTER
        });
        let sizes = incoming.values().map(|transfer| match &transfer.stage {
            Stage::Collecting(spool) => spool.bytes(),
            Stage::Installing(bytes) => *bytes,
            Stage::Installed(_) => 0,
        });
        sizes.sum()
    }

    /// Whether a snapshot of `range` is being installed, or its last chunk from `from` arrived less than `within` ago.
    pub(super) fn is_receiving_snapshot(
        &self,
        from: NodeId,
        range: RangeId,
        within: Duration,
    ) -> bool {
        self.inbound.snapshots.lock().get(&(range, from)).is_some_and(|it| match it.stage {
            Stage::Collecting(_) => it.last_chunk_at.elapsed() < within,
            Stage::Installing(_) => true,
            Stage::Installed(_) => false,
        })
    }

    /// Removes an incomplete transfer, and returns the size that it had reached.
    pub(super) fn abandon_snapshot(&self, from: NodeId, range: RangeId) -> u64 {
        let mut incoming = self.inbound.snapshots.lock();
        let Some(Stage::Collecting(spool)) = incoming.get(&(range, from)).map(|it| &it.stage)
        else {
            return 0;
        };
        let bytes = spool.bytes();
        incoming.remove(&(range, from));
        bytes
    }

    /// Stores a chunk. The last chunk starts the installation.
    pub(crate) fn handle_snapshot_chunk(
        &self,
        from: NodeId,
        range: RangeId,
        id: u64,
        chunk: wire::SnapshotChunk,
    ) {
        let Some(group) = self.groups.get(range) else {
            return self.refuse(from, range, id, "this node has no replica of the range");
        };
        match self.store_chunk(from, range, &chunk) {
            Ok(ChunkOutcome::Respond(answer)) => self.respond_to_snapshot(from, range, id, answer),
            Ok(ChunkOutcome::Complete(spool)) => self.start_install(from, group, id, chunk, spool),
            Err(error) => self.refuse(from, range, id, &error.to_string()),
        }
    }

    fn store_chunk(
        &self,
        from: NodeId,
        range: RangeId,
        chunk: &wire::SnapshotChunk,
    ) -> Result<ChunkOutcome, SnapshotError> {
        let request_chunk =
            |next| Ok(ChunkOutcome::Respond(wire::SnapshotResponse { next, ..Default::default() }));
        let mut incoming = self.inbound.snapshots.lock();
        let period = incoming.get(&(range, from));
        let period = period.filter(|period| period.attempt == chunk.snapshot_id);
        let spool = match period.map(|period| &period.stage) {
            Some(Stage::Collecting(spool)) => spool.clone(),
            Some(Stage::Installing(_)) => {
                let response = wire::SnapshotResponse { installing: true, ..Default::default() };
                return Ok(ChunkOutcome::Respond(response));
            }
            Some(Stage::Installed(answer)) => {
                probe!("snapshot: chunk repeated after the installation");
                return Ok(ChunkOutcome::Respond(*answer));
            }
            // A late chunk of a finished attempt, or of one whose start was lost in a restart.
            None if chunk.number > 0 => return request_chunk(0),
            None => {
                // Drop the previous attempt's file first: it has the same path.
                incoming.remove(&(range, from));
                let name = format!("snapshot-{range}-{from}.part");
                let path = self.options.dir.join(name);
                let spool = Arc::new(Spool::create(self.env.disk.clone(), path)?);
                let attempt = chunk.snapshot_id.clone();
                let stage = Stage::Collecting(spool.clone());
                incoming.insert(
                    (range, from),
                    IncomingTransfer { attempt, stage, last_chunk_at: Instant::now() },
                );
                spool
            }
        };
        if let Some(transfer) = incoming.get_mut(&(range, from)) {
            transfer.last_chunk_at = Instant::now();
        }
        if !chunk.end {
            return request_chunk(spool.add(chunk.number, &chunk.data)?);
        }
        if spool.chunk_count() != chunk.number {
            return request_chunk(spool.chunk_count());
        }
        if let Some(period) = incoming.get_mut(&(range, from)) {
            period.stage = Stage::Installing(spool.bytes());
        }
        Ok(ChunkOutcome::Complete(spool))
    }

    /// Installs the snapshot and then responds. Meanwhile, repeated requests get an `installing` response.
    fn start_install(
        &self,
        from: NodeId,
        group: Arc<Group>,
        id: u64,
        chunk: wire::SnapshotChunk,
        spool: Arc<Spool>,
    ) {
        let Some(inner) = self.this() else { return };
        tokio::spawn(async move {
            let range = group.range;
            let log = inner.log.group(range.0);
            let answer = install(&group, &log, &chunk, spool).await;
            {
                let mut incoming = inner.inbound.snapshots.lock();
                let period = incoming.get_mut(&(range, from));
                match period.filter(|period| period.attempt == chunk.snapshot_id) {
                    Some(period) if answer.installed => {
                        period.stage = Stage::Installed(answer);
                    }
                    Some(_) => drop(incoming.remove(&(range, from))),
                    None => {}
                }
            }
            inner.respond_to_snapshot(from, range, id, answer);
            let catalog = inner.catalog.current();
            let is_strong =
                catalog.range(range).is_some_and(|it| it.0.options.mode == Mode::Strong);
            drop(inner);
            if answer.installed
                && !is_strong
                && let Err(error) = group.report_stored_attempts().await
            {
                tracing::warn!(%range, %error, "failed to read the values of a snapshot");
            }
        });
    }

    fn respond_to_snapshot(
        &self,
        from: NodeId,
        range: RangeId,
        id: u64,
        answer: wire::SnapshotResponse,
    ) {
        let body = Body::SnapshotResponse(answer);
        self.calls.respond(from, Class::Bulk, range.0, id, body);
    }
}

async fn install(
    group: &Group,
    log: &GroupLog,
    chunk: &wire::SnapshotChunk,
    spool: Arc<Spool>,
) -> wire::SnapshotResponse {
    let vote = vote_from_wire(&chunk.vote.unwrap_or_default());
    let membership = chunk.membership.clone().unwrap_or_default();
    let meta = crate::consensus::types::SnapshotMeta {
        last_log_id: chunk.last.as_ref().map(log_id_from_wire),
        last_membership: membership_from_wire(&membership),
    };
    let snapshot = openraft::storage::Snapshot { meta, snapshot: SnapshotData::Incoming(spool) };
    // openraft acknowledges a second copy of a snapshot while the first is still being installed, and can
    // apply entries ahead of a snapshot that is queued after another.
    let _installing = group.installing.lock().await;
    let installed = group.raft.install_full_snapshot(vote, snapshot).await;
    // openraft immediately acknowledges a snapshot that the log already covers, even if the log is not
    // synced. The sender then relies on those entries, and could never repair a replica that lost them.
    if let Err(error) = wait_synced(log).await {
        // The log reports a failed disk itself. It also fails while the node stops.
        tracing::warn!(range = %group.range, %error, "failed to sync the log; not acknowledging snapshot");
        return wire::SnapshotResponse::default();
    }
    match installed {
        Ok(response) => wire::SnapshotResponse {
            vote: Some(vote_to_wire(&response.vote)),
            installed: true,
            ..Default::default()
        },
        // The replica has been removed meanwhile, or the node is stopping.
        Err(Fatal::Stopped) => wire::SnapshotResponse::default(),
        Err(error) => {
            tracing::error!(range = %group.range, %error, "failed to install snapshot");
            wire::SnapshotResponse::default()
        }
    }
}
