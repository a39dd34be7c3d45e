//! Batches lease keep-alives, so that all waiting ones share a log entry.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::internal::{Command, LeaseRenew, command};
use quorate_types::LeaseId;
use quorate_types::limits::KEEP_ALIVES_MAX;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::group::{Group, ProposeError};
use crate::machine::ApplyOutcome;

/// Time to collect keep-alives into a batch. They are not latency-sensitive.
const GATHER: Duration = Duration::from_millis(10);
/// Timeout for committing a batch.
const DECIDE_TIMEOUT: Duration = Duration::from_secs(2);

type Answer = Result<Vec<u64>, ProposeError>;

struct Waiting {
    ids: Vec<LeaseId>,
    answer: oneshot::Sender<Answer>,
}

#[derive(Default)]
struct State {
    waiting: Vec<Waiting>,
    running: bool,
}

/// The keep-alives of one group.
#[derive(Default)]
pub(crate) struct Renewals {
    state: Mutex<State>,
}

impl Renewals {
    /// Takes the keep-alives for the next entry. If there are none, marks the batching task as stopped.
    fn take(&self) -> Vec<Waiting> {
        let mut state = self.state.lock();
        let mut ids = 0;
        let mut fits = |one: &Waiting| {
            ids += one.ids.len();
            ids <= KEEP_ALIVES_MAX
        };
        let count = state.waiting.iter().take_while(|one| fits(one)).count();
        // Always take at least one, or an oversized request would wait forever.
        let count = count.max(1).min(state.waiting.len());
        let taken = state.waiting.drain(..count).collect::<Vec<_>>();
        state.running = !taken.is_empty();
        taken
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
        let (answer, receiver) = oneshot::channel();
        let start = {
            let mut state = self.renewals.state.lock();
            state.waiting.push(Waiting { ids, answer });
            !std::mem::replace(&mut state.running, true)
        };
        if start {
            tokio::spawn(self.clone().run_renewals());
        }
        match tokio::time::timeout_at(deadline, receiver).await {
            Ok(answer) => answer.unwrap_or(Err(ProposeError::Stopped)),
            Err(_) => Err(ProposeError::Unknown),
        }
    }

    async fn run_renewals(self: Arc<Self>) {
        loop {
            tokio::time::sleep(GATHER).await;
            let taken = self.renewals.take();
            if taken.is_empty() {
                return;
            }
            let ids = taken.iter().flat_map(|one| one.ids.iter().map(|id| id.0));
            let committed = self.decide_renewals(ids.collect()).await;
            answer_all(taken, committed);
        }
    }

    async fn decide_renewals(&self, ids: Vec<u64>) -> Answer {
        let command = Command {
            operation: Some(command::Operation::LeaseRenew(LeaseRenew { ids })),
            ..Command::default()
        };
        let proposed = self
            .propose(command, Instant::now() + DECIDE_TIMEOUT)
            .await?;
        match proposed.applied.outcome {
            ApplyOutcome::Renewed(ttls) => Ok(ttls),
            _ => Err(ProposeError::Unknown),
        }
    }
}

fn answer_all(taken: Vec<Waiting>, committed: Answer) {
    let mut at = 0;
    for one in taken {
        let count = one.ids.len();
        let answer = match &committed {
            Ok(ttls) => ttls
                .get(at..at + count)
                .map(<[u64]>::to_vec)
                .ok_or(ProposeError::Unknown),
            Err(error) => Err(error.clone()),
        };
        at += count;
        // The caller may have timed out.
        let _ = one.answer.send(answer);
    }
}
