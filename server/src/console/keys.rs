//! The console's key endpoints: a page of keys under a prefix, and one key with its value, its history and
//! the levels available for it. Requests take the normal request path, so they are authorized and audited.

use axum::Json;
use axum::response::{IntoResponse, Response};
use quorate_client::secrets::MASK;
use quorate_gateway::access::Principal;
use quorate_gateway::request::response::OperationResponse;
use quorate_gateway::request::secret_marks::is_secret;
use quorate_gateway::{Context, Gateway, GatewayError};
use quorate_proto::v1;
use quorate_proto::v1::pipeline_request::Request as Asked;
use quorate_types::{LeaseId, Mode};
use serde_json::{Value, json};
use tonic::Status;

use super::json::{
    PREVIEW_BYTES, VALUE_DISPLAY_MAX_BYTES, bytes_to_json, entry_to_json, receipt_to_json,
    typed_to_json,
};
use super::request::{ConsoleRequest, conflict_error, error_response, json_response};
use crate::admin::Administer;
use crate::admin::as_json::explain_as_json;

const KEYS_MAX: u32 = 100;
const VERSIONS_MAX: u32 = 50;

impl ConsoleRequest {
    /// Whether a key is a secret that the request does not ask to reveal.
    pub(super) fn is_masked(&self, key: &[u8]) -> bool {
        let catalog = self.gateway.node().catalog();
        let keyspace = catalog.keyspace(&self.keyspace);
        self.query.text("reveal") != "reveal"
            && keyspace.is_some_and(|keyspace| is_secret(&keyspace.options, key))
    }

    fn mask<'a>(&self, entries: impl IntoIterator<Item = &'a mut v1::KeyValue>) {
        for entry in entries.into_iter().filter(|entry| self.is_masked(&entry.key)) {
            entry.value = MASK.into();
        }
    }

    async fn read(
        &self,
        consistency: v1::Consistency,
        with_lease: bool,
    ) -> Result<v1::GetResponse, Status> {
        let request = Asked::Get(v1::GetRequest {
            keyspace: self.keyspace.clone(),
            key: self.query.bytes("key"),
            consistency: Some(consistency),
            at_revision: 0,
            with_lease,
        });
        served(&self.gateway, &self.principal, request, self.context).await
    }

    /// Replaces the siblings `seen` with the sibling `pick`, which keeps its expiry and its lease. Both parameters
    /// identify values by their dots.
    async fn resolve(&self) -> Result<Value, Status> {
        // Only pages fall back to a weaker level by default, never a change.
        let has_level = !self.query.text("level").is_empty();
        let consistency =
            if has_level { self.consistency(false)? } else { v1::Consistency::default() };
        let response = self.read(consistency, true).await?;
        let values = || response.entry.iter().chain(&response.siblings);
        let (seen, pick) = (self.query.text("seen"), self.query.text("pick"));
        let has_seen_all = values().all(|one| seen.split(',').any(|dot| dot == one.dot));
        let picked = values()
            .find(|one| one.dot == pick)
            .filter(|_| has_seen_all && !response.siblings.is_empty());
        let picked = picked.ok_or_else(|| conflict_error("The key"))?;
        let receipt = response.receipt.clone().unwrap_or_default();
        let request = Asked::Put(v1::PutRequest {
            keyspace: self.keyspace.clone(),
            key: self.query.bytes("key"),
            value: picked.value.clone(),
            consistency: Some(v1::Consistency {
                rungs: receipt
                    .level
                    .into_iter()
                    .map(|level| v1::Rung { budget_ms: 0, ..level })
                    .collect(),
                ..v1::Consistency::default()
            }),
            expires_at: Some(picked.expires_at),
            lease: match LeaseId::linked_to(&picked.dot) {
                Some(linked) => linked.0,
                None if picked.dot.starts_with("log:") && response.lease != LeaseId::LINKED.0 => {
                    response.lease
                }
                None => 0,
            },
            // With this context, a write made after the read is kept as a sibling.
            context: Some(receipt.context),
            ..v1::PutRequest::default()
        });
        let _: v1::PutResponse =
            served(&self.gateway, &self.principal, request, self.context).await?;
        Ok(json!({"done": "The other values were discarded."}))
    }

    async fn get(&self) -> Result<Value, Status> {
        let mut response = self.read(self.consistency(false)?, false).await?;
        self.mask(response.entry.iter_mut().chain(&mut response.siblings));
        let to_json = |entry: &v1::KeyValue| entry_to_json(entry, VALUE_DISPLAY_MAX_BYTES);
        Ok(json!({
            "found": response.found,
            "values": response.entry.iter().chain(&response.siblings).map(to_json).collect::<Vec<_>>(),
            "typed": response.typed.as_ref().map(typed_to_json),
            "masked": self.is_masked(&self.query.bytes("key")),
            "partial": response.partial,
            "receipt": response.receipt.as_ref().map(receipt_to_json),
        }))
    }

    async fn history(&self) -> Result<Value, Status> {
        let request = Asked::History(v1::HistoryRequest {
            keyspace: self.keyspace.clone(),
            key: self.query.bytes("key"),
            limit: VERSIONS_MAX,
            consistency: Some(self.consistency(true)?),
            ..v1::HistoryRequest::default()
        });
        let history: v1::HistoryResponse =
            served(&self.gateway, &self.principal, request, self.context).await?;
        let to_json = |version: &v1::history_response::Entry| {
            let mut entry = version.version.clone().unwrap_or_default();
            self.mask([&mut entry]);
            let mut object = entry_to_json(&entry, PREVIEW_BYTES);
            object["deleted"] = version.deleted.into();
            object["author"] = version.author.as_str().into();
            object
        };
        Ok(json!({"versions": history.entries.iter().map(to_json).collect::<Vec<_>>()}))
    }

    fn explain(&self) -> Result<Value, Status> {
        let request = v1::ExplainRequest {
            keyspace: self.keyspace.clone(),
            key: Some(self.query.bytes("key")),
        };
        self.gateway.authorizer().authorize(&self.principal, &request)?;
        Ok(explain_as_json(&self.gateway.admin().explain(&request)?))
    }
}

/// Returns one key's value or siblings, its history and its levels. Only the levels are required: a failure
/// to read the value or the history is reported inside the response.
pub(super) async fn key(console_request: ConsoleRequest) -> Response {
    let (response, history) = tokio::join!(console_request.get(), async {
        match console_request.mode() {
            // An `eventual` keyspace keeps no history.
            Mode::Eventual => Ok(Value::Null),
            Mode::Mixed | Mode::Strong => console_request.history().await,
        }
    });
    let levels = match console_request.explain() {
        Ok(levels) => levels,
        Err(refused) => return error_response(&refused),
    };
    let or_error = |part: Result<Value, Status>| {
        part.unwrap_or_else(|refused| json!({"error": refused.message()}))
    };
    let body = json!({
        "keyspace": console_request.keyspace,
        "key": bytes_to_json(&console_request.query.bytes("key"), usize::MAX),
        "got": or_error(response),
        "history": or_error(history),
        "levels": levels,
    });
    Json(body).into_response()
}

/// Lists one page of the keys under a prefix, each with a preview of its value.
pub(super) async fn keys(console_request: ConsoleRequest) -> Response {
    json_response(list(&console_request).await)
}

/// Resolves a conflict by keeping one of a key's siblings.
pub(super) async fn resolve(console_request: ConsoleRequest) -> Response {
    json_response(console_request.resolve().await)
}

/// Scans one page of the keys under the requested prefix: all of them, or one level if `delimiter` is not empty.
pub(super) async fn scan(
    console_request: &ConsoleRequest,
    delimiter: &'static str,
) -> Result<v1::ScanResponse, Status> {
    let request = Asked::Scan(v1::ScanRequest {
        keyspace: console_request.keyspace.clone(),
        prefix: console_request.query.bytes("prefix"),
        delimiter: delimiter.into(),
        limit: KEYS_MAX,
        page_token: console_request.query.bytes("page"),
        consistency: Some(console_request.consistency(false)?),
        ..v1::ScanRequest::default()
    });
    let mut page: v1::ScanResponse = served(
        &console_request.gateway,
        &console_request.principal,
        request,
        console_request.context,
    )
    .await?;
    console_request.mask(&mut page.entries);
    Ok(page)
}

/// Returns the token for the next page, percent-encoded for use in a URL.
pub(super) fn next_page_token(page: &v1::ScanResponse) -> String {
    page.next_page_token.iter().map(|byte| format!("%{byte:02x}")).collect()
}

async fn list(console_request: &ConsoleRequest) -> Result<Value, Status> {
    let is_level = console_request.query.text("delimiter") == "/";
    let page = scan(console_request, if is_level { "/" } else { "" }).await?;
    let prefixes = page.prefixes.iter().map(|it| bytes_to_json(it, it.len()));
    let rows = page.entries.iter();
    let rows = rows.map(|entry| entry_to_json(entry, PREVIEW_BYTES));
    Ok(json!({
        "keyspace": console_request.keyspace,
        "entries": rows.collect::<Vec<_>>(),
        "prefixes": prefixes.collect::<Vec<_>>(),
        "next": next_page_token(&page),
        "receipt": page.receipt.as_ref().map(receipt_to_json),
    }))
}

/// Serves a request whose response has the type `A`.
async fn served<A: OperationResponse>(
    gateway: &Gateway,
    principal: &Principal,
    request: Asked,
    context: Context,
) -> Result<A, Status> {
    let response = gateway.boxed().authorize_and_serve(principal, request, context).await?;
    let answer = A::unpack(response);
    Ok(answer.ok_or_else(|| GatewayError::internal("unexpected response type"))?)
}
