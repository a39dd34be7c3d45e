//! Proposal batching on the leader. Proposals go to the log immediately while few are in flight, and in
//! batches otherwise.
//!
//! Under load, proposals that arrive while a batch is being committed join the next batch. Followers would
//! not receive them any sooner (`append_batching`), and the leader syncs its log once per batch instead of
//! every few entries. Safety does not depend on this: a held proposal is the same as one that arrives late.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, oneshot};
use tracing_mutex::parkinglot::Mutex;

use crate::consensus::types::{CommandBytes, OneshotResponder, ProposalResult};
use crate::group::RangeRaft;

/// Proposals are not batched while fewer than this are in flight.
const BATCHING_THRESHOLD: usize = 32;
/// A batch of this size is sent immediately. A larger one would save little and leave CPUs idle.
const BATCH_FULL: usize = 128;
/// Maximum time that a batch waits for earlier proposals.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(5);
/// The same while the group is congested, when the earlier proposals take longer.
const CONGESTED_BATCH_DELAY_MAX: Duration = Duration::from_millis(25);

/// When a proposal starts a batch instead of going to the log at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Batching {
    /// On high-latency links, many proposals are in flight even under light load.
    Never,
    /// If many are in flight.
    UnderLoad,
    /// Always: the node's load is spread over many groups (see `congestion`), and the first proposal of a
    /// burst must not take a round of its own.
    Congested,
}

type Proposal = (CommandBytes, OneshotResponder<ProposalResult>);

/// The proposals of one group.
pub(crate) struct Proposals {
    inner: Arc<Inner>,
}

struct Inner {
    raft: RangeRaft,
    state: Mutex<State>,
    due: Notify,
}

#[derive(Default)]
struct State {
    /// Proposals with a waiting caller, including those in `batch`.
    in_flight: usize,
    batch: Vec<Proposal>,
    /// Whether a task is running that will send `batch`.
    is_batching: bool,
}

impl State {
    fn is_due(&self) -> bool {
        self.batch.len() >= self.in_flight.min(BATCH_FULL)
    }
}

/// Counts a proposal as in flight until dropped.
pub(crate) struct InFlightGuard<'a>(&'a Inner);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.in_flight -= 1;
        if state.is_batching && state.is_due() {
            self.0.due.notify_one();
        }
    }
}

impl Proposals {
    pub(crate) fn new(raft: RangeRaft) -> Proposals {
        let (state, due) = (Mutex::default(), Notify::new());
        Proposals { inner: Arc::new(Inner { raft, state, due }) }
    }

    /// Submits a command. Returns `None` if the replica has stopped, in which case the command has no effect.
    /// If the replica stops later, the response channel is closed.
    pub(crate) async fn send(
        &self,
        command: CommandBytes,
        batching: Batching,
    ) -> Option<(oneshot::Receiver<ProposalResult>, InFlightGuard<'_>)> {
        let (sender, receiver) = oneshot::channel();
        let (immediate, guard) = self.admit((command, OneshotResponder(sender)), batching);
        if let Some((command, responder)) = immediate {
            // Boxed: under load this is rare, and it would triple the size of every proposal's future.
            let sent = Box::pin(self.inner.raft.client_write_ff(command, Some(responder)));
            sent.await.ok()?;
        }
        Some((receiver, guard))
    }

    /// Counts a proposal and adds it to the batch, or returns it if it should be sent immediately.
    fn admit(
        &self,
        proposal: Proposal,
        batching: Batching,
    ) -> (Option<Proposal>, InFlightGuard<'_>) {
        let mut state = self.inner.state.lock();
        let (threshold, delay_max) = match batching {
            Batching::Never => (usize::MAX, BATCH_DELAY_MAX),
            Batching::UnderLoad => (BATCHING_THRESHOLD, BATCH_DELAY_MAX),
            Batching::Congested => (0, CONGESTED_BATCH_DELAY_MAX),
        };
        let should_batch = state.is_batching || state.in_flight >= threshold;
        state.in_flight += 1;
        let guard = InFlightGuard(&self.inner);
        if !should_batch {
            return (Some(proposal), guard);
        }
        state.batch.push(proposal);
        let is_due = state.is_due();
        let is_first = !std::mem::replace(&mut state.is_batching, true);
        drop(state);
        if is_first {
            tokio::spawn(self.inner.clone().run(delay_max));
        } else if is_due {
            self.inner.due.notify_one();
        }
        (None, guard)
    }
}

impl Inner {
    /// Sends each batch when it is due or has waited for `delay_max`, until none is left.
    async fn run(self: Arc<Self>, delay_max: Duration) {
        loop {
            let due = async {
                while !self.state.lock().is_due() {
                    self.due.notified().await;
                }
            };
            // Earlier proposals may never complete.
            let _ = tokio::time::timeout(delay_max, due).await;
            // Requests that have already been received join this batch.
            if self.state.lock().batch.len() < BATCHING_THRESHOLD {
                tokio::task::yield_now().await;
            }
            let batch = std::mem::take(&mut self.state.lock().batch);
            for (command, responder) in batch {
                // See `send`.
                let _ = self.raft.client_write_ff(command, Some(responder)).await;
            }
            let mut state = self.state.lock();
            state.is_batching = !state.batch.is_empty();
            if !state.is_batching {
                return;
            }
        }
    }
}
