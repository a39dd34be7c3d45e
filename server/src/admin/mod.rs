//! Operator requests: keyspaces, indexes, nodes and ranges, cluster status, advice, repair, and `explain`.
//!
//! [`Admin`] implements them on top of the gateway, and `service` offers them over gRPC.

pub(crate) mod advice;
pub mod as_json;
mod availability;
mod boxed;
mod capacity;
pub mod explain;
mod indexes;
mod keyspaces;
mod merge;
pub(crate) mod nodes_wanted;
mod partial_transactions;
mod recovery;
mod remedies;
mod repair;
pub(crate) mod service;
mod split;
mod status;
mod topology;

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::{CatalogError, CatalogView};
use quorate_gateway::access::Authorizer;
use quorate_gateway::request::deadline::before_fallback;
use quorate_gateway::routing::Router;
use quorate_gateway::{Gateway, GatewayError};
use quorate_proto::internal::Catalog;
use quorate_raft::RaftNode;
use tokio::time::Instant;

pub use self::boxed::BoxedAdmin;
pub use self::status::is_scaled_down;

/// Serves the requests of operators through a node's gateway. It has no state of its own.
#[derive(Clone, Copy, Debug)]
pub struct Admin<'a> {
    gateway: &'a Gateway,
}

/// Gives a gateway its [`Admin`].
pub trait Administer {
    /// The requests of operators.
    fn admin(&self) -> Admin<'_>;
}

impl Administer for Gateway {
    fn admin(&self) -> Admin<'_> {
        Admin { gateway: self }
    }
}

impl<'a> Admin<'a> {
    fn node(self) -> &'a RaftNode {
        self.gateway.node()
    }

    /// The catalog from which a command reports: the confirmed one, or else the local copy, so that a node without
    /// a majority still responds. It leaves half of the time to the command.
    async fn freshest_catalog(self, deadline: Instant) -> Arc<CatalogView> {
        let until = before_fallback(deadline, Duration::MAX);
        self.node().confirmed_catalog(until).await.unwrap_or_else(|| self.node().catalog())
    }

    fn router(self) -> &'a Router {
        self.gateway.router()
    }

    fn authorizer(self) -> &'a Authorizer {
        self.gateway.authorizer()
    }

    /// Commits a change that concerns the keyspace `name`.
    async fn change_catalog(
        &self,
        deadline: Instant,
        name: &str,
        change: impl Fn(&Catalog) -> Result<Catalog, CatalogError> + Send + Sync,
    ) -> Result<Arc<CatalogView>, GatewayError> {
        self.gateway.boxed().change_catalog(deadline, name, &change).await
    }

    /// Commits any other change. A rejected one is reported as an error of the request's `field`.
    async fn change_topology(
        &self,
        deadline: Instant,
        field: &'static str,
        change: impl Fn(&Catalog) -> Result<Catalog, CatalogError> + Send + Sync,
    ) -> Result<Arc<CatalogView>, GatewayError> {
        self.gateway.boxed().change_topology(deadline, field, &change).await
    }
}
