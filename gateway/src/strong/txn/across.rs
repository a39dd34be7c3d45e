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

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use futures::stream::{self, StreamExt};
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::internal::transaction_answer::{Answer, Prepared};
use quorate_proto::internal::transaction_step::Step;
use quorate_proto::internal::{self as wire, CloseRequest, Transaction, command};
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_raft::machine::transactions::Attempt;
use quorate_raft::machine::{ApplyOutcome, ApplyRefusal, TxnResult};
use quorate_raft::{Group, Proposed};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Effect, Mode, ReadLevel, Revision, boxed_future};
use tokio::time::Instant;

use super::{Ready, complete};
use crate::gateway::Gateway;
use crate::request::budget::{ResponseBudget, is_omitted, omitted, omitted_error, parts_at_once};
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::errors::range::unexpected_outcome;
use crate::request::receipt::Spent;
use crate::request::session_token::Seen;
use crate::routing::leader::{Unserved, decides};
use crate::strong::operations::Prepared as Asked;
use crate::strong::unique::{Lists, is_unchecked};
use crate::strong::write::Write;

/// Maximum duration of the first attempt. It doubles with each retry, up to `ATTEMPT_MAX`.
const ATTEMPT_MIN: Duration = Duration::from_secs(2);
const ATTEMPT_MAX: Duration = Duration::from_secs(8);
/// Maximum number of ranges that are asked at a time.
const STEPS_MAX: usize = 16;
/// Maximum time that a gateway tries to finish the parts, before it leaves them to the ranges' leaders.
const FINISH_MAX: Duration = Duration::from_secs(2);

/// The part of a transaction that concerns one range.
pub(super) struct Part<'a> {
    pub(super) range: &'a RangeView,
    /// One of the transaction's keys in that range.
    key: Bytes,
    transaction: Transaction,
}

/// The parts of a transaction, in the order of keys.
pub(super) fn parts<'a>(keyspace: &'a KeyspaceView, ready: &Ready) -> Vec<Part<'a>> {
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
    for one in &ready.compare {
        part(&one.key, &|to| to.compare.push(one.clone()));
    }
    for one in &ready.then {
        part(&one.key, &|to| to.then.push(one.command(keyspace)));
    }
    for one in &ready.otherwise {
        part(&one.key, &|to| to.otherwise.push(one.command(keyspace)));
    }
    parts.into_values().collect()
}

/// A cross-range transaction in flight.
pub(super) struct Across<'a> {
    pub(super) keyspace: &'a KeyspaceView,
    pub(super) write: &'a Write<'a>,
    pub(super) ready: &'a Ready,
    /// The part of the last range, which decides.
    pub(super) home: &'a Part<'a>,
    /// The parts of all other ranges.
    pub(super) others: &'a [Part<'a>],
}

impl Across<'_> {
    fn is_mixed(&self) -> bool {
        self.keyspace.options.mode == Mode::Mixed
    }

    /// The session tokens that record `revision` for the other ranges.
    fn tokens(&self, revision: Revision) -> Vec<Bytes> {
        let seen = Seen {
            revision,
            ..Seen::default()
        };
        let others = self.others.iter();
        let tokens = others.map(|part| self.write.session.after(part.range.id, &seen, None));
        tokens.collect()
    }
}

/// Why the prepare phase failed.
enum Missed {
    /// Another transaction has one of the keys, or the attempt took too long.
    Again,
    Failed(GatewayError),
}

/// The outcome of an attempt in the home range's log.
struct Decision {
    proposed: Proposed,
    prepared: Vec<Prepared>,
}

/// The budgets of the results of `then` and `otherwise`: which list runs is not known until the decision.
type Budgets = [ResponseBudget; 2];

impl Gateway {
    fn new_attempt(&self, tries: u32) -> Attempt {
        let name = self.names().next(self.node().clock());
        let lasts = ATTEMPT_MIN
            .saturating_mul(1 << tries.min(4))
            .min(ATTEMPT_MAX);
        Attempt {
            until: Revision(self.node().now().saturating_add(lasts).0),
            gateway: name.id.client.0,
            number: name.id.sequence,
        }
    }

    /// Runs a transaction over several ranges, at the leader of its home.
    pub(super) async fn transact_across(
        &self,
        group: &Group,
        across: &Across<'_>,
    ) -> Result<v1::TxnResponse, Unserved> {
        let (write, spent) = (across.write, Spent::begin());
        let mut tries = 0;
        let decision = loop {
            if write.context.is_over() {
                return Err(Unserved::NotNow(GatewayError::TimedOut));
            }
            let context = &write.context;
            let _permit = group.admit_write(context.arrived, context.deadline).await;
            let attempt = self.new_attempt(tries);
            let _driven = self.attempts().drive(attempt);
            // The first attempt is fast if there is no conflict. Later ones queue for their keys.
            match self.try_across(group, across, attempt, tries).await {
                Ok(Some(decision)) => break decision,
                Ok(None) => tries += 1,
                Err(error) => return Err(error),
            }
        };
        let Decision { proposed, prepared } = decision;
        let committed = self
            .committed(write, group, proposed, spent)
            .map_err(Unserved::Refused)?;
        let applied = &committed.proposed.applied;
        let revision = applied.revision;
        let (succeeded, own) = match &applied.outcome {
            ApplyOutcome::Transacted { succeeded, results } => (*succeeded, Some(results)),
            ApplyOutcome::Remembered { succeeded, .. } => (*succeeded, None),
            _ => return Err(Unserved::Refused(unexpected_outcome(&committed.proposed))),
        };
        let ran = if succeeded {
            &across.ready.then
        } else {
            &across.ready.otherwise
        };
        let tokens = match write.session.is_some() {
            true if across.is_mixed() => self.tokens_of_mixed(across, ran).await?,
            true => across.tokens(revision),
            false => Vec::new(),
        };
        let results = match own {
            Some(own) => results(across, ran, own, (prepared, succeeded), revision),
            None => self.remembered_across(across, ran, revision).await?,
        };
        let mut receipt = committed.receipt;
        if !tokens.is_empty() {
            let tokens = tokens.iter().chain([&receipt.session_token]);
            receipt.session_token = write.session.joined(tokens);
        }
        let response = v1::TxnResponse {
            succeeded,
            results,
            revision: revision.0,
            receipt: Some(receipt),
        };
        complete(response, ran).map_err(Unserved::Refused)
    }

    /// The session tokens for the other ranges of a mixed keyspace, once their parts are applied. Their
    /// eventual stores identify the writes by the entries that applied them, which follow the decision.
    #[boxed_future]
    async fn tokens_of_mixed(
        &self,
        across: &Across<'_>,
        ran: &[Asked],
    ) -> Result<Vec<Bytes>, Unserved> {
        let session = &across.write.session;
        let written = across.others.iter().filter_map(|part| {
            let mut here = ran.iter().filter(|one| one.is_write());
            here.find(|one| across.keyspace.route_encoded(&one.key).id == part.range.id)
        });
        let gets = written.map(|one| {
            let newest = Some(session.anew(ReadLevel::Linearizable));
            self.get_of(across, one, newest, 0)
        });
        // The transaction is committed, but its session token cannot be built now.
        let got = try_join_all(gets).await.map_err(|_| Unserved::Unknown)?;
        let receipts = got.into_iter().filter_map(|got| got.receipt);
        Ok(receipts.map(|receipt| receipt.session_token).collect())
    }

    /// Reads the key of an operation, from any range.
    #[boxed_future]
    async fn get_of(
        &self,
        across: &Across<'_>,
        operation: &Asked,
        consistency: Option<v1::Consistency>,
        at_revision: u64,
    ) -> Result<v1::GetResponse, GatewayError> {
        let get = v1::GetRequest {
            keyspace: across.keyspace.name.clone(),
            key: operation.user_key(),
            consistency,
            at_revision,
        };
        let context = Context {
            forwarded: None,
            ..across.write.context
        };
        self.get(get, context).await
    }

    /// Makes one attempt. `None`: retry.
    async fn try_across(
        &self,
        group: &Group,
        across: &Across<'_>,
        attempt: Attempt,
        tries: u32,
    ) -> Result<Option<Decision>, Unserved> {
        let deadline = across.write.context.deadline;
        let mut budgets = [(); 2].map(|()| ResponseBudget::new(self.admission()));
        let prepared = match self
            .prepare_all(across, attempt, tries > 0, &mut budgets)
            .await
        {
            Ok(prepared) => prepared,
            Err(missed) => {
                self.finish_aside(across.others, attempt, None);
                return match missed {
                    Missed::Again => Ok(None),
                    Missed::Failed(error) => self.give_up(group, across, error).await,
                };
            }
        };
        let above = prepared.iter().map(|one| one.revision).max();
        let decide = wire::DecideTransaction {
            attempt: Some(attempt.into()),
            home: across.home.key.clone(),
            above: above.unwrap_or(0),
            holds: prepared.iter().all(|one| one.holds),
            elsewhere: across.others.iter().map(|part| part.key.clone()).collect(),
            part: Some(across.home.transaction.clone()),
        };
        let command = across.write.command(command::Operation::Decide(decide));
        let proposed = if group.applied().guard == 0 {
            let proposed = group.propose(command, deadline).await;
            proposed.map(Some).map_err(Unserved::from)
        } else {
            let whole = command::Operation::Transaction(across.ready.command(across.keyspace));
            let lists = Lists::of(Some(&whole));
            self.try_checked(group, command, (&lists, Some(attempt)), deadline)
                .await
        };
        let proposed = match proposed {
            // The decision may still commit, so the reservations must stay.
            Err(Unserved::Unknown) if !is_planted(Bug::LiftUndecided) => {
                return Err(Unserved::Unknown);
            }
            Ok(Some(proposed)) if !is_unchecked(&proposed) => proposed,
            undecided => {
                self.finish_aside(across.others, attempt, None);
                undecided?;
                self.step_back(tries, deadline).await;
                return Ok(None);
            }
        };
        let done = match &proposed.applied.outcome {
            ApplyOutcome::Transacted { succeeded, .. } => {
                Some((proposed.applied.revision, *succeeded))
            }
            _ => None,
        };
        self.finish_aside(across.others, attempt, done);
        if proposed.applied.outcome == ApplyOutcome::Refused(ApplyRefusal::Late) {
            return Ok(None);
        }
        Ok(Some(Decision { proposed, prepared }))
    }

    /// The prepare phase: all other ranges reserve their keys.
    async fn prepare_all(
        &self,
        across: &Across<'_>,
        attempt: Attempt,
        queues: bool,
        budgets: &mut Budgets,
    ) -> Result<Vec<Prepared>, Missed> {
        let deadline = across.write.context.deadline;
        let prepare = |part: &Part<'_>| {
            let prepare = wire::Prepare {
                attempt: Some(attempt.into()),
                home: across.home.key.clone(),
                part: Some(part.transaction.clone()),
                is_mixed: across.is_mixed(),
                author: across.write.context.author.0,
                needs_room: across.keyspace.options.quota_bytes.is_some(),
            };
            if queues {
                Step::Queue(prepare)
            } else {
                Step::Prepare(prepare)
            }
        };
        let began = across.write.context.arrived;
        let mut steps: Vec<BoxFuture<'_, Result<Answer, GatewayError>>> = Vec::new();
        for part in across.others {
            let step = prepare(part);
            steps.push(Box::pin(async move {
                loop {
                    match self
                        .take_step_since(part.range, &step, began, deadline)
                        .await
                    {
                        // The transaction keeps its other reservations, and waits for its turn.
                        Ok(Answer::Reserved(_)) if queues && Instant::now() < deadline => {}
                        taken => return taken,
                    }
                }
            }));
        }
        let lists = across.others.iter().map(|part| &part.transaction);
        let operations = lists.map(|part| part.then.len() + part.otherwise.len());
        let value_bytes = across.keyspace.options.value_max_bytes as usize;
        let part_bytes = operations.max().unwrap_or(0).saturating_mul(value_bytes);
        let at_once = parts_at_once(if queues { 1 } else { STEPS_MAX }, part_bytes);
        let mut answers = stream::iter(steps).buffered(at_once);
        let mut prepared = Vec::with_capacity(across.others.len());
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(Answer::Prepared(mut one)) => {
                    fit_prepared(&mut one, budgets).map_err(Missed::Failed)?;
                    prepared.push(one);
                }
                Ok(Answer::Reserved(_) | Answer::Late(_)) => return Err(Missed::Again),
                Ok(_) => {
                    let what = "unexpected response to a prepare step";
                    return Err(Missed::Failed(GatewayError::internal(what)));
                }
                Err(error) => return Err(Missed::Failed(error)),
            }
        }
        Ok(prepared)
    }

    /// Handles a range's rejection of its part. The request ID is closed before the client is told that
    /// nothing was applied, because an earlier copy of the request may still be in flight.
    async fn give_up(
        &self,
        group: &Group,
        across: &Across<'_>,
        error: GatewayError,
    ) -> Result<Option<Decision>, Unserved> {
        if !error.reason().is_some_and(decides) {
            return Err(match error {
                // The forwarding gateway retries, and finds the successor ranges.
                GatewayError::RangeEnded { .. } if across.write.context.forwarded.is_some() => {
                    Unserved::NotNow(GatewayError::TimedOut)
                }
                GatewayError::RangeEnded { .. } | GatewayError::Field { .. } => {
                    Unserved::Refused(error)
                }
                error => Unserved::NotNow(error),
            });
        }
        let name = &across.write.name;
        let close = command::Operation::CloseRequest(CloseRequest {
            client: name.id.client.0,
            sequence: name.id.sequence,
            keys: None,
        });
        let deadline = across.write.context.deadline;
        let proposed = group.propose(across.write.command(close), deadline).await?;
        match proposed.applied.outcome {
            ApplyOutcome::Remembered { closed: false, .. } => Ok(Some(Decision {
                proposed,
                prepared: Vec::new(),
            })),
            _ => Err(Unserved::Refused(error)),
        }
    }

    /// Applies or releases the other ranges' parts in the background.
    fn finish_aside(
        &self,
        others: &[Part<'_>],
        attempt: Attempt,
        decided: Option<(Revision, bool)>,
    ) {
        let keys: Vec<Bytes> = others.iter().map(|part| part.key.clone()).collect();
        let gateway = self.clone();
        tokio::spawn(async move {
            let deadline = Instant::now() + FINISH_MAX;
            let is_done = gateway.finish(&keys, attempt, decided, deadline).await;
            if is_done && decided.is_some() {
                gateway.attempts().finished(attempt);
            }
        });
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
        let step = Step::Finish(wire::Finish {
            attempt: Some(attempt.into()),
            revision: revision.0,
            succeeded,
        });
        let mut steps: Vec<BoxFuture<'_, bool>> = Vec::new();
        for key in keys {
            let taken = self.take_step_at(key, &step, deadline);
            steps.push(Box::pin(async move { taken.await.is_ok() }));
        }
        let mut taken = stream::iter(steps).buffer_unordered(STEPS_MAX);
        let mut are_done = true;
        while let Some(is_done) = taken.next().await {
            are_done &= is_done;
        }
        are_done
    }

    /// Reconstructs from history the results of a transaction that was decided earlier, since the home range
    /// remembers only its revision.
    #[boxed_future]
    async fn remembered_across(
        &self,
        across: &Across<'_>,
        ran: &[Asked],
        revision: Revision,
    ) -> Result<Vec<v1::OperationResult>, Unserved> {
        let mut results = Vec::with_capacity(ran.len());
        let mut budget = ResponseBudget::new(self.admission());
        let mut written = HashSet::new();
        for operation in ran {
            let is_write = operation.is_write();
            let was_written = written.contains(&operation.key);
            if is_write {
                written.insert(&operation.key);
            }
            if budget.is_exceeded() {
                // The response is lost, so the remaining results are not read.
                results.push(omitted());
                break;
            }
            let read_at = if was_written {
                revision.0
            } else {
                revision.0 - 1
            };
            let mut result = v1::OperationResult::default();
            match self.get_of(across, operation, None, read_at).await {
                Ok(got) => {
                    result.found = got.found && !operation.is_put();
                    result.entry = got.entry.filter(|_| !is_write);
                }
                Err(error @ GatewayError::RevisionCollected { .. }) if !is_write => {
                    result.error = Some(error.into());
                }
                Err(GatewayError::RevisionCollected { .. }) => {}
                // The transaction is committed, but its results cannot be read now.
                Err(_) => return Err(Unserved::Unknown),
            }
            if is_write {
                result.revision = revision.0;
            }
            budget.fit(std::slice::from_mut(&mut result));
            results.push(result);
        }
        // The transaction is committed; a retry can return its results.
        let load = budget.check_load(Effect::Unknown);
        load.map(|()| results).map_err(|_| Unserved::Unknown)
    }
}

/// Charges a range's results to the budgets. Fails if the results of a list that may still run are too large.
/// Nothing is decided yet, so the transaction is rejected without effect.
fn fit_prepared(prepared: &mut Prepared, budgets: &mut Budgets) -> Result<(), GatewayError> {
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
    across: &Across<'_>,
    ran: &[Asked],
    own: &[TxnResult],
    (prepared, succeeded): (Vec<Prepared>, bool),
    revision: Revision,
) -> Vec<v1::OperationResult> {
    let mut own = own.iter().cloned();
    let mut others: Vec<_> = prepared
        .into_iter()
        .map(|one| if succeeded { one.then } else { one.otherwise }.into_iter())
        .collect();
    let results = ran.iter().map(|operation| {
        let range = across.keyspace.route_encoded(&operation.key).id;
        let at = across.others.iter().position(|part| part.range.id == range);
        let Some(at) = at else {
            return operation.result(own.next().unwrap_or_default());
        };
        let mut result = others[at].next().unwrap_or_default();
        if operation.is_write() {
            result.revision = revision.0;
        }
        if let Some(entry) = &mut result.entry {
            entry.key = operation.user_key();
            // The same list wrote this version.
            if entry.revision == 0 {
                entry.revision = revision.0;
            }
        }
        result
    });
    results.collect()
}

/// Builds the request for forwarding the transaction to a peer.
pub(super) fn resend(request: &v1::TxnRequest, write: &Write<'_>) -> Request {
    Request::Txn(v1::TxnRequest {
        consistency: write.consistency(),
        request_id: write.request_id(),
        ..request.clone()
    })
}
