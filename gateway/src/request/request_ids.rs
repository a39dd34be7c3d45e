//! The request IDs of writes. The gateway translates the time of a client's first attempt to its own clock. It
//! assigns IDs to writes that arrive without one, so that its own retries are applied once.
//!
//! A range remembers a bounded number of results per client. The IDs are therefore spread round-robin over
//! several client IDs, whose windows together hold far more writes than one gateway has in flight.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_proto::internal::{Command, command};
use quorate_proto::v1;
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::{ClientId, ExpiryClock, RangeId, RequestHandle, RequestId, Timestamp};

/// The number of client IDs that one gateway uses; a power of two.
const CLIENT_IDS: u64 = 16;
/// How long a retry is assumed to have been in transit at most, if the client's clock is wrong.
const TRANSIT_MAX: Duration = Duration::from_secs(5);

/// The identity of one write, which is the same on all attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteId {
    /// The client ID and sequence number.
    pub id: RequestId,
    /// When it was first tried.
    pub first_tried: Timestamp,
    /// Whether the gateway assigned it, in which case only the gateway can retry it.
    pub is_generated: bool,
    /// The time since `first_tried`, if an earlier attempt may have been applied.
    pub retry_age: Option<Duration>,
    /// The time that a first attempt claimed, if that is long past. The client's clock is slow, or the attempt was
    /// delayed and may have been retried since.
    pub stale_time: Option<Timestamp>,
}

impl WriteId {
    /// The ID that a client has sent. Its `first_tried` is replaced if it contradicts this node's clock. A time
    /// that is too early only makes a retry more cautious. One in the future would raise the floor of the
    /// deduplication window above other clients' writes.
    pub(crate) fn from_wire(id: &v1::RequestId, clock: ExpiryClock) -> WriteId {
        let (now, mut claimed) = (clock.now, Timestamp(id.first_tried));
        // A client may send its wall-clock time, or a revision that it has seen.
        if claimed != Timestamp::ZERO
            && clock.has_lead()
            && claimed <= clock.wall().saturating_add(CLOCK_OFFSET_MAX)
        {
            claimed = claimed.saturating_add(clock.lead);
        }
        let latest = Timestamp(now.0.saturating_sub(id.retry_age_us.unwrap_or(0)));
        let is_ahead = claimed > latest.saturating_add(CLOCK_OFFSET_MAX);
        let earliest = latest.saturating_sub(TRANSIT_MAX);
        let is_stale = id.retry_age_us == Some(0) && claimed < now.saturating_sub(CLOCK_OFFSET_MAX);
        let first_tried = match id.retry_age_us {
            None | Some(0) if is_ahead => now,
            _ if is_stale => now,
            None | Some(0) => claimed,
            Some(_) if is_ahead => earliest,
            Some(_) => claimed.clamp(earliest, latest),
        };
        let is_retry = id.retry_age_us.is_some_and(|age| age > 0);
        WriteId {
            id: RequestId { client: ClientId(id.client), sequence: id.sequence },
            first_tried,
            is_generated: false,
            stale_time: is_stale.then_some(Timestamp(id.first_tried)),
            retry_age: is_retry.then(|| now.saturating_duration_since(first_tried)),
        }
    }
}

/// Generates request IDs that are unique across gateways and restarts.
#[derive(Debug)]
pub struct RequestIds {
    base: u64,
    count: AtomicU64,
}

impl RequestIds {
    /// `client` must be chosen at random for each start of the process.
    pub fn new(client: ClientId) -> RequestIds {
        // On the wire, a client ID of zero means none.
        let base = (client.0 & !(CLIENT_IDS - 1)).max(CLIENT_IDS);
        RequestIds { base, count: AtomicU64::new(0) }
    }

    /// Returns a new request ID.
    pub fn next(&self, first_tried: Timestamp) -> WriteId {
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        let client = ClientId(self.base | (count % CLIENT_IDS));
        let id = RequestId { client, sequence: count / CLIENT_IDS + 1 };
        WriteId { id, first_tried, is_generated: true, retry_age: None, stale_time: None }
    }
}

/// Combines a write's request ID with the range that remembers it.
pub(crate) fn handle(range: RangeId, write_id: &WriteId) -> RequestHandle {
    RequestHandle { range, request: write_id.id }
}

/// Converts a write's request ID to protobuf.
pub(crate) fn request_id_to_wire(write_id: &WriteId) -> Option<v1::RequestId> {
    Some(v1::RequestId {
        client: write_id.id.client.0,
        sequence: write_id.id.sequence,
        first_tried: write_id.first_tried.0,
        retry_age_us: write_id.retry_age.map(|age| (age.as_micros() as u64).max(1)),
    })
}

/// Like [`request_id_to_wire`], but the receiver also learns that a first attempt may be late.
pub(crate) fn forwarded_request_id(write_id: &WriteId) -> Option<v1::RequestId> {
    let id = request_id_to_wire(write_id)?;
    Some(match write_id.stale_time.filter(|_| write_id.retry_age.is_none()) {
        Some(claimed) => v1::RequestId { first_tried: claimed.0, retry_age_us: Some(0), ..id },
        None => id,
    })
}

/// A command with a request ID.
pub(crate) fn command_with_id(write_id: &WriteId, operation: command::Operation) -> Command {
    Command {
        client: write_id.id.client.0,
        sequence: write_id.id.sequence,
        first_tried: write_id.first_tried.0,
        ..command_without_id(operation)
    }
}

/// A command without a request ID, for idempotent operations.
pub fn command_without_id(operation: command::Operation) -> Command {
    Command { operation: Some(operation), ..Command::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn a_wrong_client_clock_is_replaced() {
        let now = Timestamp::from_millis(200_000);
        for (claimed_ms, age_ms, expected_ms) in [
            (199_900, Some(0), 199_900),
            (210_000, Some(0), 200_000),
            (80_000, Some(0), 200_000),
            (198_000, Some(1_000), 198_000),
            (209_000, Some(1_000), 194_000),
            (79_000, Some(1_000), 194_000),
            (210_000, None, 200_000),
            (80_000, None, 80_000),
        ] {
            let id = v1::RequestId {
                client: 1,
                sequence: 1,
                first_tried: claimed_ms * 1_000,
                retry_age_us: age_ms.map(|ms| ms * 1_000),
            };
            assert_eq!(
                WriteId::from_wire(&id, now.into()).first_tried,
                Timestamp::from_millis(expected_ms),
                "{id:?}"
            );
        }
    }

    #[test]
    fn ids_are_unique_and_sequential_per_client() {
        let generator = RequestIds::new(ClientId(0));
        let mut seen = HashSet::new();
        for count in 0..1000 {
            let write_id = generator.next(Timestamp(1));
            assert_ne!(write_id.id.client, ClientId(0));
            assert_eq!(write_id.id.sequence, count / CLIENT_IDS + 1);
            assert!(seen.insert(write_id.id));
        }
    }
}
