//! Hinted handoff: sends each reachable primary its hints, in batches and at a bounded rate, and records
//! which ones it has on disk. `hints` decides when a hint may be deleted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_proto::internal::{
    HandOver, Stored, eventual_request::Request, eventual_response::Response, hand_over,
};
use quorate_types::batches::Batch;
use quorate_types::causal::Dot;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId, Task, probe};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::anti_entropy::throttle;
use crate::coordinator::staleness::replication_stats::ReplicationStats;
use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::host::Host;
use crate::registry::Replicas;
use crate::replica::log_entry::Step;
use crate::replica::{Replica, SyncHandle};
use crate::timing::{RESPONSE_OVERDUE, ROUND_INTERVAL, SIGNAL_TIMEOUT, SILENCE_TIMEOUT};
use crate::transport::Transport;

/// Most hints in one message.
pub(super) const BATCH_HINTS_MAX: usize = 256;
/// Bytes of hints in one message; the hint that crosses it is the last.
pub(super) const BATCH_BYTES_MAX: usize = 512 << 10;
/// Above this size, a range keeps no best-effort hints of committed writes while a primary is unreachable.
const COMMITTED_BYTES_MAX: usize = 64 << 10;
/// Most such hints that one round deletes.
const COMMITTED_HINTS_MAX: usize = 8_192;
/// Most delivered hints that one step deletes.
const DELIVERED_HINTS_MAX: usize = 4_096;
/// A batch of this size, or a full one, begins a backlog, for which its receiver pauses repair.
const BACKLOG_BYTES_MIN: usize = 64 << 10;

/// Starts the background handoff task, which sleeps while there are no hints. Each primary has its own task until it has
/// all of them, so that a slow or distant one delays no other.
pub(crate) fn start(handoff: &Arc<HintedHandoff>) -> AbortHandle {
    let (weak, signals) = (Arc::downgrade(handoff), handoff.host.signals.clone());
    let task = tokio::spawn(async move {
        let (mut rounds, mut running) = (JoinSet::new(), BTreeSet::new());
        loop {
            sleep(ROUND_INTERVAL).await;
            let Some(handoff) = weak.upgrade() else { return };
            let mut targets = handoff.targets();
            while let Some(Ok((node, has_failed))) = rounds.try_join_next() {
                running.remove(&node);
                // It gets another round even without hints, which ends its alarm.
                if has_failed {
                    targets.insert(node);
                }
            }
            for node in targets.into_iter().filter(|node| running.insert(*node)) {
                let handoff = handoff.clone();
                rounds.spawn(async move { (node, handoff.run_round(node).await.is_err()) });
            }
            let is_idle = running.is_empty() && handoff.replicas.hint_bytes() == 0;
            drop(handoff);
            if is_idle {
                let _ = timeout(SIGNAL_TIMEOUT, signals.handoff.notified()).await;
            }
        }
    });
    task.abort_handle()
}

/// Delivers, receives and deletes one node's hints.
pub(crate) struct HintedHandoff {
    pub(super) host: Arc<Host>,
    pub(super) transport: Arc<Transport>,
    pub(super) replicas: Arc<Replicas>,
    replication_stats: Arc<ReplicationStats>,
    /// Hints delivered since the node started.
    pub(crate) hints_handed_over: AtomicU64,
}

impl HintedHandoff {
    pub(crate) fn new(
        host: Arc<Host>,
        transport: Arc<Transport>,
        replicas: Arc<Replicas>,
        replication_stats: Arc<ReplicationStats>,
    ) -> HintedHandoff {
        HintedHandoff { host, transport, replicas, replication_stats, hints_handed_over: 0.into() }
    }

    /// The primaries that lack some of this node's hints.
    pub(crate) fn targets(&self) -> BTreeSet<NodeId> {
        self.replicas.active().iter().flat_map(|replica| self.targets_of(replica)).collect()
    }

    fn targets_of(&self, replica: &Replica) -> BTreeSet<NodeId> {
        if replica.with_hints(|hints| hints.is_empty()) {
            return BTreeSet::new();
        }
        let Ok(placement) = self.host.placement(replica.range) else { return BTreeSet::new() };
        replica.with_hints(|hints| hints.targets(&placement.holders.primaries))
    }

    /// Delivers the hints of all ranges to one primary, if it is reachable. Returns the first error.
    async fn run_round(&self, node: NodeId) -> Result<(), EventualError> {
        let (mut result, mut backlog) = (Ok(()), None);
        for replica in self.replicas.active() {
            let delivered =
                if !self.host.can_reach(node) || !self.targets_of(&replica).contains(&node) {
                    Ok(())
                } else if node == self.host.node {
                    self.deliver_hints_locally(&replica).await
                } else {
                    self.deliver_hints_to(&replica, node, &mut backlog).await
                };
            self.host.record_task(Task::HintedHandoff(node), replica.range, &delivered);
            result = result.and(delivered);
        }
        // An empty batch ends the backlog. The peer need not respond.
        if let Some(range) = backlog {
            let request = Request::HandOver(HandOver::default());
            let _ = self.transport.request(node, range, request, RESPONSE_OVERDUE).await;
        }
        result
    }

    /// The dots of the next hints to deliver to a node.
    fn next_batch(&self, replica: &Replica, node: NodeId) -> Vec<Dot> {
        let mut dots =
            replica.with_hints(|hints| hints.missing_on(node, Batch::Hints.size(BATCH_HINTS_MAX)));
        replica.retain_deliverable(&mut dots);
        dots
    }

    /// Delivers hints to this node itself, which is a primary. The coordinator of a best-effort hint has
    /// already applied the write; a stand-in that became a primary applies it now.
    async fn deliver_hints_locally(&self, replica: &Replica) -> Result<(), EventualError> {
        let node = self.host.node;
        while self.host.placement(replica.range)?.holders.primaries.contains(&node) {
            let dots = self.next_batch(replica, node);
            let is_full = dots.len() == Batch::Hints.size(BATCH_HINTS_MAX);
            let synced = self.apply_own_hints(replica, dots)?;
            // Without the wait, a backlog would fill the WAL's queue.
            if !is_full || !matches!(timeout(SILENCE_TIMEOUT, synced.wait()).await, Ok(Ok(()))) {
                break;
            }
        }
        Ok(())
    }

    fn apply_own_hints(
        &self,
        replica: &Replica,
        dots: Vec<Dot>,
    ) -> Result<SyncHandle, EventualError> {
        let mut writes = Vec::new();
        let mut bytes = 0;
        for dot in &dots {
            if let Some(hint) = replica.hint(*dot)? {
                bytes += hint.bytes();
                writes.push((hint.key, hint.delta));
            }
            if bytes >= BATCH_BYTES_MAX || Some(dot) == dots.last() {
                for step in Step::accept_each(writes.drain(..)) {
                    replica.submit_step(&step)?;
                }
                bytes = 0;
            }
        }
        let node = self.host.node;
        replica.submit_step(&Step::HintsDelivered { node, dots })
    }

    /// Sends hints until the node has them all, fails, or is no longer a primary. `backlog`: the range of the last
    /// batch that has announced more.
    async fn deliver_hints_to(
        &self,
        replica: &Replica,
        node: NodeId,
        backlog: &mut Option<RangeId>,
    ) -> Result<(), EventualError> {
        loop {
            let dots = self.next_batch(replica, node);
            let mut items = Vec::new();
            let mut sent_dots = Vec::new();
            let mut bytes = 0;
            for dot in dots {
                if bytes >= BATCH_BYTES_MAX {
                    break;
                }
                // A hint that was deleted meanwhile is already on enough primaries.
                if let Some(hint) = replica.hint(dot)? {
                    bytes += hint.bytes();
                    items.push(hand_over::Item { key: hint.key, delta: hint.delta });
                    sent_dots.push(dot);
                }
            }
            if sent_dots.is_empty() {
                return Ok(());
            }
            let is_full = items.len() >= Batch::Hints.size(BATCH_HINTS_MAX);
            let has_more = backlog.is_some() || is_full || bytes >= BACKLOG_BYTES_MIN;
            *backlog = has_more.then_some(replica.range);
            let request = Request::HandOver(HandOver { items, is_from_old_copy: false, has_more });
            match self.transport.call(node, replica.range, request).await? {
                Response::Stored(stored) if stored.primary => {}
                _ => return Ok(()),
            }
            let count = sent_dots.len() as u64;
            metrics::counter!("quorate_hints_handed_over_total").increment(count);
            metrics::counter!("quorate_hint_bytes_handed_over_total").increment(bytes as u64);
            self.hints_handed_over.fetch_add(count, Ordering::Relaxed);
            let dots = sent_dots;
            replica.submit_step(&Step::HintsDelivered { node, dots })?;
            throttle(&self.host, node, bytes).await;
        }
    }

    /// Applies the hints that a peer delivers to this node.
    pub(crate) async fn take_hand_over(
        &self,
        replica: &Replica,
        primary: bool,
        deliver_hints: HandOver,
    ) -> Result<Response, EventualError> {
        if !primary {
            return Err(EventualError::NoRange(replica.range));
        }
        // Another coordinator failed to replicate these writes.
        self.replication_stats.record_lost(self.host.node);
        let steps = Step::accept_each(deliver_hints.items.into_iter().map(|it| (it.key, it.delta)));
        replica.submit_steps(steps).await?;
        Ok(Response::Stored(Stored { primary }))
    }

    /// The best-effort hints that an unreachable primary would receive in addition to the same writes in the log.
    fn committed_backlog(&self, replica: &Replica, primaries: &[NodeId]) -> Vec<Dot> {
        if replica.has_log()
            && replica.with_hints(|hints| hints.bytes() > COMMITTED_BYTES_MAX)
            && !self.host.can_reach_all(primaries)
            && let Some((committed, _)) = self.host.committed_state.taken_in(replica.range)
        {
            return replica.with_hints(|hints| {
                hints.uncounted(|dot| committed.contains(dot), COMMITTED_HINTS_MAX)
            });
        }
        Vec::new()
    }

    /// Deletes the hints that all primaries have, however many there are. They count against the node's limit.
    pub(crate) async fn delete_delivered_hints(&self, replica: &Replica) {
        let batch = Batch::Hints.size(DELIVERED_HINTS_MAX);
        // The primaries can change between two steps.
        while let Ok(placement) = self.host.placement(replica.range) {
            let primaries = &placement.holders.primaries;
            let needed = if is_planted(Bug::AnyPrimary) { 1 } else { primaries.len() };
            let dots = replica.with_hints(|hints| hints.deletable(primaries, needed, batch));
            let is_full = dots.len() == batch;
            if !delete_hints(replica, dots) || !is_full {
                return;
            }
            tokio::task::yield_now().await;
        }
    }

    /// Deletes best-effort hints that exceed their space limit, or that the log makes unnecessary.
    pub(crate) fn sweep_hints(&self, replica: &Replica, placement: &RangePlacement) {
        // An old copy takes no part in repair, so only its hints can pass on its writes.
        if !self.host.peers.is_disk_confirmed() {
            return;
        }
        let primaries = &placement.holders.primaries;
        let bytes_max = self.host.options.best_effort_hints_max_bytes;
        let surplus = replica.with_hints(|hints| hints.surplus(primaries, bytes_max));
        if !surplus.is_empty() {
            probe!("hints: dropped for space");
        }
        metrics::counter!("quorate_hints_dropped_total").increment(surplus.len() as u64);
        delete_hints(replica, surplus);
        delete_hints(replica, self.committed_backlog(replica, primaries));
    }
}

/// Returns whether it has deleted any.
fn delete_hints(replica: &Replica, dots: Vec<Dot>) -> bool {
    let log = |error: &EventualError| {
        tracing::error!(range = %replica.range, %error, "failed to delete hints");
    };
    !dots.is_empty() && replica.submit_step(&Step::DeleteHints { dots }).inspect_err(log).is_ok()
}
