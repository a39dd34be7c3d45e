//! The number of voters of the meta range.
//!
//! It grows to three and to five with the cluster, but stays at three if five would not survive what a
//! keyspace must survive. If no node can take a drained node's voter, that voter is removed. So is a dead
//! node's, down to three.

use quorate_types::{NodeId, RangeId};

use crate::catalog::CatalogView;

/// The numbers of voters that survive the loss of one node, and of two.
pub(crate) const VOTERS_FEW: usize = 3;
const VOTERS_MAX: usize = 5;

impl CatalogView {
    /// Whether the meta voter on `node` may be removed, because no other node could take it.
    pub fn can_remove_meta_voter(&self, node: NodeId) -> bool {
        let voters = self.replicas(RangeId::META);
        let staying = self.staying_nodes().filter(|other| other.id != node).count();
        let can_take = |other| {
            !voters.contains(&other) && self.keeps_survival_goal(RangeId::META, node, other)
        };
        voters.contains(&node)
            && voters.len() > staying.clamp(1, VOTERS_FEW)
            && !self.available_nodes().any(|other| can_take(other.id))
    }

    pub(crate) fn wanted_meta_voters(&self) -> usize {
        let (voters, nodes) = (self.replicas(RangeId::META).len(), self.available_nodes().count());
        let wanted = voters.max(match nodes {
            VOTERS_MAX.. => VOTERS_MAX,
            VOTERS_FEW.. => VOTERS_FEW,
            _ => 0,
        });
        let survives =
            |count| self.least_crowding_of(RangeId::META, count).survival_violations == 0;
        if wanted > VOTERS_FEW && !survives(wanted) && survives(VOTERS_FEW) {
            return VOTERS_FEW;
        }
        wanted
    }
}
