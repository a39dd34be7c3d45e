//! The range clock: the set of dots that a replica has received, shared by all keys of the range.
//!
//! Not here: the records, which a clock must never run ahead of (see `join`).

use bytes::Bytes;

use super::encoding::{DecodeError, Reader, Writer};
use super::intervals::Intervals;
use super::{Actor, Dot, Dots};
use crate::time::Revision;

const VERSION: u8 = 1;

/// The dots of a range that a replica has received. The gapless prefix of each actor is the base.
///
/// A clock is valid only for the keys of its range. On disk, when a new replica is filled, and in a snapshot,
/// it changes atomically with the records that it covers, never before them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Clock {
    dots: Dots,
}

impl Clock {
    /// Creates a clock that contains `dots`.
    pub const fn from_dots(dots: Dots) -> Self {
        Self { dots }
    }

    /// All dots that the replica has received.
    pub const fn dots(&self) -> &Dots {
        &self.dots
    }

    /// Whether the replica has received `dot`.
    pub fn contains(&self, dot: Dot) -> bool {
        self.dots.contains(dot)
    }

    /// Whether the base covers `dot`.
    pub fn covers(&self, dot: Dot) -> bool {
        dot.counter != 0 && dot.counter <= self.base_of(dot.actor)
    }

    /// The highest counter of `actor` with no gap below it; `u64::MAX` if that incarnation is closed.
    pub fn base_of(&self, actor: Actor) -> u64 {
        if self.dots.is_closed(actor) {
            return u64::MAX;
        }
        self.dots.counters(actor).map_or(0, Intervals::gapless)
    }

    /// Whether all incarnations of `disk` below `incarnation` are closed.
    pub fn has_closed(&self, disk: u64, incarnation: u32) -> bool {
        let last = incarnation.checked_sub(1);
        last.is_none_or(|incarnation| self.dots.is_closed(Actor { disk, start: incarnation }))
    }

    /// The gapless prefix of each actor, and the closed incarnations.
    pub fn base(&self) -> Dots {
        self.dots.gapless()
    }

    /// Adds a dot and returns whether it is new. Only for the join rules, which update the record at the same
    /// time.
    pub(super) fn add(&mut self, dot: Dot) -> bool {
        self.dots.insert(dot)
    }

    /// Adds all dots of the range's log up to `revision`. Used by `committed`.
    pub(super) fn add_log_dots(&mut self, revision: Revision) {
        let counters = Intervals::up_to(revision.0);
        self.dots.insert_all(Actor::LOG, &counters);
    }

    /// Undoes [`Clock::add_log_dots`].
    pub(super) fn remove_log_dots(&mut self) {
        self.dots.remove_actor(Actor::LOG);
    }

    /// Merges a peer's whole clock and returns whether this clock grew.
    ///
    /// Allowed only after every key of the range, including keys that only one side holds, was joined with
    /// the peer's record, and only if `peer` was copied *no later* than the first of those records was read.
    /// A clock that is newer than the records marks values as dead that were never received. A repair that
    /// skips equal records must use [`Clock::merge_base`].
    pub fn merge(&mut self, peer: &Self) -> bool {
        self.dots.union(&peer.dots)
    }

    /// Merges a peer's base and returns whether this clock grew. This is the last step of a repair that
    /// compares records and skips equal ones.
    ///
    /// The conditions of [`Clock::merge`] apply, except that a key may be compared instead of joined. Dots
    /// above a gap in the peer's clock are not merged. If the gap closed before a record was compared,
    /// neither record lists such a dot any more, and a clock that contains it outside its base would treat a
    /// late copy as a new write.
    pub fn merge_base(&mut self, peer: &Dots) -> bool {
        self.dots.union(&peer.gapless())
    }

    /// Closes the incarnations of `disk` below `incarnation`, including their gaps. Returns whether the clock
    /// changed.
    ///
    /// Allowed once those incarnations have ended, no node holds a hint from them, and a full repair of all
    /// primaries has completed after that.
    pub fn close(&mut self, disk: u64, incarnation: u32) -> bool {
        self.dots.close(disk, incarnation)
    }

    /// The incarnations that still have gaps. `status` shows them until they are closed.
    pub fn gaps(&self) -> impl Iterator<Item = (Actor, &Intervals)> {
        self.dots.actors().filter(|(_, counters)| counters.gapless() != counters.top())
    }

    /// Encodes the clock: version byte, dots.
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::versioned(VERSION);
        self.dots.encode(&mut writer);
        writer.finish()
    }

    /// Decodes the output of [`Clock::encode`].
    ///
    /// # Errors
    ///
    /// [`DecodeError`] for any other input.
    pub fn decode(input: &Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::versioned(input, "clock", VERSION)?;
        let dots = Dots::decode(&mut reader)?;
        reader.finish()?;
        Ok(Self { dots })
    }
}
