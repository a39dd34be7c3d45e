//! The settings of a node's eventual store.

use std::time::Duration;

use quorate_types::limits::MESSAGE_MAX_BYTES;
use quorate_types::memory::MemoryLimit;

use crate::write_observer::WriteObserver;

/// Bytes of a message between nodes that are reserved for the transport's envelope.
const ENVELOPE_BYTES: usize = 65 << 10;

/// Settings of a node's eventual store.
#[derive(Clone, Debug)]
pub struct EventualOptions {
    /// Limit on the bytes of hints across this node's replicas. Beyond it a stand-in rejects new hints.
    pub hints_max_bytes: u64,
    /// Maximum bytes of best-effort hints (those that no acknowledgement relies on) per range.
    pub best_effort_hints_max_bytes: usize,
    /// Whether hinted handoff runs.
    pub hinted_handoff: bool,
    /// Whether Merkle repair runs.
    pub repair: bool,
    /// Pause between repair rounds.
    pub repair_interval: Duration,
    /// Minimum time between attempts to close finished incarnations.
    pub close_interval: Duration,
    /// Bandwidth limit for repair, and for the hinted handoff to each node, in bytes per second.
    pub background_bytes_per_second: u64,
    /// Most keys that one log entry absorbs.
    pub absorb_keys_max: usize,
    /// Larger requests and responses travel in chunks, and a key of about this size is absorbed in
    /// parts. Tests lower it.
    pub message_max_bytes: usize,
    /// Whether the log alone serves eventual requests on a healthy `mixed` range. Tests force the Dynamo path with it.
    pub log_first: bool,
    /// The memory from which the store derives its budgets.
    pub memory: MemoryLimit,
    /// Observes every write. Set only by tests.
    #[doc(hidden)]
    pub witness: WriteObserver,
}

impl Default for EventualOptions {
    fn default() -> Self {
        EventualOptions {
            hints_max_bytes: 256 << 20,
            best_effort_hints_max_bytes: 64 << 20,
            hinted_handoff: true,
            repair: true,
            repair_interval: Duration::from_secs(1),
            close_interval: Duration::from_secs(60),
            background_bytes_per_second: 32 << 20,
            absorb_keys_max: 1_024,
            message_max_bytes: MESSAGE_MAX_BYTES - ENVELOPE_BYTES,
            log_first: true,
            memory: MemoryLimit::default(),
            witness: WriteObserver::default(),
        }
    }
}
