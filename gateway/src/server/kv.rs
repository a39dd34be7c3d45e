//! The `Kv` gRPC service: a thin adapter over the gateway.

use futures::Stream;
use quorate_proto::v1::kv_server::Kv;
use quorate_proto::v1::{self, pipeline_request::Request};
use tonic::{Response, Status, Streaming};

use crate::access::Principal;
use crate::gateway::Gateway;
use crate::server::pipeline::{self, ResponseStream};
use crate::server::unary::unary;

/// The `Kv` service of one node.
#[derive(Clone, Debug)]
pub struct KvService {
    gateway: Gateway,
}

impl KvService {
    /// Creates the service for a gateway.
    pub fn new(gateway: Gateway) -> KvService {
        KvService { gateway }
    }

    /// Runs a pipeline over an in-process stream of requests, without permission checks.
    pub fn run_pipeline<Requests>(&self, requests: Requests) -> ResponseStream
    where
        Requests: Stream<Item = Result<v1::PipelineRequest, Status>> + Send + Unpin + 'static,
    {
        pipeline::run(self.gateway.clone(), Principal::PROCESS, requests)
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn get(
        &self,
        request: tonic::Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        unary(&self.gateway, request, Request::Get).await
    }

    async fn put(
        &self,
        request: tonic::Request<v1::PutRequest>,
    ) -> Result<Response<v1::PutResponse>, Status> {
        unary(&self.gateway, request, Request::Put).await
    }

    async fn delete(
        &self,
        request: tonic::Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        unary(&self.gateway, request, Request::Delete).await
    }

    async fn scan(
        &self,
        request: tonic::Request<v1::ScanRequest>,
    ) -> Result<Response<v1::ScanResponse>, Status> {
        unary(&self.gateway, request, Request::Scan).await
    }

    async fn query(
        &self,
        request: tonic::Request<v1::QueryRequest>,
    ) -> Result<Response<v1::QueryResponse>, Status> {
        unary(&self.gateway, request, Request::Query).await
    }

    async fn aggregate(
        &self,
        request: tonic::Request<v1::AggregateRequest>,
    ) -> Result<Response<v1::AggregateResponse>, Status> {
        unary(&self.gateway, request, Request::Aggregate).await
    }

    async fn batch(
        &self,
        request: tonic::Request<v1::BatchRequest>,
    ) -> Result<Response<v1::BatchResponse>, Status> {
        unary(&self.gateway, request, Request::Batch).await
    }

    async fn compare_and_set(
        &self,
        request: tonic::Request<v1::CompareAndSetRequest>,
    ) -> Result<Response<v1::CompareAndSetResponse>, Status> {
        unary(&self.gateway, request, Request::CompareAndSet).await
    }

    async fn touch(
        &self,
        request: tonic::Request<v1::TouchRequest>,
    ) -> Result<Response<v1::TouchResponse>, Status> {
        unary(&self.gateway, request, Request::Touch).await
    }

    async fn txn(
        &self,
        request: tonic::Request<v1::TxnRequest>,
    ) -> Result<Response<v1::TxnResponse>, Status> {
        unary(&self.gateway, request, Request::Txn).await
    }

    async fn update(
        &self,
        request: tonic::Request<v1::UpdateRequest>,
    ) -> Result<Response<v1::UpdateResponse>, Status> {
        unary(&self.gateway, request, Request::Update).await
    }

    async fn history(
        &self,
        request: tonic::Request<v1::HistoryRequest>,
    ) -> Result<Response<v1::HistoryResponse>, Status> {
        unary(&self.gateway, request, Request::History).await
    }

    async fn outcome(
        &self,
        request: tonic::Request<v1::OutcomeRequest>,
    ) -> Result<Response<v1::OutcomeResponse>, Status> {
        unary(&self.gateway, request, Request::Outcome).await
    }

    async fn await_converged(
        &self,
        request: tonic::Request<v1::AwaitConvergedRequest>,
    ) -> Result<Response<v1::AwaitConvergedResponse>, Status> {
        unary(&self.gateway, request, Request::AwaitConverged).await
    }

    type PipelineStream = ResponseStream;

    async fn pipeline(
        &self,
        request: tonic::Request<Streaming<v1::PipelineRequest>>,
    ) -> Result<Response<ResponseStream>, Status> {
        let principal = Principal::from_extensions(request.extensions()).per_request();
        Ok(Response::new(pipeline::run(self.gateway.clone(), principal, request.into_inner())))
    }
}
