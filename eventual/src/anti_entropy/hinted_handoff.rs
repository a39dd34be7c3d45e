//! Hinted handoff: sends each reachable primary its hints, in batches and at a bounded rate, and records
//! which ones it has on disk. `hints` decides when a hint may be deleted.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_proto::internal::{
    HandOver, eventual_request::Request, eventual_response::Response, hand_over,
};
use quorate_types::{NodeId, Task};
use tokio::task::AbortHandle;

use crate::error::EventualError;
use crate::replica::log_entry::Step;
use crate::node::Inner;
use crate::replica::Replica;

/// Most hints in one message.
pub(crate) const BATCH_HINTS_MAX: usize = 256;
/// Bytes of hints in one message; the hint that crosses it is the last.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// Pause between handoff rounds.
const HAND_OVER_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for a primary to store one batch.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts the background handoff task.
pub(crate) fn start(inner: &Arc<Inner>) -> AbortHandle {
    let weak = Arc::downgrade(inner);
    let task = tokio::spawn(async move {
        loop {
            tokio::time::sleep(HAND_OVER_INTERVAL).await;
            let Some(inner) = weak.upgrade() else { return };
            for replica in inner.all_replicas() {
                let delivered = inner.hand_over(&replica).await;
                inner.record_task(Task::HintedHandoff, replica.range, &delivered);
                if let Err(error) = delivered {
                    tracing::debug!(range = %replica.range, %error, "hinted handoff failed");
                }
            }
        }
    });
    task.abort_handle()
}

impl Inner {
    /// Delivers a range's hints to the reachable primaries.
    async fn hand_over(&self, replica: &Arc<Replica>) -> Result<(), EventualError> {
        if replica.with_hints(|hints| hints.is_empty()) {
            return Ok(());
        }
        let place = self.place(replica.range)?;
        // One failing primary must not block delivery to the others.
        let mut result = Ok(());
        for node in replica.with_hints(|hints| hints.targets(&place.holders.primaries)) {
            if node == self.node {
                result = result.and(self.take_own(replica));
            } else if self.peers.reachable(node) {
                result = result.and(self.hand_over_to(replica, node).await);
            }
        }
        result
    }

    /// Delivers hints to this node itself, which is a primary. The coordinator of a best-effort hint has
    /// already applied the write; a stand-in that became a primary applies it now.
    fn take_own(&self, replica: &Replica) -> Result<(), EventualError> {
        let dots = replica.with_hints(|hints| hints.wanted_by(self.node, BATCH_HINTS_MAX));
        let mut writes = Vec::new();
        let mut bytes = 0;
        for dot in &dots {
            if let Some(hint) = replica.hint(*dot)? {
                bytes += hint.bytes();
                writes.push((hint.key, hint.delta));
            }
            if bytes >= BATCH_BYTES_MAX || Some(dot) == dots.last() {
                for step in Step::accept_each(writes.drain(..)) {
                    replica.do_step(&step)?;
                }
                bytes = 0;
            }
        }
        let node = self.node;
        replica.do_step(&Step::Held { node, dots })?;
        Ok(())
    }

    /// Sends hints until the node has them all, fails, or is no longer a primary.
    async fn hand_over_to(&self, replica: &Replica, node: NodeId) -> Result<(), EventualError> {
        loop {
            let dots = replica.with_hints(|hints| hints.wanted_by(node, BATCH_HINTS_MAX));
            let mut items = Vec::new();
            let mut handed = Vec::new();
            let mut bytes = 0;
            for dot in dots {
                if bytes >= BATCH_BYTES_MAX {
                    break;
                }
                // A hint that was deleted meanwhile is already on enough primaries.
                if let Some(hint) = replica.hint(dot)? {
                    bytes += hint.bytes();
                    items.push(hand_over::Item {
                        key: hint.key,
                        delta: hint.delta,
                    });
                    handed.push(dot);
                }
            }
            if handed.is_empty() {
                return Ok(());
            }
            let request = Request::HandOver(HandOver { items });
            match self
                .ask(node, replica.range, request, HAND_OVER_TIMEOUT)
                .await?
            {
                Response::Stored(stored) if stored.primary => {}
                _ => return Ok(()),
            }
            let count = handed.len() as u64;
            metrics::counter!("quorate_hints_handed_over_total").increment(count);
            metrics::counter!("quorate_hint_bytes_handed_over_total").increment(bytes as u64);
            self.counts
                .hints_handed_over
                .fetch_add(count, Ordering::Relaxed);
            let dots = handed;
            replica.do_step(&Step::Held { node, dots })?;
            self.pace(node, bytes).await;
        }
    }

    /// Keeps background traffic within its budget.
    pub(crate) async fn pace(&self, node: NodeId, bytes: usize) {
        self.peers.pace(node, bytes).await;
        let budget = self.options.background_bytes_per_second.max(1) as f64;
        tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / budget)).await;
    }
}
