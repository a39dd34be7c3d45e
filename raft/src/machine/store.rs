//! The state machine's interface to its range's keys.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_storage::engine::{EngineError, Version};
use quorate_types::causal::{Attempt, Dot};
use quorate_types::{Author, Revision};

/// A value with a tag that a log has added to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedAttempt {
    /// The encoded key.
    pub key: Bytes,
    /// The value's dot.
    pub dot: Dot,
    /// The value's attempt.
    pub attempt: Attempt,
    /// Whether the write has replaced what a linearizable one replaces.
    pub is_linearizable: bool,
}

/// The keys of one range, including all changes made so far.
pub trait Store {
    /// The live version of a key.
    fn get(&mut self, key: &[u8]) -> Result<Option<Version>, EngineError>;
    /// Whether the key is known to be unchanged since the last [`Machine::take_meta`](super::Machine::take_meta), or
    /// since the state machine was restored. Never reads the disk. Replicas may differ, so no result may depend on it.
    fn is_flushed(&mut self, _key: &[u8]) -> bool {
        false
    }
    /// The first `limit` live keys of `[start, end)`; an empty `end` is unbounded.
    fn keys(&mut self, start: &Bytes, end: &Bytes, limit: usize)
    -> Result<Vec<Bytes>, EngineError>;
    /// Visits the live keys of `[start, end)` in order, with their versions: in the current state, or at a
    /// revision that has not been garbage collected. Stops when `visit` breaks.
    fn scan(
        &mut self,
        start: &Bytes,
        end: &Bytes,
        at: Option<Revision>,
        visit: &mut dyn FnMut(Bytes, Version) -> ControlFlow<()>,
    ) -> Result<(), EngineError>;
    /// Bytes of all live keys and values.
    fn stored_bytes(&mut self) -> Result<u64, EngineError>;
    /// The term of the entry being applied.
    fn term(&self) -> u64;
    /// Sets the author of subsequent puts and deletes.
    fn set_author(&mut self, author: Author);
    /// Writes a key.
    fn put(&mut self, key: Bytes, version: Version);
    /// Reports a new value with a tag. It is no part of the range's state.
    fn report_attempt(&mut self, _attempt: AppliedAttempt) {}

    /// Removes a key.
    fn delete(&mut self, key: Bytes, revision: Revision);
    /// Allows garbage collection of versions superseded at or below `floor`.
    fn collect_below(&mut self, floor: Revision);
    /// As [`Store::collect_below`], but a store that serves watches keeps the events of `floor` itself.
    fn compact(&mut self, floor: Revision) {
        self.collect_below(floor);
    }
    /// Sets whether superseded versions are kept from now on.
    fn keep_history(&mut self, keep: bool);
}
