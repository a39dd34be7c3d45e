//! Proposes a write to the log: the linearizable rungs of a ladder, or an entry in place of a majority.
//!
//! Not here: how the log applies an attempt (`quorate_types::causal`), and its expiry (`mixed::leader_clocks`).

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use futures::FutureExt;
use quorate_proto::internal::{Command, LadderOutcome, command::Operation};
use quorate_proto::{changes, internal as wire};
use quorate_types::causal::{Dots, Update};
use quorate_types::{NodeId, Revision, probe};
use tokio::time::Instant;

use crate::coordinator::write::local::LocalWriter;
use crate::coordinator::write::log_wait::LogWait;
use crate::coordinator::write::rungs::{FeasibleRung, StrongOutcome};
use crate::error::EventualError;
use crate::mixed::LogAttempt;
use crate::mixed::propose::{ProposeError, TOO_LARGE, differs};
use crate::request::{AppliedRecord, AppliedWrite};
use crate::retries::SearchResult;

/// Why a strong rung fails although the log is available.
pub(super) const NOT_ORDERED: &str = "an earlier attempt may have been an eventual write";

impl LocalWriter<'_> {
    /// Why a ladder does not ask the log, if there is a reason.
    pub(super) async fn reason_to_skip(&self) -> Result<Option<&'static str>, EventualError> {
        let (writer, request) = (self.writer, self.request);
        if !writer.host.has_majority(self.placement) {
            return Ok(Some(ProposeError::NoMajority.reason()));
        }
        if let SearchResult::Found(found) = self.search {
            return Ok((!found.is_in_log).then_some(NOT_ORDERED));
        }
        if matches!(request.update, Update::Put(_) | Update::Delete) {
            return Ok(None);
        }
        if !self.is_primary {
            return Ok(Some("no primary could coordinate the update"));
        }
        // The log computes the result, which must include what the session has seen.
        if let Some(deadline) = request.strong.last()
            && !request.session.dots.is_empty()
            && differs(self.known, &self.committed_key()?)
        {
            let states = BTreeMap::from([(request.key.clone(), self.known.clone())]);
            if writer.logs.commit_fence(request.range, states, *deadline).await.is_err() {
                return Ok(Some(ProposeError::TimedOut.reason()));
            }
        }
        Ok(None)
    }

    /// Tries the strong rungs, or else the log in place of the first eventual rung. Returns the default outcome if the
    /// log did not respond.
    pub(super) async fn propose_write(
        &self,
        applied: &AppliedWrite,
        rungs: &[FeasibleRung],
        needs_marks: bool,
        strong: &mut StrongOutcome,
    ) -> Result<LadderOutcome, EventualError> {
        let LocalWriter { writer, request, placement, .. } = *self;
        if rungs.is_empty() || !request.strong.is_empty() {
            return self.try_rungs(&applied.record, strong).await;
        }
        let mut attempt =
            LogAttempt { is_blind: needs_marks, ..self.log_attempt(&applied.record, true) };
        let mut log_wait = LogWait::new(self, rungs);
        loop {
            let asked = writer.logs.attempt(request.range, placement, &attempt, log_wait.until);
            if let ControlFlow::Break(outcome) = log_wait.run(asked.map(Result::ok)).await? {
                return Ok(outcome.unwrap_or_default());
            }
            // The log may still commit the earlier entry.
            attempt.is_blind = false;
        }
    }

    /// Tries each strong rung until its deadline. Returns the default outcome if the log did not respond.
    async fn try_rungs(
        &self,
        record: &AppliedRecord,
        strong: &mut StrongOutcome,
    ) -> Result<LadderOutcome, EventualError> {
        let (writer, request, range) = (self.writer, self.request, self.request.range);
        if !record.fits_log_entry() {
            strong.fail_rest(request, TOO_LARGE);
            return Ok(LadderOutcome::default());
        }
        let attempt = &self.log_attempt(record, false);
        for (index, deadline) in request.strong.iter().copied().enumerate() {
            match writer.logs.attempt(range, self.placement, attempt, deadline).await {
                Ok(outcome) => {
                    let has_result = !self.placement.policy.is_typed() || !outcome.state.is_empty();
                    if outcome.revision == 0 {
                        strong.fail_rest(request, "the log rejected the write");
                    } else if outcome.is_linearizable && has_result {
                        strong.met_rung = Some((index, Revision(outcome.revision)));
                        strong.replicas = outcome.replicas.iter().copied().map(NodeId).collect();
                    } else {
                        strong.fail_rest(request, NOT_ORDERED);
                    }
                    return Ok(outcome);
                }
                // The caller continues this rung in the successor.
                Err(_)
                    if writer.host.placements.place(range).is_none()
                        && Instant::now() < deadline =>
                {
                    probe!("ladder: range ended during a rung");
                    let reason = "the range has ended".to_owned();
                    return Err(EventualError::NotCommitted { range, reason });
                }
                Err(error) => {
                    probe!("ladder: linearizable rung failed");
                    strong.failed.push(error.reason());
                }
            }
        }
        Ok(LadderOutcome::default())
    }

    /// The log entry of a write. One that `is_majority_write` takes the place of an eventual rung.
    fn log_attempt(&self, record: &AppliedRecord, is_majority_write: bool) -> LogAttempt {
        let request = self.request;
        let is_retry = matches!(self.search, SearchResult::Unconfirmed | SearchResult::Found(_))
            || is_majority_write && request.sent_at.is_some();
        let is_put = matches!(request.update, Update::Put(_));
        let overwrites = is_put && request.seen.is_none() && !is_retry;
        let change = if is_put { Update::Delete } else { request.update.clone() };
        let update = wire::Update {
            key: request.key.clone(),
            conflict: if overwrites { String::new() } else { self.placement.policy.to_string() },
            change: (!overwrites).then(|| changes::to_wire(change)),
            ttl: request.expiry.map_or(0, |at| at.0.saturating_sub(request.timestamp.0)),
            seen: request.seen.as_ref().map(Dots::to_bytes),
            deltas: record.deltas.clone(),
            prerequisites: record.prerequisites.clone(),
            is_retry,
            is_majority_write,
            // The leader sets it.
            lead: 0,
        };
        let mut command = Command {
            operation: Some(Operation::Update(Box::new(update))),
            author: request.author.0,
            digest: request.digest,
            ..Command::default()
        };
        if let Some((id, first_tried)) = request.request_id {
            (command.client, command.sequence) = (id.client.0, id.sequence);
            command.first_tried = first_tried.0;
        }
        let tag = self.tag.filter(|_| matches!(self.search, SearchResult::First));
        LogAttempt { command, is_blind: false, tag }
    }
}
