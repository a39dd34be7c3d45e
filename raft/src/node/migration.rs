//! Migrates a data directory whose cluster version is below [`OLDEST_VERSION`], before the node serves.
//!
//! Only the catalog changes. Each log entry carries the rules by which it is applied, so replay never depends on the
//! cluster version. A migrating node runs heartbeats and its replica of the meta range. Once all nodes run a binary that
//! supports the version, one of them raises it, in a single entry. Each node then saves that catalog, and starts again
//! as usual. A crash before that repeats the migration, and until the raise the old binary can still open the directory.

use std::sync::Arc;

use quorate_cluster::catalog::CatalogView;
use quorate_cluster::replica_ids::{
    duplicate_incarnations, set_cluster_id_if_missing, with_unique_incarnations,
};
use quorate_cluster::version::{OLDEST_VERSION, version_of};
use quorate_proto::internal as wire;
use quorate_storage::engine::Engine;
use quorate_storage::log::NodeLog;
use quorate_types::{NodeId, RangeId, boxed_future, chain};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::node::bootstrap::WaitLog;
use crate::node::catalog::{COPY_FILE, CatalogStore, read_copy};
use crate::node::catalog_updater::UPDATE_ATTEMPT_TIMEOUT;
use crate::node::{Environment, Inner, RaftNode, RaftNodeOptions, StartError};

/// A node that runs only to raise its cluster's version. It holds no replica other than that of the meta range.
pub struct Migration {
    node: RaftNode,
    /// The catalog from which the peers' addresses were taken.
    addresses: Arc<CatalogView>,
    obstacle: watch::Sender<String>,
}

impl Migration {
    /// Whether a directory must be migrated before [`RaftNode::start`]. One that has lost its catalog copy must too,
    /// because its version is unknown.
    ///
    /// # Errors
    /// The directory is unreadable, or has a version that this binary does not know.
    pub fn is_needed(
        options: &RaftNodeOptions,
        env: &Environment,
        log: &NodeLog,
    ) -> Result<bool, StartError> {
        // A new cluster has a meta range before it has a catalog.
        let is_data_range =
            |id: &u64| (RangeId::META.0 + 1..RangeId::EVENTUAL_STORE_BIT).contains(id);
        Ok(match read_copy(&*env.disk, &options.dir.join(COPY_FILE))? {
            Some(copy) => version_of(&copy) < OLDEST_VERSION,
            None => log.groups().iter().any(is_data_range),
        })
    }

    /// Opens the meta range, and starts communicating with the peers.
    ///
    /// # Errors
    /// [`StartError`], as for [`RaftNode::start`].
    #[boxed_future]
    pub async fn start(
        options: RaftNodeOptions,
        env: Environment,
        log: NodeLog,
        engine: Engine,
    ) -> Result<Migration, StartError> {
        let catalog = CatalogStore::new(env.disk.clone(), &options.dir, true);
        let inner = Inner::new(options, env, log, engine, catalog)?;
        inner.load().await?;
        let addresses = inner.peers.register_addresses();
        if inner.membership.is_member() {
            inner.open_meta_if_member().await?;
        }
        inner.tasks.lock().extend([
            tokio::spawn(inner.clone().heartbeat_loop()).abort_handle(),
            tokio::spawn(inner.clone().watch_space()).abort_handle(),
            tokio::spawn(inner.clone().reclaim_space()).abort_handle(),
            tokio::spawn(inner.clone().persist_peer_disks_loop()).abort_handle(),
        ]);
        let migration =
            Migration { node: RaftNode { inner }, addresses, obstacle: watch::Sender::default() };
        migration.report(&migration.missing_nodes().unwrap_or_else(|| "starting".to_owned()));
        Ok(migration)
    }

    /// The node, to serve its peers, to watch its disk and to stop it. It must not serve clients.
    pub fn node(&self) -> &RaftNode {
        &self.node
    }

    /// Why the node does not serve yet, and what an operator can do. [`Migration::finish`] updates it.
    pub fn obstacle(&self) -> watch::Receiver<String> {
        self.obstacle.subscribe()
    }

    /// Returns once a catalog of at least [`OLDEST_VERSION`] is on this node's disk. There is no deadline, since that
    /// needs all nodes. The caller then stops the node, and starts it with [`RaftNode::start`].
    #[boxed_future]
    pub async fn finish(&self) {
        let inner = &self.node.inner;
        let mut addresses = self.addresses.clone();
        let (mut log, mut news) = (WaitLog::start(), inner.peers.news());
        loop {
            let view = inner.catalog.current();
            inner.peers.update_addresses(&addresses, &view);
            let obstacle = if view.cluster_version() < OLDEST_VERSION {
                self.try_raise(&view).await
            } else if let Err(error) = inner.catalog.persist().await {
                Some(chain(&error))
            } else {
                return tracing::info!(version = %view.cluster_version(), "migrated the data directory");
            };
            addresses = view;
            if let Some(obstacle) = obstacle {
                self.report(&obstacle);
                if log.take_turn() {
                    tracing::warn!("{}", *self.obstacle.borrow());
                }
            }
            news.changed().await;
        }
    }

    /// Makes one attempt to raise the version. Returns what prevents it.
    async fn try_raise(&self, view: &CatalogView) -> Option<String> {
        let inner = &self.node.inner;
        inner.check_own_disk(view);
        // The peers may not know this node's address.
        inner.register().await;
        if let Some(obstacle) = inner.problem().or_else(|| self.missing_nodes()) {
            return Some(obstacle);
        }
        if view.epoch() == 0 {
            return Some("waiting for the catalog, since its local copy is missing".to_owned());
        }
        let deadline = Instant::now() + inner.peers.scaled_timeout(UPDATE_ATTEMPT_TIMEOUT);
        let cluster_id = inner.env.randomness.next();
        let repair = move |raised| repaired(raised, cluster_id);
        if let Err(error) = inner.updater.raise_version(deadline, &repair).await {
            return Some(format!(
                "waiting for the catalog's replicas to commit the new version ({error}). If this lasts, check that \
                 most of them have their data and free disk space"
            ));
        }
        if !duplicate_incarnations(view.wire()).is_empty() {
            tracing::warn!(
                "repaired keyspaces that shared an incarnation; check earlier backups with `quorate backup \
                 verify`, and create a new one"
            );
        }
        None
    }

    /// Names the nodes that must still be started, if there are any.
    fn missing_nodes(&self) -> Option<String> {
        let nodes = self.node.inner.updater.nodes_blocking_raise();
        let ids = Vec::from_iter(nodes.iter().map(NodeId::to_string)).join(", ");
        let noun = if nodes.len() == 1 { "node" } else { "nodes" };
        (!nodes.is_empty()).then(|| {
            format!(
                "waiting for {noun} {ids}; start every node with this release. If a node has lost its data, start \
                 it with its ID, an empty directory and --join --peer"
            )
        })
    }

    fn report(&self, obstacle: &str) {
        let node = self.node.node_id();
        self.obstacle.send_replace(format!(
            "node {node} serves no requests until its data directory is migrated: {obstacle}"
        ));
    }
}

/// Supplies what old catalogs lack: a cluster ID, and an incarnation for each keyspace that no other one has.
fn repaired(mut catalog: wire::Catalog, cluster_id: u64) -> wire::Catalog {
    set_cluster_id_if_missing(&mut catalog, cluster_id);
    wire::Catalog { epoch: catalog.epoch, ..with_unique_incarnations(&catalog) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_cluster::catalog::first_catalog;

    use super::*;

    #[test]
    fn an_old_catalog_gets_a_cluster_id_and_distinct_incarnations() {
        let node = wire::CatalogNode { id: 1, weight: 1, ..wire::CatalogNode::default() };
        let mut old = first_catalog("c", vec![node], &[NodeId(1)]).unwrap();
        let cluster_id = |it: &wire::Catalog| CatalogView::new(it.clone()).unwrap().cluster_id();
        assert_eq!(cluster_id(&repaired(old.clone(), 7)), 7);
        assert_eq!(cluster_id(&repaired(repaired(old.clone(), 7), 8)), 7);

        let mut newer = old.keyspaces[0].clone();
        newer.id += 1;
        old.keyspaces.push(newer.clone());
        let new = repaired(old.clone(), 7);
        assert_eq!(new.epoch, old.epoch);
        assert_ne!(new.keyspaces[0].incarnation, newer.incarnation);
        assert_eq!(new.keyspaces[1], newer);
    }
}
