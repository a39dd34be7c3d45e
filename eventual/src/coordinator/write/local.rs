//! Stores a write at its coordinator. A retry reuses the deltas of its earlier attempt.
//!
//! Not here: planning the deltas of a new write (`planning`).

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal::Store;
use quorate_types::causal::{
    Actor, Attempt, Delta, Dot, KeyState, Part, PlannedDelta, Update, WriteTag,
    missing_concurrent_deltas,
};

use crate::attempts::KnownAttempt;
use crate::coordinator::write::Writer;
use crate::coordinator::write::planning::{PlanInput, plan_write, repeat_state};
use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::replica::log_entry::Step;
use crate::replica::{
    Issuer, LocalWrite, NO_FOLDS, PendingFlush, PlanBasis, Replica, Stage, SyncHandle,
    WriteMetadata,
};
use crate::request::{AppliedRecord, AppliedWrite, AttemptKind, Fallback, Removal, WriteRequest};
use crate::retries::SearchResult;
use quorate_types::{Timestamp, probe};

/// One attempt of a write at its coordinator.
pub(super) struct LocalWriter<'a> {
    pub(super) writer: &'a Writer,
    pub(super) request: &'a WriteRequest,
    pub(super) placement: &'a RangePlacement,
    pub(super) replica: &'a Arc<Replica>,
    /// The key's state on other replicas.
    pub(super) known: &'a KeyState,
    pub(super) search: &'a SearchResult,
    pub(super) tag: Option<WriteTag>,
    /// See [`PlanInput::cutoff`].
    pub(super) cutoff: Option<Timestamp>,
    pub(super) is_primary: bool,
    pub(super) required_copies: u8,
    /// Why `known` may be incomplete.
    pub(super) fallback: Option<Fallback>,
}

/// The progress of a stored write to the coordinator's disk; see `LocalWrite`.
pub(super) struct Durability {
    pub(super) folds: bool,
    pub(super) flush: PendingFlush,
    pub(super) synced: SyncHandle,
}

/// What a new write reads before it takes the replica's lock.
struct EarlyReads {
    /// Whether the write adds amounts to a counter.
    has_amounts: bool,
    /// See [`PlanInput::committed`].
    committed: KeyState,
    /// See [`PlanInput::lead`].
    lead: Duration,
}

/// What the record of a new write takes from its plan.
#[derive(Default)]
struct PlanNotes {
    fallback: Option<Fallback>,
    removal: Option<Removal>,
    /// The view, if the log may need some of its values.
    planned_from: Option<KeyState>,
}

/// Plans deltas from a key's state.
type Planner<'a> = &'a mut dyn FnMut(&KeyState, Issuer) -> Result<Vec<PlannedDelta>, EventualError>;

/// A write that is about to wait for the log.
#[allow(clippy::large_enum_variant)] // it is matched at once
pub(super) enum Planned {
    /// It is in transit, with these deltas.
    New(AppliedWrite, Vec<Delta>, Durability),
    /// This coordinator has had an earlier attempt.
    Earlier(AppliedRecord),
}

/// The result of storing a write.
pub(super) type Stored = Result<(AppliedWrite, Durability), EventualError>;

impl LocalWriter<'_> {
    /// Stores the write in the view, or as hints.
    pub(super) fn store(&self) -> Stored {
        let request = self.request;
        if let Update::Assigned(deltas) = &request.update {
            return self.store_again(AppliedRecord::assigned(deltas)?);
        }
        let (retries, placement) = (&self.writer.retries, self.placement);
        if let Some(earlier) = retries.begin(request, placement, self.search)? {
            probe!("retry: coordinator repeated its own attempt");
            return self.store_again(earlier);
        }
        let stored = self.store_new();
        retries.end(request, placement, stored.as_ref().ok().map(|it| it.0.record.clone()));
        stored
    }

    /// Plans a write, gives its deltas new dots, and stores them in the view or as hints.
    fn store_new(&self) -> Stored {
        let LocalWriter { request, replica, required_copies, .. } = *self;
        self.store_planned(false, |plan, stamp| {
            if self.is_primary {
                replica.write(&request.key, plan, stamp)
            } else {
                replica.write_hints(&request.key, required_copies, plan, stamp)
            }
        })
    }

    /// Plans a new write, gives it its dots, and adds it to the writes in transit.
    pub(super) fn store_in_transit(
        &self,
        stage: Stage,
        fallback: Option<Fallback>,
    ) -> Result<Planned, EventualError> {
        let LocalWriter { writer, request, placement, replica, .. } = *self;
        if let Some(earlier) = writer.retries.begin(request, placement, self.search)? {
            return Ok(Planned::Earlier(earlier));
        }
        let basis = match request.update {
            _ if !self.is_primary => PlanBasis::Hints,
            Update::Put(_) if request.seen.is_none() && self.cutoff.is_none() => PlanBasis::Dots,
            _ => PlanBasis::View,
        };
        let mut deltas = Vec::new();
        let mut stored = self.store_planned(!request.strong.is_empty(), |plan, stamp| {
            let (written, is_first);
            (written, deltas, is_first) =
                replica.write_in_transit(&request.key, basis, stage, plan, stamp)?;
            if is_first {
                writer.transit.start(replica);
            }
            Ok(written)
        });
        if let Ok((applied, _)) = &mut stored {
            applied.record.fallback = applied.record.fallback.max(fallback);
        }
        writer.retries.end(request, placement, stored.as_ref().ok().map(|it| it.0.record.clone()));
        stored.map(|(applied, durability)| Planned::New(applied, deltas, durability))
    }

    /// Records an attempt that no replication announces.
    pub(super) fn remember(&self, applied: &AppliedWrite, deltas: &[Delta], copies: u8) {
        let record = &applied.record;
        if let Some((tag, delta)) = self.tag.zip(deltas.first()).filter(|_| !record.is_repetition) {
            let attempt = KnownAttempt {
                dot: delta.dot,
                copies,
                fallback: Fallback::to_code(record.fallback),
                has_deleted_key: record.removal == Some(Removal::All),
                is_retry: delta.attempt.is_some_and(|it| it.is_retry()),
            };
            self.writer.retries.attempts.record(&self.request.key, tag, attempt);
        }
    }

    /// Calls `write`, which must plan the deltas under the replica's lock and store them. `is_ladder`: the log will be
    /// asked to order them.
    fn store_planned(
        &self,
        is_ladder: bool,
        write: impl FnOnce(Planner<'_>, WriteMetadata) -> Result<LocalWrite, EventualError>,
    ) -> Stored {
        let LocalWriter { writer, request, known, .. } = *self;
        let early = self.read_early()?;
        let mut notes = PlanNotes::default();
        let mut plan = |stored: &KeyState, issuer| {
            let deltas;
            (deltas, notes) = self.plan_locked(&early, stored, issuer, is_ladder)?;
            Ok(deltas)
        };
        let mut written = write(&mut plan, self.stamp())?;
        writer.host.options.witness.observe(request.range, &request.key, &written.deltas);
        if !known.context().is_empty() {
            written.state.join(known);
        }
        let prerequisites = match notes.planned_from {
            Some(view) => self.prerequisites(&view, &written.deltas)?,
            None => Vec::new(),
        };
        let mut applied = AppliedWrite {
            record: AppliedRecord {
                dot: written.dot,
                deltas: written.deltas,
                prerequisites,
                removal: notes.removal,
                is_ladder,
                fallback: notes.fallback,
                required_copies: self.required_copies,
                is_repetition: false,
            },
            dots: written.dots,
            state: written.state,
            replayed: false,
        };
        if let SearchResult::Found(found) = self.search {
            self.report_found(&mut applied, found.attempt);
        }
        let LocalWrite { folds, flush, synced, .. } = written;
        Ok((applied, Durability { folds, flush, synced }))
    }

    /// The metadata of the write's deltas. A retry that may have been applied before must look neither newer than the
    /// writes after its first attempt, nor older than those before.
    fn stamp(&self) -> WriteMetadata {
        let request = self.request;
        let (mut timestamp, is_retry) = match (self.search, request.attempt) {
            _ if !request.update.is_repeatable() => (request.timestamp, false),
            (SearchResult::Unconfirmed, AttemptKind::Retry(times)) => (times.timestamp, true),
            (search, _) => (request.timestamp, matches!(search, SearchResult::Denied)),
        };
        let delay_ms = request.timestamp.saturating_duration_since(timestamp).as_millis() + 1;
        let delay_ms = if is_retry { u32::try_from(delay_ms).unwrap_or(u32::MAX) } else { 0 };
        let mut attempt = self.tag.map(|tag| Attempt { tag, delay_ms, read_at: request.read_at });
        if request.stores_tombstone() {
            // Two copies of a delete do no harm, but a delayed one must not hide the values that it keeps.
            (attempt, timestamp) = (None, timestamp.min(request.sent_at.unwrap_or(timestamp)));
        }
        WriteMetadata { timestamp, expiry: request.expiry, author: request.author, attempt }
    }

    /// Makes a repetition of a key's state report the attempt that has taken effect.
    fn report_found(&self, applied: &mut AppliedWrite, found: KnownAttempt) {
        let record = &mut applied.record;
        (record.dot, record.is_repetition, applied.replayed) = (found.dot, true, true);
        if found.dot.actor != Actor::LOG {
            applied.dots.insert(found.dot);
        }
        let has_read_less = self.required_copies > found.copies.max(1);
        record.fallback =
            Fallback::from_code(found.fallback).max(has_read_less.then_some(Fallback::Primaries));
        if self.request.update == Update::Delete {
            let none = Removal::ValueRemains;
            record.removal = Some(if found.has_deleted_key { Removal::All } else { none });
        }
    }

    fn read_early(&self) -> Result<EarlyReads, EventualError> {
        let LocalWriter { writer, request, placement, .. } = *self;
        let has_amounts = placement.policy.has_counters() && !request.update.is_repeatable();
        let committed = if self.cutoff.is_some() && !request.session.awaited.dots.is_empty() {
            self.committed_key()?
        } else {
            KeyState::default()
        };
        // Only increments and deletes depend on which values have expired.
        let lead = if has_amounts || request.update == Update::Delete {
            writer.host.peers.expiry_clock().lead
        } else {
            Duration::ZERO
        };
        Ok(EarlyReads { has_amounts, committed, lead })
    }

    /// Plans the deltas under the replica's lock, and registers their dots before any reader can see them.
    fn plan_locked(
        &self,
        early: &EarlyReads,
        stored: &KeyState,
        issuer: Issuer,
        is_ladder: bool,
    ) -> Result<(Vec<PlannedDelta>, PlanNotes), EventualError> {
        let LocalWriter { writer, request, placement, required_copies, .. } = *self;
        let Issuer { actor, last, .. } = issuer;
        let view = self.planning_view(early, stored);
        let may_fold = early.has_amounts && !is_ladder && !writer.folds.is_deferred(&view, actor);
        let input = PlanInput {
            request,
            placement,
            view: &view,
            committed: &early.committed,
            cutoff: self.cutoff,
            issuer: if may_fold { issuer } else { Issuer { fold_floor: NO_FOLDS, ..issuer } },
            lead: early.lead,
            required_copies,
        };
        let plan = match self.search {
            SearchResult::Found(found) => repeat_state(&found.state),
            _ => plan_write(&input, || self.committed_key())?,
        };
        if is_ladder && early.has_amounts {
            let dots = (last + 1..).map(|counter| Dot::new(actor, counter)).zip(&plan.deltas);
            let amounts = dots.filter(|(_, it)| it.value.as_ref().is_some_and(Part::is_amount));
            writer.folds.add_undecided(&request.key, &amounts.map(|(dot, _)| dot).collect());
        }
        let notes = PlanNotes {
            fallback: self.fallback.max(plan.keeps_later_values.then_some(Fallback::Retry)),
            removal: plan.removal,
            planned_from: plan.needs_prerequisites.then(|| view.into_owned()),
        };
        Ok((plan.deltas, notes))
    }

    /// The local state joined with that of other replicas, without the amounts that must not be folded.
    fn planning_view<'a>(&self, early: &EarlyReads, stored: &'a KeyState) -> Cow<'a, KeyState> {
        let LocalWriter { writer, request, known, .. } = *self;
        let mut view = Cow::Borrowed(stored);
        if !known.context().is_empty() {
            view.to_mut().join(known);
        }
        if early.has_amounts {
            view = writer.folds.without_undecided(&request.key, view);
        }
        view
    }

    /// Stores deltas that already have dots. Changes nothing if they are present.
    pub(super) fn store_again(&self, mut record: AppliedRecord) -> Stored {
        let (replica, key) = (self.replica, &self.request.key);
        let deltas = decode_all(&record.deltas)?;
        if self.request.is_from_client() && self.required_copies > record.required_copies {
            record.fallback = Some(Fallback::Primaries);
        }
        let synced = if self.is_primary {
            replica.submit_step(&Step::accept(key.clone(), record.deltas.clone()))?
        } else {
            replica.store_hints(key, &record.deltas, self.required_copies)?
        };
        let applied = self.repeated(record, &deltas)?;
        Ok((applied, Durability { folds: false, flush: PendingFlush::default(), synced }))
    }

    /// This coordinator's earlier attempt and its deltas, without storing them again.
    pub(super) fn recall(
        &self,
        record: AppliedRecord,
    ) -> Result<(AppliedWrite, Vec<Delta>), EventualError> {
        let deltas = decode_all(&record.deltas)?;
        Ok((self.repeated(record, &deltas)?, deltas))
    }

    /// Describes a write whose deltas already have dots, with the key's current state.
    fn repeated(
        &self,
        record: AppliedRecord,
        deltas: &[Delta],
    ) -> Result<AppliedWrite, EventualError> {
        let (replica, key) = (self.replica, &self.request.key);
        let mut state = if self.is_primary {
            replica.key_state(key)?
        } else {
            replica.fetch_hinted(key)?.unwrap_or_default()
        };
        state.join_deltas(deltas);
        state.join(self.known);
        // The client has not seen the values that have replaced its own, so its context must not cover them.
        if let ([delta], Update::Put(_) | Update::Delete) = (deltas, &self.request.update)
            && !record.is_repetition
            && !state.is_live(delta.dot)
        {
            probe!("retry: value already replaced");
            state = delta.state();
        }
        let dots = deltas.iter().map(|delta| delta.dot).chain([record.dot]);
        let dots = dots.filter(|dot| dot.actor != Actor::LOG).collect();
        Ok(AppliedWrite { record, dots, state, replayed: true })
    }

    /// The message that replicates the write.
    pub(super) fn to_store(&self, applied: &AppliedWrite) -> Store {
        let (request, record) = (self.request, &applied.record);
        let tag = self.tag.filter(|_| !record.is_repetition);
        Store {
            holders_wanted: u32::from(self.required_copies),
            tag: tag.map_or(0, WriteTag::get),
            ..record.to_store(request.key.clone())
        }
    }

    /// The committed state of the key. It is empty while the range has no open replica here: failing a
    /// stored write because its range just ended would cause a duplicate.
    pub(super) fn committed_key(&self) -> Result<KeyState, EventualError> {
        match self.writer.host.committed_state.committed(self.request.range, &self.request.key) {
            Err(EventualError::NoRange(_) | EventualError::Filling(_)) => Ok(KeyState::default()),
            committed => Ok(committed?.unwrap_or_default().0),
        }
    }

    /// The values that the log may need before it can apply these deltas, according to the local committed
    /// state.
    fn prerequisites(
        &self,
        view: &KeyState,
        deltas: &[Bytes],
    ) -> Result<Vec<Bytes>, EventualError> {
        let committed = self.committed_key()?;
        let missing = missing_concurrent_deltas(
            self.placement.policy,
            view,
            committed.context(),
            &decode_all(deltas)?,
        );
        Ok(missing.iter().map(Delta::encode).collect())
    }
}

/// Decodes the deltas of a write.
pub(super) fn decode_all(deltas: &[Bytes]) -> Result<Vec<Delta>, EventualError> {
    deltas.iter().map(|delta| Ok(Delta::decode(delta)?)).collect()
}
