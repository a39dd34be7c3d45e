//! A set of one actor's counters: a gapless prefix starting at 1, and separate intervals (islands) above it.
//!
//! Not here: which actor they belong to (see `dots`).

use super::encoding::{DecodeError, Reader, Writer};
use crate::invariant;

/// A union inserts up to this many intervals one by one, instead of rebuilding the set.
const INSERTED_INTERVALS_MAX: usize = 8;

/// A set of positive integers, stored as sorted, disjoint, non-adjacent intervals. A set without gaps, the
/// usual case, does not allocate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Intervals {
    /// All of `1..=gapless` are in the set; 0 for none.
    gapless: u64,
    /// Inclusive intervals above `gapless + 1`, with at least one number between two.
    islands: Vec<(u64, u64)>,
}

impl Intervals {
    /// All of `1..=top`; empty for 0.
    pub const fn up_to(top: u64) -> Self {
        Self { gapless: top, islands: Vec::new() }
    }

    /// The highest number with no gap below it; 0 if 1 is missing.
    pub const fn gapless(&self) -> u64 {
        self.gapless
    }

    /// The highest number; 0 for an empty set.
    pub fn top(&self) -> u64 {
        self.islands.last().map_or(self.gapless, |(_, last)| *last)
    }

    /// The lowest number.
    pub fn lowest(&self) -> Option<u64> {
        self.ranges().next().map(|(first, _)| first)
    }

    /// Whether it holds no number.
    pub const fn is_empty(&self) -> bool {
        self.gapless == 0 && self.islands.is_empty()
    }

    /// How many numbers it holds.
    pub fn len(&self) -> u64 {
        let above: u64 = self.islands.iter().map(|(first, last)| last - first + 1).sum();
        self.gapless + above
    }

    /// Whether `number` is in the set; 0 never is.
    pub fn contains(&self, number: u64) -> bool {
        if number <= self.gapless {
            return number != 0;
        }
        let after = self.islands.partition_point(|(first, _)| *first <= number);
        after > 0 && number <= self.islands[after - 1].1
    }

    /// Adds a number and returns whether it is new. Ignores 0.
    pub fn insert(&mut self, number: u64) -> bool {
        if number == 0 || self.contains(number) {
            return false;
        }
        let after = self.islands.partition_point(|(first, _)| *first <= number);
        let joins_left = after > 0 && self.islands[after - 1].1 + 1 == number;
        let joins_right = self.islands.get(after).is_some_and(|(first, _)| number + 1 == *first);
        match (joins_left, joins_right) {
            (true, true) => {
                self.islands[after - 1].1 = self.islands[after].1;
                self.islands.remove(after);
            }
            (true, false) => self.islands[after - 1].1 = number,
            (false, true) => self.islands[after].0 = number,
            (false, false) if self.gapless + 1 == number => self.gapless = number,
            (false, false) => self.islands.insert(after, (number, number)),
        }
        self.absorb_first_island();
        invariant!(
            self.contains(number),
            "a dead dot stays dead: an inserted counter must be known"
        );
        invariant!(self.has_gap_after_prefix(), "the base of a clock is its whole gapless prefix");
        true
    }

    /// Whether the first island, if any, is separate from the gapless prefix.
    fn has_gap_after_prefix(&self) -> bool {
        self.islands.first().is_none_or(|(first, _)| first - 1 > self.gapless)
    }

    /// Merges the first island into the gapless prefix if they now touch.
    fn absorb_first_island(&mut self) {
        if let Some((first, last)) = self.islands.first().copied()
            && first - 1 == self.gapless
        {
            self.gapless = last;
            self.islands.remove(0);
        }
    }

    /// Adds all numbers of `other` and returns whether any was new. Linear in the intervals of both.
    pub fn union(&mut self, other: &Self) -> bool {
        if self.islands.is_empty() && other.islands.is_empty() {
            let grew = other.gapless > self.gapless;
            self.gapless = self.gapless.max(other.gapless);
            return grew;
        }
        if other.islands.len() < INSERTED_INTERVALS_MAX {
            let mut grew = false;
            for (first, last) in other.ranges() {
                grew |= self.insert_interval(first, last);
            }
            return grew;
        }
        let merged = self.merged(other);
        let grew = merged != *self;
        *self = merged;
        grew
    }

    /// Adds `first..=last`, where `first` is at least 1. Returns whether any number was new.
    fn insert_interval(&mut self, first: u64, last: u64) -> bool {
        if last <= self.gapless {
            return false;
        }
        // The islands that the interval overlaps or touches.
        let from = self.islands.partition_point(|(_, end)| *end < first - 1);
        let until = self.islands.partition_point(|(start, _)| start - 1 <= last);
        let touched = &self.islands[from..until];
        let merged = (
            touched.first().map_or(first, |island| island.0.min(first)),
            touched.last().map_or(last, |island| island.1.max(last)),
        );
        if touched == [merged] {
            return false;
        }
        if merged.0 - 1 <= self.gapless {
            self.gapless = merged.1;
            self.islands.drain(..until);
        } else {
            self.islands.splice(from..until, [merged]);
        }
        invariant!(
            self.contains(first) && self.contains(last),
            "a dead dot stays dead: an inserted interval must be known"
        );
        invariant!(self.has_gap_after_prefix(), "the base of a clock is its whole gapless prefix");
        true
    }

    fn merged(&self, other: &Self) -> Self {
        let mut builder = Builder::default();
        let (mut left, mut right) = (self.ranges().peekable(), other.ranges().peekable());
        loop {
            let next = match (left.peek(), right.peek()) {
                (Some(mine), Some(theirs)) if mine.0 <= theirs.0 => left.next(),
                (_, Some(_)) => right.next(),
                (_, None) => left.next(),
            };
            let Some(range) = next else { break };
            builder.push(range);
        }
        builder.finish()
    }

    /// The set difference `self - other`. Linear in the intervals of both.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        if self.top() <= other.gapless {
            return Self::default();
        }
        let mut builder = Builder::default();
        let mut holes = other.ranges().peekable();
        for (mut first, last) in self.ranges() {
            let mut used_up = false;
            while let Some((hole_first, hole_last)) = holes.peek().copied() {
                if hole_first > last {
                    break;
                }
                if first < hole_first {
                    builder.push((first, hole_first - 1));
                }
                if hole_last >= last {
                    used_up = true;
                    break;
                }
                first = first.max(hole_last + 1);
                holes.next();
            }
            if !used_up {
                builder.push((first, last));
            }
        }
        builder.finish()
    }

    /// The intersection. Linear in the intervals of both.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let mut builder = Builder::default();
        let (mut left, mut right) = (self.ranges().peekable(), other.ranges().peekable());
        while let (Some(mine), Some(theirs)) = (left.peek().copied(), right.peek().copied()) {
            let (first, last) = (mine.0.max(theirs.0), mine.1.min(theirs.1));
            if first <= last {
                builder.push((first, last));
            }
            if mine.1 <= theirs.1 {
                left.next();
            } else {
                right.next();
            }
        }
        builder.finish()
    }

    /// The numbers above `floor`.
    #[must_use]
    pub fn above(&self, floor: u64) -> Self {
        if floor == 0 {
            return self.clone();
        }
        let mut builder = Builder::default();
        for (first, last) in self.ranges() {
            if last > floor {
                builder.push((first.max(floor + 1), last));
            }
        }
        builder.finish()
    }

    /// Normalizes the set as a record stores it relative to `base`: only the numbers above `base`, except
    /// that an interval adjacent to the base is extended down to 1. A growing base therefore changes the set
    /// only when it reaches the end of that interval or the start of the next. Returns whether the set
    /// changed.
    pub(super) fn settle(&mut self, base: u64) -> bool {
        if self.settles_at().is_none_or(|threshold| threshold > base) {
            return false;
        }
        self.union(&Self::up_to(base));
        if self.gapless == base {
            self.gapless = 0;
        }
        true
    }

    /// The lowest base at which a settled set changes again; `None` if the set is empty.
    pub(super) fn settles_at(&self) -> Option<u64> {
        match self.gapless {
            0 => self.islands.first().map(|(first, _)| first - 1),
            gapless => Some(gapless),
        }
    }

    /// The intervals, lowest first, both ends included.
    pub fn ranges(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        let gapless = (self.gapless > 0).then_some((1, self.gapless));
        gapless.into_iter().chain(self.islands.iter().copied())
    }

    /// Writes `gapless` and the number of islands. Per island: its distance from the previous interval minus
    /// 2, and its length minus 1 (their minimum values).
    pub(super) fn encode(&self, writer: &mut Writer) {
        writer.number(self.gapless);
        writer.count(self.islands.len());
        let mut below = self.gapless;
        for (first, last) in &self.islands {
            writer.number(first - below - 2);
            writer.number(last - first);
            below = *last;
        }
    }

    pub(super) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        const WHAT: &str = "counter";
        let gapless = reader.number(WHAT)?;
        let count = reader.count("interval", 2)?;
        let mut islands = Vec::with_capacity(count);
        let mut below = gapless;
        for _ in 0..count {
            let (distance, length) = (reader.number(WHAT)?, reader.number(WHAT)?);
            let first = below
                .checked_add(2)
                .and_then(|lowest| lowest.checked_add(distance))
                .ok_or(DecodeError::Number(WHAT))?;
            let last = first.checked_add(length).ok_or(DecodeError::Number(WHAT))?;
            islands.push((first, last));
            below = last;
        }
        Ok(Self { gapless, islands })
    }
}

/// Builds a set from intervals sorted by their first number. They may touch or overlap.
#[derive(Default)]
struct Builder {
    done: Intervals,
    open: Option<(u64, u64)>,
}

impl Builder {
    fn push(&mut self, (first, last): (u64, u64)) {
        match &mut self.open {
            Some(open) if first - 1 <= open.1 => open.1 = open.1.max(last),
            Some(_) | None => {
                self.close();
                self.open = Some((first, last));
            }
        }
    }

    fn close(&mut self) {
        match self.open.take() {
            Some((1, last)) => self.done.gapless = last,
            Some(island) => self.done.islands.push(island),
            None => {}
        }
    }

    fn finish(mut self) -> Intervals {
        self.close();
        self.done
    }
}
