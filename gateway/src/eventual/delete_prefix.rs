//! Deletes all keys with a prefix at an eventual level. A step scans one page of keys at that level, and deletes
//! each key like a request of its own.

use bytes::Bytes;
use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::v1;
use quorate_types::{Mode, Revision, boxed_future};

use crate::gateway::Gateway;
use crate::request::consistency::EventualPlan;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::opaque::Kind;
use crate::request::page_token::{Fingerprint, PageToken};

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

impl Gateway {
    /// Takes one step. If only some deletes fail, the next step starts at the first of them.
    #[boxed_future]
    pub(crate) async fn eventual_delete_prefix(
        &self,
        keyspace: &KeyspaceView,
        plan: &EventualPlan,
        request: v1::DeleteRequest,
        context: Context,
    ) -> Result<v1::DeleteResponse, GatewayError> {
        let fingerprint = Fingerprint::new(keyspace.id)
            .bytes(&request.key)
            .bytes(b"eventual")
            .finish();
        let mut start = Bytes::new();
        if !request.page_token.is_empty() {
            let token = PageToken::decode(
                Kind::DeletePrefix,
                self.cluster(),
                fingerprint,
                &request.page_token,
            )?;
            start = match token.bucket {
                ENCRYPTED => self.decrypt_position(&token.key, context.deadline).await?,
                _ => token.key,
            };
        }
        // An overlay copies the deleted values to the WAL, so their size must limit and pace the steps.
        let has_overlay = keyspace.options.mode == Mode::Mixed;
        let scan = v1::ScanRequest {
            keyspace: request.keyspace.clone(),
            prefix: request.key,
            start,
            limit: STEP_KEYS_MAX,
            keys_only: !has_overlay,
            consistency: request.consistency.clone().map(for_scan),
            ..v1::ScanRequest::default()
        };
        let page = self.scan(scan, context).await?;
        let Some(last) = page.entries.last() else {
            let receipt = page.receipt.map(|it| v1::Receipt {
                level: plan.rung_to_wire(it.rung as usize),
                ..it
            });
            return Ok(v1::DeleteResponse {
                receipt,
                ..v1::DeleteResponse::default()
            });
        };
        if has_overlay {
            let bytes = page.entries.iter().map(|row| row.value.len()).sum();
            let range = keyspace.route(&last.key).0.id;
            self.node()
                .admit_data(range, bytes, context.deadline)
                .await?;
        }
        let delete = |row: &v1::KeyValue| v1::Operation {
            operation: Some(v1::operation::Operation::Delete(v1::operation::Delete {
                key: row.key.clone(),
            })),
        };
        // The request's ID is not used, because a retry of the step finds other keys.
        let batch = v1::BatchRequest {
            keyspace: request.keyspace,
            operations: page.entries.iter().map(delete).collect(),
            consistency: request.consistency,
            request_id: None,
        };
        let interrupted = |error: GatewayError| GatewayError::Interrupted {
            what: format!("some keys may have been deleted; repeat the request: {error}"),
        };
        let done = self
            .eventual_batch(keyspace, &batch, context)
            .await
            .map_err(interrupted)?;
        let next = match done
            .results
            .iter()
            .position(|result| result.error.is_some())
        {
            Some(failed) => Some(page.entries[failed].key.clone()),
            None => {
                (!page.next_page_token.is_empty()).then(|| [&last.key[..], &[0]].concat().into())
            }
        };
        let mut token = next.map(|key| PageToken {
            fingerprint,
            at: Revision::ZERO,
            bucket: 0,
            key,
        });
        if let Some(token) = token
            .as_mut()
            .filter(|_| self.node().catalog().access().is_enabled())
        {
            token.key = self
                .encrypt_position(&token.key, context.deadline)
                .await
                .map_err(interrupted)?;
            token.bucket = ENCRYPTED;
        }
        Ok(v1::DeleteResponse {
            deleted: done.results.iter().filter(|result| result.found).count() as u64,
            next_page_token: token.map_or_else(Bytes::new, |it| {
                it.encode(Kind::DeletePrefix, self.cluster())
            }),
            receipt: done.receipt,
            ..v1::DeleteResponse::default()
        })
    }
}
