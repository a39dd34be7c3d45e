//! Determines the memory from which a node derives its budgets.

use quorate_platform::platform;
use quorate_types::memory::{Budget, MemoryLimit};

/// The lowest limit. A node needs about half of it before it holds any data.
pub const MEMORY_MIN_BYTES: u64 = 128 << 20;

/// A node's memory limit, and the budgets that have settings of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudgets {
    /// The source of all other budgets.
    pub limit: MemoryLimit,
    /// Writes that the engine has not flushed.
    pub engine_bytes: usize,
    /// Requests in flight.
    pub request_bytes: usize,
}

impl MemoryBudgets {
    /// The most bytes of keys and values in one request. A leader holds up to eight copies of them at a time.
    pub(crate) fn request_max_bytes(&self) -> usize {
        self.limit.bytes(Budget::Requests) / 2
    }

    /// The budgets for a limit, by default that of the process's control group.
    pub fn new(limit_bytes: Option<u64>) -> MemoryBudgets {
        let bytes = limit_bytes.or_else(|| platform().memory_limit_bytes()).unwrap_or(u64::MAX);
        let limit = MemoryLimit::new(bytes.max(MEMORY_MIN_BYTES));
        MemoryBudgets {
            limit,
            engine_bytes: limit.bytes(Budget::Memtables),
            request_bytes: limit.bytes(Budget::Requests),
        }
    }

    /// Publishes the sizes of the budgets for admission, and warns if the control group allows less than the limit.
    pub(crate) fn report(&self) {
        metrics::gauge!("quorate_engine_memory_max_bytes").set(self.engine_bytes as f64);
        let responses = (Budget::Responses, self.limit.bytes(Budget::Responses));
        for (budget, bytes) in [(Budget::Requests, self.request_bytes), responses] {
            metrics::gauge!("quorate_memory_budget_bytes", "budget" => budget.name())
                .set(bytes as f64);
        }
        let assumed = self.limit.total_bytes();
        if let Some(allowed) = platform().memory_limit_bytes().filter(|bytes| *bytes < assumed) {
            tracing::warn!(
                "this node's buffers are sized for {} MiB of memory, but its container or service allows {} MiB, \
                 so it may be killed under load; raise that limit",
                assumed >> 20,
                allowed >> 20
            );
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
            (budgets.engine_bytes >> 20, budgets.limit.bytes(Budget::PeerEntries) >> 20)
        });
        assert_eq!(mebibytes, [(16, 4), (64, 16), (128, 32), (128, 32)]);
    }
}
