//! Operator requests: keyspaces, cluster status, repair, and `explain`.

pub(crate) mod advice;
pub mod as_json;
pub(crate) mod availability;
pub(crate) mod capacity;
pub(crate) mod explain;
pub(crate) mod indexes;
pub mod keyspaces;
mod merge;
pub(crate) mod nodes_wanted;
mod recovery;
mod remedies;
pub(crate) mod repair;
pub(crate) mod split;
pub(crate) mod status;
pub(crate) mod topology;

use std::sync::Arc;

use quorate_cluster::catalog::{CatalogError, CatalogView};
use quorate_eventual::EventualNode;
use quorate_proto::internal::Catalog;
use quorate_raft::RaftNode;
use tokio::time::Instant;

use crate::access::Authorizer;
use crate::catalog_changes::{change_catalog, change_topology};
use crate::health::NodeHealth;
use crate::keyring::Keyring;
use crate::request::errors::GatewayError;
use crate::request::schema::Schemas;
use crate::routing::Router;
use crate::state::recent_latencies::RecentLatencies;

/// Serves the requests of operators.
pub struct Admin {
    pub(crate) node: RaftNode,
    pub(crate) eventual_store: EventualNode,
    pub(crate) schemas: Arc<Schemas>,
    pub(crate) keyring: Arc<Keyring>,
    pub(crate) latencies: Arc<RecentLatencies>,
    pub(crate) health: Arc<NodeHealth>,
    pub(crate) router: Arc<Router>,
    pub(crate) authorizer: Arc<Authorizer>,
}

quorate_types::send_and_sync!(
    Admin: node, eventual_store, schemas, keyring, latencies, health, router, authorizer,
);

impl Admin {
    /// Commits a change that concerns the keyspace `name`.
    async fn change_catalog(
        &self,
        deadline: Instant,
        name: &str,
        change: impl Fn(&Catalog) -> Result<Catalog, CatalogError> + Send + Sync,
    ) -> Result<Arc<CatalogView>, GatewayError> {
        change_catalog(&self.node, deadline, name, &change).await
    }

    /// Commits any other change. A rejected one is reported as an error of the request's `field`.
    async fn change_topology(
        &self,
        deadline: Instant,
        field: &'static str,
        change: impl Fn(&Catalog) -> Result<Catalog, CatalogError> + Send + Sync,
    ) -> Result<Arc<CatalogView>, GatewayError> {
        change_topology(&self.node, deadline, field, &change).await
    }
}
