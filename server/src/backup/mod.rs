//! The `Backup` service. `save` reads all stored data in pages, `restore` loads pages into new keyspaces, and
//! `replica` performs each step on a replica of the range.
//!
//! Backup storage, and which pages make up a point in time, are handled in `quorate-backup`.

mod replica;
mod restore;
pub(crate) mod save;
mod superseded_secrets;

use quorate_cluster::catalog::{CatalogView, KeyspaceView};
use quorate_cluster::history_retention::with_history_retained;
use quorate_gateway::Gateway;
use quorate_gateway::access::Principal;
use quorate_gateway::request::errors::GatewayError;
use quorate_proto::v1::{self, backup_server::Backup};
use tonic::{Request, Response, Status};

pub(crate) use self::replica::{backup_locally, backup_on_any_replica};
use crate::backup::restore::{begin_restore, end_restore, load_rows, restore_users};
use crate::backup::save::{read_rows, settle_range, survey};
use crate::backup::superseded_secrets::encrypt_superseded;
use crate::deadline::deadline_of;

/// One node's implementation of the `Backup` service. The auth middleware has already checked permissions.
pub(crate) struct BackupService(pub(crate) Gateway);

/// Finds a keyspace by name and incarnation, so that a different keyspace with the same name does not match.
fn find_keyspace<'a>(
    catalog: &'a CatalogView,
    reference: Option<&v1::KeyspaceRef>,
) -> Result<&'a KeyspaceView, GatewayError> {
    let v1::KeyspaceRef { name, incarnation } = reference.cloned().unwrap_or_default();
    let found = catalog.keyspace(&name).filter(|found| found.incarnation == incarnation);
    found.ok_or(GatewayError::KeyspaceNotFound { name })
}

#[tonic::async_trait]
impl Backup for BackupService {
    async fn survey(
        &self,
        request: Request<v1::SurveyRequest>,
    ) -> Result<Response<v1::SurveyResponse>, Status> {
        let deadline = deadline_of(&request)?;
        let principal = Principal::from_extensions(request.extensions());
        Ok(Response::new(survey(&self.0, &principal, deadline).await?))
    }

    async fn keep_history(
        &self,
        request: Request<v1::KeepHistoryRequest>,
    ) -> Result<Response<v1::KeepHistoryResponse>, Status> {
        let deadline = deadline_of(&request)?;
        let (request, node) = (request.into_inner(), self.0.node());
        let keep = |base: &_| with_history_retained(base, &request, node.expiry_clock());
        let kept = self.0.boxed().change_topology(deadline, "holder", &keep);
        kept.await?;
        Ok(Response::new(v1::KeepHistoryResponse {}))
    }

    async fn settle(
        &self,
        request: Request<v1::SettleRequest>,
    ) -> Result<Response<v1::SettleResponse>, Status> {
        let deadline = deadline_of(&request)?;
        Ok(Response::new(settle_range(&self.0, request.into_inner(), deadline).await?))
    }

    async fn read_rows(
        &self,
        request: Request<v1::ReadRowsRequest>,
    ) -> Result<Response<v1::SavedPage>, Status> {
        let deadline = deadline_of(&request)?;
        let (request, catalog) = (request.into_inner(), self.0.node().catalog());
        let keyspace = find_keyspace(&catalog, request.keyspace.as_ref())?;
        let mut page = read_rows(&self.0, request, deadline).await?;
        encrypt_superseded(&self.0, keyspace, &mut page, deadline).await?;
        Ok(Response::new(page))
    }

    async fn begin_restore(
        &self,
        request: Request<v1::BeginRestoreRequest>,
    ) -> Result<Response<v1::BeginRestoreResponse>, Status> {
        let deadline = deadline_of(&request)?;
        Ok(Response::new(begin_restore(&self.0, request.into_inner(), deadline).await?))
    }

    async fn load_rows(
        &self,
        request: Request<v1::LoadRowsRequest>,
    ) -> Result<Response<v1::LoadRowsResponse>, Status> {
        let deadline = deadline_of(&request)?;
        Ok(Response::new(load_rows(&self.0, request.into_inner(), deadline).await?))
    }

    async fn end_restore(
        &self,
        request: Request<v1::EndRestoreRequest>,
    ) -> Result<Response<v1::EndRestoreResponse>, Status> {
        let deadline = deadline_of(&request)?;
        Ok(Response::new(end_restore(&self.0, request.into_inner(), deadline).await?))
    }

    async fn restore_users(
        &self,
        request: Request<v1::RestoreUsersRequest>,
    ) -> Result<Response<v1::RestoreUsersResponse>, Status> {
        let deadline = deadline_of(&request)?;
        Ok(Response::new(restore_users(&self.0, request.into_inner(), deadline).await?))
    }
}
