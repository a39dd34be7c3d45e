//! Refines the liveness rules with what only the simulator knows: the contents of each replica.

use quorate_cluster::catalog::RangeView;
use quorate_jepsen::liveness::{ClusterState, Obligation, Service};
use quorate_types::NodeId;

use crate::node::node_index;
use crate::world::World;

/// Whether a range is moving, splitting or merging.
pub(crate) fn is_changing(range: &RangeView) -> bool {
    range.lineage.is_changing() || !range.has_no_pending_move()
}

/// The range as it is, and as it will be after its current move.
pub(crate) fn placements(range: &RangeView) -> Vec<RangeView> {
    let moved = range.moves.current.as_ref().map(|current| {
        let mut moved = range.clone();
        moved.replicas.retain(|it| it.0 != current.from && it.0 != current.to);
        moved.replicas.extend((current.to != 0).then_some(NodeId(current.to)));
        moved
    });
    moved.into_iter().chain([range.clone()]).collect()
}

impl World {
    /// What `node` must do with a request for `range`.
    pub(crate) fn obligation(
        &self,
        state: &ClusterState,
        node: usize,
        range: &RangeView,
        service: Service,
    ) -> Obligation {
        let replicas: Vec<usize> = range.replicas.iter().copied().map(node_index).collect();
        let obligation = state.obligation(node, &replicas, service);
        // A node whose disk stalls while it starts counts as down, but its replicas already respond.
        if obligation == Obligation::Refuse && self.all().any(|at| self.is_starting(at)) {
            return Obligation::Optional;
        }
        if obligation != Obligation::Serve {
            return obligation;
        }
        match service {
            Service::LinearizableRead | Service::LinearizableWrite | Service::BoundedRead => {
                if self.can_elect(state, range, &replicas) {
                    Obligation::Serve
                } else if service == Service::LinearizableWrite && state.stalled.is_empty() {
                    Obligation::Refuse
                } else {
                    Obligation::Optional
                }
            }
            Service::StaleRead | Service::EventualRead { .. } | Service::EventualWrite { .. } => {
                let mut filled = replicas.clone();
                filled.retain(|at| !self.awaits_snapshot(state, *at, range));
                // A strict quorum must read what it replaces, and a replica serves no reads until it is filled.
                if matches!(service, Service::EventualWrite { copies: 2.., strict: true }) {
                    filled.retain(|at| {
                        self.process(*at).is_none_or(|it| it.eventual.is_filled(range.id))
                    });
                }
                // A node cannot tell that another replica is empty, and may choose a coordinator that depends on it.
                let has_empty_peer = replicas.iter().any(|at| *at != node && !filled.contains(at));
                let needs_coordinator = !matches!(
                    service,
                    Service::StaleRead | Service::EventualWrite { copies: 1, .. }
                );
                match state.obligation(node, &filled, service) {
                    Obligation::Serve if has_empty_peer && needs_coordinator => {
                        Obligation::Optional
                    }
                    Obligation::Serve => Obligation::Serve,
                    Obligation::Optional | Obligation::Refuse => Obligation::Optional,
                }
            }
        }
    }

    /// Whether some replica is connected to a majority whose logs are no newer than its own, as Raft requires.
    fn can_elect(&self, state: &ClusterState, range: &RangeView, replicas: &[usize]) -> bool {
        let last_entry = |at: usize| self.process(at)?.raft.log().group(range.id.0).last();
        let voters = || replicas.iter().copied().filter(|at| !state.stalled.contains(at));
        voters().any(|candidate| {
            let votes = voters().filter(|at| {
                state.is_connected(candidate, *at) && last_entry(*at) <= last_entry(candidate)
            });
            votes.count() * 2 > replicas.len()
        })
    }

    /// Whether a replica missed a split or merge, and a fault may keep it from receiving the new range's data.
    fn awaits_snapshot(&self, state: &ClusterState, at: usize, range: &RangeView) -> bool {
        let is_cut_off = state.stalled.contains(&at)
            || range.replicas.iter().any(|it| !state.is_connected(at, node_index(*it)));
        let is_empty = self.process(at).is_some_and(|process| {
            !process.eventual.is_filled(range.id)
                || process.raft.group(range.id).is_none_or(|it| it.closed().is_none())
        });
        is_cut_off && is_empty && !range.lineage.ancestors.is_empty()
    }
}
