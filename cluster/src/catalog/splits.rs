//! The catalog's side of splitting a range.
//!
//! A range's bounds never change. A split ends one range and starts two successors, with
//! new IDs and on the same nodes. First the catalog records the successors. Then the range's log
//! decides where it ends, and each node starts the successors when it reaches that entry. Once a
//! majority has started both, the catalog drops the parent. Whichever node leads finishes a split
//! that has started. Until then, the range takes part in no other change.
//!
//! No I/O; `quorate_raft` drives the steps.

use std::collections::BTreeSet;

use quorate_proto::internal as wire;
use quorate_proto::internal::{CatalogKeyspace, CatalogRange, FormerRange, RangeMerge};
use quorate_proto::options::from_wire;
use quorate_types::limits::RANGE_ANCESTORS_MAX;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{
    Api, KeyInterval, KeyspaceId, KeyspaceOptions, Partitioning, RangeId, Splitting,
};

use crate::catalog::colocation::check_split_key;
use crate::catalog::merges::{interval, parts_within};
use crate::catalog::moves::check_not_pending;
use crate::catalog::{CatalogError, CatalogView, KeyspaceView, RANGES_MAX, RangeView, next_epoch};

/// Keeps only the most recent ancestors. The list is ordered oldest first.
pub(crate) fn truncate_ancestors(mut ancestors: Vec<u64>) -> Vec<u64> {
    ancestors.drain(..ancestors.len().saturating_sub(RANGE_ANCESTORS_MAX));
    ancestors
}

pub(crate) fn refused(reason: impl Into<String>) -> CatalogError {
    CatalogError::Refused(reason.into())
}

/// A range's ancestors and successors through splits and merges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage {
    /// The successors that take over its keys. Not empty if the range is about to end.
    pub successors: Vec<RangeId>,
    /// The ranges that must end before this one starts.
    pub parents: Vec<RangeId>,
    /// Whether a majority has started the range.
    pub has_started: bool,
    /// The ancestors that held its keys, oldest first.
    pub ancestors: Vec<RangeId>,
    /// For each ancestor that held only part of its keys, that part.
    pub parts: Vec<(RangeId, KeyInterval)>,
    /// A merge with a neighbour whose successor has no ID yet.
    pub merge: Option<RangeMerge>,
}

impl Lineage {
    pub(crate) fn from_range(range: &CatalogRange) -> Lineage {
        let ids = |ids: &[u64]| ids.iter().copied().map(RangeId).collect();
        let part = |part: &FormerRange| (RangeId(part.range), interval(part));
        Lineage {
            successors: ids(&range.heirs),
            parents: ids(&range.parents),
            has_started: range.has_begun,
            ancestors: ids(&range.before),
            parts: range.parts.iter().map(part).collect(),
            merge: range.merge.clone(),
        }
    }

    /// Whether the range takes part in a split or merge.
    pub fn is_changing(&self) -> bool {
        !self.successors.is_empty() || !self.parents.is_empty() || self.merge.is_some()
    }

    /// Whether the range serves its keys, given the successors that are known to have started.
    pub(crate) fn serves(&self, id: RangeId, started: &BTreeSet<RangeId>) -> bool {
        let has_ended = self.successors.iter().any(|successor| started.contains(successor));
        !has_ended && (self.parents.is_empty() || started.contains(&id))
    }
}

/// The successors whose parents are all known to have ended.
pub(crate) fn started_successors(
    catalog: &wire::Catalog,
    ended: &BTreeSet<RangeId>,
) -> BTreeSet<RangeId> {
    let successors = catalog.ranges.iter().filter(|one| !one.parents.is_empty());
    let has_ended = |parent: &u64| ended.contains(&RangeId(*parent));
    let started = successors.filter(|successor| successor.parents.iter().all(has_ended));
    started.map(|successor| RangeId(successor.id)).collect()
}

impl KeyspaceView {
    /// Whether the keyspace's partitioning allows splits.
    pub fn supports_splits(&self) -> bool {
        self.options.partitioning == Partitioning::Ordered
    }

    /// The ranges that now hold the keys of an ended range. Empty if it has not ended, or is no
    /// longer recorded as an ancestor.
    pub fn successors_of(&self, range: RangeId) -> impl Iterator<Item = &RangeView> {
        let serves = self.ranges.iter().any(|existing| existing.id == range);
        let successors = self
            .ranges
            .iter()
            .filter(move |successor| successor.lineage.ancestors.contains(&range));
        successors.filter(move |_| !serves)
    }
}

impl CatalogView {
    /// The range of an encoded key. `None` if its keyspace no longer exists.
    pub fn range_of(&self, key: &[u8]) -> Option<&RangeView> {
        let (keyspace, _) = key.split_first_chunk()?;
        let keyspace = KeyspaceId(u32::from_be_bytes(*keyspace));
        let mut keyspaces = self.keyspaces().iter();
        let found = keyspaces.find(|existing| existing.id == keyspace)?;
        Some(found.route_encoded(key))
    }

    /// Whether a range has ended and successors hold its keys.
    pub fn has_ended(&self, range: RangeId) -> bool {
        let mut ranges = self.keyspaces().iter().flat_map(|keyspace| &keyspace.ranges);
        !self.serves(range) && ranges.any(|successor| successor.lineage.ancestors.contains(&range))
    }
}

/// Rejects a change of a range's replicas during a split or merge.
pub(crate) fn check_not_changing(base: &wire::Catalog, range: RangeId) -> Result<(), CatalogError> {
    let found = base.ranges.iter().find(|existing| existing.id == range.0);
    match found {
        Some(existing) if Lineage::from_range(existing).is_changing() => {
            let is_merge =
                existing.merge.is_some() || existing.heirs.len() == 1 || existing.parents.len() > 1;
            let operation = if is_merge { "merged" } else { "split" };
            let reason =
                format!("range {range} is being {operation}; retry when that has finished");
            Err(refused(reason))
        }
        Some(_) | None => Ok(()),
    }
}

/// Rejects a keyspace whose ranges cannot be split, with the reason.
fn check_can_split(keyspace: &CatalogKeyspace) -> Result<(), CatalogError> {
    let name = &keyspace.name;
    if keyspace.split == Splitting::Never.as_str() {
        let reason = format!(
            "splitting is disabled for keyspace `{name}`; enable it with `quorate keyspace alter {name} \
             --split by-hand`"
        );
        return Err(refused(reason));
    }
    check_can_split_or_merge(keyspace, "split").map(drop)
}

/// Returns a keyspace's options, or rejects it if they fix its ranges.
/// `operation` names the requested operation in the error.
pub(crate) fn check_can_split_or_merge(
    keyspace: &CatalogKeyspace,
    operation: &str,
) -> Result<KeyspaceOptions, CatalogError> {
    let options = keyspace.options.clone().unwrap_or_default();
    let options = from_wire(&options, KeyspaceOptions::default())?;
    match unsupported_reason(&options) {
        Some(reason) => Err(unsupported_error(keyspace, operation, reason)),
        None => Ok(options),
    }
}

/// Why the ranges of a keyspace with these options can be neither split nor merged, if that is so.
pub(crate) fn unsupported_reason(options: &KeyspaceOptions) -> Option<&'static str> {
    if options.api == Api::Etcd {
        Some("it serves etcd clients, which need a single revision counter")
    } else if options.partitioning != Partitioning::Ordered {
        Some("it is hash-partitioned into a fixed number of ranges")
    } else {
        None
    }
}

pub(crate) fn unsupported_error(
    keyspace: &CatalogKeyspace,
    operation: &str,
    reason: &str,
) -> CatalogError {
    let name = &keyspace.name;
    refused(format!("ranges of keyspace `{name}` cannot be {operation}: {reason}"))
}

/// Sets a keyspace's split policy in a catalog that is being changed.
///
/// # Errors
/// The keyspace does not exist.
pub fn set_splitting(
    next: &mut wire::Catalog,
    name: &str,
    splitting: Splitting,
) -> Result<(), CatalogError> {
    let keyspace = next.keyspaces.iter_mut().find(|existing| existing.name == name);
    let missing = || CatalogError::KeyspaceMissing(name.to_owned());
    let keyspace = keyspace.ok_or_else(missing)?;
    keyspace.split = splitting.to_string();
    if is_planted(Bug::AlterBreaksRestore) && splitting == Splitting::Auto {
        let options = check_can_split_or_merge(keyspace, "split")?;
        if options.quota_bytes.is_some() || !options.quotas.is_empty() {
            return Err(unsupported_error(keyspace, "split", "it has a quota"));
        }
    }
    Ok(())
}

/// Rejects a range with a replica move or handoff in progress.
pub(crate) fn check_no_pending_move(range: &CatalogRange) -> Result<(), CatalogError> {
    let moves = range.moves.as_ref();
    moves.map_or(Ok(()), |moves| check_not_pending(RangeId(range.id), moves))
}

/// The next catalog, which starts splitting a range at an encoded key: the first key of the right
/// half.
///
/// # Errors
/// [`CatalogError::Refused`] explains why it cannot split.
pub fn with_split(
    base: &wire::Catalog,
    range: RangeId,
    at: &[u8],
) -> Result<wire::Catalog, CatalogError> {
    check_not_changing(base, range)?;
    let mut next = next_epoch(base);
    let missing = || refused(format!("range {range} does not exist"));
    let found = next.ranges.iter().position(|existing| existing.id == range.0);
    let parent = next.ranges[found.ok_or_else(missing)?].clone();
    let mut keyspaces = next.keyspaces.iter();
    let keyspace = keyspaces.find(|one| one.id == parent.keyspace);
    let keyspace = keyspace.ok_or_else(missing)?;
    check_can_split(keyspace)?;
    check_split_key(&keyspace.together, at)?;
    check_no_pending_move(&parent)?;
    let is_inside = at > &parent.start[..] && (parent.end.is_empty() || at < &parent.end[..]);
    if !is_inside {
        return Err(refused(format!("the key is not within range {range}")));
    }
    if next.ranges.len() + 2 > RANGES_MAX {
        return Err(CatalogError::TooManyRanges);
    }
    let mut ancestors = parent.before.clone();
    ancestors.push(range.0);
    let ancestors = truncate_ancestors(ancestors);
    let at = bytes::Bytes::copy_from_slice(at);
    let halves = [(parent.start.clone(), at.clone()), (at, parent.end.clone())];
    let mut successors = Vec::with_capacity(halves.len());
    for (start, end) in halves {
        let id = next.next_range;
        next.next_range += 1;
        successors.push(id);
        next.ranges.push(CatalogRange {
            id,
            parts: parts_within(&parent.parts, &start, &end),
            start,
            end,
            // Replicas keep their IDs, so the parent's leader determines the successors' members.
            founders: Vec::new(),
            parents: vec![range.0],
            before: ancestors.clone(),
            ..parent.clone()
        });
    }
    for existing in next.ranges.iter_mut().filter(|existing| existing.id == range.0) {
        existing.heirs.clone_from(&successors);
    }
    Ok(next)
}

/// The next catalog, where a majority has started a successor. After the last successor, the
/// parents are dropped.
///
/// # Errors
/// [`CatalogError::Refused`]: the range is not a pending successor, or is already recorded as
/// started.
pub fn with_successor_started(
    base: &wire::Catalog,
    successor: RangeId,
) -> Result<wire::Catalog, CatalogError> {
    let mut next = next_epoch(base);
    let is_pending =
        |existing: &&mut CatalogRange| !existing.parents.is_empty() && !existing.has_begun;
    let mut existing = next.ranges.iter_mut().filter(|existing| existing.id == successor.0);
    let Some(existing) = existing.find(is_pending) else {
        return Err(refused(format!("range {successor} has already started, or was dropped")));
    };
    existing.has_begun = true;
    let parents = existing.parents.clone();
    let is_sibling = |existing: &CatalogRange| existing.parents == parents;
    if next.ranges.iter().filter(|existing| is_sibling(existing)).all(|existing| existing.has_begun)
    {
        next.ranges.retain(|existing| !parents.contains(&existing.id));
        for successor in next.ranges.iter_mut().filter(|existing| is_sibling(existing)) {
            successor.parents.clear();
            successor.has_begun = false;
        }
    }
    Ok(next)
}

#[cfg(test)]
mod tests {
    use quorate_types::{Mode, NodeId, encode_key};

    use super::*;
    use crate::catalog::moves::with_move;
    use crate::catalog::tests::nodes;
    use crate::catalog::{first_catalog, with_keyspace};

    fn options() -> KeyspaceOptions {
        KeyspaceOptions { mode: Mode::Strong, ..KeyspaceOptions::default() }
    }

    fn catalog(options: &KeyspaceOptions) -> wire::Catalog {
        let base = first_catalog("c", nodes(4), &[]).unwrap();
        with_keyspace(&base, "k", options).unwrap()
    }

    fn view(catalog: &wire::Catalog, ended: &[u64]) -> CatalogView {
        let ended = ended.iter().copied().map(RangeId).collect();
        CatalogView::with_ended(catalog.clone(), &ended).unwrap()
    }

    /// The range that serves a key.
    fn range_for(view: &CatalogView, key: &str) -> RangeId {
        view.keyspace("k").unwrap().route(key.as_bytes()).0.id
    }

    fn split(catalog: &wire::Catalog, at: &str) -> Result<wire::Catalog, CatalogError> {
        let view = view(catalog, &[]);
        let keyspace = view.keyspace("k").unwrap();
        let at = encode_key(keyspace.id, &keyspace.options.partitioning, at.as_bytes());
        with_split(catalog, keyspace.route_encoded(&at).id, &at)
    }

    #[test]
    fn keys_go_to_the_successors_once_the_range_has_ended() {
        let base = catalog(&options());
        let parent = range_for(&view(&base, &[]), "a");
        let next = split(&base, "m").unwrap();
        let (left, right) = (RangeId(base.next_range), RangeId(base.next_range + 1));
        let waiting = view(&next, &[]);
        assert_eq!((range_for(&waiting, "a"), range_for(&waiting, "z")), (parent, parent));
        assert!(!waiting.has_ended(parent));
        assert_eq!(waiting.range(right).unwrap().1.replicas, waiting.replicas(parent));
        let over = view(&next, &[parent.0]);
        assert_eq!((range_for(&over, "l"), range_for(&over, "m")), (left, right));
        assert!(over.has_ended(parent) && !over.has_ended(left));
        let one = with_successor_started(&next, left).unwrap();
        assert!(with_successor_started(&one, left).is_err());
        assert_eq!(range_for(&view(&one, &[]), "a"), parent, "the other half has no leader yet");
        let both = with_successor_started(&one, right).unwrap();
        let after = view(&both, &[]);
        assert!(after.range(parent).is_none() && after.splitting().is_empty());
        assert_eq!((range_for(&after, "a"), range_for(&after, "z")), (left, right));
        let successors = after.keyspace("k").unwrap().successors_of(parent);
        assert_eq!(successors.map(|successor| successor.id).collect::<Vec<_>>(), [left, right]);
        // After another split, the first range's ID still leads to its keys.
        let third = split(&both, "t").unwrap();
        let ended = view(&third, &[right.0]);
        assert_eq!(ended.keyspace("k").unwrap().successors_of(parent).count(), 3);
    }

    #[test]
    fn splitting_range_rejects_other_changes() {
        let base = catalog(&options());
        let parent = range_for(&view(&base, &[]), "a");
        let next = split(&base, "m").unwrap();
        let refused = |result: Result<wire::Catalog, CatalogError>, reason: &str| {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        };
        refused(split(&next, "t"), "is being split");
        let replica_nodes = view(&next, &[]).replicas(parent).to_vec();
        let free = (1..=4).map(NodeId).find(|node| !replica_nodes.contains(node)).unwrap();
        for range in [parent.0, base.next_range] {
            refused(with_move(&next, RangeId(range), replica_nodes[0], free), "is being split");
        }
        refused(
            split(&with_move(&base, parent, replica_nodes[0], free).unwrap(), "m"),
            "is moving",
        );
        refused(split(&base, ""), "not within");
    }

    #[test]
    fn split_policy_is_enforced() {
        let mut base = catalog(&options());
        set_splitting(&mut base, "k", Splitting::Never).unwrap();
        assert!(split(&base, "m").unwrap_err().to_string().contains("--split"));
        set_splitting(&mut base, "k", Splitting::Auto).unwrap();
        assert_eq!(view(&base, &[]).keyspace("k").unwrap().splitting, Splitting::Auto);
        split(&base, "m").unwrap();
    }

    #[test]
    fn only_options_that_fix_the_ranges_prevent_splits() {
        let split_with = |options: KeyspaceOptions| split(&catalog(&options), "m");
        split_with(KeyspaceOptions { mode: Mode::Eventual, ..options() }).unwrap();
        split_with(KeyspaceOptions { mode: Mode::Mixed, ..options() }).unwrap();
        split_with(KeyspaceOptions { quota_bytes: Some(1 << 20), ..options() }).unwrap();
        let hashed = KeyspaceOptions { partitioning: Partitioning::Hash(4), ..options() };
        assert!(split_with(hashed).unwrap_err().to_string().contains("hash-partitioned"));
    }
}
