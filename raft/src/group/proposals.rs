//! Proposals on their way into a leader's log: at once while few are under way, else in batches.
//!
//! Under load, what comes while a batch is being committed goes with the next one. Followers would get
//! it no sooner (`append_batching`), and the leader syncs its log once for a batch instead of once for
//! every few entries. No promise rests on it: a proposal that waits here is one that is slow to arrive.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::consensus::types::{CommandBytes, Waiting, Written};
use crate::group::RangeRaft;

/// With fewer under way than this, a proposal waits for nothing.
const BUSY: usize = 32;
/// So many wait for nothing either: a larger batch saves little, and processors would stand idle.
const BATCH_FULL: usize = 128;
/// The longest wait for those before.
const HOLD: Duration = Duration::from_millis(5);

type Proposal = (CommandBytes, Waiting<Written>);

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
    /// Proposals that somebody waits for, those in `batch` among them.
    awaited: usize,
    batch: Vec<Proposal>,
    /// A task is there to send `batch` off.
    is_gathering: bool,
}

impl State {
    fn is_due(&self) -> bool {
        self.batch.len() >= self.awaited.min(BATCH_FULL)
    }
}

/// A proposal that counts as under way until this is dropped.
pub(crate) struct Awaited<'a>(&'a Inner);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.awaited -= 1;
        if state.is_gathering && state.is_due() {
            self.0.due.notify_one();
        }
    }
}

impl Proposals {
    pub(crate) fn new(raft: RangeRaft) -> Proposals {
        let (state, due) = (Mutex::default(), Notify::new());
        Proposals {
            inner: Arc::new(Inner { raft, state, due }),
        }
    }

    /// Sends a command on its way; without `may_wait` it begins no batch. None: the replica has stopped,
    /// and the command has no effect. If it stops later, the answer is dropped.
    pub(crate) async fn send(
        &self,
        command: CommandBytes,
        may_wait: bool,
    ) -> Option<(oneshot::Receiver<Written>, Awaited<'_>)> {
        let (sender, answer) = oneshot::channel();
        let (at_once, awaited) = self.admit((command, Waiting(sender)), may_wait);
        if let Some((command, waiting)) = at_once {
            let sent = self.inner.raft.client_write_ff(command, Some(waiting));
            sent.await.ok()?;
        }
        Some((answer, awaited))
    }

    /// Counts a proposal, and puts it into the batch. One that is to go at once comes back.
    fn admit(&self, proposal: Proposal, may_wait: bool) -> (Option<Proposal>, Awaited<'_>) {
        let mut state = self.inner.state.lock();
        let waits = state.is_gathering || may_wait && state.awaited >= BUSY;
        state.awaited += 1;
        let awaited = Awaited(&self.inner);
        if !waits {
            return (Some(proposal), awaited);
        }
        state.batch.push(proposal);
        let is_due = state.is_due();
        let is_first = !std::mem::replace(&mut state.is_gathering, true);
        drop(state);
        if is_first {
            tokio::spawn(self.inner.clone().run());
        } else if is_due {
            self.inner.due.notify_one();
        }
        (None, awaited)
    }
}

impl Inner {
    /// Sends batches off, each when it is due, until none is gathered.
    async fn run(self: Arc<Self>) {
        loop {
            let due = async {
                while !self.state.lock().is_due() {
                    self.due.notified().await;
                }
            };
            // Those before may never be answered.
            let _ = tokio::time::timeout(HOLD, due).await;
            let batch = std::mem::take(&mut self.state.lock().batch);
            for (command, waiting) in batch {
                // See `send`.
                let _ = self.raft.client_write_ff(command, Some(waiting)).await;
            }
            let mut state = self.state.lock();
            state.is_gathering = !state.batch.is_empty();
            if !state.is_gathering {
                return;
            }
        }
    }
}
