//! Raises the cluster version: automatically in a new cluster, and on an operator's request after an upgrade.
//! See [`quorate_cluster::version`] for what the version means. Also repairs what earlier releases left in
//! the catalog.

use std::sync::Arc;

use quorate_cluster::catalog::{CatalogError, CatalogView};
use quorate_cluster::replica_ids::{
    duplicate_incarnations, set_cluster_id_if_missing, with_unique_incarnations,
};
use quorate_cluster::version::{
    CLUSTER_VERSION, ClusterVersion, bootstrap_version, version_of, with_version_raised,
};
use quorate_proto::internal as wire;
use quorate_types::{NodeId, probe};
use tokio::time::Instant;

use crate::node::catalog_updater::{CatalogUpdater, UPDATE_ATTEMPT_TIMEOUT, UpdateError};

impl CatalogUpdater {
    /// See [`crate::RaftNode::finish_upgrade`].
    pub(crate) async fn finish_upgrade(
        &self,
        deadline: Instant,
    ) -> Result<ClusterVersion, UpdateError> {
        let view = self.catalog.current();
        let present = view.wire().nodes.iter().filter(|node| !node.removed);
        let supported: Vec<_> =
            present.map(|node| (node.id, self.peers.supported_version(NodeId(node.id)))).collect();
        let unreachable: Vec<_> = supported
            .iter()
            .filter(|(node, supported)| supported.is_none() && !view.is_drained(NodeId(*node)))
            .collect();
        if !unreachable.is_empty() {
            let unreachable: Vec<String> =
                unreachable.iter().map(|(node, _)| node.to_string()).collect();
            let reason = format!(
                "node {} is unreachable; start it, or remove it from the cluster first",
                unreachable.join(", ")
            );
            return Err(CatalogError::Refused(reason).into());
        }
        let common = supported.into_iter().filter_map(|(_, supported)| supported).min();
        if common.is_none_or(|common| common <= view.cluster_version()) {
            return Ok(view.cluster_version());
        }
        probe!("cluster: version raised on request");
        match self.raise_version_to(deadline, CLUSTER_VERSION).await {
            // The response to an earlier attempt was lost, or another caller was faster.
            Err(UpdateError::Refused(refusal)) => {
                match self.fetch_latest_catalog(None, 0, deadline).await {
                    Some(latest) if Some(version_of(&latest)) >= common => Ok(version_of(&latest)),
                    Some(_) | None => Err(refusal.into()),
                }
            }
            raised => Ok(raised?.cluster_version()),
        }
    }

    /// On the meta leader, raises the version of a new cluster.
    pub(crate) async fn raise_version(&self) {
        let view = self.catalog.current();
        let limit = bootstrap_version(view.wire());
        if view.epoch() == 0 || view.cluster_version() >= limit {
            return;
        }
        let supported = |node: NodeId| self.peers.supported_version(node);
        let meta = self.groups.get(quorate_types::RangeId::META);
        if !meta.is_some_and(|m| m.is_leader())
            || with_version_raised(view.wire(), supported).is_none()
        {
            return;
        }
        let deadline = Instant::now() + self.peers.scaled_timeout(UPDATE_ATTEMPT_TIMEOUT);
        if let Err(error) = self.raise_version_to(deadline, limit).await {
            tracing::debug!(%error, "failed to raise the cluster version");
        }
    }

    /// On the meta leader, gives each keyspace an incarnation of its own. Nodes of any version accept the
    /// change, so it does not wait for the end of an upgrade.
    pub(crate) async fn repair_incarnations(&self, view: &CatalogView) {
        let meta = self.groups.get(quorate_types::RangeId::META);
        if !meta.is_some_and(|meta| meta.is_leader())
            || duplicate_incarnations(view.wire()).is_empty()
        {
            return;
        }
        let deadline = Instant::now() + self.peers.scaled_timeout(UPDATE_ATTEMPT_TIMEOUT);
        let change = |base: &wire::Catalog| Ok(with_unique_incarnations(base));
        match self.update_catalog(deadline, change).await {
            Ok(_) => tracing::warn!(
                "repaired keyspaces that shared an incarnation; check earlier backups with `quorate backup \
                 verify`, and create a new one"
            ),
            Err(error) => tracing::debug!(%error, "failed to repair keyspace incarnations"),
        }
    }

    /// Raises the version to the highest that all nodes support, at most to `limit`.
    async fn raise_version_to(
        &self,
        deadline: Instant,
        limit: ClusterVersion,
    ) -> Result<Arc<CatalogView>, UpdateError> {
        let supported = |node: NodeId| Some(self.peers.supported_version(node)?.min(limit));
        let nothing =
            || CatalogError::Refused("not all nodes support a higher version".to_string());
        let id = self.randomness.next();
        let change = |base: &wire::Catalog| {
            let mut next = with_version_raised(base, supported).ok_or_else(nothing)?;
            set_cluster_id_if_missing(&mut next, id);
            Ok(next)
        };
        let view = self.update_catalog(deadline, change).await?;
        tracing::info!(version = %view.cluster_version(), "raised the cluster version");
        Ok(view)
    }
}
