//! The admin service of the scripted servers.

use std::pin::Pin;

use futures::Stream;
use quorate_proto::v1;
use quorate_proto::v1::admin_server::Admin;
use tonic::Status;

use super::{LEADER, RANGE, Server};

#[tonic::async_trait]
impl Admin for Server {
    async fn create_keyspace(
        &self,
        request: tonic::Request<v1::CreateKeyspaceRequest>,
    ) -> Result<tonic::Response<v1::CreateKeyspaceResponse>, Status> {
        self.admin("create").await?;
        let request = request.into_inner();
        Ok(tonic::Response::new(v1::CreateKeyspaceResponse {
            keyspace: Some(v1::Keyspace {
                name: request.name,
                id: 9,
                options: request.options,
                ranges: vec![RANGE],
                ..v1::Keyspace::default()
            }),
        }))
    }

    async fn alter_keyspace(
        &self,
        _: tonic::Request<v1::AlterKeyspaceRequest>,
    ) -> Result<tonic::Response<v1::AlterKeyspaceResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn drop_keyspace(
        &self,
        _: tonic::Request<v1::DropKeyspaceRequest>,
    ) -> Result<tonic::Response<v1::DropKeyspaceResponse>, Status> {
        self.admin("drop").await?;
        Ok(tonic::Response::new(v1::DropKeyspaceResponse {}))
    }

    async fn list_keyspaces(
        &self,
        _: tonic::Request<v1::ListKeyspacesRequest>,
    ) -> Result<tonic::Response<v1::ListKeyspacesResponse>, Status> {
        self.admin("list").await?;
        Ok(tonic::Response::new(v1::ListKeyspacesResponse {
            keyspaces: vec![v1::Keyspace {
                name: "default".to_owned(),
                id: 1,
                options: Some(v1::KeyspaceOptions {
                    partitioning: "ordered".to_owned(),
                    ..v1::KeyspaceOptions::default()
                }),
                ranges: vec![RANGE],
                ..v1::Keyspace::default()
            }],
        }))
    }

    async fn create_link(
        &self,
        _: tonic::Request<v1::CreateLinkRequest>,
    ) -> Result<tonic::Response<v1::CreateLinkResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn alter_link(
        &self,
        _: tonic::Request<v1::AlterLinkRequest>,
    ) -> Result<tonic::Response<v1::AlterLinkResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn list_links(
        &self,
        _: tonic::Request<v1::ListLinksRequest>,
    ) -> Result<tonic::Response<v1::ListLinksResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn drop_link(
        &self,
        _: tonic::Request<v1::DropLinkRequest>,
    ) -> Result<tonic::Response<v1::DropLinkResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn link_step(
        &self,
        _: tonic::Request<v1::LinkStepRequest>,
    ) -> Result<tonic::Response<v1::LinkStepResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn create_index(
        &self,
        _: tonic::Request<v1::CreateIndexRequest>,
    ) -> Result<tonic::Response<v1::CreateIndexResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn drop_index(
        &self,
        _: tonic::Request<v1::DropIndexRequest>,
    ) -> Result<tonic::Response<v1::DropIndexResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn list_indexes(
        &self,
        _: tonic::Request<v1::ListIndexesRequest>,
    ) -> Result<tonic::Response<v1::ListIndexesResponse>, Status> {
        Err(Status::unimplemented("not scripted"))
    }

    async fn status(
        &self,
        _: tonic::Request<v1::StatusRequest>,
    ) -> Result<tonic::Response<v1::StatusResponse>, Status> {
        self.admin("status").await?;
        let id = self.index as u64 + 1;
        let region = self.shared.state.lock().regions.get(self.index).copied().unwrap_or_default();
        Ok(tonic::Response::new(v1::StatusResponse {
            answered_by: id,
            nodes: vec![v1::NodeStatus { id, region: region.to_owned(), ..Default::default() }],
            ..v1::StatusResponse::default()
        }))
    }

    async fn advise(
        &self,
        _: tonic::Request<v1::AdviseRequest>,
    ) -> Result<tonic::Response<v1::AdviseResponse>, Status> {
        self.admin("advise").await?;
        Ok(tonic::Response::new(v1::AdviseResponse::default()))
    }

    async fn ranges(
        &self,
        _: tonic::Request<v1::RangesRequest>,
    ) -> Result<tonic::Response<v1::RangesResponse>, Status> {
        self.admin("ranges").await?;
        Ok(tonic::Response::new(v1::RangesResponse {
            ranges: vec![v1::RangeStatus {
                id: RANGE,
                leader: LEADER,
                ..v1::RangeStatus::default()
            }],
        }))
    }

    async fn ring(
        &self,
        _: tonic::Request<v1::RingRequest>,
    ) -> Result<tonic::Response<v1::RingResponse>, Status> {
        self.admin("ring").await?;
        Ok(tonic::Response::new(v1::RingResponse::default()))
    }

    async fn explain(
        &self,
        _: tonic::Request<v1::ExplainRequest>,
    ) -> Result<tonic::Response<v1::ExplainResponse>, Status> {
        self.admin("explain").await?;
        Ok(tonic::Response::new(v1::ExplainResponse::default()))
    }

    async fn hand_over(
        &self,
        _: tonic::Request<v1::HandOverRequest>,
    ) -> Result<tonic::Response<v1::HandOverResponse>, Status> {
        self.admin("hand over").await?;
        Ok(tonic::Response::new(v1::HandOverResponse::default()))
    }

    type RepairStream = Pin<Box<dyn Stream<Item = Result<v1::RepairProgress, Status>> + Send>>;

    async fn repair(
        &self,
        _: tonic::Request<v1::RepairRequest>,
    ) -> Result<tonic::Response<Self::RepairStream>, Status> {
        self.admin("repair").await?;
        let step =
            v1::RepairProgress { ranges_total: 1, ranges_done: 1, ..v1::RepairProgress::default() };
        let steps = futures::stream::iter([Ok(step)]);
        Ok(tonic::Response::new(Box::pin(steps)))
    }

    async fn move_range(
        &self,
        _: tonic::Request<v1::MoveRangeRequest>,
    ) -> Result<tonic::Response<v1::MoveRangeResponse>, Status> {
        self.admin("move").await?;
        Ok(tonic::Response::new(v1::MoveRangeResponse::default()))
    }

    async fn split_range(
        &self,
        _: tonic::Request<v1::SplitRangeRequest>,
    ) -> Result<tonic::Response<v1::SplitRangeResponse>, Status> {
        self.admin("split").await?;
        Ok(tonic::Response::new(v1::SplitRangeResponse::default()))
    }

    async fn merge_range(
        &self,
        _: tonic::Request<v1::MergeRangeRequest>,
    ) -> Result<tonic::Response<v1::MergeRangeResponse>, Status> {
        self.admin("split").await?;
        Ok(tonic::Response::new(v1::MergeRangeResponse::default()))
    }

    async fn recover_ranges(
        &self,
        _: tonic::Request<v1::RecoverRangesRequest>,
    ) -> Result<tonic::Response<v1::RecoverRangesResponse>, Status> {
        Err(Status::unimplemented("recover_ranges"))
    }

    async fn pause_rebuilds(
        &self,
        _: tonic::Request<v1::PauseRebuildsRequest>,
    ) -> Result<tonic::Response<v1::PauseRebuildsResponse>, Status> {
        Err(Status::unimplemented("pause_rebuilds"))
    }

    async fn drain_node(
        &self,
        _: tonic::Request<v1::DrainNodeRequest>,
    ) -> Result<tonic::Response<v1::DrainNodeResponse>, Status> {
        self.admin("drain").await?;
        Ok(tonic::Response::new(v1::DrainNodeResponse::default()))
    }

    async fn secret_keys(
        &self,
        _: tonic::Request<v1::SecretKeysRequest>,
    ) -> Result<tonic::Response<v1::SecretKeysResponse>, Status> {
        Err(Status::unimplemented("secret_keys"))
    }

    async fn rewrite_secrets(
        &self,
        _: tonic::Request<v1::RewriteSecretsRequest>,
    ) -> Result<tonic::Response<v1::RewriteSecretsResponse>, Status> {
        Err(Status::unimplemented("rewrite_secrets"))
    }

    async fn finish_upgrade(
        &self,
        _: tonic::Request<v1::FinishUpgradeRequest>,
    ) -> Result<tonic::Response<v1::FinishUpgradeResponse>, Status> {
        self.admin("finish").await?;
        Ok(tonic::Response::new(v1::FinishUpgradeResponse::default()))
    }

    async fn remove_node(
        &self,
        _: tonic::Request<v1::RemoveNodeRequest>,
    ) -> Result<tonic::Response<v1::RemoveNodeResponse>, Status> {
        self.admin("remove").await?;
        Ok(tonic::Response::new(v1::RemoveNodeResponse::default()))
    }

    type ReplaceNodeStream =
        Pin<Box<dyn Stream<Item = Result<v1::ReplaceNodeProgress, Status>> + Send>>;

    async fn replace_node(
        &self,
        _: tonic::Request<v1::ReplaceNodeRequest>,
    ) -> Result<tonic::Response<Self::ReplaceNodeStream>, Status> {
        self.admin("replace").await?;
        let steps = [1, 2].map(|done| {
            Ok(v1::ReplaceNodeProgress {
                with: 4,
                ranges_total: 2,
                ranges_done: done,
                step: "moving".to_owned(),
            })
        });
        Ok(tonic::Response::new(Box::pin(futures::stream::iter(steps))))
    }
}
