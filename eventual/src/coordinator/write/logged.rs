//! The routes `Blind` and `Logged`: a ladder, or a write of a majority, travels in its own log entry.
//!
//! The coordinator gives the write its dots, as always, and hides its deltas in transit until the log's `verdict`. If the
//! log does not meet the level in time, the coordinator stores and replicates **the same deltas**, so the two paths never
//! make two writes.
//!
//! A *blind* write skips the read of its key, because the entry replaces all committed values. That suffices unless a
//! majority has stored a write outside the log, which the replicas' overlay marks show (`replica::mark`). If it does not
//! suffice, or the log does not respond, the write reads afterwards (`blind`).

use std::time::Duration;

use quorate_proto::internal::LadderOutcome;
use quorate_types::causal::{Delta, Dot, KeyState, Update, WriteError};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, probe};
use tokio::time::Instant;

use crate::attempts::COPIES_MAX;
use crate::coordinator::write::blind::BlindAttempt;
use crate::coordinator::write::local::{Durability, LocalWriter, Planned};
use crate::coordinator::write::proposal::NOT_ORDERED;
use crate::coordinator::write::route::Route;
use crate::coordinator::write::rungs::{FeasibleRung, LogResult, MetRung, StrongOutcome};
use crate::coordinator::write::verdict::{Decided, Step, Verdict};
use crate::coordinator::write::{LocalCopy, Routed};
use crate::error::EventualError;
use crate::mixed::propose::TOO_LARGE;
use crate::quorum::Acks;
use crate::replica::log_entry::Step::DeleteHints;
use crate::replica::{LoggedState, Replica, Stage};
use crate::request::{AppliedWrite, Fallback, Removal};
use crate::wire::dots_from_wire;

/// The deltas of a write that waits for the log. If its request is cancelled, they take the Dynamo path.
struct HiddenDeltas<'a> {
    replica: &'a Replica,
    /// Empty if an earlier attempt still has the deltas in transit.
    dots: Vec<Dot>,
}

impl HiddenDeltas<'_> {
    /// The first delta carries the result, so that no reader sees one without it.
    fn commit(mut self, deltas: Vec<Delta>, mut result: Option<LoggedState>) {
        for (dot, delta) in self.dots.drain(..).zip(deltas) {
            self.replica.commit_write(dot, delta, result.take());
        }
    }

    fn end(mut self) {
        self.dots.drain(..).for_each(|dot| self.replica.end_transit(dot));
    }
}

impl Drop for HiddenDeltas<'_> {
    fn drop(&mut self) {
        self.dots.iter().for_each(|dot| self.replica.advance_write(*dot, Stage::Failed, None));
    }
}

/// One attempt on its way through the log.
struct LoggedWrite<'a> {
    applied: AppliedWrite,
    deltas: Vec<Delta>,
    hidden: HiddenDeltas<'a>,
    /// Whether this coordinator has had an earlier attempt.
    is_repeated: bool,
    /// Whether the write is blind, and needs several copies.
    needs_marks: bool,
    strong: StrongOutcome,
}

impl LocalWriter<'_> {
    /// Proposes a write to the log, and stores it for replication unless that has met its level.
    pub(super) async fn store_logged(
        &self,
        rungs: &[FeasibleRung],
        is_blind: bool,
    ) -> Result<Routed, EventualError> {
        let is_ladder = !self.request.strong.is_empty();
        let skip = |reason| {
            probe!("ladder: linearizable rungs skipped");
            Box::pin(self.store_copy(rungs, reason))
        };
        if is_ladder
            && !is_blind
            && let Some(reason) = Box::pin(self.reason_to_skip()).await?
        {
            return skip(reason).await;
        }
        let needs_marks = is_blind && self.required_copies > 1;
        // Until the log has committed it or it has read a majority, a blind write may not replace what that has.
        let fallback = self.fallback.max(needs_marks.then_some(Fallback::Primaries));
        let (applied, deltas, is_repeated) = match self.store_in_transit(Stage::Proposed, fallback)
        {
            Ok(Planned::New(applied, deltas, _)) => (applied, deltas, false),
            Ok(Planned::Earlier(_)) if !is_ladder => return Ok(Routed::Again(Route::Dynamo)),
            Ok(Planned::Earlier(_)) if is_blind => return Ok(Routed::Again(Route::Logged)),
            Ok(Planned::Earlier(record)) if !record.is_ladder => return skip(NOT_ORDERED).await,
            Ok(Planned::Earlier(record)) => {
                let (applied, deltas) = self.recall(record)?;
                (applied, deltas, true)
            }
            // An eventual increment folds the amounts that failed attempts have left.
            Err(EventualError::Write(WriteError::Parts { .. })) if is_ladder && !is_blind => {
                return skip(TOO_LARGE).await;
            }
            Err(error) => return Err(error),
        };
        let is_hidden = !is_repeated || self.hide_again(&deltas);
        let dots = deltas.iter().filter(|_| is_hidden).map(|delta| delta.dot).collect();
        let (hidden, strong) =
            (HiddenDeltas { replica: self.replica, dots }, StrongOutcome::default());
        let mut write = LoggedWrite { applied, deltas, hidden, is_repeated, needs_marks, strong };
        let outcome =
            self.propose_write(&write.applied, rungs, needs_marks, &mut write.strong).await?;

        match self.decide(&mut write, &outcome, rungs)? {
            (Step::Acknowledge, is_discarded) => {
                Ok(Routed::Copy(Box::new(self.acknowledge(write, &outcome, rungs, is_discarded))))
            }
            (Step::FallBack(log), _) => Box::pin(self.fall_back(write, &outcome, rungs, log)).await,
            (Step::Refuse, _) => Err(EventualError::RequestIdReused),
            (Step::FindOriginal, _) => Ok(Routed::Duplicate),
            (Step::ReadFirst, _) => {
                probe!("route: blind write must read first");
                Ok(Routed::Again(Route::Logged))
            }
        }
    }

    /// Hides the deltas of an earlier attempt, which are hints if its range has ended. Returns whether it did.
    fn hide_again(&self, deltas: &[Delta]) -> bool {
        let is_first = self.replica.propose_again(&self.request.key, deltas);
        if is_first == Some(true) {
            self.writer.transit.start(self.replica);
        }
        is_first.is_some()
    }

    /// Applies the log's verdict to a write. Returns the next step, and whether the deltas were discarded.
    fn decide(
        &self,
        write: &mut LoggedWrite<'_>,
        outcome: &LadderOutcome,
        rungs: &[FeasibleRung],
    ) -> Result<(Step, bool), EventualError> {
        let (verdict, is_linearizable) = (Verdict::of(outcome), write.strong.met_rung.is_some());
        let is_duplicate = matches!(verdict, Verdict::Duplicate { .. });
        // An earlier attempt may have acknowledged the deltas. They can then go only if the log has the same write, and
        // if they have no value whose removal `attempts` would take for a client's delete.
        let is_discarded = verdict.discards(write.needs_marks)
            && if write.is_repeated {
                is_duplicate && !self.request.may_restore_value()
            } else {
                self.writer.retries.try_forget(self.request, self.placement)
            };
        if is_discarded {
            if write.is_repeated {
                self.replica.submit_step(&DeleteHints { dots: write.hidden.dots.clone() })?;
            }
            for dot in write.hidden.dots.drain(..) {
                self.replica.advance_write(dot, Stage::Queued, Some(Delta::no_op(dot)));
            }
        }
        let is_committed = verdict == Verdict::Committed
            || is_duplicate && (is_discarded || write.is_repeated && is_linearizable);
        write.applied.replayed |= is_duplicate && outcome.is_replayed;
        if is_committed {
            self.record_commit(write, outcome)?;
        }
        let may_miss_write = write.needs_marks
            && !is_discarded
            && write.applied.record.fallback == Some(Fallback::Primaries);
        // After an election, the leader may not know which followers have the entry. A receipt must name them.
        let is_quorum = self.request.strong.is_empty()
            && !rungs.is_empty()
            && !may_miss_write
            && outcome.replicas.len() >= self.placement.majority();
        let is_met = is_committed && (is_linearizable || is_quorum);
        let is_ladder = !self.request.strong.is_empty();
        let step = verdict.next_step(Decided { is_ladder, is_discarded, is_committed, is_met });
        Ok((step, is_discarded))
    }

    /// Updates a write with what the log has done.
    fn record_commit(
        &self,
        write: &mut LoggedWrite<'_>,
        outcome: &LadderOutcome,
    ) -> Result<(), EventualError> {
        let LoggedWrite { applied, deltas, .. } = write;
        if write.needs_marks {
            let is_complete = outcome.is_linearizable && !outcome.is_replayed;
            let is_ordered = !self.request.strong.is_empty() || outcome.has_other_dots;
            let may_miss = outcome.may_miss_write && !is_planted(Bug::OverlayMarksIgnored);
            if is_complete && !may_miss || is_ordered && outcome.is_linearizable {
                applied.record.fallback = self.fallback;
            }
        }
        let replaced = dots_from_wire(&outcome.replaced)?;
        let has_replaced_all = self.request.seen.is_none() && outcome.is_linearizable;
        // If the log knew the dot, the entry has had no effect.
        if let Some((delta, encoded)) = deltas.last_mut().zip(applied.record.deltas.last_mut())
            && has_replaced_all
            && !replaced.contains(applied.record.dot)
        {
            // A delete may also remove a tentative value that the log does not have.
            let has_deleted = outcome.has_deleted_key
                || applied.record.removal == Some(Removal::All)
                    && !outcome.is_replayed
                    && !delta.context.is_subset(&replaced);
            // A replica that receives the delta before it applies the entry would show those values as siblings.
            if delta.context.union(&replaced) {
                *encoded = delta.encode();
            }
            if !self.placement.policy.is_typed() {
                applied.state = delta.state();
            }
            if self.request.update == Update::Delete {
                let none = Removal::NoValue(delta.context.clone());
                applied.record.removal = Some(if has_deleted { Removal::All } else { none });
            }
        }
        self.add_logged_result(applied, outcome, &write.strong)
    }

    /// Reports the log's result of an update that has met a strong rung, or the siblings of a put or delete.
    fn add_logged_result(
        &self,
        applied: &mut AppliedWrite,
        outcome: &LadderOutcome,
        strong: &StrongOutcome,
    ) -> Result<(), EventualError> {
        if self.placement.policy.is_typed() {
            if strong.met_rung.is_some() {
                applied.state = KeyState::decode(&outcome.state)?;
            }
        } else if !outcome.state.is_empty() && !outcome.has_other_dots {
            applied.state.join(&KeyState::decode(&outcome.state)?);
        }
        Ok(())
    }

    /// Completes a write whose level the log has met.
    fn acknowledge(
        &self,
        write: LoggedWrite<'_>,
        outcome: &LadderOutcome,
        rungs: &[FeasibleRung],
        is_discarded: bool,
    ) -> LocalCopy {
        let LoggedWrite { applied, deltas, hidden, strong, .. } = write;
        if !is_discarded && !write.is_repeated {
            self.writer.retries.end(self.request, self.placement, Some(applied.record.clone()));
            let copies = if applied.record.fallback.is_none() { COPIES_MAX } else { 1 };
            self.remember(&applied, &deltas, copies);
        }
        if self.is_primary {
            let (state, context) = (outcome.state.clone(), outcome.context.clone());
            hidden.commit(deltas, (!context.is_empty()).then_some(LoggedState { state, context }));
        } else {
            // A stand-in forgets the write, unless it would go on showing and folding the hints that the write replaces.
            let key = &self.request.key;
            if !is_discarded && !matches!(self.replica.fetch_hinted(key), Ok(None)) {
                // This fails only if the range has ended, which has made hints of the deltas.
                let _ = self.replica.store_hints(key, &applied.record.deltas, 1);
            }
            hidden.end();
        }
        let (index, fallback) = match strong.met_rung {
            Some((index, _)) => (index, None),
            None => (rungs.first().map_or(0, |rung| rung.index), applied.record.fallback),
        };
        // The leader is listed first. If its followers are a majority, they may have committed without its disk.
        let unconfirmed = usize::from(outcome.replicas.len() > self.placement.majority());
        let primaries = outcome.replicas.iter().skip(unconfirmed).copied().map(NodeId).collect();
        let acks = Acks { primaries, stand_ins: Vec::new() };
        let met = Some((MetRung { index, fallback, is_committed: true }, acks));
        LocalCopy { strong, met, ..LocalCopy::new(applied, Duration::ZERO) }
    }

    /// Stores a proposed write outside the log, and waits until other nodes may see it.
    async fn fall_back(
        &self,
        write: LoggedWrite<'_>,
        outcome: &LadderOutcome,
        rungs: &[FeasibleRung],
        mut log: LogResult,
    ) -> Result<Routed, EventualError> {
        probe!("route: write fell back from the log");
        let LoggedWrite { mut applied, mut deltas, hidden, strong, .. } = write;
        let is_incomplete = write.needs_marks
            && strong.met_rung.is_none()
            && applied.record.fallback == Some(Fallback::Primaries);
        let mut read = None;
        if let Some(rung) = rungs.iter().find(|rung| is_incomplete && rung.required > 1)
            && !(rung.strict && is_planted(Bug::BlindStrictWrite))
        {
            read = self.read_after_attempt(applied.record.dot, rung.deadline).await;
        }
        if let Some((read, delta)) = read.as_ref().zip(deltas.pop()) {
            let is_ordered = log == LogResult::Committed && outcome.is_linearizable;
            log = self.replace_earlier(&mut applied, delta, read, BlindAttempt { log, is_ordered });
        }
        let is_defeated = read.is_some() && applied.record.fallback == Some(Fallback::Primaries);

        let started = Instant::now();
        if !write.is_repeated {
            self.writer.retries.end(self.request, self.placement, Some(applied.record.clone()));
        }
        let (mut applied, durability) = self.publish_delta(applied)?;
        hidden.end();
        let memory = rungs.iter().all(|rung| rung.memory);
        let pending_sync = self.await_sync(&applied, durability, memory).await?;
        if let Some(read) = read {
            applied.state.join(&read.state);
        }
        if strong.met_rung.is_some() {
            self.add_logged_result(&mut applied, outcome, &strong)?;
        }
        let copy = LocalCopy::new(applied, started.elapsed());
        Ok(Routed::Copy(Box::new(LocalCopy {
            strong,
            log,
            is_defeated,
            memory,
            pending_sync,
            ..copy
        })))
    }

    /// Stores the deltas of a write in transit in the overlay, or as hints.
    pub(super) fn publish_delta(
        &self,
        applied: AppliedWrite,
    ) -> Result<(AppliedWrite, Durability), EventualError> {
        match self.store_again(applied.record) {
            Ok((stored, durability)) => {
                Ok((AppliedWrite { replayed: applied.replayed, ..stored }, durability))
            }
            // The write is in transit, so it still takes effect.
            Err(error) => {
                let (range, reason) = (self.request.range, error.to_string());
                Err(EventualError::NotCommitted { range, reason })
            }
        }
    }
}
