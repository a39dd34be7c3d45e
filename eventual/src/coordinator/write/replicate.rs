//! Tracks the replication of one write: which nodes have it, which failed, and which stand-ins are asked
//! instead. It continues until all have responded, whether or not the client is still waiting.
//!
//! Not here: when a level is met (`rungs`), and sending to a node (`replicator`).

use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::internal::Store;
use quorate_types::causal::Dot;
use quorate_types::{Copies, NodeId, RangeId, probe};
use tokio::sync::Notify;
use tracing_mutex::parkinglot::Mutex;

use crate::coordinator::write::replicator::Replicator;
use crate::dependencies::PeerFailure;
use crate::quorum::{Acks, Targets};
use crate::replica::{Replica, SyncHandle};

/// A write that its coordinator has stored.
pub(crate) struct Replication {
    pub(crate) range: RangeId,
    /// Nodes acknowledge once it is in memory.
    pub(crate) memory: bool,
    /// Its client may be waiting for acknowledgements from other nodes.
    pub(crate) is_awaited: bool,
    /// Its first dot.
    pub(crate) dot: Dot,
    replica: Arc<Replica>,
    /// The coordinator holds the range.
    is_local_primary: bool,
    store: Store,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    acks: Acks,
    /// Stand-ins not yet asked, in reverse order.
    stand_ins: Vec<NodeId>,
    /// Primaries and stand-ins that are unreachable or failed to store it.
    missing: Vec<NodeId>,
    /// The number of stand-ins used so far.
    stand_ins_used: usize,
    /// The coordinator is no primary, and no primary needs a stand-in yet. Its own hint is then the first stand-in
    /// that is not yet asked, so that it does not take the place of a reachable primary in a quorum.
    is_own_hint_spare: bool,
    /// The number of outstanding responses.
    in_flight: usize,
    /// Its client has received a response or stopped waiting.
    is_waiter_dropped: bool,
}

/// A locally stored write that is to be replicated.
pub(crate) struct StoredWrite {
    pub(crate) dot: Dot,
    pub(crate) store: Store,
    pub(crate) memory: bool,
    /// The local replica that stores it.
    pub(crate) replica: Arc<Replica>,
    pub(crate) is_local_primary: bool,
    /// Whether the local copy counts as a primary's.
    pub(crate) counts_as_primary: bool,
    /// The coordinator's own sync, if it has not completed. Its copy counts only afterwards.
    pub(crate) pending_sync: Option<SyncHandle>,
}

/// The progress of a write's replication.
pub(crate) enum Progress {
    /// Enough nodes have acknowledged it.
    Met,
    /// Not met yet, and some responses are outstanding.
    InFlight,
    /// Not met, and no response is outstanding.
    Ended,
}

/// A handle for waiting on a write's acknowledgements. Replication continues after it is dropped.
pub(crate) struct Waiter {
    replicator: Arc<Replicator>,
    write: Arc<Replication>,
}

/// Whether a level overlaps others, and therefore prefers primaries to a faster stand-in.
pub(crate) fn prefers_primaries(copies: Copies) -> bool {
    !matches!(copies, Copies::One | Copies::Count(1)) && !copies.is_local()
}

impl Replication {
    /// Sends a write to the reachable primaries, and to stand-ins for the others.
    pub(crate) fn begin(
        replicator: &Arc<Replicator>,
        stored: StoredWrite,
        targets: Targets,
    ) -> Waiter {
        for node in &targets.missing {
            replicator.replication_stats.record_lost(*node);
        }
        let mut state = State {
            stand_ins_used: usize::from(!stored.is_local_primary),
            stand_ins: targets.stand_ins.into_iter().rev().collect(),
            missing: targets.missing,
            ..State::default()
        };
        let is_synced = stored.pending_sync.is_none();
        if is_synced {
            state.acks.add(replicator.host.node, stored.counts_as_primary);
        }
        let mut recipients = targets.primaries;
        // A flapping primary gets its copy as usual, and a stand-in also keeps a hint.
        let stand_ins_needed = state.missing.len() + targets.flapping;
        state.is_own_hint_spare = !stored.is_local_primary && stand_ins_needed == 0;
        while state.stand_ins_used < stand_ins_needed
            && let Some(stand_in) = state.stand_ins.pop()
        {
            state.stand_ins_used += 1;
            recipients.push(stand_in);
        }
        state.in_flight = recipients.len() + usize::from(!is_synced);
        let write = Arc::new(Replication {
            range: stored.replica.range,
            memory: stored.memory,
            is_awaited: stored.store.holders_wanted > 1 || !is_synced,
            dot: stored.dot,
            replica: stored.replica,
            is_local_primary: stored.is_local_primary,
            store: stored.store,
            state: Mutex::new(state),
            changed: Notify::new(),
        });
        for node in recipients {
            replicator.send_store(node, write.clone());
        }
        if let Some(sync) = stored.pending_sync {
            write.count_after(replicator, sync, stored.counts_as_primary);
        }
        Waiter { replicator: replicator.clone(), write }
    }

    /// Counts the coordinator's own copy once `sync` completes, like a response from another holder.
    fn count_after(
        self: &Arc<Self>,
        replicator: &Arc<Replicator>,
        sync: SyncHandle,
        is_primary: bool,
    ) {
        let (write, replicator) = (self.clone(), Arc::downgrade(replicator));
        tokio::spawn(async move {
            let synced = sync.wait().await;
            let Some(replicator) = replicator.upgrade() else { return };
            let failure = PeerFailure::NoResponse(replicator.host.node);
            let result = synced.map(|()| is_primary).map_err(|_| &failure);
            write.record_response(&replicator, replicator.host.node, result);
        });
    }

    /// Whether its client is still waiting for the level.
    pub(crate) fn has_waiter(&self) -> bool {
        !self.state.lock().is_waiter_dropped
    }

    /// The payload that is sent to each node.
    pub(crate) fn store(&self) -> Store {
        self.store.clone()
    }

    /// Approximate size in a message, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let deltas: usize = self.store.deltas.iter().map(Bytes::len).sum();
        self.store.key.len() + deltas
    }

    /// Records a node's response; `Ok` holds whether it counts as a primary. On failure, asks the next
    /// stand-in.
    pub(crate) fn record_response(
        self: &Arc<Self>,
        replicator: &Arc<Replicator>,
        node: NodeId,
        result: Result<bool, &PeerFailure>,
    ) {
        if result.is_err() {
            replicator.replication_stats.record_lost(node);
        }
        let mut state = self.state.lock();
        state.in_flight -= 1;
        let mut fallback = None;
        match result {
            Ok(primary) => state.acks.add(node, primary),
            Err(_) => {
                if !state.missing.contains(&node) {
                    state.missing.push(node);
                }
                state.is_own_hint_spare = false;
                fallback = state.next_stand_in();
            }
        }
        let has_ended = state.is_waiter_dropped && state.in_flight == 0;
        drop(state);
        if let Some(stand_in) = fallback {
            probe!("hints: stand-in replaced a failed node");
            replicator.send_store(stand_in, self.clone());
        }
        self.changed.notify_one();
        if has_ended {
            self.end();
        }
    }

    /// Stores a best-effort hint on this node if a primary lacks the write and no stand-in has a hint.
    fn end(&self) {
        let state = self.state.lock();
        let has = |node: &NodeId| state.acks.primaries.contains(node);
        let is_lacking = !state.missing.iter().all(has);
        let hints_elsewhere = !state.acks.stand_ins.is_empty();
        drop(state);
        if is_lacking && self.is_local_primary && !hints_elsewhere {
            let stored = self.replica.store_hints(&self.store.key, &self.store.deltas, 0);
            if let Err(error) = stored {
                tracing::debug!(range = %self.range, %error, "failed to store hint");
            }
        }
    }
}

impl State {
    /// Takes the next stand-in, if there is one, and counts its request as outstanding.
    fn next_stand_in(&mut self) -> Option<NodeId> {
        let next = self.stand_ins.pop()?;
        self.stand_ins_used += 1;
        self.in_flight += 1;
        Some(next)
    }
}

impl Waiter {
    /// The nodes that have acknowledged so far.
    pub(crate) fn acks(&self) -> Acks {
        self.write.state.lock().acks.clone()
    }

    /// How many primaries have acknowledged so far.
    pub(crate) fn primaries(&self) -> usize {
        self.write.state.lock().acks.count(true)
    }

    /// How many acknowledgements count towards a level.
    pub(crate) fn count(&self, copies: Copies, strict: bool) -> usize {
        if !strict && !copies.is_local() {
            let state = self.write.state.lock();
            let omits_own = state.is_own_hint_spare
                && prefers_primaries(copies)
                && state.acks.stand_ins.contains(&self.replicator.host.node);
            return state.acks.count(false) - usize::from(omits_own);
        }
        // Count only current primaries. Some may have acknowledged before the range moved, and a mix of old
        // and new primaries would be a majority of neither set.
        let Ok(placement) = self.replicator.host.placement(self.write.range) else {
            return if strict { 0 } else { self.write.state.lock().acks.count(false) };
        };
        let (holders, state) = (&placement.holders, self.write.state.lock());
        let primaries =
            state.acks.primaries.iter().filter(|node| !strict || holders.is_primary(**node));
        let all = primaries.chain(state.acks.stand_ins.iter().filter(|_| !strict));
        all.filter(|node| holders.counts(copies, self.replicator.host.node, **node)).count()
    }

    /// Whether `required` nodes have acknowledged for a level, and whether more responses may come.
    pub(crate) fn progress(&self, required: usize, copies: Copies, strict: bool) -> Progress {
        // Read this before the count, so that a response in between is either counted or still outstanding.
        let in_flight = self.write.state.lock().in_flight;
        if self.count(copies, strict) >= required {
            Progress::Met
        } else if in_flight > 0 {
            Progress::InFlight
        } else {
            Progress::Ended
        }
    }

    /// Lets the coordinator's own hint count towards every level. Returns whether it did not before.
    pub(crate) fn count_own_hint(&self) -> bool {
        std::mem::take(&mut self.write.state.lock().is_own_hint_spare)
    }

    /// Asks the next stand-in. Returns whether there was one.
    pub(crate) fn send_to_stand_in(&self) -> bool {
        if self.count_own_hint() {
            return true;
        }
        let next = self.write.state.lock().next_stand_in();
        if let Some(stand_in) = next {
            self.replicator.send_store(stand_in, self.write.clone());
        }
        next.is_some()
    }

    /// Returns once another node has responded.
    pub(crate) async fn changed(&self) {
        self.write.changed.notified().await;
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let mut state = self.write.state.lock();
        state.is_waiter_dropped = true;
        let has_ended = state.in_flight == 0;
        drop(state);
        if has_ended {
            self.write.end();
        }
    }
}
