//! Plans a write and stores it at its coordinator. A retry reuses the deltas of its earlier attempt.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal::Store;
use quorate_types::ExpiryClock;
use quorate_types::causal::{
    Actor, Context, Delta, Dot, Dots, KeyState, Limits, Part, PlannedDelta, Update, WriteContext,
    WriteSource, missing_concurrent_deltas, narrow_contexts, plan,
};

use crate::coordinator::Writer;
use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::held_hints::Hold;
use crate::replica::log_entry::Step;
use crate::replica::{PendingFlush, Replica, SyncHandle, WriteMetadata};
use crate::request::{AppliedRecord, AppliedWrite, Fallback, Removal, WriteRequest};
use crate::retries::{AttemptSearch, PlannedAttempt, later_values};

/// Largest key whose whole state is the basis of an update.
const SMALL_KEY_MAX_BYTES: usize = 4 << 10;
/// Largest basis of an update of several copies. Such a write has already read the key from other nodes.
const BASIS_MAX_BYTES: usize = 64 << 10;

/// One attempt of a write at its coordinator.
pub(super) struct LocalWriter<'a> {
    pub(super) writer: &'a Writer,
    pub(super) request: &'a WriteRequest,
    pub(super) placement: &'a RangePlacement,
    pub(super) replica: &'a Replica,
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

    fn store_new(&self, hold: Option<&mut Hold<'_>>) -> Stored {
        let LocalWriter { writer, request, placement, replica, known, .. } = *self;
        let is_ladder = hold.is_some();
        let is_in_view = self.is_primary && !is_ladder;
        let has_amounts = placement.policy.has_counters() && !request.update.is_repeatable();
        let may_reach_log = !request.strong.is_empty()
            || request.rungs.iter().any(|rung| placement.overlaps_log(rung.copies));
        let committed = if request.sent_at.is_some() && !request.session.awaited.dots.is_empty() {
            self.committed_key()?
        } else {
            KeyState::default()
        };
        // A primary plans from its view even if it stores a hint. Only a fold needs the replica's lock for that.
        let own_view =
            (self.is_primary && is_ladder).then(|| replica.key_state(&request.key)).transpose()?;
        let sees_log = !has_amounts || self.is_primary && replica.is_filled();
        let now = request.timestamp;
        // Only increments and deletes depend on which values have expired.
        let lead = if has_amounts || request.update == Update::Delete {
            writer.host.peers.expiry_clock().lead
        } else {
            Duration::ZERO
        };
        let (mut planned_from, mut removal, mut fallback) = (None, None, self.fallback);
        let mut attempt = None;
        let plan_deltas = |stored: &KeyState, actor, last| {
            let mut view = Cow::Borrowed(own_view.as_ref().unwrap_or(stored));
            if !known.context().is_empty() {
                view.to_mut().join(known);
            }
            if has_amounts {
                view = writer.folds.without_undecided(&request.key, view);
                if !sees_log {
                    view = writer.folds.without_decided(
                        request.range,
                        &placement.ancestors,
                        actor,
                        view,
                    );
                }
            }
            let later = later_values(request, &view, &committed);
            if !later.is_empty() {
                fallback = fallback.max(Some(Fallback::Retry));
            }
            let may_fold = has_amounts && !is_ladder && !writer.folds.is_deferred(&view, actor);
            let source = WriteSource {
                seen: WriteContext::Coordinator,
                // An increment folds the amounts of its actor, and the second one never has any.
                actor: if may_fold { actor } else { Actor::MERGE },
                now,
                lead,
            };
            let mut planned = planned(request, placement, &view, &later, actor, last, source)?;
            let is_self_contained = self.make_self_contained(&mut planned, &view)?;
            if let Some(hold) = hold {
                let dots = (last + 1..).map(|counter| Dot::new(actor, counter)).zip(&planned);
                hold.add(dots.clone().map(|(dot, _)| dot));
                if has_amounts {
                    let amounts =
                        dots.filter(|(_, it)| it.value.as_ref().is_some_and(Part::is_amount));
                    writer
                        .folds
                        .add_undecided(&request.key, &amounts.map(|(dot, _)| dot).collect());
                }
            }
            let first = Dot::new(actor, last + 1);
            let new = PlannedAttempt { planned: &planned, view: &view, first, is_ladder };
            attempt = writer.retries.record_attempt(request, placement, self.search, new);
            removal = (request.update == Update::Delete).then(|| {
                Removal::classify(placement.policy, &view, &planned, ExpiryClock { now, lead })
            });
            planned_from = (may_reach_log && placement.policy.is_typed() && !is_self_contained)
                .then(|| view.into_owned());
            Ok(planned)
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
        let prerequisites = match planned_from {
            Some(view) => self.prerequisites(&view, &written.deltas)?,
            None => Vec::new(),
        };
        let applied = AppliedWrite {
            record: AppliedRecord {
                dot: written.dot,
                deltas: written.deltas,
                prerequisites,
                removal,
                is_ladder,
                fallback,
                required_copies: self.required_copies,
            },
            dots: written.dots,
            state: written.state,
            is_in_view,
            replayed: false,
            attempt: attempt.filter(|_| is_ladder).map(Box::new),
            is_discarded: false,
        };
        Ok((
            applied,
            Durability { folds: written.folds, flush: written.flush, synced: written.synced },
        ))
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

    /// Narrows the contexts of a set or map update, and adds its basis. Returns whether the log can then apply it
    /// without prerequisites.
    fn make_self_contained(
        &self,
        planned: &mut [PlannedDelta],
        view: &KeyState,
    ) -> Result<bool, EventualError> {
        let update = &self.request.update;
        let has_parts = matches!(update, Update::Add(_) | Update::Remove(_) | Update::Fields(_));
        if !(has_parts && self.placement.supports_one_copy && narrow_contexts(planned, view)) {
            return Ok(false);
        }
        let basis = if matches!(update, Update::Add(_)) {
            // A reader cannot tell an older addition of an element from the new one.
            None
        } else if view.live_bytes() <= SMALL_KEY_MAX_BYTES {
            Some(view.clone())
        } else if self.required_copies > 1 {
            Some(view.beyond(&self.committed_key()?))
                .filter(|it| it.live_bytes() <= BASIS_MAX_BYTES)
        } else {
            None
        };
        let is_self_contained = basis.is_some() || planned.iter().all(|it| !it.folds);
        if let Some(first) = planned.first_mut() {
            first.basis = basis.map(Box::new);
        }
        Ok(is_self_contained)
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

/// Plans the deltas of a write. Without a causal context, it keeps the values in `later`.
fn planned(
    request: &WriteRequest,
    placement: &RangePlacement,
    current_state: &KeyState,
    later: &Dots,
    actor: Actor,
    last: u64,
    source: WriteSource<'_>,
) -> Result<Vec<PlannedDelta>, EventualError> {
    let limits = Limits::default();
    let mut session;
    let replaced = &request.session.replaced;
    let seen = match &request.seen {
        None if replaced.is_empty() && later.is_empty() => WriteContext::Coordinator,
        None => {
            Context::refuse_unwritten(replaced, actor, last)?;
            session = context_without(current_state, later);
            session.union(replaced);
            WriteContext::Client(&session)
        }
        Some(seen) => {
            Context::refuse_unwritten(seen, actor, last)?;
            WriteContext::Client(seen)
        }
    };
    let source = WriteSource { seen, ..source };
    Ok(plan(placement.policy, &limits, current_state, source, &request.update)?)
}

/// The context of `state` without the live dots in `kept`.
fn context_without(state: &KeyState, kept: &Dots) -> Dots {
    // The difference drops retired incarnations, whose values may still be live.
    let mut context = state.context().without(kept);
    for (dot, _) in state.live().filter(|(dot, _)| !kept.contains(*dot)) {
        context.insert(*dot);
    }
    context
}

#[cfg(test)]
mod tests {
    use quorate_types::causal::Clock;

    use super::*;

    #[test]
    fn a_narrowed_context_covers_the_values_of_retired_incarnations() {
        let dots = [1, 2].map(|counter| Dot::new(Actor { disk: 1, start: 1 }, counter));
        let value =
            Delta { value: Some("v".into()), ..Delta::no_op(dots[0]) }.live_value().unwrap();
        let mut clock = Clock::default();
        clock.close(1, 2);
        assert!(clock.dots().is_closed(dots[0].actor));
        let state = KeyState::new(dots.map(|dot| (dot, value.clone())), clock.dots().clone());
        let context = context_without(&state, &[dots[1]].into_iter().collect());
        assert_eq!(dots.map(|dot| context.contains(dot)), [true, false]);
    }
}
