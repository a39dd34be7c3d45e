//! `etcdserverpb.Cluster`: lists the members. Membership changes are not supported.

use quorate_proto::etcd::etcdserverpb::cluster_server::Cluster;
use quorate_proto::etcd::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse,
};
use quorate_proto::internal::EtcdLook;
use quorate_proto::v1;
use tonic::{Request, Response, Status};

use super::refusals::not_served;
use super::{EtcdStore, deadline_of};

/// The implementation of etcd's `Cluster` service.
#[derive(Clone, Debug)]
pub(super) struct ClusterService(pub(super) EtcdStore);

/// Converts a node's status to an etcd member.
fn member(scheme: &str, node: v1::NodeStatus) -> Member {
    let url = |address: String| {
        if address.is_empty() {
            Vec::new()
        } else {
            vec![format!("{scheme}://{address}")]
        }
    };
    Member {
        id: node.id,
        name: format!("node-{}", node.id),
        peer_ur_ls: url(node.endpoint),
        client_ur_ls: url(node.etcd),
        is_learner: false,
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        let deadline = deadline_of(request.metadata())?;
        let look = EtcdLook {
            linearizable: request.into_inner().linearizable,
            ..EtcdLook::default()
        };
        let (answered, _) = self.0.look(look, deadline).await?;
        let nodes = self.0.gateway.boxed().status().await.nodes.into_iter();
        Ok(Response::new(MemberListResponse {
            header: Some(self.0.header(answered.revision, answered.term)),
            members: nodes.map(|node| member(self.0.scheme, node)).collect(),
        }))
    }

    async fn member_add(
        &self,
        _: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        Err(not_served("MemberAdd"))
    }

    async fn member_remove(
        &self,
        _: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        Err(not_served("MemberRemove"))
    }

    async fn member_update(
        &self,
        _: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        Err(not_served("MemberUpdate"))
    }

    async fn member_promote(
        &self,
        _: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        Err(not_served("MemberPromote"))
    }
}
