//! Transactions that only read. Any replica serves them like a `Range`, without a log entry.
//!
//! Between nodes they travel as commands.

use futures::FutureExt;
use futures::future::BoxFuture;
use quorate_proto::etcd::etcdserverpb::request_op::Request;
use quorate_proto::etcd::etcdserverpb::response_op::Response;
use quorate_proto::etcd::etcdserverpb::{ResponseHeader, ResponseOp, TxnRequest, TxnResponse};
use quorate_proto::internal::command::Operation;
use quorate_proto::internal::etcd_command::Request as Change;
use quorate_proto::internal::{Command, EtcdCommand};

use super::reader::{ReadFailure, Reader};
use super::unexpected_outcome;

/// A transaction without a put or a delete in any branch.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadOnlyTxn<'a>(&'a TxnRequest);

/// The operations of both branches.
fn operations(txn: &TxnRequest) -> impl Iterator<Item = &Request> {
    txn.success.iter().chain(&txn.failure).flat_map(|operation| &operation.request)
}

fn is_read_only(txn: &TxnRequest) -> bool {
    operations(txn).all(|operation| match operation {
        Request::RequestRange(_) => true,
        Request::RequestTxn(nested) => is_read_only(nested),
        Request::RequestPut(_) | Request::RequestDeleteRange(_) => false,
    })
}

impl<'a> ReadOnlyTxn<'a> {
    pub(super) fn from_command(command: &'a Command) -> Option<ReadOnlyTxn<'a>> {
        ReadOnlyTxn::from_operation(command.operation.as_ref()?)
    }

    pub(super) fn from_operation(operation: &'a Operation) -> Option<ReadOnlyTxn<'a>> {
        let Operation::Etcd(EtcdCommand { request: Some(Change::Txn(txn)), .. }) = operation else {
            return None;
        };
        is_read_only(txn).then_some(ReadOnlyTxn(txn))
    }

    /// Whether all operations are serializable ranges. Unlike in etcd there must be one, because a client that
    /// only compares has not asked for stale data.
    pub(super) fn is_serializable(self) -> bool {
        let is_serializable =
            |it: &Request| matches!(it, Request::RequestRange(it) if it.serializable);
        operations(self.0).next().is_some() && operations(self.0).all(is_serializable)
    }

    /// The highest revision at which one of its own ranges reads, or 0.
    pub(super) fn highest_revision(self) -> i64 {
        let revision = |operation: &Request| match operation {
            Request::RequestRange(range) => range.revision,
            _ => 0,
        };
        operations(self.0).map(revision).max().unwrap_or(0)
    }

    /// Evaluates the compares, and reads the branch that they select.
    pub(super) async fn evaluate(
        self,
        reader: &mut Reader<'_>,
    ) -> Result<TxnResponse, ReadFailure> {
        let response = evaluate(self.0, reader).await?;
        let header = ResponseHeader { revision: reader.revision(), ..ResponseHeader::default() };
        Ok(TxnResponse { header: Some(header), ..response })
    }
}

fn evaluate<'a>(
    txn: &'a TxnRequest,
    reader: &'a mut Reader<'_>,
) -> BoxFuture<'a, Result<TxnResponse, ReadFailure>> {
    async move {
        let mut succeeded = true;
        for compare in &txn.compare {
            succeeded = succeeded && reader.compare(compare).await?;
        }
        let mut responses = Vec::new();
        for operation in if succeeded { &txn.success } else { &txn.failure } {
            let response = match &operation.request {
                Some(Request::RequestRange(range)) => {
                    Response::ResponseRange(reader.range_in_txn(range).await?)
                }
                Some(Request::RequestTxn(nested)) => {
                    Response::ResponseTxn(evaluate(nested, reader).await?)
                }
                _ => return Err(unexpected_outcome().into()),
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        // etcd gives a nested transaction an empty header.
        Ok(TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses })
    }
    .boxed()
}
