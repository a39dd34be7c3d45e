//! The `Admin` gRPC service: a thin adapter over [`Admin`](super::Admin) and links.

use std::pin::Pin;

use futures::Stream;
use quorate_gateway::Gateway;
use quorate_gateway::access::{Principal, RequiresPermissions};
use quorate_gateway::request::errors::GatewayError;
use quorate_gateway::request::fields::default_keyspace;
use quorate_proto::v1;
use quorate_proto::v1::admin_server;
use quorate_raft::{ReplaceError, ReplaceStep, UpdateError};
use quorate_types::NodeId;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::admin::Administer;
use crate::deadline::deadline_of;
use crate::links::{alter_link, create_link, drop_link, link_step, list_links};

/// Maximum number of progress messages of a node replacement that are buffered for the client.
const REPLACE_STEPS_MAX: usize = 64;

/// The `Admin` service of one node.
#[derive(Clone, Debug)]
pub struct AdminService {
    gateway: Gateway,
}

impl AdminService {
    /// Creates the service for a gateway.
    pub fn new(gateway: Gateway) -> AdminService {
        AdminService { gateway }
    }
}

impl AdminService {
    /// Checks the caller's permissions for a request, before any work is done.
    fn permit<T: RequiresPermissions>(&self, request: &Request<T>) -> Result<(), GatewayError> {
        let principal = Principal::from_extensions(request.extensions());
        self.gateway.authorizer().authorize(&principal, request.get_ref())
    }

    /// Like `permit`, and checks that the keyspace exists, unless its `name` is empty.
    async fn permit_in<T: RequiresPermissions + Sync>(
        &self,
        name: &str,
        request: &Request<T>,
    ) -> Result<(), Status> {
        self.permit(request)?;
        if !name.is_empty() {
            self.gateway.router().catalog_with(name, deadline_of(request)?).await?;
        }
        // Check again, because the catalog may have been refreshed.
        Ok(self.permit(request)?)
    }
}

#[tonic::async_trait]
impl admin_server::Admin for AdminService {
    async fn create_keyspace(
        &self,
        request: Request<v1::CreateKeyspaceRequest>,
    ) -> Result<Response<v1::CreateKeyspaceResponse>, Status> {
        self.permit(&request)?;
        let deadline = deadline_of(&request)?;
        let response = self.gateway.admin().create_keyspace(request.into_inner(), deadline).await?;
        Ok(Response::new(response))
    }

    async fn alter_keyspace(
        &self,
        request: Request<v1::AlterKeyspaceRequest>,
    ) -> Result<Response<v1::AlterKeyspaceResponse>, Status> {
        self.permit(&request)?;
        let deadline = deadline_of(&request)?;
        let response = self.gateway.admin().alter_keyspace(request.into_inner(), deadline).await?;
        Ok(Response::new(response))
    }

    async fn drop_keyspace(
        &self,
        request: Request<v1::DropKeyspaceRequest>,
    ) -> Result<Response<v1::DropKeyspaceResponse>, Status> {
        self.permit(&request)?;
        let deadline = deadline_of(&request)?;
        let response = self.gateway.admin().drop_keyspace(request.into_inner(), deadline).await?;
        Ok(Response::new(response))
    }

    async fn list_keyspaces(
        &self,
        request: Request<v1::ListKeyspacesRequest>,
    ) -> Result<Response<v1::ListKeyspacesResponse>, Status> {
        let principal = Principal::from_extensions(request.extensions());
        let deadline = deadline_of(&request)?;
        let listed =
            self.gateway.admin().visible_keyspaces(&principal, request.get_ref(), deadline);
        let listed = listed.await?;
        Ok(Response::new(listed))
    }

    async fn create_index(
        &self,
        mut request: Request<v1::CreateIndexRequest>,
    ) -> Result<Response<v1::CreateIndexResponse>, Status> {
        default_keyspace(&mut request.get_mut().keyspace);
        self.permit(&request)?;
        let deadline = deadline_of(&request)?;
        let response = self.gateway.admin().create_index(request.into_inner(), deadline);
        Ok(Response::new(response.await?))
    }

    async fn drop_index(
        &self,
        mut request: Request<v1::DropIndexRequest>,
    ) -> Result<Response<v1::DropIndexResponse>, Status> {
        default_keyspace(&mut request.get_mut().keyspace);
        self.permit(&request)?;
        let deadline = deadline_of(&request)?;
        let response = self.gateway.admin().drop_index(request.into_inner(), deadline);
        Ok(Response::new(response.await?))
    }

    async fn list_indexes(
        &self,
        mut request: Request<v1::ListIndexesRequest>,
    ) -> Result<Response<v1::ListIndexesResponse>, Status> {
        default_keyspace(&mut request.get_mut().keyspace);
        self.permit(&request)?;
        let deadline = deadline_of(&request)?;
        let response = self.gateway.admin().list_indexes(request.into_inner(), deadline);
        Ok(Response::new(response.await?))
    }

    async fn create_link(
        &self,
        mut request: Request<v1::CreateLinkRequest>,
    ) -> Result<Response<v1::CreateLinkResponse>, Status> {
        default_keyspace(&mut request.get_mut().keyspace);
        let deadline = deadline_of(&request)?;
        let response = create_link(&self.gateway, request.into_inner(), deadline);
        Ok(Response::new(response.await?))
    }

    async fn alter_link(
        &self,
        request: Request<v1::AlterLinkRequest>,
    ) -> Result<Response<v1::AlterLinkResponse>, Status> {
        let response = alter_link(&self.gateway, request.get_ref(), deadline_of(&request)?);
        Ok(Response::new(response.await?))
    }

    async fn list_links(
        &self,
        request: Request<v1::ListLinksRequest>,
    ) -> Result<Response<v1::ListLinksResponse>, Status> {
        let response = list_links(&self.gateway, deadline_of(&request)?);
        Ok(Response::new(response.await?))
    }

    async fn drop_link(
        &self,
        request: Request<v1::DropLinkRequest>,
    ) -> Result<Response<v1::DropLinkResponse>, Status> {
        let response = drop_link(&self.gateway, request.get_ref(), deadline_of(&request)?);
        Ok(Response::new(response.await?))
    }

    async fn link_step(
        &self,
        request: Request<v1::LinkStepRequest>,
    ) -> Result<Response<v1::LinkStepResponse>, Status> {
        self.permit(&request)?;
        let deadline = deadline_of(&request)?;
        let response = link_step(&self.gateway, request.into_inner(), deadline);
        Ok(Response::new(response.await?))
    }

    async fn status(
        &self,
        request: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::StatusResponse>, Status> {
        let principal = Principal::from_extensions(request.extensions());
        Ok(Response::new(self.gateway.admin().status_for(&principal).await))
    }

    async fn advise(
        &self,
        request: Request<v1::AdviseRequest>,
    ) -> Result<Response<v1::AdviseResponse>, Status> {
        let principal = Principal::from_extensions(request.extensions());
        Ok(Response::new(self.gateway.admin().overview(&principal).await.advice))
    }

    async fn ranges(
        &self,
        request: Request<v1::RangesRequest>,
    ) -> Result<Response<v1::RangesResponse>, Status> {
        self.permit_in(&request.get_ref().keyspace, &request).await?;
        Ok(Response::new(self.gateway.admin().ranges(request.get_ref()).await?))
    }

    async fn ring(
        &self,
        _request: Request<v1::RingRequest>,
    ) -> Result<Response<v1::RingResponse>, Status> {
        Ok(Response::new(self.gateway.admin().ring()))
    }

    async fn hand_over(
        &self,
        _request: Request<v1::HandOverRequest>,
    ) -> Result<Response<v1::HandOverResponse>, Status> {
        let (led, handed_over) = self.gateway.node().transfer_leaderships().await;
        let count = |ranges: usize| u32::try_from(ranges).unwrap_or(u32::MAX);
        Ok(Response::new(v1::HandOverResponse {
            node: self.gateway.node_id().0,
            led: count(led),
            handed_over: count(handed_over),
        }))
    }

    async fn move_range(
        &self,
        request: Request<v1::MoveRangeRequest>,
    ) -> Result<Response<v1::MoveRangeResponse>, Status> {
        let deadline = deadline_of(&request)?;
        let response = self.gateway.admin().move_range(request.get_ref(), deadline).await?;
        Ok(Response::new(response))
    }

    async fn split_range(
        &self,
        mut request: Request<v1::SplitRangeRequest>,
    ) -> Result<Response<v1::SplitRangeResponse>, Status> {
        default_keyspace(&mut request.get_mut().keyspace);
        self.permit(&request)?;
        let deadline = deadline_of(&request)?;
        let response = self.gateway.admin().split_range(request.get_ref(), deadline).await?;
        Ok(Response::new(response))
    }

    async fn merge_range(
        &self,
        mut request: Request<v1::MergeRangeRequest>,
    ) -> Result<Response<v1::MergeRangeResponse>, Status> {
        default_keyspace(&mut request.get_mut().keyspace);
        self.permit(&request)?;
        let deadline = deadline_of(&request)?;
        let response = self.gateway.admin().merge_range(request.get_ref(), deadline).await?;
        Ok(Response::new(response))
    }

    async fn recover_ranges(
        &self,
        request: Request<v1::RecoverRangesRequest>,
    ) -> Result<Response<v1::RecoverRangesResponse>, Status> {
        let deadline = deadline_of(&request)?;
        Ok(Response::new(self.gateway.admin().recover_ranges(request.get_ref(), deadline).await?))
    }

    async fn pause_rebuilds(
        &self,
        request: Request<v1::PauseRebuildsRequest>,
    ) -> Result<Response<v1::PauseRebuildsResponse>, Status> {
        self.gateway.admin().pause_rebuilds(*request.get_ref(), deadline_of(&request)?).await?;
        Ok(Response::new(v1::PauseRebuildsResponse {}))
    }

    async fn drain_node(
        &self,
        request: Request<v1::DrainNodeRequest>,
    ) -> Result<Response<v1::DrainNodeResponse>, Status> {
        let deadline = deadline_of(&request)?;
        let response = self.gateway.admin().drain_node(request.get_ref(), deadline).await?;
        Ok(Response::new(response))
    }

    async fn remove_node(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::RemoveNodeResponse>, Status> {
        let deadline = deadline_of(&request)?;
        let response = self.gateway.admin().remove_node(request.get_ref(), deadline).await?;
        Ok(Response::new(response))
    }

    async fn secret_keys(
        &self,
        request: Request<v1::SecretKeysRequest>,
    ) -> Result<Response<v1::SecretKeysResponse>, Status> {
        let principal = Principal::from_extensions(request.extensions());
        let keys = self.gateway.admin().secret_keys(&principal, deadline_of(&request)?);
        Ok(Response::new(keys.await?))
    }

    async fn rewrite_secrets(
        &self,
        mut request: Request<v1::RewriteSecretsRequest>,
    ) -> Result<Response<v1::RewriteSecretsResponse>, Status> {
        default_keyspace(&mut request.get_mut().keyspace);
        self.permit(&request)?;
        let deadline = deadline_of(&request)?;
        let page =
            crate::secret_rewrite::rewrite_page(&self.gateway, request.into_inner(), deadline);
        Ok(Response::new(page.await?))
    }

    async fn finish_upgrade(
        &self,
        request: Request<v1::FinishUpgradeRequest>,
    ) -> Result<Response<v1::FinishUpgradeResponse>, Status> {
        let deadline = deadline_of(&request)?;
        let version = self.gateway.admin().finish_upgrade(deadline).await?;
        Ok(Response::new(v1::FinishUpgradeResponse { cluster_version: version.0 }))
    }

    async fn explain(
        &self,
        mut request: Request<v1::ExplainRequest>,
    ) -> Result<Response<v1::ExplainResponse>, Status> {
        default_keyspace(&mut request.get_mut().keyspace);
        self.permit_in(&request.get_ref().keyspace, &request).await?;
        let mut response = self.gateway.admin().explain(request.get_ref())?;
        if let Some(key) = &request.get_ref().key {
            response.hot_key = self.gateway.admin().explained_hot_key(key, &response).await;
        }
        Ok(Response::new(response))
    }

    type RepairStream = Pin<Box<dyn Stream<Item = Result<v1::RepairProgress, Status>> + Send>>;

    async fn repair(
        &self,
        request: Request<v1::RepairRequest>,
    ) -> Result<Response<Self::RepairStream>, Status> {
        self.permit(&request)?;
        let ranges = self.gateway.admin().ranges_to_repair(&request.get_ref().keyspace)?;
        let gateway = self.gateway.clone();
        // If the client disconnects, the repair stops before the next range.
        let steps = futures::stream::unfold((gateway, ranges), |(gateway, mut ranges)| async {
            let step = gateway.admin().repair_next(&mut ranges).await?;
            Some((Ok(step), (gateway, ranges)))
        });
        Ok(Response::new(Box::pin(steps)))
    }

    type ReplaceNodeStream =
        Pin<Box<dyn Stream<Item = Result<v1::ReplaceNodeProgress, Status>> + Send>>;

    async fn replace_node(
        &self,
        request: Request<v1::ReplaceNodeRequest>,
    ) -> Result<Response<Self::ReplaceNodeStream>, Status> {
        let request = request.into_inner();
        if request.node == 0 {
            return Err(GatewayError::field("node", "specify the node to replace").into());
        }
        let (failed_node, replacement) = (NodeId(request.node), NodeId(request.with));
        let replacement = (request.with > 0).then_some(replacement);
        let (sender, steps) = mpsc::channel(REPLACE_STEPS_MAX);
        // The replacement continues if the client disconnects, because half of one is useless.
        tokio::spawn(replace(self.gateway.clone(), failed_node, replacement, sender));
        Ok(Response::new(Box::pin(ReceiverStream::new(steps))))
    }
}

async fn replace(
    gateway: Gateway,
    failed_node: NodeId,
    replacement: Option<NodeId>,
    progress_sender: mpsc::Sender<Result<v1::ReplaceNodeProgress, Status>>,
) {
    let (sender, mut steps) = mpsc::channel::<ReplaceStep>(REPLACE_STEPS_MAX);
    let replacing = gateway.node().replace_node(failed_node, replacement, sender);
    tokio::pin!(replacing);
    let mut result = None;
    loop {
        tokio::select! {
            step = steps.recv() => match step {
                // The client may have disconnected.
                Some(step) => { let _ = progress_sender.try_send(Ok(progress(step))); }
                None => break,
            },
            outcome = &mut replacing, if result.is_none() => result = Some(outcome),
        }
        // The call owns the sender, so once it has returned, only the queued steps remain.
        if result.is_some() {
            while let Ok(step) = steps.try_recv() {
                let _ = progress_sender.try_send(Ok(progress(step)));
            }
            break;
        }
    }
    if let Some(Err(error)) = result {
        let _ = progress_sender.send(Err(convert_replace_error(error).into())).await;
    }
}

fn progress(step: ReplaceStep) -> v1::ReplaceNodeProgress {
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    v1::ReplaceNodeProgress {
        with: step.replacement.0,
        ranges_total: count(step.total),
        ranges_done: count(step.done),
        step: step.step,
    }
}

fn convert_replace_error(error: ReplaceError) -> GatewayError {
    match &error {
        ReplaceError::Unknown(_) | ReplaceError::Removed(_) | ReplaceError::Alive(_) => {
            GatewayError::field("node", error.to_string())
        }
        ReplaceError::NoSpare | ReplaceError::Unsuitable(_) => {
            GatewayError::field("with", error.to_string())
        }
        ReplaceError::Catalog(UpdateError::Refused(_)) => {
            GatewayError::Interrupted { what: error.to_string() }
        }
        ReplaceError::Catalog(UpdateError::TimedOut) | ReplaceError::Range { .. } => {
            let message = format!("{error}; run it again to resume");
            GatewayError::Interrupted { what: message }
        }
    }
}
