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
    pub(super) position: EventPosition,
}

/// One range of a watch.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct RangeCursor {
    pub(super) range: RangeId,
    /// The position of all keys except the lagging parts. `None`: the current position is not known yet.
    pub(super) position: Option<EventPosition>,
    /// The parts that have not reached `position` yet.
    pub(super) lagging: Vec<Part>,
    /// Whether the range has ended.
    pub(super) has_ended: bool,
    /// Whether the watch has also moved on to all of its successors.
    pub(super) is_superseded: bool,
}

/// Orders two positions.
fn compare(left: &EventPosition, right: &EventPosition) -> Ordering {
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
    pub(super) fn new(range: RangeId, position: Option<EventPosition>) -> RangeCursor {
        RangeCursor {
            range,
            position,
            lagging: Vec::new(),
            has_ended: false,
            is_superseded: false,
        }
    }

    /// A range whose parts are at different positions.
    fn from_parts(range: RangeId, parts: Vec<Part>) -> RangeCursor {
        let positions = parts.iter().map(|part| &part.position);
        let furthest = positions.max_by(|one, other| compare(one, other)).cloned();
        let is_lagging = |part: &Part| {
            furthest.as_ref() != Some(&part.position) && !is_planted(Bug::WatchFurthest)
        };
        RangeCursor {
            lagging: parts.into_iter().filter(is_lagging).collect(),
            ..RangeCursor::new(range, furthest)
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
    /// with the other keys. Returns the range ID and position to send with the events.
    pub(super) fn advance(&mut self, page: &mut Page) -> (RangeId, EventPosition) {
        let Some(part) = self.lagging.first_mut() else {
            self.position = Some(page.position.clone());
            return (self.range, page.position.clone());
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
        let reported = (part.known_as, part.position.clone());
        if self.position.as_ref() == Some(&part.position) {
            self.lagging.remove(0);
        }
        reported
    }

    /// The positions from which a client resumes, each with its range ID.
    pub(super) fn client_positions(&self) -> Vec<(RangeId, EventPosition)> {
        if self.lagging.is_empty() {
            let position = self.position.iter().cloned();
            return position.map(|position| (self.range, position)).collect();
        }
        let parts = self.lagging.iter();
        parts
            .map(|part| (part.known_as, part.position.clone()))
            .collect()
    }

    /// The revision up to which all of its events were sent.
    pub(super) fn complete_revision(&self) -> Revision {
        let lagging = self
            .lagging
            .iter()
            .map(|part| part.position.complete_revision());
        let position = self
            .position
            .as_ref()
            .map_or(Revision::ZERO, EventPosition::complete_revision);
        lagging.chain([position]).min().unwrap_or_default()
    }

    /// Its positions for `keys`; `None` if they are not known yet.
    fn parts_of(&self, keys: &KeyInterval) -> Option<Vec<Part>> {
        let position = self.position.clone()?;
        let mut rest = vec![keys.clone()];
        let mut parts = Vec::new();
        for part in &self.lagging {
            assign_position(&mut rest, &mut parts, part);
        }
        let whole = |keys| Part {
            known_as: self.range,
            keys,
            position: position.clone(),
        };
        parts.extend(rest.into_iter().map(whole));
        Some(parts)
    }
}

/// The length of the keyspace prefix of an encoded key. Keyspaces whose ranges merge have no other prefix.
pub(super) const KEYSPACE_BYTES: usize = 4;

/// Moves the keys of `part` from `rest`, the keys without a known position, to `parts`.
fn assign_position(rest: &mut Vec<KeyInterval>, parts: &mut Vec<Part>, part: &Part) {
    for keys in std::mem::take(rest) {
        let overlap = keys.intersect(&part.keys);
        if overlap.is_empty() {
            rest.push(keys);
            continue;
        }
        let below = KeyInterval::new(keys.start.clone(), overlap.start.clone());
        if below.start < below.end {
            rest.push(below);
        }
        if overlap.end != keys.end {
            rest.push(KeyInterval::new(overlap.end.clone(), keys.end));
        }
        parts.push(Part {
            keys: overlap,
            ..part.clone()
        });
    }
}

/// Where a watch resumes in a range, given the client's positions in that range or its ancestors. `None`:
/// some of its keys have no position.
pub(super) fn resume_cursor(
    range: &RangeView,
    keys: KeyInterval,
    client_positions: &[(RangeId, EventPosition)],
) -> Option<RangeCursor> {
    let mut candidates: Vec<Part> = client_positions
        .iter()
        .filter_map(|(ancestor, position)| {
            Some(Part {
                known_as: *ancestor,
                keys: range.keys_inherited_from(*ancestor)?,
                position: position.clone(),
            })
        })
        .collect();
    // A later range has a higher ID and a later position.
    candidates.sort_by_key(|part| std::cmp::Reverse(part.known_as));
    let (mut rest, mut parts) = (vec![keys], Vec::new());
    for part in &candidates {
        assign_position(&mut rest, &mut parts, part);
    }
    (rest.is_empty() && !parts.is_empty()).then(|| RangeCursor::from_parts(range.id, parts))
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
            let keys = range.keys_inherited_from(source.range)?.intersect(&watched);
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
        let (mut rest, mut parts) = (vec![watched.clone()], Vec::new());
        for (source, keys) in ancestors {
            let Some(known) = source.parts_of(&keys) else {
                return Some(RangeCursor::new(range.id, None));
            };
            for part in &known {
                assign_position(&mut rest, &mut parts, part);
            }
        }
        Some(RangeCursor::from_parts(range.id, parts))
    });
    let started: Vec<RangeCursor> = started.collect();
    let waiting = new
        .iter()
        .filter(|range| !started.iter().any(|cursor| cursor.range == range.id));
    let waiting: Vec<&&RangeView> = waiting.collect();
    for source in sources.iter_mut().filter(|source| source.has_ended) {
        let is_needed = |range: &&&RangeView| {
            let keys = range.keys_inherited_from(source.range);
            keys.is_some_and(|keys| keys.overlaps(&covered(range)))
        };
        source.is_superseded = !waiting.iter().any(is_needed);
    }
    started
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

    fn range(id: u64, parts: &[(u64, KeyInterval)]) -> RangeView {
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

    #[test]
    fn lagging_part_is_read_first_without_duplicates() {
        let parts = vec![part(1, "a", "m", 10), part(2, "m", "z", 30)];
        let mut source = RangeCursor::from_parts(RangeId(3), parts);
        assert_eq!(source.complete_revision(), Revision(10));
        assert_eq!(source.next().1, Some(keys("a", "m")));
        let mut first = page(20, &[("b", 15), ("c", 20)]);
        assert_eq!(source.advance(&mut first).0, RangeId(1));
        assert_eq!(first.events.len(), 2);
        assert_eq!(source.client_positions(), [(RangeId(1), first.position)]);
        // The last event is dropped here, and read again with the events of the other keys.
        let mut second = page(40, &[("b", 30), ("c", 35)]);
        source.advance(&mut second);
        assert_eq!(second.events.len(), 1);
        assert_eq!(
            source,
            RangeCursor::new(RangeId(3), Some(second.position.clone()))
        );
        assert_eq!(source.client_positions(), [(RangeId(3), second.position)]);
        assert_eq!(source.advance(&mut page(40, &[("c", 35)])).0, RangeId(3));
        assert_eq!(source.complete_revision(), Revision(40));
    }

    #[test]
    fn client_resumes_from_its_latest_positions() {
        let whole = range(
            7,
            &[
                (1, keys("a", "z")),
                (4, keys("a", "m")),
                (5, keys("m", "z")),
            ],
        );
        let at = |range: u64, revision| (RangeId(range), EventPosition::after(Revision(revision)));
        let resume_cursor = |client_positions: &[(RangeId, EventPosition)]| {
            resume_cursor(&whole, keys("a", "z"), client_positions)
        };
        assert_eq!(
            resume_cursor(&[at(4, 10)]),
            None,
            "the other keys have no position"
        );
        let apart = resume_cursor(&[at(1, 5), at(4, 10), at(5, 30)]).unwrap();
        assert_eq!(apart.lagging, [part(4, "a", "m", 10)]);
        assert_eq!(apart.position, Some(at(0, 30).1));
        let later = resume_cursor(&[at(1, 5), at(4, 10)]).unwrap();
        assert_eq!(later.lagging, [part(1, "m", "z", 5)]);
        let own = resume_cursor(&[at(4, 10), at(5, 30), at(7, 50)]).unwrap();
        assert_eq!(own, RangeCursor::new(RangeId(7), Some(at(7, 50).1)));
    }

    #[test]
    fn watch_continues_once_all_ancestors_have_ended() {
        let merged = range(7, &[(4, keys("a", "m")), (5, keys("m", "z"))]);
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
            colocation_separator: String::new(),
            ranges: vec![merged],
            inactive_ranges: Vec::new(),
        };
        let source = |range, revision| {
            RangeCursor::new(
                RangeId(range),
                Some(EventPosition::after(Revision(revision))),
            )
        };
        let mut sources = vec![source(4, 10), source(5, 30)];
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
