//! Chooses among the remedies for a node, by checking them as the commands themselves would. Advice must not
//! name a command that the cluster refuses, or that destroys the last copy of some data.

use quorate_cluster::catalog::CatalogView;
use quorate_cluster::dead_nodes::with_lost;
use quorate_cluster::moves::{NO_NODE, with_draining};
use quorate_cluster::placement::{check_drainable, ranges_on_node};
use quorate_cluster::quorum::Quorum;
use quorate_proto::v1::NodeStatus;
use quorate_raft::LostRange;
use quorate_types::{NodeId, RangeId};

use super::status::is_scaled_down;

/// Shows the ranges without a majority, and asks before it changes them.
const RECOVER_COMMAND: &str = "quorate range recover";

/// A description, and a command that may be empty.
pub(super) type Suggestion = (&'static str, String);

/// The placement of the ranges, and the state of the nodes.
#[derive(Clone, Copy)]
pub(super) struct Remedies<'a> {
    pub(super) catalog: &'a CatalogView,
    pub(super) nodes: &'a [NodeStatus],
    /// Which replicas of a range can vote, if they are reachable.
    pub(super) quorum: &'a (dyn Fn(RangeId) -> Quorum + Sync),
    /// The ranges without a majority.
    pub(super) lost: &'a [LostRange],
}

impl Remedies<'_> {
    fn is_reachable(self, node: NodeId) -> bool {
        self.nodes.iter().any(|it| it.id == node.0 && it.reachable)
    }

    /// Whether a range has a majority without the replica on `without`.
    fn has_majority(self, range: RangeId, without: NodeId) -> bool {
        let quorum = (self.quorum)(range).among(|node| node != without && self.is_reachable(node));
        quorum.has_majority() && self.lost.iter().all(|it| it.range != range)
    }

    /// Whether most nodes of the meta range respond, even if they cannot vote.
    pub(super) fn reaches_catalog_majority(self) -> bool {
        Quorum::new(self.catalog.replicas(RangeId::META), |it| self.is_reachable(it)).has_majority()
    }

    /// What to do about the ranges without a majority if their missing replicas are lost.
    pub(super) fn for_lost_ranges(self) -> Suggestion {
        if self.lost.iter().any(|it| it.survivor.is_some()) {
            let description = "Start the missing nodes. If their data is lost, continue from the remaining replicas:";
            return (description, RECOVER_COMMAND.to_owned());
        }
        let description = "Start the missing nodes. If their data is lost, no replica is left: drop the \
                           keyspace, and restore it from a backup:";
        (description, "quorate backup restore --help".to_owned())
    }

    /// Whether the catalog and all ranges of a node have a majority without it.
    fn can_rebuild(self, node: NodeId) -> bool {
        let mut ranges = ranges_on_node(self.catalog, node).into_iter().chain([RangeId::META]);
        ranges.all(|range| self.has_majority(range, node))
    }

    /// Whether every node that should be running is reachable.
    pub(super) fn are_all_reachable(self) -> bool {
        self.nodes.iter().all(|node| node.reachable || is_scaled_down(node))
    }

    /// Whether `quorate node drain` would be accepted, and would not wait for another node.
    pub(super) fn can_drain(self, node: NodeId) -> bool {
        let base = self.catalog.wire();
        self.are_all_reachable()
            && with_draining(base, node, true).is_ok()
            && check_drainable(base, node).is_ok()
    }

    /// What to do if a node's machine is permanently lost.
    pub(super) fn for_lost_machine(self, node: NodeId) -> Suggestion {
        if !self.can_rebuild(node) {
            return self.without_majority(node);
        }
        if with_lost(self.catalog.wire(), node).is_ok() {
            let description =
                "If it is permanently lost, remove it. The other nodes rebuild its replicas:";
            return (description, format!("quorate node remove {node} --force"));
        }
        let description =
            "If it is permanently lost, first start a new node with --join, then run:";
        (description, format!("quorate node replace {node}"))
    }

    /// What to do if a node's data is unusable.
    pub(super) fn for_lost_data(self, node: NodeId) -> Suggestion {
        if !self.can_rebuild(node) {
            return self.without_majority(node);
        }
        let description = "If this node's data is lost or corrupt, restart it with an empty data directory, --join, \
                           and a --peer option for another node.";
        (description, String::new())
    }

    /// What to do about a node without which some range has no majority.
    fn without_majority(self, node: NodeId) -> Suggestion {
        if self.has_majority(RangeId::META, node) {
            if !self.lost.is_empty() && self.lost.iter().all(|it| it.survivor.is_none()) {
                return self.for_lost_ranges();
            }
            let description = "Keep its data directory: the other nodes lack the majority to rebuild it. If that is \
                               permanent, see which ranges are affected, and continue them without it:";
            return (description, RECOVER_COMMAND.to_owned());
        }
        let description = "Keep its data directory: the other nodes lack the majority to rebuild it. If that is \
                           permanent, restore a backup, or salvage the remaining directories:";
        (description, "quorate salvage --help".to_owned())
    }

    /// Whether the catalog can be changed.
    pub(super) fn has_catalog_majority(self) -> bool {
        self.has_majority(RangeId::META, NO_NODE)
    }

    /// What to do if a node's disk is almost full.
    pub(super) fn for_full_disk(self, node: &NodeStatus) -> Vec<Suggestion> {
        let description = "Enlarge the disk, or delete keys or keyspaces. To see their sizes:";
        let mut remedies = for_old_copies(node);
        remedies.push((description, "quorate ranges".to_owned()));
        // Replicas tend to fill together, and any other node may receive all of the data.
        let mut others = self.nodes.iter().filter(|other| other.id != node.id && !other.draining);
        let has_space = |other: &NodeStatus| !is_almost_full(other, node.data_bytes);
        if others.all(has_space) && self.can_drain(NodeId(node.id)) {
            remedies.push((
                "Or move its ranges to other nodes:",
                format!("quorate node drain {}", node.id),
            ));
        }
        remedies
    }
}

/// How to free the space of the data that a node has set aside.
pub(super) fn for_old_copies(node: &NodeStatus) -> Vec<Suggestion> {
    let description = "Unless you need its outdated data, delete it on that machine:";
    let command = |dir: &String| format!("rm -r '{}'", dir.replace('\'', r"'\''"));
    node.old_copies.iter().map(|dir| (description, command(dir))).collect()
}

/// Whether less than a tenth of a node's disk would be free after adding some bytes.
pub(super) fn is_almost_full(node: &NodeStatus, added_bytes: u64) -> bool {
    node.disk_free_bytes.saturating_sub(added_bytes) < node.disk_total_bytes / 10
}
