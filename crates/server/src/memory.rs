//! Derives a node's memory budgets from one limit.

use quorate_cluster::transport::PEER_BUDGET_BYTES_DEFAULT;
use quorate_gateway::Limits;
use quorate_platform::platform;

/// The lowest limit. A node needs about half of it before it holds any data.
pub const MEMORY_MIN_BYTES: u64 = 128 << 20;
/// The limit at which each budget has its full size, and which applies if none is known.
const FULL_SIZE_LIMIT_BYTES: u64 = 1 << 30;

/// The sizes of a node's buffers and caches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudgets {
    /// Writes that the engine has not flushed.
    pub engine_bytes: usize,
    /// The engine's page cache.
    pub engine_cache_bytes: usize,
    /// Recent log entries.
    pub log_cache_bytes: usize,
    /// Requests in flight.
    pub request_bytes: usize,
    /// Large responses that have not been sent.
    pub response_bytes: usize,
    /// Log entries and snapshots in flight to one peer.
    pub peer_bytes: usize,
}

impl MemoryBudgets {
    /// The budgets for a limit, by default that of the process's control group. More memory than the full sizes need is
    /// left to the page cache of the operating system: larger buffers would only lengthen restarts and queues.
    pub fn new(limit_bytes: Option<u64>) -> MemoryBudgets {
        let limit = limit_bytes.or_else(|| platform().memory_limit_bytes()).unwrap_or(u64::MAX);
        let limit = limit.clamp(MEMORY_MIN_BYTES, FULL_SIZE_LIMIT_BYTES);
        let scaled =
            |full_bytes: usize| (full_bytes as u64 * limit / FULL_SIZE_LIMIT_BYTES) as usize;
        MemoryBudgets {
            engine_bytes: scaled(128 << 20),
            engine_cache_bytes: scaled(64 << 20),
            log_cache_bytes: scaled(16 << 20),
            request_bytes: scaled(64 << 20),
            response_bytes: scaled(Limits::default().response_bytes_max),
            peer_bytes: scaled(PEER_BUDGET_BYTES_DEFAULT),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budgets_shrink_with_the_limit_and_never_grow() {
        let mebibytes = [1, 512, 1024, 1 << 20].map(|limit| {
            let budgets = MemoryBudgets::new(Some(limit << 20));
            (budgets.engine_bytes >> 20, budgets.peer_bytes >> 20)
        });
        assert_eq!(mebibytes, [(16, 4), (64, 16), (128, 32), (128, 32)]);
    }
}
