//! Tracks the replication of one write: which nodes have it, which failed, and which stand-ins are asked
//! instead. It continues until all have responded, whether or not the client is still waiting.
//!
//! Not here: when a level is met (`coordinator`), and sending to a node (`batching`).

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::internal::Store;
use quorate_types::causal::Dot;
use quorate_types::{Copies, NodeId, RangeId};
use tokio::sync::Notify;

use crate::node::Inner;
use crate::quorum::{Spread, Tally};
use crate::replica::{Replica, Synced};
use crate::seam::PeerFailure;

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
    primary_here: bool,
    store: Store,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    tally: Tally,
    /// Stand-ins not yet asked, in reverse order.
    stand_ins: Vec<NodeId>,
    /// Primaries and stand-ins that are unreachable or failed to store it.
    missing: Vec<NodeId>,
    /// The number of stand-ins used so far.
    standing: usize,
    /// The number of outstanding responses.
    under_way: usize,
    /// Its client has received a response or stopped waiting.
    is_left: bool,
}

/// A locally stored write that is to be replicated.
pub(crate) struct Stored {
    pub(crate) range: RangeId,
    pub(crate) key: Bytes,
    pub(crate) dot: Dot,
    pub(crate) deltas: Vec<Bytes>,
    pub(crate) memory: bool,
    pub(crate) holders_wanted: u8,
    /// The local replica that stores it.
    pub(crate) replica: Arc<Replica>,
    pub(crate) primary_here: bool,
    /// Whether the local copy counts as a primary's.
    pub(crate) counts_here: bool,
    /// The coordinator's own sync, if it has not completed. Its copy counts only afterwards.
    pub(crate) pending_sync: Option<Synced>,
}

/// The progress of a write's replication.
pub(crate) enum Progress {
    /// Enough nodes have acknowledged it.
    Met,
    /// Not met yet, and some responses are outstanding.
    UnderWay,
    /// Not met, and no response is outstanding.
    Ended,
}

/// A handle for waiting on a write's acknowledgements. Replication continues after it is dropped.
pub(crate) struct Waiter {
    inner: Arc<Inner>,
    write: Arc<Replication>,
}

impl Replication {
    /// Sends a write to the reachable primaries, and to stand-ins for the others.
    pub(crate) fn begin(inner: &Arc<Inner>, stored: Stored, spread: Spread) -> Waiter {
        for node in &spread.missing {
            inner.copy_stats.lost(*node);
        }
        let mut state = State {
            standing: usize::from(!stored.primary_here),
            stand_ins: spread.stand_ins.into_iter().rev().collect(),
            missing: spread.missing,
            ..State::default()
        };
        let is_synced = stored.pending_sync.is_none();
        if is_synced {
            state.tally.add(inner.node, stored.counts_here);
        }
        let mut to = spread.primaries;
        // A flapping primary gets its copy as usual, and a stand-in also keeps a hint.
        let standing_wanted = state.missing.len() + spread.flapping;
        while state.standing < standing_wanted
            && let Some(stand_in) = state.stand_ins.pop()
        {
            state.standing += 1;
            to.push(stand_in);
        }
        state.under_way = to.len() + usize::from(!is_synced);
        let write = Arc::new(Replication {
            range: stored.range,
            memory: stored.memory,
            is_awaited: stored.holders_wanted > 1 || !is_synced,
            dot: stored.dot,
            replica: stored.replica,
            primary_here: stored.primary_here,
            store: Store {
                key: stored.key,
                deltas: stored.deltas,
                holders_wanted: u32::from(stored.holders_wanted),
            },
            state: Mutex::new(state),
            changed: Notify::new(),
        });
        for node in to {
            inner.send_store(node, write.clone());
        }
        if let Some(sync) = stored.pending_sync {
            write.count_after(inner, sync, stored.counts_here);
        }
        Waiter {
            inner: inner.clone(),
            write,
        }
    }

    /// Counts the coordinator's own copy once `sync` completes, like a response from another holder.
    fn count_after(self: &Arc<Self>, inner: &Arc<Inner>, sync: Synced, is_primary: bool) {
        let (write, inner) = (self.clone(), Arc::downgrade(inner));
        tokio::spawn(async move {
            let synced = sync.wait().await;
            let Some(inner) = inner.upgrade() else { return };
            let failure = PeerFailure::NoAnswer(inner.node);
            let taken = synced.map(|()| is_primary).map_err(|_| &failure);
            write.answered(&inner, inner.node, taken);
        });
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
    pub(crate) fn answered(
        self: &Arc<Self>,
        inner: &Arc<Inner>,
        node: NodeId,
        taken: Result<bool, &PeerFailure>,
    ) {
        if taken.is_err() {
            inner.copy_stats.lost(node);
        }
        let mut state = self.state.lock();
        state.under_way -= 1;
        let mut instead = None;
        match taken {
            Ok(primary) => state.tally.add(node, primary),
            Err(_) => {
                if !state.missing.contains(&node) {
                    state.missing.push(node);
                }
                instead = state.next_stand_in();
            }
        }
        let has_ended = state.is_left && state.under_way == 0;
        drop(state);
        if let Some(stand_in) = instead {
            inner.send_store(stand_in, self.clone());
        }
        self.changed.notify_one();
        if has_ended {
            self.end();
        }
    }

    /// Stores a best-effort hint on this node if a primary lacks the write and no stand-in has a hint.
    fn end(&self) {
        let state = self.state.lock();
        let has = |node: &NodeId| state.tally.primaries.contains(node);
        let is_lacking = !state.missing.iter().all(has);
        let hints_elsewhere = !state.tally.stand_ins.is_empty();
        drop(state);
        if is_lacking && self.primary_here && !hints_elsewhere {
            let kept = self.replica.keep(&self.store.key, &self.store.deltas, 0);
            if let Err(error) = kept {
                tracing::debug!(range = %self.range, %error, "failed to store hint");
            }
        }
    }
}

impl State {
    /// Takes the next stand-in, if there is one, and counts its request as outstanding.
    fn next_stand_in(&mut self) -> Option<NodeId> {
        let next = self.stand_ins.pop()?;
        self.standing += 1;
        self.under_way += 1;
        Some(next)
    }
}

impl Waiter {
    /// The nodes that have acknowledged so far.
    pub(crate) fn tally(&self) -> Tally {
        self.write.state.lock().tally.clone()
    }

    /// How many acknowledgements count towards a level.
    pub(crate) fn count(&self, copies: Copies, strict: bool) -> usize {
        if !strict && !copies.is_local() {
            return self.write.state.lock().tally.count(false);
        }
        // Count only current primaries. Some may have acknowledged before the range moved, and a mix of old
        // and new primaries would be a majority of neither set.
        let Ok(place) = self.inner.place(self.write.range) else {
            return if strict {
                0
            } else {
                self.write.state.lock().tally.count(false)
            };
        };
        let (holders, state) = (&place.holders, self.write.state.lock());
        let primaries = state
            .tally
            .primaries
            .iter()
            .filter(|node| !strict || holders.is_primary(**node));
        let all = primaries.chain(state.tally.stand_ins.iter().filter(|_| !strict));
        all.filter(|node| holders.counts(copies, self.inner.node, **node))
            .count()
    }

    /// Whether `wanted` nodes have acknowledged for a level, and whether more responses may come.
    pub(crate) fn progress(&self, wanted: usize, copies: Copies, strict: bool) -> Progress {
        // Read this before the count, so that a response in between is either counted or still outstanding.
        let under_way = self.write.state.lock().under_way;
        if self.count(copies, strict) >= wanted {
            Progress::Met
        } else if under_way > 0 {
            Progress::UnderWay
        } else {
            Progress::Ended
        }
    }

    /// Asks the next stand-in. Returns whether there was one.
    pub(crate) fn ask_stand_in(&self) -> bool {
        let next = self.write.state.lock().next_stand_in();
        if let Some(stand_in) = next {
            self.inner.send_store(stand_in, self.write.clone());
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
        state.is_left = true;
        let has_ended = state.under_way == 0;
        drop(state);
        if has_ended {
            self.write.end();
        }
    }
}
