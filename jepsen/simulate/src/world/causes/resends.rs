//! Checks that a resent write repeats the first definite result of its request ID.

use std::collections::BTreeMap;

use quorate_proto::v1::{self, pipeline_response::Response};
use quorate_types::Reason;
use tokio::time::Instant;

use crate::receipts::Exchange;
use crate::request::describe;
use crate::violation::ViolationKind;
use crate::world::World;

/// By keyspace, client ID and sequence number.
pub(super) type FirstResults = BTreeMap<(String, u64, u64), (Verdict, Instant)>;

/// A result that a client does not retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// A log has committed the write: whether its condition held.
    Committed(bool),
    Rejected(Reason),
}

/// `None` if the result is transient or unknown, or if an eventual level has served the write.
fn verdict(exchange: &Exchange<'_>) -> Option<Verdict> {
    match exchange.result {
        Ok(Response::Batch(_)) => None,
        Ok(Response::CompareAndSet(it)) => Some(Verdict::Committed(it.succeeded)),
        Ok(Response::Txn(it)) => Some(Verdict::Committed(it.succeeded)),
        Ok(response) => {
            let level = response.receipt()?.level?.level();
            (level == v1::Level::Linearizable).then_some(Verdict::Committed(true))
        }
        Err(failure) => {
            let is_final = !failure.may_have_effect && failure.wire.retry_after_ms == 0;
            let reason = failure.reason.filter(|_| is_final)?;
            // These describe the attempt or the node, and not the write.
            let others = [
                Reason::TimedOut,
                Reason::ClockSkew,
                Reason::DiskFull,
                Reason::DataLoss,
                Reason::Internal,
                Reason::Overloaded,
            ];
            (!others.contains(&reason)).then_some(Verdict::Rejected(reason))
        }
    }
}

impl World {
    /// Records the result of an attempt, and compares it with the first one.
    pub(crate) fn check_resend(&self, exchange: &Exchange<'_>) {
        let id = exchange.request.clone().request_id_mut().and_then(|it| *it);
        let Some((id, now)) = id.filter(|_| exchange.request.is_write()).zip(verdict(exchange))
        else {
            return;
        };
        let keyspace = exchange.request.keyspace().unwrap_or_default();
        let name = (keyspace.to_owned(), id.client, id.sequence);
        let (first, at) = *self.causes.results.lock().entry(name).or_insert((now, Instant::now()));
        // A restart, a snapshot, a split or a merge makes a replica forget why it has rejected a write.
        let is_forgotten = || {
            let catalog = self.newest_catalog();
            let ranges = catalog.keyspace(keyspace).into_iter().flat_map(|it| it.all_ranges());
            matches!((first, now), (Verdict::Rejected(_), Verdict::Rejected(_)))
                && [first, now].contains(&Verdict::Rejected(Reason::BelowWindow))
                && self
                    .evidence(None, &Vec::from_iter(ranges.map(|it| it.id)), at.elapsed())
                    .is_disrupted()
        };
        if first != now && !is_forgotten() {
            let request = describe(exchange.node, exchange.request);
            let problem = format_args!("{first:?}, then {now:?} ({request})");
            self.report_once(
                ViolationKind::Safety,
                "resent write changed its result",
                at.elapsed(),
                problem,
            );
        }
    }
}
