//! `etcdserverpb.Cluster`: lists the members. Membership changes are not supported.

use quorate_gateway::health::reports::{node_reports, node_statuses};
use quorate_proto::etcd::etcdserverpb::cluster_server::Cluster;
use quorate_proto::etcd::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse,
};
use quorate_proto::internal::EtcdLook;
use quorate_proto::v1;
use tonic::{Request, Response, Status};

use super::unsupported::unsupported;
use super::{EtcdStore, deadline_of};

/// The implementation of etcd's `Cluster` service.
#[derive(Clone, Debug)]
pub(super) struct ClusterService(pub(super) EtcdStore);

/// Converts a node's status to an etcd member.
fn member(scheme: &str, node: v1::NodeStatus) -> Member {
    let url = |address: String| {
        if address.is_empty() { Vec::new() } else { vec![format!("{scheme}://{address}")] }
    };
    Member {
        id: node.id,
        name: format!("node-{}", node.id),
        peer_ur_ls: url(node.endpoint),
        client_ur_ls: url(node.etcd),
        // A drained node gives up its replicas, and clients send no requests to a learner.
        is_learner: node.draining,
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        let deadline = deadline_of(request.metadata())?;
        let query =
            EtcdLook { linearizable: request.into_inner().linearizable, ..EtcdLook::default() };
        let (reply, _) = self.0.query_state(query, deadline).await?;
        let local = self.0.gateway.node();
        let nodes = node_statuses(local, &local.catalog(), node_reports(local).await).into_iter();
        Ok(Response::new(MemberListResponse {
            header: Some(self.0.header(reply.revision, reply.term)),
            members: nodes.map(|node| member(self.0.scheme, node)).collect(),
        }))
    }

    async fn member_add(
        &self,
        _: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        Err(unsupported("MemberAdd"))
    }

    async fn member_remove(
        &self,
        _: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        Err(unsupported("MemberRemove"))
    }

    async fn member_update(
        &self,
        _: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        Err(unsupported("MemberUpdate"))
    }

    async fn member_promote(
        &self,
        _: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        Err(unsupported("MemberPromote"))
    }
}
