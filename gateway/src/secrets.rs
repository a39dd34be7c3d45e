//! Encrypts secrets as they enter the cluster, and decrypts them as they leave it.
//!
//! Only the node that a client is connected to sees plain values. Forwarded requests, logs, engines, backups and
//! links carry ciphertext and need no key. A stored value is decrypted because of its form, not its mark, so
//! marks can change without making a value unreadable.

use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::v1::{
    self, expect, operation, pipeline_request::Request, pipeline_response::Response,
};
use quorate_raft::RaftNode;
use quorate_types::boxed_future;
use tonic::Code;

use crate::expiry::wall_expiry;
use crate::keyring::{Keyring, SealingKey};
use crate::random::random_bytes;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace;
use crate::request::schema::{Checker, Schemas};
use crate::request::secret_cipher::is_sealed;
use crate::request::secret_marks::{is_secret, marks};
use crate::request::validate;

/// Encrypts the secrets of requests, and decrypts those of responses.
pub(crate) struct Secrets {
    node: RaftNode,
    schemas: Arc<Schemas>,
    keyring: Arc<Keyring>,
}

impl Secrets {
    pub(crate) fn new(node: RaftNode, schemas: Arc<Schemas>, keyring: Arc<Keyring>) -> Secrets {
        Secrets { node, schemas, keyring }
    }

    /// Whether a request from a client must pass through [`Secrets::seal_request`].
    ///
    /// # Errors
    ///
    /// A value imitates a stored secret, or the keyspace is unknown, and with it its marks.
    pub(crate) fn needs_sealing(&self, request: &mut Request) -> Result<bool, GatewayError> {
        if !matches!(
            request,
            Request::Put(_) | Request::CompareAndSet(_) | Request::Batch(_) | Request::Txn(_)
        ) {
            return Ok(false);
        }
        if written_values(request).any(|(_, value)| is_sealed(value)) {
            return Err(GatewayError::field(
                "value",
                "starts with the header of an encrypted secret; write the plain value",
            ));
        }
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, request.keyspace().unwrap_or_default())?;
        Ok(marks(&keyspace.options).next().is_some())
    }

    /// Validates the secrets that a request writes against their schemas, and encrypts them. The caller holds
    /// the returned key until the request has ended.
    ///
    /// # Errors
    ///
    /// `SECRET_KEY_MISSING`, `SCHEMA_VIOLATED`, or `FIELD_INVALID` if the request compares a secret's value.
    #[boxed_future]
    pub(crate) async fn seal_request(
        &self,
        request: &mut Request,
        context: Context,
    ) -> Result<Option<SealingKey>, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, request.keyspace().unwrap_or_default())?;
        let options = &keyspace.options;
        let compares_secret = |key: &[u8], expect: &Option<v1::Expect>| {
            let state = expect.as_ref().and_then(|expect| expect.state.as_ref());
            matches!(state, Some(expect::State::Value(_))) && is_secret(options, key)
        };
        let is_compared = match &*request {
            Request::CompareAndSet(cas) => compares_secret(&cas.key, &cas.expect),
            Request::Txn(txn) => {
                validate::transaction(txn, options)?;
                txn.compare.iter().any(|compare| compares_secret(&compare.key, &compare.expect))
            }
            Request::Batch(batch) => validate::batch(&batch.operations, options).map(|()| false)?,
            _ => false,
        };
        if is_compared {
            return Err(GatewayError::field(
                "expect",
                "the value of a secret cannot be compared; compare its revision",
            ));
        }
        let secrets: Vec<_> =
            written_values(request).filter(|(key, _)| is_secret(options, key)).collect();
        if secrets.is_empty() {
            return Ok(None);
        }
        let check = |checker: &mut Checker<'_>| {
            secrets.iter().try_for_each(|(key, value)| {
                validate::value("value", value, options)?;
                checker.value("value", key, value)
            })
        };
        self.schemas.check(options, context.deadline, check).await?;
        let keyring = &self.keyring;
        let active = keyring.sealing_key(keyspace, context.deadline).await?;
        for (key, value) in secrets {
            *value = keyring.seal(&active, key, value, random_bytes(&self.node))?;
        }
        Ok(Some(active))
    }

    /// Decrypts the secrets in a response to a client.
    ///
    /// # Errors
    ///
    /// `SECRET_KEY_MISSING`, which makes clients try another node, or `DATA_LOSS`. In a batch or transaction,
    /// whose writes may have been applied, only the affected reads fail.
    pub(crate) fn open_response(&self, response: &mut Response) -> Result<(), GatewayError> {
        let open = |entry: &mut v1::KeyValue| self.open_entry(entry, Code::Unavailable);
        match response {
            Response::Get(get) => {
                if get.entry.iter().chain(&get.siblings).any(|entry| entry.expires_at != 0) {
                    get.read_at = self.node.expiry_clock().wall().0;
                }
                get.entry.iter_mut().chain(&mut get.siblings).try_for_each(open)
            }
            Response::Scan(v1::ScanResponse { entries, .. })
            | Response::Query(v1::QueryResponse { entries, .. }) => {
                entries.iter_mut().try_for_each(open)
            }
            Response::CompareAndSet(cas) => cas.current.iter_mut().try_for_each(open),
            Response::History(history) => {
                history.entries.iter_mut().flat_map(|entry| &mut entry.version).try_for_each(open)
            }
            Response::Batch(v1::BatchResponse { results, .. })
            | Response::Txn(v1::TxnResponse { results, .. }) => {
                for result in results {
                    if let Err(error) = result.entry.iter_mut().try_for_each(open) {
                        (result.entry, result.error) = (None, Some(error.into()));
                    }
                }
                Ok(())
            }
            Response::Put(_)
            | Response::Touch(_)
            | Response::Delete(_)
            | Response::Update(_)
            | Response::Aggregate(_)
            | Response::Outcome(_)
            | Response::AwaitConverged(_)
            | Response::LeaseGrant(_)
            | Response::LeaseKeepAlive(_)
            | Response::LeaseRevoke(_)
            | Response::LeaseShow(_)
            | Response::Error(_) => Ok(()),
        }
    }

    /// Decrypts the secrets in a watch message. A missing key is a permanent error here, because clients
    /// reconnect after a transient one without ever reporting it.
    pub(crate) fn open_events(&self, message: &mut v1::WatchResponse) -> Result<(), GatewayError> {
        message
            .events
            .iter_mut()
            .flat_map(|event| {
                event.entry.iter_mut().chain(&mut event.siblings).chain(&mut event.previous)
            })
            .try_for_each(|entry| self.open_entry(entry, Code::FailedPrecondition))
    }

    /// Decrypts one entry. A missing key is an error with `missing_code`.
    pub(crate) fn open_entry(
        &self,
        entry: &mut v1::KeyValue,
        missing_code: Code,
    ) -> Result<(), GatewayError> {
        // Every entry that a client receives passes through here.
        entry.expires_at = wall_expiry(&self.node, entry);
        if is_sealed(&entry.value) {
            entry.value = self.keyring.open(&entry.key, &entry.value, missing_code)?;
        }
        Ok(())
    }
}

/// The keys and values that a request puts.
fn written_values(request: &mut Request) -> impl Iterator<Item = (&Bytes, &mut Bytes)> {
    let (single, lists) = match request {
        Request::Put(v1::PutRequest { key, value, .. })
        | Request::CompareAndSet(v1::CompareAndSetRequest { key, value, .. }) => {
            (Some((&*key, value)), [None, None])
        }
        Request::Batch(batch) => (None, [Some(&mut batch.operations), None]),
        Request::Txn(txn) => (None, [Some(&mut txn.then), Some(&mut txn.otherwise)]),
        _ => (None, [None, None]),
    };
    let operations = lists.into_iter().flatten().flatten();
    let puts = operations.filter_map(|operation| match &mut operation.operation {
        Some(operation::Operation::Put(put)) => Some((&put.key, &mut put.value)),
        _ => None,
    });
    single.into_iter().chain(puts)
}
