//! Limits the bytes of log entries and snapshots that a node has in flight to each peer. All ranges share the limit,
//! so memory does not grow with the backlog of a slow peer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_types::NodeId;
use quorate_types::memory::{Budget, BudgetUsage};
use tokio::sync::Notify;
use tracing_mutex::parkinglot::Mutex;

/// The default limit for one peer. It fills a link of 1 Gbit/s at a round-trip time of 250 ms.
pub const PEER_BUDGET_BYTES_DEFAULT: usize = Budget::PeerEntries.full_bytes();

/// The budgets of all peers.
#[derive(Debug)]
pub(super) struct PeerBudgets {
    max_bytes: usize,
    by_peer: Mutex<BTreeMap<NodeId, Arc<ByteBudget>>>,
}

impl PeerBudgets {
    /// Gives each peer `max_bytes`.
    pub(super) fn new(max_bytes: usize) -> PeerBudgets {
        PeerBudgets { max_bytes, by_peer: Mutex::default() }
    }

    /// The use of the fullest budget.
    pub(super) fn usage(&self) -> BudgetUsage {
        let by_peer = self.by_peer.lock();
        let used = by_peer.values().map(|budget| budget.used_bytes.load(Ordering::Relaxed));
        let used_bytes = used.max().unwrap_or(0);
        BudgetUsage { budget: Budget::PeerEntries, used_bytes, max_bytes: self.max_bytes }
    }

    /// The budget of one peer.
    pub(super) fn of(&self, peer: NodeId) -> Arc<ByteBudget> {
        self.by_peer.lock().entry(peer).or_insert_with(|| ByteBudget::new(self.max_bytes)).clone()
    }
}

/// The bytes in flight to one peer. A sender learns the size of a message only by reading it, so the last message may
/// overdraw the budget.
#[derive(Debug)]
pub struct ByteBudget {
    max_bytes: usize,
    used_bytes: AtomicUsize,
    /// Serves waiting senders in order, so that a range with a long backlog does not starve the others.
    queue: tokio::sync::Mutex<()>,
    released: Notify,
}

impl ByteBudget {
    /// A budget of which nothing is used.
    pub fn new(max_bytes: usize) -> Arc<ByteBudget> {
        let (used_bytes, queue, released) = Default::default();
        Arc::new(ByteBudget { max_bytes, used_bytes, queue, released })
    }

    fn has_capacity(&self) -> bool {
        self.used_bytes.load(Ordering::Acquire) < self.max_bytes
    }

    /// Whether a sender may read its next message without calling [`ByteBudget::await_turn`].
    pub fn is_free(&self) -> bool {
        self.has_capacity() && self.queue.try_lock().is_ok()
    }

    /// Waits until the caller may read its next message.
    pub async fn await_turn(self: Arc<Self>) {
        let _first = self.queue.lock().await;
        loop {
            let released = self.released.notified();
            if self.has_capacity() {
                return;
            }
            released.await;
        }
    }

    /// Counts `bytes` as in flight until the result is dropped.
    pub fn reserve(self: &Arc<Self>, bytes: usize) -> Reservation {
        self.used_bytes.fetch_add(bytes, Ordering::AcqRel);
        Reservation { budget: self.clone(), bytes }
    }
}

/// Bytes that are in flight.
#[derive(Debug)]
pub struct Reservation {
    budget: Arc<ByteBudget>,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let before = self.budget.used_bytes.fetch_sub(self.bytes, Ordering::AcqRel);
        if before >= self.budget.max_bytes {
            self.budget.released.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn waiting_sender_goes_before_the_one_that_released_the_budget() {
        let budgets = PeerBudgets::new(10);
        let budget = budgets.of(NodeId(2));
        let in_flight = budget.reserve(15);
        assert!(!budgets.of(NodeId(2)).is_free() && budgets.of(NodeId(3)).is_free());
        let mut turn = budget.clone().await_turn().boxed();
        assert!((&mut turn).now_or_never().is_none());
        drop(in_flight);
        assert!(!budget.is_free());
        turn.await;
        assert!(budget.is_free());
    }
}
