//! Enforces document schemas, on the node that the client is connected to.
//!
//! This is optimistic concurrency control. Each document has a version key. The node reads it, then reads the
//! settings and checks the result of the write. The write then runs as a transaction that compares the version key
//! and writes it, so two writes that are each valid cannot combine into an invalid document. A write that cannot
//! be such a transaction is refused.

mod guarded;
mod staged;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_raft::RaftNode;
use quorate_schema::{DOCUMENT_KEYS_MAX, DOCUMENT_MAX_BYTES};
use quorate_types::config_keys::{CONFIG_FOLDERS, document_version_key};
use quorate_types::{Reason, boxed_future, stable_hash};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::timeout_at;

use self::guarded::{Version, as_transaction, guard, unguard, writes_of, written_keys};
use self::staged::{apply_staged, staging_prefix};
use crate::operations::Operations;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace;
use crate::request::response::{BoxedResult, OperationResponse};
use crate::request::schema::Schemas;
use crate::request::schema::documents::{Document, Writes, document_schemas};
use crate::secrets::Secrets;

/// The number of checked writes that a node runs at a time. Those of one keyspace take turns, so that they do not
/// conflict with each other.
const CHECKED_WRITES_MAX: usize = 8;

/// Checks and runs the writes under document schemas.
pub(crate) struct Documents {
    node: RaftNode,
    schemas: Arc<Schemas>,
    secrets: Arc<Secrets>,
    operations: Arc<Operations>,
    turns: [Arc<Mutex<()>>; CHECKED_WRITES_MAX],
}

/// Proof that a write's result is valid, for as long as its documents have these versions.
pub(crate) struct CheckedWrite {
    versions: Vec<Version>,
    _turn: OwnedMutexGuard<()>,
}

impl Documents {
    pub(crate) fn new(
        node: RaftNode,
        schemas: Arc<Schemas>,
        secrets: Arc<Secrets>,
        operations: Arc<Operations>,
    ) -> Documents {
        Documents { node, schemas, secrets, operations, turns: Default::default() }
    }

    /// Whether a request from a client must pass through [`Documents::check`].
    pub(crate) fn needs_check(&self, request: &Request) -> bool {
        request.is_write() && {
            let catalog = self.node.catalog();
            let keyspace = request.keyspace().and_then(|name| catalog.keyspace(name));
            keyspace.is_some_and(|keyspace| document_schemas(&keyspace.options).next().is_some())
        }
    }

    /// Checks the result of a request whose secrets are still plain. `None` if it changes no document.
    ///
    /// # Errors
    ///
    /// `SCHEMA_VIOLATED`, or the error of a read. The request has had no effect.
    #[boxed_future]
    pub(crate) async fn check(
        &self,
        request: &Request,
        context: Context,
    ) -> Result<Option<CheckedWrite>, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, request.keyspace().unwrap_or_default())?;
        let (name, options) = (keyspace.name.as_str(), &keyspace.options);
        let is_prefix = matches!(request, Request::Delete(delete) if delete.prefix);
        let documents = Document::affected(options, &written_keys(request), is_prefix)?;
        let Some(first) = documents.first() else {
            return Ok(None);
        };
        let txn = as_transaction(request).map_err(|problem| first.refusal(problem))?;
        let (writes, expiring) = writes_of(&txn.then);
        if let Some(document) = Document::affected(options, &expiring, false)?.first() {
            return Err(document.refusal(guarded::EXPIRES));
        }
        let turn = &self.turns[stable_hash(name.as_bytes()) as usize % CHECKED_WRITES_MAX];
        let turn = timeout_at(context.deadline, Arc::clone(turn).lock_owned()).await;
        let turn = turn.map_err(|_| GatewayError::TimedOut)?;
        let (reads, mut versions) = (Context::new(context.arrived, context.deadline), Vec::new());
        for document in &documents {
            // The version first: it then changes with every write that the scans may have missed.
            versions.push(self.version(name, document, reads).await?);
            let mut prefixes = document.directories();
            let mut stored = self.settings(name, document, &prefixes, &writes, reads).await?;
            let checked = self.schemas.check(options, context.deadline, |checker| {
                checker.document(document, &stored, &writes)
            });
            checked.await?;

            prefixes.insert(document.prefix.clone());
            let staging = prefixes.iter().map(|prefix| staging_prefix(prefix)).collect();
            let staged = self.settings(name, document, &staging, &writes, reads).await?;
            if !staged.is_empty() {
                prefixes.iter().for_each(|prefix| apply_staged(prefix, &staged, &mut stored));
                let checked = self.schemas.check(options, context.deadline, |checker| {
                    checker.document(document, &stored, &writes)
                });
                checked.await.map_err(|error| match error.reason() {
                    Some(Reason::SchemaViolated) => document.refusal(&format!(
                        "and a rollout is running; finish or abort it first. With its values, {error}"
                    )),
                    _ => error,
                })?;
            }
        }
        Ok(Some(CheckedWrite { versions, _turn: turn }))
    }

    /// Executes a checked request, whose secrets are now encrypted.
    ///
    /// # Errors
    ///
    /// `COMPARE_FAILED` if a document has changed since the check; otherwise as the request.
    #[boxed_future]
    pub(crate) async fn execute(
        &self,
        request: &Request,
        checked: CheckedWrite,
        context: Context,
    ) -> BoxedResult {
        let txn = as_transaction(request).map_err(GatewayError::internal)?;
        let mut txn = Request::Txn(guard(txn, &checked.versions));
        let response = self.operations.execute_with_known_ranges(&mut txn, context).await;
        let response = response.map_err(|error| guarded::with_own_field(request, error))?;
        unguard(request, unpack(*response)?, &checked.versions).map(Box::new)
    }

    async fn version(
        &self,
        keyspace: &str,
        document: &Document,
        context: Context,
    ) -> Result<Version, GatewayError> {
        let key = Bytes::from(document_version_key(&document.prefix));
        let mut get = Request::Get(v1::GetRequest {
            keyspace: keyspace.to_owned(),
            key: key.clone(),
            consistency: Some(v1::Consistency::default()),
            ..v1::GetRequest::default()
        });
        let got = self.operations.execute_through_splits(&mut get, context).await?;
        let revision = unpack::<v1::GetResponse>(*got)?.entry.map_or(0, |entry| entry.revision);
        Ok(Version { prefix: document.prefix.clone(), key, revision })
    }

    /// Reads the plain values under some prefixes of a document, at the default level, which is linearizable.
    async fn settings(
        &self,
        keyspace: &str,
        document: &Document,
        prefixes: &BTreeSet<String>,
        writes: &Writes,
        context: Context,
    ) -> Result<BTreeMap<Bytes, Bytes>, GatewayError> {
        let (mut settings, mut bytes) = (BTreeMap::new(), 0);
        for prefix in prefixes {
            let mut scan = v1::ScanRequest {
                keyspace: keyspace.to_owned(),
                prefix: prefix.clone().into(),
                consistency: Some(v1::Consistency::default()),
                ..v1::ScanRequest::default()
            };
            loop {
                let mut request = Request::Scan(scan.clone());
                let page = self.operations.execute_through_splits(&mut request, context).await?;
                let page: v1::ScanResponse = unpack(*page)?;
                for mut entry in page.entries {
                    bytes += entry.key.len() + entry.value.len();
                    // A write can replace a secret whose encryption key is lost.
                    match self.secrets.open_entry(&mut entry, tonic::Code::Unavailable) {
                        Err(error) if !writes.contains_key(&entry.key) => return Err(error),
                        Ok(()) | Err(_) => drop(settings.insert(entry.key, entry.value)),
                    }
                }
                // A rollout's staged keys are bounded by the size of a step.
                let is_staging = prefix.starts_with(CONFIG_FOLDERS);
                if !is_staging && (settings.len() > DOCUMENT_KEYS_MAX || bytes > DOCUMENT_MAX_BYTES)
                {
                    return Err(document.refusal(&format!(
                        "which can check at most {DOCUMENT_KEYS_MAX} keys and {DOCUMENT_MAX_BYTES} bytes; drop it, \
                         and set schemas on smaller prefixes"
                    )));
                }
                if page.next_page_token.is_empty() {
                    break;
                }
                scan.page_token = page.next_page_token;
            }
        }
        Ok(settings)
    }
}

fn unpack<T: OperationResponse>(response: Response) -> Result<T, GatewayError> {
    T::unpack(response).ok_or_else(|| GatewayError::internal("a response of another type"))
}
