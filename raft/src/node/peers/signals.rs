//! Wakes the tasks that wait for news of the other nodes. This node's own heartbeat counts as news, because only time
//! reveals that a peer is silent.

use std::sync::Arc;

use quorate_cluster::catalog::CatalogView;
use quorate_types::NodeId;
use tokio::sync::watch;

use crate::node::peers::Peers;

/// A subscription to heartbeats and to changes of the catalog.
pub(crate) struct News {
    heartbeats: watch::Receiver<()>,
    catalog: watch::Receiver<Arc<CatalogView>>,
}

impl News {
    /// Returns once there is news since the last call: after at most one heartbeat interval on a running node.
    pub(crate) async fn changed(&mut self) {
        // Both senders live as long as the node.
        tokio::select! {
            biased;
            _ = self.catalog.changed() => {}
            _ = self.heartbeats.changed() => {}
        }
    }
}

impl Peers {
    pub(crate) fn news(&self) -> News {
        News { heartbeats: self.news.subscribe(), catalog: self.catalog.subscribe() }
    }

    /// Wakes the subscribers of [`Peers::news`].
    pub(crate) fn announce(&self) {
        self.news.send_replace(());
    }

    /// Announces this node's own heartbeat, and ends the calls to peers that are no longer connected.
    pub(crate) fn announce_own_heartbeat(&self) {
        self.announce();
        let known = Vec::from_iter(self.states.lock().keys().copied());
        if known.into_iter().any(|peer| !self.is_connected_to(peer)) {
            self.disconnection.notify_waiters();
        }
    }

    /// Waits until `is_met`, which may depend on the peers, the catalog and the time.
    pub(crate) async fn until(&self, mut is_met: impl FnMut() -> bool) {
        let mut news = self.news();
        while !is_met() {
            news.changed().await;
        }
    }

    /// Returns once `peer` is not connected.
    pub(crate) async fn await_disconnection(&self, peer: NodeId) {
        // The notification is repeated with each heartbeat, so none is missed for long.
        while self.is_connected_to(peer) {
            self.disconnection.notified().await;
        }
    }
}
