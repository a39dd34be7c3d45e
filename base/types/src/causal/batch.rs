//! Applies many deltas of one key at once, in O(n log n). A write of a set or map has one delta
//! for each element or field, and [`accept`] copies the whole record for each.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::join::add_context;
use super::record::{KeyState, LiveValues, Record, Value};
use super::{Clock, Delta, Dot, Dots, JoinOutcome, accept, join_key};
use crate::ids::Author;

/// Live values that are changed in place.
struct LiveMap(BTreeMap<Dot, Value>);

impl LiveMap {
    fn from_live(live: &LiveValues) -> Self {
        Self(live.iter().cloned().collect())
    }

    /// Removes the values that `delta` replaces, and adds its own unless its dot is known. Returns
    /// whether anything changed.
    fn apply(&mut self, delta: &Delta, is_known: bool) -> bool {
        let replaced = self.dots_in(&delta.context);
        for dot in &replaced {
            self.0.remove(dot);
        }
        let value = delta.live_value().filter(|_| !is_known);
        if let (Some(value), Entry::Vacant(entry)) = (value, self.0.entry(delta.dot)) {
            entry.insert(value);
            return true;
        }
        !replaced.is_empty()
    }

    fn dots_in(&self, context: &Dots) -> Vec<Dot> {
        if context.closed().next().is_some() {
            let dots = self.0.keys().copied();
            return dots.filter(|dot| context.contains(*dot)).collect();
        }
        let intervals = context.actors().flat_map(|(actor, counters)| {
            let ranges = counters.ranges();
            ranges.map(move |(first, last)| Dot::new(actor, first)..=Dot::new(actor, last))
        });
        let found = intervals.flat_map(|interval| self.0.range(interval));
        found.map(|(dot, _)| *dot).collect()
    }

    fn finish(self) -> LiveValues {
        self.0.into_iter().collect()
    }
}

/// Has the same effect on the clock and the record as [`accept`] of each delta in turn.
pub fn accept_all(clock: &mut Clock, record: &Record, deltas: &[Delta]) -> JoinOutcome {
    match deltas {
        [delta] => accept(clock, record, delta),
        _ => accept_with_author(clock, record, deltas).0,
    }
}

/// Like [`accept_all`]. Also returns the author of the last delta that changed the live values, if
/// any did.
pub(super) fn accept_with_author(
    clock: &mut Clock,
    record: &Record,
    deltas: &[Delta],
) -> (JoinOutcome, Option<Author>) {
    let (mut live, mut beyond) = (LiveMap::from_live(&record.live), record.beyond.clone());
    let (mut author, mut clock_grew) = (None, false);
    for delta in deltas {
        let mut before_basis = None;
        if let Some(basis) = &delta.basis {
            let before = Record { live: live.finish(), beyond };
            let joined = join_key(clock, &before, basis);
            clock_grew |= joined.clock_grew;
            before_basis = Some(before.live.clone());
            let after = joined.record.unwrap_or(before);
            (live, beyond) = (LiveMap::from_live(&after.live), after.beyond);
        }
        let is_known = clock.covers(delta.dot) || beyond.contains(delta.dot);
        let has_changed = live.apply(delta, is_known);
        // The delta may remove a value that its basis has added.
        let differs = |before: LiveValues| !before.iter().map(|(dot, _)| dot).eq(live.0.keys());
        if before_basis.map_or(has_changed, differs) {
            author = Some(delta.author);
        }
        clock_grew |= clock.add(delta.dot);
        beyond.insert(delta.dot);
        add_context(clock, &mut beyond, &delta.context);
    }
    let changed = author.is_some() || beyond != record.beyond;
    let record = changed.then(|| Record { live: live.finish(), beyond });
    (JoinOutcome { record, clock_grew }, author)
}

impl KeyState {
    /// Has the same effect as [`KeyState::join`] with the state of each delta in turn, provided
    /// that no delta's context holds its own dot.
    pub fn join_deltas(&mut self, deltas: &[Delta]) {
        for basis in deltas.iter().filter_map(|it| it.basis.as_deref()) {
            self.join(basis);
        }
        let mut live = LiveMap::from_live(&self.live);
        for delta in deltas {
            live.apply(delta, self.context.contains(delta.dot));
            self.context.insert(delta.dot);
            self.context.union(&delta.context);
        }
        self.live = live.finish();
    }
}
