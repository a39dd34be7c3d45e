//! Transactions over several ranges of a keyspace, using two-phase commit. The range of the last key is the
//! home range, and commits the decision in one log entry. The other ranges reserve their keys before that,
//! and apply their parts afterwards.
//!
//! The gateway on the home range's leader coordinates. It responds to the client once the decision is
//! committed. The leaders of the ranges complete the remaining work, even if this node fails
//! (`background::transactions`).
//!
//! Keys are first reserved concurrently. On a conflict with another transaction, all reservations are
//! released and then made again one range at a time, in key order, waiting in a queue at each. This prevents
//! deadlocks.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use futures::stream::{self, StreamExt};
use prost::Message;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::internal::transaction_answer::{Answer, Prepared};
use quorate_proto::internal::transaction_step::Step;
use quorate_proto::internal::{self as wire, CloseRequest, Transaction, command};
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_raft::machine::transactions::Attempt;
use quorate_raft::machine::{ApplyOutcome, ApplyRefusal, TxnResult};
use quorate_raft::{CommittedProposal, Group};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Effect, Mode, ReadLevel, Revision, boxed_future, probe};
use tokio::time::Instant;

use super::{EncodedTxn, check_complete};
use crate::causality::row::row_of_get;
use crate::request::budget::{
    ResponseBudget, is_omitted, omitted_error, omitted_result, part_concurrency,
};
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::errors::range::unexpected_outcome;
use crate::request::key::keyspace;
use crate::request::ladder::run_ladder;
use crate::request::receipt::Timing;
use crate::request::session_token::SeenWrites;
use crate::routing::leader::{AttemptError, is_range_decision};
use crate::strong::operations::EncodedOperation as Asked;
use crate::strong::step::STEP_CONCURRENCY_MAX;
use crate::strong::txn::Transactions;
use crate::strong::unique::{BranchWrites, is_unchecked};
use crate::strong::write::Write;
use crate::timers::RESPONSE_TIMEOUT;

/// Maximum duration of the first attempt. It doubles with each retry, up to `ATTEMPT_MAX`.
const ATTEMPT_MIN: Duration = Duration::from_secs(2);
const ATTEMPT_MAX: Duration = Duration::from_secs(8);

/// The part of a transaction that concerns one range.
pub(super) struct Part<'a> {
    pub(super) range: &'a RangeView,
    /// One of the transaction's keys in that range.
    pub(super) key: Bytes,
    transaction: Transaction,
}

/// The parts of a transaction, in the order of keys.
pub(super) fn parts<'a>(keyspace: &'a KeyspaceView, encoded: &EncodedTxn) -> Vec<Part<'a>> {
    let mut parts: BTreeMap<&Bytes, Part<'a>> = BTreeMap::new();
    let mut part = |key: &Bytes, add: &dyn Fn(&mut Transaction)| {
        let range = keyspace.route_encoded(key);
        let part = parts.entry(&range.interval.start).or_insert_with(|| Part {
            range,
            key: key.clone(),
            transaction: Transaction::default(),
        });
        add(&mut part.transaction);
    };
    for item in &encoded.compare {
        part(&item.key, &|transaction| transaction.compare.push(item.clone()));
    }
    for item in &encoded.then {
        part(&item.key, &|transaction| transaction.then.push(item.command(keyspace)));
    }
    for item in &encoded.otherwise {
        part(&item.key, &|transaction| transaction.otherwise.push(item.command(keyspace)));
    }
    parts.into_values().collect()
}

/// A cross-range transaction in flight.
pub(super) struct CrossRangeTxn<'a> {
    pub(super) keyspace: &'a KeyspaceView,
    pub(super) write: &'a Write<'a>,
    pub(super) encoded: &'a EncodedTxn,
    /// The part of the last range, which decides.
    pub(super) home: &'a Part<'a>,
    /// The parts of all other ranges.
    pub(super) others: &'a [Part<'a>],
}

impl CrossRangeTxn<'_> {
    fn is_mixed(&self) -> bool {
        self.keyspace.options.mode == Mode::Mixed
    }

    /// The session tokens that record `revision` for the other ranges.
    fn tokens(&self, revision: Revision) -> Vec<Bytes> {
        let seen = || SeenWrites {
            revision,
            // The dots of absorbed values that it has read are known only by this revision.
            is_coarse: self.is_mixed(),
            ..SeenWrites::default()
        };
        let others = self.others.iter();
        let tokens = others.map(|part| self.write.session.token_after(part.range.id, seen, None));
        tokens.collect()
    }
}

/// Why the prepare phase failed.
enum PrepareFailure {
    /// Another transaction has one of the keys, or the attempt took too long.
    Retry,
    Failed(GatewayError),
}

/// The outcome of an attempt in the home range's log.
struct Decision {
    proposed: CommittedProposal,
    prepared: Vec<Prepared>,
}

/// The budgets of the results of `then` and `otherwise`: which list runs is not known until the decision.
type Budgets = [ResponseBudget; 2];

impl Transactions {
    fn new_attempt(&self, tries: u32) -> Attempt {
        let write_id = self.causality.request_ids().next(self.node.clock());
        let duration = ATTEMPT_MIN.saturating_mul(1 << tries.min(4)).min(ATTEMPT_MAX);
        Attempt {
            until: Revision(self.node.now().saturating_add(duration).0),
            gateway: write_id.id.client.0,
            number: write_id.id.sequence,
        }
    }

    /// Runs a transaction over several ranges, at the leader of its home.
    pub(super) async fn run_two_phase(
        &self,
        group: &Group,
        txn: &CrossRangeTxn<'_>,
    ) -> Result<v1::TxnResponse, AttemptError> {
        let (write, spent) = (txn.write, Timing::start());
        let mut tries = 0;
        let decision = loop {
            if write.context.is_expired() {
                return Err(AttemptError::Retryable(GatewayError::TimedOut));
            }
            let context = &write.context;
            let _permit = group.admit_write(context.arrived, context.deadline).await;
            let attempt = self.new_attempt(tries);
            let _driven = self.attempts.begin(attempt);
            // The first attempt is fast if there is no conflict. Later ones queue for their keys.
            match self.try_two_phase(group, txn, attempt, tries).await {
                Ok(Some(decision)) => break decision,
                Ok(None) => tries += 1,
                Err(error) => return Err(error),
            }
        };
        let Decision { proposed, prepared } = decision;
        let committed = self.strong.check_committed(write, group, proposed, spent);
        let committed = committed.map_err(AttemptError::Rejected)?;
        let applied = &committed.proposed.applied;
        let revision = applied.revision;
        let (succeeded, home_results) = match &applied.outcome {
            ApplyOutcome::Transacted { succeeded, results } => (*succeeded, Some(results)),
            ApplyOutcome::Deduplicated { succeeded, .. } => (*succeeded, None),
            _ => {
                return Err(AttemptError::Rejected(unexpected_outcome(&committed.proposed)));
            }
        };
        let executed = if succeeded { &txn.encoded.then } else { &txn.encoded.otherwise };
        let tokens = match write.session.has_token() {
            true if txn.is_mixed() => {
                let written = self.mixed_session_tokens(txn, executed).await?;
                [written, txn.tokens(revision)].concat()
            }
            true => txn.tokens(revision),
            false => Vec::new(),
        };
        let results = match home_results {
            Some(home_results) => {
                results(txn, executed, home_results, (prepared, succeeded), revision)
            }
            None => {
                probe!("transaction: results reconstructed for a retry");
                self.reconstruct_results(txn, executed, revision).await?
            }
        };
        let mut receipt = committed.receipt;
        if !tokens.is_empty() {
            let tokens = tokens.iter().chain([&receipt.session_token]);
            receipt.session_token = write.session.merge_tokens(tokens);
        }
        let response =
            v1::TxnResponse { succeeded, results, revision: revision.0, receipt: Some(receipt) };
        check_complete(response, executed).map_err(AttemptError::Rejected)
    }

    /// The session tokens for the other ranges of a mixed keyspace, once their parts are applied. Their
    /// eventual stores identify the writes by the entries that applied them, which follow the decision.
    #[boxed_future]
    async fn mixed_session_tokens(
        &self,
        txn: &CrossRangeTxn<'_>,
        executed: &[Asked],
    ) -> Result<Vec<Bytes>, AttemptError> {
        let session = &txn.write.session;
        let written = txn.others.iter().filter_map(|part| {
            let mut writes = executed.iter().filter(|item| item.is_write());
            writes.find(|item| txn.keyspace.route_encoded(&item.key).id == part.range.id)
        });
        let gets = written.map(|item| {
            let newest = Some(session.new_session_consistency(ReadLevel::Linearizable));
            self.read_operation_key(txn, item, newest, 0)
        });
        // The transaction is committed, but its session token cannot be built now.
        let response = try_join_all(gets).await.map_err(|_| AttemptError::Unknown)?;
        let receipts = response.into_iter().filter_map(|response| response.receipt);
        Ok(receipts.map(|receipt| receipt.session_token).collect())
    }

    /// Reads the key of an operation, from any range.
    #[boxed_future]
    async fn read_operation_key(
        &self,
        txn: &CrossRangeTxn<'_>,
        operation: &Asked,
        consistency: Option<v1::Consistency>,
        at_revision: u64,
    ) -> Result<v1::GetResponse, GatewayError> {
        let context = Context { forwarded: None, ..txn.write.context };
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, &txn.keyspace.name)?;
        let (key, at) = (&operation.user_key(), Revision(at_revision));
        let read = self.strong.read_params(keyspace, key, at, consistency.as_ref(), &context)?;
        run_ladder(&read.plan, &context, |rung, context| {
            self.strong.get(keyspace, key, &read, rung.level, false, context)
        })
        .await
    }

    /// Makes one attempt. `None`: retry.
    async fn try_two_phase(
        &self,
        group: &Group,
        txn: &CrossRangeTxn<'_>,
        attempt: Attempt,
        tries: u32,
    ) -> Result<Option<Decision>, AttemptError> {
        let deadline = txn.write.context.deadline;
        let mut budgets = [(); 2].map(|()| ResponseBudget::new(&self.admission));
        let prepared = match self.prepare_all(txn, attempt, tries > 0, &mut budgets).await {
            Ok(prepared) => prepared,
            Err(failure) => {
                self.finish_in_background(txn.others, attempt, None);
                return match failure {
                    PrepareFailure::Retry => Ok(None),
                    PrepareFailure::Failed(error) => self.abort(group, txn, error).await,
                };
            }
        };
        let above = prepared.iter().map(|item| item.revision).max();
        let decide = wire::DecideTransaction {
            attempt: Some(attempt.into()),
            home: txn.home.key.clone(),
            above: above.unwrap_or(0),
            holds: prepared.iter().all(|item| item.holds),
            elsewhere: txn.others.iter().map(|part| part.key.clone()).collect(),
            part: Some(txn.home.transaction.clone()),
        };
        let command = txn.write.command(command::Operation::Decide(decide));
        let proposed = if !self.strong.needs_check(group) {
            let proposed = group.propose(command, deadline).await;
            proposed.map(Some).map_err(AttemptError::from)
        } else {
            let whole = command::Operation::Transaction(txn.encoded.command(txn.keyspace));
            let lists = BranchWrites::from_operation(Some(&whole));
            self.strong.try_checked(group, command, (&lists, Some(attempt)), deadline).await
        };
        let proposed = match proposed {
            // The decision may still commit, so the reservations must stay.
            Err(AttemptError::Unknown) if !is_planted(Bug::AbortUndecided) => {
                probe!("transaction: outcome of the decision unknown");
                return Err(AttemptError::Unknown);
            }
            Ok(Some(proposed)) if !is_unchecked(&proposed) => proposed,
            undecided => {
                self.finish_in_background(txn.others, attempt, None);
                undecided?;
                self.strong.back_off(tries, deadline).await;
                return Ok(None);
            }
        };
        let done = match &proposed.applied.outcome {
            ApplyOutcome::Transacted { succeeded, .. } => {
                Some((proposed.applied.revision, *succeeded))
            }
            _ => None,
        };
        self.finish_in_background(txn.others, attempt, done);
        if proposed.applied.outcome == ApplyOutcome::Refused(ApplyRefusal::AttemptExpired) {
            return Ok(None);
        }
        Ok(Some(Decision { proposed, prepared }))
    }

    /// The prepare phase: all other ranges reserve their keys.
    async fn prepare_all(
        &self,
        txn: &CrossRangeTxn<'_>,
        attempt: Attempt,
        should_queue: bool,
        budgets: &mut Budgets,
    ) -> Result<Vec<Prepared>, PrepareFailure> {
        let deadline = txn.write.context.deadline;
        let prepare = |part: &Part<'_>| {
            let prepare = wire::Prepare {
                attempt: Some(attempt.into()),
                home: txn.home.key.clone(),
                part: Some(part.transaction.clone()),
                is_mixed: txn.is_mixed(),
                author: txn.write.context.author.0,
                needs_room: txn.keyspace.options.quota_bytes.is_some(),
            };
            if should_queue { Step::Queue(prepare) } else { Step::Prepare(prepare) }
        };
        let started = txn.write.context.arrived;
        let mut steps: Vec<BoxFuture<'_, Result<Answer, GatewayError>>> = Vec::new();
        for part in txn.others {
            let step = prepare(part);
            steps.push(Box::pin(async move {
                loop {
                    match self.strong.run_step_since(part.range, &step, started, deadline).await {
                        // The transaction keeps its other reservations, and waits for its turn.
                        Ok(Answer::Reserved(_)) if should_queue && Instant::now() < deadline => {}
                        result => return result,
                    }
                }
            }));
        }
        let lists = txn.others.iter().map(|part| &part.transaction);
        let operations = lists.map(|part| part.then.len() + part.otherwise.len());
        let value_bytes = txn.keyspace.options.value_max_bytes as usize;
        let part_bytes = operations.max().unwrap_or(0).saturating_mul(value_bytes);
        let concurrency = part_concurrency(
            if should_queue { 1 } else { STEP_CONCURRENCY_MAX },
            part_bytes,
            self.node.memory_limit(),
        );
        let mut responses = stream::iter(steps).buffered(concurrency);
        let mut prepared = Vec::with_capacity(txn.others.len());
        while let Some(response) = responses.next().await {
            match response {
                Ok(Answer::Prepared(mut item)) => {
                    charge_prepared(&mut item, budgets).map_err(PrepareFailure::Failed)?;
                    prepared.push(item);
                }
                Ok(Answer::Reserved(_) | Answer::Late(_)) => return Err(PrepareFailure::Retry),
                Ok(_) => {
                    let message = "unexpected response to a prepare step";
                    return Err(PrepareFailure::Failed(GatewayError::internal(message)));
                }
                Err(error) => return Err(PrepareFailure::Failed(error)),
            }
        }
        Ok(prepared)
    }

    /// Handles a range's rejection of its part. The request ID is closed before the client is told that
    /// nothing was applied, because an earlier copy of the request may still be in flight. The home's log reports the
    /// result of the first attempt that it has.
    async fn abort(
        &self,
        group: &Group,
        txn: &CrossRangeTxn<'_>,
        error: GatewayError,
    ) -> Result<Option<Decision>, AttemptError> {
        if !error.reason().is_some_and(is_range_decision) {
            return Err(match error {
                // The forwarding gateway retries, and finds the successor ranges.
                GatewayError::RangeEnded { .. } if txn.write.context.forwarded.is_some() => {
                    AttemptError::Retryable(GatewayError::TimedOut)
                }
                GatewayError::RangeEnded { .. } | GatewayError::Field { .. } => {
                    AttemptError::Rejected(error)
                }
                error => AttemptError::Retryable(error),
            });
        }
        let write_id = &txn.write.write_id;
        let close = command::Operation::CloseRequest(CloseRequest {
            client: write_id.id.client.0,
            sequence: write_id.id.sequence,
            keys: None,
            rejection: v1::Error::from(error).encode_to_vec().into(),
        });
        let deadline = txn.write.context.deadline;
        let proposed = group.propose(txn.write.command(close), deadline).await?;
        Ok(Some(Decision { proposed, prepared: Vec::new() }))
    }

    /// Applies or releases the other ranges' parts in the background.
    fn finish_in_background(
        &self,
        others: &[Part<'_>],
        attempt: Attempt,
        decided: Option<(Revision, bool)>,
    ) {
        let keys: Vec<Bytes> = others.iter().map(|part| part.key.clone()).collect();
        let strong = Arc::clone(&self.strong);
        tokio::spawn(async move {
            // After that, the ranges' leaders finish the parts.
            let deadline = Instant::now() + RESPONSE_TIMEOUT;
            let is_done = strong.finish(&keys, attempt, decided, deadline).await;
            if is_done && decided.is_some() {
                strong.attempts.finished(attempt);
            }
        });
    }

    /// Reconstructs from history the results of a transaction that was decided earlier, since the home range
    /// remembers only its revision.
    #[boxed_future]
    async fn reconstruct_results(
        &self,
        txn: &CrossRangeTxn<'_>,
        executed: &[Asked],
        revision: Revision,
    ) -> Result<Vec<v1::OperationResult>, AttemptError> {
        let mut results = Vec::with_capacity(executed.len());
        let mut budget = ResponseBudget::new(&self.admission);
        let mut written = HashSet::new();
        for operation in executed {
            let is_write = operation.is_write();
            let was_written = written.contains(&operation.key);
            if is_write {
                written.insert(&operation.key);
            }
            if budget.is_exceeded() {
                // The response is lost, so the remaining results are not read.
                results.push(omitted_result());
                break;
            }
            let read_at = if was_written { revision.0 } else { revision.0 - 1 };
            let mut result = v1::OperationResult::default();
            match self.read_operation_key(txn, operation, None, read_at).await {
                Ok(response) => {
                    result.found = response.found && !operation.is_put();
                    result.entry = row_of_get(response).filter(|_| !is_write);
                }
                Err(error @ GatewayError::RevisionCollected { .. }) if !is_write => {
                    result.error = Some(error.into());
                }
                Err(GatewayError::RevisionCollected { .. }) => {}
                // The transaction is committed, but its results cannot be read now.
                Err(_) => return Err(AttemptError::Unknown),
            }
            if is_write {
                result.revision = revision.0;
            }
            budget.fit(std::slice::from_mut(&mut result));
            results.push(result);
        }
        // The transaction is committed; a retry can return its results.
        let load = budget.check_load(Effect::Unknown);
        load.map(|()| results).map_err(|_| AttemptError::Unknown)
    }
}

/// Charges a range's results to the budgets. Fails if the results of a list that may still run are too large.
/// Nothing is decided yet, so the transaction is rejected without effect.
fn charge_prepared(prepared: &mut Prepared, budgets: &mut Budgets) -> Result<(), GatewayError> {
    if !prepared.holds {
        prepared.then.clear();
    }
    let lists = [&mut prepared.then, &mut prepared.otherwise];
    for (results, budget) in lists.into_iter().zip(budgets) {
        budget.fit(results);
        budget.check_load(Effect::None)?;
        if results.iter().any(is_omitted) {
            return Err(omitted_error());
        }
    }
    Ok(())
}

/// The results of the operations that ran, in request order.
fn results(
    txn: &CrossRangeTxn<'_>,
    executed: &[Asked],
    home_results: &[TxnResult],
    (prepared, succeeded): (Vec<Prepared>, bool),
    revision: Revision,
) -> Vec<v1::OperationResult> {
    let mut home_results = home_results.iter().cloned();
    let mut others: Vec<_> = prepared
        .into_iter()
        .map(|item| if succeeded { item.then } else { item.otherwise }.into_iter())
        .collect();
    let mut last_puts = HashMap::new();
    let results = executed.iter().map(|operation| {
        let range = txn.keyspace.route_encoded(&operation.key).id;
        let part_index = txn.others.iter().position(|part| part.range.id == range);
        let Some(part_index) = part_index else {
            return operation.result(home_results.next().unwrap_or_default());
        };
        let mut result = others[part_index].next().unwrap_or_default();
        if operation.is_write() {
            result.revision = revision.0;
        }
        if operation.is_put() {
            last_puts.insert(&operation.key, operation);
        }
        if let Some(entry) = &mut result.entry {
            entry.key = operation.user_key();
            // The same list wrote this version.
            if entry.revision == 0 {
                entry.revision = revision.0;
                let ttl_us =
                    last_puts.get(&operation.key).map_or(0, |put| put.ttl_us(txn.keyspace));
                entry.expires_at = if ttl_us == 0 { 0 } else { revision.0.saturating_add(ttl_us) };
            }
        }
        result
    });
    results.collect()
}

/// Builds the request for forwarding the transaction to a peer.
pub(super) fn forwarded_request(request: &v1::TxnRequest, write: &Write<'_>) -> Request {
    Request::Txn(v1::TxnRequest {
        consistency: write.consistency(),
        request_id: write.request_id(),
        ..request.clone()
    })
}
