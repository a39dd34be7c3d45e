//! Passes client requests to their components. The frequent ones return the component's future, because an
//! `async fn` would store the arguments twice.

use bytes::Bytes;
use quorate_storage::engine::IndexPage;
use quorate_types::causal::{Dots, KeyState, WriteTag};
use quorate_types::query::IndexPlace;
use quorate_types::{RangeId, boxed_future};
use tokio::time::Instant;

use crate::coordinator::read::scan::{ScanRequest, ScanResult};
use crate::coordinator::read::{ReadRequest, ReadResult};
use crate::coordinator::staleness::ReplicaMeasurements;
use crate::error::EventualError;
use crate::mixed::propose::differs;
use crate::node::EventualNode;
use crate::replica::VisibleSubscriber;
use crate::request::{Fallback, WriteRequest, WriteResult};

impl EventualNode {
    /// Applies a write locally, replicates it, and waits for the first rung that is met.
    ///
    /// # Errors
    /// [`EventualError`], which reports its effect on the data.
    pub fn write(
        &self,
        request: &WriteRequest,
    ) -> impl Future<Output = Result<WriteResult, EventualError>> {
        self.parts.writer.write(request)
    }

    /// Queries as many nodes as the level requires, and joins their states.
    ///
    /// # Errors
    /// [`EventualError`]; a read changes nothing.
    pub fn read(
        &self,
        request: ReadRequest,
    ) -> impl Future<Output = Result<ReadResult, EventualError>> {
        self.parts.reader.read(request)
    }

    /// Reads a page.
    ///
    /// # Errors
    /// [`EventualError`]; a scan changes nothing.
    pub fn scan(
        &self,
        request: ScanRequest,
    ) -> impl Future<Output = Result<ScanResult, EventualError>> {
        self.parts.reader.scan(request)
    }

    /// Reads the given sorted keys instead of the request's interval.
    ///
    /// # Errors
    /// As [`EventualNode::scan`].
    pub async fn scan_keys(
        &self,
        request: &ScanRequest,
        keys: Vec<Bytes>,
    ) -> Result<ScanResult, EventualError> {
        self.parts.reader.scan_keys(request, keys).await
    }

    /// The union of the queried primaries' index entries for keys in the request's interval, starting at
    /// `from` and below the stored term `end_term`. Use [`EventualNode::scan_keys`] to check whether such a
    /// value is live.
    ///
    /// # Errors
    /// As [`EventualNode::scan`].
    pub async fn entries(
        &self,
        request: &ScanRequest,
        index: u64,
        (from, end_term): (&IndexPlace, &Bytes),
    ) -> Result<(IndexPage, Option<Fallback>), EventualError> {
        self.parts.reader.entries(request, index, (from, end_term)).await
    }

    /// Commits a key's state from a majority of primaries to the range's log. Returns whether the round found
    /// anything new for the log, for this key or another.
    ///
    /// # Errors
    /// [`EventualError`] if no majority responds, or the log does not commit in time. A late commit is
    /// harmless.
    #[boxed_future]
    pub async fn fence(
        &self,
        range: RangeId,
        key: &Bytes,
        deadline: Instant,
    ) -> Result<bool, EventualError> {
        self.parts.fences.fence(range, key, deadline).await
    }

    /// Subscribes to the writes that become visible in this node's replica of a range.
    ///
    /// # Errors
    /// [`EventualError`] if the replica cannot be opened.
    pub fn subscribe(&self, range: RangeId) -> Result<VisibleSubscriber, EventualError> {
        self.parts.replicas.get(range).map(VisibleSubscriber::new)
    }

    /// Starts the next round of absorption sooner, because a request waits for the log to have an eventual write.
    pub fn hasten_absorption(&self) {
        self.parts.host.signals.awaited.notify_one();
    }

    /// The dots in `wanted` that this node's replica of a range has not received.
    ///
    /// # Errors
    /// [`EventualError::Filling`] if the replica is not filled yet.
    pub fn missing_dots(&self, range: RangeId, wanted: &Dots) -> Result<Dots, EventualError> {
        self.parts.replicas.get(range)?.missing_dots(wanted)
    }

    /// Like [`EventualNode::missing_dots`], for the dots of one key.
    ///
    /// # Errors
    /// As [`EventualNode::missing_dots`].
    pub fn missing_dots_of_key(
        &self,
        range: RangeId,
        key: &[u8],
        wanted: &Dots,
    ) -> Result<Dots, EventualError> {
        Ok(self.parts.replicas.get(range)?.fetch_with_missing(key, wanted)?.missing)
    }

    /// A log index that covers every majority write which this node has stored outside the log of a `mixed` range, or
    /// `u64::MAX` if there is none yet. Does not block.
    pub fn overlay_mark(&self, range: RangeId) -> u64 {
        self.parts.replicas.mark(range)
    }

    /// Whether this node remembers an attempt of a write.
    pub fn knows_write(&self, tag: WriteTag) -> bool {
        !self.parts.retries.attempts.find(tag).is_empty()
    }

    /// A counter of the changes to this node's replica of a range; `None` if the replica is unavailable.
    pub fn changes(&self, range: RangeId) -> Option<u64> {
        Some(self.parts.replicas.get(range).ok()?.index())
    }

    /// Whether this node's view of a key has uncommitted changes. Cheap if the range's overlay is empty.
    ///
    /// # Errors
    /// [`EventualError`] if the stored state cannot be read.
    pub fn is_tentative(&self, range: RangeId, key: &Bytes) -> Result<bool, EventualError> {
        let replica = self.parts.replicas.get_if_open(range);
        let Some(replica) = replica.filter(|replica| replica.may_have_rows()) else {
            return Ok(false);
        };
        let view = replica.key_state(key)?;
        let committed = self.parts.host.committed_state.committed(range, key)?;
        Ok(committed.is_some_and(|(committed, _)| differs(&view, &committed)))
    }

    /// Whether a key's state differs from the locally applied committed state. `None` if this node has no
    /// replica of the Raft log.
    ///
    /// # Errors
    /// [`EventualError`] if the stored state cannot be read.
    pub fn differs_from_log(
        &self,
        range: RangeId,
        key: &Bytes,
        state: &KeyState,
    ) -> Result<Option<bool>, EventualError> {
        let committed = self.parts.host.committed_state.committed(range, key)?;
        Ok(committed.map(|(committed, _)| differs(state, &committed)))
    }

    /// Measurements of a range's primaries, then of its stand-ins in order.
    ///
    /// # Errors
    /// [`EventualError`] if the catalog has no such range with an eventual store.
    pub fn measurements(&self, range: RangeId) -> Result<Vec<ReplicaMeasurements>, EventualError> {
        Ok(self.parts.reader.measurements(&self.parts.host.placement(range)?.holders))
    }
}
