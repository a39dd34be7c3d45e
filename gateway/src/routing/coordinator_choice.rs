//! Chooses the coordinator of an eventual request. In a partial partition, another replica may reach enough
//! nodes for a level although this node does not.

use quorate_cluster::catalog::RangeView;
use quorate_types::{Copies, NodeId};

use crate::request::consistency::EventualPlan;
use crate::routing::Router;

/// The nodes that a request's coordinator must reach.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Quorum {
    pub(crate) copies: Copies,
    /// Whether only primaries count.
    pub(crate) strict: bool,
    /// Whether the coordinator needs its disk.
    pub(crate) is_write: bool,
}

impl Quorum {
    /// The quorum of a write's last rung. A forwarded write has an unknown outcome if the coordinator fails,
    /// so it is not forwarded merely to meet an earlier rung.
    pub(crate) fn for_write(plan: &EventualPlan) -> Quorum {
        let (copies, strict) = match plan.rungs.last() {
            Some(rung) => (rung.copies, rung.strict),
            // A linearizable update needs the leader, which can be any primary.
            None => (Copies::All, true),
        };
        Quorum { copies, strict, is_write: true }
    }

    fn size(self, primaries: usize) -> usize {
        match self.copies {
            // A local level refers to the coordinator's region, so it stays with the nearest one.
            Copies::One | Copies::Local | Copies::LocalQuorum => 1,
            Copies::Quorum => primaries / 2 + 1,
            Copies::All => primaries,
            Copies::Count(count) => usize::from(count),
        }
    }
}

impl Router {
    /// Whether this node reaches some replica of `range` only through relays.
    pub(super) fn has_relayed_replica(&self, range: &RangeView) -> bool {
        range.replicas.iter().any(|it| self.node.is_relayed(*it))
    }

    /// The nodes that should coordinate instead of this one, in order of preference. Empty if this node is as
    /// suitable as any other.
    pub(super) fn coordinators(&self, range: &RangeView, quorum: Quorum) -> Vec<NodeId> {
        let (node, local_id) = (&self.node, self.node.node_id());
        let is_replica = range.replicas.contains(&local_id);
        let size = quorum.size(range.replicas.len());
        // A new replica lacks earlier writes until it is filled, which a partial partition can prevent.
        let may_be_new = !range.has_no_pending_move() || self.has_relayed_replica(range);
        let is_unfilled = may_be_new && !self.eventual_store.is_filled(range.id)
            || !range.lineage.ancestors.is_empty() && self.eventual_store.is_copying(range.id);
        let is_suitable = is_replica && !is_unfilled && !node.is_disk_slow(local_id);
        if is_suitable && (size == 1 || range.replicas.iter().all(|it| node.is_healthy(*it))) {
            return Vec::new();
        }
        let mut holders = range.replicas.clone();
        if !quorum.strict {
            let catalog = node.catalog();
            let members = catalog.nodes().iter().filter(|member| !member.removed);
            holders = members.map(|member| member.id).collect();
        }
        holders
            .retain(|holder| !(node.is_disk_slow(*holder) || is_unfilled && *holder == local_id));
        let shortfall = |from| size.saturating_sub(node.connected_to(from, &holders).len());
        let local_shortfall = shortfall(local_id);
        let mut others = range.replicas.clone();
        others.retain(|other| {
            // A slow disk may not accept a write at all, so a stand-in that can store it does so itself. A stalled
            // disk is worse still.
            let wins_tie = if node.is_disk_slow(*other) {
                !is_replica && (!quorum.is_write || node.is_disk_slow(local_id))
                    || quorum.is_write && node.is_disk_stalled()
            } else {
                !is_suitable
            };
            *other != local_id
                && node.is_routable(*other)
                && shortfall(*other) < local_shortfall + usize::from(wins_tie)
        });
        if !others.is_empty() {
            let first = usize::try_from(node.random() % others.len() as u64).unwrap_or(0);
            others.rotate_left(first);
        }
        others.sort_by_cached_key(|other| {
            (
                shortfall(*other),
                quorum.is_write && node.is_disk_slow(*other),
                node.is_relayed(*other),
                !node.peer_steady(*other),
                node.distances().round_trip_to(*other),
            )
        });
        others
    }
}
