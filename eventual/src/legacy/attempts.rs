//! Describes what one attempt of a write has stored, and decides which duplicates of a retried write are outdated.
//!
//! A value is outdated only if its duplicate is dead, and no attempt of the write can have caused that. So attempts
//! never erase each other. While both values are live they stay siblings, because a client may have seen either.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::internal::write_attempt::{LogEffect, Value};
use quorate_proto::internal::{LadderOutcome, WriteAttempt};
use quorate_types::causal::{Actor, Dot, Dots, KeyState, PlannedDelta};
use quorate_types::{Timestamp, stable_hash};

use crate::error::EventualError;
use crate::wire::{dots_from_wire, dots_to_wire};

/// The values of the deltas that were planned from `view`, and what they replace. `first` is the first delta's dot.
pub(super) fn describe(
    planned: &[PlannedDelta],
    view: &KeyState,
    first: Dot,
    has_parts: bool,
) -> WriteAttempt {
    let (mut values, mut replaced) = (Vec::new(), Dots::new());
    for (counter, delta) in (first.counter..).zip(planned) {
        values.extend(delta.value.as_ref().map(|payload| Value {
            disk: first.actor.disk,
            incarnation: first.actor.start,
            counter,
            part_hash: if has_parts { stable_hash(payload) } else { 0 },
        }));
        replaced.union(&delta.context);
    }
    let removed = view.live().filter(|(dot, _)| replaced.contains(*dot));
    let newest_replaced = removed.map(|(_, value)| value.timestamp.0).max();
    if newest_replaced.is_none() && replaced.is_subset(view.context()) {
        // All these dots were dead before, possibly including an earlier attempt.
        replaced = Dots::new();
    }
    WriteAttempt {
        values,
        replaced: dots_to_wire(&replaced),
        newest_replaced: newest_replaced.unwrap_or(0),
        ..WriteAttempt::default()
    }
}

/// Adds what the log has replaced when it applied the attempt of a ladder.
///
/// # Errors
/// [`EventualError`] if the dots do not decode.
pub(super) fn set_applied(
    attempt: &mut WriteAttempt,
    outcome: &LadderOutcome,
) -> Result<(), EventualError> {
    if attempt.log_effect() == LogEffect::Unknown && outcome.newest_replaced != 0 {
        let mut replaced = dots_from_wire(&attempt.replaced)?;
        replaced.union(&dots_from_wire(&outcome.replaced)?);
        attempt.replaced = dots_to_wire(&replaced);
        attempt.newest_replaced = attempt.newest_replaced.max(outcome.newest_replaced);
    }
    attempt.set_log_effect(LogEffect::Applied);
    Ok(())
}

/// The dot of a value.
pub(super) fn dot_of(value: &Value) -> Dot {
    let actor = Actor { disk: value.disk, start: value.incarnation };
    Dot::new(actor, value.counter)
}

/// A decoded [`WriteAttempt`].
struct Attempt {
    /// The part hash of each value.
    values: BTreeMap<Dot, u64>,
    replaced: Dots,
    timestamp: Timestamp,
    newest_replaced: Timestamp,
    log_effect: LogEffect,
}

/// The known attempts of one write.
#[derive(Default)]
pub(super) struct Attempts {
    known: Vec<Attempt>,
    /// Values that were seen to be deleted, and the key's context at that time.
    deletion: (Dots, Dots),
}

impl Attempts {
    /// Adds an attempt, unless it is known.
    ///
    /// # Errors
    /// [`EventualError`] if its dots do not decode.
    pub(super) fn add(&mut self, attempt: &WriteAttempt) -> Result<(), EventualError> {
        let values = attempt.values.iter();
        let values = values.map(|it| (dot_of(it), it.part_hash)).collect();
        if self.known.iter().all(|it| it.values != values) {
            self.known.push(Attempt {
                values,
                replaced: dots_from_wire(&attempt.replaced)?,
                timestamp: Timestamp(attempt.timestamp),
                newest_replaced: Timestamp(attempt.newest_replaced),
                log_effect: attempt.log_effect(),
            });
        }
        Ok(())
    }

    pub(super) fn count(&self) -> usize {
        self.known.len()
    }

    /// Whether a replica with this state has received all of them.
    pub(super) fn are_in(&self, state: &KeyState) -> bool {
        let mut dots = self.known.iter().flat_map(|it| it.values.keys());
        dots.all(|dot| state.context().contains(*dot))
    }

    /// Their values that some other write has removed, or that the log has replaced, with their part hashes.
    pub(super) fn removed_values(&self, state: &KeyState) -> impl Iterator<Item = (Dot, u64)> {
        let published = self.known.iter();
        let published = published.filter(|it| it.log_effect != LogEffect::Discarded);
        let values = published.flat_map(|it| &it.values);
        values.map(|(dot, hash)| (*dot, *hash)).filter(|(dot, _)| {
            let context = state.context();
            context.contains(*dot)
                && !state.is_live(*dot)
                // Closing an incarnation also covers the writes that it lost in a crash.
                && !context.is_closed(dot.actor)
                && !self.known.iter().any(|it| it.replaced.contains(*dot))
        })
    }

    /// Notes which values are deleted in `state`. An attempt that has not reached that replica cannot be the cause.
    pub(super) fn observe(&mut self, state: &KeyState) {
        let removed: Dots = self.removed_values(state).map(|(dot, _)| dot).collect();
        let has_successor = state.live().any(|(_, it)| it.timestamp >= self.start());
        if !has_successor && !removed.is_subset(&self.deletion.0) {
            self.deletion = (removed, state.context().clone());
        }
    }

    /// The live values whose duplicate some other write has removed.
    pub(super) fn outdated_values(&self, state: &KeyState) -> Dots {
        let mut removed: BTreeMap<u64, Vec<Dot>> = BTreeMap::new();
        for (dot, hash) in self.removed_values(state) {
            removed.entry(hash).or_default().push(dot);
        }
        let is_outdated = |dot: &Dot| {
            self.known.iter().any(|origin| {
                let duplicates = origin.values.get(dot).and_then(|hash| removed.get(hash));
                let mut duplicates = duplicates.into_iter().flatten();
                // Two concurrent writes may each have replaced one attempt of the other. One of them must remain.
                origin.newest_replaced < self.start()
                    && duplicates.any(|dead| !self.may_log_have_replaced(*dead))
            })
        };
        let mut by_payload: BTreeMap<&Bytes, Vec<Dot>> = BTreeMap::new();
        for (dot, value) in state.live() {
            by_payload.entry(&value.payload).or_default().push(*dot);
        }
        // An equal value of unknown origin may be a further attempt.
        let equal = by_payload.into_values();
        let outdated = equal.filter(|dots| dots.iter().all(is_outdated));
        outdated.flatten().collect()
    }

    /// The earliest timestamp.
    fn start(&self) -> Timestamp {
        let timestamps = self.known.iter().map(|it| it.timestamp);
        timestamps.min().unwrap_or(Timestamp(0))
    }

    /// Whether the log may have replaced a value with that of another attempt, without its coordinator's knowledge.
    fn may_log_have_replaced(&self, dead: Dot) -> bool {
        let (deleted, context) = &self.deletion;
        let is_suspect = |attempt: &Attempt| {
            let had_arrived = attempt.values.keys().any(|dot| context.contains(*dot));
            attempt.log_effect == LogEffect::Unknown
                && !attempt.values.contains_key(&dead)
                && (had_arrived || !deleted.contains(dead))
        };
        // The log applies a request once.
        let mut effects = self.known.iter().map(|it| it.log_effect);
        !effects.any(|it| it == LogEffect::Applied) && self.known.iter().any(is_suspect)
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::causal::{Clock, Delta};

    use super::*;

    fn dot(disk: u64) -> Dot {
        Dot::new(Actor { disk, start: 1 }, 1)
    }

    /// A write at node `disk` that replaces the writes at the nodes in `replaced`. Higher nodes write later.
    fn write(disk: u64, value: Option<&'static str>, replaced: &[u64]) -> Delta {
        Delta {
            context: replaced.iter().copied().map(dot).collect(),
            value: value.map(Bytes::from),
            timestamp: Timestamp(disk),
            ..Delta::no_op(dot(disk))
        }
    }

    fn state(writes: &[Delta]) -> KeyState {
        let mut state = KeyState::default();
        state.join_deltas(writes);
        state
    }

    /// The attempt that planned `delta` after the writes in `view`.
    fn attempt(delta: &Delta, view: &[Delta], effect: LogEffect) -> WriteAttempt {
        let planned = PlannedDelta {
            context: delta.context.clone(),
            value: delta.value.clone(),
            folds: false,
            inherited: None,
            basis: None,
        };
        WriteAttempt {
            timestamp: delta.timestamp.0,
            log_effect: effect.into(),
            ..describe(&[planned], &state(view), delta.dot, false)
        }
    }

    /// The attempts at two positions of `writes`, with their effects.
    fn attempts(writes: &[Delta], known: [(usize, LogEffect); 2]) -> Attempts {
        let mut attempts = Attempts::default();
        for (at, effect) in known {
            attempts.add(&attempt(&writes[at], &writes[..at], effect)).unwrap();
        }
        attempts
    }

    /// The nodes whose value is outdated.
    fn outdated(attempts: &Attempts, writes: &[Delta]) -> Vec<u64> {
        let outdated = attempts.outdated_values(&state(writes));
        (1..=4).filter(|disk| outdated.contains(dot(*disk))).collect()
    }

    fn outdated_without_log(writes: &[Delta], known: [usize; 2]) -> Vec<u64> {
        let known = known.map(|at| (at, LogEffect::Unspecified));
        outdated(&attempts(writes, known), writes)
    }

    /// Two attempts, and a write that replaces some of them.
    fn duplicates_then(value: Option<&'static str>, replaced: &[u64]) -> [Delta; 3] {
        [write(1, Some("v"), &[]), write(2, Some("v"), &[]), write(3, value, replaced)]
    }

    #[test]
    fn a_value_is_outdated_once_a_client_has_replaced_its_duplicate() {
        for (value, replaced, expected) in [
            (None, &[1][..], &[2][..]),
            (None, &[2], &[1]),
            (Some("new"), &[1], &[2]),
            (Some("new"), &[], &[]),
            (None, &[1, 2], &[]),
        ] {
            let found = outdated_without_log(&duplicates_then(value, replaced), [0, 1]);
            assert_eq!(found, expected, "{value:?} {replaced:?}");
        }
    }

    #[test]
    fn a_retry_is_outdated_if_its_coordinator_already_had_the_delete() {
        let writes = [write(1, Some("v"), &[]), write(2, None, &[1]), write(3, Some("v"), &[1, 2])];
        assert_eq!(outdated_without_log(&writes, [0, 2]), [3]);
    }

    #[test]
    fn a_write_that_was_lost_in_a_crash_was_not_deleted() {
        let writes = duplicates_then(None, &[]);
        let attempts = attempts(&writes, [0, 1].map(|at| (at, LogEffect::Unspecified)));
        let mut clock = Clock::default();
        clock.close(1, 2);
        let mut state = KeyState::new([], clock.dots().clone());
        state.join_deltas(&writes[1..]);
        assert!(state.context().contains(dot(1)) && state.is_live(dot(2)));
        assert!(attempts.outdated_values(&state).is_empty());
    }

    #[test]
    fn attempts_do_not_erase_each_other() {
        let chain =
            [write(1, Some("v"), &[]), write(2, Some("v"), &[1]), write(3, Some("v"), &[1, 2])];
        assert!(outdated_without_log(&chain[..2], [0, 1]).is_empty());
        assert!(outdated_without_log(&chain, [0, 2]).is_empty());
        let replaced_by_unknown = duplicates_then(Some("v"), &[1]);
        assert!(outdated_without_log(&replaced_by_unknown, [0, 1]).is_empty());
    }

    #[test]
    fn two_retried_puts_that_replaced_each_other_leave_one_value() {
        let writes = [
            write(3, Some("a"), &[]),
            write(4, Some("b"), &[3]),
            write(1, Some("b"), &[]),
            write(2, Some("a"), &[1]),
        ];
        assert_eq!(outdated_without_log(&writes, [0, 3]), [2]);
        assert!(outdated_without_log(&writes, [1, 2]).is_empty());
    }

    #[test]
    fn a_ladder_is_outdated_only_if_the_log_has_not_removed_its_duplicate() {
        use LogEffect::{Applied, Discarded, Unknown, Unspecified};
        let writes = duplicates_then(None, &[2]);
        for (first, retry, observed, expected) in [
            (Applied, Unspecified, &[][..], &[1][..]),
            (Applied, Discarded, &writes[1..], &[]),
            (Unknown, Applied, &[], &[1]),
            (Unknown, Unspecified, &[], &[]),
            (Unknown, Unspecified, &writes, &[]),
            (Unknown, Unspecified, &writes[1..], &[1]),
        ] {
            let mut attempts = attempts(&writes, [(0, first), (1, retry)]);
            attempts.observe(&state(observed));
            assert_eq!(outdated(&attempts, &writes), expected, "{first:?} {retry:?} {observed:?}");
        }
    }

    #[test]
    fn a_late_ladder_that_replaced_its_own_retry_stays() {
        let writes = duplicates_then(None, &[1]);
        let mut late = attempt(&writes[1], &[], LogEffect::Unknown);
        let outcome = LadderOutcome {
            replaced: writes[2].context.to_bytes(),
            newest_replaced: 1,
            ..LadderOutcome::default()
        };
        set_applied(&mut late, &outcome).unwrap();
        let mut attempts = Attempts::default();
        attempts.add(&late).unwrap();
        attempts.add(&attempt(&writes[0], &[], LogEffect::Unspecified)).unwrap();
        assert!(outdated(&attempts, &writes).is_empty());
    }
}
