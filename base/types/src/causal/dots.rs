//! A set of dots, stored as intervals per actor plus the closed incarnations of each disk.
//!
//! Not here: the meaning of a set. Clocks, contexts and a record's `beyond` all use this type.

use std::fmt;

use bytes::Bytes;

use super::encoding::{DecodeError, Reader, Writer};
use super::intervals::Intervals;
use super::{Actor, Clock, Dot};

const VERSION: u8 = 1;

/// Minimum encoded size of an actor and of a disk. Bounds the counts that the decoder accepts.
const ACTOR_MIN_BYTES: usize = 3;
const DISK_MIN_BYTES: usize = 3;

/// A set of dots.
///
/// A disk's incarnations below some number may be *closed*: all their dots are then in the set, including
/// those that were never issued. Only clocks close incarnations; contexts copy that information.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Dots {
    /// Sorted by actor. No set is empty, and no actor is a closed incarnation.
    actors: Vec<(Actor, Intervals)>,
    /// The lowest open incarnation of each disk, never 0. Sorted by disk.
    closed: Vec<(u64, u32)>,
}

impl Dots {
    /// Creates an empty set.
    pub const fn new() -> Self {
        Self { actors: Vec::new(), closed: Vec::new() }
    }

    /// The dots of an actor up to a counter.
    pub fn up_to(actor: Actor, counter: u64) -> Self {
        let mut dots = Self::new();
        dots.insert_all(actor, &Intervals::up_to(counter));
        dots
    }

    /// Whether it holds no dot.
    pub const fn is_empty(&self) -> bool {
        self.actors.is_empty() && self.closed.is_empty()
    }

    /// The number of dots, excluding those of closed incarnations.
    pub fn len(&self) -> u64 {
        self.actors.iter().fold(0, |sum, (_, counters)| sum.saturating_add(counters.len()))
    }

    /// Whether `dot` is in the set.
    pub fn contains(&self, dot: Dot) -> bool {
        self.is_closed(dot.actor)
            || self.counters(dot.actor).is_some_and(|counters| counters.contains(dot.counter))
    }

    /// The counters of `actor`; `None` if it has none or is closed.
    pub fn counters(&self, actor: Actor) -> Option<&Intervals> {
        let at = self.position(actor).ok()?;
        Some(&self.actors[at].1)
    }

    /// The actors that are not closed, with their counters, sorted.
    pub fn actors(&self) -> impl Iterator<Item = (Actor, &Intervals)> {
        self.actors.iter().map(|(actor, counters)| (*actor, counters))
    }

    /// Each disk that has closed incarnations, with its lowest open incarnation.
    pub fn closed(&self) -> impl Iterator<Item = (u64, u32)> + '_ {
        self.closed.iter().copied()
    }

    /// Whether the incarnation `actor` is closed, so that all its dots are in the set.
    pub fn is_closed(&self, actor: Actor) -> bool {
        !self.closed.is_empty() && actor.start < self.closed_below(actor.disk)
    }

    /// The lowest open incarnation of `disk`.
    fn closed_below(&self, disk: u64) -> u32 {
        self.closed.binary_search_by_key(&disk, |(disk, _)| *disk).map_or(0, |at| self.closed[at].1)
    }

    fn position(&self, actor: Actor) -> Result<usize, usize> {
        self.actors.binary_search_by_key(&actor, |(actor, _)| *actor)
    }

    /// Adds a dot and returns whether it is new.
    pub fn insert(&mut self, dot: Dot) -> bool {
        if self.is_closed(dot.actor) || dot.counter == 0 {
            return false;
        }
        match self.position(dot.actor) {
            Ok(at) => self.actors[at].1.insert(dot.counter),
            Err(at) => {
                let mut counters = Intervals::default();
                counters.insert(dot.counter);
                self.actors.insert(at, (dot.actor, counters));
                true
            }
        }
    }

    /// Adds counters of one actor and returns whether any is new.
    pub fn insert_all(&mut self, actor: Actor, counters: &Intervals) -> bool {
        if counters.is_empty() || self.is_closed(actor) {
            return false;
        }
        match self.position(actor) {
            Ok(at) => self.actors[at].1.union(counters),
            Err(at) => {
                self.actors.insert(at, (actor, counters.clone()));
                true
            }
        }
    }

    /// Removes all counters of one actor.
    pub(super) fn remove_actor(&mut self, actor: Actor) {
        if let Ok(at) = self.position(actor) {
            self.actors.remove(at);
        }
    }

    /// Closes the incarnations of `disk` below `incarnation` and returns whether the set changed.
    pub(super) fn close(&mut self, disk: u64, incarnation: u32) -> bool {
        if incarnation <= self.closed_below(disk) {
            return false;
        }
        match self.closed.binary_search_by_key(&disk, |(disk, _)| *disk) {
            Ok(at) => self.closed[at].1 = incarnation,
            Err(at) => self.closed.insert(at, (disk, incarnation)),
        }
        self.actors.retain(|(actor, _)| actor.disk != disk || actor.start >= incarnation);
        true
    }

    /// Adds all dots of `other` and returns whether any is new.
    pub fn union(&mut self, other: &Self) -> bool {
        let mut grew = false;
        for (disk, incarnation) in other.closed() {
            grew |= self.close(disk, incarnation);
        }
        for (actor, counters) in other.actors() {
            grew |= self.insert_all(actor, counters);
        }
        grew
    }

    /// The set difference `self - other`. The closed incarnations of `self` are omitted, because single dots
    /// cannot be removed from them.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        let left = self.actors().filter(|(actor, _)| !other.is_closed(*actor));
        let actors = left.map(|(actor, mine)| match other.counters(actor) {
            Some(theirs) => (actor, mine.without(theirs)),
            None => (actor, mine.clone()),
        });
        Self { actors: actors.filter(|(_, left)| !left.is_empty()).collect(), closed: Vec::new() }
    }

    /// Like [`Dots::without`], but keeps the closed incarnations of each disk below the first that `other` has dots of.
    #[must_use]
    pub fn without_keeping_closed(&self, other: &Self) -> Self {
        let mut left = self.without(other);
        for (disk, incarnation) in self.closed().filter(|(disk, _)| other.closed_below(*disk) == 0)
        {
            let starts = other.actors().filter(|(it, _)| it.disk == disk).map(|(it, _)| it.start);
            left.close(disk, starts.fold(incarnation, u32::min));
        }
        left
    }

    /// Whether this set is a subset of `other`.
    pub fn is_subset(&self, other: &Self) -> bool {
        let closed =
            self.closed().all(|(disk, incarnation)| incarnation <= other.closed_below(disk));
        let is_covered = |(actor, mine): (Actor, &Intervals)| {
            other.is_closed(actor)
                || other.counters(actor).is_some_and(|theirs| mine.without(theirs).is_empty())
        };
        closed && self.actors().all(is_covered)
    }

    /// The dots of all actors except `actor`. Closed incarnations are omitted, as in [`Dots::without`].
    #[must_use]
    pub fn without_actor(&self, actor: Actor) -> Self {
        let others = self.actors.iter().filter(|(other, _)| *other != actor);
        Self { actors: others.cloned().collect(), closed: Vec::new() }
    }

    /// The dots of `actor`. Closed incarnations are omitted, as in [`Dots::without`].
    #[must_use]
    pub fn for_actor(&self, actor: Actor) -> Self {
        let own = self.actors.iter().filter(|(one, _)| *one == actor);
        Self { actors: own.cloned().collect(), closed: Vec::new() }
    }

    /// The total number of intervals.
    pub fn intervals(&self) -> usize {
        let interval_count = |(_, counters): &(Actor, Intervals)| counters.ranges().count();
        self.actors.iter().map(interval_count).sum()
    }

    /// The set with all gaps below each actor's highest counter filled: one interval per actor. A link's
    /// gaps stay, because no replica may ever fill those that a split has left.
    #[must_use]
    pub fn without_gaps(&self) -> Self {
        let fill = |(actor, counters): &(Actor, Intervals)| {
            if actor.is_link() {
                return (*actor, counters.clone());
            }
            (*actor, Intervals::up_to(counters.top()))
        };
        Self { actors: self.actors.iter().map(fill).collect(), closed: self.closed.clone() }
    }

    /// The intersection of both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let mut both = Self::new();
        for (disk, incarnation) in self.closed() {
            match incarnation.min(other.closed_below(disk)) {
                0 => {}
                incarnation => both.closed.push((disk, incarnation)),
            }
        }
        for (actor, mine) in self.actors() {
            if other.is_closed(actor) {
                both.insert_all(actor, mine);
            } else if let Some(theirs) = other.counters(actor) {
                both.insert_all(actor, &mine.intersection(theirs));
            }
        }
        for (actor, theirs) in other.actors() {
            if self.is_closed(actor) {
                both.insert_all(actor, theirs);
            }
        }
        both
    }

    /// The gapless prefix of each actor, and the closed incarnations.
    #[must_use]
    pub fn gapless(&self) -> Self {
        // Most callers add the log's dots.
        let mut actors = Vec::with_capacity(self.actors.len() + 1);
        actors.extend(self.actors.iter().filter_map(|(actor, counters)| {
            let top = counters.gapless();
            (top > 0).then(|| (*actor, Intervals::up_to(top)))
        }));
        Self { actors, closed: self.closed.clone() }
    }

    /// Normalizes a record's `beyond` against the base of `clock` and returns whether it changed (see
    /// [`Intervals::settle`]).
    pub(super) fn settle(&mut self, clock: &Clock) -> bool {
        let closed_before = self.closed.len();
        let clock_closed_below = |disk| clock.dots().closed_below(disk);
        self.closed.retain(|(disk, incarnation)| clock_closed_below(*disk) < *incarnation);
        let mut changed = self.closed.len() != closed_before;
        self.actors.retain_mut(|(actor, counters)| {
            changed |= counters.settle(clock.base_of(*actor));
            !counters.is_empty()
        });
        changed
    }

    /// Whether [`Dots::settle`] with this clock would remove all dots.
    pub(super) fn is_covered_by_base(&self, clock: &Clock) -> bool {
        let mut closed = self.closed();
        let mut actors = self.actors();
        closed.all(|(disk, incarnation)| incarnation <= clock.dots().closed_below(disk))
            && actors.all(|(actor, counters)| counters.top() <= clock.base_of(actor))
    }

    /// Writes the number of disks. Per disk: its identity, its lowest open incarnation, and the number of
    /// actors. Per actor: the distance from the lowest incarnation that could come next, and the counters.
    pub(super) fn encode(&self, writer: &mut Writer) {
        writer.count(self.disks().count());
        for disk in self.disks() {
            let first = self.actors.partition_point(|(actor, _)| actor.disk < disk);
            let until = self.actors.partition_point(|(actor, _)| actor.disk <= disk);
            let mut incarnation_min = self.closed_below(disk);
            writer.number(disk);
            writer.number(u64::from(incarnation_min));
            writer.count(until - first);
            for (actor, counters) in &self.actors[first..until] {
                writer.number(u64::from(actor.start - incarnation_min));
                counters.encode(writer);
                // Saturating is safe: no actor can follow the highest possible incarnation.
                incarnation_min = actor.start.saturating_add(1);
            }
        }
    }

    /// The disks that have actors or closed incarnations, sorted.
    fn disks(&self) -> impl Iterator<Item = u64> {
        let mut open = self.actors.iter().map(|(actor, _)| actor.disk).peekable();
        let mut closed = self.closed.iter().map(|(disk, _)| *disk).peekable();
        std::iter::from_fn(move || {
            let disk = *open.peek().into_iter().chain(closed.peek()).min()?;
            while open.next_if_eq(&disk).is_some() {}
            closed.next_if_eq(&disk);
            Some(disk)
        })
    }

    /// Encodes the set on its own: version byte, dots.
    pub fn to_bytes(&self) -> Bytes {
        let mut writer = Writer::versioned(VERSION);
        self.encode(&mut writer);
        writer.finish()
    }

    /// Appends the output of [`Dots::to_bytes`] to `out`.
    pub fn append_to(&self, out: &mut Vec<u8>) {
        let mut writer = Writer::appending(std::mem::take(out));
        writer.byte(VERSION);
        self.encode(&mut writer);
        *out = writer.finish_vec();
    }

    /// Decodes the output of [`Dots::to_bytes`].
    ///
    /// # Errors
    ///
    /// [`DecodeError`] for any other input.
    pub fn from_bytes(input: &Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::versioned(input, "set of dots", VERSION)?;
        let dots = Self::decode(&mut reader)?;
        reader.finish()?;
        Ok(dots)
    }

    pub(super) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let mut dots = Self::new();
        let mut disk_min = 0;
        for index in 0..reader.count("disk", DISK_MIN_BYTES)? {
            let disk = reader.number("disk")?;
            if index > 0 && disk <= disk_min {
                return Err(DecodeError::Order("disks"));
            }
            disk_min = disk;
            dots.decode_disk(disk, reader)?;
        }
        Ok(dots)
    }

    fn decode_disk(&mut self, disk: u64, reader: &mut Reader) -> Result<(), DecodeError> {
        let closed_below = reader.number_u32("incarnation")?;
        if closed_below > 0 {
            self.closed.push((disk, closed_below));
        }
        let count = reader.count("actor", ACTOR_MIN_BYTES)?;
        if closed_below == 0 && count == 0 {
            return Err(DecodeError::Number("disk"));
        }
        let mut incarnation_min = Some(closed_below);
        for _ in 0..count {
            let distance = reader.number_u32("incarnation")?;
            let incarnation = incarnation_min
                .and_then(|lowest| lowest.checked_add(distance))
                .ok_or(DecodeError::Number("incarnation"))?;
            let counters = Intervals::decode(reader)?;
            if counters.is_empty() {
                return Err(DecodeError::Number("counter"));
            }
            self.actors.push((Actor { disk, start: incarnation }, counters));
            incarnation_min = incarnation.checked_add(1);
        }
        Ok(())
    }
}

/// Formats each actor with its counters, as in `1.3:1-7,9 log:12`. Closed incarnations are not shown.
impl fmt::Display for Dots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (actor, counters)) in self.actors().enumerate() {
            let separator = if at > 0 { " " } else { "" };
            write!(f, "{separator}{actor}:")?;
            for (at, (first, last)) in counters.ranges().enumerate() {
                let separator = if at > 0 { "," } else { "" };
                write!(f, "{separator}{first}")?;
                if last > first {
                    write!(f, "-{last}")?;
                }
            }
        }
        Ok(())
    }
}

impl FromIterator<Dot> for Dots {
    fn from_iter<T: IntoIterator<Item = Dot>>(dots: T) -> Self {
        let mut set = Self::new();
        for dot in dots {
            set.insert(dot);
        }
        set
    }
}
