//! Batches the replication of writes to other nodes. While a message to a node is in flight, further writes
//! of the same range queue up and then go in one message. Under load, many writes share one message, one WAL
//! append at the receiver, and one response.
//!
//! Not here: which nodes a write goes to, and when it has enough copies (`replicate`).

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal::{
    Fetch, Stores, StoresTaken, eventual_request::Request, eventual_response::Response,
};
use quorate_types::batches::Batch;
use quorate_types::memory::Budget;
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::coordinator::staleness::replication_stats::ReplicationStats;
use crate::coordinator::write::replicate::Replication;
use crate::dependencies::PeerFailure;
use crate::host::Host;
use crate::timing::{BATCH_DELAY, RESPONSE_OVERDUE};
use crate::transport::Transport;

/// Most messages in flight per lane.
const MESSAGES_IN_FLIGHT_MAX: usize = 16;
/// Another message is sent without waiting if it is full, or if the previous one has been in flight for this
/// long: the node is then distant rather than busy.
const PIPELINE_AFTER: Duration = Duration::from_millis(10);
/// Replaces [`BATCH_DELAY`] after a message with at least [`BUSY_STORES_MIN`] writes. Each message costs the receiver a
/// sync.
const BUSY_BATCH_DELAY: Duration = Duration::from_millis(5);
const BUSY_STORES_MIN: usize = 8;
/// Most writes in one message. The receiver holds the replica's lock while it applies them.
const BATCH_STORES_MAX: usize = 128;
/// Target size of one message; the write that crosses it is the last.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// Most writes queued per lane. Beyond this the node is treated as unreachable.
const WAITING_STORES_MAX: usize = 16_384;
/// Acknowledgements delivered before yielding to other tasks.
const ACKS_PER_YIELD: usize = 64;

/// Identifies a lane: the queue of writes with the same destination, range and acknowledgement mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct LaneKey {
    to: NodeId,
    range: RangeId,
    memory: bool,
}

struct QueuedWrite {
    write: Arc<Replication>,
    since: Instant,
}

/// When a sender takes its first batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SendTiming {
    Now,
    /// After [`BATCH_DELAY`].
    Delayed,
}

#[derive(Default)]
struct Lane {
    waiting: VecDeque<QueuedWrite>,
    bytes: usize,
    senders: usize,
    /// A sender has been spawned but has not taken a batch yet.
    pending_sender: Option<SendTiming>,
    /// When the last message was sent.
    sent: Option<Instant>,
}

impl Lane {
    fn has_full_batch(&self) -> bool {
        self.waiting.len() >= Batch::Replication.size(BATCH_STORES_MAX)
            || self.bytes >= BATCH_BYTES_MAX
    }

    /// Marks the calling sender as delayed if its next batch may wait for more writes, and returns whether it
    /// did. A write that a client waits for then gets another sender.
    fn try_delay_sender(&mut self) -> bool {
        let may_wait = self.pending_sender.is_none()
            && !self.has_full_batch()
            && self.waiting.iter().all(|queued| !queued.write.is_awaited);
        if may_wait {
            self.pending_sender = Some(SendTiming::Delayed);
        }
        may_wait
    }

    /// Registers another sender if one is needed, and returns whether it did.
    fn try_add_sender(&mut self, timing: SendTiming) -> bool {
        let has_pending_sender =
            self.pending_sender == Some(SendTiming::Now) || self.pending_sender == Some(timing);
        if has_pending_sender {
            return false;
        }
        let is_slow = self.sent.is_some_and(|sent| sent.elapsed() >= PIPELINE_AFTER);
        let may_send = self.senders == usize::from(self.pending_sender.is_some())
            || self.has_full_batch()
            || is_slow;
        let should_spawn = may_send && self.senders < MESSAGES_IN_FLIGHT_MAX;
        if should_spawn {
            self.senders += 1;
            self.pending_sender = Some(timing);
        }
        should_spawn
    }

    fn take_batch(&mut self) -> Vec<QueuedWrite> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < Batch::Replication.size(BATCH_STORES_MAX)
            && bytes < BATCH_BYTES_MAX
            && let Some(next) = self.waiting.pop_front()
        {
            bytes += next.write.bytes();
            batch.push(next);
        }
        self.bytes -= bytes;
        // Sorted dots leave no gaps, so the receiver's base covers each one as it is applied.
        batch.sort_by_key(|waiting| waiting.write.dot);
        batch
    }
}

/// All lanes of a node. Idle lanes are removed.
#[derive(Default)]
struct Lanes(Mutex<LaneTable>);

#[derive(Default)]
struct LaneTable {
    lanes: HashMap<LaneKey, Lane>,
    /// The bytes in all lanes to each node. Beyond its budget, the node is treated as unreachable.
    bytes_by_node: BTreeMap<NodeId, usize>,
}

impl Lanes {
    /// See [`Lane::try_delay_sender`].
    fn try_delay_sender(&self, lane_key: LaneKey) -> bool {
        self.0.lock().lanes.get_mut(&lane_key).is_some_and(Lane::try_delay_sender)
    }

    /// Takes the next batch. If it is empty, the sender must stop.
    fn next(&self, lane_key: LaneKey) -> Vec<QueuedWrite> {
        let LaneTable { lanes, bytes_by_node } = &mut *self.0.lock();
        let Some(lane) = lanes.get_mut(&lane_key) else {
            return Vec::new();
        };
        lane.pending_sender = None;
        let bytes_before = lane.bytes;
        let batch = lane.take_batch();
        *bytes_by_node.entry(lane_key.to).or_default() -= bytes_before - lane.bytes;
        lane.sent = Some(Instant::now());
        if batch.is_empty() {
            lane.senders -= 1;
            if lane.senders == 0 {
                lanes.remove(&lane_key);
            }
        }
        batch
    }
}

/// Sends the writes that this node coordinates to the other holders.
pub(crate) struct Replicator {
    pub(super) host: Arc<Host>,
    transport: Arc<Transport>,
    pub(super) replication_stats: Arc<ReplicationStats>,
    lanes: Lanes,
}

impl Replicator {
    pub(crate) fn new(
        host: Arc<Host>,
        transport: Arc<Transport>,
        replication_stats: Arc<ReplicationStats>,
    ) -> Replicator {
        Replicator { host, transport, replication_stats, lanes: Lanes::default() }
    }

    /// The most bytes that are queued for one node.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.lanes.0.lock().bytes_by_node.values().copied().max().unwrap_or(0)
    }

    /// Queues a write for a node. The write is notified of the acknowledgement or the failure.
    pub(crate) fn send_store(self: &Arc<Self>, to: NodeId, write: Arc<Replication>) {
        let lane_key = LaneKey { to, range: write.range, memory: write.memory };
        let mut table = self.lanes.0.lock();
        let LaneTable { lanes, bytes_by_node } = &mut *table;
        let bytes = bytes_by_node.entry(to).or_default();
        let has_capacity = *bytes < self.host.options.memory.bytes(Budget::PeerWrites);
        let lane = has_capacity.then(|| lanes.entry(lane_key).or_default());
        let Some(lane) = lane.filter(|lane| lane.waiting.len() < WAITING_STORES_MAX) else {
            drop(table);
            return write.record_response(self, to, Err(&PeerFailure::NotSent(to)));
        };
        *bytes += write.bytes();
        lane.bytes += write.bytes();
        let timing = if write.is_awaited { SendTiming::Now } else { SendTiming::Delayed };
        let since = Instant::now();
        lane.waiting.push_back(QueuedWrite { write, since });
        let should_spawn = lane.try_add_sender(timing);
        drop(table);
        if should_spawn {
            tokio::spawn(self.clone().send_stores(lane_key, timing));
        }
    }

    /// Records how long a committed write, which was acknowledged at about `since`, takes to be applied on a node.
    pub(super) async fn probe(
        self: Arc<Self>,
        to: NodeId,
        range: RangeId,
        key: Bytes,
        since: Instant,
    ) {
        // A key that does not exist keeps the response small.
        let key = [&key[..], b"\0probe"].concat().into();
        let catch_up_ms = (RESPONSE_OVERDUE / 2).as_millis() as u32;
        let request = Request::Fetch(Fetch { key, catch_up_ms, ..Fetch::default() });
        self.replication_stats.record_sent(to, since);
        let response = self.transport.request(to, range, request, RESPONSE_OVERDUE).await;
        let is_applied = matches!(response, Ok(Response::Fetched(fetched)) if fetched.is_caught_up);
        self.replication_stats.record_finished(to, since, is_applied);
        if !is_applied {
            self.replication_stats.record_lost(to);
        }
    }

    /// Sends batches until the queue is empty.
    async fn send_stores(self: Arc<Self>, lane_key: LaneKey, timing: SendTiming) {
        // Writes that shared a sync arrive in quick succession: wait so that they share a message too.
        match timing {
            SendTiming::Now => tokio::task::yield_now().await,
            SendTiming::Delayed => tokio::time::sleep(BATCH_DELAY).await,
        }
        loop {
            let mut batch = self.lanes.next(lane_key);
            if batch.is_empty() {
                return;
            }
            let is_busy = batch.len() >= BUSY_STORES_MIN
                && batch.iter().all(|queued| !queued.write.is_awaited);
            let now = Instant::now();
            let late =
                |it: &QueuedWrite| now - it.since >= RESPONSE_OVERDUE && !it.write.has_waiter();
            let timed_out: Vec<_> = batch.extract_if(.., |waiting| late(waiting)).collect();
            let failure = Err(PeerFailure::NotSent(lane_key.to));
            self.report_results(lane_key, timed_out, &failure).await;
            if let Some(queued) = batch.iter().map(|waiting| waiting.since).min() {
                self.replication_stats.record_sent(lane_key.to, queued);
                let result = self.send_batch(lane_key, &batch).await;
                self.replication_stats.record_finished(lane_key.to, queued, result.is_ok());
                self.report_results(lane_key, batch, &result).await;
            }
            if is_busy && self.lanes.try_delay_sender(lane_key) {
                tokio::time::sleep(BUSY_BATCH_DELAY).await;
            }
        }
    }

    async fn send_batch(
        &self,
        LaneKey { to, range, memory }: LaneKey,
        batch: &[QueuedWrite],
    ) -> Result<StoresTaken, PeerFailure> {
        let stores = batch.iter().map(|waiting| waiting.write.store());
        let request = Request::Stores(Stores { stores: stores.collect(), memory });
        let is_awaited = || batch.iter().any(|it| it.write.has_waiter());
        match self.transport.call_for_client(to, range, request, is_awaited).await? {
            Response::StoresTaken(result) => Ok(result),
            _ => Err(PeerFailure::NoResponse(to)),
        }
    }

    /// Reports the outcome of a message to each of its writes.
    async fn report_results(
        self: &Arc<Self>,
        LaneKey { to, range, .. }: LaneKey,
        batch: Vec<QueuedWrite>,
        result: &Result<StoresTaken, PeerFailure>,
    ) {
        if let Err(error) = result
            && !batch.is_empty()
        {
            tracing::debug!(%range, %error, writes = batch.len(), "failed to replicate writes");
        }
        for (index, waiting) in batch.iter().enumerate() {
            let refused = result.as_ref().ok().and_then(|result| {
                let mut refused = result.refused.iter();
                refused.find(|refused| usize::try_from(refused.place) == Ok(index))
            });
            let refused = refused
                .map(|refused| PeerFailure::Refused { node: to, problem: refused.problem.clone() });
            let outcome = match (result, &refused) {
                (Err(failure), _) | (Ok(_), Some(failure)) => Err(failure),
                (Ok(result), None) => Ok(result.primary),
            };
            waiting.write.record_response(self, to, outcome);
            if (index + 1) % ACKS_PER_YIELD == 0 {
                tokio::task::yield_now().await;
            }
        }
    }
}
