//! Tells the transport where peers are: from the command line, the catalog, their own requests, and the
//! nodes that have received those.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_cluster::catalog;
use quorate_cluster::catalog::CatalogView;
use quorate_proto::internal as wire;
use quorate_types::NodeId;

use crate::node::peers::Peers;

impl Peers {
    /// Registers peer addresses at startup. Those from the command line are tried if the catalog's fail, as when
    /// all nodes have moved. Returns the copy, so that the caller can detect later changes.
    pub(crate) fn register_addresses(&self) -> Arc<CatalogView> {
        let copy = self.catalog.current();
        let initial =
            self.options.bootstrap.iter().map(|node| (NodeId(node.id), node.endpoint.clone()));
        for (id, address) in initial.chain(self.options.join.iter().cloned()) {
            self.transport.set_fallback(id, &address);
            self.transport.set_peer(id, &address);
        }
        self.update_addresses(&CatalogView::default(), &copy);
        copy
    }

    /// Updates the peer addresses that a new catalog has changed.
    pub(crate) fn update_addresses(&self, before: &CatalogView, now: &CatalogView) {
        let moved = now.nodes().iter().filter(|node| {
            let same = |old: &catalog::NodeView| old.endpoint == node.endpoint;
            !node.removed
                && can_be_dialled(&node.endpoint)
                && !before.node(node.id).is_some_and(same)
        });
        for node in moved {
            self.transport.set_peer(node.id, &node.endpoint);
        }
    }

    /// Learns a new or moved node's address from the catalog update that it sends, because responses use
    /// outgoing connections. Returns false if the sender may be a copy of a node that is still running.
    pub(crate) fn learn_address(&self, from: NodeId, update: &wire::CatalogUpdate) -> bool {
        let catalog = self.catalog.current();
        let nodes = update.next.iter().flat_map(|next| &next.nodes);
        let announced = nodes.filter(|node| NodeId(node.id) == from).last();
        if let Some(node) = announced.filter(|node| can_be_dialled(&node.endpoint)) {
            let has_moved = catalog.node(from).is_some_and(|known| known.endpoint != node.endpoint);
            if has_moved && !self.may_move(from) {
                return false;
            }
            self.transport.set_peer(from, &node.endpoint);
            if let Some(state) = self.state(from).filter(|_| has_moved) {
                self.announced.lock().insert(from, (state.incarnation, node.endpoint.clone()));
            }
        }
        // A node that joins through a single address needs the catalog to find the meta leader. If this
        // message is lost, its next attempt triggers another.
        let epoch = update.next.as_ref().map_or(0, |next| next.epoch);
        if epoch == 0 {
            self.send_catalog(from, &wire::CatalogRequest { epoch });
        }
        true
    }

    /// The addresses at which this node reaches the peers that have moved, where the catalog lacks them. If most nodes
    /// have moved, they need these to elect the leader that can change the catalog.
    pub(crate) fn unregistered_addresses(&self) -> BTreeMap<u64, String> {
        let (catalog, announced) = (self.catalog.current(), self.announced.lock().clone());
        let current = announced.into_iter().filter(|(node, (incarnation, address))| {
            self.is_connected_to(*node)
                && self.state(*node).is_some_and(|it| it.incarnation == *incarnation)
                && catalog.node(*node).is_some_and(|it| it.endpoint != *address)
        });
        current.map(|(node, (_, address))| (node.0, address)).collect()
    }

    /// Dials the peers that are out of reach at another node's [`Peers::unregistered_addresses`].
    pub(crate) fn try_addresses(&self, addresses: &BTreeMap<u64, String>) {
        for (node, address) in
            addresses.iter().filter(|(it, _)| !self.is_connected_to(NodeId(**it)))
        {
            self.transport.set_peer(NodeId(*node), address);
        }
    }

    /// Sends the catalog to a node that was removed, if its `epoch` is older. Returns whether it was removed.
    pub(crate) fn notify_if_removed(&self, from: NodeId, epoch: u64, is_new_process: bool) -> bool {
        let view = self.catalog.current();
        let Some(node) = view.node(from).filter(|node| node.removed) else { return false };
        // Only once, because it may announce another address.
        if is_new_process {
            self.transport.set_peer(from, &node.endpoint);
        }
        self.send_catalog(from, &wire::CatalogRequest { epoch });
        true
    }
}

/// False for an unspecified address such as `0.0.0.0`, which a node that bootstrapped alone may have
/// registered. A peer that dialled it would reach itself, so peers keep the address that they were given.
fn can_be_dialled(endpoint: &str) -> bool {
    let address = endpoint.parse::<std::net::SocketAddr>();
    !address.is_ok_and(|address| address.ip().to_canonical().is_unspecified())
}
