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
//! A new cluster rises automatically to the version of the binary that bootstrapped it, since there
//! is nothing to downgrade to. Both versions are stored in the catalog's `settings`, which all
//! versions preserve.

use std::fmt;

use quorate_proto::internal as wire;
use quorate_types::causal::ExpiryRule;
use quorate_types::{Author, ConflictPolicy, NodeId, invariant};

use crate::catalog::{self, CatalogError, CatalogView};

/// Setting: the cluster's version, a decimal number.
pub const SETTING_VERSION: &str = "cluster-version";

/// Setting: the version of the binary that bootstrapped the cluster.
const SETTING_BOOTSTRAP_VERSION: &str = "founded-at-version";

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
pub const CLUSTER_VERSION: ClusterVersion = ClusterVersion(12);
/// From this version on all nodes support replacing lost disks.
pub const DISKS_VERSION: ClusterVersion = ClusterVersion(1);
/// From this version on all nodes support transactions across ranges.
pub const TRANSACTIONS_VERSION: ClusterVersion = ClusterVersion(4);
/// From this version on all nodes support users and roles.
pub const ACCESS_VERSION: ClusterVersion = ClusterVersion(5);
/// From this version on all nodes follow revisions that are ahead of the wall clock.
pub const REVISION_LEAD_VERSION: ClusterVersion = ClusterVersion(10);

/// From this version on all nodes compute the digests that backups are verified against.
pub const BACKUP_DIGESTS_VERSION: ClusterVersion = ClusterVersion(9);
/// From this version on all nodes apply the TTL of an update of a counter, set or map.
pub const UPDATE_TTL_VERSION: ClusterVersion = ClusterVersion(9);
/// From this version on all nodes support user names other than plain ones.
pub const EXTERNAL_NAMES_VERSION: ClusterVersion = ClusterVersion(9);
/// From this version on all nodes can resize the meta range, and know which nodes an upgrade has skipped.
pub const SCALE_DOWN_VERSION: ClusterVersion = ClusterVersion(9);

/// From this version on no node is rolled back to a binary whose engine lacks delta runs or aligned blocks.
pub const ENGINE_FORMAT_2_VERSION: ClusterVersion = ClusterVersion(9);
/// From this cluster version on, a replica may skip a split that it cannot reach through the log.
pub const SKIPPED_SPLITS_VERSION: ClusterVersion = ClusterVersion(9);

/// From this version on all nodes encrypt secrets with the key that the catalog names.
pub const ACTIVE_SECRET_KEY_VERSION: ClusterVersion = ClusterVersion(10);
/// From this version on all nodes drive rollouts that include the instances of overlapping prefixes.
pub const ROLLOUT_MIRRORS_VERSION: ClusterVersion = ClusterVersion(10);

/// From this version on all nodes can resize any range, and rebuild the replicas of a dead node.
pub const REPLICATION_VERSION: ClusterVersion = ClusterVersion(10);

/// From this version on all nodes support restores.
pub const RESTORES_VERSION: ClusterVersion = ClusterVersion(6);
/// From this version on all nodes count the space that transactions have reserved toward a quota.
pub const RESERVED_SPACE_VERSION: ClusterVersion = ClusterVersion(7);
/// From this version on all nodes support indexes, aggregates and eviction.
pub const QUERIES_VERSION: ClusterVersion = ClusterVersion(7);
/// From this version on heartbeats report unreachable peers and slow disks.
pub const CONNECTIVITY_VERSION: ClusterVersion = ClusterVersion(9);
/// From this version on all nodes record the user who granted a lease.
pub const LEASE_OWNERS_VERSION: ClusterVersion = ClusterVersion(9);
/// From this version on a prefix's quota also limits its configuration history.
pub const HISTORY_QUOTAS_VERSION: ClusterVersion = ClusterVersion(9);
/// From this version on all nodes accept watch positions that list their key intervals.
pub const SELF_CONTAINED_POSITIONS_VERSION: ClusterVersion = ClusterVersion(9);
/// From this version on all nodes accept page tokens with an encrypted position.
pub const PRIVATE_POSITIONS_VERSION: ClusterVersion = ClusterVersion(9);
/// From this version on all nodes support regions, read leases and links.
pub const REGIONS_VERSION: ClusterVersion = ClusterVersion(8);
/// From this version on all nodes accept the dots that a link assigns, and resume its pending writes.
pub const LINK_DOTS_VERSION: ClusterVersion = ClusterVersion(9);
/// From this version on all nodes report the leases of keys to a link, and exempt a read-only copy from its
/// write rules and from lease expiry.
pub const COPY_LEASES_VERSION: ClusterVersion = ClusterVersion(9);
/// From this version on all nodes know the steps of a linearizable read of several ranges.
pub const LINEARIZABLE_SCANS_VERSION: ClusterVersion = ClusterVersion(9);
/// From this version on all nodes count the siblings of a row in scans of committed state.
pub const SCAN_SIBLINGS_VERSION: ClusterVersion = ClusterVersion(9);
/// From this version on all nodes reject a request ID that is reused for a different write.
pub const REQUEST_DIGESTS_VERSION: ClusterVersion = ClusterVersion(9);
/// From this version on all nodes enforce the limits that a change of an etcd keyspace carries.
pub const ETCD_LIMITS_VERSION: ClusterVersion = ClusterVersion(9);
/// From this version on all nodes free the values that the compacted revision of an etcd keyspace has superseded.
pub const FULL_COMPACTION_VERSION: ClusterVersion = ClusterVersion(10);
/// From this version on all nodes adjust the replicas of a new etcd keyspace to the number of members.
pub const ETCD_REPLICATION_VERSION: ClusterVersion = ClusterVersion(12);
/// From this version on all nodes accept contexts that record the range that issued them.
pub const CONTEXT_SOURCE_VERSION: ClusterVersion = ClusterVersion(9);
/// From this version on all nodes remove the amounts of an expired counter together.
pub const WHOLE_COUNTERS_VERSION: ClusterVersion = ClusterVersion(9);
/// From this version on all nodes lift a keyspace's quotas while its ranges are merged for them.
pub const DEFAULT_SPLITS_VERSION: ClusterVersion = ClusterVersion(9);
/// From this version on all nodes can copy an `eventual` range to its successors.
pub const EVENTUAL_SPLITS_VERSION: ClusterVersion = ClusterVersion(9);
/// From this version on all nodes support the log entries and peer requests with which overlapping levels,
/// and the ranges of a split keyspace, behave like one copy.
pub const ONE_COPY_VERSION: ClusterVersion = ClusterVersion(10);

/// From this version, a history has pages. Older nodes ignore the page token.
pub const HISTORY_PAGES_VERSION: ClusterVersion = ClusterVersion(10);

/// From this version, a linearizable put or delete keeps the values that its causal context does not cover.
pub const LOG_CONTEXTS_VERSION: ClusterVersion = ClusterVersion(11);

/// From this version, the log can change a key's TTL without its value, and its value without its TTL.
pub const TOUCH_VERSION: ClusterVersion = ClusterVersion(11);

/// From this version, a write of the log can have an absolute expiry.
pub const ABSOLUTE_EXPIRY_VERSION: ClusterVersion = ClusterVersion(12);

/// From this version, the losers of a last-write-wins register are removed when its winner expires.
pub const EXPIRY_WITH_WINNER_VERSION: ClusterVersion = ClusterVersion(11);

/// From this version, eventual values carry the tag of their write, and the log of a healthy `mixed` range carries
/// eventual puts and deletes alone.
pub const LOG_FIRST_VERSION: ClusterVersion = ClusterVersion(11);

/// From this version, the log also carries the quorum requests of a range with an even number of replicas.
pub const HALF_LEVELS_VERSION: ClusterVersion = ClusterVersion(12);

/// From this version on all nodes can continue a range from one replica, and obey a pause of rebuilds.
pub const RECOVERY_VERSION: ClusterVersion = ClusterVersion(11);

/// From this version on all nodes bind page tokens to the start of a keyspace's history, and can skip the etcd
/// revisions that a recovered range has lost.
pub const HISTORY_START_VERSION: ClusterVersion = ClusterVersion(12);

/// From this version on all commands evaluate a key as a get does: by its conflict policy and its range's expiry
/// deadline. Quotas count all its values, and a touch or a rewrite keeps their identity.
pub const KEY_EVALUATION_VERSION: ClusterVersion = ClusterVersion(12);

/// From this version on, a dead node that returns while its replacement is being filled counts as a source of the fill.
pub(crate) const RETURNED_SOURCE_VERSION: ClusterVersion = ClusterVersion(12);

impl CatalogView {
    /// The cluster version. Features of higher versions must not be used yet.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.version
    }

    /// The owner to record for a lease that `author` grants.
    pub fn lease_owner(&self, author: Author) -> Author {
        if self.cluster_version() >= LEASE_OWNERS_VERSION { author } else { Author::NONE }
    }

    /// Which values the replicas of a keyspace with this policy remove together when they expire.
    pub fn expiry_rule(&self, policy: ConflictPolicy) -> ExpiryRule {
        let (newest, version) = (ExpiryRule::of(policy), self.cluster_version());
        ExpiryRule {
            whole_counters: newest.whole_counters && version >= WHOLE_COUNTERS_VERSION,
            with_winner: newest.with_winner && version >= EXPIRY_WITH_WINNER_VERSION,
        }
    }
}

/// The version recorded in a catalog, or 0 if there is none.
pub fn version_of(catalog: &wire::Catalog) -> ClusterVersion {
    let version = catalog.settings.get(SETTING_VERSION);
    ClusterVersion(version.and_then(|v| v.parse().ok()).unwrap_or_default())
}

/// Records this binary's version in a cluster's first catalog.
pub fn set_bootstrap_version(first: &mut wire::Catalog) {
    let version = CLUSTER_VERSION.to_string();
    first.settings.insert(SETTING_BOOTSTRAP_VERSION.to_string(), version);
}

/// The version to which the cluster rises automatically, or 0 if there is none.
pub fn bootstrap_version(catalog: &wire::Catalog) -> ClusterVersion {
    let version = catalog.settings.get(SETTING_BOOTSTRAP_VERSION);
    ClusterVersion(version.and_then(|v| v.parse().ok()).unwrap_or_default())
}

/// Rejects a feature, described by `feature`, until the cluster has reached version `needed`.
pub(crate) fn require_version(
    base: &wire::Catalog,
    needed: ClusterVersion,
    feature: &str,
) -> Result<(), CatalogError> {
    if version_of(base) >= needed {
        return Ok(());
    }
    Err(CatalogError::Refused(format!(
        "the cluster can still be downgraded to a version that does not support {feature}; upgrade all \
         nodes, then run `quorate upgrade finish`"
    )))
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
            if common < SCALE_DOWN_VERSION || !view.is_drained(node) {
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

/// The reason to reject a catalog change from a binary of `version`, if any: the change adds a node
/// that would not understand the others, or may have dropped fields that only newer binaries know.
pub fn too_old_to_join(
    current: &wire::Catalog,
    next: &wire::Catalog,
    version: ClusterVersion,
) -> Option<String> {
    let needed = version_of(current);
    if version >= needed {
        return None;
    }
    if needed >= catalog::moves::MOVES_VERSION {
        return Some(format!(
            "the change comes from a binary of version {version}; the cluster is at version {needed}"
        ));
    }
    let is_new = |node: &&wire::CatalogNode| !current.nodes.iter().any(|old| old.id == node.id);
    let new = next.nodes.iter().find(is_new)?;
    let endpoint = &new.endpoint;
    Some(format!(
        "node {} at {endpoint} runs a binary of version {version}; the cluster is at version {needed}",
        new.id
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn catalog(nodes: u64) -> wire::Catalog {
        let node = |id| wire::CatalogNode { id, weight: 1, ..wire::CatalogNode::default() };
        catalog::first_catalog("c", (1..=nodes).map(node).collect(), &[]).unwrap()
    }

    #[test]
    fn a_version_is_raised_once_all_nodes_know_it() {
        let base = catalog(3);
        let all_but_three = |node: NodeId| (node.0 != 3).then_some(ClusterVersion(1));
        assert_eq!(with_version_raised(&base, all_but_three), None);
        let three_is_old = |node: NodeId| Some(ClusterVersion(u32::from(node.0 != 3)));
        assert_eq!(with_version_raised(&base, three_is_old), None);
        let without = catalog::with_node_removed(&base, NodeId(3));
        let raised = with_version_raised(&without, all_but_three).unwrap();
        assert_eq!(version_of(&raised), ClusterVersion(1));
        assert_eq!(raised.epoch, without.epoch + 1);
        assert_eq!(with_version_raised(&raised, all_but_three), None);
    }

    #[test]
    fn a_node_that_is_too_old_does_not_join() {
        let old = catalog(2);
        let joining = catalog(3);
        let change =
            |from: &wire::Catalog| wire::Catalog { nodes: joining.nodes.clone(), ..from.clone() };
        assert_eq!(too_old_to_join(&old, &change(&old), ClusterVersion(0)), None);
        let raised = with_version_raised(&old, |_| Some(ClusterVersion(1))).unwrap();
        let next = change(&raised);
        assert_eq!(too_old_to_join(&raised, &next, ClusterVersion(1)), None);
        let problem = too_old_to_join(&raised, &next, ClusterVersion(0)).unwrap();
        assert!(problem.contains("node 3"), "{problem}");
        assert_eq!(too_old_to_join(&raised, &raised, ClusterVersion(0)), None);
    }
}
