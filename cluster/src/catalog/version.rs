//! The cluster version, which gates features during rolling upgrades.
//!
//! A node ignores a log command that it does not know, and diverges from the others from then on.
//! It also drops unknown fields from a catalog that it changes. A version's features are therefore
//! used only once the catalog records that version. Each node reports its binary's version in its
//! heartbeats. Once all nodes that were not removed have recently reported a higher version, an
//! operator can raise the cluster to it (`quorate upgrade finish`). Until then, each node can be
//! downgraded to its previous binary. The cluster version never decreases.
//!
//! An upgrade skips drained nodes that are stopped. They get no replica until they report the new version.
//!
//! A gate lives for one release: a node serves only at [`OLDEST_VERSION`] or later, and migrates an older directory
//! first. A new cluster starts at the highest version that its initial members support. The version is stored in the
//! catalog's `settings`, which all versions preserve.

use std::fmt;

use quorate_proto::internal as wire;
use quorate_types::{NodeId, invariant};

use crate::catalog::{self, CatalogError, CatalogView};

/// Setting: the cluster's version, a decimal number.
pub const SETTING_VERSION: &str = "cluster-version";

/// A feature level that all nodes of a cluster support. 0 is that of the first release.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterVersion(pub u32);

impl fmt::Display for ClusterVersion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// The newest version that this binary supports. A release must increase it if it adds a log
/// command, or a field that must not be lost.
pub const CLUSTER_VERSION: ClusterVersion = ClusterVersion(13);

/// The oldest version at which a node serves: that of the previous release. Older catalogs are raised first.
pub const OLDEST_VERSION: ClusterVersion = ClusterVersion(12);

impl CatalogView {
    /// The cluster version. Features of higher versions must not be used yet.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.version
    }

    /// Whether the cluster is at [`CLUSTER_VERSION`], so that no node runs the previous release or can return to it.
    pub fn is_upgraded(&self) -> bool {
        self.version >= CLUSTER_VERSION
    }
}

/// Refuses a feature of this release, named by a noun phrase, until the cluster is at [`CLUSTER_VERSION`].
pub fn require_upgrade(base: &wire::Catalog, feature: &str) -> Result<(), CatalogError> {
    if version_of(base) >= CLUSTER_VERSION {
        return Ok(());
    }
    Err(CatalogError::Refused(format!(
        "the cluster can still be downgraded to a version that does not support {feature}; upgrade all nodes, then \
         run `quorate upgrade finish`"
    )))
}

/// Sets the version of a cluster's first catalog. Later catalogs only [raise](with_version_raised) it.
pub fn set_initial_version(first: &mut wire::Catalog, version: ClusterVersion) {
    first.settings.insert(SETTING_VERSION.to_string(), version.to_string());
}

/// The version recorded in a catalog, or 0 if there is none.
pub fn version_of(catalog: &wire::Catalog) -> ClusterVersion {
    let version = catalog.settings.get(SETTING_VERSION);
    ClusterVersion(version.and_then(|v| v.parse().ok()).unwrap_or_default())
}

/// Setting: present if the version was raised while `node` was drained and stopped.
fn skipped_setting(node: NodeId) -> String {
    format!("upgrade-skipped-{node}")
}

/// Forgets that an upgrade has skipped a node. Returns whether one had.
pub fn clear_skipped(catalog: &mut wire::Catalog, node: NodeId) -> bool {
    catalog.settings.remove(&skipped_setting(node)).is_some()
}

/// The next catalog, with the highest version that all nodes support according to `node_version`. `None`
/// if the cluster is already there, or the version of a node that is not drained is unknown.
pub fn with_version_raised(
    base: &wire::Catalog,
    node_version: impl Fn(NodeId) -> Option<ClusterVersion>,
) -> Option<wire::Catalog> {
    let nodes = base.nodes.iter().filter(|node| !node.removed);
    let versions = nodes.map(|node| (NodeId(node.id), node_version(NodeId(node.id))));
    let (known, skipped): (Vec<_>, Vec<_>) = versions.partition(|(_, version)| version.is_some());
    let common = known.into_iter().filter_map(|(_, version)| version).min()?;
    if common <= version_of(base) {
        return None;
    }
    let mut next = catalog::next_epoch(base);
    if !skipped.is_empty() {
        let view = CatalogView::new(base.clone()).ok()?;
        for (node, _) in skipped {
            if !view.is_drained(node) {
                return None;
            }
            next.settings.insert(skipped_setting(node), String::new());
        }
    }
    let version = common.to_string();
    next.settings.insert(SETTING_VERSION.to_string(), version);
    invariant!(version_of(&next) > version_of(base), "the cluster version never decreases");
    Some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_raised_once_all_nodes_know_it() {
        let node = |id| wire::CatalogNode { id, weight: 1, ..wire::CatalogNode::default() };
        let base = catalog::first_catalog("c", (1..=3).map(node).collect(), &[]).unwrap();
        assert_eq!(version_of(&base), CLUSTER_VERSION);
        let newer = ClusterVersion(CLUSTER_VERSION.0 + 1);
        let all_but_three = |node: NodeId| (node.0 != 3).then_some(newer);
        assert_eq!(with_version_raised(&base, all_but_three), None);
        let three_is_old = |node| all_but_three(node).or(Some(CLUSTER_VERSION));
        assert_eq!(with_version_raised(&base, three_is_old), None);
        let without = catalog::with_node_removed(&base, NodeId(3));
        let raised = with_version_raised(&without, all_but_three).unwrap();
        assert_eq!(version_of(&raised), newer);
        assert_eq!(raised.epoch, without.epoch + 1);
        assert_eq!(with_version_raised(&raised, all_but_three), None);
    }
}
