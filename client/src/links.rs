//! Links to other clusters: making, listing and ending them.

use quorate_proto::v1;
use quorate_proto::v1::link_step_request::Step;

use crate::admin::{Admin, Repeat};
use crate::error::ClientError;

impl Admin {
    /// Links a keyspace with the one of its name in another cluster, and makes it here if need be. The cluster
    /// goes on by itself.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; reason `FIELD_INVALID` where the other cluster does not answer, or the two keyspaces
    /// do not fit.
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

    /// All links, and how far each one is.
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

    /// Ends a link, or promotes a copy. The keys stay.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; reason `FIELD_INVALID` where there is no such link, or a copy is not whole.
    pub async fn drop_link(
        &self,
        request: v1::DropLinkRequest,
    ) -> Result<v1::DropLinkResponse, ClientError> {
        self.ask(Repeat::IfUndone, request, async |mut admin, request| {
            admin.drop_link(request).await
        })
        .await
    }

    /// What the cluster that works a link asks of the other one.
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
