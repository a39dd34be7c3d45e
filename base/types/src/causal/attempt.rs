//! Tags that identify the attempts of one client write.
//!
//! A retry that cannot reach the coordinator of its first attempt is stored again, with another dot. Both values
//! have the same tag. Readers see them as one value, and a write that replaces one replaces both.
//!
//! Not here: removing a copy that arrives after the other was replaced. That needs a node's memory of recent tags.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use super::{Dot, Dots, Value};
use crate::{Revision, Timestamp};

/// A hash of a write's key and request. Each further value of the write has the next number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteTag(NonZeroU64);

impl WriteTag {
    /// The tag with this number. 0 is not a tag, and counts as 1.
    pub fn new(number: u64) -> WriteTag {
        WriteTag(NonZeroU64::new(number).unwrap_or(NonZeroU64::MIN))
    }

    /// Its number, which is never 0.
    pub const fn get(self) -> u64 {
        self.0.get()
    }

    /// The tag of the write's delta at `index`.
    #[must_use]
    pub fn of_delta(self, index: usize) -> WriteTag {
        WriteTag::new(self.get().wrapping_add(index as u64))
    }
}

/// The attempt that has stored a value. Values have one from cluster version 11 on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Attempt {
    /// Equal for all attempts of the write.
    pub tag: WriteTag,
    /// 0 for a first attempt. A retry has the timestamp of its first attempt, and was stored this much later.
    pub delay_ms: u32,
    /// For a merge that keeps the expiry that it has read: the log's revision at that read. Zero for any other write,
    /// and once the log has the value; see [`follow_touch`](super::follow_touch).
    pub read_at: Revision,
}

impl Attempt {
    /// Whether it was planned as a retry, and therefore has not replaced another attempt of its write.
    pub const fn is_retry(self) -> bool {
        self.delay_ms > 0
    }
}

impl Value {
    /// When its coordinator stored it. Only for a retry does that differ from its timestamp.
    pub fn stored_at(&self) -> Timestamp {
        let delay_ms = self.attempt.map_or(0, |attempt| attempt.delay_ms);
        Timestamp(self.timestamp.0.saturating_add(u64::from(delay_ms) * 1_000))
    }
}

/// The dots of each retried write that has several of these values, with the latest value last.
pub(super) fn copies<'a>(values: impl Iterator<Item = &'a (Dot, Value)> + Clone) -> Vec<Vec<Dot>> {
    let attempts = values.filter_map(|(dot, value)| Some((value.attempt?, value.timestamp, *dot)));
    let retries = attempts.clone().filter(|(attempt, ..)| attempt.is_retry());
    let retried: BTreeSet<WriteTag> = retries.map(|(attempt, ..)| attempt.tag).collect();
    if retried.is_empty() {
        return Vec::new();
    }
    let mut by_tag: BTreeMap<WriteTag, BTreeSet<(Timestamp, Dot)>> = BTreeMap::new();
    for (attempt, timestamp, dot) in attempts.filter(|(it, ..)| retried.contains(&it.tag)) {
        by_tag.entry(attempt.tag).or_default().insert((timestamp, dot));
    }
    let several = by_tag.into_values().filter(|copies| copies.len() > 1);
    several.map(|copies| copies.into_iter().map(|(_, dot)| dot).collect()).collect()
}

/// The values that readers do not see, because a later one is a copy of the same write.
pub fn hidden_copies<'a>(values: impl Iterator<Item = &'a (Dot, Value)> + Clone) -> Dots {
    let earlier = |mut dots: Vec<Dot>| {
        dots.pop();
        dots
    };
    copies(values).into_iter().flat_map(earlier).collect()
}

/// The number of these values that readers can tell apart.
pub fn count_writes(values: &[(Dot, Value)]) -> usize {
    values.len() - hidden_copies(values.iter()).len() as usize
}

/// A context, extended to the copies of the values that it covers.
pub fn with_copies<'a, 'b>(
    seen: &'a Dots,
    values: impl Iterator<Item = &'b (Dot, Value)> + Clone,
) -> Cow<'a, Dots> {
    let mut extended = Cow::Borrowed(seen);
    for dots in copies(values) {
        if dots.iter().any(|dot| seen.contains(*dot)) {
            extended.to_mut().union(&dots.into_iter().collect());
        }
    }
    extended
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::causal::{Actor, Delta, KeyState};
    use crate::{Author, ConflictPolicy};

    fn copy(disk: u64, tag: u64, delay_ms: u32) -> (Dot, Value) {
        let value = Value {
            payload: "v".into(),
            timestamp: Timestamp(disk),
            expiry: None,
            author: Author::NONE,
            attempt: Some(Attempt {
                tag: WriteTag::new(tag),
                delay_ms,
                read_at: Revision(disk - 1),
            }),
            amendments: Default::default(),
        };
        (Dot::new(Actor { disk, start: 1 }, 1), value)
    }

    #[test]
    fn a_retry_and_its_first_attempt_are_one_value() {
        let values = [copy(1, 7, 0), copy(2, 7, 40), copy(3, 8, 0)];
        let state = KeyState::new(values.clone(), Dots::new());
        let visible = state.visible(ConflictPolicy::Siblings, Timestamp(0));
        assert_eq!(visible, [&values[1], &values[2]]);
        assert_eq!(count_writes(&values), 2);

        for seen in &values[..2] {
            let seen = Dots::from_iter([seen.0]);
            let both = Dots::from_iter([values[0].0, values[1].0]);
            assert_eq!(*with_copies(&seen, values.iter()), both);
        }
    }

    #[test]
    fn equal_tags_without_a_retry_stay_apart() {
        // An increment is never marked as a retry, and its amount may include earlier ones.
        assert_eq!(count_writes(&[copy(1, 7, 0), copy(2, 7, 0)]), 2);
    }

    #[test]
    fn attempts_survive_encoding() {
        for (dot, value) in [copy(1, u64::MAX, 0), copy(2, 7, u32::MAX)] {
            let (attempt, value) = (value.attempt, Some(value.payload));
            let delta = Delta { value, attempt, ..Delta::no_op(dot) };
            assert_eq!(Delta::decode(&delta.encode()).unwrap(), delta);
        }
    }
}
