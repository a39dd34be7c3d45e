//! What a replica leaves when its range ends, and what those of the ranges that have its keys take over.
//!
//! Not here: who gets what, and when (`held`).

use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate_types::causal::{Dot, Record};

use super::{Replica, Synced};
use crate::error::EventualError;
use crate::log_entry::{Hint, Step};
use crate::rows::Rows;

/// All that a replica held when its range ended.
pub(crate) struct Estate {
    /// Encoded.
    pub(crate) clock: Bytes,
    /// It knew all that it had acknowledged.
    pub(crate) filled: bool,
    /// The last count that this start has given out as a dot.
    pub(crate) counter: u64,
    /// Keys of which the log may not know all, with what is known of them, encoded.
    pub(crate) rows: Vec<(Bytes, Bytes)>,
    pub(crate) hints: Vec<(Dot, Hint)>,
}

/// What of it goes to one replica.
#[derive(Default)]
pub(crate) struct Share {
    pub(crate) rows: Vec<(Bytes, Bytes)>,
    pub(crate) hints: Vec<(Dot, Hint)>,
    /// Where the log goes on here from where the other one has ended.
    pub(crate) clock: Option<Bytes>,
    /// The replica may answer.
    pub(crate) filled: bool,
    /// From which this start goes on counting.
    pub(crate) counter: u64,
}

impl Replica {
    /// Whether it has all that this node held of its keys in ranges before it.
    pub(crate) fn is_whole(&self) -> bool {
        self.whole.load(Ordering::Acquire)
    }

    pub(crate) fn set_whole(&self) {
        self.whole.store(true, Ordering::Release);
    }

    /// Whether its range has ended: it takes in nothing more.
    pub(crate) fn is_over(&self) -> bool {
        self.state.lock().is_over
    }

    /// Takes in nothing from now on, and says what there is.
    ///
    /// # Errors
    /// [`EventualError`] where a row cannot be read.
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
            let dot = Rows::dot_of(&row).ok_or(EventualError::DamagedRow("name of a hint"))?;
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

    /// Takes over what another replica of this node knew of some keys. The clock comes last, as at the
    /// end of a repair: it never speaks for a row that is not there.
    ///
    /// # Errors
    /// [`EventualError`] where the log cannot say yet what it has committed; then nothing is taken over.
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
