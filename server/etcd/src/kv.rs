//! `etcdserverpb.KV`. The other etcd services use these operations too.

use prost::Message;
use quorate_gateway::request::request_ids::command_without_id;
use quorate_proto::etcd::etcdserverpb::kv_server::Kv;
use quorate_proto::etcd::etcdserverpb::response_op::Response as Done;
use quorate_proto::etcd::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use quorate_proto::internal::etcd_answer::Answer;
use quorate_proto::internal::etcd_call::Call;
use quorate_proto::internal::etcd_command::Request as Change;
use quorate_proto::internal::{Command, EtcdCommand, command};
use quorate_raft::machine::etcd::ETCD_LIMITS;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::pages::{Page, Pages, is_streamable};
use super::reader::{PAGE_BYTES, PAGE_ROWS};
use super::schemas;
use super::steps::StepDeadlines;
use super::streams::{ResponseStream, Sender, spawn_stream};
use super::{
    EtcdStore, ReplicaReply, deadline_of, find_keyspace, prefix, unexpected_outcome, validate,
};
use crate::admission::admit_etcd;

impl EtcdStore {
    /// Reads keys.
    ///
    /// # Errors
    ///
    /// The errors of etcd's `Range`.
    pub(crate) async fn range(
        &self,
        request: RangeRequest,
        deadline: Instant,
    ) -> Result<RangeResponse, Status> {
        validate::range(&request)?;
        if !request.range_end.is_empty() && !request.count_only && !self.has_replica()? {
            return self.range_remote(request, deadline).await;
        }
        let mut response = self.read(Call::Range(request), deadline).await?;
        self.reserve_range_response(&mut response)?;
        Ok(response)
    }

    /// Whether this node has a replica of the keyspace's range.
    fn has_replica(&self) -> Result<bool, Status> {
        let catalog = self.gateway.node().catalog();
        let (_, range) = find_keyspace(&catalog, &self.keyspace)?;
        Ok(self.gateway.node().group(range.id).is_some())
    }

    /// Runs a read on a replica.
    pub(super) async fn read(
        &self,
        call: Call,
        deadline: Instant,
    ) -> Result<RangeResponse, Status> {
        let reply = self.call(call, deadline).await?;
        match self.extract_response(reply)? {
            (Some(Done::ResponseRange(response)), _) => Ok(response),
            _ => Err(unexpected_outcome()),
        }
    }

    /// Writes a key.
    ///
    /// # Errors
    ///
    /// The errors of etcd's `Put`.
    pub(crate) async fn put(
        &self,
        request: PutRequest,
        deadline: Instant,
    ) -> Result<PutResponse, Status> {
        validate::put(&request)?;
        validate::size(&request)?;
        self.check_schemas(deadline, |checker| schemas::put(checker, &request)).await?;
        match self.change(Change::Put(request), deadline).await? {
            (Some(Done::ResponsePut(response)), _) => Ok(response),
            _ => Err(unexpected_outcome()),
        }
    }

    /// Deletes keys.
    ///
    /// # Errors
    ///
    /// The errors of etcd's `DeleteRange`.
    pub(crate) async fn delete_range(
        &self,
        request: DeleteRangeRequest,
        deadline: Instant,
    ) -> Result<DeleteRangeResponse, Status> {
        validate::delete_range(&request)?;
        validate::size(&request)?;
        match self.change(Change::DeleteRange(request), deadline).await? {
            (Some(Done::ResponseDeleteRange(response)), _) => Ok(response),
            _ => Err(unexpected_outcome()),
        }
    }

    /// Runs a transaction.
    ///
    /// # Errors
    ///
    /// The errors of etcd's `Txn`.
    pub(crate) async fn txn(
        &self,
        request: TxnRequest,
        deadline: Instant,
    ) -> Result<TxnResponse, Status> {
        validate::txn(&request)?;
        validate::size(&request)?;
        self.check_schemas(deadline, |checker| schemas::txn(checker, &request)).await?;
        match self.change(Change::Txn(request), deadline).await? {
            (Some(Done::ResponseTxn(response)), _) => Ok(response),
            _ => Err(unexpected_outcome()),
        }
    }

    async fn compact(
        &self,
        request: CompactionRequest,
        deadline: Instant,
    ) -> Result<CompactionResponse, Status> {
        let (_, header) = self.change(Change::Compact(request), deadline).await?;
        Ok(CompactionResponse { header: Some(header) })
    }

    async fn change(
        &self,
        request: Change,
        deadline: Instant,
    ) -> Result<(Option<Done>, super::ResponseHeader), Status> {
        self.authorize_leased_keys(&request, deadline).await?;
        let operation = {
            let catalog = self.gateway.node().catalog();
            command::Operation::Etcd(EtcdCommand {
                prefix: prefix(find_keyspace(&catalog, &self.keyspace)?.0),
                compacts_fully: matches!(request, Change::Compact(_)),
                request: Some(request),
                limits: Some(ETCD_LIMITS),
            })
        };
        let reply = self.propose(operation, deadline).await?;
        let (mut response, header) = self.extract_response(reply)?;
        if let Some(response) = &mut response {
            self.reserve_response_memory(response)?;
        }
        Ok((response, header))
    }

    /// Commits an operation through the range's log, unless an alarm blocks it or it only reads.
    pub(super) async fn propose(
        &self,
        operation: command::Operation,
        deadline: Instant,
    ) -> Result<ReplicaReply, Status> {
        self.check_alarms(&operation)?;
        let command = Command { author: self.author.0, ..command_without_id(operation) };
        self.call(Call::Command(command), deadline).await
    }

    /// Extracts the response and fills in its header. As in etcd, only the outermost message gets a complete
    /// header.
    fn extract_response(
        &self,
        reply: ReplicaReply,
    ) -> Result<(Option<Done>, super::ResponseHeader), Status> {
        let Some(Answer::Done(operation)) = reply.answer else {
            return Err(unexpected_outcome());
        };
        let full_header = self.header(reply.revision, reply.term);
        let mut response = operation.response;
        let header = match &mut response {
            Some(Done::ResponseRange(response)) => &mut response.header,
            Some(Done::ResponsePut(response)) => &mut response.header,
            Some(Done::ResponseDeleteRange(response)) => &mut response.header,
            Some(Done::ResponseTxn(response)) => &mut response.header,
            None => return Ok((None, full_header)),
        };
        // Keep the response's own revision: the store may have advanced since.
        let revision = header.as_ref().map_or(full_header.revision, |header| header.revision);
        *header = Some(super::ResponseHeader { revision, ..full_header });
        Ok((response, full_header))
    }

    /// Streams a range in pages. Each page is read only after the previous one has been sent, unless the rows
    /// must be sorted or filtered.
    async fn stream_range(
        self,
        request: RangeRequest,
        steps: StepDeadlines,
        parts: Sender<RangeStreamResponse>,
    ) -> Result<(), Status> {
        if !is_streamable(&request) {
            send_in_parts(self.range(request, steps.next()).await?, parts).await;
            return Ok(());
        }
        let _admitted = admit_etcd(&self.gateway, request.encoded_len(), true)?;
        let mut pages = Pages::new(request);
        while let Some(Page { response, is_last }) = pages.next(&self, steps).await? {
            let part = if is_last {
                response
            } else {
                // Only the last page carries the fields that describe the whole result.
                RangeResponse { kvs: response.kvs, ..RangeResponse::default() }
            };
            let range_response = Some(part);
            if parts.send(Ok(RangeStreamResponse { range_response })).await.is_err() {
                return Ok(());
            }
        }
        Ok(())
    }
}

/// Streams a complete response, in parts of the size of a page.
async fn send_in_parts(mut whole: RangeResponse, parts: Sender<RangeStreamResponse>) {
    // The first key holds the reservation for the memory of all rows.
    let _reservation = whole.kvs.first().map(|row| row.key.clone());
    let part = |part| Ok(RangeStreamResponse { range_response: Some(part) });
    let mut bytes = 0;
    for row in std::mem::take(&mut whole.kvs) {
        if bytes >= PAGE_BYTES || whole.kvs.len() >= PAGE_ROWS {
            let kvs = std::mem::take(&mut whole.kvs);
            if parts.send(part(RangeResponse { kvs, ..RangeResponse::default() })).await.is_err() {
                return;
            }
            bytes = 0;
        }
        bytes += row.key.len() + row.value.len();
        whole.kvs.push(row);
    }
    // The client may have disconnected.
    let _ = parts.send(part(whole)).await;
}

/// The implementation of etcd's `KV` service.
#[derive(Clone, Debug)]
pub(super) struct KvService(pub(super) EtcdStore);

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        self.0.authorize(&request)?;
        let deadline = deadline_of(request.metadata())?;
        let response = self.0.range(request.into_inner(), deadline).await?;
        Ok(Response::new(response))
    }

    type RangeStreamStream = ResponseStream<RangeStreamResponse>;

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        self.0.authorize(&request)?;
        let steps = StepDeadlines::from_metadata(request.metadata())?;
        let request = request.into_inner();
        validate::range(&request)?;
        let store = self.0.clone();
        Ok(Response::new(spawn_stream(move |parts| store.stream_range(request, steps, parts))))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let store = self.0.authorize_change(&request)?;
        let deadline = deadline_of(request.metadata())?;
        let response = store.put(request.into_inner(), deadline).await?;
        Ok(Response::new(response))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let store = self.0.authorize_change(&request)?;
        let deadline = deadline_of(request.metadata())?;
        let response = store.delete_range(request.into_inner(), deadline).await?;
        Ok(Response::new(response))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let store = self.0.authorize_change(&request)?;
        let deadline = deadline_of(request.metadata())?;
        let response = store.txn(request.into_inner(), deadline).await?;
        Ok(Response::new(response))
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let deadline = deadline_of(request.metadata())?;
        let response = self.0.compact(request.into_inner(), deadline).await?;
        Ok(Response::new(response))
    }
}
