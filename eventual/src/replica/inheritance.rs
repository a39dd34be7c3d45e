//! The state that a replica leaves when its range ends, and how the successors' replicas inherit it.
//!
//! Not here: which successor gets what, and when (`replica_registry`).

use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate_types::causal::{Actor, Clock, Dot, Dots, KeyState, Record};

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

    /// Whether the range has a Raft log of which this node has no replica.
    pub(crate) fn lacks_log(&self) -> bool {
        self.committed_state
            .as_ref()
            .is_some_and(|it| it.taken_in(self.range).is_none())
    }

    /// Whether this replica has already held a parent's row and trimmed it.
    fn was_trimmed(
        &self,
        clock: &Clock,
        key: &[u8],
        row: &Bytes,
        inherits_clock: bool,
    ) -> Result<bool, EventualError> {
        let known = clock.dots();
        if known.is_empty() || self.row(key)?.is_stored {
            return Ok(false);
        }
        let row = KeyState::decode(row)?;
        let values = row
            .live()
            .map(|(dot, _)| *dot)
            .collect::<Dots>()
            .without_actor(Actor::LOG);
        // A delete's dot is only in the row's context, among the dots of the parent's other keys. Those are known
        // only if the parent's clock is inherited. Otherwise the clock has grown through use, and a replica is
        // used only after it has inherited all rows.
        if values.is_empty() && inherits_clock {
            return Ok(row.context().without_actor(Actor::LOG).is_subset(known));
        }
        Ok(values.is_subset(known))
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
        let (mut steps, lacks_log) = (Vec::new(), self.lacks_log());
        let inherits_clock = inherited.clock.is_some();
        for (key, row) in inherited.rows {
            self.committed(&key)?;
            // A parent may pass on its rows repeatedly. Without committed values to seed a trimmed row with,
            // the clock would mark its values as deleted.
            if !(lacks_log && self.was_trimmed(&state.clock, &key, &row, inherits_clock)?) {
                steps.push(Step::Join { key, state: row });
            }
        }
        let (keys, mut entries) = self.join_committed(state, inherits_clock)?;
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

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use quorate_storage::disk::SimDisk;
    use quorate_storage::engine::{Engine, EngineOptions};
    use quorate_storage::log::{LogIdentity, LogOptions, NodeLog};
    use quorate_types::causal::Value;
    use quorate_types::{Author, RangeId, Timestamp};

    use super::*;
    use crate::dependencies::NoLogs;
    use crate::replica::OpenParams;

    #[tokio::test(start_paused = true)]
    async fn a_replica_without_its_log_does_not_hand_off_trimmed_rows_as_deletes() {
        let disk = Arc::new(SimDisk::new());
        let identity = LogIdentity {
            cluster: [7; 16],
            node: 1,
        };
        let log = NodeLog::open(
            disk.clone(),
            Path::new("/log"),
            identity,
            LogOptions::small(1 << 20),
        )
        .unwrap();
        let engine = Engine::open(disk, Path::new("/engine"), EngineOptions::default()).unwrap();
        let params = OpenParams {
            range: RangeId(2),
            actor: Actor { disk: 1, start: 1 },
            is_initial_member: false,
            counter: 0,
            committed_state: Some(Arc::new(NoLogs)),
        };
        let replica = Replica::open(params, &log, &engine).unwrap();
        let dot = |counter| Dot::new(Actor { disk: 2, start: 1 }, counter);
        let row = |key: &'static str, counter| {
            let value = Value {
                payload: "value".into(),
                timestamp: Timestamp(1),
                expiry: None,
                author: Author::NONE,
            };
            (
                Bytes::from(key),
                KeyState::new([(dot(counter), value)], Dots::new()).encode(),
            )
        };
        // After trimming, only the clock knows the first write.
        replica.state.lock().clock = Clock::from_dots([dot(1)].into_iter().collect());
        // The context of a delete also has the dots of keys that went to another successor.
        let deleted = KeyState::new([], [dot(1), dot(3)].into_iter().collect()).encode();
        let rows = vec![
            row("trimmed", 1),
            row("new", 2),
            ("deleted".into(), deleted),
        ];
        replica
            .inherit(InheritedState {
                rows,
                ..InheritedState::default()
            })
            .unwrap();
        let rows = replica.end().unwrap().rows.into_iter();
        let values: Vec<_> = rows
            .map(|(key, row)| (key, KeyState::decode(&row).unwrap().live().len()))
            .collect();
        assert_eq!(values, [(Bytes::from("new"), 1)]);
    }
}
