//! The causal store of one range, as pure logic: dots (unique write IDs), range clocks, deltas and their
//! joins, and the conflict policies over live values.
//!
//! It uses dotted version vectors with one clock for many keys (Gonçalves, Almeida, Baquero, Fonte:
//! "DottedDB: anti-entropy without Merkle trees, deletes without tombstones", 2017) and delta-state CRDTs
//! (Almeida, Shoker, Baquero 2018). A write is a [`Delta`]: its dot, its value, and the dots that it
//! replaces. A replica of a range holds one [`Clock`], and one [`Record`] per key. The gapless prefix of the
//! clock is its *base*. A dot of a key that is in the base or in the record's `beyond`, and is not live, is
//! permanently dead. A record with no live values and no dots beyond the base therefore adds nothing to the
//! clock, and is removed.
//!
//! Every rule is a function of one clock and one record ([`accept`], [`join_key`], [`settle`], [`ExpiryRule::expire`]),
//! so a store can keep its records anywhere; [`RangeStore`] keeps them in memory. To *settle* a record is to
//! drop the dots that the base now covers. [`UnsettledKeys`] tracks which records need it as the base grows.
//!
//! Not here: placement, hints, quorums and repair messages (see the `eventual` crate); wall clocks and disks.
//! An actor implicitly belongs to the range whose clock contains it. Every encoding starts with a version
//! byte, so actors of other ranges can be added later.

mod amendment;
mod attempt;
mod basis;
mod batch;
mod clock;
mod committed;
mod context;
mod delta;
mod dots;
mod encoding;
mod evaluate;
mod expiry;
mod hidden_values;
mod intervals;
mod join;
mod log_write;
pub mod overlay;
mod part;
mod part_expiries;
mod part_index;
mod record;
mod store;
mod tombstone;
mod unsettled;
mod write;

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::error::ParseError;

pub use amendment::{Amendments, follow_touch, share_amendments, touch_since};
pub use attempt::{Attempt, WriteTag, count_writes, hidden_copies, with_copies};
pub use basis::narrow_contexts;
pub use batch::accept_all;
pub use clock::Clock;
pub use committed::{CommittedState, MARK_UNABSORBED, StoredValue, log_dot};
pub use context::{Binding, CONTEXT_MAX_BYTES, Context, ContextError, ContextSource};
pub use delta::Delta;
pub use dots::Dots;
pub use encoding::DecodeError;
pub use evaluate::{EvaluateError, Field, Reading, VisibleValue, evaluate};
pub use expiry::{ExpiryRule, Lifetime};
pub use hidden_values::HIDDEN_VALUES_MAX;
pub use intervals::Intervals;
pub use join::{JoinOutcome, accept, join_key, join_range, settle};
pub use log_write::{LadderDeltas, LogWrite, LogWriteResult};
pub use part::{MAP_DEPTH_MAX, Origin, Part, PartError};
pub use part_expiries::part_expiries;
pub use record::{KeyState, Record, Value};
pub use store::{RangeImage, RangeStore};
pub use tombstone::{TOMBSTONE_EXPIRY, has_value, winner, without_tombstones};
pub use unsettled::UnsettledKeys;
pub use write::{
    Limits, PlannedDelta, Update, WriteContext, WriteError, WriteSource, missing_concurrent_deltas,
    plan,
};

/// The issuer of dots: one incarnation of one disk identity, scoped to the range whose clock contains it. A
/// node syncs a new incarnation number each time it starts, so no dot is issued twice.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Actor {
    /// The identity of the disk; a node that lost its disk takes a new one. Never 0.
    pub disk: u64,
    /// The incarnation number: counts the node's starts on that disk.
    pub start: u32,
}

impl Actor {
    /// The range's Raft log. Its counters are revisions.
    pub const LOG: Actor = Actor { disk: 0, start: 0 };
    /// The actor of eventual values written by a restore. No node has this ID.
    pub const RESTORE: Actor = Actor { disk: 1 << 32, start: 1 };
    /// Writes nothing. Its counter is the number of the last merge before which all link dots were repaired.
    pub const MERGE: Actor = Actor { disk: (1 << 32) + 1, start: 1 };
    /// The lowest disk identity of a link's actor, and the number of such identities.
    const LINK_DISKS: u64 = 1 << 48;

    /// The actor of a link that the low 48 bits of `random` select. The link, not a node, assigns its
    /// dots. They are unique within the keyspace, and the actor is never closed. The writes that an old copy
    /// of a disk hands off get such an actor too.
    pub const fn for_link(random: u64) -> Actor {
        Actor { disk: Self::LINK_DISKS + random % Self::LINK_DISKS, start: 1 }
    }

    /// Like [`Actor::for_link`], for copies of values that have a lease in the other cluster.
    pub const fn for_leased_copies(random: u64) -> Actor {
        Actor { disk: 2 * Self::LINK_DISKS + random % Self::LINK_DISKS, start: 1 }
    }

    /// Whether [`Actor::for_leased_copies`] can return this actor. Its values must not outlive their link.
    pub const fn writes_leased_copies(self) -> bool {
        self.disk / Self::LINK_DISKS == 2 && self.start == 1
    }

    /// Whether a link assigns this actor's dots.
    pub const fn is_link(self) -> bool {
        matches!(self.disk / Self::LINK_DISKS, 1 | 2) && self.start == 1
    }
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::LOG {
            return f.write_str("log");
        }
        write!(f, "{:x}.{}", self.disk, self.start)
    }
}

/// The unique ID of one write: an actor and a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Dot {
    /// The actor that issued the dot.
    pub actor: Actor,
    /// The sequence number among the actor's writes in the range, starting at 1.
    pub counter: u64,
}

impl Dot {
    /// The `counter`th write of `actor`.
    pub const fn new(actor: Actor, counter: u64) -> Self {
        Self { actor, counter }
    }
}

impl FromStr for Dot {
    type Err = ParseError;

    /// Parses the display form of a [`Dot`]. Dots of the log are not accepted.
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let parts = || {
            let (actor, counter) = text.split_once(':')?;
            let (disk, start) = actor.split_once('.')?;
            let disk = u64::from_str_radix(disk, 16).ok()?;
            let start = start.parse().ok()?;
            Some(Dot::new(Actor { disk, start }, counter.parse().ok()?))
        };
        parts().ok_or_else(|| ParseError::new("write ID", text, "NODE.INCARNATION:COUNTER"))
    }
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.actor, self.counter)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn dots_round_trip_through_text() {
        let dot = Dot::new(Actor { disk: 0x1f, start: 3 }, 12);
        assert_eq!(dot.to_string().parse::<Dot>().unwrap(), dot);
        for text in ["", "log:4", "1.2", "1:2", "1.2:x", "g.1:1", "1.2:3:4"] {
            assert!(text.parse::<Dot>().is_err(), "{text}");
        }
    }
}
