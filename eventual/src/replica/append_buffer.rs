//! Group commit for a coordinator's writes: those that arrive together reach the WAL in one append.
//! Otherwise the first of them would wake the WAL worker, and a burst would need many small syncs.
//!
//! Every append of a replica goes through its buffer, so entries stay in order, and a barrier also covers
//! the buffered entries.

use std::sync::{Arc, Weak};

use quorate_storage::log::{Done, GroupLog, LogEntry};
use tracing_mutex::parkinglot::Mutex;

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

/// Flushes a buffer when it is dropped, so also if its write is cancelled. The default does nothing.
#[derive(Default)]
#[must_use = "dropping it at once prevents batching"]
pub(crate) struct PendingFlush(Weak<AppendBuffer>);

impl PendingFlush {
    /// Flushes after the runnable tasks have added their writes. Uses no timer, so a single write is not
    /// delayed. A spawned task would not do: an idle thread would run it before the next write is added.
    pub(crate) async fn after_other_writes(self) {
        if self.0.strong_count() > 0 {
            tokio::task::yield_now().await;
        }
    }
}

impl Drop for PendingFlush {
    fn drop(&mut self) {
        // It must not write to a removed replica's log.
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

    /// Like `append`, but the entries may stay in the buffer until the result is dropped.
    pub(super) fn append_deferred(
        self: &Arc<Self>,
        entries: Vec<LogEntry>,
        done: Done,
    ) -> PendingFlush {
        let bytes: usize = entries.iter().map(|entry| entry.payload.len()).sum();
        let mut buffered = self.buffered.lock();
        buffered.bytes += bytes;
        buffered.entries.extend(entries);
        buffered.callbacks.push(done);
        if buffered.callbacks.len() >= BUFFERED_WRITES_MAX || buffered.bytes >= BUFFERED_BYTES_MAX {
            self.flush_locked(&mut buffered);
            return PendingFlush::default();
        }
        PendingFlush(Arc::downgrade(self))
    }

    /// Queues the buffered entries in the WAL.
    pub(super) fn flush(&self) {
        self.flush_locked(&mut self.buffered.lock());
    }

    fn flush_locked(&self, buffered: &mut BufferedWrites) {
        if buffered.callbacks.is_empty() {
            return;
        }
        let BufferedWrites { entries, callbacks, .. } = std::mem::take(buffered);
        let done: Done = Box::new(move |result| {
            for callback in callbacks {
                callback(result.clone());
            }
        });
        self.log.append(entries, done);
    }
}
