//! The linearizable rungs of a write ladder, where `log_first` does not apply: on a stand-in, for counters, sets and
//! maps, and while a range changes or its log is unavailable.
//!
//! The coordinator plans the deltas that an eventual rung would replicate, but keeps them as a hint that it does
//! not deliver. No reader of a primary can see them, yet their dots survive a crash, a split or a cancelled request.
//! The log then decides the request ID, and the coordinator publishes the deltas whether or not it got a response.
//! If the log has already committed the request with other dots, it publishes empty deltas instead.
//!
//! Not here: how the log applies an attempt (`quorate_types::causal`), and its expiry (`mixed::leader_clocks`).

use std::collections::BTreeMap;

use quorate_proto::internal::{Command, LadderOutcome, command::Operation};
use quorate_proto::{changes, internal as wire};
use quorate_types::causal::{Delta, Dot, Dots, KeyState, Update, WriteError};
use quorate_types::{NodeId, Revision, invariant, probe};
use tokio::time::Instant;

use crate::coordinator::write::local::{LocalWriter, Stored, decode_all};
use crate::coordinator::write::rungs::StrongOutcome;
use crate::error::EventualError;
use crate::mixed::LogAttempt;
use crate::mixed::propose::{ProposeError, TOO_LARGE, differs};
use crate::replica::log_entry::Step;
use crate::request::{AppliedRecord, AppliedWrite, Removal};
use crate::retries::SearchResult;
use crate::wire::dots_from_wire;

/// Why a strong rung fails although the log is available.
const NOT_ORDERED: &str = "an earlier attempt may have been an eventual write";

impl LocalWriter<'_> {
    /// Tries the strong rungs, and stores the write for replication.
    pub(super) async fn run_ladder(&self, strong: &mut StrongOutcome) -> Stored {
        let request = self.request;
        if let Some(reason) = self.reason_to_skip().await? {
            probe!("ladder: linearizable rungs skipped");
            strong.fail_rest(request, reason);
            return self.store(None);
        }
        let mut hold = self.writer.held_hints.hold(&request.key);
        let (mut held, held_durability) = match self.store(Some(&mut hold)) {
            // An eventual increment folds the amounts that failed attempts have left.
            Err(EventualError::Write(WriteError::Parts { .. })) => {
                strong.fail_rest(request, TOO_LARGE);
                return self.store(None);
            }
            stored => stored?,
        };
        if !held.record.is_ladder {
            strong.fail_rest(request, NOT_ORDERED);
            return Ok((held, held_durability));
        }
        invariant!(
            !held.is_in_view && hold.dots().iter().all(|dot| held.dots.contains(*dot)),
            "a ladder's attempt is proposed only before its deltas are published"
        );
        let outcome = self.try_rungs(&held.record, strong).await?;
        self.add_replaced(&mut held.record, &outcome)?;
        // An earlier attempt may have acknowledged these deltas. They can then go only if the log has the same write,
        // and if they have no value whose removal `attempts` would take for a client's delete.
        let is_discarded = if held.replayed {
            outcome.has_other_dots && !request.may_restore_value()
        } else {
            (outcome.has_other_dots || outcome.is_reused)
                && self.writer.retries.try_forget(request, self.placement)
        };
        if let Some(attempt) = &mut held.legacy_attempt {
            self.writer
                .retries
                .legacy
                .record_outcome(request, attempt, &outcome, is_discarded)
                .await?;
        }
        let replayed = held.replayed || outcome.is_replayed;
        // If the range has ended meanwhile, its successor delivers the hint.
        let published = self.publish(&held, hold.dots(), is_discarded);
        let (mut applied, durability) = published.unwrap_or((held, held_durability));
        (applied.replayed, applied.is_discarded) = (replayed, is_discarded);
        strong.is_reused = outcome.is_reused && is_discarded;
        if strong.met_rung.is_some() {
            self.report_committed(&mut applied, &outcome)?;
        }
        Ok((applied, durability))
    }

    /// Why the log is not asked, if there is a reason.
    async fn reason_to_skip(&self) -> Result<Option<&'static str>, EventualError> {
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

    /// Tries each strong rung until its deadline. Returns the default outcome if the log did not respond.
    pub(super) async fn try_rungs(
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
    pub(super) fn log_attempt(
        &self,
        record: &AppliedRecord,
        is_majority_write: bool,
    ) -> LogAttempt {
        let request = self.request;
        let is_retry = matches!(self.search, SearchResult::Unconfirmed | SearchResult::Found(_))
            || is_majority_write && request.sent_at.is_some();
        let is_put = matches!(request.update, Update::Put(_));
        let overwrites =
            self.placement.supports_log_first && is_put && request.seen.is_none() && !is_retry;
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

    /// Adds what the log has replaced to the write's last delta. A replica that receives the delta before it
    /// applies the entry would show those values as siblings.
    fn add_replaced(
        &self,
        record: &mut AppliedRecord,
        outcome: &LadderOutcome,
    ) -> Result<(), EventualError> {
        let has_replaced_all = outcome.is_linearizable && self.request.seen.is_none();
        let replaced = dots_from_wire(&outcome.replaced)?;
        // If the log knew the dot, the attempt has had no effect.
        if let Some(encoded) = record.deltas.last_mut()
            && has_replaced_all
            && !replaced.contains(record.dot)
        {
            let mut delta = Delta::decode(encoded)?;
            delta.context.union(&replaced);
            *encoded = delta.encode();
        }
        Ok(())
    }

    /// Stores held deltas like those of any eventual write, or empty ones in their place.
    fn publish(&self, held: &AppliedWrite, dots: &[Dot], is_discarded: bool) -> Stored {
        let mut record = held.record.clone();
        let delete_hints = Step::DeleteHints { dots: dots.to_vec() };
        if is_discarded {
            record.deltas = dots.iter().map(|dot| Delta::no_op(*dot).encode()).collect();
            self.replica.submit_step(&delete_hints)?;
        }
        let published = self.store_again(record, None)?;
        // The hint of an earlier attempt may have counted as a copy, so hinted handoff deletes it.
        if self.is_primary && !held.replayed {
            self.replica.submit_step(&delete_hints)?;
        }
        Ok(published)
    }

    /// Replaces the coordinator's result with the log's.
    fn report_committed(
        &self,
        applied: &mut AppliedWrite,
        outcome: &LadderOutcome,
    ) -> Result<(), EventualError> {
        if self.placement.policy.is_typed() {
            applied.state = KeyState::decode(&outcome.state)?;
        } else if self.request.seen.is_none() {
            applied.state = KeyState::default();
            applied.state.join_deltas(&decode_all(&applied.record.deltas)?);
        }
        if self.request.update == Update::Delete && self.request.seen.is_none() {
            let none = Removal::NoValue(Dots::new());
            applied.record.removal =
                Some(if outcome.has_deleted_key { Removal::All } else { none });
        }
        self.add_logged_siblings(applied, outcome)
    }

    /// Adds what the log has found beside a put or delete, so that its receipt reports the siblings.
    pub(super) fn add_logged_siblings(
        &self,
        applied: &mut AppliedWrite,
        outcome: &LadderOutcome,
    ) -> Result<(), EventualError> {
        if self.placement.policy.is_typed() || outcome.state.is_empty() || outcome.has_other_dots {
            return Ok(());
        }
        applied.state.join(&KeyState::decode(&outcome.state)?);
        Ok(())
    }
}
