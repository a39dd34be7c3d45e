//! The progress of splits, merges, moves and handoffs on this node, for the code that drives them.

use quorate_types::causal::Dots;
use quorate_types::{NodeId, RangeId};

use crate::error::EventualError;
use crate::node::EventualNode;

impl EventualNode {
    /// Opens this node's replicas of ranges that a recent split or merge created. Call it when the catalog
    /// changes; until then those ranges do not serve on this node.
    pub fn on_catalog_change(&self) {
        self.parts.replicas.complete_inheritances();
    }

    /// Whether the range may end: this node's overlay is small enough, or an `eventual` range has been copied.
    pub fn is_drained(&self, range: RangeId) -> bool {
        if self.parts.host.placement(range).is_ok_and(|it| !it.has_log) {
            return self.parts.succession.is_copied_everywhere(range);
        }
        let replica = self.parts.replicas.get_if_open(range);
        replica.is_none_or(|replica| {
            replica.set_ending(true);
            replica.is_drained()
        })
    }

    /// Whether this node is still copying an `eventual` range from its ancestor, and cannot serve it yet.
    pub fn is_copying(&self, range: RangeId) -> bool {
        let replica = self.parts.replicas.get_if_open(range);
        replica.is_some_and(|it| !it.has_inherited() && !it.has_log())
            && matches!(self.parts.replicas.get(range), Err(EventualError::Filling(_)))
    }

    /// Whether the local replica has inherited this node's state from its ancestor ranges.
    pub fn has_inherited(&self, range: RangeId) -> bool {
        self.parts.host.placement(range).is_err()
            || !matches!(self.parts.replicas.get(range), Err(EventualError::Filling(_)))
    }

    /// A superset of the dots that a range has inherited or will inherit, all of which it receives eventually.
    /// `None` until [`EventualNode::learn_inherited_dots`] has succeeded.
    pub fn inherited_dots(&self, range: RangeId) -> Option<Dots> {
        self.parts.closer.inherited_dots(range)
    }

    /// Asks all nodes for the dots that they have in a range, unless that was done before.
    ///
    /// # Errors
    /// [`EventualError`] if a node is unreachable, or has not passed on the writes of an ancestor yet.
    pub async fn learn_inherited_dots(&self, range: RangeId) -> Result<(), EventualError> {
        self.parts.closer.learn_inherited_dots(range).await
    }

    /// Whether an incoming replica has compared all keys with a primary. Opens the replica, so that it does.
    pub fn has_copied(&self, range: RangeId) -> bool {
        self.parts.repairer.has_copied(range)
    }

    /// Whether this node's replica of a range is filled. True if the node is not a primary of the range.
    pub fn is_filled(&self, range: RangeId) -> bool {
        let Ok(placement) = self.parts.host.placement(range) else {
            return true;
        };
        let is_primary = placement.holders.is_primary(self.parts.host.node);
        !is_primary || self.parts.replicas.get(range).is_ok_and(|it| it.permits(&placement).serves)
    }

    /// Whether the current primaries of a range that moved away have all of this node's data.
    pub fn has_handed_off(&self, range: RangeId) -> bool {
        self.parts.repairer.has_handed_off(range)
    }

    /// Passes this node's hints to the other primaries, before its disk is set aside as an old copy. `former_disks`
    /// returns how many disks the catalog records for a node before its current one, and `is_kept` whether a replica
    /// stays in use, with its hints.
    ///
    /// # Errors
    /// [`EventualError`] if a hint has not reached a majority. The call is safe to repeat.
    pub async fn hand_off_old_copy(
        &self,
        former_disks: &(dyn Fn(NodeId) -> u32 + Sync),
        is_kept: &(dyn Fn(RangeId, NodeId) -> bool + Sync),
    ) -> Result<(), EventualError> {
        self.parts.handoff.hand_off_old_copy(former_disks, is_kept).await
    }
}
