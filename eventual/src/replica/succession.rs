//! The state that a replica leaves when its range ends, and how the successors' replicas inherit it.
//!
//! Not here: which successor gets what, and when (`held`).

use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate_types::causal::{Dot, Record};

use super::{Replica, Synced};
use crate::error::EventualError;
use crate::replica::log_entry::{Hint, Step};
use crate::replica::rows::Rows;

/// A replica's whole state when its range ended.
pub(crate) struct Estate {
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
pub(crate) struct Share {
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
    pub(crate) fn is_whole(&self) -> bool {
        self.whole.load(Ordering::Acquire)
    }

    pub(crate) fn set_whole(&self) {
        self.whole.store(true, Ordering::Release);
    }

    /// Whether its range has ended, so that it accepts no more changes.
    pub(crate) fn is_over(&self) -> bool {
        self.state.lock().is_over
    }

    /// Stops accepting changes, and returns the replica's state.
    ///
    /// # Errors
    /// [`EventualError`] if a row cannot be read.
    pub(crate) fn end(&self) -> Result<Estate, EventualError> {
        let mut state = self.state.lock();
        state.is_over = true;
        let mut rows = Vec::new();
        self.each_row(self.rows.records_from(&[]), |row, version| {
            let record = Record::decode(&version.value)?;
            rows.push((Rows::key_of(&row), record.state(&state.clock).encode()));
            Ok(())
        })?;
        let mut hints = Vec::new();
        self.each_row(self.rows.hints(), |row, version| {
            let dot = Rows::dot_of(&row).ok_or(EventualError::DamagedRow("hint key"))?;
            let hint = Hint::decode(version.value).ok_or(EventualError::DamagedRow("hint"))?;
            hints.push((dot, hint));
            Ok(())
        })?;
        Ok(Estate {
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
    pub(crate) fn inherit(&self, share: Share) -> Result<(), EventualError> {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        state.count.skip_to(share.counter);
        for (key, _) in &share.rows {
            self.committed(key)?;
        }
        let (keys, mut entries) = self.join_committed(state, share.clock.is_some())?;
        let joins = share.rows.into_iter();
        let mut steps: Vec<Step> = joins
            .map(|(key, state)| Step::Join { key, state })
            .collect();
        if !share.hints.is_empty() {
            steps.push(Step::Keep { hints: share.hints });
        }
        steps.extend(share.clock.map(|clock| Step::Inherit { clock }));
        steps.extend(share.filled.then_some(Step::Filled));
        for step in steps {
            entries.extend(self.enter(state, &step)?);
        }
        let _: Synced = self.grown(state, keys, entries);
        Ok(())
    }
}
