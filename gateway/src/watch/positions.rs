//! A watch's position in each range, across splits and merges. A merged range has keys for which the watch
//! has reached different positions. The lagging parts are read first, up to the most advanced position. From
//! there on the range is read as a whole. A watch in revision order instead reads the whole range from the
//! earliest position, and skips the events that a part has already passed.
//!
//! A cursor knows its keys, and finds its successors by them: the catalog records only recent ancestors.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::v1;
use quorate_raft::EventPosition;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{KeyInterval, RangeId, Revision, invariant};

use super::events::Page;

/// Some keys of a range, and the watch's position for them.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Part {
    /// The range that had the keys at the time, whose ID labels their events and their plain position.
    pub(super) known_as: RangeId,
    /// Encoded keys.
    pub(super) keys: KeyInterval,
    pub(super) position: EventPosition,
}

/// One range of a watch.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct RangeCursor {
    pub(super) range: RangeId,
    /// The watched keys of the range, encoded.
    pub(super) keys: KeyInterval,
    /// The position of all keys except the lagging parts. `None`: the current position is not known yet.
    pub(super) position: Option<EventPosition>,
    /// The parts that have not reached `position` yet.
    pub(super) lagging: Vec<Part>,
    /// The IDs of the parts that have reached `position`, while others lag.
    caught_up: Vec<RangeId>,
    /// Whether the range has ended.
    pub(super) has_ended: bool,
    /// Whether the watch has also moved on to all of its successors.
    pub(super) is_superseded: bool,
}

/// Orders two positions.
pub(super) fn compare(left: &EventPosition, right: &EventPosition) -> Ordering {
    let by_key = || match (&left.key, &right.key) {
        (None, None) => Ordering::Equal,
        (None, Some(_)) => Ordering::Greater,
        (Some(_), None) => Ordering::Less,
        (Some(left), Some(right)) => left.cmp(right),
    };
    left.revision.cmp(&right.revision).then_with(by_key)
}

impl RangeCursor {
    /// A range that is read from a single position.
    pub(super) fn new(
        range: RangeId,
        keys: KeyInterval,
        position: Option<EventPosition>,
    ) -> RangeCursor {
        RangeCursor {
            range,
            keys,
            caught_up: Vec::new(),
            position,
            lagging: Vec::new(),
            has_ended: false,
            is_superseded: false,
        }
    }

    /// The position to read from next, and the keys to read; `None`: all keys.
    pub(super) fn next(&self) -> (Option<EventPosition>, Option<KeyInterval>) {
        match self.lagging.first() {
            Some(part) => (Some(part.position.clone()), Some(part.keys.clone())),
            None => (self.position.clone(), None),
        }
    }

    /// Advances past a page. Events of a lagging part beyond the common position are dropped, and read again
    /// with the other keys.
    pub(super) fn advance(&mut self, page: &mut Page) {
        let Some(part) = self.lagging.first_mut() else {
            self.position = Some(page.position.clone());
            return;
        };
        if let Some(until) = &self.position
            && compare(&page.position, until) != Ordering::Less
        {
            let is_beyond = |event: &v1::WatchEvent| {
                let entry = event.entry.as_ref();
                entry.is_some_and(|entry| {
                    let key = [&part.keys.start[..KEYSPACE_BYTES], &entry.key].concat();
                    until.is_before(Revision(entry.revision), &key)
                })
            };
            page.events.retain(|event| !is_beyond(event));
            page.position = until.clone();
        }
        // Event order is only guaranteed within a range, so label the events with the part's range.
        let events = page.events.iter_mut();
        events.for_each(|event| event.range = part.known_as.0);
        part.position = page.position.clone();
        if self.position.as_ref() == Some(&part.position) {
            self.caught_up.push(self.lagging.remove(0).known_as);
        }
    }

    /// The position that all of its keys have reached.
    pub(super) fn earliest(&self) -> Option<&EventPosition> {
        let lagging = self.lagging.iter().map(|part| &part.position);
        lagging.chain(&self.position).min_by(|one, other| compare(one, other))
    }

    /// Whether an event of an encoded key comes after that key's position.
    pub(super) fn is_before(&self, revision: Revision, key: &[u8]) -> bool {
        let part = self.lagging.iter().find(|part| part.keys.contains(key));
        let position = part.map(|part| &part.position).or(self.position.as_ref());
        position.is_some_and(|position| position.is_before(revision, key))
    }

    /// Advances all keys that have not reached `to`. Returns whether there were any.
    pub(super) fn advance_all(&mut self, to: &EventPosition) -> bool {
        let mut has_advanced = false;
        let lagging = self.lagging.iter_mut().map(|part| &mut part.position);
        for position in lagging.chain(&mut self.position) {
            if compare(position, to) == Ordering::Less {
                *position = to.clone();
                has_advanced = true;
            }
        }
        let furthest = self.position.as_ref();
        let caught_up = self.lagging.extract_if(.., |part| furthest == Some(&part.position));
        self.caught_up.extend(caught_up.map(|part| part.known_as));
        has_advanced
    }

    /// Its positions by range ID. Until a merged range is read as a whole, these are the IDs of its parts.
    pub(super) fn plain_positions(&self) -> Vec<(RangeId, &EventPosition)> {
        let Some(position) = &self.position else {
            return Vec::new();
        };
        if self.lagging.is_empty() {
            return vec![(self.range, position)];
        }
        let lagging = self.lagging.iter();
        let lagging = lagging.map(|part| (part.known_as, &part.position));
        let caught_up = self.caught_up.iter().map(|range| (*range, position));
        lagging.chain(caught_up).collect()
    }

    /// The revision up to which all of its events were sent.
    pub(super) fn complete_revision(&self) -> Revision {
        let lagging = self.lagging.iter().map(|part| part.position.complete_revision());
        let position =
            self.position.as_ref().map_or(Revision::ZERO, EventPosition::complete_revision);
        lagging.chain([position]).min().unwrap_or_default()
    }

    /// Its positions for `keys`; `None` if they are not known yet.
    pub(super) fn parts_of(&self, keys: &KeyInterval) -> Option<Vec<Part>> {
        let mut assignment = Assignment::new(keys.clone());
        for part in &self.lagging {
            assignment.assign(part);
        }
        assignment.assign_rest(self.range, self.position.as_ref()?);
        Some(assignment.parts)
    }
}

/// The length of the keyspace prefix of an encoded key. Keyspaces whose ranges merge have no other prefix.
pub(super) const KEYSPACE_BYTES: usize = 4;

/// Assigns positions to the keys of an interval. The first position for a key wins.
#[derive(Debug)]
pub(super) struct Assignment {
    keys: KeyInterval,
    /// The disjoint intervals without a position, by their start.
    rest: BTreeMap<Bytes, KeyInterval>,
    parts: Vec<Part>,
}

impl Assignment {
    pub(super) fn new(keys: KeyInterval) -> Assignment {
        Assignment {
            rest: BTreeMap::from([(keys.start.clone(), keys.clone())]),
            parts: Vec::new(),
            keys,
        }
    }

    /// Whether all keys have a position.
    pub(super) fn is_complete(&self) -> bool {
        self.rest.is_empty()
    }

    /// Whether no key has a position.
    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Assigns a part's position to those of its keys that have none. Returns whether there were any.
    pub(super) fn assign(&mut self, part: &Part) -> bool {
        let end = if part.keys.end.is_empty() {
            Bound::Unbounded
        } else {
            Bound::Excluded(part.keys.end.clone())
        };
        let before_end = self.rest.range((Bound::Unbounded, end)).rev();
        let overlapping: Vec<KeyInterval> = before_end
            .map(|(_, keys)| keys.clone())
            .take_while(|keys| keys.overlaps(&part.keys))
            .collect();
        for keys in overlapping.iter().rev() {
            self.rest.remove(&keys.start);
            let overlap = keys.intersect(&part.keys);
            if keys.start < overlap.start {
                let below = KeyInterval::new(keys.start.clone(), overlap.start.clone());
                self.rest.insert(below.start.clone(), below);
            }
            if overlap.end != keys.end {
                let above = KeyInterval::new(overlap.end.clone(), keys.end.clone());
                self.rest.insert(above.start.clone(), above);
            }
            self.parts.push(Part { keys: overlap, ..part.clone() });
        }
        !overlapping.is_empty()
    }

    /// Assigns a position to all keys that have none.
    pub(super) fn assign_rest(&mut self, known_as: RangeId, position: &EventPosition) {
        self.assign(&Part { known_as, keys: self.keys.clone(), position: position.clone() });
    }

    /// The cursor of the range that has these keys.
    pub(super) fn into_cursor(self, range: RangeId) -> RangeCursor {
        invariant!(
            self.is_complete(),
            "a watch has a position for every key: the events of others would be skipped"
        );
        let positions = self.parts.iter().map(|part| &part.position);
        let furthest = positions.max_by(|one, other| compare(one, other)).cloned();
        let is_lagging = |part: &Part| {
            furthest.as_ref() != Some(&part.position) && !is_planted(Bug::WatchFurthest)
        };
        let (lagging, leading): (Vec<Part>, Vec<Part>) =
            self.parts.into_iter().partition(is_lagging);
        let leading = leading.iter().filter(|_| !lagging.is_empty());
        let caught_up = leading.map(|part| part.known_as).collect();
        RangeCursor { lagging, caught_up, ..RangeCursor::new(range, self.keys, furthest) }
    }
}

/// The ranges in which a watch can continue after one of its ranges has ended: those whose keys all come from
/// ranges that are over. Marks the ended ranges that are no longer needed. `covered` returns the watched keys
/// of a range.
pub(super) fn successors(
    sources: &mut [RangeCursor],
    keyspace: &KeyspaceView,
    covered: impl Fn(&RangeView) -> KeyInterval,
) -> Vec<RangeCursor> {
    let is_new = |range: &&RangeView| !sources.iter().any(|cursor| cursor.range == range.id);
    let new: Vec<&RangeView> = keyspace.ranges.iter().filter(is_new).collect();
    let started = new.iter().filter_map(|range| {
        let watched = covered(range);
        let keys = |source: &RangeCursor| {
            let keys = source.keys.intersect(&watched);
            (!keys.is_empty()).then_some(keys)
        };
        // Latest range first: it has taken over the keys of earlier ones.
        let mut ancestors: Vec<(&RangeCursor, KeyInterval)> = sources
            .iter()
            .filter(|source| !source.is_superseded)
            .filter_map(|source| Some((source, keys(source)?)))
            .collect();
        ancestors.sort_by_key(|(source, _)| std::cmp::Reverse(source.range));
        if ancestors.is_empty() || ancestors.iter().any(|(source, _)| !source.has_ended) {
            return None;
        }
        let mut assignment = Assignment::new(watched.clone());
        for (source, keys) in ancestors {
            let Some(known) = source.parts_of(&keys) else {
                return Some(RangeCursor::new(range.id, watched.clone(), None));
            };
            for part in &known {
                assignment.assign(part);
            }
        }
        Some(assignment.into_cursor(range.id))
    });
    let started: Vec<RangeCursor> = started.collect();
    let waiting = new.iter().filter(|range| !started.iter().any(|cursor| cursor.range == range.id));
    let waiting: Vec<&&RangeView> = waiting.collect();
    for source in sources.iter_mut().filter(|source| source.has_ended && !source.is_superseded) {
        let is_needed = |range: &&&RangeView| source.keys.overlaps(&range.interval);
        source.is_superseded = !waiting.iter().any(is_needed);
    }
    started
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::watch) fn keys(start: &str, end: &str) -> KeyInterval {
        let key = |text: &str| Bytes::from([&[0, 0, 0, 9], text.as_bytes()].concat());
        KeyInterval::new(key(start), key(end))
    }

    pub(in crate::watch) fn part(known_as: u64, start: &str, end: &str, revision: u64) -> Part {
        Part {
            known_as: RangeId(known_as),
            keys: keys(start, end),
            position: EventPosition::after(Revision(revision)),
        }
    }

    fn page(revision: u64, events: &[(&str, u64)]) -> Page {
        let event = |(key, revision): &(&str, u64)| v1::WatchEvent {
            entry: Some(v1::KeyValue {
                key: Bytes::copy_from_slice(key.as_bytes()),
                revision: *revision,
                ..v1::KeyValue::default()
            }),
            ..v1::WatchEvent::default()
        };
        Page {
            events: events.iter().map(event).collect(),
            position: EventPosition::after(Revision(revision)),
            ..Page::default()
        }
    }

    pub(in crate::watch) fn range(id: u64, parts: &[(u64, KeyInterval)]) -> RangeView {
        let mut range = RangeView {
            id: RangeId(id),
            interval: keys("a", "z"),
            replicas: Vec::new(),
            bucket: 0,
            initial_replica_ids: Vec::new(),
            moves: Default::default(),
            lineage: Default::default(),
        };
        range.lineage.ancestors = parts.iter().map(|(id, _)| RangeId(*id)).collect();
        range.lineage.parts = parts
            .iter()
            .filter(|(_, keys)| *keys != range.interval)
            .map(|(id, keys)| (RangeId(*id), keys.clone()))
            .collect();
        range
    }

    pub(in crate::watch) fn keyspace(ranges: Vec<RangeView>) -> KeyspaceView {
        KeyspaceView {
            restore: None,
            history_start: Default::default(),
            compacts_automatically: false,
            indexes: Vec::new(),
            evict_above_bytes: 0,
            geography: Default::default(),
            link: None,
            id: quorate_types::KeyspaceId(9),
            name: "k".to_owned(),
            options: Default::default(),
            incarnation: 1,
            splitting: Default::default(),
            is_auto_by_default: false,
            has_automatic_replication: false,
            colocation_separator: String::new(),
            ranges,
            inactive_ranges: Vec::new(),
        }
    }

    #[test]
    fn lagging_part_is_read_first_without_duplicates() {
        let mut assignment = Assignment::new(keys("a", "z"));
        assignment.assign(&part(1, "a", "m", 10));
        assignment.assign(&part(2, "a", "z", 30));
        let mut source = assignment.into_cursor(RangeId(3));
        assert_eq!(source.complete_revision(), Revision(10));
        assert_eq!(source.next().1, Some(keys("a", "m")));
        let mut first = page(20, &[("b", 15), ("c", 20)]);
        source.advance(&mut first);
        assert_eq!(first.events.len(), 2);
        assert_eq!(source.plain_positions()[0], (RangeId(1), &first.position));
        // The last event is dropped here, and read again with the events of the other keys.
        let mut second = page(40, &[("b", 30), ("c", 35)]);
        source.advance(&mut second);
        assert_eq!(second.events.len(), 1);
        assert_eq!(source.next(), (Some(second.position.clone()), None));
        assert_eq!(source.plain_positions(), [(RangeId(3), &second.position)]);
        source.advance(&mut page(40, &[("c", 35)]));
        assert_eq!(source.complete_revision(), Revision(40));
    }

    #[test]
    fn watch_continues_once_all_ancestors_have_ended() {
        // The merged range no longer records these ancestors.
        let keyspace = keyspace(vec![range(99, &[])]);
        let source = |range, keys, revision| {
            let position = EventPosition::after(Revision(revision));
            RangeCursor::new(RangeId(range), keys, Some(position))
        };
        let mut sources = vec![source(4, keys("c", "m"), 10), source(5, keys("m", "z"), 30)];
        let next = |sources: &mut [RangeCursor]| successors(sources, &keyspace, |_| keys("c", "z"));
        sources[0].has_ended = true;
        assert!(next(&mut sources).is_empty() && !sources[0].is_superseded);
        sources[1].has_ended = true;
        let started = next(&mut sources);
        assert_eq!(started[0].lagging, [part(4, "c", "m", 10)]);
        assert!(sources.iter().all(|source| source.is_superseded));
        sources.extend(started);
        assert!(next(&mut sources).is_empty());
    }
}
