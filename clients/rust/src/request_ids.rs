//! Request IDs for exactly-once writes: a client ID, a sequence number, and the time of the first
//! attempt.
//!
//! A range remembers the results of a bounded number of each client's latest writes (the
//! deduplication window). A write that is still being retried must stay in that window, or its
//! outcome would be lost. So the oldest write in flight and the newest write are never more than
//! [`SEQUENCE_SPREAD_MAX`] numbers apart. At that limit, the client switches to a new client ID for
//! all later writes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use parking_lot::Mutex;
use quorate_proto::v1;
use quorate_types::{ClientId, RequestId, Revision, Timestamp};

use crate::environment;
use crate::limits::SEQUENCE_SPREAD_MAX;

/// The write identity of a client or pipeline, shared by all its clones.
#[derive(Debug)]
pub(crate) struct Identity {
    sequence: Mutex<Sequence>,
    /// The highest revision in any response. A window's floor is a revision, so timestamps are
    /// raised to at least this value. A slow local clock alone then cannot put them below the
    /// floor.
    newest_seen: AtomicU64,
    /// The cluster's time minus the wall clock, as of the last `CLOCK_SKEW`. Shared with all forks.
    clock_offset_us: Arc<AtomicI64>,
    /// The caller chose the client ID, so a conflict is reported and the ID is kept.
    is_fixed: bool,
}

/// The sequence numbers issued under one client ID.
#[derive(Debug)]
struct Sequence {
    client: ClientId,
    /// The number of the first of `in_flight`.
    oldest: u64,
    /// For each write from the oldest unfinished one to the newest, whether it is still in flight.
    in_flight: VecDeque<bool>,
}

impl Sequence {
    fn new(client: ClientId, first: u64) -> Self {
        Self { client, oldest: first, in_flight: VecDeque::new() }
    }

    fn next(&mut self) -> (ClientId, u64) {
        if self.in_flight.len() >= SEQUENCE_SPREAD_MAX {
            *self = Self::new(environment::random_client_id(), 1);
        }
        let number = self.oldest + self.in_flight.len() as u64;
        self.in_flight.push_back(true);
        (self.client, number)
    }

    fn finish(&mut self, client: ClientId, number: u64) {
        if client != self.client {
            return; // this client ID has been retired
        }
        let index = usize::try_from(number - self.oldest)
            .expect("an in-flight sequence number is within the spread of the oldest one");
        self.in_flight[index] = false;
        while self.in_flight.front() == Some(&false) {
            self.in_flight.pop_front();
            self.oldest += 1;
        }
    }
}

/// The request ID of a write in flight. Once dropped, the write may leave the deduplication window.
#[derive(Debug)]
pub(crate) struct RequestIdGuard {
    identity: Arc<Identity>,
    wire: v1::RequestId,
}

impl RequestIdGuard {
    /// The wire form of the request ID.
    pub(crate) fn wire(&self) -> v1::RequestId {
        self.wire
    }

    /// Replaces the client ID of this write with a new one for later writes, unless that has already
    /// happened or the caller chose the ID.
    pub(crate) fn retire_client_id(&self) {
        let mut sequence = self.identity.sequence.lock();
        if !self.identity.is_fixed && sequence.client.0 == self.wire.client {
            let next = sequence.oldest + sequence.in_flight.len() as u64;
            *sequence = Sequence::new(environment::random_client_id(), next);
        }
    }
}

impl Drop for RequestIdGuard {
    fn drop(&mut self) {
        let client = ClientId(self.wire.client);
        self.identity.sequence.lock().finish(client, self.wire.sequence);
    }
}

impl Identity {
    pub(crate) fn new(client: ClientId, first_sequence: u64) -> Self {
        Self {
            sequence: Mutex::new(Sequence::new(client, first_sequence)),
            newest_seen: AtomicU64::new(0),
            clock_offset_us: Arc::default(),
            is_fixed: false,
        }
    }

    /// The same for a client ID that the caller chose.
    pub(crate) fn fixed(client: ClientId, first_sequence: u64) -> Self {
        Self { is_fixed: true, ..Self::new(client, first_sequence) }
    }

    /// Whether the caller chose the client ID.
    pub(crate) fn is_fixed(&self) -> bool {
        self.is_fixed
    }

    /// Creates an identity with a new client ID, and the same highest seen revision and clock offset.
    pub(crate) fn fork(&self) -> Self {
        let fork = Self {
            clock_offset_us: Arc::clone(&self.clock_offset_us),
            ..Self::new(environment::random_client_id(), 1)
        };
        fork.observe(Revision(self.newest_seen.load(Ordering::Relaxed)));
        fork
    }

    /// The current client ID.
    pub(crate) fn client(&self) -> ClientId {
        self.sequence.lock().client
    }

    /// Allocates a request ID for a new write.
    pub(crate) fn next_request_id(self: &Arc<Self>) -> RequestIdGuard {
        let (client, sequence) = self.sequence.lock().next();
        RequestIdGuard {
            identity: Arc::clone(self),
            wire: v1::RequestId {
                client: client.0,
                sequence,
                first_tried: self.cluster_timestamp(),
                retry_age_us: Some(0),
                clock: v1::ClientClock::Estimated.into(),
            },
        }
    }

    /// The timestamp for a first attempt made now, by the estimate of the cluster's time.
    pub(crate) fn cluster_timestamp(&self) -> u64 {
        let offset_us = self.clock_offset_us.load(Ordering::Relaxed);
        let seen = self.newest_seen.load(Ordering::Relaxed);
        environment::wall_clock().0.saturating_add_signed(offset_us).max(seen)
    }

    /// Records the time that a node has just reported.
    pub(crate) fn set_cluster_time(&self, cluster_time: Timestamp) {
        let offset_us = i128::from(cluster_time.0) - i128::from(environment::wall_clock().0);
        self.clock_offset_us.store(i64::try_from(offset_us).unwrap_or(0), Ordering::Relaxed);
    }

    /// The current time by the local clock, from which the caller takes the times of its own request IDs.
    pub(crate) fn timestamp(&self) -> u64 {
        let seen = self.newest_seen.load(Ordering::Relaxed);
        environment::wall_clock().0.max(seen)
    }

    /// Records a revision from a response.
    pub(crate) fn observe(&self, revision: Revision) {
        // Load first to avoid a write: under load, most responses carry no newer revision.
        if self.newest_seen.load(Ordering::Relaxed) < revision.0 {
            self.newest_seen.fetch_max(revision.0, Ordering::Relaxed);
        }
    }
}

/// Converts a request ID from its wire form.
pub(crate) fn request_id(wire: &v1::RequestId) -> RequestId {
    RequestId { client: ClientId(wire.client), sequence: wire.sequence }
}

#[cfg(test)]
mod tests {
    use crate::request_ids::*;

    #[test]
    fn sequence_increases_and_timestamps_follow_seen_revisions() {
        let identity = Arc::new(Identity::new(ClientId(7), 1));
        let first = identity.next_request_id().wire();
        assert_eq!((first.client, first.sequence), (7, 1));
        let ahead = Revision(first.first_tried + 60_000_000);
        identity.observe(ahead);
        identity.observe(Revision(5));
        let second = identity.next_request_id().wire();
        assert_eq!((second.client, second.sequence), (7, 2));
        assert_eq!(second.first_tried, ahead.0);
    }

    #[test]
    fn in_flight_write_stays_in_the_dedup_window() {
        let identity = Arc::new(Identity::new(ClientId(7), 1));
        let slow = identity.next_request_id();
        for _ in 1..SEQUENCE_SPREAD_MAX {
            assert_eq!(identity.next_request_id().wire().client, 7);
        }
        let fresh = identity.next_request_id();
        assert_ne!(fresh.wire().client, 7);
        assert_eq!(fresh.wire().sequence, 1);
        drop(slow);
        drop(fresh);
        assert_ne!(identity.client(), ClientId(7), "a retired client ID is never reused");
    }

    #[test]
    fn writes_can_finish_in_any_order() {
        let identity = Arc::new(Identity::new(ClientId(7), 100));
        for _ in 0..10 {
            let mut ids: Vec<_> =
                (0..SEQUENCE_SPREAD_MAX).map(|_| identity.next_request_id()).collect();
            ids.rotate_left(SEQUENCE_SPREAD_MAX / 3);
            drop(ids);
        }
        let expected = 100 + 10 * SEQUENCE_SPREAD_MAX as u64;
        assert_eq!(identity.next_request_id().wire().sequence, expected);
        assert_eq!(identity.client(), ClientId(7));
    }
}
