//! Batches lease keep-alives, so that all waiting ones share a log entry.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::internal::{LeaseRenew, command};
use quorate_types::LeaseId;
use quorate_types::limits::KEEP_ALIVES_MAX;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::group::{Group, ProposeError};
use crate::machine::ApplyOutcome;

/// Time to collect keep-alives into a batch. They are not latency-sensitive.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// A batch of this many requests is worth an entry at once. A delay would only limit the rate of its clients.
const PROMPT_BATCH_REQUESTS: usize = 16;

type RenewalResult = Result<Vec<u64>, ProposeError>;

struct PendingRenewal {
    ids: Vec<LeaseId>,
    responder: oneshot::Sender<RenewalResult>,
    deadline: Instant,
}

#[derive(Default)]
struct State {
    waiting: Vec<PendingRenewal>,
    running: bool,
}

/// The keep-alives of one group.
#[derive(Default)]
pub(crate) struct Renewals {
    state: Mutex<State>,
    /// Notified when [`PROMPT_BATCH_REQUESTS`] are waiting.
    filled: Notify,
}

impl Renewals {
    /// Waits until the next batch is due.
    async fn collect(&self) {
        // Created before the check, so that no notification is missed.
        let filled = self.filled.notified();
        let waiting = self.state.lock().waiting.len();
        if waiting < PROMPT_BATCH_REQUESTS {
            // Either outcome ends the wait.
            let _ = tokio::time::timeout(BATCH_DELAY, filled).await;
        }
    }

    /// Takes the keep-alives for the next entry. If there are none, marks the batching task as stopped.
    fn take_batch(&self) -> Vec<PendingRenewal> {
        let mut state = self.state.lock();
        let mut ids = 0;
        let mut fits = |renewal: &PendingRenewal| {
            ids += renewal.ids.len();
            ids <= KEEP_ALIVES_MAX
        };
        let count = state.waiting.iter().take_while(|renewal| fits(renewal)).count();
        // Always take at least one, or an oversized request would wait forever.
        let count = count.max(1).min(state.waiting.len());
        let batch = state.waiting.drain(..count).collect::<Vec<_>>();
        state.running = !batch.is_empty();
        batch
    }
}

impl Group {
    /// Renews leases to their full TTL. Returns the TTL of each in microseconds, or 0 if the lease does not
    /// exist.
    ///
    /// # Errors
    ///
    /// As [`Group::propose`]. A keep-alive with an unknown outcome is safe to retry.
    pub async fn keep_alive(
        self: &Arc<Self>,
        ids: Vec<LeaseId>,
        deadline: Instant,
    ) -> Result<Vec<u64>, ProposeError> {
        let (responder, receiver) = oneshot::channel();
        let start = {
            let mut state = self.renewals.state.lock();
            state.waiting.push(PendingRenewal { ids, responder, deadline });
            if state.waiting.len() == PROMPT_BATCH_REQUESTS {
                self.renewals.filled.notify_waiters();
            }
            !std::mem::replace(&mut state.running, true)
        };
        if start {
            tokio::spawn(self.clone().run_renewals());
        }
        match tokio::time::timeout_at(deadline, receiver).await {
            Ok(responder) => responder.unwrap_or(Err(ProposeError::Stopped)),
            Err(_) => Err(ProposeError::Unknown),
        }
    }

    async fn run_renewals(self: Arc<Self>) {
        loop {
            self.renewals.collect().await;
            let batch = self.renewals.take_batch();
            let Some(deadline) = batch.iter().map(|renewal| renewal.deadline).max() else { return };
            let ids = batch.iter().flat_map(|renewal| renewal.ids.iter().map(|id| id.0));
            let committed = self.commit_renewals(ids.collect(), deadline).await;
            respond_all(batch, committed);
        }
    }

    async fn commit_renewals(&self, ids: Vec<u64>, deadline: Instant) -> RenewalResult {
        let renew = command::Operation::LeaseRenew(LeaseRenew { ids });
        // The next batch must not wait for a slow one that cannot be committed any more.
        let abandoned = async {
            tokio::time::sleep_until(self.step_deadline()).await;
            self.until(|| !self.can_commit()).await
        };
        let proposed = tokio::select! {
            biased;
            proposed = self.propose_operation(renew, deadline) => proposed?,
            _ = abandoned => return Err(ProposeError::Unknown),
        };
        match proposed.applied.outcome {
            ApplyOutcome::Renewed(ttls) => Ok(ttls),
            _ => Err(ProposeError::Unknown),
        }
    }
}

fn respond_all(batch: Vec<PendingRenewal>, committed: RenewalResult) {
    let mut offset = 0;
    for renewal in batch {
        let count = renewal.ids.len();
        let response = match &committed {
            Ok(ttls) => {
                ttls.get(offset..offset + count).map(<[u64]>::to_vec).ok_or(ProposeError::Unknown)
            }
            Err(error) => Err(error.clone()),
        };
        offset += count;
        // The caller may have timed out.
        let _ = renewal.responder.send(response);
    }
}
