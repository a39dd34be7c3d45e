//! The writes that this node has coordinated and that are on their way through the log, without an overlay row.
//!
//! The view includes them until the local replica of the log has applied them. Each dot must reach the log or the
//! overlay, or the log's clock would keep a gap; `coordinator::write::transit` sees to that. A write at `one` is also stored as
//! a hint, so that it survives a crash or a split like any other. Hinted handoff leaves it alone meanwhile.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_types::causal::{Delta, Dot, Dots, KeyState};
use quorate_types::memory::{Budget, MemoryLimit};
use quorate_types::probe;
use tokio::time::Instant;

use super::log_entry::Step;
use super::{Replica, State, hints_step};
use crate::error::EventualError;

/// With more writes in transit in one range, further writes at `one` take the Dynamo path.
const WRITES_MAX: usize = 8_192;
/// Most writes in one log entry, and the size at which it is full.
const BATCH_WRITES_MAX: usize = 1_024;
const BATCH_BYTES_MAX: usize = 256 << 10;
/// How long writes at `one` take the Dynamo path after a batch has failed.
const STALL_PAUSE: Duration = Duration::from_secs(1);
/// A committed write that the local replica has not applied after this time moves to the overlay.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// How far a write has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Its request waits for the log to order it. No reader sees it.
    Proposed,
    /// It waits for the next batch.
    Queued,
    /// It is in the current batch.
    Sent,
    /// The leader has applied it.
    Committed,
    /// It must take the Dynamo path.
    Failed,
}

struct Write {
    key: Bytes,
    delta: Delta,
    stage: Stage,
    has_hint: bool,
    since: Instant,
    /// The state in which the log has left a counter, set or map. A delta replaces only what its entry found, so on a
    /// replica that lacks earlier entries, it alone would show a state that the key never had.
    result: Option<LoggedState>,
}

/// A key's state after a log entry, as the leader has encoded it.
pub(crate) struct LoggedState {
    /// A [`KeyState`], whose context is incomplete.
    pub(crate) state: Bytes,
    /// The [`Dots`] that the log knew for the key.
    pub(crate) context: Bytes,
}

impl LoggedState {
    fn decode(&self) -> Result<KeyState, EventualError> {
        let state = KeyState::decode(&self.state)?;
        Ok(KeyState::new(state.live().cloned(), Dots::from_bytes(&self.context)?))
    }
}

impl Write {
    fn bytes(&self) -> usize {
        self.key.len()
            + self.delta.value.as_ref().map_or(0, Bytes::len)
            + self.result.as_ref().map_or(0, |result| result.state.len())
    }
}

/// The size of the writes in transit of all replicas. Above its limit, further writes at `one` take the Dynamo path.
pub(crate) struct TransitBudget {
    max_bytes: usize,
    used_bytes: AtomicUsize,
}

impl TransitBudget {
    pub(crate) fn new(memory: MemoryLimit) -> Arc<TransitBudget> {
        let max_bytes = memory.bytes(Budget::WritesInTransit);
        Arc::new(TransitBudget { max_bytes, used_bytes: AtomicUsize::new(0) })
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }

    fn resize(&self, before: usize, after: usize) {
        // Wrapping arithmetic also handles a decrease.
        self.used_bytes.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
    }
}

/// The writes in transit of one replica.
pub(super) struct InTransit {
    writes: BTreeMap<Dot, Write>,
    by_key: HashMap<Bytes, Vec<Dot>>,
    budget: Arc<TransitBudget>,
    /// How many have a hint.
    pub(super) hinted: usize,
    /// Whether a task is moving them on.
    is_driven: bool,
    failed_at: Option<Instant>,
}

impl Drop for InTransit {
    fn drop(&mut self) {
        self.budget.resize(self.writes.values().map(Write::bytes).sum(), 0);
    }
}

impl InTransit {
    pub(super) fn new(budget: Arc<TransitBudget>) -> InTransit {
        let (writes, by_key) = Default::default();
        InTransit { writes, by_key, budget, hinted: 0, is_driven: false, failed_at: None }
    }

    /// Adds the deltas of a write. Returns whether the caller must start the task that moves them on.
    pub(super) fn add_all(&mut self, key: &Bytes, deltas: &[Delta], stage: Stage) -> bool {
        for delta in deltas {
            self.insert(key, delta.clone(), stage, stage == Stage::Queued);
        }
        !std::mem::replace(&mut self.is_driven, true)
    }

    fn has_capacity(&self) -> bool {
        self.writes.len() < WRITES_MAX && self.budget.used_bytes() < self.budget.max_bytes
    }

    fn insert(&mut self, key: &Bytes, delta: Delta, stage: Stage, has_hint: bool) {
        self.by_key.entry(key.clone()).or_default().push(delta.dot);
        let write =
            Write { key: key.clone(), delta, stage, has_hint, since: Instant::now(), result: None };
        self.budget.resize(0, write.bytes());
        self.hinted += usize::from(has_hint);
        self.writes.insert(write.delta.dot, write);
    }

    fn update(&mut self, dot: Dot, change: impl FnOnce(&mut Write)) {
        if let Some(write) = self.writes.get_mut(&dot) {
            let bytes_before = write.bytes();
            change(write);
            self.budget.resize(bytes_before, write.bytes());
        }
    }

    fn remove(&mut self, dot: Dot) -> Option<Write> {
        let write = self.writes.remove(&dot)?;
        self.budget.resize(write.bytes(), 0);
        self.hinted -= usize::from(write.has_hint);
        if let Some(dots) = self.by_key.get_mut(&write.key) {
            dots.retain(|other| *other != dot);
            if dots.is_empty() {
                self.by_key.remove(&write.key);
            }
        }
        Some(write)
    }

    fn visible(&self) -> impl Iterator<Item = &Write> {
        self.writes.values().filter(|write| write.stage != Stage::Proposed)
    }

    /// Joins the visible writes of a key into its view. Returns whether the view lacked any.
    pub(super) fn join_into(&self, key: &[u8], view: &mut KeyState) -> bool {
        let Some(dots) = self.by_key.get(key) else { return false };
        let writes = dots.iter().filter_map(|dot| self.writes.get(dot));
        let visible = writes.filter(|write| write.stage != Stage::Proposed);
        let deltas: Vec<Delta> = visible.map(|write| write.delta.clone()).collect();
        let is_new = deltas.iter().any(|delta| !view.context().contains(delta.dot));
        view.join_deltas(&deltas);
        is_new
    }

    /// Joins the states in which the log has left a key.
    ///
    /// # Errors
    /// [`EventualError`] if a state cannot be decoded.
    pub(super) fn join_results(
        &self,
        key: &[u8],
        view: &mut KeyState,
    ) -> Result<(), EventualError> {
        let writes =
            self.by_key.get(key).into_iter().flatten().filter_map(|dot| self.writes.get(dot));
        for result in writes.filter_map(|write| write.result.as_ref()) {
            view.join(&result.decode()?);
        }
        Ok(())
    }

    /// The dots in `wanted` that are not those of visible writes.
    pub(super) fn missing(&self, wanted: Dots) -> Dots {
        if wanted.is_empty() {
            return wanted;
        }
        let visible = self.visible().map(|write| write.delta.dot);
        wanted.without(&visible.filter(|dot| wanted.contains(*dot)).collect())
    }

    pub(super) fn has_key(&self, key: &[u8]) -> bool {
        self.by_key.contains_key(key)
    }
}

/// A write that leaves for the log or the Dynamo path.
pub(crate) struct OutgoingWrite {
    pub(crate) key: Bytes,
    pub(crate) delta: Delta,
    /// When it got its dot.
    pub(crate) since: Instant,
}

impl Replica {
    /// Whether another write at `one` may wait for the log. A tentative watch reports only writes in the overlay.
    pub(crate) fn can_queue_write(&self) -> bool {
        let state = self.state.lock();
        state.in_transit.has_capacity()
            && state.in_transit.failed_at.is_none_or(|at| at.elapsed() >= STALL_PAUSE)
            && !state.visible.is_read()
    }

    /// Makes the writes that were in transit at a crash visible again. Call it once, after the replay.
    pub(super) fn recover_in_transit(&self) -> Result<(), EventualError> {
        let state = &mut *self.state.lock();
        if !self.has_log() || !state.filled {
            return Ok(());
        }
        for dot in state.hints.undelivered_of(self.actor.disk, WRITES_MAX) {
            if state.in_transit.has_capacity()
                && let Some(hint) = self.hint(dot)?
            {
                probe!("route: write in transit recovered after a restart");
                state.in_transit.insert(
                    &hint.key,
                    Delta::decode(&hint.delta)?,
                    Stage::Failed,
                    true,
                );
            }
        }
        Ok(())
    }

    /// Whether there are writes in transit without a task. The caller must then start it.
    pub(crate) fn claim_in_transit(&self) -> bool {
        let in_transit = &mut self.state.lock().in_transit;
        !in_transit.writes.is_empty() && !std::mem::replace(&mut in_transit.is_driven, true)
    }

    /// Puts the deltas of an earlier attempt in transit again, which keeps their hints from being delivered. Returns
    /// whether the caller must start the task that moves them on, or `None` if that attempt still has them in transit.
    pub(crate) fn propose_again(&self, key: &Bytes, deltas: &[Delta]) -> Option<bool> {
        let state = &mut *self.state.lock();
        let in_transit = &mut state.in_transit;
        if state.has_ended || deltas.iter().any(|it| in_transit.writes.contains_key(&it.dot)) {
            return None;
        }
        Some(in_transit.add_all(key, deltas, Stage::Proposed))
    }

    /// Ends the stage `Proposed` of a write that has not committed, with a delta that replaces its own.
    pub(crate) fn advance_write(&self, dot: Dot, stage: Stage, delta: Option<Delta>) {
        self.state.lock().in_transit.update(dot, |write| {
            write.stage = stage;
            if let Some(delta) = delta {
                write.delta = delta;
            }
        });
    }

    /// Ends the stage `Proposed` of a write that the leader has applied, with the result of an update.
    pub(crate) fn commit_write(&self, dot: Dot, delta: Delta, result: Option<LoggedState>) {
        self.state.lock().in_transit.update(dot, |write| {
            (write.stage, write.delta, write.result) = (Stage::Committed, delta, result);
        });
    }

    /// Forgets a write that is now in the overlay.
    pub(crate) fn end_transit(&self, dot: Dot) {
        self.state.lock().in_transit.remove(dot);
    }

    /// This incarnation's lowest dot in transit. Those of earlier ones are hints.
    pub(crate) fn lowest_in_transit(&self) -> Option<Dot> {
        self.state.lock().in_transit.writes.keys().copied().find(|dot| dot.actor == self.actor)
    }

    /// Removes the dots that are in transit.
    pub(crate) fn retain_deliverable(&self, dots: &mut Vec<Dot>) {
        let in_transit = &self.state.lock().in_transit;
        dots.retain(|dot| !in_transit.writes.contains_key(dot));
    }

    /// Whether a write at `one` is in transit.
    pub(crate) fn has_hints_in_transit(&self) -> bool {
        self.state.lock().in_transit.hinted > 0
    }

    /// Takes the writes for the next log entry. The caller must then call [`Replica::end_batch`].
    pub(crate) fn next_batch(&self) -> Vec<OutgoingWrite> {
        let in_transit = &mut self.state.lock().in_transit;
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for write in in_transit.writes.values_mut().filter(|it| it.stage == Stage::Queued) {
            write.stage = Stage::Sent;
            bytes += write.bytes();
            let (key, delta) = (write.key.clone(), write.delta.clone());
            batch.push(OutgoingWrite { key, delta, since: write.since });
            if batch.len() >= BATCH_WRITES_MAX || bytes >= BATCH_BYTES_MAX {
                break;
            }
        }
        batch
    }

    /// Records the result of a batch. If it has failed, so do the writes that wait for the next.
    pub(crate) fn end_batch(&self, is_committed: bool) {
        let in_transit = &mut self.state.lock().in_transit;
        for write in in_transit.writes.values_mut() {
            write.stage = match write.stage {
                Stage::Sent if is_committed => Stage::Committed,
                Stage::Sent | Stage::Queued if !is_committed => Stage::Failed,
                stage => stage,
            };
        }
        if !is_committed {
            in_transit.failed_at = Some(Instant::now());
        }
    }

    /// Forgets the writes that the local replica of the log has applied, and stores the failed ones in the overlay, or
    /// as hints unless `is_primary`. Returns those, which the caller must replicate. `None`: no write is left, and the
    /// caller's task must end.
    pub(crate) fn settle_in_transit(&self, is_primary: bool) -> Option<Vec<OutgoingWrite>> {
        let logged = self.committed_state.as_ref().and_then(|log| log.taken_in(self.range));
        let (logged, _) = logged.unwrap_or_default();
        let (state, now) = (&mut *self.state.lock(), Instant::now());
        if state.in_transit.writes.is_empty() {
            state.in_transit.is_driven = false;
            return None;
        }
        let is_due = |write: &&Write| match write.stage {
            Stage::Proposed | Stage::Queued | Stage::Sent => false,
            Stage::Committed => {
                logged.contains(write.delta.dot) || now - write.since > APPLY_TIMEOUT
            }
            Stage::Failed => true,
        };
        let due = state.in_transit.writes.values().filter(is_due);
        let due: Vec<(Dot, Stage)> = due.map(|write| (write.delta.dot, write.stage)).collect();
        let (mut failed, mut hints) = (Vec::new(), Vec::new());
        for (dot, stage) in due {
            let is_applied = stage == Stage::Committed && logged.contains(dot);
            if !is_applied && let Err(error) = self.store_in_transit(state, dot, is_primary) {
                tracing::debug!(range = %self.range, %error, "failed to store a write in transit");
                continue;
            }
            let Some(Write { key, delta, has_hint, since, .. }) = state.in_transit.remove(dot)
            else {
                continue;
            };
            hints.extend((has_hint && (is_applied || is_primary)).then_some(dot));
            failed.extend((stage == Stage::Failed).then_some(OutgoingWrite { key, delta, since }));
        }
        // A hint that stays is delivered, which is harmless.
        if !hints.is_empty() {
            let _ = self.commit(state, &Step::DeleteHints { dots: hints });
        }
        Some(failed)
    }

    fn store_in_transit(
        &self,
        state: &mut State,
        dot: Dot,
        in_overlay: bool,
    ) -> Result<(), EventualError> {
        let Some(write) = state.in_transit.writes.get(&dot) else { return Ok(()) };
        let (key, deltas) = (write.key.clone(), vec![write.delta.encode()]);
        if !in_overlay {
            return self.commit(state, &hints_step(&key, &deltas, 1)?).map(drop);
        }
        if let Some(result) = &write.result {
            let step = Step::Join { key: key.clone(), state: result.decode()?.encode() };
            self.commit(state, &step)?;
        }
        self.commit(state, &Step::accept(key, deltas)).map(drop)
    }

    /// Copies the visible writes of some keys into the overlay, where scans and indexes find them.
    ///
    /// # Errors
    /// [`EventualError`] if a row cannot be read.
    pub(crate) fn show_in_transit(
        &self,
        keys: impl Fn(&Bytes) -> bool,
    ) -> Result<(), EventualError> {
        let Some(log) = &self.committed_state else { return Ok(()) };
        if self.state.lock().in_transit.writes.is_empty() {
            return Ok(());
        }
        let (logged, _) = log.taken_in(self.range).unwrap_or_default();
        let state = &mut *self.state.lock();
        let visible = state.in_transit.visible().filter(|write| keys(&write.key));
        let dots = visible.map(|write| write.delta.dot).filter(|dot| !logged.contains(*dot));
        let dots: Vec<Dot> = dots.filter(|dot| !state.clock.contains(*dot)).collect();
        dots.into_iter().try_for_each(|dot| self.store_in_transit(state, dot, true))
    }

    /// Turns the writes in transit into hints, which the successors of an ending range inherit.
    pub(super) fn hint_in_transit(&self, state: &mut State) {
        let dots: Vec<Dot> = state.in_transit.writes.keys().copied().collect();
        for dot in dots {
            if let Err(error) = self.store_in_transit(state, dot, false) {
                tracing::error!(range = %self.range, %error, "failed to store a write in transit");
            }
            state.in_transit.remove(dot);
        }
    }
}
