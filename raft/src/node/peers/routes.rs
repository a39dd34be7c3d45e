//! Routes to the peers that this node is not connected to, by path-vector routing.
//!
//! A heartbeat offers its receiver a route to each node that the receiver reports as disconnected and that the
//! sender reaches. A route lists its relays, so it cannot loop, and carries the target's own connections, so
//! the receiver can tell which levels the target can serve. Without a partial partition there are no routes.

use std::collections::BTreeMap;

use quorate_proto::internal::Route;
use quorate_types::NodeId;
use tracing_mutex::parkinglot::RwLock;

use crate::node::peers::Peers;

/// Maximum number of relays on a route: enough for any five connected nodes. After a node fails, its peers
/// offer each other outdated routes to it for up to one heartbeat per relay.
const RELAYS_MAX: usize = 3;

/// The shortest known route to each disconnected peer.
#[derive(Debug, Default)]
pub(super) struct Routes(RwLock<BTreeMap<NodeId, Route>>);

impl Routes {
    /// The route to `target`, if it is disconnected and has one.
    pub(super) fn get(&self, target: NodeId) -> Option<Route> {
        self.0.read().get(&target).cloned()
    }
}

impl Peers {
    /// Chooses among the routes that connected `peers` offer.
    pub(crate) fn update_routes(&self, peers: &[NodeId]) {
        let connected = peers.iter().filter(|peer| self.is_connected_to(**peer));
        let mut offers: Vec<Route> =
            connected.flat_map(|peer| self.reports.offered_routes(*peer)).collect();
        offers.retain(|route| !self.is_connected_to(NodeId(route.target)));
        offers.sort_by_key(|route| route.relays.len());
        let mut shortest = BTreeMap::new();
        for route in offers {
            shortest.entry(NodeId(route.target)).or_insert(route);
        }
        *self.routes.0.write() = shortest;
    }

    /// The routes through this node to the nodes that `peer` is not connected to.
    pub(super) fn routes_for(&self, peer: NodeId) -> Vec<Route> {
        let targets = self.reports.disconnected(peer).into_iter();
        let routes = targets.filter_map(|target| self.route_to(NodeId(target)));
        let mut routes: Vec<Route> = routes.collect();
        routes.retain(|route| route.relays.len() < RELAYS_MAX && !route.relays.contains(&peer.0));
        for route in &mut routes {
            route.relays.insert(0, self.node.0);
        }
        routes
    }

    /// This node's route to a peer. It has no relays if the peer is connected.
    pub(crate) fn route_to(&self, target: NodeId) -> Option<Route> {
        if !self.is_connected_to(target) {
            return self.routes.get(target);
        }
        (target != self.node).then(|| Route {
            target: target.0,
            relays: Vec::new(),
            disconnected: self.reports.disconnected(target),
            is_disk_slow: self.is_disk_slow(target),
            stalled_ranges: self.reports.stalled_ranges(target),
        })
    }

    /// The route to `target`, if it is disconnected and has one.
    pub(crate) fn relayed_route(&self, target: NodeId) -> Option<Route> {
        self.routes.get(target)
    }

    /// Whether client requests reach `node` only through relays.
    pub(crate) fn is_relayed(&self, node: NodeId) -> bool {
        self.routes.0.read().contains_key(&node)
    }
}
