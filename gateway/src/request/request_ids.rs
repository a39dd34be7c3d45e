//! Request IDs for writes that arrive without one, so that the gateway's own retries are applied once.
//!
//! A range remembers a bounded number of results per client. The IDs are therefore spread round-robin over
//! several client IDs, whose windows together hold far more writes than one gateway has in flight.

use std::sync::atomic::{AtomicU64, Ordering};

use quorate_proto::internal::{Command, command};
use quorate_proto::v1;
use quorate_types::{ClientId, RangeId, RequestHandle, RequestId, Timestamp};

/// The number of client IDs that one gateway uses; a power of two.
const NAME_CLIENTS: u64 = 16;

/// The identity of one write, which is the same on all attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteName {
    /// The client ID and sequence number.
    pub id: RequestId,
    /// When it was first tried.
    pub first_tried: Timestamp,
    /// Whether the gateway assigned it, in which case only the gateway can retry it.
    pub ours: bool,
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
        let base = (client.0 & !(NAME_CLIENTS - 1)).max(NAME_CLIENTS);
        RequestIds {
            base,
            count: AtomicU64::new(0),
        }
    }

    /// Returns a new request ID.
    pub fn next(&self, first_tried: Timestamp) -> WriteName {
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        let client = ClientId(self.base | (count % NAME_CLIENTS));
        let id = RequestId {
            client,
            sequence: count / NAME_CLIENTS + 1,
        };
        WriteName {
            id,
            first_tried,
            ours: true,
        }
    }
}

/// Combines a write's request ID with the range that remembers it.
pub(crate) fn handle(range: RangeId, name: &WriteName) -> RequestHandle {
    RequestHandle {
        range,
        request: name.id,
    }
}

/// Converts a write's request ID to protobuf.
pub(crate) fn wire_name(name: &WriteName) -> Option<v1::RequestId> {
    Some(v1::RequestId {
        client: name.id.client.0,
        sequence: name.id.sequence,
        first_tried: name.first_tried.0,
    })
}

/// A command with a request ID.
pub(crate) fn command_of(name: &WriteName, operation: command::Operation) -> Command {
    Command {
        client: name.id.client.0,
        sequence: name.id.sequence,
        first_tried: name.first_tried.0,
        ..unnamed(operation)
    }
}

/// A command without a request ID, for idempotent operations.
pub fn unnamed(operation: command::Operation) -> Command {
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
    fn names_are_distinct_and_sequences_grow_by_one_for_each_client() {
        let namer = RequestIds::new(ClientId(0));
        let mut seen = HashSet::new();
        for count in 0..1000 {
            let name = namer.next(Timestamp(1));
            assert_ne!(name.id.client, ClientId(0));
            assert_eq!(name.id.sequence, count / NAME_CLIENTS + 1);
            assert!(seen.insert(name.id));
        }
    }
}
