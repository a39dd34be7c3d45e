//! Builds API responses: receipts as headers, entity tags, and entries as JSON.

use axum::http::header::{CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use quorate_client::value_json::{put_bytes, put_contents};
use quorate_gateway::request::consistency::explicit_level;
use quorate_proto::v1;
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

use super::request::{ApiRequest, CONTEXT_HEADER, SESSION_HEADER, encode_token};

/// Keeps browsers from rendering, running, embedding or caching stored values.
pub(super) async fn add_security_headers(mut response: Response) -> Response {
    for (name, value) in [
        ("content-security-policy", "default-src 'none'; frame-ancestors 'none'; sandbox"),
        ("x-content-type-options", "nosniff"),
        ("cross-origin-resource-policy", "same-origin"),
        ("cache-control", "no-store"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Sets a header, unless its value is empty or not valid in a header.
pub(super) fn set_header(headers: &mut HeaderMap, name: &'static str, value: impl ToString) {
    if let Ok(value) = HeaderValue::try_from(value.to_string())
        && !value.is_empty()
    {
        headers.insert(name, value);
    }
}

/// Converts a receipt to headers.
pub(super) fn receipt_headers(receipt: Option<&v1::Receipt>) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let Some(receipt) = receipt else {
        return headers;
    };
    let mut set = |name, value: String| set_header(&mut headers, name, value);
    if let Some(level) = receipt.level.as_ref().and_then(explicit_level) {
        set("quorate-level", level.to_string());
    }
    set("quorate-rung", receipt.rung.to_string());
    set("quorate-node", receipt.node.to_string());
    set("quorate-revision", receipt.revision.to_string());
    set("quorate-region", receipt.region.clone());
    set(SESSION_HEADER, encode_token(&receipt.session_token));
    set(CONTEXT_HEADER, encode_token(&receipt.context));
    if let Some(staleness_ms) = receipt.staleness_ms {
        set("quorate-staleness-ms", staleness_ms.to_string());
    }
    if !receipt.fallback.is_empty() {
        set("quorate-fallback", receipt.fallback.clone());
    }
    if receipt.tentative {
        set("quorate-tentative", true.to_string());
    }
    if receipt.siblings > 0 {
        set("quorate-siblings", receipt.siblings.to_string());
    }
    headers
}

/// The headers of a response about one key: its receipt, and its revision as the entity tag. Values from the
/// eventual store get no tag, because they can change without a new revision.
pub(super) fn key_headers(receipt: Option<&v1::Receipt>, revision: u64) -> HeaderMap {
    let mut headers = receipt_headers(receipt);
    let rung = receipt.and_then(|receipt| receipt.level.as_ref());
    if revision != 0 && rung.is_some_and(|rung| rung.level() != v1::Level::Eventual) {
        set_header(&mut headers, "etag", format!("\"{revision}\""));
    }
    headers
}

/// Responds with `body`, or with 304 if `If-None-Match` lists the entity tag in `headers`.
pub(super) fn unless_cached(
    request: &ApiRequest,
    headers: HeaderMap,
    body: impl IntoResponse,
) -> Response {
    let lists = request.parts.headers.get_all(IF_NONE_MATCH).iter();
    // Proxies that compress a response make its tag weak.
    let mut tags = lists
        .flat_map(|list| list.to_str().unwrap_or_default().split(','))
        .map(|tag| tag.trim().trim_start_matches("W/"));
    if tags.any(|tag| tag == "*" || headers.get(ETAG).is_some_and(|current| current == tag)) {
        return (StatusCode::NOT_MODIFIED, headers).into_response();
    }
    (headers, body).into_response()
}

/// Responds with a JSON document made from a scan. Its entity tag is the hash of `version`.
pub(super) fn tagged_json(
    request: &ApiRequest,
    receipt: Option<&v1::Receipt>,
    version: Sha256,
    json: String,
) -> Response {
    let mut headers = receipt_headers(receipt);
    set_header(&mut headers, "etag", format!("\"{}\"", encode_token(&version.finalize())));
    unless_cached(request, headers, ([(CONTENT_TYPE, "application/json")], json))
}

/// Formats a key with its value and the values concurrent with it. A get and a watch event have their counter, set
/// or map in `typed`; a row of a list has it in `entry`.
pub(super) fn entry_json(
    entry: &v1::KeyValue,
    siblings: &[v1::KeyValue],
    typed: Option<v1::TypedValue>,
) -> Map<String, Value> {
    let mut contents = entry.clone();
    contents.typed = typed.map(Box::new).or(contents.typed);
    let mut object = Map::new();
    put_bytes(&mut object, "key", &entry.key);
    put_contents(&mut object, &contents.into());
    object.insert("revision".to_owned(), entry.revision.into());
    if entry.expires_at != 0 {
        object.insert("expires_at".to_owned(), entry.expires_at.into());
    }
    if entry.siblings != 0 {
        object.insert("sibling_count".to_owned(), entry.siblings.into());
    }
    if !siblings.is_empty() {
        let siblings = siblings.iter().map(|sibling| entry_json(sibling, &[], None));
        object.insert("siblings".to_owned(), siblings.collect());
    }
    object
}

/// Removes the value from a formatted entry.
pub(super) fn remove_value(object: &mut Map<String, Value>) {
    object.retain(|name, _| !name.starts_with("value"));
}
