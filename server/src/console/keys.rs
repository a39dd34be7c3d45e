//! The console's key endpoints: a page of keys under a prefix, and one key with its value, its history and
//! the levels available for it. Requests take the normal request path, so they are authorized and audited.

use axum::response::Response;
use quorate_client::{Entry, Got};
use quorate_cluster::access::keys::Keys;
use quorate_gateway::request::consistency::ladder_to_wire;
use quorate_proto::v1;
use quorate_proto::v1::pipeline_request::Request as Asked;
use quorate_types::config_keys::escape;
use quorate_types::{LeaseId, Mode};
use serde_json::{Value, json};
use tonic::Status;

use super::json::{
    PREVIEW_BYTES, VALUE_DISPLAY_MAX_BYTES, key_to_json, receipt_to_json, time_to_json,
};
use super::paging::{cursor_bytes, cursors_to_json, scan_page};
use super::request::{ConsoleRequest, conflict_error, json_response};
use crate::admin::Administer;
use crate::admin::as_json::explain_as_json;

/// The number of versions on a page.
const VERSIONS_MAX: u32 = 50;
/// Separates the page tokens in a cursor of the history. Escaped text never contains it.
const TOKEN_SEPARATOR: char = ':';

impl ConsoleRequest {
    fn entry_to_json(&self, entry: &Entry, max_bytes: usize) -> Value {
        self.values.entry_to_json(entry, max_bytes, self.is_masked(&entry.key))
    }

    fn get_request(&self, consistency: v1::Consistency) -> v1::GetRequest {
        v1::GetRequest {
            keyspace: self.keyspace.clone(),
            key: self.query.bytes("key"),
            consistency: Some(consistency),
            ..v1::GetRequest::default()
        }
    }

    /// Replaces the siblings `seen` with the sibling `pick`, which keeps its expiry and its lease. Both parameters
    /// identify values by their dots.
    async fn resolve(&self) -> Result<Value, Status> {
        // Only pages fall back to a weaker level by default, never a change.
        let has_level = !self.query.text("level").is_empty();
        let consistency =
            if has_level { self.consistency(false)? } else { v1::Consistency::default() };
        let read = v1::GetRequest { with_lease: true, ..self.get_request(consistency) };
        let response: v1::GetResponse = self.serve(Asked::Get(read)).await?;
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
        let _: v1::PutResponse = self.serve(request).await?;
        Ok(json!({"done": "The other values were discarded."}))
    }

    /// Reads the key, now or at `revision`. Its values are in the order that `resolve --pick` counts.
    async fn get(&self) -> Result<Value, Status> {
        let at_revision = self.number("revision")?.unwrap_or(0);
        let read =
            v1::GetRequest { at_revision, ..self.get_request(self.consistency(at_revision > 0)?) };
        let response: v1::GetResponse = self.serve(Asked::Get(read)).await?;
        let receipt = response.receipt.as_ref().map(receipt_to_json);
        let got = Got::from(response);
        let dated = self.dated_values(&got).await;
        let to_json = |value: &Entry| {
            let entry = Entry { typed: got.typed.clone(), ..value.clone() };
            let mut object = self.entry_to_json(&entry, VALUE_DISPLAY_MAX_BYTES);
            if !got.siblings.is_empty() {
                object["time"] = time_to_json(written_at(value, &dated).unwrap_or(0));
            }
            object
        };
        Ok(json!({
            "values": got.values_by_dot().into_iter().map(to_json).collect::<Vec<_>>(),
            "snapshot": time_to_json(at_revision),
            "partial": got.partial,
            "receipt": receipt,
        }))
    }

    /// Committed siblings share one revision. Returns them as the eventual store does, each with its own time.
    async fn dated_values(&self, got: &Got) -> Vec<v1::KeyValue> {
        if got.siblings.is_empty() {
            return Vec::new();
        }
        let rungs = ladder_to_wire(&"eventual:one".parse().expect("a valid level"));
        let read = self.get_request(v1::Consistency { rungs, ..v1::Consistency::default() });
        let response: v1::GetResponse = self.serve(Asked::Get(read)).await.unwrap_or_default();
        response.entry.into_iter().chain(response.siblings).collect()
    }

    /// Reads a page of versions. Page tokens lead only to older ones, so the cursor `versions` lists the tokens of
    /// all pages up to this one.
    async fn history(&self) -> Result<Value, Status> {
        if self.mode() == Mode::Eventual {
            return Ok(Value::Null);
        }
        let cursor = self.query.text("versions");
        let (earlier, token) = cursor.rsplit_once(TOKEN_SEPARATOR).unwrap_or_default();
        let mut request = v1::HistoryRequest {
            keyspace: self.keyspace.clone(),
            key: self.query.bytes("key"),
            limit: 0,
            consistency: Some(self.consistency(true)?),
            page_token: cursor_bytes(token)?,
        };
        // Only without a limit do large versions end a page instead of failing it.
        let mut history: v1::HistoryResponse = self.serve(Asked::History(request.clone())).await?;
        if history.entries.len() > VERSIONS_MAX as usize {
            request.limit = VERSIONS_MAX;
            history = self.serve(Asked::History(request)).await?;
        }
        let to_json = |version: v1::history_response::Entry| {
            let entry = Entry::from(version.version.unwrap_or_default());
            let mut object = self.entry_to_json(&entry, PREVIEW_BYTES);
            object["deleted"] = version.deleted.into();
            object["author"] = version.author.into();
            object
        };
        let next = (!history.next_page_token.is_empty())
            .then(|| format!("{cursor}{TOKEN_SEPARATOR}{}", escape(&history.next_page_token)));
        Ok(json!({
            "versions": history.entries.into_iter().map(to_json).collect::<Vec<_>>(),
            "floor": history.floor,
            "page": cursors_to_json((!cursor.is_empty()).then(|| earlier.to_owned()), next),
            "receipt": history.receipt.as_ref().map(receipt_to_json),
        }))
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

/// When a sibling was written, in microseconds, if its dot or one of the `dated` values shows that.
fn written_at(sibling: &Entry, dated: &[v1::KeyValue]) -> Option<u64> {
    match sibling.dot.strip_prefix("log:") {
        Some(revision) => revision.parse().ok(),
        None => dated.iter().find(|value| value.dot == sibling.dot).map(|value| value.revision),
    }
}

/// Returns one key's value or siblings, its history and its levels. Only the levels are required: a failure
/// to read the value or the history is reported inside the response.
pub(super) async fn key(request: ConsoleRequest) -> Response {
    let (got, history) = tokio::join!(request.get(), request.history());
    let or_error = |part: Result<Value, Status>| {
        part.unwrap_or_else(|refused| json!({"error": refused.message()}))
    };
    let key = request.query.bytes("key");
    request.respond(request.explain().map(|levels| {
        json!({
            "keyspace": request.keyspace,
            "key": key_to_json(&key),
            "may_write": request.may_write(Keys::One(key.clone())),
            "got": or_error(got),
            "history": or_error(history),
            "levels": levels,
        })
    }))
}

/// Lists one page of the keys under a prefix, each with a preview of its value.
pub(super) async fn keys(request: ConsoleRequest) -> Response {
    request.respond(list(&request).await)
}

/// Resolves a conflict by keeping one of a key's siblings.
pub(super) async fn resolve(request: ConsoleRequest) -> Response {
    json_response(request.resolve().await)
}

async fn list(request: &ConsoleRequest) -> Result<Value, Status> {
    let delimiter = if request.query.text("delimiter") == "/" { "/" } else { "" };
    let (page, cursors) = scan_page(request, request.query.bytes("prefix"), delimiter).await?;
    let rows = page.entries.into_iter().map(Entry::from);
    Ok(json!({
        "keyspace": request.keyspace,
        "entries": rows.map(|row| request.entry_to_json(&row, PREVIEW_BYTES)).collect::<Vec<_>>(),
        "prefixes": page.prefixes.iter().map(|it| key_to_json(it)).collect::<Vec<_>>(),
        "page": cursors,
        "receipt": page.receipt.as_ref().map(receipt_to_json),
    }))
}
