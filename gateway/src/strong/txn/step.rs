//! The steps of cross-range transactions, cross-range linearizable reads and unique indexes. Each step runs
//! on one range, normally on its leader, which may be local or remote. All steps are idempotent, so the
//! caller resends one whose response is lost.

use std::time::Duration;

use quorate_cluster::catalog::RangeView;
use quorate_cluster::transport::CallError;
use quorate_proto::internal::transaction_answer::{Answer, Prepared, Refused, Verdict};
use quorate_proto::internal::transaction_step::Step;
use quorate_proto::internal::{
    Finish, Prepare, TransactionAnswer, TransactionOperation, TransactionStep, command,
    transaction_operation,
};
use quorate_proto::v1;
use quorate_raft::machine::transactions::{Attempt, Verdict as Decided};
use quorate_raft::machine::{ApplyOutcome, ApplyRefusal, TxnResult};
use quorate_raft::{Group, ProposeError};
use quorate_types::{LeaseId, NodeId, RangeId, boxed_future};
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::request::budget::{omitted, omitted_error};
use crate::request::errors::GatewayError;
use crate::request::errors::range::unexpected_outcome;
use crate::request::request_ids::unnamed;
use crate::request::response::key_value;
use crate::routing::attempt::{self, Policy, Prefer};
use crate::routing::leader::Unserved;
use crate::strong::linearizable_snapshot::mark_here;

/// Maximum time to wait for one response before the step is resent.
const ANSWER_MAX: Duration = Duration::from_millis(1_500);
/// Maximum time that a reservation waits for a scan's write pause. The transaction then releases its other
/// reservations and restarts, because the scan may be waiting for them.
const PAUSE_WAIT_MAX: Duration = Duration::from_millis(5);

impl Gateway {
    /// Runs a step on the leader of a range.
    ///
    /// # Errors
    ///
    /// `RangeEnded`: the range was split or merged. Otherwise a final rejection, or a failure to reach the
    /// leader, in which case the step may have run.
    pub(crate) async fn take_step(
        &self,
        range: &RangeView,
        step: &Step,
        deadline: Instant,
    ) -> Result<Answer, GatewayError> {
        self.take_step_since(range, step, Instant::now(), deadline)
            .await
    }

    /// As [`Gateway::take_step`], for a transaction or read that began at `began`.
    #[boxed_future]
    pub(crate) async fn take_step_since(
        &self,
        range: &RangeView,
        step: &Step,
        began: Instant,
        deadline: Instant,
    ) -> Result<Answer, GatewayError> {
        let policy = Policy::of_request(Prefer::Leader, Instant::now(), deadline);
        let mut search = self.search(range, policy);
        let mut why = None;
        while let Some(node) = search.next().await {
            let taken = if node == self.node_id() {
                let until = deadline.min(Instant::now() + ANSWER_MAX);
                self.step_here(range.id, step.clone(), began, until).await
            } else {
                self.step_there(node, range.id, step, began, deadline).await
            };
            match taken {
                Ok(answer) => return Ok(answer),
                Err(Unserved::Refused(error)) => return Err(error),
                Err(Unserved::Elsewhere { hint }) => search.hint(hint),
                Err(Unserved::NotNow(error)) => why = Some(error),
                Err(Unserved::Unknown) => {}
            }
            if self.node().catalog().has_ended(range.id) {
                let (range, handle) = (range.id, None);
                return Err(GatewayError::RangeEnded { range, handle });
            }
        }
        let missing = self.missing(range);
        if !attempt::has_majority(range, &missing) {
            let range = range.id;
            return Err(GatewayError::NoMajority { range, missing });
        }
        Err(why.unwrap_or(GatewayError::TimedOut))
    }

    /// Like `take_step`, on the range that currently has `key`.
    pub(crate) async fn take_step_at(
        &self,
        key: &[u8],
        step: &Step,
        deadline: Instant,
    ) -> Result<Answer, GatewayError> {
        loop {
            let catalog = self.node().catalog();
            let mut keyspaces = catalog.keyspaces().iter();
            let keyspace = keyspaces.find(|one| key.starts_with(&one.id.0.to_be_bytes()));
            let Some(keyspace) = keyspace else {
                return Err(GatewayError::internal(
                    "the transaction's keyspace no longer exists",
                ));
            };
            match self
                .take_step(keyspace.route_encoded(key), step, deadline)
                .await
            {
                Err(GatewayError::RangeEnded { range, .. }) if Instant::now() < deadline => {
                    self.until_heirs_serve(range).await;
                }
                taken => return taken,
            }
        }
    }

    async fn step_there(
        &self,
        node: NodeId,
        range: RangeId,
        step: &Step,
        began: Instant,
        deadline: Instant,
    ) -> Result<Answer, Unserved> {
        let left = deadline.saturating_duration_since(Instant::now());
        let left = left.min(ANSWER_MAX);
        let sent = TransactionStep {
            timeout_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX),
            step: Some(step.clone()),
            age_micros: u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX),
        };
        match self.ask_peer(node, range, sent, left).await {
            Ok(TransactionAnswer {
                answer: Some(Answer::Refused(refused)),
            }) => {
                if refused.has_ended {
                    self.node().note_ended(range);
                }
                Err(match refused.error {
                    Some(error) => Unserved::Refused(GatewayError::Remote(Box::new(error))),
                    None if refused.elsewhere => Unserved::Elsewhere {
                        hint: (refused.leader != 0).then_some(NodeId(refused.leader)),
                    },
                    None => Unserved::Unknown,
                })
            }
            Ok(TransactionAnswer {
                answer: Some(answer),
            }) => {
                self.served_by(range, node);
                Ok(answer)
            }
            Err(CallError::NotSent(_)) => Err(Unserved::Elsewhere { hint: None }),
            Ok(TransactionAnswer { answer: None })
            | Err(CallError::Lost | CallError::TimedOut | CallError::Refused(_)) => {
                Err(Unserved::Unknown)
            }
            Err(CallError::AnswerTooLarge { .. })
                if matches!(step, Step::Prepare(_) | Step::Queue(_)) =>
            {
                Err(Unserved::Refused(omitted_error()))
            }
            Err(error @ (CallError::TooLarge { .. } | CallError::AnswerTooLarge { .. })) => {
                let problem = format!("{error}; request less data at a time");
                Err(Unserved::Refused(GatewayError::field("message", problem)))
            }
        }
    }

    /// Serves a step that another node's gateway sent to this node.
    pub(crate) async fn step_for_peer(
        &self,
        range: RangeId,
        step: TransactionStep,
    ) -> TransactionAnswer {
        let timeout = Duration::from_millis(u64::from(step.timeout_ms)).min(ANSWER_MAX);
        let now = Instant::now();
        let began = now.checked_sub(Duration::from_micros(step.age_micros));
        let taken = match step.step {
            Some(step) if !self.is_stopping() => {
                self.step_here(range, step, began.unwrap_or(now), now + timeout)
                    .await
            }
            _ => Err(Unserved::Elsewhere { hint: None }),
        };
        let refused = match taken {
            Ok(answer) => {
                return TransactionAnswer {
                    answer: Some(answer),
                };
            }
            Err(Unserved::Refused(error)) => Refused {
                error: Some(error.into()),
                ..Refused::default()
            },
            Err(Unserved::Elsewhere { hint }) => Refused {
                elsewhere: true,
                leader: hint.map_or(0, |node| node.0),
                ..Refused::default()
            },
            Err(Unserved::NotNow(_) | Unserved::Unknown) => Refused::default(),
        };
        let has_ended = self.node().catalog().has_ended(range);
        TransactionAnswer {
            answer: Some(Answer::Refused(Refused {
                has_ended,
                ..refused
            })),
        }
    }

    async fn step_here(
        &self,
        range: RangeId,
        step: Step,
        began: Instant,
        deadline: Instant,
    ) -> Result<Answer, Unserved> {
        let Some(group) = self.node().group(range) else {
            return Err(Unserved::Elsewhere { hint: None });
        };
        if !group.is_leader() && needs_leader(&step) {
            let hint = group.leader();
            return Err(Unserved::Elsewhere { hint });
        }
        let waits = matches!(step, Step::Queue(_));
        match step {
            Step::Prepare(prepare) | Step::Queue(prepare) => {
                let limit = Instant::now() + PAUSE_WAIT_MAX;
                let Some(_permit) = group.admit_write_before(began, limit).await else {
                    return Ok(Answer::Late(true));
                };
                self.reserve(&group, prepare, waits, deadline).await
            }
            Step::Mark(mark) => Box::pin(mark_here(&group, mark, began, deadline)).await,
            Step::Verify(verify) => self.verify_here(&group, verify, deadline).await,
            Step::Resume(pause_id) => {
                group.resume_writes(pause_id);
                Ok(Answer::Finished(true))
            }
            Step::Finish(finish) => {
                let command = unnamed(command::Operation::Finish(finish));
                group.propose(command, deadline).await?;
                Ok(Answer::Finished(true))
            }
            Step::Find(question) => {
                let holders = self.holders_here(&group, question, deadline);
                holders.await.map(Answer::Holders)
            }
            Step::Guard(guard) => {
                let command = unnamed(command::Operation::Guard(guard));
                group.propose(command, deadline).await?;
                Ok(Answer::Finished(true))
            }
            Step::Ask(attempt) => {
                let asked = Attempt::from(&attempt);
                let mut verdict = group.verdict(asked, deadline).await?;
                // Its coordinator has lost the leadership or failed, so it will never be decided: abort it.
                if verdict == Decided::Open && !self.attempts().is_driven(asked) {
                    let given_up = Finish {
                        attempt: Some(attempt),
                        ..Finish::default()
                    };
                    let command = unnamed(command::Operation::Finish(given_up));
                    group.propose(command, deadline).await?;
                    verdict = group.verdict(asked, deadline).await?;
                }
                Ok(Answer::Verdict(match verdict {
                    Decided::Decided {
                        revision,
                        succeeded,
                    } => Verdict {
                        over: false,
                        revision: revision.0,
                        succeeded,
                    },
                    Decided::Open => Verdict::default(),
                    Decided::Over => Verdict {
                        over: true,
                        ..Verdict::default()
                    },
                }))
            }
        }
    }

    async fn reserve(
        &self,
        group: &Group,
        prepare: Prepare,
        waits: bool,
        deadline: Instant,
    ) -> Result<Answer, Unserved> {
        let (then, leases) = match &prepare.part {
            Some(part) => (
                part.then.len(),
                leases_of(part.then.iter().chain(&part.otherwise)),
            ),
            None => (0, Vec::new()),
        };
        let command = unnamed(command::Operation::Prepare(prepare));
        let proposed = if waits {
            group.propose(command, deadline).await
        } else {
            group.propose_at_once(command, deadline).await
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
                    then: if *succeeded {
                        all_found(then)
                    } else {
                        Vec::new()
                    },
                    otherwise: all_found(otherwise),
                }));
            }
            ApplyOutcome::Refused(ApplyRefusal::Late) => return Ok(Answer::Late(true)),
            ApplyOutcome::Refused(refusal) => self.refused(refusal, group.range_id(), &leases),
            _ => None,
        };
        let refused = refused.unwrap_or_else(|| unexpected_outcome(&proposed));
        Err(Unserved::Refused(refused))
    }
}

/// Whether only a leader can take a step. Any replica can serve a read that pauses no writes.
fn needs_leader(step: &Step) -> bool {
    match step {
        Step::Mark(mark) => mark.pause_id != 0,
        Step::Verify(verify) => verify.pause_id != 0,
        _ => true,
    }
}

fn leases_of<'a>(operations: impl Iterator<Item = &'a TransactionOperation>) -> Vec<LeaseId> {
    let leases = operations.filter_map(|one| match &one.operation {
        Some(transaction_operation::Operation::Put(write)) if write.lease != 0 => {
            Some(LeaseId(write.lease))
        }
        _ => None,
    });
    leases.collect()
}

/// The results of one list. If one is omitted the list is of no use, and its values are not sent.
fn all_found(results: &[TxnResult]) -> Vec<v1::OperationResult> {
    if results.iter().any(|result| result.is_omitted) {
        return vec![omitted(); results.len()];
    }
    results.iter().map(found).collect()
}

/// Converts a result to protobuf, keeping the encoded key.
fn found(result: &TxnResult) -> v1::OperationResult {
    let entry = result.version.clone();
    v1::OperationResult {
        found: result.found,
        entry: entry.map(|(key, version)| key_value(key, version)),
        ..v1::OperationResult::default()
    }
}
