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
    /// The time from the first attempt until this one was sent, if an earlier one may have been applied.
    pub retry_age: Option<Duration>,
    /// What the client claims about the time of its first attempt.
    pub(crate) stamp: Stamp,
    /// That time before any correction, if the client's clock is trusted. It may be ahead of this node's.
    pub(crate) trusted_time: Option<Timestamp>,
}

/// The time of a write's first attempt, as its client has sent it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stamp {
    /// The client does not mark its retries.
    Unmarked,
    /// By any clock. If it is long past, that clock is slow, or the attempt was delayed.
    Untrusted(Timestamp),
    /// It contradicts this node's clock, and the client corrects it if an eventual write is refused.
    Skewed(Timestamp),
    /// Sent with a retry, and ahead of this node's clock. A delayed first attempt could then look like a new write.
    Ahead(Timestamp),
    /// In the cluster's time.
    Trusted(Timestamp),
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
        let is_behind = claimed < latest.saturating_sub(CLOCK_OFFSET_MAX);
        let stamp = match id.clock() {
            _ if id.retry_age_us.is_none() => Stamp::Unmarked,
            v1::ClientClock::Unspecified => Stamp::Untrusted(claimed),
            v1::ClientClock::Estimated if is_ahead && id.retry_age_us > Some(0) => {
                Stamp::Ahead(claimed)
            }
            v1::ClientClock::Estimated if is_ahead || is_behind => Stamp::Skewed(claimed),
            v1::ClientClock::Corrected if is_ahead => Stamp::Untrusted(claimed),
            v1::ClientClock::Estimated | v1::ClientClock::Corrected => {
                Stamp::Trusted(claimed.min(latest))
            }
        };
        WriteId {
            id: RequestId { client: ClientId(id.client), sequence: id.sequence },
            first_tried,
            is_generated: false,
            retry_age: id.retry_age_us.filter(|age| *age > 0).map(Duration::from_micros),
            stamp,
            trusted_time: matches!(stamp, Stamp::Trusted(_)).then_some(claimed),
        }
    }

    /// When the write was first tried, at the earliest, if an eventual write at `now` must allow for another attempt.
    pub(crate) fn retried_since(&self, now: Timestamp) -> Option<Timestamp> {
        match self.stamp {
            Stamp::Trusted(time) if self.retry_age.is_some() || self.is_stale(now) => Some(time),
            _ => self.retry_age.map(|_| self.first_tried),
        }
    }

    /// Whether the time of a first attempt is long past at `now`.
    pub(crate) fn is_stale(&self, now: Timestamp) -> bool {
        self.began_before(now.saturating_sub(CLOCK_OFFSET_MAX))
    }

    /// Whether a first attempt claims a time before `limit`.
    pub(crate) fn began_before(&self, limit: Timestamp) -> bool {
        let (Stamp::Untrusted(time) | Stamp::Skewed(time) | Stamp::Trusted(time)) = self.stamp
        else {
            return false;
        };
        time < limit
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
        WriteId {
            id,
            first_tried,
            is_generated: true,
            retry_age: None,
            stamp: Stamp::Unmarked,
            trusted_time: None,
        }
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
        clock: v1::ClientClock::Unspecified.into(),
    })
}

/// Like [`request_id_to_wire`], but the receiver can also tell whether the attempt is late.
pub(crate) fn forwarded_request_id(write_id: &WriteId) -> Option<v1::RequestId> {
    let id = request_id_to_wire(write_id)?;
    let (time, clock) = match write_id.stamp {
        // The coordinator of a retry must know for how long the first attempt looks prompt.
        Stamp::Trusted(time) => {
            let claimed = write_id.trusted_time.filter(|_| write_id.retry_age.is_some());
            (claimed.unwrap_or(time), v1::ClientClock::Corrected)
        }
        Stamp::Ahead(time) => (time, v1::ClientClock::Estimated),
        Stamp::Untrusted(time) | Stamp::Skewed(time) if write_id.retry_age.is_none() => {
            (time, v1::ClientClock::Unspecified)
        }
        Stamp::Untrusted(_) | Stamp::Skewed(_) | Stamp::Unmarked => return Some(id),
    };
    let retry_age_us = id.retry_age_us.or(Some(0));
    Some(v1::RequestId { first_tried: time.0, retry_age_us, clock: clock.into(), ..id })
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
                clock: v1::ClientClock::Unspecified.into(),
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
