//! Handles a refusal that a newer catalog could lift: the keyspace or index may have just been created through
//! another node. A node waits for a catalog only before it refuses a request, never before it serves one, so it
//! keeps serving while it is isolated.

use std::sync::Arc;

use quorate_cluster::catalog::CatalogView;
use quorate_types::{boxed_future, probe};
use tokio::time::Instant;
use tonic::Code;

use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::any_keyspace;
use crate::routing::Router;

impl Router {
    /// Decides whether a request that has failed under the catalog `epoch` runs again: `Ok` if the refusal depends
    /// on the catalog, and this node now has a newer one. A forwarded request needs only its sender's catalog.
    ///
    /// # Errors
    ///
    /// `refusal`, if it stands. [`GatewayError::CatalogUnconfirmed`] if it is final, but the catalog may be stale.
    #[boxed_future]
    pub(crate) async fn retry_if_stale(
        &self,
        refusal: GatewayError,
        epoch: u64,
        context: &Context,
    ) -> Result<(), GatewayError> {
        if !refusal.depends_on_catalog() {
            return Err(refusal);
        }
        let is_current = match context.forwarded.filter(|sender| sender.catalog_epoch > 0) {
            Some(sender) if sender.catalog_epoch <= epoch => true,
            Some(sender) => {
                let source = Some(sender.from);
                self.node.await_catalog(sender.catalog_epoch, source, context.deadline).await;
                self.node.catalog().epoch() >= sender.catalog_epoch
            }
            None => self.node.confirmed_catalog(context.deadline).await.is_some(),
        };
        if self.node.catalog().epoch() > epoch && !context.is_expired() {
            probe!("catalog: request retried under a newer catalog");
            Ok(())
        } else if refusal.code() == Code::Unavailable
            || is_current && self.node.catalog().epoch() == epoch
        {
            Err(refusal)
        } else {
            Err(GatewayError::CatalogUnconfirmed { epoch, refusal: Box::new(refusal) })
        }
    }

    /// Decides whether a request runs again that has failed while only the replicas of the catalog `opened` were open,
    /// as just after a keyspace was created: `Ok` once this node has opened those of a newer one.
    ///
    /// # Errors
    ///
    /// `refusal`, if it has not done so in time.
    #[boxed_future]
    pub(crate) async fn retry_if_opened(
        &self,
        refusal: GatewayError,
        opened: u64,
        context: &Context,
    ) -> Result<(), GatewayError> {
        self.node.await_catalog(opened + 1, None, context.deadline).await;
        if self.node.opened_epoch() > opened && !context.is_expired() {
            Ok(())
        } else {
            Err(refusal)
        }
    }

    /// Returns a catalog that has the keyspace `name`.
    ///
    /// # Errors
    ///
    /// `KEYSPACE_NOT_FOUND`; `NO_LEADER` if this node cannot tell whether the keyspace exists.
    pub async fn catalog_with(
        &self,
        name: &str,
        deadline: Instant,
    ) -> Result<Arc<CatalogView>, GatewayError> {
        self.require_keyspace(name, &Context::new(Instant::now(), deadline)).await
    }

    /// Like [`Router::catalog_with`], for a request that may have been forwarded.
    pub(crate) async fn require_keyspace(
        &self,
        name: &str,
        context: &Context,
    ) -> Result<Arc<CatalogView>, GatewayError> {
        loop {
            let catalog = self.node.catalog();
            let Some(refusal) = any_keyspace(&catalog, name).err() else { return Ok(catalog) };
            self.retry_if_stale(refusal, catalog.epoch(), context).await?;
        }
    }
}
