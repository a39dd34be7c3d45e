//! Recovery for two-phase commit: finishes multi-range transactions that their coordinating gateway did not.
//! The leader of a participant range asks the home range for the outcome of old reservations. The leader of a
//! home range makes the participants finish, and then discards the decision.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use quorate_proto::internal::transaction_answer::{Answer, Verdict};
use quorate_proto::internal::transaction_step::Step;
use quorate_proto::internal::{self as wire, Finish, Forget, command};
use quorate_raft::{Group, Reserved};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Revision, Task, Timestamp};
use tokio::time::Instant;

use crate::gateway::{Gateway, WeakGateway};
use crate::request::request_ids::unnamed;
use crate::state::attempts::KEPT;

/// The pause between two recovery passes.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// The age at which a participant asks for a reservation's outcome, because its coordinator may have failed.
const RESERVED_MAX: Duration = Duration::from_millis(200);
/// The timeout of one query. A range that does not respond is asked again in the next pass.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of concurrent queries.
const QUESTIONS_MAX: usize = 16;
/// Maximum number of attempts in one `Forget` entry.
const FORGOTTEN_MAX: usize = 1_000;

/// Runs recovery passes until the gateway is dropped.
pub(crate) async fn watch(gateway: WeakGateway) {
    while let Some(gateway) = gateway.upgrade() {
        look(&gateway).await;
        gateway.attempts().tend(gateway.node().now());
        drop(gateway);
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

async fn look(gateway: &Gateway) {
    let catalog = gateway.node().catalog();
    let several = catalog
        .keyspaces()
        .iter()
        .filter(|one| one.ranges.len() > 1);
    let ranges = several.flat_map(|keyspace| &keyspace.ranges);
    let led: Vec<Arc<Group>> = ranges
        .filter_map(|range| gateway.node().group(range.id))
        .filter(|group| group.has_transactions() && group.is_leader())
        .collect();
    let now = gateway.node().now();
    let mut asked: Vec<BoxFuture<'_, ()>> = Vec::new();
    let mut oldest = Duration::ZERO;
    for group in &led {
        let old = Revision(now.saturating_sub(RESERVED_MAX).0);
        let reserved = group.reserved().into_iter().filter(|one| one.since < old);
        for one in reserved {
            let age = now.saturating_duration_since(Timestamp(one.since.0));
            oldest = oldest.max(age);
            asked.push(Box::pin(ask_home(gateway, group, one)));
        }
    }
    metrics::gauge!("quorate_reserved_seconds").set(oldest.as_secs_f64());
    stream::iter(asked)
        .buffer_unordered(QUESTIONS_MAX)
        .collect::<()>()
        .await;
    for group in &led {
        forget(gateway, group, now).await;
    }
}

/// Asks the home range for the outcome, and applies or releases the reservation once it is decided.
async fn ask_home(gateway: &Gateway, group: &Group, reserved: Reserved) {
    let deadline = Instant::now() + ASK_TIMEOUT;
    let ask = Step::Ask(reserved.attempt.into());
    let verdict = match gateway.take_step_at(&reserved.home, &ask, deadline).await {
        Ok(Answer::Verdict(verdict)) => verdict,
        Ok(_) | Err(_) => Verdict::default(),
    };
    if verdict == Verdict::default() && !is_planted(Bug::LiftImpatiently) {
        return;
    }
    // An aborted attempt has no revision, so this releases its reservation.
    let finish = Finish {
        attempt: Some(reserved.attempt.into()),
        revision: verdict.revision,
        succeeded: verdict.succeeded,
    };
    propose(gateway, group, command::Operation::Finish(finish)).await;
}

/// Discards this home range's decisions once all participants have finished.
async fn forget(gateway: &Gateway, group: &Group, now: Timestamp) {
    let old = Revision(now.saturating_sub(KEPT).0);
    let due = group.decided_before(old, FORGOTTEN_MAX);
    let deadline = Instant::now() + ASK_TIMEOUT;
    let mut asked: Vec<BoxFuture<'_, Option<wire::Attempt>>> = Vec::new();
    for (attempt, one) in due {
        asked.push(Box::pin(async move {
            let decided = Some((Revision(one.revision), one.succeeded));
            let is_done = gateway.attempts().has_finished(attempt)
                || gateway
                    .finish(&one.elsewhere, attempt, decided, deadline)
                    .await;
            is_done.then(|| attempt.into())
        }));
    }
    let done: Vec<Option<wire::Attempt>> = stream::iter(asked)
        .buffer_unordered(QUESTIONS_MAX)
        .collect()
        .await;
    let attempts: Vec<wire::Attempt> = done.into_iter().flatten().collect();
    if !attempts.is_empty() {
        propose(
            gateway,
            group,
            command::Operation::Forget(Forget { attempts }),
        )
        .await;
    }
}

async fn propose(gateway: &Gateway, group: &Group, operation: command::Operation) {
    let proposed = group.propose(unnamed(operation), Instant::now() + ASK_TIMEOUT);
    let error = proposed.await.err().map(|error| error.to_string());
    gateway
        .node()
        .record_task(Task::TransactionRecovery, group.range_id(), error);
}
