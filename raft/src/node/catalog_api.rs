//! The methods of [`RaftNode`] that read and change the catalog.

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::{CatalogError, CatalogView};
use quorate_cluster::version::ClusterVersion;
use quorate_proto::internal as wire;
use quorate_types::NodeId;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::node::RaftNode;
use crate::node::catalog_updater::UpdateError;

impl RaftNode {
    /// The latest catalog known to this node.
    pub fn catalog(&self) -> Arc<CatalogView> {
        self.inner.catalog.current()
    }

    /// Subscribes to catalog changes.
    pub fn watch_catalog(&self) -> watch::Receiver<Arc<CatalogView>> {
        self.inner.catalog.subscribe()
    }

    /// Time since a majority of the meta range last reported no catalog newer than this node's. If that has
    /// never happened, the node's uptime.
    pub fn catalog_age(&self) -> Duration {
        self.inner.peers.catalog_age()
    }

    /// The epoch of the catalog on this node's disk. A restart never goes back to an older one.
    pub fn saved_catalog_epoch(&self) -> u64 {
        self.inner.catalog.saved_epoch()
    }

    /// Returns a catalog with all changes acknowledged before this call. `None` at the deadline, or earlier if no
    /// majority of the meta range is reachable. Concurrent calls share their fetches.
    pub async fn confirmed_catalog(&self, deadline: Instant) -> Option<Arc<CatalogView>> {
        self.inner.updater.refresh(deadline).await.then(|| self.catalog())
    }

    /// Waits until this node has opened the replicas of a catalog `epoch` that is known to exist, which it requests
    /// from `source`. This needs no majority. It gives up after a few seconds, so the caller must check the catalog.
    pub async fn await_catalog(&self, epoch: u64, source: Option<NodeId>, deadline: Instant) {
        let _ = tokio::time::timeout_at(deadline, self.inner.await_catalog(epoch, source)).await;
    }

    /// The epoch of the newest catalog whose replicas this node has opened.
    pub fn opened_epoch(&self) -> u64 {
        self.inner.reconciled.borrow().epoch()
    }

    /// Waits until all reachable nodes have at least this catalog epoch, or until the deadline.
    pub async fn await_catalog_everywhere(&self, epoch: u64, deadline: Instant) {
        self.inner.peers.await_catalog_everywhere(epoch, deadline).await;
    }

    /// Waits until all nodes, reachable or not, have at least this catalog epoch on disk. Returns those that
    /// have not confirmed it by the deadline. A node that is drained and unreachable counts as scaled down.
    pub async fn nodes_without_catalog(&self, epoch: u64, deadline: Instant) -> Vec<NodeId> {
        self.inner.peers.nodes_without_catalog(epoch, deadline).await
    }

    /// Updates the catalog by compare-and-set. `change` computes the next catalog from the current one, and
    /// is called again after a conflict. Returns once this node has the new catalog.
    pub async fn update_catalog(
        &self,
        deadline: Instant,
        change: impl Fn(&wire::Catalog) -> Result<wire::Catalog, CatalogError> + Send + Sync,
    ) -> Result<Arc<CatalogView>, UpdateError> {
        self.inner.updater.update_catalog(deadline, change).await
    }

    /// Raises the cluster version to the highest that all nodes support, after which no node can be
    /// downgraded. Does nothing if the cluster already has that version. Returns the cluster version.
    ///
    /// # Errors
    ///
    /// [`UpdateError::Refused`] lists the nodes that are unreachable and not drained.
    pub async fn finish_upgrade(&self, deadline: Instant) -> Result<ClusterVersion, UpdateError> {
        self.inner.updater.finish_upgrade(deadline).await
    }
}
