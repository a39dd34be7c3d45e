//! Deletes all keys with a prefix. The strong path does so in the log; the rest of this file serves eventual
//! levels.
//!
//! Each step deletes the page of keys that the previous step has listed, each key like a request of its own, and
//! lists the next page. The token carries the page's bounds and size, so a retried step reports the same count.

use bytes::{Buf, Bytes};
use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::v1;
use quorate_types::{Operation, Revision, boxed_future};

use crate::operations::Operations;
use crate::request::consistency::{EventualPlan, WritePlan, write_plan};
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace;
use crate::request::opaque::Kind;
use crate::request::page_token::{Fingerprint, PageToken};
use crate::request::validate;
use crate::strong::write::write_context;

/// Maximum number of keys that one step deletes.
const STEP_KEYS_MAX: u32 = 256;
/// The `bucket` of a token whose key is encrypted, because a user who may delete keys need not be allowed to list them.
const ENCRYPTED: u16 = 1;

/// The levels at which the keys of a delete are listed.
fn for_scan(mut consistency: v1::Consistency) -> v1::Consistency {
    for rung in &mut consistency.rungs {
        rung.ack = 0;
    }
    consistency
}

fn key_after(row: &v1::KeyValue) -> Bytes {
    [&row.key[..], &[0]].concat().into()
}

/// The keys that a step deletes.
struct ListedPage {
    start: Bytes,
    /// Exclusive.
    end: Bytes,
    /// The number of its keys that no step has reported yet.
    count: u64,
}

impl ListedPage {
    fn of(rows: &[v1::KeyValue]) -> Option<ListedPage> {
        Some(ListedPage {
            start: rows.first()?.key.clone(),
            end: key_after(rows.last()?),
            count: rows.len() as u64,
        })
    }

    fn encode(&self) -> Bytes {
        let [count, start_len] = [self.count, self.start.len() as u64].map(u64::to_be_bytes);
        [&count[..], &start_len[..], &self.start[..], &self.end[..]].concat().into()
    }

    fn decode(mut bytes: Bytes) -> Option<ListedPage> {
        let count = bytes.try_get_u64().ok()?;
        let start_len = usize::try_from(bytes.try_get_u64().ok()?).ok()?;
        let start = (start_len < bytes.len()).then(|| bytes.split_to(start_len))?;
        Some(ListedPage { start, end: bytes, count })
    }
}

impl Operations {
    pub(crate) async fn delete_prefix(
        &self,
        request: v1::DeleteRequest,
        context: Context,
    ) -> Result<v1::DeleteResponse, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        validate::bound("key", &request.key, &keyspace.options)?;
        if request.if_revision > 0 {
            let problem = "a condition is only allowed when deleting a single key";
            return Err(GatewayError::field("if_revision", problem));
        }
        let consistency = request.consistency.as_ref();
        if let WritePlan::Eventual(plan) =
            write_plan(&keyspace.name, keyspace.options.mode, Operation::Write, consistency)?
            && plan.strong.is_empty()
        {
            return self.eventual_delete_prefix(keyspace, &plan, request, context).await;
        }
        let context = write_context(keyspace, Operation::Write, consistency, context)?;
        self.strong.delete_prefix(keyspace, &request, context).await
    }

    /// Takes one step. The first one only lists keys.
    #[boxed_future]
    pub(crate) async fn eventual_delete_prefix(
        &self,
        keyspace: &KeyspaceView,
        plan: &EventualPlan,
        request: v1::DeleteRequest,
        context: Context,
    ) -> Result<v1::DeleteResponse, GatewayError> {
        self.causality.clock_of_batch(request.request_id.as_ref(), &context)?;
        let step = Step { operations: self, keyspace, plan, request, context };
        let Some(page) = step.decode_token()? else {
            return step.continue_at(Bytes::new(), v1::DeleteResponse::default()).await;
        };
        let found = step.list(page.start.clone(), page.end.clone()).await?;
        step.delete(page, found).await.map_err(|error| GatewayError::Interrupted {
            what: format!("some keys may have been deleted; repeat the request: {error}"),
        })
    }
}

/// One call of a prefix delete.
struct Step<'a> {
    operations: &'a Operations,
    keyspace: &'a KeyspaceView,
    plan: &'a EventualPlan,
    request: v1::DeleteRequest,
    context: Context,
}

impl Step<'_> {
    /// The first keys with the prefix in an interval. Empty only if there are none.
    async fn list(&self, start: Bytes, end: Bytes) -> Result<v1::ScanResponse, GatewayError> {
        let mut scan = v1::ScanRequest {
            keyspace: self.request.keyspace.clone(),
            prefix: self.request.key.clone(),
            start,
            end,
            limit: STEP_KEYS_MAX,
            keys_only: true,
            consistency: self.request.consistency.clone().map(for_scan),
            ..v1::ScanRequest::default()
        };
        loop {
            let page = self.operations.scan(scan.clone(), self.context).await?;
            if !page.entries.is_empty() || page.next_page_token.is_empty() {
                return Ok(page);
            }
            scan.page_token = page.next_page_token;
        }
    }

    /// Deletes the keys that were `found` in `page`. If only some deletes fail, the next step starts at the first of them.
    async fn delete(
        &self,
        page: ListedPage,
        found: v1::ScanResponse,
    ) -> Result<v1::DeleteResponse, GatewayError> {
        let mut response = v1::DeleteResponse::default();
        if let Some(last) = found.entries.last() {
            let delete = |row: &v1::KeyValue| v1::Operation {
                operation: Some(v1::operation::Operation::Delete(v1::operation::Delete {
                    key: row.key.clone(),
                })),
            };
            // The request's ID is not used, because a retry of the step finds fewer keys.
            let batch = v1::BatchRequest {
                keyspace: self.request.keyspace.clone(),
                operations: found.entries.iter().map(delete).collect(),
                consistency: self.request.consistency.clone(),
                request_id: None,
            };
            let done = self.operations.eventual_batch(self.keyspace, &batch, self.context).await?;
            response.deleted = done.results.iter().filter(|it| it.found).count() as u64;
            response.receipt = done.receipt;
            let rest = match done.results.iter().position(|it| it.error.is_some()) {
                Some(failed) => Some(found.entries[failed].key.clone()),
                None => (!found.next_page_token.is_empty()).then(|| key_after(last)),
            };
            if let Some(start) = rest.filter(|start| *start < page.end) {
                let count = page.count.saturating_sub(response.deleted);
                response.next_page_token =
                    self.encode_token(ListedPage { start, count, ..page }).await?;
                return Ok(response);
            }
        }
        response.deleted = response.deleted.max(page.count);
        self.continue_at(page.end, response).await
    }

    /// Completes a response with the token of the page at `start`, if there is one.
    async fn continue_at(
        &self,
        start: Bytes,
        mut response: v1::DeleteResponse,
    ) -> Result<v1::DeleteResponse, GatewayError> {
        let next = self.list(start, Bytes::new()).await?;
        if let Some(page) = ListedPage::of(&next.entries) {
            response.next_page_token = self.encode_token(page).await?;
        }
        if response.receipt.is_none() {
            response.receipt = next
                .receipt
                .map(|it| v1::Receipt { level: self.plan.rung_to_wire(it.rung as usize), ..it });
        }
        Ok(response)
    }

    fn fingerprint(&self) -> u64 {
        Fingerprint::for_keyspace(self.keyspace)
            .bytes(&self.request.key)
            .bytes(b"eventual")
            .finish()
    }

    async fn encode_token(&self, page: ListedPage) -> Result<Bytes, GatewayError> {
        let operations = self.operations;
        let mut token = PageToken {
            fingerprint: self.fingerprint(),
            at: Revision::ZERO,
            bucket: 0,
            key: page.encode(),
        };
        if operations.node.catalog().access().is_enabled() {
            token.key =
                operations.scanner.encrypt_position(&token.key, self.context.deadline).await?;
            token.bucket = ENCRYPTED;
        }
        Ok(token.encode(Kind::DeletePrefix, operations.cluster))
    }

    /// `None` in the first step.
    fn decode_token(&self) -> Result<Option<ListedPage>, GatewayError> {
        let (operations, sealed) = (self.operations, &self.request.page_token);
        if sealed.is_empty() {
            return Ok(None);
        }
        let token =
            PageToken::decode(Kind::DeletePrefix, operations.cluster, self.fingerprint(), sealed)?;
        let encoded = match token.bucket {
            ENCRYPTED => operations.scanner.decrypt_position(&token.key)?,
            _ => token.key,
        };
        let problem = "malformed token";
        ListedPage::decode(encoded).map(Some).ok_or(GatewayError::PageToken { problem })
    }
}
