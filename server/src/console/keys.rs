//! The console's key endpoints: a page of keys under a prefix, and one key with its value, its history and
//! the levels available for it. Requests take the normal request path, so they are authorized and audited.

use axum::Json;
use axum::response::{IntoResponse, Response};
use quorate_gateway::access::Asker;
use quorate_gateway::admin::as_json::explain_as_json;
use quorate_gateway::request::response::Answer;
use quorate_gateway::{Context, Gateway, GatewayError};
use quorate_proto::v1;
use quorate_proto::v1::pipeline_request::Request as Asked;
use quorate_types::Mode;
use serde_json::{Value, json};
use tonic::Status;

use super::question::{Question, answer, overtaken, refusal};
use super::shown::{
    PREVIEW_BYTES, VALUE_SHOWN_BYTES, bytes_shown, entry_shown, receipt_shown, typed_shown,
};

const KEYS_MAX: u32 = 100;
const VERSIONS_MAX: u32 = 50;

impl Question {
    async fn read(&self) -> Result<v1::GetResponse, Status> {
        let request = Asked::Get(v1::GetRequest {
            keyspace: self.keyspace.clone(),
            key: self.query.bytes("key"),
            consistency: Some(self.consistency(false)?),
            at_revision: 0,
        });
        served(&self.gateway, &self.asker, request, self.context).await
    }

    /// Replaces the siblings `seen` with the sibling `pick`. Both parameters identify values by their dots.
    async fn resolve(&self) -> Result<Value, Status> {
        let got = self.read().await?;
        let values = || got.entry.iter().chain(&got.siblings);
        let (seen, pick) = (self.query.text("seen"), self.query.text("pick"));
        let has_seen_all = values().all(|one| seen.split(',').any(|dot| dot == one.dot));
        let picked = values()
            .find(|one| one.dot == pick)
            .filter(|_| has_seen_all && !got.siblings.is_empty());
        let picked = picked.ok_or_else(|| overtaken("The key"))?;
        let receipt = got.receipt.clone().unwrap_or_default();
        let left_micros = picked
            .expires_at
            .saturating_sub(self.gateway.node().now().0);
        let request = Asked::Put(v1::PutRequest {
            keyspace: self.keyspace.clone(),
            key: self.query.bytes("key"),
            value: picked.value.clone(),
            consistency: Some(v1::Consistency {
                rungs: receipt
                    .level
                    .into_iter()
                    .map(|level| v1::Rung {
                        budget_ms: 0,
                        ..level
                    })
                    .collect(),
                ..v1::Consistency::default()
            }),
            ttl_ms: if picked.expires_at == 0 {
                0
            } else {
                (left_micros / 1_000).max(1)
            },
            // With this context, a write made after the read is kept as a sibling.
            context: Some(receipt.context),
            ..v1::PutRequest::default()
        });
        let _: v1::PutResponse = served(&self.gateway, &self.asker, request, self.context).await?;
        Ok(json!({"done": "The other values were discarded."}))
    }

    async fn get(&self) -> Result<Value, Status> {
        let got = self.read().await?;
        let shown = |entry: &v1::KeyValue| entry_shown(entry, VALUE_SHOWN_BYTES);
        Ok(json!({
            "found": got.found,
            "values": got.entry.iter().chain(&got.siblings).map(shown).collect::<Vec<_>>(),
            "typed": got.typed.as_ref().map(typed_shown),
            "partial": got.partial,
            "receipt": got.receipt.as_ref().map(receipt_shown),
        }))
    }

    async fn history(&self) -> Result<Value, Status> {
        let request = Asked::History(v1::HistoryRequest {
            keyspace: self.keyspace.clone(),
            key: self.query.bytes("key"),
            limit: VERSIONS_MAX,
            consistency: Some(self.consistency(true)?),
        });
        let history: v1::HistoryResponse =
            served(&self.gateway, &self.asker, request, self.context).await?;
        let shown = |version: &v1::history_response::Entry| {
            let entry = version.version.clone().unwrap_or_default();
            json!({
                "deleted": version.deleted,
                "author": version.author,
                "revision": entry.revision,
                "value": bytes_shown(&entry.value, PREVIEW_BYTES),
            })
        };
        Ok(json!({"versions": history.entries.iter().map(shown).collect::<Vec<_>>()}))
    }

    fn explain(&self) -> Result<Value, Status> {
        let request = v1::ExplainRequest {
            keyspace: self.keyspace.clone(),
            key: Some(self.query.bytes("key")),
        };
        self.gateway.permit(&self.asker, &request)?;
        Ok(explain_as_json(&self.gateway.explain(&request)?))
    }
}

/// Returns one key's value or siblings, its history and its levels. Only the levels are required: a failure
/// to read the value or the history is reported inside the response.
pub(super) async fn key(question: Question) -> Response {
    let (got, history) = tokio::join!(question.get(), async {
        match question.mode() {
            // An `eventual` keyspace keeps no history.
            Mode::Eventual => Ok(Value::Null),
            Mode::Mixed | Mode::Strong => question.history().await,
        }
    });
    let levels = match question.explain() {
        Ok(levels) => levels,
        Err(refused) => return refusal(&refused),
    };
    let or_why = |part: Result<Value, Status>| {
        part.unwrap_or_else(|refused| json!({"error": refused.message()}))
    };
    let shown = json!({
        "keyspace": question.keyspace,
        "key": bytes_shown(&question.query.bytes("key"), usize::MAX),
        "got": or_why(got),
        "history": or_why(history),
        "levels": levels,
    });
    Json(shown).into_response()
}

/// Lists one page of the keys under a prefix, each with a preview of its value.
pub(super) async fn keys(question: Question) -> Response {
    answer(list(&question).await)
}

/// Resolves a conflict by keeping one of a key's siblings.
pub(super) async fn resolve(question: Question) -> Response {
    answer(question.resolve().await)
}

/// Scans one page of the keys under the requested prefix.
pub(super) async fn scan(question: &Question) -> Result<v1::ScanResponse, Status> {
    let request = Asked::Scan(v1::ScanRequest {
        keyspace: question.keyspace.clone(),
        prefix: question.query.bytes("prefix"),
        limit: KEYS_MAX,
        page_token: question.query.bytes("page"),
        consistency: Some(question.consistency(false)?),
        ..v1::ScanRequest::default()
    });
    served(
        &question.gateway,
        &question.asker,
        request,
        question.context,
    )
    .await
}

/// Returns the token for the next page, percent-encoded for use in a URL.
pub(super) fn next_of(page: &v1::ScanResponse) -> String {
    page.next_page_token
        .iter()
        .map(|byte| format!("%{byte:02x}"))
        .collect()
}

async fn list(question: &Question) -> Result<Value, Status> {
    let page = scan(question).await?;
    let rows = page.entries.iter();
    let rows = rows.map(|entry| entry_shown(entry, PREVIEW_BYTES));
    Ok(json!({
        "keyspace": question.keyspace,
        "entries": rows.collect::<Vec<_>>(),
        "next": next_of(&page),
        "receipt": page.receipt.as_ref().map(receipt_shown),
    }))
}

/// Serves a request whose response has the type `A`.
async fn served<A: Answer>(
    gateway: &Gateway,
    asker: &Asker,
    request: Asked,
    context: Context,
) -> Result<A, Status> {
    let response = gateway.boxed().serve_for(asker, request, context).await?;
    let answer = A::unpack(response);
    Ok(answer.ok_or_else(|| GatewayError::internal("unexpected response type"))?)
}
