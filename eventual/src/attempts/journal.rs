//! Keeps the table of attempts in the WAL, at about 10 bytes each. Nothing waits for these entries: a crash loses
//! only attempts whose values are replayed from the WAL too.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message;
use quorate_proto::internal::{AttemptBlock, attempt_block};
use quorate_storage::log::{GroupLog, LogId, NodeLog};
use quorate_types::causal::{Actor, Dot, WriteTag};

use super::table::KnownAttempt;
use crate::error::EventualError;

/// The log group of the journal.
const GROUP: u64 = 1 << 63 | 4;
/// The term of all entries. The group is not replicated.
const TERM: u64 = 1;
/// Most bytes of an entry, and of one attempt in it.
const BLOCK_MAX_BYTES: u64 = 32 << 10;
const ATTEMPT_MAX_BYTES: u64 = 48;
/// The most copies that the flags can express.
pub(crate) const COPIES_MAX: u8 = 15;

pub(super) struct Journal(GroupLog);

impl Journal {
    pub(super) fn open(log: &NodeLog) -> Journal {
        Journal(log.group(GROUP))
    }

    pub(super) fn last_index(&self) -> u64 {
        self.0.last().map_or(0, |last| last.index)
    }

    /// Passes each entry's index and attempts to `visit`, oldest first.
    pub(super) fn read(
        &self,
        mut visit: impl FnMut(u64, Vec<(WriteTag, KnownAttempt)>),
    ) -> Result<(), EventualError> {
        for index in self.0.first_index().unwrap_or(u64::MAX)..=self.last_index() {
            let entries = self.0.read(index..index + 1, u64::MAX);
            for entry in entries.map_err(|error| EventualError::Log(Arc::new(error)))? {
                let block = AttemptBlock::decode(entry.payload);
                visit(index, decode(&block.map_err(|_| EventualError::CorruptRow("attempts"))?));
            }
        }
        Ok(())
    }

    pub(super) fn append(&self, attempts: &[(WriteTag, KnownAttempt)]) {
        let bytes = BLOCK_MAX_BYTES.min(self.0.node().options().entry_bytes_max());
        for block in attempts.chunks((bytes / ATTEMPT_MAX_BYTES).max(1) as usize) {
            self.0.append_deferred(TERM, encode(block).encode_to_vec().into());
        }
        if !attempts.is_empty() {
            // An idle WAL would never write them.
            self.0.append(Vec::new(), Box::new(|_| {}));
        }
    }

    /// Removes the entries up to and including `index`.
    pub(super) fn purge(&self, index: u64) {
        if self.0.first_index().is_some_and(|first| first <= index) {
            self.0.purge(LogId { term: TERM, index }, Box::new(|_| {}));
        }
    }
}

fn encode(attempts: &[(WriteTag, KnownAttempt)]) -> AttemptBlock {
    let mut by_actor: BTreeMap<Actor, (attempt_block::Actor, Vec<u8>, u64)> = BTreeMap::new();
    for (tag, attempt) in attempts {
        let (list, flags, previous) = by_actor.entry(attempt.dot.actor).or_default();
        list.tags.push(tag.get());
        list.counters.push(attempt.dot.counter.wrapping_sub(*previous).cast_signed());
        *previous = attempt.dot.counter;
        flags.push(
            attempt.copies.min(COPIES_MAX)
                | attempt.fallback << 4
                | u8::from(attempt.has_deleted_key) << 6
                | u8::from(attempt.is_retry) << 7,
        );
    }
    let actors = by_actor.into_iter().map(|(actor, (list, flags, _))| attempt_block::Actor {
        disk: actor.disk,
        incarnation: actor.start,
        flags: flags.into(),
        ..list
    });
    AttemptBlock { actors: actors.collect() }
}

fn decode(block: &AttemptBlock) -> Vec<(WriteTag, KnownAttempt)> {
    let mut attempts = Vec::new();
    for list in &block.actors {
        let mut dot = Dot::new(Actor { disk: list.disk, start: list.incarnation }, 0);
        for ((tag, step), flags) in list.tags.iter().zip(&list.counters).zip(&list.flags) {
            dot.counter = dot.counter.wrapping_add(step.cast_unsigned());
            let attempt = KnownAttempt {
                dot,
                copies: flags & COPIES_MAX,
                fallback: flags >> 4 & 3,
                has_deleted_key: flags & 1 << 6 != 0,
                is_retry: flags & 1 << 7 != 0,
            };
            attempts.push((WriteTag::new(*tag), attempt));
        }
    }
    attempts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_survive_a_block() {
        let attempts =
            [(u64::MAX, 15, 3, true), (2, 0, 0, false)].map(|(n, copies, fallback, flag)| {
                let dot = Dot::new(Actor { disk: 1, start: 2 }, n);
                let attempt =
                    KnownAttempt { dot, copies, fallback, has_deleted_key: flag, is_retry: !flag };
                (WriteTag::new(n), attempt)
            });
        assert_eq!(decode(&encode(&attempts)), attempts);
    }
}
