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
use quorate_types::{
    Api, KeyInterval, KeyspaceId, KeyspaceOptions, Mode, Partitioning, RangeId, Splitting,
};

use crate::catalog::merges::{interval, parts_within};
use crate::catalog::together::check_cut;
use crate::catalog::version::{ClusterVersion, all_know};
use crate::catalog::{CatalogError, CatalogView, KeyspaceView, RANGES_MAX, RangeView, advance};

/// From this cluster version on, all nodes support splits.
pub const SPLITS_VERSION: ClusterVersion = ClusterVersion(3);
/// From this cluster version on, all nodes can pass a `mixed` range's eventual data to its
/// successors.
pub const MIXED_SPLITS_VERSION: ClusterVersion = ClusterVersion(5);

/// Keeps only the most recent ancestors. The list is ordered oldest first.
pub(crate) fn remembered(mut before: Vec<u64>) -> Vec<u64> {
    before.drain(..before.len().saturating_sub(RANGE_ANCESTORS_MAX));
    before
}

pub(crate) fn refused(why: impl Into<String>) -> CatalogError {
    CatalogError::Refused(why.into())
}

/// A range's ancestors and successors through splits and merges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage {
    /// The successors that take over its keys. Not empty if the range is about to end.
    pub heirs: Vec<RangeId>,
    /// The ranges that must end before this one starts.
    pub parents: Vec<RangeId>,
    /// Whether a majority has started the range.
    pub has_begun: bool,
    /// The ancestors that held its keys, oldest first.
    pub before: Vec<RangeId>,
    /// For each ancestor that held only part of its keys, that part.
    pub parts: Vec<(RangeId, KeyInterval)>,
    /// A merge with a neighbour whose successor has no ID yet.
    pub merge: Option<RangeMerge>,
}

impl Lineage {
    pub(crate) fn of(range: &CatalogRange) -> Lineage {
        let ids = |ids: &[u64]| ids.iter().copied().map(RangeId).collect();
        let part = |part: &FormerRange| (RangeId(part.range), interval(part));
        Lineage {
            heirs: ids(&range.heirs),
            parents: ids(&range.parents),
            has_begun: range.has_begun,
            before: ids(&range.before),
            parts: range.parts.iter().map(part).collect(),
            merge: range.merge.clone(),
        }
    }

    /// Whether the range takes part in a split or merge.
    pub fn is_changing(&self) -> bool {
        !self.heirs.is_empty() || !self.parents.is_empty() || self.merge.is_some()
    }

    /// Whether the range serves its keys, given the successors that are known to have started.
    pub(crate) fn serves(&self, id: RangeId, begun: &BTreeSet<RangeId>) -> bool {
        let is_over = self.heirs.iter().any(|heir| begun.contains(heir));
        !is_over && (self.parents.is_empty() || begun.contains(&id))
    }
}

/// The successors whose parents are all known to have ended.
pub(crate) fn begun_after(catalog: &wire::Catalog, ended: &BTreeSet<RangeId>) -> BTreeSet<RangeId> {
    let heirs = catalog.ranges.iter().filter(|one| !one.parents.is_empty());
    let has_ended = |parent: &u64| ended.contains(&RangeId(*parent));
    let begun = heirs.filter(|heir| heir.parents.iter().all(has_ended));
    begun.map(|heir| RangeId(heir.id)).collect()
}

impl KeyspaceView {
    /// Whether the keyspace's mode and partitioning allow splits and merges.
    pub fn has_changing_ranges(&self) -> bool {
        self.options.mode != Mode::Eventual && self.options.partitioning == Partitioning::Ordered
    }

    /// The ranges that now hold the keys of an ended range. Empty if it has not ended, or is no
    /// longer recorded as an ancestor.
    pub fn heirs_of(&self, range: RangeId) -> impl Iterator<Item = &RangeView> {
        let serves = self.ranges.iter().any(|known| known.id == range);
        let heirs = self
            .ranges
            .iter()
            .filter(move |heir| heir.lineage.before.contains(&range));
        heirs.filter(move |_| !serves)
    }
}

impl CatalogView {
    /// The range of an encoded key. `None` if its keyspace no longer exists.
    pub fn range_of(&self, key: &[u8]) -> Option<&RangeView> {
        let (keyspace, _) = key.split_first_chunk()?;
        let keyspace = KeyspaceId(u32::from_be_bytes(*keyspace));
        let mut keyspaces = self.keyspaces().iter();
        let found = keyspaces.find(|known| known.id == keyspace)?;
        Some(found.route_encoded(key))
    }

    /// Whether a range has ended and successors hold its keys.
    pub fn has_ended(&self, range: RangeId) -> bool {
        let mut ranges = self
            .keyspaces()
            .iter()
            .flat_map(|keyspace| &keyspace.ranges);
        !self.serves(range) && ranges.any(|heir| heir.lineage.before.contains(&range))
    }
}

/// Rejects a change of a range's replicas during a split or merge.
pub(crate) fn stays(base: &wire::Catalog, range: RangeId) -> Result<(), CatalogError> {
    let found = base.ranges.iter().find(|known| known.id == range.0);
    match found {
        Some(known) if Lineage::of(known).is_changing() => {
            let joins = known.merge.is_some() || known.heirs.len() == 1 || known.parents.len() > 1;
            let what = if joins { "merged" } else { "split" };
            let why = format!("range {range} is being {what}; retry when that has finished");
            Err(refused(why))
        }
        Some(_) | None => Ok(()),
    }
}

/// Rejects options that an ordered keyspace with several ranges cannot have.
pub(crate) fn fit(
    base: &wire::Catalog,
    name: &str,
    options: &KeyspaceOptions,
) -> Result<(), CatalogError> {
    let keyspace = base.keyspaces.iter().find(|known| known.name == name);
    let ranges = base
        .ranges
        .iter()
        .filter(|range| keyspace.is_some_and(|k| k.id == range.keyspace));
    if options.partitioning == Partitioning::Ordered && has_quota(options) && ranges.count() > 1 {
        return Err(refused(format!(
            "keyspace `{name}` has been split, and a quota requires a single range"
        )));
    }
    Ok(())
}

/// Whether a quota is set. A quota cannot be divided evenly among ordered ranges.
fn has_quota(options: &KeyspaceOptions) -> bool {
    options.quota_bytes.is_some() || !options.quotas.is_empty()
}

/// Rejects a keyspace whose ranges cannot be split, with the reason.
fn can_split(keyspace: &CatalogKeyspace) -> Result<KeyspaceOptions, CatalogError> {
    let name = &keyspace.name;
    if keyspace.split == Splitting::Never.as_str() {
        let why = format!(
            "splitting is disabled for keyspace `{name}`; enable it with `quorate keyspace alter {name} \
             --split by-hand`"
        );
        return Err(refused(why));
    }
    can_change(keyspace, "split")
}

/// Returns a keyspace's options, or rejects it if its ranges can be neither split nor merged.
/// `what` names the requested operation in the error.
pub(crate) fn can_change(
    keyspace: &CatalogKeyspace,
    what: &str,
) -> Result<KeyspaceOptions, CatalogError> {
    let options = keyspace.options.clone().unwrap_or_default();
    let options = from_wire(&options, KeyspaceOptions::default())?;
    let why = if options.api == Api::Etcd {
        "it serves etcd clients, which need a single revision counter"
    } else if options.mode == Mode::Eventual {
        "it is in mode eventual"
    } else if options.partitioning != Partitioning::Ordered {
        "it is hash-partitioned into a fixed number of ranges"
    } else if has_quota(&options) {
        "it has a quota, which requires a single range"
    } else {
        return Ok(options);
    };
    Err(cannot(keyspace, what, why))
}

fn cannot(keyspace: &CatalogKeyspace, what: &str, why: &str) -> CatalogError {
    let name = &keyspace.name;
    refused(format!(
        "ranges of keyspace `{name}` cannot be {what}: {why}"
    ))
}

/// Sets a keyspace's split policy in a catalog that is being changed.
///
/// # Errors
/// [`CatalogError::Refused`] if its ranges cannot be split.
pub fn set_splitting(
    next: &mut wire::Catalog,
    name: &str,
    splitting: Splitting,
) -> Result<(), CatalogError> {
    all_know_splits(next)?;
    let keyspace = next.keyspaces.iter_mut().find(|known| known.name == name);
    let missing = || CatalogError::KeyspaceMissing(name.to_owned());
    let keyspace = keyspace.ok_or_else(missing)?;
    keyspace.split = splitting.to_string();
    match splitting {
        Splitting::Auto => can_split(keyspace).map(drop),
        Splitting::ByHand | Splitting::Never => Ok(()),
    }
}

/// Splits may start only once every node supports them.
fn all_know_splits(base: &wire::Catalog) -> Result<(), CatalogError> {
    all_know(base, SPLITS_VERSION, "splits")
}

/// Rejects a range with a replica move or handoff in progress.
pub(crate) fn is_settled(range: &CatalogRange) -> Result<(), CatalogError> {
    let id = range.id;
    let moves = range.moves.as_ref();
    if let Some(current) = moves.and_then(|moves| moves.current) {
        let (from, to) = (current.from, current.to);
        let why =
            format!("range {id} is moving from node {from} to node {to}; wait for it to finish");
        return Err(refused(why));
    }
    if let Some(leaving) = moves.and_then(|moves| moves.leaving.first()) {
        let why = format!("node {leaving} is still handing off its data of range {id}");
        return Err(refused(why));
    }
    Ok(())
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
    all_know_splits(base)?;
    stays(base, range)?;
    let mut next = advance(base);
    let missing = || refused(format!("range {range} does not exist"));
    let found = next.ranges.iter().position(|known| known.id == range.0);
    let parent = next.ranges[found.ok_or_else(missing)?].clone();
    let mut keyspaces = next.keyspaces.iter();
    let keyspace = keyspaces.find(|one| one.id == parent.keyspace);
    let keyspace = keyspace.ok_or_else(missing)?;
    let options = can_split(keyspace)?;
    check_cut(&keyspace.together, at)?;
    if options.mode == Mode::Mixed {
        all_know(base, MIXED_SPLITS_VERSION, "splits of ranges in mode mixed")?;
    }
    is_settled(&parent)?;
    let is_inside = at > &parent.start[..] && (parent.end.is_empty() || at < &parent.end[..]);
    if !is_inside {
        return Err(refused(format!("the key is not within range {range}")));
    }
    if next.ranges.len() + 2 > RANGES_MAX {
        return Err(CatalogError::TooManyRanges);
    }
    let mut before = parent.before.clone();
    before.push(range.0);
    let before = remembered(before);
    let at = bytes::Bytes::copy_from_slice(at);
    let halves = [(parent.start.clone(), at.clone()), (at, parent.end.clone())];
    let mut heirs = Vec::with_capacity(halves.len());
    for (start, end) in halves {
        let id = next.next_range;
        next.next_range += 1;
        heirs.push(id);
        next.ranges.push(CatalogRange {
            id,
            parts: parts_within(&parent.parts, &start, &end),
            start,
            end,
            // Replicas keep their IDs, so the parent's leader determines the successors' members.
            founders: Vec::new(),
            parents: vec![range.0],
            before: before.clone(),
            ..parent.clone()
        });
    }
    for known in next.ranges.iter_mut().filter(|known| known.id == range.0) {
        known.heirs.clone_from(&heirs);
    }
    Ok(next)
}

/// The next catalog, where a majority has started a successor. After the last successor, the
/// parents are dropped.
///
/// # Errors
/// [`CatalogError::Refused`]: the range is not a pending successor, or is already recorded as
/// started.
pub fn with_heir_begun(base: &wire::Catalog, heir: RangeId) -> Result<wire::Catalog, CatalogError> {
    let mut next = advance(base);
    let waits = |known: &&mut CatalogRange| !known.parents.is_empty() && !known.has_begun;
    let mut known = next.ranges.iter_mut().filter(|known| known.id == heir.0);
    let Some(known) = known.find(waits) else {
        return Err(refused(format!(
            "range {heir} has already started, or was dropped"
        )));
    };
    known.has_begun = true;
    let parents = known.parents.clone();
    let is_sibling = |known: &CatalogRange| known.parents == parents;
    if next
        .ranges
        .iter()
        .filter(|known| is_sibling(known))
        .all(|known| known.has_begun)
    {
        next.ranges.retain(|known| !parents.contains(&known.id));
        for heir in next.ranges.iter_mut().filter(|known| is_sibling(known)) {
            heir.parents.clear();
            heir.has_begun = false;
        }
    }
    Ok(next)
}

#[cfg(test)]
mod tests {
    use quorate_types::{NodeId, encode_key};

    use super::*;
    use crate::catalog::moves::with_move;
    use crate::catalog::tests::nodes;
    use crate::catalog::version::with_version_raised;
    use crate::catalog::{first_catalog, with_keyspace, with_options};

    fn options() -> KeyspaceOptions {
        KeyspaceOptions {
            mode: Mode::Strong,
            ..KeyspaceOptions::default()
        }
    }

    fn catalog(options: &KeyspaceOptions) -> wire::Catalog {
        let base = first_catalog("c", nodes(4), &[]).unwrap();
        let raised = with_version_raised(&base, |_| Some(SPLITS_VERSION)).unwrap();
        with_keyspace(&raised, "k", options).unwrap()
    }

    fn view(catalog: &wire::Catalog, ended: &[u64]) -> CatalogView {
        let ended = ended.iter().copied().map(RangeId).collect();
        CatalogView::with_ended(catalog.clone(), &ended).unwrap()
    }

    /// The range that serves a key.
    fn of(view: &CatalogView, key: &str) -> RangeId {
        view.keyspace("k").unwrap().route(key.as_bytes()).0.id
    }

    fn split(catalog: &wire::Catalog, at: &str) -> Result<wire::Catalog, CatalogError> {
        let view = view(catalog, &[]);
        let keyspace = view.keyspace("k").unwrap();
        let at = encode_key(keyspace.id, &keyspace.options.partitioning, at.as_bytes());
        with_split(catalog, keyspace.route_encoded(&at).id, &at)
    }

    #[test]
    fn keys_go_to_the_heirs_once_the_range_has_ended() {
        let base = catalog(&options());
        let parent = of(&view(&base, &[]), "a");
        let next = split(&base, "m").unwrap();
        let (left, right) = (RangeId(base.next_range), RangeId(base.next_range + 1));
        let waiting = view(&next, &[]);
        assert_eq!((of(&waiting, "a"), of(&waiting, "z")), (parent, parent));
        assert!(!waiting.has_ended(parent));
        assert_eq!(
            waiting.range(right).unwrap().1.replicas,
            waiting.replicas(parent)
        );
        let over = view(&next, &[parent.0]);
        assert_eq!((of(&over, "l"), of(&over, "m")), (left, right));
        assert!(over.has_ended(parent) && !over.has_ended(left));
        let one = with_heir_begun(&next, left).unwrap();
        assert!(with_heir_begun(&one, left).is_err());
        assert_eq!(
            of(&view(&one, &[]), "a"),
            parent,
            "the other half has no leader yet"
        );
        let both = with_heir_begun(&one, right).unwrap();
        let after = view(&both, &[]);
        assert!(after.range(parent).is_none() && after.splitting().is_empty());
        assert_eq!((of(&after, "a"), of(&after, "z")), (left, right));
        let heirs = after.keyspace("k").unwrap().heirs_of(parent);
        assert_eq!(heirs.map(|heir| heir.id).collect::<Vec<_>>(), [left, right]);
        // After another split, the first range's ID still leads to its keys.
        let third = split(&both, "t").unwrap();
        let ended = view(&third, &[right.0]);
        assert_eq!(ended.keyspace("k").unwrap().heirs_of(parent).count(), 3);
    }

    #[test]
    fn a_range_that_splits_does_nothing_else() {
        let base = catalog(&options());
        let parent = of(&view(&base, &[]), "a");
        let next = split(&base, "m").unwrap();
        let refused = |result: Result<wire::Catalog, CatalogError>, why: &str| {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        };
        refused(split(&next, "t"), "is being split");
        let held = view(&next, &[]).replicas(parent).to_vec();
        let free = (1..=4)
            .map(NodeId)
            .find(|node| !held.contains(node))
            .unwrap();
        for range in [parent.0, base.next_range] {
            refused(
                with_move(&next, RangeId(range), held[0], free),
                "is being split",
            );
        }
        refused(
            split(&with_move(&base, parent, held[0], free).unwrap(), "m"),
            "is moving",
        );
        refused(split(&base, ""), "not within");
        let mut old = base.clone();
        old.settings.clear();
        refused(split(&old, "m"), "upgrade");
    }

    #[test]
    fn a_keyspace_says_who_cuts_its_ranges() {
        let mut base = catalog(&options());
        set_splitting(&mut base, "k", Splitting::Never).unwrap();
        assert!(
            split(&base, "m")
                .unwrap_err()
                .to_string()
                .contains("--split")
        );
        set_splitting(&mut base, "k", Splitting::Auto).unwrap();
        assert_eq!(
            view(&base, &[]).keyspace("k").unwrap().splitting,
            Splitting::Auto
        );
        split(&base, "m").unwrap();
        let eventual = KeyspaceOptions {
            mode: Mode::Eventual,
            ..options()
        };
        let mut more = with_keyspace(&base, "e", &eventual).unwrap();
        assert!(set_splitting(&mut more, "e", Splitting::Auto).is_err());
    }

    #[test]
    fn what_needs_one_range_keeps_it() {
        let why =
            |options: KeyspaceOptions| split(&catalog(&options), "m").unwrap_err().to_string();
        let of_mode = |mode| KeyspaceOptions { mode, ..options() };
        assert!(why(of_mode(Mode::Eventual)).contains("mode eventual"));
        assert!(why(of_mode(Mode::Mixed)).contains("upgrade"));
        let limited = KeyspaceOptions {
            quota_bytes: Some(1 << 20),
            ..options()
        };
        assert!(why(limited.clone()).contains("quota"));
        let begun = split(&catalog(&options()), "m").unwrap();
        assert!(with_options(&begun, "k", &limited).is_err());
        let quotas = KeyspaceOptions {
            quotas: [("app/".to_owned(), quorate_types::PrefixQuota::default())].into(),
            ..options()
        };
        assert!(with_options(&begun, "k", &quotas).is_err());
        assert!(with_options(&begun, "k", &options()).is_ok());
    }
}
