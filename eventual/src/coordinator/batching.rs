//! Batches the replication of writes to other nodes. While a message to a node is in flight, further writes
//! of the same range queue up and then go in one message. Under load, many writes share one message, one WAL
//! append at the receiver, and one response.
//!
//! Not here: which nodes a write goes to, and when it has enough copies (`replicate`).

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::internal::{
    Stores, StoresTaken, eventual_request::Request, eventual_response::Response,
};
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::coordinator::replicate::Replication;
use crate::node::Inner;
use crate::seam::PeerFailure;

/// A node that has not stored a write within this time is treated as unreachable.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);
/// Most messages in flight per lane.
const MESSAGES_UNDER_WAY_MAX: usize = 16;
/// Another message is sent without waiting if it is full, or if the previous one has been in flight for this
/// long: the node is then distant rather than busy.
const FAR_AFTER: Duration = Duration::from_millis(10);
/// How long a write waits for others to batch with, if its client needs no remote acknowledgement. Each
/// message costs the receiver a sync.
const COMPANY_PATIENCE: Duration = Duration::from_millis(1);
/// Most writes in one message. The receiver holds the replica's lock while it applies them.
const BATCH_STORES_MAX: usize = 128;
/// Target size of one message; the write that crosses it is the last.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// Most writes queued per lane. Beyond this the node is treated as unreachable.
const WAITING_STORES_MAX: usize = 16_384;
/// Most bytes queued per lane.
const WAITING_BYTES_MAX: usize = 32 << 20;
/// Acknowledgements delivered before yielding to other tasks.
const ANSWERS_AT_ONCE_MAX: usize = 64;

/// Identifies a lane: the queue of writes with the same destination, range and acknowledgement mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct LaneName {
    to: NodeId,
    range: RangeId,
    memory: bool,
}

struct Waiting {
    write: Arc<Replication>,
    since: Instant,
}

/// When a sender takes its first batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    Now,
    /// After [`COMPANY_PATIENCE`].
    Soon,
}

#[derive(Default)]
struct Lane {
    waiting: VecDeque<Waiting>,
    bytes: usize,
    senders: usize,
    /// A sender has been spawned but has not taken a batch yet.
    coming: Option<Start>,
    /// When the last message was sent.
    sent: Option<Instant>,
}

impl Lane {
    fn has_room(&self) -> bool {
        self.waiting.len() < WAITING_STORES_MAX && self.bytes < WAITING_BYTES_MAX
    }

    /// Registers another sender if one is needed, and returns whether it did.
    fn begin_sender(&mut self, start: Start) -> bool {
        let is_coming = self.coming == Some(Start::Now) || self.coming == Some(start);
        let is_full = self.waiting.len() >= BATCH_STORES_MAX || self.bytes >= BATCH_BYTES_MAX;
        let is_far = self.sent.is_some_and(|sent| sent.elapsed() >= FAR_AFTER);
        let may_send = self.senders == usize::from(self.coming.is_some()) || is_full || is_far;
        let begins = !is_coming && may_send && self.senders < MESSAGES_UNDER_WAY_MAX;
        if begins {
            self.senders += 1;
            self.coming = Some(start);
        }
        begins
    }

    fn take(&mut self) -> Vec<Waiting> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < BATCH_STORES_MAX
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
pub(crate) struct Lanes(Mutex<HashMap<LaneName, Lane>>);

impl Lanes {
    /// Takes the next batch. If it is empty, the sender must stop.
    fn next(&self, name: LaneName) -> Vec<Waiting> {
        let mut lanes = self.0.lock();
        let Some(lane) = lanes.get_mut(&name) else {
            return Vec::new();
        };
        lane.coming = None;
        let batch = lane.take();
        lane.sent = Some(Instant::now());
        if batch.is_empty() {
            lane.senders -= 1;
            if lane.senders == 0 {
                lanes.remove(&name);
            }
        }
        batch
    }
}

impl Inner {
    /// Queues a write for a node. The write is notified of the acknowledgement or the failure.
    pub(crate) fn send_store(self: &Arc<Self>, to: NodeId, write: Arc<Replication>) {
        let name = LaneName {
            to,
            range: write.range,
            memory: write.memory,
        };
        let mut lanes = self.lanes.0.lock();
        let lane = lanes.entry(name).or_default();
        if !lane.has_room() {
            drop(lanes);
            return write.answered(self, to, Err(&PeerFailure::NotSent(to)));
        }
        lane.bytes += write.bytes();
        let start = if write.is_awaited {
            Start::Now
        } else {
            Start::Soon
        };
        let since = Instant::now();
        lane.waiting.push_back(Waiting { write, since });
        let begins = lane.begin_sender(start);
        drop(lanes);
        if begins {
            tokio::spawn(self.clone().send_stores(name, start));
        }
    }

    /// Sends batches until the queue is empty.
    async fn send_stores(self: Arc<Self>, name: LaneName, start: Start) {
        // Writes that shared a sync arrive in quick succession: wait so that they share a message too.
        match start {
            Start::Now => tokio::task::yield_now().await,
            Start::Soon => tokio::time::sleep(COMPANY_PATIENCE).await,
        }
        loop {
            let mut batch = self.lanes.next(name);
            if batch.is_empty() {
                return;
            }
            let late = |waiting: &Waiting| waiting.since.elapsed() >= STORE_TIMEOUT;
            let given_up: Vec<_> = batch.extract_if(.., |waiting| late(waiting)).collect();
            let failure = Err(PeerFailure::NotSent(name.to));
            self.tell(name, given_up, &failure).await;
            if let Some(queued) = batch.iter().map(|waiting| waiting.since).min() {
                self.copy_stats.sent(name.to, queued);
                let taken = self.ask_to_store(name, &batch).await;
                self.copy_stats.finished(name.to, queued, taken.is_ok());
                self.tell(name, batch, &taken).await;
            }
        }
    }

    async fn ask_to_store(
        &self,
        LaneName { to, range, memory }: LaneName,
        batch: &[Waiting],
    ) -> Result<StoresTaken, PeerFailure> {
        let stores = batch.iter().map(|waiting| waiting.write.store());
        let request = Request::Stores(Stores {
            stores: stores.collect(),
            memory,
        });
        match self.ask(to, range, request, STORE_TIMEOUT).await? {
            Response::StoresTaken(taken) => Ok(taken),
            _ => Err(PeerFailure::NoAnswer(to)),
        }
    }

    /// Reports the outcome of a message to each of its writes.
    async fn tell(
        self: &Arc<Self>,
        LaneName { to, range, .. }: LaneName,
        batch: Vec<Waiting>,
        taken: &Result<StoresTaken, PeerFailure>,
    ) {
        if let Err(error) = taken
            && !batch.is_empty()
        {
            tracing::debug!(%range, %error, writes = batch.len(), "failed to replicate writes");
        }
        for (place, waiting) in batch.iter().enumerate() {
            let refused = taken.as_ref().ok().and_then(|taken| {
                let mut refused = taken.refused.iter();
                refused.find(|refused| usize::try_from(refused.place) == Ok(place))
            });
            let refused = refused.map(|refused| PeerFailure::Refused {
                node: to,
                problem: refused.problem.clone(),
            });
            let answer = match (taken, &refused) {
                (Err(failure), _) | (Ok(_), Some(failure)) => Err(failure),
                (Ok(taken), None) => Ok(taken.primary),
            };
            waiting.write.answered(self, to, answer);
            if (place + 1) % ANSWERS_AT_ONCE_MAX == 0 {
                tokio::task::yield_now().await;
            }
        }
    }
}
