//! Raises the cluster version: on an operator's request after a rolling upgrade, and in a migration.
//! See [`quorate_cluster::version`] for what the version means.

use quorate_cluster::catalog::CatalogError;
use quorate_cluster::version::{ClusterVersion, version_of, with_version_raised};
use quorate_proto::internal as wire;
use quorate_types::NodeId;
use tokio::time::Instant;

use crate::node::catalog_updater::{CatalogUpdater, UpdateError};

impl CatalogUpdater {
    /// The nodes that a raise must wait for: those that are unreachable, and neither removed nor drained.
    pub(crate) fn nodes_blocking_raise(&self) -> Vec<NodeId> {
        let view = self.catalog.current();
        let mut nodes = self.peers.ids();
        nodes.retain(|it| self.peers.supported_version(*it).is_none() && !view.is_drained(*it));
        nodes
    }

    /// See [`crate::RaftNode::finish_upgrade`].
    pub(crate) async fn finish_upgrade(
        &self,
        deadline: Instant,
    ) -> Result<ClusterVersion, UpdateError> {
        let unreachable = Vec::from_iter(self.nodes_blocking_raise().iter().map(NodeId::to_string));
        if !unreachable.is_empty() {
            let reason = format!(
                "node {} is unreachable; start it, or remove it from the cluster first",
                unreachable.join(", ")
            );
            return Err(CatalogError::Refused(reason).into());
        }
        self.raise_version(deadline, &|next| next).await
    }

    /// Raises the version to the highest that all nodes support, and returns the cluster's version. `amend` changes
    /// the raised catalog, in the same step.
    pub(crate) async fn raise_version(
        &self,
        deadline: Instant,
        amend: &(dyn Fn(wire::Catalog) -> wire::Catalog + Send + Sync),
    ) -> Result<ClusterVersion, UpdateError> {
        let supported = |node: NodeId| self.peers.supported_version(node);
        let view = self.catalog.current();
        let Some(wanted) = with_version_raised(view.wire(), supported) else {
            return Ok(view.cluster_version());
        };
        let nothing =
            || CatalogError::Refused("not all nodes support a higher version".to_string());
        let change = |base: &wire::Catalog| {
            with_version_raised(base, supported).map(amend).ok_or_else(nothing)
        };
        match self.update_catalog(deadline, change).await {
            Ok(view) => {
                tracing::info!(version = %view.cluster_version(), "raised the cluster version");
                Ok(view.cluster_version())
            }
            // The response to an earlier attempt was lost, or another caller was faster.
            Err(UpdateError::Refused(refusal)) => {
                let latest = self.fetch_latest_catalog(None, 0, deadline).await;
                let raised = latest.as_ref().map(version_of);
                raised.filter(|it| *it >= version_of(&wanted)).ok_or(refusal.into())
            }
            Err(UpdateError::TimedOut) => Err(UpdateError::TimedOut),
        }
    }
}
