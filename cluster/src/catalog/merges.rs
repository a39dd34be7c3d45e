//! The catalog's side of merging two adjacent ranges.
//!
//! A merge ends two ranges and starts one successor, as a split ends one and starts two. A
//! node starts the successor only after *both* ranges have ended there, so every replica must be
//! able to reach both ends from the logs alone. First, replica moves put both ranges on the same
//! nodes. Then both logs are held: no replica truncates its log any more. Once all replicas of both
//! ranges have reached the hold, the catalog assigns the successor an ID, and the rest proceeds
//! like a split. If a replica does not get there in time, the merge is aborted; merges are never
//! urgent.
//!
//! Before `mixed` ranges are held, the catalog records the dots of eventual writes that both ranges
//! may have issued, and both logs close these dots (`quorate_eventual` explains why).
//!
//! Each merge has a number, which its holds carry, so that an earlier merge's hold never counts for
//! a later one.
//!
//! No I/O; `quorate_raft` drives the steps.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_proto::internal as wire;
use quorate_proto::internal::{CatalogRange, FormerRange, RangeMerge};
use quorate_types::{KeyInterval, Mode, NodeId, RangeId, probe};

use crate::catalog::moves::is_pending;
use crate::catalog::splits::{
    check_can_split_or_merge, check_no_pending_move, check_not_changing, refused,
    truncate_ancestors, unsupported_error,
};
use crate::catalog::{CatalogError, CatalogView, RangeView, next_epoch};

/// The next catalog, which starts merging the two ranges that meet at an encoded key.
///
/// # Errors
/// [`CatalogError::Refused`] explains why they cannot merge.
pub fn with_merge(
    base: &wire::Catalog,
    keyspace: u32,
    at: &[u8],
) -> Result<wire::Catalog, CatalogError> {
    let mut next = next_epoch(base);
    let mut keyspaces = next.keyspaces.iter();
    let missing = || refused("the keyspace does not exist");
    let existing = keyspaces.find(|existing| existing.id == keyspace);
    let existing = existing.ok_or_else(missing)?;
    if check_can_split_or_merge(existing, "merged")?.mode == Mode::Eventual {
        let reason = "it is in mode eventual; `quorate export` and `quorate import` copy it to a \
                      new keyspace";
        return Err(unsupported_error(existing, "merged", reason));
    }
    let is_serving = |range: &&CatalogRange| range.keyspace == keyspace && range.parents.is_empty();
    let mut ranges = next.ranges.iter().filter(is_serving);
    let right = ranges.clone().find(|range| range.start == at);
    let left = ranges.find(|range| range.end == at);
    let (Some(left), Some(right)) = (left, right) else {
        return Err(refused(
            "no range starts at this key; list range boundaries with `quorate ranges`",
        ));
    };
    let pair = [left.id, right.id];
    for range in [left, right] {
        check_not_changing(base, RangeId(range.id))?;
        check_no_pending_move(range)?;
        if let Some(node) = range.moves.as_ref().and_then(|moves| moves.absent.first()) {
            return Err(refused(format!(
                "node {node} may hold writes of these ranges; start it, or remove it"
            )));
        }
    }
    if left.replicas.len() != right.replicas.len() {
        return Err(refused(
            "the keyspace's replication is changing; retry when that has finished",
        ));
    }
    let number = next.epoch;
    for range in next.ranges.iter_mut().filter(|one| pair.contains(&one.id)) {
        let neighbour = if range.id == pair[0] { pair[1] } else { pair[0] };
        range.merge = Some(RangeMerge { with: neighbour, number, ..RangeMerge::default() });
    }
    Ok(next)
}

/// The next catalog, where both ranges of a merge record its old dots, given encoded in `dots`.
///
/// # Errors
/// [`CatalogError::Refused`]: the merge has ended, or already has its dots.
pub fn with_old_dots(
    base: &wire::Catalog,
    number: u64,
    dots: &Bytes,
) -> Result<wire::Catalog, CatalogError> {
    let mut next = next_epoch(base);
    let mut found = false;
    for merge in next.ranges.iter_mut().filter_map(|one| one.merge.as_mut()) {
        if merge.number == number && merge.old_names.is_empty() {
            merge.old_names = dots.clone();
            found = true;
        }
    }
    found
        .then_some(next)
        .ok_or_else(|| refused("the merge has ended, or its old dots are already recorded"))
}

/// The next catalog, which records that a range's log is held for a merge. The second hold creates
/// the successor.
///
/// # Errors
/// [`CatalogError::Refused`]: the merge has ended, the hold is already recorded, or the ranges are
/// not ready to merge.
pub fn with_log_held(
    base: &wire::Catalog,
    range: RangeId,
    number: u64,
) -> Result<wire::Catalog, CatalogError> {
    let mut next = next_epoch(base);
    let mut existing = next.ranges.iter_mut().filter(|one| one.id == range.0);
    let merge = existing.next().and_then(|one| one.merge.as_mut());
    let merge = merge.filter(|merge| merge.number == number && !merge.is_held);
    let merge = merge.ok_or_else(|| refused("the merge has ended"))?;
    merge.is_held = true;
    let pair = [range.0, merge.with];
    let mut both = next.ranges.iter().filter(|one| pair.contains(&one.id));
    let (Some(one), Some(other)) = (both.next().cloned(), both.next().cloned()) else {
        return Err(refused("the other range no longer exists"));
    };
    if !other.merge.as_ref().is_some_and(|merge| merge.is_held)
        || !one.merge.as_ref().is_some_and(|merge| merge.is_held)
    {
        return Ok(next);
    }
    if !have_same_nodes(&one.replicas, &other.replicas) {
        return Err(refused("the ranges are not on the same nodes"));
    }
    check_no_pending_move(&one)?;
    check_no_pending_move(&other)?;
    let (left, right) = if one.end == other.start { (one, other) } else { (other, one) };
    let successor = merged_range(&left, &right, next.next_range);
    next.next_range += 1;
    for parent in next.ranges.iter_mut().filter(|one| pair.contains(&one.id)) {
        parent.heirs = vec![successor.id];
        parent.merge = None;
    }
    next.ranges.push(successor);
    Ok(next)
}

/// The next catalog, which aborts a merge that has no successor yet.
///
/// # Errors
/// [`CatalogError::Refused`]: the merge has ended, or can no longer be aborted.
pub fn with_merge_aborted(
    base: &wire::Catalog,
    range: RangeId,
    number: u64,
) -> Result<wire::Catalog, CatalogError> {
    let mut next = next_epoch(base);
    let is_in_merge = |one: &&mut CatalogRange| {
        let merge = one.merge.as_ref();
        merge.is_some_and(|merge| {
            merge.number == number && (one.id == range.0 || merge.with == range.0)
        })
    };
    let mut found = false;
    for one in next.ranges.iter_mut().filter(is_in_merge) {
        one.merge = None;
        found = true;
    }
    if found {
        probe!("cluster: merge aborted");
        return Ok(next);
    }
    Err(refused("the merge has ended"))
}

/// The successor of two adjacent ranges. It has the nodes and replica IDs of the left one.
fn merged_range(left: &CatalogRange, right: &CatalogRange, id: u64) -> CatalogRange {
    let ancestors = left.before.iter().chain(&right.before).copied();
    // IDs increase over time. The two parents go last regardless of age, so that they are always
    // kept.
    let ancestors = ancestors.collect::<BTreeSet<u64>>().into_iter();
    let parents = [left.id.min(right.id), left.id.max(right.id)];
    let ancestor_ids = truncate_ancestors(ancestors.chain(parents).collect());
    let mut parts = Vec::new();
    for ancestor in &ancestor_ids {
        let keys = [left, right].map(|parent| ancestor_keys(parent, *ancestor));
        let keys = match keys {
            // The ancestor also held all keys between the two parts.
            [Some(one), Some(other)] => KeyInterval::new(one.start, other.end),
            [Some(one), None] | [None, Some(one)] => one,
            [None, None] => KeyInterval::new(left.start.clone(), left.start.clone()),
        };
        if keys.start != left.start || keys.end != right.end {
            parts.push(FormerRange { range: *ancestor, keys: Some(keys.into()) });
        }
    }
    CatalogRange {
        id,
        start: left.start.clone(),
        end: right.end.clone(),
        founders: Vec::new(),
        parents: vec![left.id, right.id],
        heirs: Vec::new(),
        merge: None,
        before: ancestor_ids,
        parts,
        ..left.clone()
    }
}

/// The keys of a range that the ancestor `ancestor` held, or `None` if it held none.
fn ancestor_keys(range: &CatalogRange, ancestor: u64) -> Option<KeyInterval> {
    let part = range.parts.iter().find(|part| part.range == ancestor);
    let whole = || KeyInterval::new(range.start.clone(), range.end.clone());
    let keys = match part {
        Some(part) => Some(interval(part)),
        None => (range.id == ancestor || range.before.contains(&ancestor)).then(whole),
    };
    keys.filter(|keys| !keys.is_empty())
}

pub(crate) fn interval(part: &FormerRange) -> KeyInterval {
    part.keys.clone().unwrap_or_default().into()
}

/// Restricts the ancestors' intervals to one half of a split range.
pub(crate) fn parts_within(parts: &[FormerRange], start: &Bytes, end: &Bytes) -> Vec<FormerRange> {
    let half = KeyInterval::new(start.clone(), end.clone());
    let restrict = |part: &FormerRange| {
        let keys = interval(part).intersect(&half);
        // Keep an empty interval: a missing entry would mean that the ancestor held all keys.
        (keys != half).then(|| FormerRange { range: part.range, keys: Some(keys.into()) })
    };
    parts.iter().filter_map(restrict).collect()
}

/// Whether two ranges have replicas on the same nodes.
fn have_same_nodes(one: &[u64], other: &[u64]) -> bool {
    one.len() == other.len() && one.iter().all(|node| other.contains(node))
}

/// The next move, as (from, to), that brings a merging range onto its neighbour's nodes. `None` if
/// they are already on the same nodes.
pub fn next_aligning_move(
    view: &CatalogView,
    range: &RangeView,
    neighbour: &RangeView,
) -> Option<(NodeId, NodeId)> {
    let exclusive_nodes = |of: &RangeView, other: &RangeView| {
        Vec::from_iter(of.replicas.iter().copied().filter(|node| !other.replicas.contains(node)))
    };
    let (sources, targets) = (exclusive_nodes(range, neighbour), exclusive_nodes(neighbour, range));
    let candidates = sources.iter().flat_map(|from| targets.iter().map(|to| (*from, *to)));
    // Keep the range as fault-tolerant as possible in between.
    candidates.min_by_key(|candidate| view.crowding(range.id, Some(*candidate)))
}

/// Whether a move brings a merging range onto its neighbour's nodes. No other move may start during
/// a merge.
pub(crate) fn is_aligning_move(
    base: &wire::Catalog,
    range: RangeId,
    from: NodeId,
    to: NodeId,
) -> bool {
    let find = |id: u64| base.ranges.iter().find(|existing| existing.id == id);
    let merge = find(range.0).and_then(|existing| existing.merge.as_ref());
    let neighbour = merge.filter(|merge| !merge.is_held);
    neighbour
        .and_then(|merge| find(merge.with))
        .is_some_and(|other| other.replicas.contains(&to.0) && !other.replicas.contains(&from.0))
}

impl RangeView {
    /// Whether the range has no replica move or handoff in progress.
    pub fn has_no_pending_move(&self) -> bool {
        !is_pending(&self.moves)
    }

    /// Whether `ancestor` is this range or a recorded ancestor, even one that held only neighbouring
    /// keys.
    pub fn is_or_descends_from(&self, ancestor: RangeId) -> bool {
        self.id == ancestor || self.lineage.ancestors.contains(&ancestor)
    }

    /// The keys of this range that `ancestor`, an ancestor or the range itself, held. `None` if it
    /// held none or is no longer recorded.
    pub fn keys_inherited_from(&self, ancestor: RangeId) -> Option<KeyInterval> {
        let part = self.lineage.parts.iter().find(|(id, _)| *id == ancestor);
        match part {
            Some((_, keys)) => (!keys.is_empty()).then(|| keys.clone()),
            None => self.is_or_descends_from(ancestor).then(|| self.interval.clone()),
        }
    }
}

impl CatalogView {
    /// The two parents of a range that a merge is creating. `None` for any other range.
    pub fn merge_parents(&self, successor: RangeId) -> Option<[RangeId; 2]> {
        let (_, successor) = self.range(successor)?;
        successor.lineage.parents.as_slice().try_into().ok()
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::{KeyspaceOptions, Mode, encode_key};

    use super::*;
    use crate::catalog::moves::{
        with_handoff_finished, with_move, with_move_claimed, with_move_ended,
    };
    use crate::catalog::splits::{with_split, with_successor_started};
    use crate::catalog::tests::nodes;
    use crate::catalog::{first_catalog, with_keyspace};

    fn catalog() -> wire::Catalog {
        let base = first_catalog("c", nodes(4), &[]).unwrap();
        let options = KeyspaceOptions { mode: Mode::Strong, ..KeyspaceOptions::default() };
        with_keyspace(&base, "k", &options).unwrap()
    }

    fn view(catalog: &wire::Catalog, ended: &[RangeId]) -> CatalogView {
        CatalogView::with_ended(catalog.clone(), &ended.iter().copied().collect()).unwrap()
    }

    fn at(catalog: &wire::Catalog, key: &str) -> Bytes {
        let view = view(catalog, &[]);
        let keyspace = view.keyspace("k").unwrap();
        encode_key(keyspace.id, &keyspace.options.partitioning, key.as_bytes())
    }

    fn range_for(view: &CatalogView, key: &str) -> RangeId {
        view.keyspace("k").unwrap().route(key.as_bytes()).0.id
    }

    fn started(catalog: &wire::Catalog) -> wire::Catalog {
        let successors: Vec<RangeId> = view(catalog, &[]).splitting().to_vec();
        successors.into_iter().fold(catalog.clone(), |catalog, successor| {
            with_successor_started(&catalog, successor).unwrap_or(catalog)
        })
    }

    fn split(catalog: &wire::Catalog, key: &str) -> wire::Catalog {
        let range = range_for(&view(catalog, &[]), key);
        started(&with_split(catalog, range, &at(catalog, key)).unwrap())
    }

    fn merge(catalog: &wire::Catalog, key: &str) -> Result<wire::Catalog, CatalogError> {
        let keyspace = view(catalog, &[]).keyspace("k").unwrap().id;
        with_merge(catalog, keyspace.0, &at(catalog, key))
    }

    /// Holds both logs for the most recently started merge.
    fn hold_both(catalog: &wire::Catalog, pair: [RangeId; 2]) -> wire::Catalog {
        hold_both_for(catalog, pair, catalog.epoch)
    }

    fn hold_both_for(catalog: &wire::Catalog, pair: [RangeId; 2], number: u64) -> wire::Catalog {
        let one = with_log_held(catalog, pair[0], number).unwrap();
        assert!(with_log_held(&one, pair[0], number).is_err(), "the hold is already recorded");
        with_log_held(&one, pair[1], number).unwrap()
    }

    #[test]
    fn the_successor_serves_once_both_have_ended() {
        let base = split(&catalog(), "m");
        let before = view(&base, &[]);
        let pair = [range_for(&before, "a"), range_for(&before, "z")];
        let with_successor = hold_both(&merge(&base, "m").unwrap(), pair);
        let successor = RangeId(base.next_range);
        for ended in [&[][..], &pair[..1], &pair[1..]] {
            let now = view(&with_successor, ended);
            assert_eq!([range_for(&now, "a"), range_for(&now, "z")], pair, "{ended:?} have ended");
            assert!(!now.has_ended(pair[0]));
        }
        let over = view(&with_successor, &pair);
        assert_eq!([range_for(&over, "a"), range_for(&over, "z")], [successor, successor]);
        assert!(over.has_ended(pair[0]) && over.has_ended(pair[1]));
        let after = view(&started(&with_successor), &[]);
        assert!(after.range(pair[0]).is_none() && after.splitting().is_empty());
        assert_eq!(after.keyspace("k").unwrap().ranges.len(), 1);
    }

    #[test]
    fn range_tracks_the_keys_of_each_ancestor() {
        let base = split(&split(&catalog(), "g"), "m");
        let before = view(&base, &[]);
        let first = RangeId(before.wire().next_range - 5);
        let [left, middle, right] = ["a", "h", "z"].map(|key| range_for(&before, key));
        let merged = started(&hold_both(&merge(&base, "m").unwrap(), [middle, right]));
        // Split at another key, so that one half has keys of both ranges.
        let again = split(&merged, "t");
        let now = view(&again, &[]);
        let keyspace = now.keyspace("k").unwrap();
        let keys = |key: &str, ancestor| {
            let keys = keyspace.route(key.as_bytes()).0.keys_inherited_from(ancestor);
            keys.map(|keys| (keys.start, keys.end))
        };
        let key = |key| at(&again, key);
        assert_eq!(keys("h", middle), Some((key("g"), key("m"))));
        assert_eq!(keys("h", right), Some((key("m"), key("t"))));
        assert_eq!(keys("z", middle), None);
        assert_eq!(keys("z", right).unwrap().0, key("t"));
        assert_eq!(keys("z", left), None);
        assert_eq!(keys("h", first), Some((key("g"), key("t"))), "it had all keys");
    }

    #[test]
    fn old_parent_is_recorded_despite_many_neighbour_splits() {
        let mut base = split(&catalog(), "m");
        for last in (10..50).rev() {
            base = split(&base, &format!("m{last}"));
        }
        let pair = ["a", "m"].map(|key| range_for(&view(&base, &[]), key));
        let merged = view(&started(&hold_both(&merge(&base, "m").unwrap(), pair)), &[]);
        assert_eq!(pair.map(|parent| merged.has_ended(parent)), [true; 2]);
    }

    #[test]
    fn both_ranges_keep_the_first_recorded_old_dots() {
        let base = merge(&split(&catalog(), "m"), "m").unwrap();
        let recorded = with_old_dots(&base, base.epoch, &"first".into()).unwrap();
        assert!(with_old_dots(&recorded, base.epoch, &"second".into()).is_err());
        assert!(with_old_dots(&base, base.epoch - 1, &"late".into()).is_err());
        let merges = recorded.ranges.iter().filter_map(|one| one.merge.as_ref());
        let dots: Vec<&Bytes> = merges.map(|merge| &merge.old_names).collect();
        assert_eq!(dots, ["first", "first"]);
    }

    #[test]
    fn only_aligning_moves_start_during_a_merge() {
        let base = split(&catalog(), "m");
        let before = view(&base, &[]);
        let pair = [range_for(&before, "a"), range_for(&before, "z")];
        let nodes = before.replicas(pair[0]).to_vec();
        let free = (1..=4).map(NodeId).find(|node| !nodes.contains(node));
        let (from, free) = (nodes[0], free.unwrap());
        let moved = |catalog: &wire::Catalog, from, to| {
            let started = with_move(catalog, pair[1], from, to)?;
            let number = view(&started, &[]).moves(pair[1]).count;
            let taken = with_move_claimed(&started, pair[1], number, 1)?;
            let moved = with_move_ended(&taken, pair[1], (number, 1), true)?;
            assert!(with_log_held(&moved, pair[1], 1).is_err());
            with_handoff_finished(&moved, pair[1], from)
        };
        let apart = merge(&moved(&base, from, free).unwrap(), "m").unwrap();
        let number = apart.epoch;
        assert!(moved(&apart, nodes[1], from).is_err(), "the move does not align them");
        let both = with_log_held(&apart, pair[0], number).unwrap();
        assert!(with_log_held(&both, pair[1], number).is_err(), "the nodes differ");
        let now = view(&apart, &[]);
        let [one, other] = pair.map(|range| now.range(range).unwrap().1);
        assert_eq!(next_aligning_move(&now, other, one), Some((free, from)));
        let together = moved(&apart, free, from).unwrap();
        hold_both_for(&together, pair, number);
    }

    #[test]
    fn aborted_merge_cannot_resume() {
        let base = split(&catalog(), "m");
        let pair = ["a", "z"].map(|key| range_for(&view(&base, &[]), key));
        let first = merge(&base, "m").unwrap();
        let aborted = with_merge_aborted(&first, pair[0], first.epoch).unwrap();
        assert!(view(&aborted, &[]).splitting().is_empty());
        assert!(with_log_held(&aborted, pair[0], first.epoch).is_err());
        let second = merge(&aborted, "m").unwrap();
        assert!(
            with_log_held(&second, pair[0], first.epoch).is_err(),
            "a late hold from the first merge"
        );
        let with_successor = hold_both(&second, pair);
        assert!(with_merge_aborted(&with_successor, pair[0], second.epoch).is_err());
        assert!(merge(&base, "q").unwrap_err().to_string().contains("quorate ranges"));
        assert!(merge(&first, "m").unwrap_err().to_string().contains("merged"));
    }
}
