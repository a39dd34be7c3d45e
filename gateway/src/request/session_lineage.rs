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

use crate::request::session_token::{Seen, SessionToken};

/// Entries of ranges that may be ancestors, by the range that may be their successor. A replica must
/// have caught up with them, but no write replaces their dots, and no token stores them under that range.
pub(crate) type Unproven = BTreeMap<RangeId, Seen>;

/// Moves the entries of ended ranges to the ranges that serve their keys. An entry stays in the token
/// while the catalog cannot identify all of its successors.
///
/// `catalog` may be newer than the one that `keyspace` was taken from.
pub(crate) fn translate(
    token: &mut SessionToken,
    catalog: &CatalogView,
    keyspace: &KeyspaceView,
) -> Unproven {
    let named: Vec<RangeId> = token.ranges().map(|(range, _)| range).collect();
    let serves =
        |id: &RangeId| catalog.serves(*id) || keyspace.ranges.iter().any(|range| range.id == *id);
    let mut unproven = Unproven::new();
    for former in named.iter().copied().filter(|id| !serves(id)) {
        let seen = token.wanted(former);
        let successors = keyspace.heirs_of(former);
        let successors: Vec<&RangeView> = successors
            .filter(|range| range.keys_from(former).is_some())
            .collect();
        // Up to cluster version 8, a lagging node copied the entries of successors to their ancestor.
        let is_suspect = successors.iter().any(|range| named.contains(&range.id));
        for range in &successors {
            // After a merge, the other parent's writes may have the same dots and revisions.
            let is_partial = range.keys_from(former).as_ref() != Some(&range.interval);
            let inherited = Seen {
                is_coarse: seen.is_coarse || is_partial || is_suspect,
                ..seen.clone()
            };
            token.saw(range.id, &inherited);
        }
        let possible = possible_successors(keyspace, former);
        if possible.is_empty() && !successors.is_empty() {
            token.leave(former);
        }
        for range in possible {
            let wanted = unproven.entry(range).or_default();
            wanted.join(&seen);
            wanted.is_coarse = true;
        }
    }
    unproven
}

/// The ranges that may have had `former` as an ancestor before the catalog dropped it from their lineage.
fn possible_successors(keyspace: &KeyspaceView, former: RangeId) -> Vec<RangeId> {
    let is_known = |range: &RangeView| range.keys_from(former).is_some();
    let is_candidate = |range: &RangeView| is_known(range) || may_have_dropped(range, former);
    let is_any_known = keyspace.ranges.iter().any(is_known);
    // The keys of `former` were contiguous, so all of its successors are neighbours.
    let runs = keyspace
        .ranges
        .chunk_by(|left, right| is_candidate(left) == is_candidate(right));
    let runs = runs.filter(|run| !is_any_known || run.iter().any(is_known));
    let possible = runs
        .flatten()
        .filter(|range| may_have_dropped(range, former));
    possible.map(|range| range.id).collect()
}

/// A full lineage drops its lowest IDs first, except that it keeps the two parents of a merge.
fn may_have_dropped(range: &RangeView, former: RangeId) -> bool {
    let ancestors = &range.lineage.before;
    ancestors.len() >= RANGE_ANCESTORS_MAX
        && !ancestors.contains(&former)
        && ancestors.iter().filter(|id| **id < former).count() <= 2
}
