//! The operations that change data.

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::{Effect, Revision, Timestamp};

use crate::attempts::CallOptions;
use crate::client::Client;
use crate::error::ClientError;
use crate::failure::error_from_wire;
use crate::operation::{Expect, Operation, Txn, operations_into_wire, ttl_millis};
use crate::options::WriteOptions;
use crate::request::{Request, Response};
use crate::response::{
    BatchDone, CasOutcome, Deleted, OperationDone, TxnOutcome, Written, receipt,
};

/// Where the value of a put gets its expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expiry {
    /// From the TTL of the options, or else the keyspace's.
    Ttl,
    /// From the key's current value, along with its lease.
    Kept,
    /// From a read; `None`: never.
    At(Option<Timestamp>),
}

impl Expiry {
    /// The field `expires_at`.
    fn to_wire(self) -> Option<u64> {
        match self {
            Self::Ttl | Self::Kept => None,
            Self::At(at) => Some(at.map_or(0, |at| at.0)),
        }
    }
}

impl Client {
    /// Writes a key at the keyspace's default level.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; its [`effect`](ClientError::effect) says whether the write may
    /// have been applied.
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Written, ClientError> {
        self.put_with(key, value, WriteOptions::default()).await
    }

    /// Writes a key with the given options.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    pub async fn put_with(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: WriteOptions,
    ) -> Result<Written, ClientError> {
        self.run_put(key.into(), value.into(), options, Expiry::Ttl).await
    }

    pub(crate) async fn run_put(
        &self,
        key: Bytes,
        value: Bytes,
        options: WriteOptions,
        expiry: Expiry,
    ) -> Result<Written, ClientError> {
        let request = Request::Put(v1::PutRequest {
            keyspace: self.keyspace.to_string(),
            key,
            value,
            consistency: options.consistency()?,
            ttl_ms: ttl_millis(options.ttl)?,
            request_id: None,
            context: options.context.clone(),
            lease: options.lease.map_or(0, |id| id.0),
            keep_ttl: expiry == Expiry::Kept,
            expires_at: expiry.to_wire(),
        });
        match self.run(request, CallOptions::write(&options)).await? {
            Response::Put(response) => Ok(response.into()),
            _ => Err(ClientError::malformed("a put response")),
        }
    }

    /// Deletes a key at the keyspace's default level. Deleting a missing key succeeds.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Deleted, ClientError> {
        self.delete_with(key, WriteOptions::default()).await
    }

    /// Deletes a key. If [`if_revision`](WriteOptions::if_revision) is set, the key must have that
    /// revision.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put); reason `COMPARE_FAILED` if the revision differs, and `TOO_MANY_SIBLINGS` as
    /// [`replace_siblings`](WriteOptions::replace_siblings) describes.
    pub async fn delete_with(
        &self,
        key: impl Into<Bytes>,
        options: WriteOptions,
    ) -> Result<Deleted, ClientError> {
        let mut request = self.delete_request(key.into(), &options)?;
        request.if_revision = options.if_revision.unwrap_or(Revision::ZERO).0;
        let replaced = options.if_revision.map(|revision| (request.key.clone(), revision));
        let call = self.refuse_siblings(Vec::from_iter(replaced), &options).await?;
        self.run_delete(request, call).await
    }

    fn delete_request(
        &self,
        key: Bytes,
        options: &WriteOptions,
    ) -> Result<v1::DeleteRequest, ClientError> {
        Ok(v1::DeleteRequest {
            keyspace: self.keyspace.to_string(),
            key,
            consistency: options.consistency()?,
            context: options.context.clone(),
            ..v1::DeleteRequest::default()
        })
    }

    async fn run_delete(
        &self,
        request: v1::DeleteRequest,
        call: CallOptions,
    ) -> Result<Deleted, ClientError> {
        match self.run(Request::Delete(request), call).await? {
            Response::Delete(response) => Ok(response.into()),
            _ => Err(ClientError::malformed("a delete response")),
        }
    }

    /// Removes all keys that start with `prefix`, in bounded steps that the caller drives.
    /// Not atomic: keys written meanwhile may stay.
    pub fn delete_prefix(&self, prefix: impl Into<Bytes>, options: WriteOptions) -> PrefixDelete {
        PrefixDelete {
            client: self.clone(),
            prefix: prefix.into(),
            options,
            page_token: Bytes::new(),
            deleted: 0,
            done: false,
        }
    }

    /// Writes a key if its present state is as expected.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put); reason `TOO_MANY_SIBLINGS` as [`replace_siblings`](WriteOptions::replace_siblings)
    /// describes. A failed condition is not an error; it returns [`CasOutcome::Refused`].
    pub async fn compare_and_set(
        &self,
        key: impl Into<Bytes>,
        expect: Expect,
        value: impl Into<Bytes>,
        options: WriteOptions,
    ) -> Result<CasOutcome, ClientError> {
        self.run_compare_and_set(key.into(), expect, value.into(), options, Expiry::Ttl).await
    }

    pub(crate) async fn run_compare_and_set(
        &self,
        key: Bytes,
        expect: Expect,
        value: Bytes,
        options: WriteOptions,
        expiry: Expiry,
    ) -> Result<CasOutcome, ClientError> {
        let replaced = Vec::from_iter(expect.version_of(&key));
        let request = Request::CompareAndSet(v1::CompareAndSetRequest {
            keyspace: self.keyspace.to_string(),
            key,
            expect: Some(expect.into_wire()),
            value,
            keep_ttl: expiry == Expiry::Kept,
            expires_at: expiry.to_wire(),
            ttl_ms: ttl_millis(options.ttl)?,
            consistency: options.consistency()?,
            request_id: None,
            lease: options.lease.map_or(0, |id| id.0),
        });
        let call = self.refuse_siblings(replaced, &options).await?;
        match self.run(request, call).await? {
            Response::CompareAndSet(response) => Ok(response.into()),
            _ => Err(ClientError::malformed("a compare-and-set response")),
        }
    }

    /// Runs a transaction. Its keys may be in several ranges. Without conditions it is an atomic
    /// batch.
    ///
    /// # Errors
    ///
    /// As [`compare_and_set`](Self::compare_and_set).
    pub async fn txn(&self, txn: Txn, options: WriteOptions) -> Result<TxnOutcome, ClientError> {
        let replaced = txn.replaced_versions();
        let (then_effect, otherwise_effect) = (effect_of(&txn.then), effect_of(&txn.otherwise));
        let compare = txn.compare.into_iter().map(|compare| v1::Compare {
            key: compare.key,
            expect: Some(compare.expect.into_wire()),
        });
        let request = Request::Txn(v1::TxnRequest {
            keyspace: self.keyspace.to_string(),
            compare: compare.collect(),
            then: operations_into_wire(txn.then)?,
            otherwise: operations_into_wire(txn.otherwise)?,
            consistency: options.consistency()?,
            request_id: None,
        });
        let call = self.refuse_siblings(replaced, &options).await?;
        match self.run(request, call).await? {
            Response::Txn(response) if response.succeeded => txn_outcome(response, then_effect),
            Response::Txn(response) => txn_outcome(response, otherwise_effect),
            _ => Err(ClientError::malformed("a transaction response")),
        }
    }

    /// Runs a batch of operations at the keyspace's default level. Each succeeds or fails
    /// independently.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put), if the batch failed as a whole.
    pub async fn batch(&self, operations: Vec<Operation>) -> Result<BatchDone, ClientError> {
        self.batch_with(operations, WriteOptions::default()).await
    }

    /// Runs a batch of independent operations with the given options.
    ///
    /// # Errors
    ///
    /// As [`batch`](Self::batch).
    pub async fn batch_with(
        &self,
        operations: Vec<Operation>,
        options: WriteOptions,
    ) -> Result<BatchDone, ClientError> {
        let request = Request::Batch(v1::BatchRequest {
            keyspace: self.keyspace.to_string(),
            operations: operations_into_wire(operations)?,
            consistency: options.consistency()?,
            request_id: None,
        });
        match self.run(request, CallOptions::write(&options)).await? {
            Response::Batch(response) => Ok(BatchDone {
                results: response.results.into_iter().map(operation_done).collect(),
                receipt: receipt(response.receipt),
            }),
            _ => Err(ClientError::malformed("a batch response")),
        }
    }
}

/// The effect of running one branch of a transaction.
fn effect_of(operations: &[Operation]) -> Effect {
    if operations.iter().all(|operation| matches!(operation, Operation::Get { .. })) {
        Effect::None
    } else {
        Effect::Applied
    }
}

/// Fails if the result of a replayed get is no longer retained, which must not look like a missing key.
fn txn_outcome(mut wire: v1::TxnResponse, effect: Effect) -> Result<TxnOutcome, ClientError> {
    let Some(error) = wire.results.iter_mut().find_map(|result| result.error.take()) else {
        return Ok(wire.into());
    };
    let mut error = error_from_wire(error);
    let branch = if wire.succeeded { "then" } else { "otherwise" };
    error.message =
        format!("the transaction ran `{branch}`, but a result is lost: {}", error.message);
    error.fate.effect = effect;
    Err(ClientError::Server(Box::new(error)))
}

fn operation_done(mut wire: v1::OperationResult) -> Result<OperationDone, ClientError> {
    match wire.error.take() {
        Some(error) => Err(ClientError::Server(Box::new(error_from_wire(error)))),
        None => Ok(wire.into()),
    }
}

/// A prefix delete in progress. Dropping it between steps leaves the remaining keys in place.
#[derive(Debug)]
pub struct PrefixDelete {
    client: Client,
    prefix: Bytes,
    options: WriteOptions,
    page_token: Bytes,
    deleted: u64,
    done: bool,
}

impl PrefixDelete {
    /// Keys deleted so far.
    pub fn deleted(&self) -> u64 {
        self.deleted
    }

    /// Deletes the next bounded batch of keys. Returns `None` when all are deleted. A failed step
    /// can be retried.
    ///
    /// # Errors
    ///
    /// As [`Client::put`].
    pub async fn step(&mut self) -> Result<Option<Deleted>, ClientError> {
        if self.done {
            return Ok(None);
        }
        let mut request = self.client.delete_request(self.prefix.clone(), &self.options)?;
        request.prefix = true;
        request.page_token = self.page_token.clone();
        let step = self.client.run_delete(request, CallOptions::write(&self.options)).await?;
        self.deleted += step.deleted;
        self.page_token = step.next_page_token.clone();
        self.done = self.page_token.is_empty();
        Ok(Some(step))
    }

    /// Deletes all remaining keys and returns the total number deleted. Calls `progress` with the
    /// running total after each step.
    ///
    /// # Errors
    ///
    /// As [`step`](Self::step).
    pub async fn finish(&mut self, mut progress: impl FnMut(u64)) -> Result<u64, ClientError> {
        while self.step().await?.is_some() {
            progress(self.deleted);
        }
        Ok(self.deleted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_result_of_a_transaction_is_not_a_missing_key() {
        let lost = v1::OperationResult {
            error: Some(v1::Error::default()),
            ..v1::OperationResult::default()
        };
        let wire = v1::TxnResponse { results: vec![lost], ..v1::TxnResponse::default() };
        let effect = effect_of(&[Operation::get("a"), Operation::delete("b")]);
        assert_eq!(txn_outcome(wire, effect).unwrap_err().effect(), Effect::Applied);
    }
}
