//! Writes that this node coordinates: plans their deltas, assigns dots, and applies them as one step.

use bytes::Bytes;
use quorate_types::causal::Attempt;
use quorate_types::causal::{Actor, Delta, Dot, Dots, KeyState, PlannedDelta};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Author, Timestamp};

use super::fold_floors::NO_FOLDS;
use super::overlay::Row;
use super::{PendingFlush, Replica, State, SyncHandle, hints_of};
use crate::error::EventualError;
use crate::replica::Stage;
use crate::replica::log_entry::Step;

/// What all deltas of one write have in common.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteMetadata {
    pub(crate) timestamp: Timestamp,
    pub(crate) expiry: Option<Timestamp>,
    pub(crate) author: Author,
    /// The attempt of the first delta.
    pub(crate) attempt: Option<Attempt>,
}

/// The incarnation that plans a write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Issuer {
    pub(crate) actor: Actor,
    /// The last counter that it has issued.
    pub(crate) last: u64,
    /// It may fold its amounts above this counter.
    pub(crate) fold_floor: u64,
}

/// What a write in transit is planned from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlanBasis {
    /// The dots of the view, usually without a lookup. They suffice for a put that replaces the whole view.
    Dots,
    View,
    /// The key's hints, on a stand-in.
    Hints,
}

/// A write that its coordinator has assigned dots to and applied.
pub(crate) struct LocalWrite {
    /// Its dot; the first one if it has several deltas.
    pub(crate) dot: Dot,
    /// The dots of all its deltas.
    pub(crate) dots: Dots,
    /// Its encoded deltas.
    pub(crate) deltas: Vec<Bytes>,
    /// It folds earlier increments, so it must be synced before it is replicated, whatever `ack` was
    /// requested.
    pub(crate) folds: bool,
    /// The key's state after the write.
    pub(crate) state: KeyState,
    /// Must be dropped before waiting for `synced`.
    pub(crate) flush: PendingFlush,
    pub(crate) synced: SyncHandle,
}

impl Replica {
    /// Plans a new write of a key from this replica's view, and applies it as one step.
    pub(crate) fn write(
        &self,
        key: &Bytes,
        plan_deltas: impl FnOnce(&KeyState, Issuer) -> Result<Vec<PlannedDelta>, EventualError>,
        stamp: WriteMetadata,
    ) -> Result<LocalWrite, EventualError> {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        self.check_not_ended(state)?;
        let (before, committed) = self.load_row(state, key)?;
        let mut view = self.view_of(state, &before, committed.clone());
        state.in_transit.join_into(key, &mut view);
        let last = state.count.last();
        let fold_floor = if state.filled { state.fold_floors.of_view(last) } else { NO_FOLDS };
        let (deltas, folds) =
            self.assign_dots(state, fold_floor, |issuer| plan_deltas(&view, issuer), stamp)?;
        if folds {
            state.fold_floors.reset_hints();
        }
        let (mut entries, is_first) = (Vec::new(), state.index == 0);
        let (index, mut changes) = (state.index + 1 + u64::from(before.is_seed()), Vec::new());
        let after = self.accept(state, key, &before, &deltas, index, &mut changes);
        if before.is_seed() && after.is_some() {
            self.write_seed(state, key.clone(), &before.record, &changes, &mut entries);
        }
        let encoded: Vec<Bytes> = deltas.iter().map(Delta::encode).collect();
        let step = Step::accept(key.clone(), encoded.clone());
        let (done, synced) = SyncHandle::pair();
        self.write_step(state, &step, changes, &mut entries);
        entries.extend(self.stage_duplicate_removal(state, key));
        if is_first {
            self.write_initial_fill(state, &mut entries);
        }
        Ok(LocalWrite {
            flush: self.appends.append_deferred(entries, done),
            dot: self.first_dot(&deltas, state),
            dots: deltas.iter().map(|delta| delta.dot).collect(),
            deltas: encoded,
            folds,
            state: self.view_of(state, &Row::stored(after.unwrap_or(before.record)), committed),
            synced,
        })
    }

    /// Like `write`, on a stand-in: plans from the key's hints, and stores the write as hints that
    /// `required_copies` primaries must receive.
    pub(crate) fn write_hints(
        &self,
        key: &Bytes,
        required_copies: u8,
        plan_deltas: impl FnOnce(&KeyState, Issuer) -> Result<Vec<PlannedDelta>, EventualError>,
        stamp: WriteMetadata,
    ) -> Result<LocalWrite, EventualError> {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        self.check_not_ended(state)?;
        let mut hinted_state = self.join_hints(state, key)?.unwrap_or_default();
        let fold_floor = state.fold_floors.of_hints(state.count.last());
        let (deltas, folds) = self.assign_dots(
            state,
            fold_floor,
            |issuer| plan_deltas(&hinted_state, issuer),
            stamp,
        )?;
        if folds {
            state.fold_floors.reset_view();
        }
        let encoded: Vec<(Dot, Bytes)> =
            deltas.iter().map(|delta| (delta.dot, delta.encode())).collect();
        let mut hints = hints_of(key, &encoded, required_copies);
        if is_planted(Bug::HintsNotStored) {
            hints.clear();
        }
        let synced = self.commit(state, &Step::StoreHints { hints })?;
        hinted_state.join_deltas(&deltas);
        Ok(LocalWrite {
            dot: self.first_dot(&deltas, state),
            dots: deltas.iter().map(|delta| delta.dot).collect(),
            deltas: encoded.into_iter().map(|(_, delta)| delta).collect(),
            folds,
            state: hinted_state,
            flush: PendingFlush::default(),
            synced,
        })
    }

    /// Like `write`, for a write that goes to the log instead of the overlay. At [`Stage::Queued`] it is stored as a hint.
    ///
    /// Also returns its deltas, and whether the caller must start the task that moves writes in transit on.
    pub(crate) fn write_in_transit(
        &self,
        key: &Bytes,
        basis: PlanBasis,
        stage: Stage,
        plan_deltas: impl FnOnce(&KeyState, Issuer) -> Result<Vec<PlannedDelta>, EventualError>,
        stamp: WriteMetadata,
    ) -> Result<(LocalWrite, Vec<Delta>, bool), EventualError> {
        let state = &mut *self.state.lock();
        self.check_not_ended(state)?;
        let mut view = match &self.committed_state {
            _ if basis == PlanBasis::Hints => self.join_hints(state, key)?.unwrap_or_default(),
            Some(log) if basis == PlanBasis::Dots && !self.row_if_any(state, key)?.is_stored => {
                let mut view = KeyState::new([], log.context(self.range, key)?);
                state.in_transit.join_into(key, &mut view);
                view
            }
            Some(_) | None => self.read_key(state, key, &Dots::new())?.state,
        };
        let (deltas, _) =
            self.assign_dots(state, NO_FOLDS, |issuer| plan_deltas(&view, issuer), stamp)?;
        view.join_deltas(&deltas);
        let encoded: Vec<Bytes> = deltas.iter().map(Delta::encode).collect();
        let dots = deltas.iter().map(|delta| delta.dot);
        let (done, synced) = SyncHandle::pair();
        let mut flush = PendingFlush::default();
        if stage == Stage::Queued {
            let hints = hints_of(key, &Vec::from_iter(dots.clone().zip(encoded.clone())), 1);
            let entries = self.stage_step(state, &Step::StoreHints { hints })?;
            flush = self.appends.append_deferred(entries, done);
        }
        let is_first = state.in_transit.add_all(key, &deltas, stage);
        let (dot, dots) = (self.first_dot(&deltas, state), dots.collect());
        let written =
            LocalWrite { dot, dots, deltas: encoded, folds: false, state: view, flush, synced };
        Ok((written, deltas, is_first))
    }

    /// Calls `decide` under the lock, so that no write is being planned. It returns the highest counter of the amounts
    /// that the log may have added to its own sum, which the hints do not show.
    pub(crate) fn record_logged_amounts(&self, decide: impl FnOnce() -> u64) {
        let mut state = self.state.lock();
        state.fold_floors.raise_hints(decide());
    }

    /// Plans deltas, and assigns their dots and timestamps. Also returns whether any folds.
    fn assign_dots(
        &self,
        state: &mut State,
        fold_floor: u64,
        plan: impl FnOnce(Issuer) -> Result<Vec<PlannedDelta>, EventualError>,
        stamp: WriteMetadata,
    ) -> Result<(Vec<Delta>, bool), EventualError> {
        state.count.issue(|last| {
            let planned = plan(Issuer { actor: self.actor, last: *last, fold_floor })?;
            let folds = planned.iter().any(|planned| planned.folds);
            let deltas = planned.into_iter().enumerate().map(|(index, planned)| {
                *last += 1;
                let dot = Dot::new(self.actor, *last);
                let attempt = stamp.attempt.filter(|_| planned.value.is_some());
                let attempt = attempt.map(|it| Attempt { tag: it.tag.of_delta(index), ..it });
                Delta {
                    author: stamp.author,
                    attempt,
                    ..planned.delta(dot, stamp.timestamp, stamp.expiry)
                }
            });
            Ok((deltas.collect(), folds))
        })
    }

    /// The first dot of a write. A write without deltas gets the last dot issued.
    fn first_dot(&self, deltas: &[Delta], state: &State) -> Dot {
        let first = deltas.first().map(|delta| delta.dot);
        first.unwrap_or_else(|| Dot::new(self.actor, state.count.last()))
    }
}
