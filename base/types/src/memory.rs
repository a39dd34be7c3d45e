//! The budgets into which a node divides its memory.
//!
//! They size buffers and caches, so they may differ between nodes. No replicated state may depend on them.

/// The limit at which each budget has its full size. More memory is left to the page cache of the operating system:
/// larger buffers would only lengthen restarts and queues.
const FULL_SIZE_LIMIT_BYTES: u64 = 1 << 30;

/// A use of memory that has a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Budget {
    /// Writes that the engine has not flushed.
    Memtables,
    /// The engine's page cache.
    EngineCache,
    /// Recent log entries.
    LogCache,
    /// Log entries that wait for the disk.
    LogQueue,
    /// The positions of all log entries.
    LogIndex,
    /// Requests in flight.
    Requests,
    /// Large responses that have not been sent.
    Responses,
    /// Log entries and snapshots in flight to one peer.
    PeerEntries,
    /// Eventual writes that wait to be sent to one peer.
    PeerWrites,
    /// Eventual writes that wait for a log.
    WritesInTransit,
    /// Keys that travel between nodes in several messages.
    LargeKeys,
    /// The index of the hints on disk.
    HintIndex,
    /// The eventual writes that this node has coordinated, for their retries.
    RetryResults,
    /// The attempts of all eventual writes that this node has seen.
    RetryAttempts,
    /// The recent events of all ranges.
    EventWindows,
    /// Events that watches have read from the history.
    WatchCache,
    /// Large revisions that etcd watches are collecting.
    WatchRevisions,
    /// The unsent watch messages of one port.
    WatchMessages,
    /// Compiled schemas.
    Schemas,
}

impl Budget {
    /// The label in metrics, and the full size in MiB.
    const fn definition(self) -> (&'static str, usize) {
        match self {
            Budget::Memtables => ("memtables", 128),
            Budget::EngineCache => ("engine_cache", 64),
            Budget::LogCache => ("log_cache", 16),
            Budget::LogQueue => ("log_queue", 64),
            Budget::LogIndex => ("log_index", 128),
            Budget::Requests => ("requests", 64),
            Budget::Responses => ("responses", 256),
            Budget::PeerEntries => ("peer_entries", 32),
            Budget::PeerWrites => ("peer_writes", 64),
            Budget::WritesInTransit => ("writes_in_transit", 32),
            Budget::LargeKeys => ("large_keys", 256),
            Budget::HintIndex => ("hint_index", 256),
            Budget::RetryResults => ("retry_results", 64),
            Budget::RetryAttempts => ("retry_attempts", 44),
            Budget::EventWindows => ("event_windows", 64),
            Budget::WatchCache => ("watch_cache", 32),
            Budget::WatchRevisions => ("watch_revisions", 512),
            Budget::WatchMessages => ("watch_messages", 128),
            Budget::Schemas => ("schemas", 512),
        }
    }

    /// The label in metrics.
    pub const fn name(self) -> &'static str {
        self.definition().0
    }

    /// The size with 1 GiB of memory or more.
    pub const fn full_bytes(self) -> usize {
        self.definition().1 << 20
    }
}

/// The memory from which a node derives its budgets. By default they have their full sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryLimit {
    bytes: u64,
}

impl Default for MemoryLimit {
    fn default() -> MemoryLimit {
        MemoryLimit { bytes: FULL_SIZE_LIMIT_BYTES }
    }
}

impl MemoryLimit {
    /// A limit of `bytes`, or of 1 GiB if that is less.
    pub fn new(bytes: u64) -> MemoryLimit {
        MemoryLimit { bytes: bytes.min(FULL_SIZE_LIMIT_BYTES) }
    }

    /// The memory that the budgets assume.
    pub const fn total_bytes(self) -> u64 {
        self.bytes
    }

    /// The size of a budget.
    pub fn bytes(self, budget: Budget) -> usize {
        self.scale(budget.full_bytes())
    }

    /// Shrinks a size or a count in proportion to the memory, to at least 1. `full` is below 2^34.
    pub fn scale(self, full: usize) -> usize {
        ((full as u64 * self.bytes / FULL_SIZE_LIMIT_BYTES) as usize).max(1)
    }

    /// The use of a budget that has its derived size.
    pub fn usage(self, budget: Budget, used_bytes: usize) -> BudgetUsage {
        BudgetUsage { budget, used_bytes, max_bytes: self.bytes(budget) }
    }
}

/// How much of a budget is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BudgetUsage {
    /// The budget.
    pub budget: Budget,
    /// An estimate. For a budget of each peer, that of the fullest.
    pub used_bytes: usize,
    /// The budget's size.
    pub max_bytes: usize,
}
