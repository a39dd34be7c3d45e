//! The state that a replica leaves when its range ends, and how the successors' replicas inherit it.
//!
//! Not here: which successor gets what, and when (`replica_registry`).

use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate_types::causal::{Dot, Record};

use super::{Replica, SyncHandle};
use crate::error::EventualError;
use crate::replica::log_entry::{Hint, Step};
use crate::replica::rows::RowKeys;

/// A replica's whole state when its range ended.
pub(crate) struct FinalState {
    /// The encoded clock.
    pub(crate) clock: Bytes,
    /// It had every write that it had acknowledged.
    pub(crate) filled: bool,
    /// The last counter that this incarnation has issued.
    pub(crate) counter: u64,
    /// The overlay rows, as keys with encoded states.
    pub(crate) rows: Vec<(Bytes, Bytes)>,
    pub(crate) hints: Vec<(Dot, Hint)>,
}

/// The part of that state that one successor inherits.
#[derive(Default)]
pub(crate) struct InheritedState {
    pub(crate) rows: Vec<(Bytes, Bytes)>,
    pub(crate) hints: Vec<(Dot, Hint)>,
    /// The parent's encoded clock, if the successor may merge it: normally when its log continues from the
    /// parent's.
    pub(crate) clock: Option<Bytes>,
    /// Whether the successor becomes filled.
    pub(crate) filled: bool,
    /// The counter from which this incarnation continues.
    pub(crate) counter: u64,
}

impl Replica {
    /// Whether it has inherited all of this node's state from its ancestor ranges.
    pub(crate) fn has_inherited(&self) -> bool {
        self.has_inherited.load(Ordering::Acquire)
    }

    pub(crate) fn set_inherited(&self) {
        self.has_inherited.store(true, Ordering::Release);
    }

    /// Whether its range has ended, so that it accepts no more changes.
    pub(crate) fn has_ended(&self) -> bool {
        self.state.lock().has_ended
    }

    /// Stops accepting changes, and returns the replica's state.
    ///
    /// # Errors
    /// [`EventualError`] if a row cannot be read.
    pub(crate) fn end(&self) -> Result<FinalState, EventualError> {
        let mut state = self.state.lock();
        state.has_ended = true;
        self.flush_appends();
        let mut rows = Vec::new();
        self.for_each_row(self.rows.records_from(&[]), |row, version| {
            let record = Record::decode(&version.value)?;
            rows.push((RowKeys::key_of(&row), record.state(&state.clock).encode()));
            Ok(())
        })?;
        let mut hints = Vec::new();
        self.for_each_row(self.rows.hints(), |row, version| {
            let dot = RowKeys::dot_of(&row).ok_or(EventualError::CorruptRow("hint key"))?;
            let hint = Hint::decode(version.value).ok_or(EventualError::CorruptRow("hint"))?;
            hints.push((dot, hint));
            Ok(())
        })?;
        Ok(FinalState {
            clock: state.clock.encode(),
            filled: state.filled,
            counter: state.count.last(),
            rows,
            hints,
        })
    }

    /// Inherits state from another replica on this node. The clock is merged last, as in a repair, so that it
    /// never covers a row that is missing.
    ///
    /// # Errors
    /// [`EventualError`] if the committed state is not available yet; nothing is inherited then.
    pub(crate) fn inherit(&self, inherited: InheritedState) -> Result<(), EventualError> {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        state.count.skip_to(inherited.counter);
        for (key, _) in &inherited.rows {
            self.committed(key)?;
        }
        let (keys, mut entries) = self.join_committed(state, inherited.clock.is_some())?;
        let joins = inherited.rows.into_iter();
        let mut steps: Vec<Step> = joins
            .map(|(key, state)| Step::Join { key, state })
            .collect();
        if !inherited.hints.is_empty() {
            steps.push(Step::StoreHints {
                hints: inherited.hints,
            });
        }
        steps.extend(inherited.clock.map(|clock| Step::Inherit { clock }));
        steps.extend(inherited.filled.then_some(Step::Filled));
        for step in steps {
            entries.extend(self.stage_step(state, &step)?);
        }
        let _: SyncHandle = self.finish_clock_growth(state, keys, entries);
        Ok(())
    }
}
