//! Creates, lists and drops links to other clusters.

use quorate_proto::v1;
use quorate_proto::v1::link_step_request::Step;

use crate::admin::{Admin, Repeat};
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
        let answer = self.ask(Repeat::IfUndone, request, async |mut admin, request| {
            admin.create_link(request).await
        });
        answer
            .await?
            .link
            .ok_or_else(|| ClientError::malformed("a link"))
    }

    /// Lists all links and their progress.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn list_links(&self) -> Result<Vec<v1::LinkStatus>, ClientError> {
        let answer = self.ask(
            Repeat::Freely,
            v1::ListLinksRequest {},
            async |mut admin, request| admin.list_links(request).await,
        );
        Ok(answer.await?.links)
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
        self.ask(Repeat::IfUndone, request, async |mut admin, request| {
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
        let repeat = match request.step {
            Some(Step::Write(_)) => Repeat::IfUndone,
            Some(_) | None => Repeat::Freely,
        };
        self.ask(repeat, request, async |mut admin, request| {
            admin.link_step(request).await
        })
        .await
    }
}
