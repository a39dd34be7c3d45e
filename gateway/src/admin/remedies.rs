//! Chooses among the remedies for a node, by checking them as the commands themselves would. Advice must not
//! name a command that the cluster refuses, or that destroys the last copy of some data.

use quorate_cluster::catalog::CatalogView;
use quorate_cluster::dead_nodes::with_lost;
use quorate_cluster::moves::{NO_NODE, with_draining};
use quorate_cluster::placement::{check_drainable, ranges_on_node};
use quorate_proto::v1::NodeStatus;
use quorate_raft::LostRange;
use quorate_types::{NodeId, RangeId};

use super::status::is_scaled_down;

/// Shows the ranges without a majority, and asks before it changes them.
pub(super) const RECOVER_COMMAND: &str = "quorate range recover";

/// A description, and a command that may be empty.
pub(super) type Suggestion = (&'static str, String);

/// The placement of the ranges, and the state of the nodes.
#[derive(Clone, Copy)]
pub(super) struct Remedies<'a> {
    pub(super) catalog: &'a CatalogView,
    pub(super) nodes: &'a [NodeStatus],
    /// The nodes that respond, but neither vote nor serve.
    pub(super) barred: &'a [NodeId],
    /// The ranges without a majority.
    pub(super) lost: &'a [LostRange],
}

impl Remedies<'_> {
    /// Whether a majority of a range's replicas is reachable, not counting the one on `without`.
    fn has_majority(self, range: RangeId, without: NodeId) -> bool {
        let replicas = self.catalog.replicas(range);
        let reachable = self.nodes.iter().filter(|node| node.reachable).map(|node| NodeId(node.id));
        let live = reachable.filter(|node| {
            *node != without && replicas.contains(node) && !self.barred.contains(node)
        });
        live.count() * 2 > replicas.len() && self.lost.iter().all(|it| it.range != range)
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
        let mut remedies = vec![(description, "quorate ranges".to_owned())];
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

/// Whether less than a tenth of a node's disk would be free after adding some bytes.
pub(super) fn is_almost_full(node: &NodeStatus, added_bytes: u64) -> bool {
    node.disk_free_bytes.saturating_sub(added_bytes) < node.disk_total_bytes / 10
}
