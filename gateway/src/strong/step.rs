//! The steps of operations that span ranges: transactions, linearizable reads, unique indexes, quotas, lease
//! revocation and eviction. Each step runs on one range, normally on its leader, which may be local or remote.
//! Steps on a leader are idempotent, so the caller resends one whose response is lost.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use quorate_cluster::catalog::RangeView;
use quorate_cluster::transport::CallError;
use quorate_proto::internal::transaction_answer::{Answer, Prepared, Refused, Verdict};
use quorate_proto::internal::transaction_step::Step;
use quorate_proto::internal::{
    Finish, Prepare, QuotaUsages, TransactionAnswer, TransactionOperation, TransactionStep,
    command, transaction_operation,
};
use quorate_proto::v1;
use quorate_raft::machine::transactions::{Attempt, Verdict as Decided};
use quorate_raft::machine::{ApplyOutcome, ApplyRefusal, TxnResult};
use quorate_raft::{Group, ProposeError};
use quorate_types::{LeaseId, NodeId, RangeId, Revision, boxed_future, probe};
use tokio::time::Instant;

use crate::causality::row::operation_result;
use crate::request::budget::{omitted_error, omitted_result};
use crate::request::errors::GatewayError;
use crate::request::errors::range::unexpected_outcome;
use crate::request::request_ids::command_without_id;
use crate::routing::attempt::{self, Policy, Prefer};
use crate::routing::leader::AttemptError;
use crate::strong::StrongPath;
use crate::strong::linearizable_snapshot::mark_locally;
use crate::timers::RESPONSE_TIMEOUT;

/// Maximum number of ranges that are asked at a time.
pub(super) const STEP_CONCURRENCY_MAX: usize = 16;

/// Maximum time that a reservation waits for a scan's write pause. The transaction then releases its other
/// reservations and restarts, because the scan may be waiting for them.
const PAUSE_WAIT_MAX: Duration = Duration::from_millis(5);

impl StrongPath {
    /// Runs a step on the leader of a range.
    ///
    /// # Errors
    ///
    /// `RangeEnded`: the range was split or merged. Otherwise a final rejection, or a failure to reach the
    /// leader, in which case the step may have run.
    pub(crate) async fn run_step(
        &self,
        range: &RangeView,
        step: &Step,
        deadline: Instant,
    ) -> Result<Answer, GatewayError> {
        self.run_step_since(range, step, Instant::now(), deadline).await
    }

    /// As [`StrongPath::run_step`], for a transaction or read that began at `started`.
    #[boxed_future]
    pub(crate) async fn run_step_since(
        &self,
        range: &RangeView,
        step: &Step,
        started: Instant,
        deadline: Instant,
    ) -> Result<Answer, GatewayError> {
        let policy = Policy::for_request(Prefer::Leader, Instant::now(), deadline);
        let mut search = self.router.search(range, policy);
        let (mut last_error, mut timeout) = (None, RESPONSE_TIMEOUT);
        while let Some(node) = search.next().await {
            let until = deadline.min(Instant::now() + timeout);
            let result = if node == self.node.node_id() {
                self.run_local_step(range.id, step.clone(), started, until).await
            } else {
                self.run_remote_step(node, range.id, step, started, until).await
            };
            if Instant::now() >= until {
                // The step may be slow rather than lost.
                timeout = timeout.saturating_mul(2);
            }
            match result {
                Ok(response) => return Ok(response),
                Err(AttemptError::Rejected(error)) => return Err(error),
                Err(AttemptError::Redirect { hint }) => search.hint(hint),
                Err(AttemptError::Retryable(error)) => last_error = Some(error),
                Err(AttemptError::Unknown) => {}
            }
            if self.node.catalog().has_ended(range.id) {
                let (range, handle) = (range.id, None);
                return Err(GatewayError::RangeEnded { range, handle });
            }
        }
        let missing = self.router.unreachable_replicas(range);
        if !attempt::has_majority(range, &missing) {
            let range = range.id;
            return Err(GatewayError::NoMajority { range, missing });
        }
        Err(last_error.unwrap_or(GatewayError::TimedOut))
    }

    /// Like `run_step`, on the range that currently has `key`.
    pub(crate) async fn run_step_for_key(
        &self,
        key: &[u8],
        step: &Step,
        deadline: Instant,
    ) -> Result<Answer, GatewayError> {
        loop {
            let catalog = self.node.catalog();
            let mut keyspaces = catalog.keyspaces().iter();
            let keyspace = keyspaces.find(|item| key.starts_with(&item.id.0.to_be_bytes()));
            let Some(keyspace) = keyspace else {
                return Err(GatewayError::internal("the transaction's keyspace no longer exists"));
            };
            match self.run_step(keyspace.route_encoded(key), step, deadline).await {
                Err(GatewayError::RangeEnded { range, .. }) if Instant::now() < deadline => {
                    self.router.wait_for_successors(range).await;
                }
                result => return result,
            }
        }
    }

    /// Sends a step to another node, once.
    pub(crate) async fn run_remote_step(
        &self,
        node: NodeId,
        range: RangeId,
        step: &Step,
        started: Instant,
        deadline: Instant,
    ) -> Result<Answer, AttemptError> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let request = TransactionStep {
            timeout_ms: u32::try_from(remaining.as_millis()).unwrap_or(u32::MAX),
            step: Some(step.clone()),
            age_micros: u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX),
        };
        match self.node.call_peer(node, range, request, remaining).await {
            Ok(TransactionAnswer { answer: Some(Answer::Refused(refused)) }) => {
                if refused.has_ended {
                    self.node.record_ended(range);
                }
                Err(match refused.error {
                    Some(error) => AttemptError::Rejected(GatewayError::Remote(Box::new(error))),
                    None if refused.elsewhere => AttemptError::Redirect {
                        hint: (refused.leader != 0).then_some(NodeId(refused.leader)),
                    },
                    None => AttemptError::Unknown,
                })
            }
            Ok(TransactionAnswer { answer: Some(response) }) => {
                self.router.record_served_by(range, node);
                Ok(response)
            }
            Err(CallError::NotSent(_)) => Err(AttemptError::Redirect { hint: None }),
            Ok(TransactionAnswer { answer: None })
            | Err(CallError::ConnectionLost | CallError::TimedOut | CallError::Refused(_)) => {
                Err(AttemptError::Unknown)
            }
            Err(CallError::ResponseTooLarge { .. })
                if matches!(step, Step::Prepare(_) | Step::Queue(_)) =>
            {
                Err(AttemptError::Rejected(omitted_error()))
            }
            Err(error @ (CallError::TooLarge { .. } | CallError::ResponseTooLarge { .. })) => {
                let problem = format!("{error}; request less data at a time");
                Err(AttemptError::Rejected(GatewayError::field("message", problem)))
            }
        }
    }

    /// Serves a step that another node's gateway sent to this node.
    pub(crate) async fn serve_peer_step(
        &self,
        range: RangeId,
        step: TransactionStep,
    ) -> TransactionAnswer {
        let timeout = Duration::from_millis(u64::from(step.timeout_ms));
        let now = Instant::now();
        let started = now.checked_sub(Duration::from_micros(step.age_micros));
        let result = match step.step {
            Some(step) if !self.lifecycle.is_stopping() => {
                self.run_local_step(range, step, started.unwrap_or(now), now + timeout).await
            }
            _ => Err(AttemptError::Redirect { hint: None }),
        };
        let refused = match result {
            Ok(response) => {
                return TransactionAnswer { answer: Some(response) };
            }
            Err(AttemptError::Rejected(error)) => {
                Refused { error: Some(error.into()), ..Refused::default() }
            }
            Err(AttemptError::Redirect { hint }) => Refused {
                elsewhere: true,
                leader: hint.map_or(0, |node| node.0),
                ..Refused::default()
            },
            Err(AttemptError::Retryable(_) | AttemptError::Unknown) => Refused::default(),
        };
        let has_ended = self.node.catalog().has_ended(range);
        TransactionAnswer { answer: Some(Answer::Refused(Refused { has_ended, ..refused })) }
    }

    async fn run_local_step(
        &self,
        range: RangeId,
        step: Step,
        started: Instant,
        deadline: Instant,
    ) -> Result<Answer, AttemptError> {
        let Some(group) = self.node.group(range) else {
            return Err(AttemptError::Redirect { hint: None });
        };
        if !group.is_leader() && needs_leader(&step) {
            let hint = group.leader();
            return Err(AttemptError::Redirect { hint });
        }
        let should_wait = matches!(step, Step::Queue(_));
        match step {
            Step::Prepare(prepare) | Step::Queue(prepare) => {
                let limit = Instant::now() + PAUSE_WAIT_MAX;
                let Some(_permit) = group.admit_write_before(started, limit).await else {
                    return Ok(Answer::Late(true));
                };
                self.reserve(&group, prepare, should_wait, deadline).await
            }
            Step::Mark(mark) => Box::pin(mark_locally(&group, mark, started, deadline)).await,
            Step::Verify(verify) => self.verify_locally(&group, verify, deadline).await,
            Step::Resume(pause_id) => {
                group.resume_writes(pause_id);
                Ok(Answer::Finished(true))
            }
            Step::Finish(finish) => {
                let command = command_without_id(command::Operation::Finish(finish));
                group.propose(command, deadline).await?;
                Ok(Answer::Finished(true))
            }
            Step::Find(request) => {
                let holders = self.find_local_holders(&group, request, deadline);
                holders.await.map(Answer::Holders)
            }
            Step::EndLease(id) => {
                let deleted = self.end_lease_locally(&group, LeaseId(id), deadline);
                deleted.await.map(Answer::Deleted)
            }
            Step::CacheScan(scan) => {
                let scanned = self.cache_scanner.scan_cache(range, scan).await;
                scanned.map(Answer::CacheScanned).map_err(AttemptError::Rejected)
            }
            Step::Quota(query) => {
                let usages = Box::pin(group.quota_usage(&query, deadline)).await?;
                Ok(Answer::Quota(QuotaUsages { usages }))
            }
            Step::Guard(guard) => {
                let command = command_without_id(command::Operation::Guard(guard));
                group.propose(command, deadline).await?;
                Ok(Answer::Finished(true))
            }
            Step::Ask(attempt) => {
                let attempt_id = Attempt::from(&attempt);
                let mut verdict = group.verdict(attempt_id, deadline).await?;
                // Its coordinator has lost the leadership or failed, so it will never be decided: abort it.
                if verdict == Decided::Pending && !self.attempts.is_in_progress(attempt_id) {
                    probe!("transaction: abandoned attempt aborted");
                    let abort = Finish { attempt: Some(attempt), ..Finish::default() };
                    let command = command_without_id(command::Operation::Finish(abort));
                    group.propose(command, deadline).await?;
                    verdict = group.verdict(attempt_id, deadline).await?;
                }
                Ok(Answer::Verdict(match verdict {
                    Decided::Decided { revision, succeeded } => {
                        Verdict { over: false, revision: revision.0, succeeded }
                    }
                    Decided::Pending => Verdict::default(),
                    Decided::Closed => Verdict { over: true, ..Verdict::default() },
                }))
            }
        }
    }

    async fn reserve(
        &self,
        group: &Group,
        prepare: Prepare,
        should_wait: bool,
        deadline: Instant,
    ) -> Result<Answer, AttemptError> {
        let (then, leases) = match &prepare.part {
            Some(part) => (part.then.len(), leases_of(part.then.iter().chain(&part.otherwise))),
            None => (0, Vec::new()),
        };
        let command = command_without_id(command::Operation::Prepare(prepare));
        let proposed = if should_wait {
            group.propose(command, deadline).await
        } else {
            group.propose_no_wait(command, deadline).await
        };
        let proposed = match proposed {
            Err(ProposeError::Reserved) => return Ok(Answer::Reserved(true)),
            proposed => proposed?,
        };
        let refused = match &proposed.applied.outcome {
            ApplyOutcome::Transacted { succeeded, results } => {
                let (then, otherwise) = results.split_at(then.min(results.len()));
                return Ok(Answer::Prepared(Prepared {
                    revision: proposed.applied.revision.0,
                    holds: *succeeded,
                    then: if *succeeded { results_to_wire(then) } else { Vec::new() },
                    otherwise: results_to_wire(otherwise),
                }));
            }
            ApplyOutcome::Refused(ApplyRefusal::AttemptExpired) => return Ok(Answer::Late(true)),
            ApplyOutcome::Refused(refusal) => {
                self.rejection_error(refusal, group.range_id(), &leases)
            }
            _ => None,
        };
        let refused = refused.unwrap_or_else(|| unexpected_outcome(&proposed));
        Err(AttemptError::Rejected(refused))
    }

    /// Makes the ranges of `keys` apply their parts of an attempt, or release them if `decided` is `None`.
    /// Returns whether all succeeded.
    pub(crate) async fn finish(
        &self,
        keys: &[Bytes],
        attempt: Attempt,
        decided: Option<(Revision, bool)>,
        deadline: Instant,
    ) -> bool {
        let (revision, succeeded) = decided.unwrap_or_default();
        let step =
            Step::Finish(Finish { attempt: Some(attempt.into()), revision: revision.0, succeeded });
        let mut steps: Vec<BoxFuture<'_, bool>> = Vec::new();
        for key in keys {
            let result = self.run_step_for_key(key, &step, deadline);
            steps.push(Box::pin(async move { result.await.is_ok() }));
        }
        let mut result = stream::iter(steps).buffer_unordered(STEP_CONCURRENCY_MAX);
        let mut are_done = true;
        while let Some(is_done) = result.next().await {
            are_done &= is_done;
        }
        are_done
    }
}

/// Whether only a leader can take a step. Any replica can serve a read that pauses no writes.
fn needs_leader(step: &Step) -> bool {
    match step {
        Step::Mark(mark) => mark.pause_id != 0,
        Step::Verify(verify) => verify.pause_id != 0,
        Step::CacheScan(_) => false,
        _ => true,
    }
}

fn leases_of<'a>(operations: impl Iterator<Item = &'a TransactionOperation>) -> Vec<LeaseId> {
    let leases = operations.filter_map(|item| match &item.operation {
        Some(transaction_operation::Operation::Put(write)) if write.lease != 0 => {
            Some(LeaseId(write.lease))
        }
        _ => None,
    });
    leases.collect()
}

/// The results of one list. If one is omitted the list is of no use, and its values are not sent.
fn results_to_wire(results: &[TxnResult]) -> Vec<v1::OperationResult> {
    if results.iter().any(|result| result.is_omitted) {
        return vec![omitted_result(); results.len()];
    }
    results.iter().map(result_to_wire).collect()
}

/// Converts a result to protobuf, keeping the encoded key.
fn result_to_wire(result: &TxnResult) -> v1::OperationResult {
    let key = result.read.as_ref().map(|(key, _)| key.clone());
    operation_result(key.unwrap_or_default(), result.clone())
}
