//! Bounds the memory that the watches of one port hold for clients that do not read.
//!
//! Backpressure limits each watch to a few messages, but thousands can stall together. So every message counts
//! until the transport has sent it. All watches pause while too much is unsent, and the connections of those
//! that have stalled longest are closed. Their clients resume at their positions.

use std::collections::{BTreeMap, HashSet};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use http_body::{Frame, SizeHint};
use quorate_types::memory::{Budget, BudgetUsage, MemoryLimit};
use tokio::time::{Instant, Sleep, sleep};
use tracing_mutex::parkinglot::Mutex;

use crate::request::response::with_guard;
use crate::server::connections::ConnectionState;

/// The time after which a paused watch tries again.
const PAUSE: Duration = Duration::from_millis(100);
/// A watch has stalled if one of its messages stays unsent for this long.
const STALL_TIME: Duration = Duration::from_secs(3);
/// Such messages may take this fraction of the budget. The rest remains for clients that read.
const STALLED_BUDGET_DIVISOR: usize = 2;
/// Maximum number of stalled watches, with full budgets. Each also holds the events of its next messages.
const STALLED_WATCHES_MAX: usize = 1024;
/// How often to call [`WatchBacklog::excess`].
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Whether a request opens a watch, in any API.
pub(super) fn is_watch(path: &str) -> bool {
    path.ends_with(".Watch/Watch") || matches!(path, "/v1/watch" | "/v3/watch" | "/v3beta/watch")
}

/// The unsent messages of a port's watches. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct WatchBacklog(Arc<Mutex<Unsent>>);

#[derive(Debug, Default)]
struct Unsent {
    memory: MemoryLimit,
    /// By ID, and so by age.
    messages: BTreeMap<u64, Message>,
    bytes: usize,
    last_id: u64,
}

#[derive(Debug)]
struct Message {
    /// The ID of the watch's first message.
    watch: u64,
    connection: Arc<ConnectionState>,
    bytes: usize,
    encoded_at: Instant,
}

impl WatchBacklog {
    pub(super) fn new(memory: MemoryLimit) -> WatchBacklog {
        WatchBacklog(Arc::new(Mutex::new(Unsent { memory, ..Unsent::default() })))
    }

    pub(super) fn usage(&self) -> BudgetUsage {
        let unsent = self.0.lock();
        unsent.memory.usage(Budget::WatchMessages, unsent.bytes)
    }

    /// Counts the messages of a watch's response.
    pub(super) fn track(self, body: Body, connection: Arc<ConnectionState>) -> Body {
        Body::new(WatchBody { body, backlog: self, connection, first_id: None, pause: None })
    }

    /// The connections to close so that the stalled watches are within their limits. May have duplicates.
    pub(super) fn excess(&self) -> Vec<Arc<ConnectionState>> {
        let (mut watches, mut bytes, mut excess) = (HashSet::new(), 0, Vec::new());
        let (unsent, now) = (self.0.lock(), Instant::now());
        let watches_max = unsent.memory.scale(STALLED_WATCHES_MAX);
        let max_bytes = unsent.memory.bytes(Budget::WatchMessages) / STALLED_BUDGET_DIVISOR;
        let newest_first = unsent.messages.values().rev();
        for message in newest_first.skip_while(|it| now - it.encoded_at < STALL_TIME) {
            watches.insert(message.watch);
            bytes += message.bytes;
            if watches.len() > watches_max || bytes > max_bytes {
                excess.push(message.connection.clone());
            }
        }
        excess
    }

    /// Whether watches must wait before they encode another message.
    fn is_full(&self) -> bool {
        let usage = self.usage();
        usage.used_bytes >= usage.max_bytes
    }
}

/// Counts a message until the transport drops it.
struct MessageGuard {
    backlog: WatchBacklog,
    id: u64,
}

impl Drop for MessageGuard {
    fn drop(&mut self) {
        let mut unsent = self.backlog.0.lock();
        if let Some(message) = unsent.messages.remove(&self.id) {
            unsent.bytes -= message.bytes;
        }
    }
}

struct WatchBody {
    body: Body,
    backlog: WatchBacklog,
    connection: Arc<ConnectionState>,
    first_id: Option<u64>,
    pause: Option<Pin<Box<Sleep>>>,
}

impl WatchBody {
    fn count(&mut self, data: Bytes) -> Bytes {
        let mut unsent = self.backlog.0.lock();
        unsent.last_id += 1;
        unsent.bytes += data.len();
        let id = unsent.last_id;
        let message = Message {
            watch: *self.first_id.get_or_insert(id),
            connection: self.connection.clone(),
            bytes: data.len(),
            encoded_at: Instant::now(),
        };
        unsent.messages.insert(id, message);
        drop(unsent);
        with_guard(data, MessageGuard { backlog: self.backlog.clone(), id })
    }
}

impl HttpBody for WatchBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        while self.backlog.is_full() {
            let pause = self.pause.get_or_insert_with(|| Box::pin(sleep(PAUSE)));
            ready!(pause.as_mut().poll(task));
            self.pause = None;
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(task));
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(|data| self.count(data)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
