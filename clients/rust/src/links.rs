//! Creates, alters, lists and drops links to other clusters.

use quorate_proto::v1;
use quorate_proto::v1::link_step_request::Step;

use crate::admin::{Admin, RetryPolicy};
use crate::error::ClientError;

impl Admin {
    /// Links a keyspace to the keyspace of the same name in another cluster, creating it here if
    /// necessary. Replication continues in the background.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; reason `FIELD_INVALID` if the other cluster does not respond or the two
    /// keyspaces are incompatible.
    pub async fn create_link(
        &self,
        request: v1::CreateLinkRequest,
    ) -> Result<v1::Link, ClientError> {
        let response = self.call(RetryPolicy::IfNotApplied, request, async |mut admin, request| {
            admin.create_link(request).await
        });
        response.await?.link.ok_or_else(|| ClientError::malformed("a link"))
    }

    /// Gives a link new endpoints of the other cluster. The link keeps its progress.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; reason `FIELD_INVALID` if this cluster does not run the link, or the
    /// endpoints do not serve the linked keyspace.
    pub async fn alter_link(&self, request: v1::AlterLinkRequest) -> Result<v1::Link, ClientError> {
        let response =
            self.call(RetryPolicy::IdempotentChange, request, async |mut admin, request| {
                admin.alter_link(request).await
            });
        response.await?.link.ok_or_else(|| ClientError::malformed("a link"))
    }

    /// Lists all links and their progress.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn list_links(&self) -> Result<Vec<v1::LinkStatus>, ClientError> {
        let response =
            self.call(RetryPolicy::Always, v1::ListLinksRequest {}, async |mut admin, request| {
                admin.list_links(request).await
            });
        Ok(response.await?.links)
    }

    /// Drops a link, or promotes a read-only copy. The keys are kept.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; reason `FIELD_INVALID` if the link does not exist or the copy is
    /// incomplete.
    pub async fn drop_link(
        &self,
        request: v1::DropLinkRequest,
    ) -> Result<v1::DropLinkResponse, ClientError> {
        self.call(RetryPolicy::IfNotApplied, request, async |mut admin, request| {
            admin.drop_link(request).await
        })
        .await
    }

    /// Sends one replication step from the cluster that drives a link to the other cluster.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    #[doc(hidden)]
    pub async fn link_step(
        &self,
        request: v1::LinkStepRequest,
    ) -> Result<v1::LinkStepResponse, ClientError> {
        let policy = match request.step {
            Some(Step::Write(_)) => RetryPolicy::IfNotApplied,
            Some(_) | None => RetryPolicy::Always,
        };
        self.call(policy, request, async |mut admin, request| admin.link_step(request).await).await
    }
}
