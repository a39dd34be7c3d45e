//! Chunked InstallSnapshot, sender and receiver. Lost chunks are resent within seconds, starting at the
//! receiver's position. See `snapshot` for the snapshot itself.
//!
//! Each attempt has a unique ID and reads its export from the start. One attempt cannot resume another: chunk
//! boundaries may differ even at the same log position.

use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{StreamingError, Timeout, Unreachable};
use openraft::raft::SnapshotResponse;
use openraft::{AnyError, RPCTypes};
use quorate_cluster::transport::{CallError, Class};
use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use quorate_storage::log::GroupLog;
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::consensus::log_store::synced;
use crate::consensus::network::{Network, Snapshot};
use crate::consensus::snapshot::{Outgoing, SnapshotData, SnapshotError, Spool};
use crate::consensus::types::{
    Consensus, Vote, log_id_from_wire, membership_from_wire, membership_to_wire, vote_from_wire,
    vote_to_wire,
};
use crate::group::Group;
use crate::node::Inner;

/// Time to wait for a response before resending a chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before resending a chunk after a send failure or a broken connection.
const RESEND_PAUSE: Duration = Duration::from_millis(200);
/// After each chunk the sender sleeps for this multiple of the chunk's duration, up to a limit. This leaves
/// most disk and CPU time on both ends to clients, and slows the transfer as the nodes get busier.
const REST: u32 = 3;
const REST_MAX: Duration = Duration::from_millis(15);
/// Abort if the receiver is silent for this long, because an export pins old engine pages.
const RECEIVER_SILENCE_MAX: Duration = Duration::from_secs(30);
/// Interval at which the sender polls a receiver that is installing.
const INSTALL_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time for the receiver to install the snapshot.
const INSTALL_TIME_MAX: Duration = Duration::from_secs(600);

/// The receiver's state for the latest attempt of one sender and range.
#[derive(Debug)]
pub(crate) struct Incoming {
    attempt: String,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Collecting(Arc<Spool>),
    Installing,
    Installed(wire::SnapshotResponse),
}

/// The result of receiving a chunk.
enum Taken {
    Answer(wire::SnapshotResponse),
    Whole(Arc<Spool>),
}

/// One attempt to send a snapshot.
struct Sending<'a> {
    network: &'a Network,
    export: Arc<Outgoing>,
    attempt: String,
    vote: Vote,
    membership: wire::Membership,
    heard: Instant,
    installing: Option<Instant>,
}

fn unreachable(error: &dyn std::fmt::Display) -> StreamingError<Consensus> {
    StreamingError::Unreachable(Unreachable::new(&AnyError::error(error)))
}

impl Network {
    /// Sends the snapshot in chunks; each response names the next chunk to send. Fails if the receiver stays
    /// silent. The next attempt then starts over with a new export.
    pub(crate) async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<Consensus>, StreamingError<Consensus>> {
        let export = snapshot.snapshot.export().map_err(|e| unreachable(&e))?;
        let mut sending = Sending {
            network: self,
            attempt: format!("{}-{}", export.id(), self.calls.unique()),
            export,
            vote,
            membership: membership_to_wire(&snapshot.meta.last_membership),
            heard: Instant::now(),
            installing: None,
        };
        let mut number = 0;
        loop {
            let began = Instant::now();
            let Some(answer) = sending.ask(number).await? else {
                tokio::time::sleep(RESEND_PAUSE).await;
                continue;
            };
            if answer.installed {
                let vote = answer.vote.map_or(vote, |v| vote_from_wire(&v));
                return Ok(SnapshotResponse::new(vote));
            }
            if answer.installing {
                sending.still_installs()?;
                tokio::time::sleep(INSTALL_POLL_INTERVAL).await;
            } else {
                // Do not throttle a single-chunk snapshot.
                if number > 0 {
                    tokio::time::sleep(REST_MAX.min(began.elapsed() * REST)).await;
                }
                number = answer.next;
            }
        }
    }
}

impl Sending<'_> {
    /// Sends a chunk. Returns `None` if there was no response and the chunk can be resent.
    async fn ask(
        &mut self,
        number: u64,
    ) -> Result<Option<wire::SnapshotResponse>, StreamingError<Consensus>> {
        let chunk = self.chunk(number).map_err(|e| unreachable(&e))?;
        self.network
            .distances
            .pace(self.network.target, chunk.data.len())
            .await;
        let body = Body::Snapshot(Box::new(chunk));
        match self.network.call(Class::Bulk, body, CHUNK_TIMEOUT).await {
            Ok(Body::SnapshotResponse(answer)) => {
                self.heard = Instant::now();
                Ok(Some(answer))
            }
            Ok(_) => Err(unreachable(&"unexpected response type")),
            Err(CallError::TimedOut | CallError::Lost | CallError::NotSent(_)) => {
                if self.heard.elapsed() >= RECEIVER_SILENCE_MAX {
                    return Err(self.timed_out(RECEIVER_SILENCE_MAX));
                }
                Ok(None)
            }
            Err(
                error @ (CallError::Refused(_)
                | CallError::TooLarge { .. }
                | CallError::AnswerTooLarge { .. }),
            ) => Err(unreachable(&error)),
        }
    }

    fn chunk(&self, number: u64) -> Result<wire::SnapshotChunk, SnapshotError> {
        let data = self.export.chunk(number)?;
        let position = self.export.position();
        Ok(wire::SnapshotChunk {
            vote: Some(vote_to_wire(&self.vote)),
            last: Some(wire::LogId {
                term: position.term,
                index: position.index,
            }),
            membership: Some(self.membership.clone()),
            snapshot_id: self.attempt.clone(),
            number,
            end: data.is_none(),
            data: data.unwrap_or_default(),
        })
    }

    fn still_installs(&mut self) -> Result<(), StreamingError<Consensus>> {
        let since = *self.installing.get_or_insert_with(Instant::now);
        if since.elapsed() >= INSTALL_TIME_MAX {
            return Err(self.timed_out(INSTALL_TIME_MAX));
        }
        Ok(())
    }

    fn timed_out(&self, timeout: Duration) -> StreamingError<Consensus> {
        StreamingError::Timeout(Timeout {
            action: RPCTypes::InstallSnapshot,
            id: 0,
            target: self.network.target.0,
            timeout,
        })
    }
}

impl Inner {
    /// Stores a chunk. The last chunk starts the installation.
    pub(crate) fn take_snapshot(
        &self,
        from: NodeId,
        range: RangeId,
        id: u64,
        chunk: wire::SnapshotChunk,
    ) {
        let Some(group) = self.group(range) else {
            return self.refuse(from, range, id, "this node has no replica of the range");
        };
        match self.take_chunk(from, range, &chunk) {
            Ok(Taken::Answer(answer)) => self.answer_snapshot(from, range, id, answer),
            Ok(Taken::Whole(spool)) => self.start_install(from, group, id, chunk, spool),
            Err(error) => self.refuse(from, range, id, &error.to_string()),
        }
    }

    fn take_chunk(
        &self,
        from: NodeId,
        range: RangeId,
        chunk: &wire::SnapshotChunk,
    ) -> Result<Taken, SnapshotError> {
        let wants = |next| {
            Ok(Taken::Answer(wire::SnapshotResponse {
                next,
                ..Default::default()
            }))
        };
        let mut incoming = self.inbound.snapshots.lock();
        let known = incoming.get(&(range, from));
        let known = known.filter(|known| known.attempt == chunk.snapshot_id);
        let spool = match known.map(|known| &known.stage) {
            Some(Stage::Collecting(spool)) => spool.clone(),
            Some(Stage::Installing) => return Ok(Taken::Answer(installing())),
            Some(Stage::Installed(answer)) => return Ok(Taken::Answer(*answer)),
            // A late chunk of a finished attempt, or of one whose start was lost in a restart.
            None if chunk.number > 0 => return wants(0),
            None => {
                // Drop the previous attempt's file first: it has the same path.
                incoming.remove(&(range, from));
                let name = format!("snapshot-{range}-{from}.part");
                let path = self.options.dir.join(name);
                let spool = Arc::new(Spool::create(self.seams.disk.clone(), path)?);
                let attempt = chunk.snapshot_id.clone();
                let stage = Stage::Collecting(spool.clone());
                incoming.insert((range, from), Incoming { attempt, stage });
                spool
            }
        };
        if !chunk.end {
            return wants(spool.add(chunk.number, &chunk.data)?);
        }
        if spool.chunk_count() != chunk.number {
            return wants(spool.chunk_count());
        }
        if let Some(known) = incoming.get_mut(&(range, from)) {
            known.stage = Stage::Installing;
        }
        Ok(Taken::Whole(spool))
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
                let known = incoming.get_mut(&(range, from));
                match known.filter(|known| known.attempt == chunk.snapshot_id) {
                    Some(known) if answer.installed => {
                        known.stage = Stage::Installed(answer);
                    }
                    Some(_) => drop(incoming.remove(&(range, from))),
                    None => {}
                }
            }
            inner.answer_snapshot(from, range, id, answer);
        });
    }

    fn answer_snapshot(
        &self,
        from: NodeId,
        range: RangeId,
        id: u64,
        answer: wire::SnapshotResponse,
    ) {
        let body = Body::SnapshotResponse(answer);
        self.calls.answer(from, Class::Bulk, range.0, id, body);
    }
}

fn installing() -> wire::SnapshotResponse {
    wire::SnapshotResponse {
        installing: true,
        ..Default::default()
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
    let snapshot = openraft::storage::Snapshot {
        meta,
        snapshot: SnapshotData::Incoming(spool),
    };
    // openraft acknowledges a second copy of a snapshot while the first is still being installed, and can
    // apply entries ahead of a snapshot that is queued after another.
    let _installing = group.installing.lock().await;
    let installed = group.raft.install_full_snapshot(vote, snapshot).await;
    // openraft immediately acknowledges a snapshot that the log already covers, even if the log is not
    // synced. The sender then relies on those entries, and could never repair a replica that lost them.
    if let Err(error) = synced(log).await {
        tracing::error!(range = %group.range, %error, "failed to sync the log; not acknowledging snapshot");
        return wire::SnapshotResponse::default();
    }
    match installed {
        Ok(response) => wire::SnapshotResponse {
            vote: Some(vote_to_wire(&response.vote)),
            installed: true,
            ..Default::default()
        },
        Err(error) => {
            tracing::error!(range = %group.range, %error, "failed to install snapshot");
            wire::SnapshotResponse::default()
        }
    }
}
