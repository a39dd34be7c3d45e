//! The stalled attempts of one request: those that have no response yet, and that a later attempt hedges.
//!
//! A timer cannot tell a slow node or link from a failed one. So an attempt that is overdue, or whose endpoint
//! seems frozen, stays in flight while the retry loop continues. The first conclusive response ends the request.

use std::task::{Context, Poll};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorate_types::Effect;

use crate::batch_retry;
use crate::client::Destination;
use crate::failure::Failure;
use crate::retry::is_conclusive;
use crate::stream::CallResult;

const OVERDUE: &str = "the response is overdue";

/// What the retry loop records for an attempt that has outlasted its hedge delay.
pub(crate) fn overdue_failure() -> Failure {
    Failure::Lost { problem: OVERDUE.to_owned(), timed_out: true }
}

/// Whether this is an [`overdue_failure`].
pub(crate) fn is_overdue_failure(failure: &Failure) -> bool {
    matches!(failure, Failure::Lost { problem, .. } if problem == OVERDUE)
}

/// Only one task uses this. Dropping it cancels the attempts.
#[derive(Default)]
pub(crate) struct StalledAttempts<'a>(Mutex<State<'a>>);

#[derive(Default)]
struct State<'a> {
    in_flight: Vec<(Destination, BoxFuture<'a, CallResult>)>,
    failures: Vec<Failure>,
}

impl<'a> StalledAttempts<'a> {
    pub(crate) fn add(&self, sent: Destination, attempt: BoxFuture<'a, CallResult>) {
        self.0.lock().in_flight.push((sent, attempt));
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.0.lock().in_flight.len()
    }

    /// Whether one of them is in flight, or has failed and may have been applied.
    pub(crate) fn may_be_applied(&self) -> bool {
        let state = self.0.lock();
        !state.in_flight.is_empty() || state.failures.iter().any(|it| it.effect() != Effect::None)
    }

    /// The failures that were not conclusive, oldest first.
    pub(crate) fn failures(&self) -> Vec<Failure> {
        self.0.lock().failures.clone()
    }

    /// Waits for a success, or an error that no retry can change. Returns `None` once no attempt is in flight.
    /// Adding an attempt does not wake the task.
    pub(crate) fn poll_conclusive(
        &self,
        task: &mut Context<'_>,
    ) -> Poll<Option<(Destination, CallResult)>> {
        let state = &mut *self.0.lock();
        for index in (0..state.in_flight.len()).rev() {
            let Poll::Ready(result) = state.in_flight[index].1.as_mut().poll(task) else {
                continue;
            };
            let (sent, _ended) = state.in_flight.remove(index);
            let failure = match &result {
                // The other parts of such a batch have been applied.
                Ok(response) => batch_retry::retryable_failure(response)
                    .map(|failure| Failure::Lost { problem: failure.problem(), timed_out: false }),
                Err(failure) => (!is_conclusive(failure)).then(|| failure.clone()),
            };
            match failure {
                Some(failure) => state.failures.push(failure),
                None => return Poll::Ready(Some((sent, result))),
            }
        }
        if state.in_flight.is_empty() { Poll::Ready(None) } else { Poll::Pending }
    }
}
