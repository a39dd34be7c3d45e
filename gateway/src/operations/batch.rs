//! Batch: many independent operations. The log serves them range by range. At eventual levels, each
//! operation is served as a request of its own.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::StreamExt;
use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::{Effect, boxed_future};
use tokio::sync::Mutex;
use tokio::task::unconstrained;

use crate::causality::row::row_of_get;
use crate::operations::Operations;
use crate::request::budget::{ResponseBudget, omitted_result, part_concurrency};
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace;
use crate::request::response::{OperationResponse, detached, effect_of_batch, is_get};
use crate::request::validate::operation_key;
use crate::request::{consistency, receipt, validate};

/// Maximum number of operations of one batch that run at a time.
const BATCH_CONCURRENCY_MAX: usize = 64;
/// The number of sequence numbers that are reserved for the operations of one batch.
const BATCH_SEQUENCE_STRIDE: u64 = 1 << 16;
/// XORed into the client ID, so that the request IDs of a batch's operations differ from the client's own.
const BATCH_CLIENT_MASK: u64 = 0xba7c_4000_0000_0000;

impl Operations {
    /// Runs many independent operations.
    ///
    /// # Errors
    ///
    /// The request is invalid, or no part of it succeeded. Otherwise each result has its own error. A get
    /// whose value does not fit the response fails with `RESPONSE_TOO_LARGE`; that does not affect writes.
    #[boxed_future]
    pub(crate) async fn batch(
        &self,
        request: v1::BatchRequest,
        context: Context,
    ) -> Result<v1::BatchResponse, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        validate::batch(&request.operations, &keyspace.options)?;
        self.schemas
            .check(&keyspace.options, context.deadline, |checker| {
                checker.operations("operations", &request.operations)
            })
            .await?;
        let (mode, requested_levels) = (keyspace.options.mode, request.consistency.as_ref());
        if consistency::is_eventual(mode, requested_levels) {
            return self.eventual_batch(keyspace, &request, context).await;
        }
        self.strong.batch(keyspace, request, context).await
    }

    /// Runs a batch in the eventual store, each operation independently. Those of one key run in order.
    pub(crate) async fn eventual_batch(
        &self,
        keyspace: &KeyspaceView,
        request: &v1::BatchRequest,
        context: Context,
    ) -> Result<v1::BatchResponse, GatewayError> {
        let session = self.causality.session(keyspace, request.consistency.as_ref())?;
        let clock = self.causality.clock_of_batch(request.request_id.as_ref(), &context)?;
        let mut budget = ResponseBudget::new(&self.admission);
        let is_full = &AtomicBool::new(false);
        let mut served = Vec::with_capacity(request.operations.len());
        let mut key_locks: HashMap<_, Arc<Mutex<()>>> = HashMap::new();
        for (index, operation) in request.operations.iter().enumerate() {
            let key_lock = key_locks.entry(operation_key(operation)).or_default().clone();
            let request_id = request.request_id.map(|id| v1::RequestId {
                // Each operation is a separate write with its own request ID.
                client: id.client ^ BATCH_CLIENT_MASK,
                sequence: id
                    .sequence
                    .wrapping_mul(BATCH_SEQUENCE_STRIDE)
                    .wrapping_add(index as u64),
                clock: clock.into(),
                ..id
            });
            served.push(async move {
                // The lock is fair, and the operations start in order.
                let _guard = unconstrained(key_lock.lock()).await;
                if is_get(operation) && is_full.load(Ordering::Relaxed) {
                    return Ok((omitted_result(), None));
                }
                self.execute_batch_operation(request, operation, request_id, context).await
            });
        }
        let has_gets = request.operations.iter().any(is_get);
        let value_bytes = usize::from(has_gets) * keyspace.options.value_max_bytes as usize;
        let results: Vec<_> = futures::stream::iter(served)
            .buffered(part_concurrency(
                BATCH_CONCURRENCY_MAX,
                value_bytes,
                self.node.memory_limit(),
            ))
            .map(|mut served| {
                if let Ok((result, _)) = &mut served {
                    budget.fit(std::slice::from_mut(result));
                    is_full.store(budget.is_exceeded(), Ordering::Relaxed);
                }
                served
            })
            .collect()
            .await;
        // This error stands for all operations, so it may deny an effect only if all of theirs do.
        let errors = results.iter().filter_map(|result| result.as_ref().err());
        if let Some(error) = errors.min_by_key(|error| error.effect() == Effect::None)
            && results.iter().all(Result::is_err)
        {
            return Err(error.clone());
        }
        let mut receipts = Vec::new();
        let results = results.into_iter().map(|result| match result {
            Ok((result, receipt)) => {
                receipts.extend(receipt);
                result
            }
            Err(error) => {
                v1::OperationResult { error: Some(error.into()), ..v1::OperationResult::default() }
            }
        });
        let results: Vec<_> = results.collect();
        let is_read_only = request.operations.iter().all(is_get);
        budget.check_load(effect_of_batch(&results, is_read_only))?;
        let tokens = receipts.iter().map(|receipt| &receipt.session_token);
        let token = session.merge_tokens(tokens);
        let receipt = receipts
            .into_iter()
            .reduce(receipt::merge)
            .map(|receipt| v1::Receipt { session_token: token, ..receipt });
        Ok(v1::BatchResponse { results, receipt })
    }

    /// Serves an operation of a batch as a request of its own.
    async fn execute_as_request<T: OperationResponse>(
        &self,
        mut request: Request,
        context: Context,
    ) -> Result<T, GatewayError> {
        let response = Box::pin(self.execute_through_splits(&mut request, context)).await?;
        T::unpack(*response).ok_or_else(|| GatewayError::internal("unexpected response type"))
    }

    async fn execute_batch_operation(
        &self,
        request: &v1::BatchRequest,
        operation: &v1::Operation,
        request_id: Option<v1::RequestId>,
        context: Context,
    ) -> Result<(v1::OperationResult, Option<v1::Receipt>), GatewayError> {
        use v1::operation::Operation as Op;
        let keyspace = request.keyspace.clone();
        let consistency = request.consistency.clone();
        match operation.operation.clone() {
            Some(Op::Put(put)) => {
                let put = v1::PutRequest {
                    keyspace,
                    key: put.key,
                    value: put.value,
                    ttl_ms: put.ttl_ms,
                    consistency,
                    request_id,
                    context: None,
                    lease: put.lease,
                    keep_ttl: false,
                    expires_at: None,
                };
                let done: v1::PutResponse =
                    self.execute_as_request(Request::Put(put), context).await?;
                let result = v1::OperationResult {
                    revision: done.revision,
                    ..v1::OperationResult::default()
                };
                Ok((result, done.receipt))
            }
            Some(Op::Delete(delete)) => {
                let delete = v1::DeleteRequest {
                    keyspace,
                    key: delete.key,
                    consistency,
                    request_id,
                    ..v1::DeleteRequest::default()
                };
                let delete = Request::Delete(delete);
                let done: v1::DeleteResponse = self.execute_as_request(delete, context).await?;
                let result = v1::OperationResult {
                    found: done.deleted > 0,
                    revision: done.revision,
                    ..v1::OperationResult::default()
                };
                Ok((result, done.receipt))
            }
            Some(Op::Get(get)) => {
                let get = v1::GetRequest {
                    keyspace,
                    key: get.key,
                    consistency,
                    at_revision: 0,
                    with_lease: false,
                };
                let mut response: v1::GetResponse =
                    self.execute_as_request(Request::Get(get), context).await?;
                let (found, has_siblings) = (response.found, !response.siblings.is_empty());
                let (mut receipt, mut entry) = (response.receipt.take(), row_of_get(response));
                if has_siblings {
                    // Copy the parts that are kept, so that they do not keep the peer's whole response in
                    // memory.
                    (entry, receipt) = (entry.map(detached), receipt.map(detached));
                }
                let result = v1::OperationResult { found, entry, ..v1::OperationResult::default() };
                Ok((result, receipt))
            }
            None => Err(GatewayError::field("operations", "specify one of put, delete, get")),
        }
    }
}
