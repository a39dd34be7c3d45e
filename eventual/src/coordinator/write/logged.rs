//! Puts and deletes on a healthy `mixed` range: the log carries the write, and no overlay gets a row.
//!
//! The coordinator gives the write its dot, as always. A ladder or a write of a majority then waits for its own log
//! entry, and a write at `one` only for the local WAL. If the log does not commit the delta in time, the coordinator
//! stores and replicates **the same delta**, so the two paths never make two writes.
//!
//! A *blind* write skips the read of its key, because the entry replaces all committed values. That suffices unless a
//! majority has stored a write outside the log, which the replicas' overlay marks show (`replica::mark`). If it does not
//! suffice, or the log does not respond, the write reads afterwards (`blind_writes`).
//!
//! Not here: the batches of writes at `one` (`batches`), and the ladders of all other ranges (`ladder`).

use std::sync::Arc;

use quorate_proto::internal::LadderOutcome;
use quorate_types::causal::{Delta, Dot, MARK_UNABSORBED, Update};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Copies, NodeId, probe};
use tokio::time::Instant;

use crate::attempts::{COPIES_MAX, KnownAttempt};
use crate::coordinator::write::blind::BlindAttempt;
use crate::coordinator::write::local::{Durability, LocalWriter};
use crate::coordinator::write::rungs::{FeasibleRung, LogResult, MetRung, StrongOutcome};
use crate::coordinator::write::{LocalCopy, PlacedWrite, Writer};
use crate::error::EventualError;
use crate::mixed::LogAttempt;
use crate::quorum::Acks;
use crate::replica::{Replica, Stage};
use crate::request::{AppliedWrite, Fallback, Removal, WriteRequest};
use crate::retries::SearchResult;
use crate::wire::dots_from_wire;

/// A larger value at `one` takes the Dynamo path, because it would delay the rest of its batch.
const BATCHED_VALUE_MAX_BYTES: usize = 256 << 10;

/// How a write travels. A write that must start again takes a later route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Route {
    /// In a batch of writes at `one`.
    Batched,
    /// In its own log entry, as a blind write: without reading the key on other nodes.
    Blind,
    /// In its own log entry, after reading what its level requires.
    Logged,
    /// To the overlays or records of the holders.
    Dynamo,
}

/// The result of storing a write.
pub(super) enum Routed {
    Copy(Box<LocalCopy>),
    /// It has had no effect, and must start again on this route or a later one.
    Again(Route),
    /// It has had no effect, because the log has another attempt.
    Duplicate,
}

/// A write that waits for the log. If its request is cancelled, it takes the Dynamo path.
struct ProposedWrite<'a> {
    replica: &'a Replica,
    dot: Option<Dot>,
}

impl ProposedWrite<'_> {
    fn advance(mut self, stage: Stage, delta: Delta) {
        self.dot = None;
        self.replica.advance_write(delta.dot, stage, Some(delta));
    }

    fn end(mut self) {
        self.dot.take().into_iter().for_each(|dot| self.replica.end_transit(dot));
    }
}

impl Drop for ProposedWrite<'_> {
    fn drop(&mut self) {
        if let Some(dot) = self.dot {
            self.replica.advance_write(dot, Stage::Failed, None);
        }
    }
}

impl Writer {
    /// Moves on the writes that a replica has recovered from a crash, if there are any.
    pub(crate) fn resume_in_transit(&self, replica: &Arc<Replica>) {
        if replica.claim_in_transit() {
            self.transit.start(replica);
        }
    }

    /// The first route, from `earliest` on, that a write can take.
    pub(super) fn route(
        &self,
        request: &WriteRequest,
        placed: &PlacedWrite,
        search: &SearchResult,
        earliest: Route,
    ) -> Route {
        let PlacedWrite { placement, replica, rungs, .. } = placed;
        let Some(first) = rungs.first().filter(|_| placement.is_log_first()) else {
            return Route::Dynamo;
        };
        if earliest == Route::Dynamo
            || !self.host.options.log_first
            || !matches!(request.update, Update::Put(_) | Update::Delete)
            || matches!(search, SearchResult::Found(_))
            || !placement.holders.is_primary(self.host.node)
            || !self.logs.is_reachable(request.range, placement)
            || !replica.is_filled()
        {
            return Route::Dynamo;
        }
        let is_first = matches!(search, SearchResult::First);
        let is_repeated = |(id, _)| self.retries.has_coordinated(request.range, placement, id);
        if !is_first && request.request_id.is_some_and(is_repeated) {
            return Route::Dynamo;
        }
        if request.strong.is_empty() && rungs.iter().all(|rung| rung.copies == Copies::One) {
            let leader = self.host.committed_state.leader(request.range);
            // Other nodes recognise a resent put by its value's tag. Only replication tells them of a delete.
            let may_wait = is_first
                && request.update != Update::Delete
                && leader.is_some_and(|leader| self.host.peers.distance(leader).is_zero())
                && request.update.value_bytes() <= BATCHED_VALUE_MAX_BYTES
                && replica.can_queue_write();
            return if may_wait { Route::Batched } else { Route::Dynamo };
        }
        // More copies than a majority need replication, which must not wait for the commit.
        let is_majority = |rung: &FeasibleRung| {
            placement.is_log_majority(rung.copies) && rung.required == placement.majority()
        };
        if request.strong.is_empty() && (first.memory || !is_majority(first)) {
            return Route::Dynamo;
        }
        // A strict rung insists on its primaries even if it falls back, and the log does not know what only a
        // minority has.
        let may_be_blind = |rung: &FeasibleRung| {
            rung.copies == Copies::One
                || is_majority(rung)
                    && (!rung.strict || is_planted(Bug::BlindStrictWrite))
                    && (replica.mark() != MARK_UNABSORBED || is_planted(Bug::OverlayMarksIgnored))
        };
        let is_blind = earliest <= Route::Blind
            && is_first
            && request.seen.is_none()
            && request.sent_at.is_none()
            && rungs.iter().all(may_be_blind);
        if is_blind { Route::Blind } else { Route::Logged }
    }
}

impl LocalWriter<'_> {
    /// Stores a write at `one` as a hint, and queues it for the log.
    pub(super) async fn store_batched(
        &self,
        rungs: &[FeasibleRung],
    ) -> Result<Routed, EventualError> {
        let started = Instant::now();
        let Some((applied, delta, durability)) =
            self.store_in_transit(Stage::Queued, self.fallback)?
        else {
            return Ok(Routed::Again(Route::Dynamo));
        };
        self.remember(&applied, &delta, 1);
        let memory = rungs.iter().all(|rung| rung.memory);
        if self.await_sync(&applied, durability, memory).await?.is_some() {
            probe!("route: batched write replicated for a slow disk");
            // The disk is slow, so other nodes must acknowledge the write.
            let (applied, Durability { synced, .. }) = self.publish_delta(applied)?;
            let copy = LocalCopy::new(applied, started.elapsed());
            return Ok(Routed::Copy(Box::new(LocalCopy { pending_sync: Some(synced), ..copy })));
        }
        let index = rungs.first().map_or(0, |rung| rung.index);
        let met = MetRung { index, fallback: applied.record.fallback, is_committed: false };
        let acks = Acks { primaries: vec![self.writer.host.node], stand_ins: Vec::new() };
        let copy = LocalCopy::new(applied, started.elapsed());
        Ok(Routed::Copy(Box::new(LocalCopy { met: Some((met, acks)), ..copy })))
    }

    /// Proposes a write to the log, and stores it for replication unless that has met its level.
    pub(super) async fn store_logged(
        &self,
        rungs: &[FeasibleRung],
        is_blind: bool,
    ) -> Result<Routed, EventualError> {
        let needs_marks = is_blind && self.required_copies > 1;
        // Until the log has committed it or it has read a majority, a blind write may not replace what that has.
        let fallback = self.fallback.max(needs_marks.then_some(Fallback::Primaries));
        let Some((mut applied, mut delta, _)) = self.store_in_transit(Stage::Proposed, fallback)?
        else {
            return Ok(Routed::Again(Route::Dynamo));
        };
        let proposed = ProposedWrite { replica: self.replica, dot: Some(delta.dot) };
        let mut strong = StrongOutcome::default();
        let outcome = self.propose_write(&applied, rungs, needs_marks, &mut strong).await?;

        let is_rejected = outcome.revision == 0 && !outcome.replicas.is_empty();
        let must_read = outcome.is_declined || needs_marks && is_rejected && !outcome.is_reused;
        let is_duplicate = outcome.has_other_dots && !outcome.may_be_shown;
        let is_discarded = (must_read || is_duplicate || outcome.is_reused)
            && self.writer.retries.try_forget(self.request, self.placement);
        let is_committed = outcome.revision != 0 && (is_discarded || !outcome.has_other_dots);
        applied.replayed = outcome.is_replayed && outcome.has_other_dots;
        if is_committed {
            self.record_commit(&mut applied, &mut delta, &outcome, needs_marks)?;
            self.add_logged_siblings(&mut applied, &outcome)?;
        }
        let is_incomplete = applied.record.fallback == Some(Fallback::Primaries)
            && needs_marks
            && !is_discarded
            && strong.met_rung.is_none();
        // After an election, the leader may not know which followers have the entry. A receipt must name them.
        let has_copies =
            strong.met_rung.is_some() || outcome.replicas.len() >= self.placement.majority();
        let met = self
            .rung_met_by_log(&applied, rungs, &strong)
            .filter(|_| is_committed && has_copies && !is_incomplete);
        if is_discarded {
            proposed.advance(Stage::Queued, Delta::no_op(delta.dot));
            if outcome.is_reused {
                return Err(EventualError::RequestIdReused);
            }
            if met.is_none() {
                return Ok(if must_read {
                    probe!("route: blind write must read first");
                    Routed::Again(Route::Logged)
                } else {
                    Routed::Duplicate
                });
            }
        } else if met.is_some() {
            self.writer.retries.end(self.request, self.placement, Some(applied.record.clone()));
            let has_no_fallback = applied.record.fallback.is_none();
            self.remember(&applied, &delta, if has_no_fallback { COPIES_MAX } else { 1 });
            proposed.advance(Stage::Committed, delta);
        } else {
            probe!("route: write fell back from the log");
            let mut log = match (is_committed, is_rejected || !self.request.strong.is_empty()) {
                (true, _) => LogResult::Committed,
                (false, true) => LogResult::Unknown,
                (false, false) => LogResult::Unavailable,
            };
            let mut read = None;
            if let Some(rung) = rungs.iter().find(|rung| is_incomplete && rung.required > 1)
                && !(rung.strict && is_planted(Bug::BlindStrictWrite))
            {
                read = Box::pin(self.read_after_attempt(delta.dot, rung.deadline)).await;
            }
            if let Some(read) = &read {
                let is_ordered = is_committed && outcome.is_linearizable;
                log = self.replace_earlier(
                    &mut applied,
                    delta,
                    read,
                    BlindAttempt { log, is_ordered },
                );
            }
            let is_defeated =
                read.is_some() && applied.record.fallback == Some(Fallback::Primaries);
            let mut copy = Box::pin(self.fall_back(applied, proposed, rungs)).await?;
            if let Some(read) = read {
                copy.applied.state.join(&read.state);
            }
            return Ok(Routed::Copy(Box::new(LocalCopy { strong, log, is_defeated, ..copy })));
        }
        // The leader is listed first. If its followers are a majority, they may have committed without its disk.
        let unconfirmed = usize::from(outcome.replicas.len() > self.placement.majority());
        let primaries = outcome.replicas.iter().skip(unconfirmed).copied().map(NodeId).collect();
        let met = met.map(|met| (met, Acks { primaries, stand_ins: Vec::new() }));
        let copy = LocalCopy::new(applied, std::time::Duration::ZERO);
        Ok(Routed::Copy(Box::new(LocalCopy { strong, met, ..copy })))
    }

    /// Tries the strong rungs, or else the log in place of the first eventual rung. Returns the default outcome if the
    /// log did not respond.
    async fn propose_write(
        &self,
        applied: &AppliedWrite,
        rungs: &[FeasibleRung],
        needs_marks: bool,
        strong: &mut StrongOutcome,
    ) -> Result<LadderOutcome, EventualError> {
        let LocalWriter { writer, request, placement, .. } = *self;
        let Some(rung) = rungs.first().filter(|_| request.strong.is_empty()) else {
            return self.try_rungs(&applied.record, strong).await;
        };
        // Half of the time is left for the Dynamo path, or a quarter while the log is responding slowly.
        let (now, latency) = (Instant::now(), &self.replica.log_latency);
        let remaining = rung.deadline - now;
        let usual = writer.host.step_timeout_max(placement).min(remaining / 2);
        let deadline = now + latency.timeout(usual).min(remaining * 3 / 4);
        let attempt =
            LogAttempt { is_blind: needs_marks, ..self.log_attempt(&applied.record, true) };
        let asked = writer.logs.attempt(request.range, placement, &attempt, deadline);
        let outcome = writer.logs.while_reachable(request.range, asked).await.and_then(Result::ok);
        latency.record(outcome.as_ref().map(|_| now.elapsed()));
        Ok(outcome.unwrap_or_default())
    }

    /// Updates a write with what the log has done.
    fn record_commit(
        &self,
        applied: &mut AppliedWrite,
        delta: &mut Delta,
        outcome: &LadderOutcome,
        needs_marks: bool,
    ) -> Result<(), EventualError> {
        if needs_marks {
            let is_complete = outcome.is_linearizable && !outcome.is_replayed;
            let is_ordered = !self.request.strong.is_empty() || outcome.has_other_dots;
            let may_miss = outcome.may_miss_write && !is_planted(Bug::OverlayMarksIgnored);
            if is_complete && !may_miss || is_ordered && outcome.is_linearizable {
                applied.record.fallback = self.fallback;
            }
        }
        let replaced = dots_from_wire(&outcome.replaced)?;
        // If the log knew the dot, the entry has had no effect.
        if self.request.seen.is_some() || !outcome.is_linearizable || replaced.contains(delta.dot) {
            return Ok(());
        }
        // A delete may also remove a tentative value that the log does not have.
        let has_deleted = outcome.has_deleted_key
            || applied.record.removal == Some(Removal::All)
                && !outcome.is_replayed
                && !delta.context.is_subset(&replaced);
        if delta.context.union(&replaced) {
            applied.record.deltas = vec![delta.encode()];
        }
        applied.state = delta.state();
        if self.request.update == Update::Delete {
            let none = Removal::NoValue(delta.context.clone());
            applied.record.removal = Some(if has_deleted { Removal::All } else { none });
        }
        Ok(())
    }

    /// The rung that a committed write has met.
    fn rung_met_by_log(
        &self,
        applied: &AppliedWrite,
        rungs: &[FeasibleRung],
        strong: &StrongOutcome,
    ) -> Option<MetRung> {
        if let Some((index, _)) = strong.met_rung {
            return Some(MetRung { index, fallback: None, is_committed: true });
        }
        let index = rungs.first().filter(|_| self.request.strong.is_empty())?.index;
        Some(MetRung { index, fallback: applied.record.fallback, is_committed: true })
    }

    /// Stores a proposed write in the overlay, and waits until other nodes may see it.
    async fn fall_back(
        &self,
        applied: AppliedWrite,
        proposed: ProposedWrite<'_>,
        rungs: &[FeasibleRung],
    ) -> Result<LocalCopy, EventualError> {
        let started = Instant::now();
        self.writer.retries.end(self.request, self.placement, Some(applied.record.clone()));
        let (applied, durability) = self.publish_delta(applied)?;
        proposed.end();
        let memory = rungs.iter().all(|rung| rung.memory);
        let pending_sync = self.await_sync(&applied, durability, memory).await?;
        Ok(LocalCopy { memory, pending_sync, ..LocalCopy::new(applied, started.elapsed()) })
    }

    fn publish_delta(
        &self,
        applied: AppliedWrite,
    ) -> Result<(AppliedWrite, Durability), EventualError> {
        match self.store_again(applied.record, None) {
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

    /// Plans a new write, gives it its dot, and adds it to the writes in transit. `None`: this coordinator has had an
    /// earlier attempt.
    fn store_in_transit(
        &self,
        stage: Stage,
        fallback: Option<Fallback>,
    ) -> Result<Option<(AppliedWrite, Delta, Durability)>, EventualError> {
        let LocalWriter { writer, request, placement, .. } = *self;
        if writer.retries.begin(request, placement, self.search)?.is_some() {
            return Ok(None);
        }
        let mut stored = self.plan_in_transit(stage, self.replica);
        if let Ok((applied, ..)) = &mut stored {
            applied.record.fallback = applied.record.fallback.max(fallback);
        }
        writer.retries.end(request, placement, stored.as_ref().ok().map(|it| it.0.record.clone()));
        stored.map(Some)
    }

    fn plan_in_transit(
        &self,
        stage: Stage,
        replica: &Arc<Replica>,
    ) -> Result<(AppliedWrite, Delta, Durability), EventualError> {
        let request = self.request;
        // A put that replaces its whole view needs only the view's dots.
        let needs_values =
            request.update == Update::Delete || request.seen.is_some() || self.cutoff.is_some();
        let mut delta = None;
        let (mut applied, durability) = self.store_planned(None, |plan, stamp| {
            let (written, own, is_first) =
                replica.write_in_transit(&request.key, needs_values, stage, plan, stamp)?;
            delta = Some(own);
            if is_first {
                self.writer.transit.start(replica);
            }
            Ok(written)
        })?;
        applied.record.is_ladder = !request.strong.is_empty();
        let delta = delta.unwrap_or_else(|| Delta::no_op(applied.record.dot));
        Ok((applied, delta, durability))
    }

    /// Records an attempt that no replication announces.
    fn remember(&self, applied: &AppliedWrite, delta: &Delta, copies: u8) {
        if let Some(tag) = self.tag {
            let attempt = KnownAttempt {
                dot: delta.dot,
                copies,
                fallback: Fallback::to_code(applied.record.fallback),
                has_deleted_key: applied.record.removal == Some(Removal::All),
                is_retry: delta.attempt.is_some_and(|it| it.is_retry()),
            };
            self.writer.retries.attempts.record(&self.request.key, tag, attempt);
        }
    }
}
