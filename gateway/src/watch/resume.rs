//! The positions that clients hold: how a watch reports them, and where it resumes from them.
//!
//! A plain position only names a range. The catalog records a limited number of ancestors, so after many
//! splits and merges it no longer knows which keys that range had. A self-contained position therefore lists
//! its key intervals, in the `key` field that clients send back unchanged. A watch that cannot determine the
//! position of some keys fails instead of skipping their events.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::{SELF_CONTAINED_POSITION_PREFIX, v1};
use quorate_raft::EventPosition;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{KeyInterval, RangeId, Revision, probe};

use super::positions::{Assignment, Part, RangeCursor, compare};
use super::{StartPositions, WatchSpec, position_from_wire, position_to_wire};
use crate::request::errors::GatewayError;
use crate::request::session_lineage::may_have_dropped;

/// Maximum number of positions in a request: more than a cluster has ranges. Each interval of a
/// self-contained position counts as one.
const POSITIONS_MAX: usize = 32_768;
/// The ranges of a watch share this many bytes for their bounds, so that their positions fit into one
/// message. A range with longer bounds gets a plain position.
const BOUNDS_BYTES_MAX: usize = 8 << 20;

/// One key interval of a self-contained position. The intervals follow the prefix, each with its length.
#[derive(Clone, PartialEq, Message)]
struct EncodedPart {
    #[prost(uint64, tag = "1")]
    known_as: u64,
    #[prost(bytes = "bytes", tag = "2")]
    start: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    end: Bytes,
    /// Relative to the revision of the whole position, which is that of its earliest interval.
    #[prost(uint64, tag = "4")]
    revision_offset: u64,
    #[prost(bytes = "bytes", optional, tag = "5")]
    key: Option<Bytes>,
}

/// A position from a request.
struct ClientPosition {
    range: RangeId,
    /// The position that all keys of the range have reached.
    earliest: EventPosition,
    /// Empty for a plain position.
    parts: Vec<Part>,
}

impl ClientPosition {
    /// `None` if the position is malformed, or has more than `parts_max` intervals.
    fn from_wire(wire: &v1::WatchPosition, parts_max: usize) -> Option<ClientPosition> {
        let range = RangeId(wire.range);
        let key = wire.key.as_ref();
        let Some(key) = key.filter(|key| key.starts_with(SELF_CONTAINED_POSITION_PREFIX)) else {
            return Some(ClientPosition {
                range,
                earliest: position_from_wire(wire),
                parts: Vec::new(),
            });
        };
        let mut encoded = key.slice(SELF_CONTAINED_POSITION_PREFIX.len()..);
        let mut parts = Vec::new();
        while !encoded.is_empty() {
            if parts.len() == parts_max {
                return None;
            }
            let part = EncodedPart::decode_length_delimited(&mut encoded).ok()?;
            parts.push(Part {
                known_as: RangeId(part.known_as),
                keys: KeyInterval::new(part.start, part.end),
                position: EventPosition {
                    revision: Revision(wire.revision.checked_add(part.revision_offset)?),
                    key: part.key,
                },
            });
        }
        let positions = parts.iter().map(|part| &part.position);
        let earliest = positions.min_by(|one, other| compare(one, other))?.clone();
        Some(ClientPosition { range, earliest, parts })
    }
}

/// An equivalent position that reveals no key outside the watch. A page may end at any key that the replica
/// has examined, including keys that the client has no permission to read.
fn without_unwatched_key(spec: &WatchSpec, position: &EventPosition) -> EventPosition {
    let Some(key) = &position.key else {
        return position.clone();
    };
    let user_key = key.get(spec.key_prefix_bytes..).unwrap_or_default();
    if user_key < &spec.start[..] {
        EventPosition::after(position.complete_revision())
    } else if !spec.end.is_empty() && user_key >= &spec.end[..] {
        EventPosition::after(position.revision)
    } else {
        position.clone()
    }
}

/// The position of a range, self-contained where that is useful. `ranges` is the number of the watch's ranges.
/// `None`: the position is not known yet.
pub(super) fn self_contained_position(
    spec: &WatchSpec,
    cursor: &RangeCursor,
    ranges: usize,
) -> Option<v1::WatchPosition> {
    let bounds_bytes = cursor.keys.start.len() + cursor.keys.end.len();
    let is_plain =
        spec.undivided_range == Some(cursor.range) || bounds_bytes * ranges > BOUNDS_BYTES_MAX;
    if is_plain && cursor.lagging.is_empty() {
        let position = without_unwatched_key(spec, cursor.position.as_ref()?);
        return Some(position_to_wire(cursor.range, &position));
    }
    let mut parts = cursor.parts_of(&cursor.keys)?;
    for part in &mut parts {
        part.position = without_unwatched_key(spec, &part.position);
    }
    let revision = parts.iter().map(|part| part.position.revision.0).min()?;
    let mut key = SELF_CONTAINED_POSITION_PREFIX.to_vec();
    for part in parts {
        let part = EncodedPart {
            known_as: part.known_as.0,
            start: part.keys.start,
            end: part.keys.end,
            revision_offset: part.position.revision.0 - revision,
            key: part.position.key,
        };
        key.extend(part.encode_length_delimited_to_vec());
    }
    Some(v1::WatchPosition { range: cursor.range.0, revision, key: Some(key.into()) })
}

/// The plain positions of the cursors `reported`, among `all` cursors of a watch.
///
/// The parts of a merged range are reported under the IDs of its ancestors. Several parts may share an ID,
/// which then gets their earliest position: a client that resumes there may receive events again.
pub(super) fn plain_positions(
    spec: &WatchSpec,
    reported: &[&RangeCursor],
    all: &[RangeCursor],
) -> Vec<v1::WatchPosition> {
    let positions = reported.iter().flat_map(|cursor| cursor.plain_positions());
    let mut positions: BTreeMap<RangeId, &EventPosition> = positions.collect();
    if reported.iter().any(|cursor| !cursor.lagging.is_empty()) {
        let active = all.iter().filter(|cursor| !cursor.is_superseded);
        for (range, position) in active.flat_map(RangeCursor::plain_positions) {
            if let Some(earliest) = positions.get_mut(&range)
                && compare(position, earliest) == Ordering::Less
            {
                *earliest = position;
            }
        }
    }
    let to_wire =
        |(range, position)| position_to_wire(range, &without_unwatched_key(spec, position));
    positions.into_iter().map(to_wire).collect()
}

/// Decodes the positions of a request, latest range first: it has taken over the keys of earlier ones.
fn client_positions(
    request: &v1::WatchRequest,
    keyspace: &KeyspaceView,
) -> Result<Vec<ClientPosition>, GatewayError> {
    if request.positions.len() > POSITIONS_MAX {
        let problem = format!("at most {POSITIONS_MAX} are allowed; send the latest of each range");
        return Err(GatewayError::field("positions", problem));
    }
    let mut positions = Vec::with_capacity(request.positions.len());
    let (mut seen_ranges, mut parts_max) = (BTreeSet::new(), POSITIONS_MAX);
    for wire in &request.positions {
        let range = RangeId(wire.range);
        if !seen_ranges.insert(range) {
            let problem = format!("range {range} appears twice; send only its latest position");
            return Err(GatewayError::field("positions", problem));
        }
        if keyspace.inactive_ranges.iter().any(|view| view.id == range)
            && keyspace.successors_of(range).next().is_none()
        {
            // This node does not know yet that the range serves.
            return Err(GatewayError::RangeMoved { range });
        }
        let position = ClientPosition::from_wire(wire, parts_max).ok_or_else(|| {
            let problem = format!("invalid position of range {range}; send positions unchanged");
            GatewayError::field("positions", problem)
        })?;
        parts_max -= position.parts.len();
        positions.push(position);
    }
    positions.sort_by_key(|position| Reverse(position.range));
    Ok(positions)
}

/// Where a watch starts in each of its ranges.
///
/// `check_revision` validates `from_revision` if any key starts there. The client's positions are not
/// checked: another node issued them, and its clock may be ahead of the local one.
///
/// # Errors
///
/// A position is invalid or belongs to another keyspace, or the positions do not determine where some keys
/// resume.
pub(super) fn start_positions(
    request: &v1::WatchRequest,
    keyspace: &KeyspaceView,
    spec: &WatchSpec,
    check_revision: impl Fn(Revision) -> Result<(), GatewayError>,
) -> Result<StartPositions, GatewayError> {
    let default_position = (request.from_revision > 0)
        .then(|| EventPosition::after(Revision(request.from_revision - 1)));
    let mut ended = client_positions(request, keyspace)?;
    let serving: BTreeSet<RangeId> = keyspace.ranges.iter().map(|range| range.id).collect();
    let current: BTreeMap<RangeId, ClientPosition> = ended
        .extract_if(.., |position| serving.contains(&position.range))
        .map(|position| (position.range, position))
        .collect();
    let ancestors = keyspace.ranges.iter();
    let ancestors: BTreeSet<&RangeId> =
        ancestors.flat_map(|range| &range.lineage.ancestors).collect();
    let unknown = ended.iter().find(|it| !ancestors.contains(&it.range));
    // One key is in one bucket.
    let home = (!request.key.is_empty()).then(|| keyspace.route(&request.key).0.id);
    let mut starts = Vec::new();
    for range in &keyspace.ranges {
        let keys = spec.interval(keyspace, range);
        if keys.is_empty() || home.is_some_and(|home| range.id != home) {
            continue;
        }
        let positions = current.get(&range.id).into_iter().chain(&ended);
        let mut assignment = assign_positions(range, &keys, positions)?;
        if !assignment.is_complete() {
            if let Some(unknown) = unknown
                && !is_planted(Bug::WatchForgetsOldRanges)
            {
                let problem = format!(
                    "range {} does not belong to keyspace `{}`; if the keyspace was dropped and \
                     recreated, start again without positions",
                    unknown.range, keyspace.name
                );
                return Err(GatewayError::field("positions", problem));
            }
            match &default_position {
                Some(position) => {
                    check_revision(Revision(request.from_revision))?;
                    assignment.assign_rest(range.id, position);
                }
                None if assignment.is_empty() => {
                    starts.push(RangeCursor::new(range.id, keys, None));
                    continue;
                }
                None => return Err(undetermined(range)),
            }
        }
        starts.push(assignment.into_cursor(range.id));
    }
    Ok(starts)
}

/// Assigns the client's positions, latest range first, to the watched keys of a range.
fn assign_positions<'a>(
    range: &RangeView,
    keys: &KeyInterval,
    positions: impl Iterator<Item = &'a ClientPosition>,
) -> Result<Assignment, GatewayError> {
    let mut assignment = Assignment::new(keys.clone());
    // The plain positions of ranges that may be ancestors which the catalog no longer records.
    let mut forgotten: Vec<&ClientPosition> = Vec::new();
    let mut furthest_forgotten: Option<&EventPosition> = None;
    for position in positions {
        if assignment.is_complete() {
            break;
        }
        if range.is_or_descends_from(position.range) {
            for part in &position.parts {
                assignment.assign(part);
            }
            if let Some(keys) = range.keys_inherited_from(position.range) {
                if position.range != range.id {
                    probe!("watch: resumed from an ancestor's position");
                }
                assignment.assign(&Part {
                    known_as: position.range,
                    keys,
                    position: position.earliest.clone(),
                });
            }
        } else if may_have_dropped(range, position.range) && !is_planted(Bug::WatchForgetsOldRanges)
        {
            for part in &position.parts {
                // A later range with a later position may have taken over these keys.
                let is_doubtful = furthest_forgotten
                    .is_some_and(|later| compare(later, &part.position) == Ordering::Greater);
                if assignment.assign(part) && is_doubtful {
                    return Err(undetermined(range));
                }
            }
            if position.parts.is_empty() {
                forgotten.push(position);
                let both = furthest_forgotten.into_iter().chain([&position.earliest]);
                furthest_forgotten = both.max_by(|one, other| compare(one, other));
            }
        }
    }
    // A client has a position for every watched key, so one of these must cover the remaining keys.
    if let Some(first) = forgotten.first().filter(|_| !assignment.is_complete()) {
        if forgotten.iter().any(|it| it.earliest != first.earliest) {
            return Err(undetermined(range));
        }
        assignment.assign_rest(first.range, &first.earliest);
    }
    Ok(assignment)
}

fn undetermined(range: &RangeView) -> GatewayError {
    let problem = format!(
        "failed to determine where to resume in range {}, which has been split or merged since; start \
         again without positions, from the revision after the last complete one, and expect duplicates",
        range.id
    );
    GatewayError::field("positions", problem)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::time::Duration;

    use quorate_types::limits::RANGE_ANCESTORS_MAX;

    use super::super::positions::tests::{keys, keyspace, part, range};
    use super::*;

    fn plain(range: u64, revision: u64) -> v1::WatchPosition {
        position_to_wire(RangeId(range), &EventPosition::after(Revision(revision)))
    }

    fn request(positions: &[v1::WatchPosition]) -> v1::WatchRequest {
        v1::WatchRequest {
            start: "a".into(),
            end: "z".into(),
            positions: positions.to_vec(),
            ..v1::WatchRequest::default()
        }
    }

    fn spec() -> WatchSpec {
        let keyspace = keyspace(vec![range(1, &[])]);
        let spec = WatchSpec::from_request(&request(&[]), &keyspace, Duration::ZERO).unwrap();
        WatchSpec { undivided_range: None, ..spec }
    }

    fn resume(range: &RangeView, positions: &[v1::WatchPosition]) -> Result<RangeCursor, String> {
        let keyspace = keyspace(vec![range.clone()]);
        let starts = start_positions(&request(positions), &keyspace, &spec(), |_| Ok(()));
        Ok(starts.map_err(|error| error.to_string())?.remove(0))
    }

    fn cursor(range: u64, keys: KeyInterval, parts: &[Part]) -> RangeCursor {
        let mut assignment = Assignment::new(keys);
        for part in parts {
            assignment.assign(part);
        }
        assignment.into_cursor(RangeId(range))
    }

    fn self_contained(range: u64, start: &str, end: &str, revision: u64) -> v1::WatchPosition {
        let parts = [part(range, start, end, revision)];
        self_contained_position(&spec(), &cursor(range, keys(start, end), &parts), 1).unwrap()
    }

    /// A range whose lineage has dropped all ranges below 100.
    fn distant_successor() -> RangeView {
        let ancestors = (100..).take(RANGE_ANCESTORS_MAX);
        let ancestors: Vec<_> = ancestors.map(|id| (id, keys("a", "z"))).collect();
        range(200, &ancestors)
    }

    #[test]
    fn client_resumes_from_its_latest_positions() {
        let ancestors = [(1, keys("a", "z")), (4, keys("a", "m")), (5, keys("m", "z"))];
        let whole = range(7, &ancestors);
        let partial = resume(&whole, &[plain(4, 10)]).unwrap_err();
        assert!(partial.contains("failed to determine"), "{partial}");
        let apart = resume(&whole, &[plain(1, 5), plain(4, 10), plain(5, 30)]).unwrap();
        assert_eq!(apart.lagging, [part(4, "a", "m", 10)]);
        assert_eq!(apart.position, Some(EventPosition::after(Revision(30))));
        let later = resume(&whole, &[plain(1, 5), plain(4, 10)]).unwrap();
        assert_eq!(later.lagging, [part(1, "m", "z", 5)]);
        let own = resume(&whole, &[plain(4, 10), plain(5, 30), plain(7, 50)]).unwrap();
        assert_eq!(own, cursor(7, keys("a", "z"), &[part(7, "a", "z", 50)]));
    }

    #[test]
    fn from_revision_is_checked_only_if_keys_start_there() {
        let merged = range(7, &[(4, keys("a", "m")), (5, keys("m", "z"))]);
        let keyspace = keyspace(vec![merged]);
        let is_rejected = |positions: &[v1::WatchPosition]| {
            let request = v1::WatchRequest { from_revision: 99, ..request(positions) };
            let reject = |at| Err(GatewayError::RevisionFuture { at, now: Revision(1) });
            let starts = start_positions(&request, &keyspace, &spec(), reject);
            matches!(starts, Err(GatewayError::RevisionFuture { .. }))
        };
        assert!(is_rejected(&[]));
        assert!(is_rejected(&[plain(4, 10)]));
        assert!(!is_rejected(&[plain(4, 10), plain(5, 30)]));
    }

    #[test]
    fn self_contained_positions_outlive_the_lineage() {
        let positions =
            [plain(1, 5), self_contained(4, "a", "m", 10), self_contained(5, "m", "z", 30)];
        let resumed = resume(&distant_successor(), &positions).unwrap();
        assert_eq!(resumed.lagging, [part(4, "a", "m", 10)]);
        assert_eq!(resumed.position, Some(EventPosition::after(Revision(30))));
        // One position describes all parts of a merged range.
        let merged = self_contained_position(&spec(), &resumed, 1).unwrap();
        assert_eq!((merged.range, merged.revision), (200, 10));
        let again = resume(&distant_successor(), &[merged]).unwrap();
        assert_eq!(again.lagging, resumed.lagging);
        assert_eq!(again.position, resumed.position);
    }

    #[test]
    fn plain_positions_of_forgotten_ranges_resume_exactly_or_fail() {
        let range = distant_successor();
        let only = resume(&range, &[plain(4, 10)]).unwrap();
        assert_eq!(only.position, Some(EventPosition::after(Revision(10))));
        for ambiguous in
            [[plain(4, 10), plain(5, 30)], [self_contained(4, "a", "z", 10), plain(5, 30)]]
        {
            let error = resume(&range, &ambiguous).unwrap_err();
            assert!(error.contains("failed to determine"), "{error}");
        }
    }

    #[test]
    fn malformed_positions_are_rejected() {
        let mut position = self_contained(4, "a", "z", 10);
        let key = position.key.clone().unwrap();
        for length in SELF_CONTAINED_POSITION_PREFIX.len()..key.len() {
            position.key = Some(key.slice(..length));
            let error = resume(&distant_successor(), &[position.clone()]).unwrap_err();
            assert!(error.contains("invalid position"), "{error}");
        }
    }

    #[test]
    fn shared_ancestor_is_reported_at_its_earliest_position() {
        let left = [part(1, "a", "c", 20), part(5, "c", "m", 30)];
        let right = [part(1, "m", "p", 10), part(6, "p", "z", 30)];
        let all = [cursor(7, keys("a", "m"), &left), cursor(8, keys("m", "z"), &right)];
        let reported = plain_positions(&spec(), &[&all[0]], &all);
        assert_eq!(reported, [plain(1, 10), plain(5, 30)]);
    }

    #[test]
    fn positions_reveal_only_watched_keys() {
        let at =
            |key: &str| EventPosition { revision: Revision(10), key: Some(keys(key, "~").start) };
        for (key, expected) in [
            ("A-secret", EventPosition::after(Revision(9))),
            ("a", at("a")),
            ("z", EventPosition::after(Revision(10))),
        ] {
            let cursor = RangeCursor::new(RangeId(200), keys("a", "z"), Some(at(key)));
            let plain = plain_positions(&spec(), &[&cursor], &[]);
            assert_eq!(position_from_wire(&plain[0]), expected);
            let wire = self_contained_position(&spec(), &cursor, 1).unwrap();
            let resumed = resume(&distant_successor(), &[wire]).unwrap();
            assert_eq!(resumed.position, Some(expected));
        }
    }
}
