//! The sender of a chunked InstallSnapshot. Lost chunks are resent within seconds, starting at the receiver's
//! position. See `snapshot` for the snapshot itself, and `node::snapshot_receiver` for the receiver.
//!
//! Each attempt has a unique ID and reads its export from the start. One attempt cannot resume another: chunk
//! boundaries may differ even at the same log position.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::errors::{StreamingError, Timeout, Unreachable};
use openraft::raft::SnapshotResponse;
use openraft::{AnyError, RPCTypes};
use quorate_cluster::transport::{CallError, Class};
use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use quorate_types::probe;
use tokio::time::Instant;

use crate::consensus::network::{Network, Snapshot};
use crate::consensus::snapshot::{Outgoing, SnapshotError};
use crate::consensus::types::{Consensus, Vote, membership_to_wire, vote_from_wire, vote_to_wire};

/// Time to wait for a response before a chunk is resent, or the leader takes over from a delegate.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before a request is repeated because it has failed, or its receiver has not finished.
pub(crate) const RESEND_PAUSE: Duration = Duration::from_millis(200);
/// After each chunk the sender sleeps for this multiple of the chunk's duration, up to a limit. This leaves
/// most disk and CPU time on both ends to clients, and slows the transfer as the nodes get busier.
const THROTTLE_FACTOR: u32 = 3;
const THROTTLE_PAUSE_MAX: Duration = Duration::from_millis(15);
/// Abort if the receiver is silent for this long, because an export pins old engine pages.
const RECEIVER_SILENCE_MAX: Duration = Duration::from_secs(30);
/// A sender that is short of disk space releases its export after this much silence.
const SHORT_OF_SPACE_SILENCE_MAX: Duration = Duration::from_secs(4);

/// One attempt to send a snapshot.
struct OutgoingTransfer<'a> {
    network: &'a Network,
    export: Arc<Outgoing>,
    attempt: String,
    vote: Vote,
    membership: wire::Membership,
    last_response_at: Instant,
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
        let mut transfer = OutgoingTransfer {
            network: self,
            attempt: format!("{}-{}", export.id(), self.calls.next_id()),
            export,
            vote,
            membership: membership_to_wire(&snapshot.meta.last_membership),
            last_response_at: Instant::now(),
        };
        let mut number = 0;
        loop {
            let started = Instant::now();
            let Some(response) = transfer.send_chunk(number).await? else {
                probe!("snapshot: chunk resent");
                tokio::time::sleep(RESEND_PAUSE).await;
                continue;
            };
            if response.installed {
                let vote = response.vote.map_or(vote, |v| vote_from_wire(&v));
                return Ok(SnapshotResponse::new(vote));
            }
            if response.installing {
                // An installation may take any time: the export has been read, and pins nothing.
                tokio::time::sleep(RESEND_PAUSE).await;
            } else {
                // Do not throttle a single-chunk snapshot.
                if number > 0 {
                    tokio::time::sleep(THROTTLE_PAUSE_MAX.min(started.elapsed() * THROTTLE_FACTOR))
                        .await;
                }
                number = response.next;
            }
        }
    }
}

impl OutgoingTransfer<'_> {
    /// Sends a chunk. Returns `None` if there was no response and the chunk can be resent.
    async fn send_chunk(
        &mut self,
        number: u64,
    ) -> Result<Option<wire::SnapshotResponse>, StreamingError<Consensus>> {
        let budget = self.network.calls.budget(self.network.target);
        budget.clone().await_turn().await;
        let chunk = self.chunk(number).map_err(|e| unreachable(&e))?;
        let _in_flight = budget.reserve(chunk.data.len());
        self.network.distances.throttle(self.network.target, chunk.data.len()).await;
        let body = Body::Snapshot(Box::new(chunk));
        match self.network.transfer(Class::Bulk, body, RESPONSE_TIMEOUT).await {
            Ok(Body::SnapshotResponse(response)) => {
                self.last_response_at = Instant::now();
                Ok(Some(response))
            }
            Ok(_) => Err(unreachable(&"unexpected response type")),
            Err(CallError::TimedOut | CallError::ConnectionLost | CallError::NotSent(_)) => {
                let silence = self.last_response_at.elapsed();
                if silence >= RECEIVER_SILENCE_MAX {
                    return Err(StreamingError::Timeout(Timeout {
                        action: RPCTypes::InstallSnapshot,
                        id: 0,
                        target: self.network.target.0,
                        timeout: RECEIVER_SILENCE_MAX,
                    }));
                }
                // Starting over costs nothing before the first response. The chunk is still resent, so that
                // the next attempt begins when the receiver is back.
                let is_short = self.network.is_short_of_space.load(Ordering::Relaxed);
                if number == 0 || is_short && silence >= SHORT_OF_SPACE_SILENCE_MAX {
                    self.export.release();
                }
                Ok(None)
            }
            Err(
                error @ (CallError::Refused(_)
                | CallError::TooLarge { .. }
                | CallError::ResponseTooLarge { .. }),
            ) => Err(unreachable(&error)),
        }
    }

    fn chunk(&self, number: u64) -> Result<wire::SnapshotChunk, SnapshotError> {
        let data = self.export.chunk(number)?;
        let position = self.export.position();
        Ok(wire::SnapshotChunk {
            vote: Some(vote_to_wire(&self.vote)),
            last: Some(wire::LogId { term: position.term, index: position.index }),
            membership: Some(self.membership.clone()),
            snapshot_id: self.attempt.clone(),
            number,
            end: data.is_none(),
            data: data.unwrap_or_default(),
        })
    }
}
