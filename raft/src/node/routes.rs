//! Routes to the peers that this node is not connected to, by path-vector routing.
//!
//! A heartbeat offers its receiver a route to each node that the receiver reports as disconnected and that the
//! sender reaches. A route lists its relays, so it cannot loop, and carries the target's own connections, so
//! the receiver can tell which levels the target can serve. Without a partial partition there are no routes.

use std::collections::BTreeMap;

use quorate_proto::internal::Route;
use quorate_types::{NodeId, RangeId};
use tracing_mutex::parkinglot::RwLock;

use crate::node::{Inner, RaftNode};

/// Maximum number of relays on a route: enough for any five connected nodes. After a node fails, its peers
/// offer each other outdated routes to it for up to one heartbeat per relay.
const RELAYS_MAX: usize = 3;

/// The shortest known route to each disconnected peer.
#[derive(Debug, Default)]
pub(crate) struct Routes(RwLock<BTreeMap<NodeId, Route>>);

impl Routes {
    /// The route to `target`, if it is disconnected and has one.
    pub(crate) fn get(&self, target: NodeId) -> Option<Route> {
        self.0.read().get(&target).cloned()
    }
}

impl Inner {
    /// Chooses among the routes that connected `peers` offer.
    pub(crate) fn update_routes(&self, peers: &[NodeId]) {
        let connected = peers.iter().filter(|peer| self.is_connected_to(**peer));
        let mut offers: Vec<Route> = connected
            .flat_map(|peer| self.inbound.reports.offered_routes(*peer))
            .collect();
        offers.retain(|route| !self.is_connected_to(NodeId(route.target)));
        offers.sort_by_key(|route| route.relays.len());
        let mut shortest = BTreeMap::new();
        for route in offers {
            shortest.entry(NodeId(route.target)).or_insert(route);
        }
        *self.inbound.routes.0.write() = shortest;
    }

    /// The routes through this node to the nodes that `peer` is not connected to.
    pub(crate) fn routes_for(&self, peer: NodeId) -> Vec<Route> {
        let targets = self.inbound.reports.disconnected(peer).into_iter();
        let routes = targets.filter_map(|target| self.route_to(NodeId(target)));
        let mut routes: Vec<Route> = routes.collect();
        routes.retain(|route| route.relays.len() < RELAYS_MAX && !route.relays.contains(&peer.0));
        for route in &mut routes {
            route.relays.insert(0, self.node.0);
        }
        routes
    }

    /// This node's route to a peer. It has no relays if the peer is connected.
    fn route_to(&self, target: NodeId) -> Option<Route> {
        if !self.is_connected_to(target) {
            return self.inbound.routes.get(target);
        }
        (target != self.node).then(|| Route {
            target: target.0,
            relays: Vec::new(),
            disconnected: self.inbound.reports.disconnected(target),
            is_disk_slow: self.is_disk_slow(target),
            stalled_ranges: self.inbound.reports.stalled_ranges(target),
        })
    }
}

impl RaftNode {
    /// Whether `peer` reports that its replica of `range` makes no progress although it reaches a majority.
    pub fn is_stalled_at(&self, peer: NodeId, range: RangeId) -> bool {
        self.inner
            .route_to(peer)
            .is_some_and(|it| it.stalled_ranges.contains(&range.0))
    }

    /// Whether client requests reach `node` only through relays.
    pub fn is_relayed(&self, node: NodeId) -> bool {
        self.inner.inbound.routes.0.read().contains_key(&node)
    }

    /// Whether client requests reach `node`, directly or through relays.
    pub fn is_routable(&self, node: NodeId) -> bool {
        self.peer_reachable(node) || self.is_relayed(node)
    }
}
