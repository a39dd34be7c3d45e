//! Tracks the uncommitted writes that one watch has reported, so that each is reported at most once and its
//! outcome always follows. Pure logic.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::v1;
use quorate_proto::v1::watch_event::State;
use quorate_types::RangeId;
use quorate_types::causal::{Actor, Dot, Dots};

/// Maximum number of one watch's writes that are waiting for the log. Further tentative events are skipped.
const WAITING_MAX: usize = 16_384;
/// Maximum size of the keys of those writes.
const WAITING_KEYS_MAX_BYTES: usize = 2 << 20;

/// The state of one watch.
#[derive(Debug, Default)]
pub(super) struct UncommittedWrites {
    /// Writes that were reported as tentative, and not yet as committed, with their keys.
    waiting: BTreeMap<(RangeId, Dot), Box<[u8]>>,
    /// Committed in one range, and not reported yet because another range has a write with the same dot.
    withheld: BTreeSet<Dot>,
    /// Deduplication state for ranges without a log.
    sources: BTreeMap<RangeId, Source>,
    /// The number of events skipped since the last report to the client.
    pub(super) skipped: u64,
}

/// The node incarnation that serves a range, and the highest dots reported by it and by earlier sources.
#[derive(Clone, Debug)]
struct Source {
    actor: Actor,
    reported: BTreeMap<Actor, u64>,
    reported_earlier: BTreeMap<Actor, u64>,
}

fn dots_of(event: &v1::WatchEvent) -> impl Iterator<Item = Dot> + '_ {
    event.dots.iter().filter_map(|dot| dot.parse().ok())
}

impl UncommittedWrites {
    /// Whether any write of a range is waiting for the log.
    pub(super) fn has_waiting(&self, range: RangeId) -> bool {
        let first = (range, Dot::new(Actor::LOG, 0));
        let next = self.waiting.range(first..).next();
        next.is_some_and(|((write_range, _), _)| *write_range == range)
    }

    /// For a range with a log: removes the tentative events that were already reported or exceed the limit,
    /// and stops tracking the writes of committed events.
    pub(super) fn admit(&mut self, range: RangeId, events: &mut Vec<v1::WatchEvent>) {
        let mut key_bytes: usize = self.waiting.values().map(|key| key.len()).sum();
        events.retain_mut(|event| {
            if event.state() != State::Tentative {
                for dot in dots_of(event) {
                    self.waiting.remove(&(range, dot));
                }
                return true;
            }
            let write_dots = dots_of(event).map(|dot| (range, dot));
            let new: Vec<_> =
                write_dots.filter(|write_dot| !self.waiting.contains_key(write_dot)).collect();
            let key = event.entry.as_ref().map_or(&[][..], |entry| &entry.key);
            key_bytes += key.len() * new.len();
            let fits = self.waiting.len() + new.len() <= WAITING_MAX
                && key_bytes <= WAITING_KEYS_MAX_BYTES;
            self.skipped += u64::from(!fits);
            if fits {
                self.waiting.extend(new.iter().map(|write| (*write, Box::<[u8]>::from(key))));
                event.dots = new.iter().map(|(_, dot)| dot.to_string()).collect();
            }
            fits && !new.is_empty()
        });
    }

    /// Returns the waiting writes that the log has now committed. The client gets dots without their range,
    /// so a dot is reported only once no range of the watch has a write waiting under it.
    pub(super) fn settle(&mut self, range: RangeId, committed: &Dots) -> Vec<String> {
        self.waiting.retain(|(write_range, dot), _| {
            let is_settled = *write_range == range && committed.contains(*dot);
            if is_settled {
                self.withheld.insert(*dot);
            }
            !is_settled
        });
        let mut settled = std::mem::take(&mut self.withheld);
        for (_, dot) in self.waiting.keys() {
            self.withheld.extend(settled.take(dot));
        }
        settled.iter().map(ToString::to_string).collect()
    }

    /// Moves the waiting writes to the ranges that now commit them. `successor_of` returns the new range of a key,
    /// if it has one.
    pub(super) fn reassign(&mut self, successor_of: impl Fn(&[u8]) -> Option<RangeId>) {
        let waiting = std::mem::take(&mut self.waiting).into_iter();
        self.waiting = waiting
            .map(|((range, dot), key)| ((successor_of(&key).unwrap_or(range), dot), key))
            .collect();
    }

    /// Applies what was reported for a range without a log to one of its successors too.
    pub(super) fn continue_in(&mut self, parent: RangeId, successor: RangeId) {
        if let Some(source) = self.sources.get(&parent).cloned() {
            self.sources.insert(successor, source);
        }
    }

    /// Like `admit`, for a range without a log, where nothing is ever committed. After the source changes,
    /// dots up to the highest ones that earlier sources reported are treated as duplicates.
    pub(super) fn admit_without_log(
        &mut self,
        range: RangeId,
        actor: Actor,
        events: &mut Vec<v1::WatchEvent>,
    ) {
        let source = self.sources.entry(range).or_insert_with(|| Source {
            actor,
            reported: BTreeMap::new(),
            reported_earlier: BTreeMap::new(),
        });
        if source.actor != actor {
            source.actor = actor;
            raise_maxima(&mut source.reported_earlier, std::mem::take(&mut source.reported));
        }
        let before = &source.reported_earlier;
        let is_old =
            |dot: Dot| before.get(&dot.actor).is_some_and(|highest| dot.counter <= *highest);
        events.retain_mut(|event| {
            let has_no_dots = event.dots.is_empty();
            event.dots.retain(|dot| dot.parse().is_ok_and(|dot| !is_old(dot)));
            has_no_dots || !event.dots.is_empty()
        });
        let reported = events.iter().flat_map(dots_of);
        raise_maxima(&mut source.reported, reported.map(|dot| (dot.actor, dot.counter)));
    }
}

fn raise_maxima(
    maxima: &mut BTreeMap<Actor, u64>,
    counters: impl IntoIterator<Item = (Actor, u64)>,
) {
    for (actor, counter) in counters {
        let highest = maxima.entry(actor).or_default();
        *highest = counter.max(*highest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANGE: RangeId = RangeId(7);
    const ONE: Actor = Actor { disk: 1, start: 1 };
    const TWO: Actor = Actor { disk: 2, start: 1 };

    fn event(state: State, dots: &[&str]) -> v1::WatchEvent {
        v1::WatchEvent {
            state: state.into(),
            dots: dots.iter().map(|dot| (*dot).to_owned()).collect(),
            ..v1::WatchEvent::default()
        }
    }

    fn reported_dots(
        uncommitted: &mut UncommittedWrites,
        state: State,
        dots: &[&str],
    ) -> Vec<String> {
        let mut events = vec![event(state, dots)];
        uncommitted.admit(RANGE, &mut events);
        events.into_iter().flat_map(|event| event.dots).collect()
    }

    fn admitted(uncommitted: &mut UncommittedWrites, state: State, dots: &[&str]) -> bool {
        !reported_dots(uncommitted, state, dots).is_empty()
    }

    #[test]
    fn each_write_is_reported_once_and_settled_once() {
        let mut uncommitted = UncommittedWrites::default();
        assert!(!uncommitted.has_waiting(RANGE));
        assert!(admitted(&mut uncommitted, State::Tentative, &["1.1:1"]));
        assert!(!admitted(&mut uncommitted, State::Tentative, &["1.1:1"]));
        let both = ["1.1:1", "1.1:2"];
        let reported = reported_dots(&mut uncommitted, State::Tentative, &both);
        assert_eq!(reported, ["1.1:2"], "the other dot was already reported");
        assert!(admitted(&mut uncommitted, State::Tentative, &["2.1:5"]));
        assert!(admitted(&mut uncommitted, State::Committed, &["1.1:2", "2.1:9"]));
        assert!(uncommitted.has_waiting(RANGE) && !uncommitted.has_waiting(RangeId(6)));
        let committed: Dots = (1..9).map(|counter| Dot::new(ONE, counter)).collect();
        assert!(uncommitted.settle(RangeId(8), &committed).is_empty());
        assert_eq!(uncommitted.settle(RANGE, &committed), ["1.1:1"]);
        assert!(uncommitted.settle(RANGE, &committed).is_empty());
        assert!(uncommitted.has_waiting(RANGE) && uncommitted.skipped == 0);
    }

    #[test]
    #[ignore = "extended"]
    fn waiting_writes_are_bounded_and_skips_are_counted() {
        let mut uncommitted = UncommittedWrites::default();
        for counter in 1..=WAITING_MAX {
            let dot = format!("1.1:{counter}");
            assert!(admitted(&mut uncommitted, State::Tentative, &[&dot]));
        }
        assert!(!admitted(&mut uncommitted, State::Tentative, &["2.1:1"]));
        assert_eq!((uncommitted.waiting.len(), uncommitted.skipped), (WAITING_MAX, 1));
        // A skipped write is reported when it is committed, like any other.
        assert!(admitted(&mut uncommitted, State::Committed, &["2.1:1", "1.1:1"]));
        assert!(admitted(&mut uncommitted, State::Tentative, &["2.1:2"]));
    }

    #[test]
    fn source_change_without_a_log_causes_no_duplicates() {
        let mut uncommitted = UncommittedWrites::default();
        let mut reported = |actor, dots: &[&str]| {
            let mut events: Vec<_> =
                dots.iter().map(|dot| event(State::Tentative, &[dot])).collect();
            uncommitted.admit_without_log(RANGE, actor, &mut events);
            let write_dots = events.into_iter().flat_map(|event| event.dots);
            write_dots.collect::<Vec<_>>()
        };
        assert_eq!(reported(ONE, &["1.1:2", "1.1:1", "2.1:4"]).len(), 3);
        assert_eq!(
            reported(TWO, &["1.1:1", "1.1:2", "1.1:3", "2.1:4", "2.1:5"]),
            ["1.1:3", "2.1:5"]
        );
        assert_eq!(reported(ONE, &["1.1:3", "1.1:4"]), ["1.1:4"]);
    }

    #[test]
    fn a_dot_that_two_ranges_issued_is_settled_when_both_have_committed_it() {
        let mut uncommitted = UncommittedWrites::default();
        let other = RangeId(RANGE.0 + 1);
        for range in [RANGE, other] {
            uncommitted.admit(range, &mut vec![event(State::Tentative, &["1.1:1"])]);
        }
        let committed = Dots::up_to(ONE, 1);
        assert!(uncommitted.settle(RANGE, &committed).is_empty());
        assert_eq!(uncommitted.settle(other, &committed), ["1.1:1"]);
    }
}
