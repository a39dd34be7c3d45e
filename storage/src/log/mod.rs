//! The node log: one ordered, segmented, checksummed write-ahead log (WAL) shared by all groups of
//! a node. A single worker performs group commit: one write and one sync for all queued requests.
//!
//! The log stores the entries, votes, truncations and purges of many groups, and reads entries
//! back. Payloads are opaque to it, and it knows nothing of consensus or state machines.
//! `docs/internals/format-log.md` describes the file format.
//!
//! - [`NodeLog`] opens a directory and provides a [`GroupLog`] per group.
//! - `queue` holds pending requests, and `commit` is the worker.
//! - `format` and `record` define the encoding, and `segment` manages the files.
//! - `scan` reads batches and distinguishes torn writes from corruption. `recover` rebuilds the
//!   groups from them, and `inspect` produces a read-only report.
//! - `segment_allocator` allocates and reclaims segments.
//! - `live_records` counts the records that pin old segments, and `compaction` moves them.
//! - `cache` decides which payloads stay in memory.

mod cache;
mod commit;
mod compaction;
mod error;
mod format;
mod group;
mod inspect;
mod live_records;
mod node;
mod options;
mod queue;
mod record;
mod recover;
mod scan;
mod segment;
mod segment_allocator;
mod spares;

pub use error::LogError;
pub use format::FORMAT_VERSION;
pub use group::GroupLog;
pub use inspect::{GroupReport, LogReport, SegmentReport, inspect};
pub use node::{LogStats, NodeLog};
pub use options::{LogIdentity, LogOptions};
pub use queue::LogProgress;

use std::sync::Arc;

use bytes::Bytes;

/// One entry of a group's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The leader's term.
    pub term: u64,
    /// The position in the group's log. Indexes are consecutive.
    pub index: u64,
    /// Opaque data of at most [`LogOptions::entry_bytes_max`] bytes.
    pub payload: Bytes,
}

/// A group's vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vote {
    /// The term voted in.
    pub term: u64,
    /// The node voted for; 0 if none.
    pub node: u64,
    /// Whether a majority is known to have granted this vote.
    pub committed: bool,
}

/// Identifies an entry by term and index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogId {
    /// The entry's term.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
}

/// Completion callback, called exactly once. The commit worker calls it after the sync that covers
/// the request, or with the error that prevented the sync. If the request is rejected immediately,
/// it runs on the caller's thread. Must not block.
pub type Done = Box<dyn FnOnce(Result<(), Arc<LogError>>) + Send>;
