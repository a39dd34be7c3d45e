//! Declines the data from peers for which this node has no space. That data was admitted without this node: while
//! it was down or bypassed, or before another program filled its disk. The peers send it again later.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::EntryPayload;
use prost::Message;
use quorate_proto::internal as wire;
use quorate_proto::internal::command::Operation;
use quorate_proto::internal::envelope::Body;
use quorate_proto::internal::eventual_request::Request;
use quorate_storage::engine::SPACE_FACTOR;
use quorate_types::causal::{Delta, KeyState, has_value};
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::consensus::types::decode_entry;
use crate::machine::footprint::Footprint;
use crate::node::Inner;

/// Received data takes this many times its size: once in the WAL or a spool file, and then in the engine.
pub(in crate::node) const INTAKE_FACTOR: u64 = 1 + SPACE_FACTOR;
/// A snapshot that did not fit is tried again after this long, in case it has shrunk, or once there is more space.
const SNAPSHOT_RETRY_AFTER: Duration = Duration::from_secs(60);

/// The space that data from peers may take until the disk is measured again.
#[derive(Debug)]
pub(in crate::node) struct Intake {
    bytes_left: AtomicU64,
    has_declined: AtomicBool,
    /// For each snapshot that did not fit: when, and the space with which an earlier retry is worthwhile.
    oversized: Mutex<BTreeMap<RangeId, (Instant, u64)>>,
}

impl Default for Intake {
    fn default() -> Self {
        Self {
            bytes_left: AtomicU64::new(u64::MAX),
            has_declined: AtomicBool::new(false),
            oversized: Mutex::default(),
        }
    }
}

impl Intake {
    /// Sets the space. Returns whether any data was declined since the last call.
    pub(super) fn reset(&self, bytes: u64) -> bool {
        self.bytes_left.store(bytes, Ordering::Relaxed);
        self.has_declined.swap(false, Ordering::Relaxed)
    }

    pub(super) fn bytes_left(&self) -> u64 {
        self.bytes_left.load(Ordering::Relaxed)
    }

    fn try_take(&self, bytes: usize) -> bool {
        let take = |left: u64| left.checked_sub(bytes as u64 * INTAKE_FACTOR);
        self.bytes_left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
    }
}

impl Inner {
    /// Whether this node has space for a peer's request. It always has for deletes and for the catalog.
    pub(in crate::node) fn has_space_for(&self, from: NodeId, range: RangeId, body: &Body) -> bool {
        if !self.throttle.space.is_active() || range == RangeId::META {
            return true;
        }
        let intake = &self.disk_space.intake;
        let has_space = match body {
            Body::Append(append) => self.has_space_for_entries(range, &append.entries),
            Body::Snapshot(chunk) => self.has_space_for_chunk(from, range, chunk),
            Body::Eventual(request) => match &request.request {
                Some(Request::Stores(stores)) => {
                    let mut deltas = stores.stores.iter().flat_map(|store| &store.deltas);
                    intake.try_take(stores.encoded_len()) || deltas.all(is_removal)
                }
                Some(Request::HandOver(_) | Request::Join(_) | Request::Chunk(_)) => {
                    intake.try_take(request.encoded_len())
                }
                Some(_) | None => true,
            },
            _ => true,
        };
        intake.has_declined.fetch_or(!has_space, Ordering::Relaxed);
        has_space
    }

    fn has_space_for_entries(&self, range: RangeId, entries: &[wire::Entry]) -> bool {
        let bytes = entries.iter().map(|entry| entry.payload.len()).sum();
        if self.disk_space.intake.try_take(bytes) || !entries.iter().any(has_data) {
            return true;
        }
        // A range that needs this replica commits no later delete without these entries, so they may use the ballast.
        let is_bypassed = self
            .groups
            .get(range)
            .is_none_or(|it| self.throttle.space.bypasses(self.node, &it.voter_nodes()));
        let queued = self.log.stats().queued_bytes + bytes as u64;
        !is_bypassed
            && self
                .log
                .space()
                .is_none_or(|it| queued + it.ballast_bytes_max() / 4 < it.usable_bytes())
    }

    /// Abandons a transfer that does not fit.
    fn has_space_for_chunk(
        &self,
        from: NodeId,
        range: RangeId,
        chunk: &wire::SnapshotChunk,
    ) -> bool {
        let intake = &self.disk_space.intake;
        let mut oversized = intake.oversized.lock();
        oversized.retain(|_, (at, bytes)| {
            at.elapsed() < SNAPSHOT_RETRY_AFTER && intake.bytes_left() < *bytes
        });
        if oversized.contains_key(&range) {
            return false;
        }
        // The import cannot wait for space, and the disk may have filled since the last chunk.
        let has_space = intake.try_take(chunk.data.len().max(1));
        if !has_space {
            let bytes = self.abandon_snapshot(from, range) + chunk.data.len() as u64;
            tracing::debug!(%range, bytes, "no disk space for a snapshot");
            oversized.insert(range, (Instant::now(), 2 * bytes * INTAKE_FACTOR));
        }
        has_space
    }
}

fn has_data(entry: &wire::Entry) -> bool {
    let decoded = decode_entry(entry.term, entry.index, entry.payload.clone());
    let Ok(EntryPayload::Normal(command)) = decoded.map(|entry| entry.payload) else {
        return false;
    };
    let operation = command.decode().ok().and_then(|command| command.operation);
    let is_deleted = |state: &Bytes| KeyState::decode(state).is_ok_and(|it| !has_value(it.live()));
    match operation {
        Some(Operation::Absorb(absorb)) => !absorb.items.iter().all(|it| is_deleted(&it.state)),
        Some(Operation::Tentative(write)) => !write.deltas.iter().all(is_removal),
        other => other.as_ref().is_some_and(|it| Footprint::of(it).adds_data()),
    }
}

fn is_removal(delta: &Bytes) -> bool {
    Delta::decode(delta).is_ok_and(|it| !it.adds_value())
}
