//! A watch's position in each range, across splits and merges. A merged range has keys for which the watch
//! has reached different positions. The lagging parts are read first, up to the most advanced position. From
//! there on the range is read as a whole.
//!
//! Clients identify a position by the range that had the keys at the time. Until a merged range is read as a
//! whole, they receive the positions of its parts under those range IDs.

use std::cmp::Ordering;

use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::v1;
use quorate_raft::EventPosition;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{KeyInterval, RangeId, Revision};

use super::events::Page;

/// Some keys of a range, and the watch's position for them.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Part {
    /// The range that had the keys at the time, whose ID the client uses for the position.
    pub(super) known_as: RangeId,
    /// Encoded keys.
    pub(super) keys: KeyInterval,
    pub(super) place: EventPosition,
}

/// One range of a watch.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Source {
    pub(super) range: RangeId,
    /// The position of all keys except the lagging parts. `None`: the current position is not known yet.
    pub(super) place: Option<EventPosition>,
    /// The parts that have not reached `place` yet.
    pub(super) behind: Vec<Part>,
    /// Whether the range has ended.
    pub(super) is_over: bool,
    /// Whether the watch has also moved on to all of its successors.
    pub(super) is_gone: bool,
}

/// Orders two positions.
fn compare(one: &EventPosition, other: &EventPosition) -> Ordering {
    let by_key = || match (&one.key, &other.key) {
        (None, None) => Ordering::Equal,
        (None, Some(_)) => Ordering::Greater,
        (Some(_), None) => Ordering::Less,
        (Some(one), Some(other)) => one.cmp(other),
    };
    one.revision.cmp(&other.revision).then_with(by_key)
}

impl Source {
    /// A range that is read from a single position.
    pub(super) fn new(range: RangeId, place: Option<EventPosition>) -> Source {
        Source {
            range,
            place,
            behind: Vec::new(),
            is_over: false,
            is_gone: false,
        }
    }

    /// A range whose parts are at different positions.
    fn of_parts(range: RangeId, parts: Vec<Part>) -> Source {
        let places = parts.iter().map(|part| &part.place);
        let furthest = places.max_by(|one, other| compare(one, other)).cloned();
        let is_behind =
            |part: &Part| furthest.as_ref() != Some(&part.place) && !is_planted(Bug::WatchFurthest);
        Source {
            behind: parts.into_iter().filter(is_behind).collect(),
            ..Source::new(range, furthest)
        }
    }

    /// The position to read from next, and the keys to read; `None`: all keys.
    pub(super) fn next(&self) -> (Option<EventPosition>, Option<KeyInterval>) {
        match self.behind.first() {
            Some(part) => (Some(part.place.clone()), Some(part.keys.clone())),
            None => (self.place.clone(), None),
        }
    }

    /// Advances past a page. Events of a lagging part beyond the common position are dropped, and read again
    /// with the other keys. Returns the range ID and position to send with the events.
    pub(super) fn take(&mut self, page: &mut Page) -> (RangeId, EventPosition) {
        let Some(part) = self.behind.first_mut() else {
            self.place = Some(page.place.clone());
            return (self.range, page.place.clone());
        };
        if let Some(until) = &self.place
            && compare(&page.place, until) != Ordering::Less
        {
            let is_beyond = |event: &v1::WatchEvent| {
                let entry = event.entry.as_ref();
                entry.is_some_and(|entry| {
                    let key = [&part.keys.start[..KEYSPACE_BYTES], &entry.key].concat();
                    until.is_before(Revision(entry.revision), &key)
                })
            };
            page.events.retain(|event| !is_beyond(event));
            page.place = until.clone();
        }
        // Event order is only guaranteed within a range, so label the events with the part's range.
        let events = page.events.iter_mut();
        events.for_each(|event| event.range = part.known_as.0);
        part.place = page.place.clone();
        let told = (part.known_as, part.place.clone());
        if self.place.as_ref() == Some(&part.place) {
            self.behind.remove(0);
        }
        told
    }

    /// The positions from which a client resumes, each with its range ID.
    pub(super) fn told(&self) -> Vec<(RangeId, EventPosition)> {
        if self.behind.is_empty() {
            let place = self.place.iter().cloned();
            return place.map(|place| (self.range, place)).collect();
        }
        let parts = self.behind.iter();
        parts
            .map(|part| (part.known_as, part.place.clone()))
            .collect()
    }

    /// The revision up to which all of its events were sent.
    pub(super) fn complete(&self) -> Revision {
        let behind = self.behind.iter().map(|part| part.place.whole());
        let place = self
            .place
            .as_ref()
            .map_or(Revision::ZERO, EventPosition::whole);
        behind.chain([place]).min().unwrap_or_default()
    }

    /// Its positions for `keys`; `None` if they are not known yet.
    fn parts_of(&self, keys: &KeyInterval) -> Option<Vec<Part>> {
        let place = self.place.clone()?;
        let mut rest = vec![keys.clone()];
        let mut parts = Vec::new();
        for part in &self.behind {
            cover(&mut rest, &mut parts, part);
        }
        let whole = |keys| Part {
            known_as: self.range,
            keys,
            place: place.clone(),
        };
        parts.extend(rest.into_iter().map(whole));
        Some(parts)
    }
}

/// The length of the keyspace prefix of an encoded key. Keyspaces whose ranges merge have no other prefix.
pub(super) const KEYSPACE_BYTES: usize = 4;

/// Moves the keys of `part` from `rest`, the keys without a known position, to `parts`.
fn cover(rest: &mut Vec<KeyInterval>, parts: &mut Vec<Part>, part: &Part) {
    for keys in std::mem::take(rest) {
        let both = keys.intersect(&part.keys);
        if both.is_empty() {
            rest.push(keys);
            continue;
        }
        let below = KeyInterval::new(keys.start.clone(), both.start.clone());
        if below.start < below.end {
            rest.push(below);
        }
        if both.end != keys.end {
            rest.push(KeyInterval::new(both.end.clone(), keys.end));
        }
        parts.push(Part {
            keys: both,
            ..part.clone()
        });
    }
}

/// Where a watch resumes in a range, given the client's positions in that range or its ancestors. `None`:
/// some of its keys have no position.
pub(super) fn resumed(
    range: &RangeView,
    keys: KeyInterval,
    told: &[(RangeId, EventPosition)],
) -> Option<Source> {
    let mut named: Vec<Part> = told
        .iter()
        .filter_map(|(former, place)| {
            Some(Part {
                known_as: *former,
                keys: range.keys_from(*former)?,
                place: place.clone(),
            })
        })
        .collect();
    // A later range has a higher ID and a later position.
    named.sort_by_key(|part| std::cmp::Reverse(part.known_as));
    let (mut rest, mut parts) = (vec![keys], Vec::new());
    for part in &named {
        cover(&mut rest, &mut parts, part);
    }
    (rest.is_empty() && !parts.is_empty()).then(|| Source::of_parts(range.id, parts))
}

/// The ranges in which a watch can continue after one of its ranges has ended: those whose keys all come from
/// ranges that are over. Marks the ended ranges that are no longer needed. `covered` returns the watched keys
/// of a range.
pub(super) fn successors(
    sources: &mut [Source],
    keyspace: &KeyspaceView,
    covered: impl Fn(&RangeView) -> KeyInterval,
) -> Vec<Source> {
    let is_known = |range: &&RangeView| !sources.iter().any(|one| one.range == range.id);
    let new: Vec<&RangeView> = keyspace.ranges.iter().filter(is_known).collect();
    let begun = new.iter().filter_map(|range| {
        let watched = covered(range);
        let keys = |source: &Source| {
            let keys = range.keys_from(source.range)?.intersect(&watched);
            (!keys.is_empty()).then_some(keys)
        };
        // Latest range first: it has taken over the keys of earlier ones.
        let mut formers: Vec<(&Source, KeyInterval)> = sources
            .iter()
            .filter(|source| !source.is_gone)
            .filter_map(|source| Some((source, keys(source)?)))
            .collect();
        formers.sort_by_key(|(source, _)| std::cmp::Reverse(source.range));
        if formers.is_empty() || formers.iter().any(|(source, _)| !source.is_over) {
            return None;
        }
        let (mut rest, mut parts) = (vec![watched.clone()], Vec::new());
        for (source, keys) in formers {
            let Some(known) = source.parts_of(&keys) else {
                return Some(Source::new(range.id, None));
            };
            for part in &known {
                cover(&mut rest, &mut parts, part);
            }
        }
        Some(Source::of_parts(range.id, parts))
    });
    let begun: Vec<Source> = begun.collect();
    let waiting = new
        .iter()
        .filter(|range| !begun.iter().any(|one| one.range == range.id));
    let waiting: Vec<&&RangeView> = waiting.collect();
    for source in sources.iter_mut().filter(|source| source.is_over) {
        let is_needed = |range: &&&RangeView| {
            let keys = range.keys_from(source.range);
            keys.is_some_and(|keys| keys.overlaps(&covered(range)))
        };
        source.is_gone = !waiting.iter().any(is_needed);
    }
    begun
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn keys(start: &str, end: &str) -> KeyInterval {
        let key = |text: &str| Bytes::from([&[0, 0, 0, 9], text.as_bytes()].concat());
        KeyInterval::new(key(start), key(end))
    }

    fn part(known_as: u64, start: &str, end: &str, revision: u64) -> Part {
        Part {
            known_as: RangeId(known_as),
            keys: keys(start, end),
            place: EventPosition::behind(Revision(revision)),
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
            place: EventPosition::behind(Revision(revision)),
            ..Page::default()
        }
    }

    fn range(id: u64, parts: &[(u64, KeyInterval)]) -> RangeView {
        let mut range = RangeView {
            id: RangeId(id),
            interval: keys("a", "z"),
            replicas: Vec::new(),
            bucket: 0,
            founders: Vec::new(),
            moves: Default::default(),
            lineage: Default::default(),
        };
        range.lineage.before = parts.iter().map(|(id, _)| RangeId(*id)).collect();
        range.lineage.parts = parts
            .iter()
            .filter(|(_, keys)| *keys != range.interval)
            .map(|(id, keys)| (RangeId(*id), keys.clone()))
            .collect();
        range
    }

    #[test]
    fn the_part_that_is_behind_comes_first_and_no_event_twice() {
        let parts = vec![part(1, "a", "m", 10), part(2, "m", "z", 30)];
        let mut source = Source::of_parts(RangeId(3), parts);
        assert_eq!(source.complete(), Revision(10));
        assert_eq!(source.next().1, Some(keys("a", "m")));
        let mut first = page(20, &[("b", 15), ("c", 20)]);
        assert_eq!(source.take(&mut first).0, RangeId(1));
        assert_eq!(first.events.len(), 2);
        assert_eq!(source.told(), [(RangeId(1), first.place)]);
        // The last event is dropped here, and read again with the events of the other keys.
        let mut second = page(40, &[("b", 30), ("c", 35)]);
        source.take(&mut second);
        assert_eq!(second.events.len(), 1);
        assert_eq!(source, Source::new(RangeId(3), Some(second.place.clone())));
        assert_eq!(source.told(), [(RangeId(3), second.place)]);
        assert_eq!(source.take(&mut page(40, &[("c", 35)])).0, RangeId(3));
        assert_eq!(source.complete(), Revision(40));
    }

    #[test]
    fn a_client_goes_on_from_the_latest_places_that_it_was_told() {
        let whole = range(
            7,
            &[
                (1, keys("a", "z")),
                (4, keys("a", "m")),
                (5, keys("m", "z")),
            ],
        );
        let at = |range: u64, revision| (RangeId(range), EventPosition::behind(Revision(revision)));
        let resumed = |told: &[(RangeId, EventPosition)]| resumed(&whole, keys("a", "z"), told);
        assert_eq!(
            resumed(&[at(4, 10)]),
            None,
            "the other keys have no position"
        );
        let apart = resumed(&[at(1, 5), at(4, 10), at(5, 30)]).unwrap();
        assert_eq!(apart.behind, [part(4, "a", "m", 10)]);
        assert_eq!(apart.place, Some(at(0, 30).1));
        let later = resumed(&[at(1, 5), at(4, 10)]).unwrap();
        assert_eq!(later.behind, [part(1, "m", "z", 5)]);
        let own = resumed(&[at(4, 10), at(5, 30), at(7, 50)]).unwrap();
        assert_eq!(own, Source::new(RangeId(7), Some(at(7, 50).1)));
    }

    #[test]
    fn a_watch_goes_on_once_all_that_had_the_keys_are_over() {
        let joined = range(7, &[(4, keys("a", "m")), (5, keys("m", "z"))]);
        let keyspace = KeyspaceView {
            restore: None,
            indexes: Vec::new(),
            evict_above_bytes: 0,
            geography: Default::default(),
            link: None,
            id: quorate_types::KeyspaceId(9),
            name: "k".to_owned(),
            options: Default::default(),
            incarnation: 1,
            splitting: Default::default(),
            together: String::new(),
            ranges: vec![joined],
            aside: Vec::new(),
        };
        let source = |range, revision| {
            Source::new(
                RangeId(range),
                Some(EventPosition::behind(Revision(revision))),
            )
        };
        let mut sources = vec![source(4, 10), source(5, 30)];
        let next = |sources: &mut [Source]| successors(sources, &keyspace, |_| keys("c", "z"));
        sources[0].is_over = true;
        assert!(next(&mut sources).is_empty() && !sources[0].is_gone);
        sources[1].is_over = true;
        let begun = next(&mut sources);
        assert_eq!(begun[0].behind, [part(4, "c", "m", 10)]);
        assert!(sources.iter().all(|source| source.is_gone));
        sources.extend(begun);
        assert!(next(&mut sources).is_empty());
    }
}
