//! Request IDs for writes that arrive without one, so that the gateway's own retries are applied once.
//!
//! A range remembers a bounded number of results per client. The IDs are therefore spread round-robin over
//! several client IDs, whose windows together hold far more writes than one gateway has in flight.

use std::sync::atomic::{AtomicU64, Ordering};

use quorate_proto::internal::{Command, command};
use quorate_proto::v1;
use quorate_types::{ClientId, RangeId, RequestHandle, RequestId, Timestamp};

/// The number of client IDs that one gateway uses; a power of two.
const CLIENT_IDS: u64 = 16;

/// The identity of one write, which is the same on all attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteId {
    /// The client ID and sequence number.
    pub id: RequestId,
    /// When it was first tried.
    pub first_tried: Timestamp,
    /// Whether the gateway assigned it, in which case only the gateway can retry it.
    pub is_generated: bool,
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
        RequestIds {
            base,
            count: AtomicU64::new(0),
        }
    }

    /// Returns a new request ID.
    pub fn next(&self, first_tried: Timestamp) -> WriteId {
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        let client = ClientId(self.base | (count % CLIENT_IDS));
        let id = RequestId {
            client,
            sequence: count / CLIENT_IDS + 1,
        };
        WriteId {
            id,
            first_tried,
            is_generated: true,
        }
    }
}

/// Combines a write's request ID with the range that remembers it.
pub(crate) fn handle(range: RangeId, write_id: &WriteId) -> RequestHandle {
    RequestHandle {
        range,
        request: write_id.id,
    }
}

/// Converts a write's request ID to protobuf.
pub(crate) fn request_id_to_wire(write_id: &WriteId) -> Option<v1::RequestId> {
    Some(v1::RequestId {
        client: write_id.id.client.0,
        sequence: write_id.id.sequence,
        first_tried: write_id.first_tried.0,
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
    Command {
        operation: Some(operation),
        ..Command::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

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
