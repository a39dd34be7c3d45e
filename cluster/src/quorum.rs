//! Whether a range has a majority. Advice, `explain`, readiness, metrics and recovery all count voters with this type.

use std::collections::BTreeSet;

use quorate_types::NodeId;

/// The voters of a range, each with whether it can vote now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quorum {
    /// Each set needs a majority. There are two during a membership change.
    sets: Vec<Vec<(NodeId, bool)>>,
}

impl Quorum {
    /// A range with one set of voters.
    pub fn new(voters: &[NodeId], can_vote: impl Fn(NodeId) -> bool) -> Quorum {
        Quorum::joint(vec![voters.iter().map(|node| (*node, can_vote(*node))).collect()])
    }

    /// A range that needs a majority in each of `sets`.
    pub fn joint(sets: Vec<Vec<(NodeId, bool)>>) -> Quorum {
        Quorum { sets }
    }

    /// The same range if only the nodes for which `is_up` holds take part.
    #[must_use]
    pub fn among(mut self, is_up: impl Fn(NodeId) -> bool) -> Quorum {
        for (node, can_vote) in self.sets.iter_mut().flatten() {
            *can_vote &= is_up(*node);
        }
        self
    }

    /// Whether the range can commit.
    pub fn has_majority(&self) -> bool {
        self.sets
            .iter()
            .all(|set| set.iter().filter(|(_, can_vote)| *can_vote).count() * 2 > set.len())
    }

    /// Whether the range can still commit after any one node has failed.
    pub fn tolerates_failure(&self) -> bool {
        let survives = |failed: &NodeId| self.clone().among(|node| node != *failed).has_majority();
        self.has_majority() && self.voting().iter().all(survives)
    }

    /// The nodes that can vote.
    pub fn voting(&self) -> BTreeSet<NodeId> {
        self.nodes_where(true)
    }

    /// The nodes that should vote, but cannot.
    pub fn missing(&self) -> BTreeSet<NodeId> {
        self.nodes_where(false)
    }

    fn nodes_where(&self, can_vote: bool) -> BTreeSet<NodeId> {
        self.sets.iter().flatten().filter(|it| it.1 == can_vote).map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_replicas_that_can_vote_count_in_each_set() {
        let nodes = [1, 2, 3].map(NodeId);
        assert!(Quorum::new(&nodes, |_| true).tolerates_failure());
        let one_stopped = Quorum::new(&nodes, |node| node.0 != 3);
        assert!(one_stopped.has_majority() && !one_stopped.tolerates_failure());
        assert!(!one_stopped.among(|node| node.0 != 1).has_majority());

        let set = |ids: [u64; 3]| ids.map(|id| (NodeId(id), id != 3)).to_vec();
        let changing = Quorum::joint(vec![set([1, 2, 3]), set([1, 2, 4])]);
        assert!(changing.has_majority());
        assert!(!changing.among(|node| node.0 != 1).has_majority());
    }
}
