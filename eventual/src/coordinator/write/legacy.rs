//! Writes in a cluster that has not reached version 11. No other cluster runs this code.

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::internal::LadderOutcome;
use quorate_types::causal::{Delta, Dot, Dots, KeyState, Update, WriteError};
use quorate_types::{Copies, invariant};

use crate::coordinator::write::Writer;
use crate::coordinator::write::local::{LocalWriter, Stored, decode_all};
use crate::coordinator::write::proposal::NOT_ORDERED;
use crate::coordinator::write::rungs::StrongOutcome;
use crate::dependencies::{Proposal, RangePlacement};
use crate::error::EventualError;
use crate::legacy::KeyWriter;
use crate::mixed::RaftLogs;
use crate::mixed::propose::TOO_LARGE;
use crate::quorum::Targets;
use crate::replica::log_entry::Step;
use crate::request::{AppliedRecord, AppliedWrite, Removal, WriteRequest, WriteResult};
use crate::wire::dots_from_wire;

/// Tries the strong rungs of a ladder before version 10. The log only commits the deltas that the coordinator has already published.
pub(super) async fn try_strong_rungs(
    logs: &RaftLogs,
    request: &WriteRequest,
    record: &AppliedRecord,
) -> StrongOutcome {
    let mut strong = StrongOutcome::default();
    if !record.fits_log_entry() {
        strong.fail_rest(request, TOO_LARGE);
        return strong;
    }
    let proposal = Proposal::Tentative { key: request.key.clone(), deltas: record.log_deltas() };
    for (index, deadline) in request.strong.iter().enumerate() {
        // Boxed, to keep the future of a write without strong rungs small.
        match Box::pin(logs.propose(request.range, &proposal, *deadline)).await {
            Ok(revision) => {
                strong.met_rung = Some((index, revision));
                return strong;
            }
            Err(error) => strong.failed.push(error.reason()),
        }
    }
    strong
}

/// Why a write without eventual rungs cannot be placed. A linearizable update has only a strong rung.
pub(super) fn no_eventual_rung(
    request: &WriteRequest,
    placement: &RangePlacement,
    targets: &Targets,
) -> EventualError {
    match placement.holders.required_copies(Copies::Quorum) {
        Ok(required) => EventualError::Unreachable {
            range: request.range,
            required,
            reachable: placement.holders.primaries.len() - targets.missing.len(),
            missing: targets.missing.clone(),
        },
        Err(error) => error.into(),
    }
}

impl LocalWriter<'_> {
    /// Tries the strong rungs of a ladder in version 10, and stores the write for replication. Until the log responds,
    /// its deltas are hints that are not delivered.
    pub(super) async fn run_ladder(&self, strong: &mut StrongOutcome) -> Stored {
        let request = self.request;
        if let Some(reason) = self.reason_to_skip().await? {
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
            self.report_committed(&mut applied, &outcome, strong)?;
        }
        Ok((applied, durability))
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
        strong: &StrongOutcome,
    ) -> Result<(), EventualError> {
        if !self.placement.policy.is_typed() && self.request.seen.is_none() {
            applied.state = KeyState::default();
            applied.state.join_deltas(&decode_all(&applied.record.deltas)?);
        }
        if self.request.update == Update::Delete && self.request.seen.is_none() {
            let none = Removal::NoValue(Dots::new());
            applied.record.removal =
                Some(if outcome.has_deleted_key { Removal::All } else { none });
        }
        self.add_logged_result(applied, outcome, strong)
    }
}

impl KeyWriter for Writer {
    fn local_state(&self, key: &Bytes) -> Result<Option<KeyState>, EventualError> {
        let Some(range) = self.host.placements.range_of(key) else {
            return Ok(None);
        };
        let replica = self.replicas.get(range)?;
        if self.host.placement(range)?.holders.is_primary(self.host.node) {
            replica.key_state(key).map(Some)
        } else {
            self.reader.read_hints(&replica, key)
        }
    }

    fn submit<'a>(
        &'a self,
        request: &'a WriteRequest,
    ) -> BoxFuture<'a, Result<WriteResult, EventualError>> {
        Box::pin(self.write(request))
    }
}
