//! Group commit for a coordinator's writes: those that arrive together reach the WAL in one append.
//! Otherwise the first of them would wake the WAL worker, and a burst would need many small syncs.
//!
//! Every append of a replica goes through its buffer, so entries stay in order, and a barrier also covers
//! the buffered entries.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Wake, Waker};

use parking_lot::Mutex;
use quorate_storage::log::{Done, GroupLog, LogEntry};

/// The buffer is flushed at once when it holds this many writes.
const BUFFERED_WRITES_MAX: usize = 128;
/// The same, for the bytes of its entries.
const BUFFERED_BYTES_MAX: usize = 64 << 10;

#[derive(Default)]
struct BufferedWrites {
    entries: Vec<LogEntry>,
    callbacks: Vec<Done>,
    bytes: usize,
}

/// The entries of one replica that are applied but not yet queued in the WAL.
pub(super) struct AppendBuffer {
    log: GroupLog,
    buffered: Mutex<BufferedWrites>,
}

/// Flushes a buffer when woken, unless its replica has been removed. Tokio also wakes it when the thread
/// is about to block, so a flush must take no lock that is held across disk I/O.
struct FlushWaker(Weak<AppendBuffer>);

impl Wake for FlushWaker {
    fn wake(self: Arc<Self>) {
        if let Some(buffer) = self.0.upgrade() {
            buffer.flush();
        }
    }
}

impl AppendBuffer {
    pub(super) fn new(log: GroupLog) -> Arc<AppendBuffer> {
        let buffered = Mutex::default();
        Arc::new(AppendBuffer { log, buffered })
    }

    /// Appends the buffered entries, and then `entries`. `done` is called once all are on disk.
    pub(super) fn append(&self, entries: Vec<LogEntry>, done: Done) {
        let mut buffered = self.buffered.lock();
        self.flush_locked(&mut buffered);
        self.log.append(entries, done);
    }

    /// Like `append`, but first lets the ready tasks of this thread add more writes. Uses no timer, so a
    /// write on an idle node is not delayed.
    pub(super) fn append_deferred(self: &Arc<Self>, entries: Vec<LogEntry>, done: Done) {
        let bytes: usize = entries.iter().map(|entry| entry.payload.len()).sum();
        let mut buffered = self.buffered.lock();
        buffered.bytes += bytes;
        buffered.entries.extend(entries);
        buffered.callbacks.push(done);
        if buffered.callbacks.len() >= BUFFERED_WRITES_MAX || buffered.bytes >= BUFFERED_BYTES_MAX {
            self.flush_locked(&mut buffered);
        } else if buffered.callbacks.len() == 1 {
            drop(buffered);
            // `yield_now` defers its wakeup until this thread has run its ready tasks, even if the request is
            // cancelled. A spawned task would not wait: an idle thread steals it at once.
            let waker = Waker::from(Arc::new(FlushWaker(Arc::downgrade(self))));
            let yielded = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker));
            if yielded.is_ready() {
                self.flush();
            }
        }
    }

    /// Queues the buffered entries in the WAL.
    pub(super) fn flush(&self) {
        self.flush_locked(&mut self.buffered.lock());
    }

    fn flush_locked(&self, buffered: &mut BufferedWrites) {
        if buffered.callbacks.is_empty() {
            return;
        }
        let BufferedWrites {
            entries, callbacks, ..
        } = std::mem::take(buffered);
        let done: Done = Box::new(move |result| {
            for callback in callbacks {
                callback(result.clone());
            }
        });
        self.log.append(entries, done);
    }
}
