//! Recovery for two-phase commit: finishes multi-range transactions that their coordinating gateway did not.
//! The leader of a participant range asks the home range for the outcome of old reservations. The leader of a
//! home range makes the participants finish, and then discards the decision.

use std::sync::Weak;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use quorate_proto::internal::transaction_answer::{Answer, Verdict};
use quorate_proto::internal::transaction_step::Step;
use quorate_proto::internal::{self as wire, Finish, Forget, command};
use quorate_raft::{Group, ReservationInfo};
use quorate_types::batches::Batch;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Revision, Task, Timestamp, probe};
use tokio::time::Instant;

use crate::request::request_ids::command_without_id;
use crate::state::attempts::DECISION_RETENTION;
use crate::strong::StrongPath;
use crate::timers::RESPONSE_TIMEOUT;

/// The pause between two recovery passes.
const RECOVERY_INTERVAL: Duration = Duration::from_millis(100);
/// The age at which a participant asks for a reservation's outcome, because its coordinator may have failed.
const RESERVATION_AGE_MAX: Duration = Duration::from_millis(200);
/// Maximum number of concurrent queries.
const CONCURRENT_QUERIES_MAX: usize = 16;
/// Maximum number of attempts in one `Forget` entry.
const FORGET_BATCH_MAX: usize = 1_000;

/// Runs recovery passes until the gateway is dropped.
pub(crate) async fn run(strong: Weak<StrongPath>) {
    while let Some(strong) = strong.upgrade() {
        recover(&strong).await;
        strong.attempts().prune(strong.node().now());
        drop(strong);
        quorate_timers::next_round(RECOVERY_INTERVAL).await;
    }
}

async fn recover(strong: &StrongPath) {
    let mut led_groups = strong.node().active_groups();
    let catalog = strong.node().catalog();
    led_groups
        .retain(|it| it.has_transactions() && it.is_leader() && catalog.serves(it.range_id()));
    let now = strong.node().now();
    let mut queries: Vec<BoxFuture<'_, ()>> = Vec::new();
    let mut oldest = Duration::ZERO;
    for group in &led_groups {
        let cutoff = Revision(now.saturating_sub(RESERVATION_AGE_MAX).0);
        let reserved = group.reserved().into_iter().filter(|one| one.since < cutoff);
        for one in reserved {
            let age = now.saturating_duration_since(Timestamp(one.since.0));
            oldest = oldest.max(age);
            queries.push(Box::pin(resolve_reservation(strong, group, one)));
        }
    }
    metrics::gauge!("quorate_reserved_seconds").set(oldest.as_secs_f64());
    stream::iter(queries).buffer_unordered(CONCURRENT_QUERIES_MAX).collect::<()>().await;
    for group in &led_groups {
        discard_decisions(strong, group, now).await;
    }
}

/// Asks the home range for the outcome, and applies or releases the reservation once it is decided.
async fn resolve_reservation(strong: &StrongPath, group: &Group, reserved: ReservationInfo) {
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    let query = Step::Ask(reserved.attempt.into());
    let verdict = match strong.run_step_for_key(&reserved.home, &query, deadline).await {
        Ok(Answer::Verdict(verdict)) => verdict,
        Ok(_) | Err(_) => Verdict::default(),
    };
    if verdict == Verdict::default() && !is_planted(Bug::ReleaseWithoutDecision) {
        return;
    }
    probe!("transaction: reservation resolved by recovery");
    // An aborted attempt has no revision, so this releases its reservation.
    let finish = Finish {
        attempt: Some(reserved.attempt.into()),
        revision: verdict.revision,
        succeeded: verdict.succeeded,
    };
    propose(strong, group, command::Operation::Finish(finish)).await;
}

/// Discards this home range's decisions once all participants have finished.
async fn discard_decisions(strong: &StrongPath, group: &Group, now: Timestamp) {
    let cutoff = Revision(now.saturating_sub(DECISION_RETENTION).0);
    let due = group.decided_before(cutoff, Batch::Cleanup.size(FORGET_BATCH_MAX));
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    let mut queries: Vec<BoxFuture<'_, Option<wire::Attempt>>> = Vec::new();
    for (attempt, one) in due {
        queries.push(Box::pin(async move {
            let decided = Some((Revision(one.revision), one.succeeded));
            let is_done = strong.attempts().has_finished(attempt)
                || strong.finish(&one.elsewhere, attempt, decided, deadline).await;
            is_done.then(|| attempt.into())
        }));
    }
    let done: Vec<Option<wire::Attempt>> =
        stream::iter(queries).buffer_unordered(CONCURRENT_QUERIES_MAX).collect().await;
    let attempts: Vec<wire::Attempt> = done.into_iter().flatten().collect();
    if !attempts.is_empty() {
        propose(strong, group, command::Operation::Forget(Forget { attempts })).await;
    }
}

async fn propose(strong: &StrongPath, group: &Group, operation: command::Operation) {
    let proposed = group.propose(command_without_id(operation), Instant::now() + RESPONSE_TIMEOUT);
    let error = proposed.await.err().map(|error| error.to_string());
    strong.node().record_task(Task::TransactionRecovery, group.range_id(), error);
}
