//! Stores a write at its coordinator. A retry reuses the deltas of its earlier attempt.
//!
//! Not here: planning the deltas of a new write (`planning`).

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal::{Store, WriteAttempt};
use quorate_types::causal::{
    Actor, Delta, Dot, KeyState, Part, PlannedDelta, Update, missing_concurrent_deltas,
};

use crate::coordinator::Writer;
use crate::coordinator::planning::{PlanInput, plan_write};
use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::held_hints::Hold;
use crate::replica::log_entry::Step;
use crate::replica::{PendingFlush, Replica, SyncHandle, WriteMetadata};
use crate::request::{AppliedRecord, AppliedWrite, Fallback, Removal, WriteRequest};
use crate::retries::{AttemptSearch, PlannedAttempt};

/// One attempt of a write at its coordinator.
pub(super) struct LocalWriter<'a> {
    pub(super) writer: &'a Writer,
    pub(super) request: &'a WriteRequest,
    pub(super) placement: &'a RangePlacement,
    pub(super) replica: &'a Arc<Replica>,
    /// The key's state on other replicas.
    pub(super) known: &'a KeyState,
    /// For a retry whose earlier attempt was not found.
    pub(super) search: Option<&'a AttemptSearch>,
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
    /// The view of a primary that stores the write as a hint.
    own_view: Option<KeyState>,
    /// Whether the view includes the amounts that the log has decided.
    sees_log: bool,
    /// See [`PlanInput::lead`].
    lead: Duration,
}

/// What the record of a new write takes from its plan.
#[derive(Default)]
struct PlanNotes {
    fallback: Option<Fallback>,
    removal: Option<Removal>,
    attempt: Option<WriteAttempt>,
    /// The view, if the log may need some of its values.
    planned_from: Option<KeyState>,
}

/// The result of storing a write.
pub(super) type Stored = Result<(AppliedWrite, Durability), EventualError>;

impl LocalWriter<'_> {
    /// Stores the write. With `hold`, it is stored as a hint that is not delivered yet.
    pub(super) fn store(&self, hold: Option<&mut Hold<'_>>) -> Stored {
        let request = self.request;
        if let Update::Assigned(deltas) = &request.update {
            let deltas = deltas.iter().map(Delta::encode).collect();
            let record = AppliedRecord::from_store(Store { deltas, ..Store::default() })?;
            return self.store_again(record, None);
        }
        self.writer.retries.store_once(request, self.placement, |earlier| match earlier {
            Some(record) => self.store_again(record, hold),
            None => self.store_new(hold),
        })
    }

    /// Plans a write, gives its deltas new dots, and stores them.
    fn store_new(&self, hold: Option<&mut Hold<'_>>) -> Stored {
        let LocalWriter { writer, request, placement, replica, known, .. } = *self;
        let is_ladder = hold.is_some();
        let is_in_view = self.is_primary && !is_ladder;
        let early = self.read_early(is_ladder)?;
        let mut notes = PlanNotes::default();
        let plan_deltas = |stored: &KeyState, actor, last| {
            let deltas;
            (deltas, notes) = self.plan_locked(&early, stored, actor, last, hold)?;
            Ok(deltas)
        };
        let stamp = WriteMetadata {
            timestamp: request.timestamp,
            expiry: request.expiry,
            author: request.author,
            identity: request.identity(placement).filter(|_| request.may_restore_value()),
        };
        let mut written = if is_in_view {
            replica.write(&request.key, plan_deltas, stamp)?
        } else {
            let is_visible = |dot| writer.held_hints.is_released(&request.key, dot);
            replica.write_hints(
                &request.key,
                self.required_copies,
                is_visible,
                plan_deltas,
                stamp,
            )?
        };
        writer.host.options.witness.observe(request.range, &request.key, &written.deltas);
        if !known.context().is_empty() {
            written.state.join(known);
        }
        let prerequisites = match notes.planned_from {
            Some(view) => self.prerequisites(&view, &written.deltas)?,
            None => Vec::new(),
        };
        let applied = AppliedWrite {
            record: AppliedRecord {
                dot: written.dot,
                deltas: written.deltas,
                prerequisites,
                removal: notes.removal,
                is_ladder,
                fallback: notes.fallback,
                required_copies: self.required_copies,
            },
            dots: written.dots,
            state: written.state,
            is_in_view,
            replayed: false,
            attempt: notes.attempt.filter(|_| is_ladder).map(Box::new),
            is_discarded: false,
        };
        Ok((
            applied,
            Durability { folds: written.folds, flush: written.flush, synced: written.synced },
        ))
    }

    fn read_early(&self, is_ladder: bool) -> Result<EarlyReads, EventualError> {
        let LocalWriter { writer, request, placement, replica, .. } = *self;
        let has_amounts = placement.policy.has_counters() && !request.update.is_repeatable();
        let committed = if request.sent_at.is_some() && !request.session.awaited.dots.is_empty() {
            self.committed_key()?
        } else {
            KeyState::default()
        };
        // A primary plans from its view even if it stores a hint. Only a fold needs the replica's lock for that.
        let own_view =
            (self.is_primary && is_ladder).then(|| replica.key_state(&request.key)).transpose()?;
        let sees_log = !has_amounts || self.is_primary && replica.is_filled();
        // Only increments and deletes depend on which values have expired.
        let lead = if has_amounts || request.update == Update::Delete {
            writer.host.peers.expiry_clock().lead
        } else {
            Duration::ZERO
        };
        Ok(EarlyReads { has_amounts, committed, own_view, sees_log, lead })
    }

    /// Plans the deltas under the replica's lock, and registers their dots before any reader can see them.
    /// `last` is the last counter that `actor` has issued.
    fn plan_locked(
        &self,
        early: &EarlyReads,
        stored: &KeyState,
        actor: Actor,
        last: u64,
        hold: Option<&mut Hold<'_>>,
    ) -> Result<(Vec<PlannedDelta>, PlanNotes), EventualError> {
        let LocalWriter { writer, request, placement, required_copies, .. } = *self;
        let is_ladder = hold.is_some();
        let view = self.planning_view(early, stored, actor);
        let input = PlanInput {
            request,
            placement,
            view: &view,
            committed: &early.committed,
            preceding: self.search.map(|search| &search.preceding),
            actor,
            last,
            may_fold: early.has_amounts && !is_ladder && !writer.folds.is_deferred(&view, actor),
            lead: early.lead,
            required_copies,
        };
        let plan = plan_write(&input, || self.committed_key())?;
        if let Some(hold) = hold {
            let dots = (last + 1..).map(|counter| Dot::new(actor, counter)).zip(&plan.deltas);
            hold.add(dots.clone().map(|(dot, _)| dot));
            if early.has_amounts {
                let amounts = dots.filter(|(_, it)| it.value.as_ref().is_some_and(Part::is_amount));
                writer.folds.add_undecided(&request.key, &amounts.map(|(dot, _)| dot).collect());
            }
        }
        let first = Dot::new(actor, last + 1);
        let attempt = PlannedAttempt { planned: &plan.deltas, view: &view, first, is_ladder };
        let notes = PlanNotes {
            fallback: self.fallback.max(plan.keeps_later_values.then_some(Fallback::Retry)),
            removal: plan.removal,
            attempt: writer.retries.record_attempt(request, placement, self.search, attempt),
            planned_from: plan.needs_prerequisites.then(|| view.into_owned()),
        };
        Ok((plan.deltas, notes))
    }

    /// The local state joined with that of other replicas, without the amounts that must not be folded.
    fn planning_view<'a>(
        &self,
        early: &'a EarlyReads,
        stored: &'a KeyState,
        actor: Actor,
    ) -> Cow<'a, KeyState> {
        let LocalWriter { writer, request, placement, known, .. } = *self;
        let mut view = Cow::Borrowed(early.own_view.as_ref().unwrap_or(stored));
        if !known.context().is_empty() {
            view.to_mut().join(known);
        }
        if early.has_amounts {
            view = writer.folds.without_undecided(&request.key, view);
            if !early.sees_log {
                view =
                    writer.folds.without_decided(request.range, &placement.ancestors, actor, view);
            }
        }
        view
    }

    /// Stores deltas that already have dots. Changes nothing if they are present.
    pub(super) fn store_again(
        &self,
        mut record: AppliedRecord,
        hold: Option<&mut Hold<'_>>,
    ) -> Stored {
        let (replica, key) = (self.replica, &self.request.key);
        let deltas = decode_all(&record.deltas)?;
        if self.request.is_from_client() && self.required_copies > record.required_copies {
            record.fallback = Some(Fallback::Primaries);
        }
        let hold = hold.filter(|_| record.is_ladder);
        let is_in_view = self.is_primary && hold.is_none();
        if let Some(hold) = hold {
            hold.add(deltas.iter().map(|delta| delta.dot));
        }
        let (synced, mut state) = if is_in_view {
            let step = Step::accept(key.clone(), record.deltas.clone());
            (replica.submit_step(&step)?, replica.key_state(key)?)
        } else {
            let synced = replica.store_hints(key, &record.deltas, self.required_copies)?;
            let mut state = self.writer.reader.read_hints(replica, key)?.unwrap_or_default();
            state.join_deltas(&deltas);
            (synced, state)
        };
        state.join(self.known);
        // The client has not seen the values that have replaced its own, so its context must not cover them.
        if let ([delta], Update::Put(_) | Update::Delete) = (&deltas[..], &self.request.update)
            && !state.is_live(delta.dot)
        {
            state = delta.state();
        }
        let dots = deltas.iter().map(|delta| delta.dot).collect();
        let applied = AppliedWrite {
            record,
            dots,
            state,
            is_in_view,
            replayed: true,
            attempt: None,
            is_discarded: false,
        };
        Ok((applied, Durability { folds: false, flush: PendingFlush::default(), synced }))
    }

    /// The message that replicates the write.
    pub(super) fn to_store(&self, applied: &AppliedWrite) -> Store {
        let identity = self.request.identity(self.placement);
        let identity = identity.filter(|_| !applied.is_discarded);
        Store {
            holders_wanted: u32::from(self.required_copies),
            ..applied.record.to_store(self.request.key.clone(), identity)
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
