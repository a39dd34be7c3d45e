//! Translates the entries of a session token from ranges that have ended to their successors.
//!
//! Each range counts its own dots and revisions, so the same dot identifies different writes in two
//! ranges. A successor continues above the counters of its ancestors. An entry therefore keeps its
//! meaning in a successor, for the keys that its range had, and nowhere else. Entries are never
//! translated to an ancestor; `routing::newer_ranges` holds such requests back.

use std::collections::BTreeMap;

use quorate_cluster::catalog::{CatalogView, KeyspaceView, RangeView};
use quorate_types::RangeId;
use quorate_types::limits::RANGE_ANCESTORS_MAX;
use quorate_types::planted::{Bug, is_planted};

use crate::request::session_token::{SeenWrites, SessionToken};

/// Entries of ranges that may be ancestors, by the range that may be their successor. A replica must
/// have caught up with them, but no write replaces their dots, and no token stores them under that range.
pub(crate) type UnprovenEntries = BTreeMap<RangeId, SeenWrites>;

/// Moves the entries of ended ranges to the ranges that serve their keys. An entry stays in the token
/// while the catalog cannot identify all of its successors.
///
/// `catalog` may be newer than the one that `keyspace` was taken from.
pub(crate) fn translate(
    token: &mut SessionToken,
    catalog: &CatalogView,
    keyspace: &KeyspaceView,
) -> UnprovenEntries {
    let serves =
        |id: &RangeId| catalog.serves(*id) || keyspace.ranges.iter().any(|range| range.id == *id);
    let mut unproven = UnprovenEntries::new();
    if token.ranges().all(|(range, _)| serves(&range)) {
        return unproven;
    }
    let token_ranges: Vec<RangeId> = token.ranges().map(|(range, _)| range).collect();
    for ancestor in token_ranges.iter().copied().filter(|id| !serves(id)) {
        let seen = token.required(ancestor).into_owned();
        if is_planted(Bug::TokenInAnyRange) && ancestor.0 >= catalog.wire().next_range {
            keyspace.ranges.iter().for_each(|it| token.record(it.id, &seen));
        }
        let successors = keyspace.successors_of(ancestor);
        let successors: Vec<&RangeView> =
            successors.filter(|range| range.keys_inherited_from(ancestor).is_some()).collect();
        // Up to cluster version 8, a lagging node copied the entries of successors to their ancestor.
        let is_suspect = successors.iter().any(|range| token_ranges.contains(&range.id));
        for range in &successors {
            // After a merge, the other parent's writes may have the same dots and revisions.
            let is_partial = range.keys_inherited_from(ancestor).as_ref() != Some(&range.interval);
            let inherited = SeenWrites {
                is_coarse: seen.is_coarse || is_partial || is_suspect,
                // Before a merge, the log commits all dots that both parents have issued.
                is_widened: seen.is_widened || is_suspect,
                ..seen.clone()
            };
            token.record(range.id, &inherited);
        }
        let possible = possible_successors(keyspace, ancestor);
        if possible.is_empty() && !successors.is_empty() {
            token.remove_range(ancestor);
        }
        for range in possible {
            let wanted = unproven.entry(range).or_default();
            wanted.merge(&seen);
            (wanted.is_coarse, wanted.is_widened) = (true, true);
        }
    }
    unproven
}

/// The ranges that may have had `ancestor` as an ancestor before the catalog dropped it from their lineage.
pub(crate) fn possible_successors(keyspace: &KeyspaceView, ancestor: RangeId) -> Vec<RangeId> {
    let is_known = |range: &RangeView| range.keys_inherited_from(ancestor).is_some();
    let is_candidate = |range: &RangeView| is_known(range) || may_have_dropped(range, ancestor);
    let is_any_known = keyspace.ranges.iter().any(is_known);
    // The keys of `ancestor` were contiguous, so all of its successors are neighbours.
    let runs = keyspace.ranges.chunk_by(|left, right| is_candidate(left) == is_candidate(right));
    let runs = runs.filter(|run| !is_any_known || run.iter().any(is_known));
    let possible = runs.flatten().filter(|range| may_have_dropped(range, ancestor));
    possible.map(|range| range.id).collect()
}

/// A full lineage drops its lowest IDs first, except that it keeps the two parents of a merge.
pub(crate) fn may_have_dropped(range: &RangeView, ancestor: RangeId) -> bool {
    let ancestors = &range.lineage.ancestors;
    ancestors.len() >= RANGE_ANCESTORS_MAX
        && !ancestors.contains(&ancestor)
        && ancestors.iter().filter(|id| **id < ancestor).count() <= 2
}
