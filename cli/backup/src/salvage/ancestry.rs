//! Finds the ranges whose eventual stores may hold the keys of an interval.

use std::collections::BTreeSet;

use quorate_cluster::catalog::CatalogView;
use quorate_types::{KeyInterval, RangeId};

/// The ranges that overlap `interval` in any of the catalogs, and their ancestors.
///
/// The newest catalog is not enough. It records a limited number of ancestors, so it may no longer name the
/// range in which a node that has been down for long keeps its eventual writes.
pub(super) fn ranges_holding<'a>(
    catalogs: impl Iterator<Item = &'a CatalogView>,
    interval: &KeyInterval,
) -> BTreeSet<RangeId> {
    catalogs
        .flat_map(CatalogView::keyspaces)
        .flat_map(|keyspace| keyspace.ranges.iter().chain(&keyspace.inactive_ranges))
        .filter(|range| range.interval.overlaps(interval))
        .flat_map(|range| range.lineage.ancestors.iter().copied().chain([range.id]))
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_cluster::catalog::first_catalog;
    use quorate_proto::internal::CatalogNode;
    use quorate_types::NodeId;

    use super::*;

    #[test]
    fn range_that_only_an_old_catalog_names_is_included() {
        let node = CatalogNode { id: 1, weight: 1, ..CatalogNode::default() };
        let old = first_catalog("c", vec![node], &[NodeId(1)]).unwrap();
        let mut new = old.clone();
        new.ranges.last_mut().unwrap().id = 100;
        new.next_range = 101;
        let catalogs = [new, old].map(|catalog| CatalogView::new(catalog).unwrap());
        let forgotten = catalogs[1].keyspaces()[0].ranges.last().unwrap();
        assert_eq!(
            ranges_holding(catalogs.iter(), &forgotten.interval),
            BTreeSet::from([forgotten.id, RangeId(100)])
        );
    }
}
