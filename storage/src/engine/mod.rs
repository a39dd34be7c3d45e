//! The storage engine: a multi-version (MVCC) store for the committed state of many ranges.
//!
//! Applied writes go to a memtable and can be acknowledged immediately, because the log makes them
//! durable. Background flushes move them into redb files, together with the log position they
//! cover. Reads check the memtables first, then the file. The engine does not interpret keys or
//! values, and does not decide what to apply or when.
//!
//! - `table` is the API of one range, `range` its state, and `memtable` its in-memory tables.
//! - `view` is a read snapshot of a file, and `history` stores superseded versions in it.
//! - `scan` merges all of these, and `changes` lists the writes after a revision.
//! - `flush` writes memtables to a file, and `gc` removes obsolete data.
//! - `free_space` and `spill` keep flushes within the free space, and `reclaim` returns unused space.
//! - `delta` stores the live rows, and buffers random writes in sorted runs.
//! - `split` and `merge` split and merge ranges, and `split_point` finds a range's size and midpoint.
//! - `index` implements secondary indexes.
//! - `export` and `import` transfer a range to another node.
//! - `pages` is the checksummed block layer under redb.

mod changes;
mod delta;
mod error;
mod export;
mod file;
mod flush;
mod flush_rows;
mod flush_selection;
mod flush_timer;
mod free_space;
mod gc;
mod hash;
mod history;
mod import;
mod index;
mod memtable;
mod merge;
mod pages;
mod range;
mod reclaim;
mod record;
mod scan;
mod sort_key;
mod spill;
mod split;
mod split_point;
mod store;
mod table;
mod view;

use std::time::Duration;

use bytes::Bytes;
use quorate_types::Author;
use quorate_types::memory::Budget;

pub use changes::{Changes, KeyWrite};
pub use delta::DeltaOptions;
pub use error::{EngineError, FileDamage};
pub use export::Export;
pub use free_space::SPACE_FACTOR;
pub use hash::StateHash;
pub use index::{IndexPage, IndexProgress, IndexRequest};
pub use reclaim::Reclaim;
pub use record::{Ancestor, RangeMeta};
pub use scan::{ScanPage, ScanRequest};
pub use split::Successor;
pub use split_point::SplitPoint;
pub use store::{Engine, EngineStats, StoredHistory};
pub use table::RangeTable;

/// A position in a range's log: an entry's term and index. Positions of one log sort in log order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// Term of the leader that proposed the entry.
    pub term: u64,
    /// Index of the entry in the log.
    pub index: u64,
}

/// One version of a key's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// Revision of the write.
    pub revision: u64,
    /// When the value expires, in microseconds since the Unix epoch. The engine stores it but does
    /// not enforce it.
    pub expiry: Option<u64>,
    /// The opaque value.
    pub value: Bytes,
    /// The encoded dots of the writes that this version represents, unless it represents only its
    /// own write. Opaque to the engine.
    pub causal: Option<Bytes>,
}

impl Version {
    /// Bytes of the value and of the siblings that are stored with it.
    pub fn bytes(&self) -> usize {
        self.value.len() + self.causal.as_ref().map_or(0, Bytes::len)
    }
}

/// A log entry's change to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Writes a new version of the key.
    Put {
        /// The encoded key.
        key: Bytes,
        /// The new version.
        version: Version,
        /// The user who wrote it.
        author: Author,
    },
    /// Deletes the key. Has no effect if the key does not exist.
    Delete {
        /// The encoded key.
        key: Bytes,
        /// Revision of the delete.
        revision: u64,
        /// The user who deleted it.
        author: Author,
    },
}

/// One put or delete in a key's history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryEntry {
    /// Revision of the write.
    pub revision: u64,
    /// The version written, or `None` for a delete.
    pub value: Option<Version>,
    /// The user who made the write.
    pub author: Author,
}

/// Settings of an [`Engine`].
#[derive(Clone, Debug)]
pub struct EngineOptions {
    /// Number of redb files. Used only when the directory is first initialized.
    pub files: u32,
    /// Total size of redb's page cache across all files, in bytes.
    pub cache_bytes: usize,
    /// Memory budget for all memtables, in bytes. Flushes are requested from half of it onward.
    /// Callers must apply backpressure to writers before it is reached.
    pub memory_bytes_max: usize,
    /// A range requests a flush when its oldest unflushed data is between 1 and 1.5 times this old.
    pub flush_interval: Duration,
    /// Rows that a flush writes per step. redb writes each dirty page at the end of a step, and
    /// writes it twice if it was evicted from the cache during the step. Large rows end a step sooner.
    pub flush_step_rows: usize,
    /// Maximum records that garbage collection removes in one write transaction. History is removed
    /// in blocks of many records, so its limit is a sixteenth as many blocks.
    pub collect_records_max: usize,
    /// A file keeps its free blocks until they have this many bytes; see [`Engine::reclaim_space`].
    pub reclaim_bytes_min: u64,
    /// Settings of delta runs; see [`Engine::upgrade_format`].
    pub deltas: DeltaOptions,
}

/// The number of records that one history block counts as in step limits.
const RECORDS_PER_BLOCK: usize = 16;

/// A step of a flush fills this fraction of its file's cache. redb buffers writes in half of the cache, and
/// evicts from each of its 131 stripes separately.
const FLUSH_STEP_CACHE_DIVISOR: usize = 16;
/// Each step adds a history run, so a tiny cache does not shorten the steps below this.
const FLUSH_STEP_BYTES_MIN: usize = 64 << 10;

impl EngineOptions {
    /// A range is flushed at this size, so that no single flush covers all of memory.
    fn flush_threshold_bytes(&self) -> usize {
        (self.memory_bytes_max / 4).max(1)
    }

    /// The size of the rows and history at which a step of a flush ends.
    fn flush_step_bytes(&self) -> usize {
        let file_cache_bytes = self.cache_bytes / self.files.max(1) as usize;
        (file_cache_bytes / FLUSH_STEP_CACHE_DIVISOR).max(FLUSH_STEP_BYTES_MIN)
    }

    /// Maximum history blocks removed in one write transaction.
    fn history_blocks_max(&self) -> usize {
        (self.collect_records_max / RECORDS_PER_BLOCK).max(1)
    }
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            files: 2,
            cache_bytes: Budget::EngineCache.full_bytes(),
            memory_bytes_max: Budget::Memtables.full_bytes(),
            flush_interval: Duration::from_secs(5),
            flush_step_rows: 2048,
            collect_records_max: 4096,
            reclaim_bytes_min: 2 << 20,
            deltas: DeltaOptions::default(),
        }
    }
}
