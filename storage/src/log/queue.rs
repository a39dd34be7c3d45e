//! The queue of requests for the WAL's commit worker.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use tokio::sync::Notify;
use tracing_mutex::parkinglot::Mutex;

use super::format::RECORD_HEADER_BYTES;
use super::group::Group;
use super::live_records::Released;
use super::{Done, LogEntry, LogError, LogId, Vote};
use crate::disk::Notifier;

/// The write that a request needs. Its effect is already visible to readers.
pub(super) enum Action {
    /// Write these entries. Their tickets are consecutive, starting at `first_ticket`.
    Append { entries: Vec<LogEntry>, first_ticket: u64 },
    /// Write this vote.
    Vote(Vote),
    /// Write this committed position. The write may be deferred.
    Committed(Option<LogId>),
    /// Write a truncation.
    Truncate { keep: Option<u64>, released: Released },
    /// Write a purge.
    Purge { id: LogId, released: Released },
    /// Write a group's removal.
    Remove { released: Released },
    /// Write nothing. Completes once all earlier requests are synced.
    Barrier,
}

/// A queued request.
pub(super) struct Item {
    pub(super) group: Arc<Group>,
    pub(super) action: Action,
    pub(super) done: Option<Done>,
}

impl Item {
    /// The request's size in a batch, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let header = RECORD_HEADER_BYTES as u64;
        match &self.action {
            Action::Append { entries, .. } => entries.iter().map(Self::entry_bytes).sum(),
            Action::Barrier => 0,
            Action::Vote(_)
            | Action::Committed(_)
            | Action::Truncate { .. }
            | Action::Purge { .. }
            | Action::Remove { .. } => header,
        }
    }

    /// An entry's size in a batch, in bytes.
    pub(super) fn entry_bytes(entry: &LogEntry) -> u64 {
        (RECORD_HEADER_BYTES + entry.payload.len()) as u64
    }
}

/// A sample of the commit worker's progress. Two equal samples with `is_waiting` set mean that no
/// write was completed between them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogProgress {
    /// Batches acknowledged since the log was opened.
    pub completed: u64,
    /// Whether any write is waiting for its sync.
    pub is_waiting: bool,
}

/// The commit worker's input queue.
pub(super) struct Queue {
    inner: Mutex<Inner>,
    notifier: Notifier,
    capacity_available: Notify,
    bytes_max: u64,
}

#[derive(Default)]
struct Inner {
    items: VecDeque<Item>,
    /// Appends that join `items` with the next request.
    deferred: Vec<Item>,
    /// Committed positions whose write is deferred, at most one per group.
    lazy: BTreeMap<u64, (Arc<Group>, Option<LogId>)>,
    /// Whether `lazy` has become non-empty since the worker last checked.
    lazy_is_new: bool,
    /// Whether the worker takes another step within the delay of such writes, without being woken.
    has_timer: bool,
    /// Total size of all unsynced items, including those that the worker has taken.
    bytes: u64,
    /// Number of acknowledged batches.
    completed: u64,
    closing: bool,
    failure: Option<Arc<LogError>>,
}

/// The queue's state at the time of a [`Queue::take`].
pub(super) struct QueueStatus {
    /// Whether any deferred writes are pending.
    pub(super) has_lazy: bool,
    /// Whether those writes became pending since the previous call.
    pub(super) lazy_is_new: bool,
    /// Whether the log must close once everything is written.
    pub(super) closing: bool,
}

impl Queue {
    pub(super) fn new(notifier: Notifier, bytes_max: u64) -> Self {
        Self { inner: Mutex::default(), notifier, capacity_available: Notify::new(), bytes_max }
    }

    /// Makes the commit worker take a step.
    pub(super) fn wake(&self) {
        self.notifier.notify();
    }

    /// Enqueues a request, or returns it with an error if the log is closing or has failed.
    pub(super) fn push(&self, item: Item) -> Result<(), (Item, Arc<LogError>)> {
        let mut inner = self.inner.lock();
        if let Some(failure) = &inner.failure {
            return Err((item, Arc::clone(failure)));
        }
        if inner.closing {
            return Err((item, Arc::new(LogError::Closed)));
        }
        if let Action::Remove { .. } = item.action {
            // A deferred committed position would otherwise be written after the removal.
            inner.lazy.remove(&item.group.id);
        }
        let queue = &mut *inner;
        for item in queue.deferred.drain(..).chain([item]) {
            queue.bytes += item.bytes();
            queue.items.push_back(item);
        }
        drop(inner);
        self.notifier.notify();
        Ok(())
    }

    /// Keeps an append, for which no caller waits, until the next [`Queue::push`].
    pub(super) fn defer(&self, item: Item) {
        let mut inner = self.inner.lock();
        if !inner.closing && inner.failure.is_none() {
            inner.deferred.push(item);
        }
    }

    /// Records a group's committed position for a deferred write.
    pub(super) fn put_committed(&self, group: &Arc<Group>, committed: Option<LogId>) {
        let mut inner = self.inner.lock();
        if inner.closing || inner.failure.is_some() {
            // Safe to drop: no caller waits for this write.
            return;
        }
        let is_first = inner.lazy.is_empty() && !inner.has_timer;
        inner.lazy_is_new |= is_first;
        inner.lazy.insert(group.id, (Arc::clone(group), committed));
        drop(inner);
        if is_first {
            // Wake the worker so that it starts timing the delay.
            self.notifier.notify();
        }
    }

    /// Moves all requests except the deferred writes to the end of `into`. If the worker `has_timer`, a deferred
    /// write does not wake it.
    pub(super) fn take(&self, into: &mut VecDeque<Item>, has_timer: bool) -> QueueStatus {
        let mut inner = self.inner.lock();
        inner.has_timer = has_timer;
        into.append(&mut inner.items);
        QueueStatus {
            has_lazy: !inner.lazy.is_empty(),
            lazy_is_new: std::mem::take(&mut inner.lazy_is_new),
            closing: inner.closing,
        }
    }

    /// Moves the deferred writes to the end of `into`.
    pub(super) fn take_lazy(&self, into: &mut VecDeque<Item>) {
        let mut inner = self.inner.lock();
        for (group, committed) in std::mem::take(&mut inner.lazy).into_values() {
            let item = Item { group, action: Action::Committed(committed), done: None };
            inner.bytes += item.bytes();
            into.push_back(item);
        }
    }

    /// Number of bytes that are not synced yet.
    pub(super) fn bytes(&self) -> u64 {
        self.inner.lock().bytes
    }

    /// See [`LogProgress`].
    pub(super) fn progress(&self) -> LogProgress {
        let inner = self.inner.lock();
        LogProgress {
            completed: inner.completed,
            is_waiting: inner.bytes > 0 || !inner.items.is_empty(),
        }
    }

    /// Records that a batch of `bytes` bytes was synced, and wakes waiters if there is capacity.
    pub(super) fn release(&self, bytes: u64) {
        let mut inner = self.inner.lock();
        inner.bytes = inner.bytes.saturating_sub(bytes);
        inner.completed += 1;
        let has_capacity = inner.bytes <= self.bytes_max;
        drop(inner);
        if has_capacity {
            self.capacity_available.notify_waiters();
        }
    }

    /// Waits until the queue is within its size limit or the log has failed.
    pub(super) async fn ready(&self) {
        loop {
            let capacity_available = self.capacity_available.notified();
            tokio::pin!(capacity_available);
            // Register before checking, so that a notification before the await is not missed.
            capacity_available.as_mut().enable();
            if self.has_capacity() {
                return;
            }
            capacity_available.await;
        }
    }

    /// Whether [`Queue::ready`] would return at once.
    pub(super) fn has_capacity(&self) -> bool {
        let inner = self.inner.lock();
        inner.bytes <= self.bytes_max || inner.failure.is_some()
    }

    /// Rejects further requests. The worker exits after serving those already queued.
    pub(super) fn close(&self) {
        self.inner.lock().closing = true;
        self.notifier.notify();
    }

    /// Rejects further requests and returns those still queued.
    pub(super) fn fail(&self, failure: Arc<LogError>) -> VecDeque<Item> {
        let mut inner = self.inner.lock();
        inner.failure = Some(failure);
        inner.bytes = 0;
        inner.lazy.clear();
        let items = std::mem::take(&mut inner.items);
        drop(inner);
        self.capacity_available.notify_waiters();
        items
    }
}
