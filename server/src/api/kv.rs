//! `/v1/kv`: reads, writes and lists keys.

use axum::Json;
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use quorate_client::value_json::put_bytes;
use quorate_proto::options::millis;
use quorate_proto::v1::{self, expect::State, pipeline_request::Request};
use quorate_types::Reason;
use quorate_types::limits::VALUE_MAX_BYTES_CAP;
use serde_json::{Map, json};

use super::error::ApiError;
use super::request::{ApiRequest, CONTEXT_HEADER, decode_token, encode_token};
use super::response::{
    entry_json, key_headers, receipt_headers, remove_value, set_header, unless_cached,
};

const ROUTE: &str = "/v1/kv/";
/// The page size of a list without `limit`.
const LIST_ROWS_DEFAULT: u32 = 1000;

/// Returns a key's value as the body.
pub(super) async fn get(request: ApiRequest) -> Result<Response, ApiError> {
    request.allow_parameters(&["keyspace", "level", "timeout", "revision", "format"])?;
    let is_json = match request.parameter::<String>("format")?.as_deref() {
        None | Some("raw") => false,
        Some("json") => true,
        Some(_) => return Err(ApiError::invalid("format", "expected `raw` or `json`")),
    };
    let key = request.path_after(ROUTE);
    let get = Request::Get(v1::GetRequest {
        keyspace: request.keyspace()?,
        key: key.clone(),
        consistency: Some(request.consistency()?),
        at_revision: request.parameter("revision")?.unwrap_or(0),
        with_lease: false,
    });
    let got: v1::GetResponse = request.serve(get, request.context()?).await?;
    let entry = got.entry.unwrap_or_else(|| v1::KeyValue { key, ..v1::KeyValue::default() });
    let mut headers = key_headers(got.receipt.as_ref(), entry.revision);
    if got.partial {
        set_header(&mut headers, "quorate-partial", true);
    }
    if !got.found {
        return Ok(not_found(headers));
    }
    if is_json || got.typed.is_some() {
        let body = Json(entry_json(&entry, &got.siblings, got.typed));
        return Ok(unless_cached(&request, headers, body));
    }
    if !got.siblings.is_empty() {
        // A write with either header would replace values that the caller has not seen.
        headers.remove(CONTEXT_HEADER);
        headers.remove("etag");
        set_header(&mut headers, "quorate-siblings", got.siblings.len());
    }
    set_header(&mut headers, "content-disposition", "attachment");
    Ok(unless_cached(&request, headers, entry.value))
}

/// Stores the body as a key's value. With a precondition, this is a compare-and-set.
pub(super) async fn put(request: ApiRequest, body: Body) -> Result<Response, ApiError> {
    request.allow_parameters(&["keyspace", "level", "timeout", "ttl", "keep_ttl"])?;
    let keep_ttl = request.parameter("keep_ttl")?.unwrap_or(false);
    let (keyspace, key) = (request.keyspace()?, request.path_after(ROUTE));
    let consistency = Some(request.consistency()?);
    let ttl_ms = request.duration("ttl")?.map_or(0, millis);
    let state = precondition(&request)?;
    let value = request.read_body(body, VALUE_MAX_BYTES_CAP).await?;
    if state.is_none() {
        let put = Request::Put(v1::PutRequest {
            keyspace,
            key,
            value,
            consistency,
            ttl_ms,
            keep_ttl,
            context: request.token_header(CONTEXT_HEADER)?,
            ..v1::PutRequest::default()
        });
        let done: v1::PutResponse = request.serve(put, request.context()?).await?;
        let headers = key_headers(done.receipt.as_ref(), done.revision);
        return Ok((StatusCode::NO_CONTENT, headers).into_response());
    }
    let cas = Request::CompareAndSet(v1::CompareAndSetRequest {
        keyspace,
        key,
        value,
        consistency,
        ttl_ms,
        keep_ttl,
        expect: Some(v1::Expect { state }),
        ..v1::CompareAndSetRequest::default()
    });
    let done: v1::CompareAndSetResponse = request.serve(cas, request.context()?).await?;
    if done.succeeded {
        let headers = key_headers(done.receipt.as_ref(), done.revision);
        return Ok((StatusCode::NO_CONTENT, headers).into_response());
    }
    let message = match done.current {
        Some(current) => format!("the key's revision is {}", current.revision),
        None => "the key does not exist".to_owned(),
    };
    let error = ApiError::new(StatusCode::PRECONDITION_FAILED, Reason::CompareFailed, message);
    Ok((receipt_headers(done.receipt.as_ref()), error).into_response())
}

/// Sets a key's TTL, and keeps its value.
pub(super) async fn touch(request: ApiRequest, body: Body) -> Result<Response, ApiError> {
    request.allow_parameters(&["keyspace", "level", "timeout", "ttl"])?;
    if precondition(&request)?.is_some()
        || !request.read_body(body, VALUE_MAX_BYTES_CAP).await?.is_empty()
    {
        return Err(ApiError::invalid(
            "method",
            "PATCH only sets the TTL; send a value or a condition with PUT",
        ));
    }
    let touch = Request::Touch(v1::TouchRequest {
        keyspace: request.keyspace()?,
        key: request.path_after(ROUTE),
        ttl_ms: request.duration("ttl")?.map_or(0, millis),
        consistency: Some(request.consistency()?),
        request_id: None,
    });
    let done: v1::TouchResponse = request.serve(touch, request.context()?).await?;
    let headers = key_headers(done.receipt.as_ref(), done.revision);
    Ok(if done.found {
        (StatusCode::NO_CONTENT, headers).into_response()
    } else {
        not_found(headers)
    })
}

fn not_found(headers: HeaderMap) -> Response {
    let error = ApiError::new(StatusCode::NOT_FOUND, Reason::KeyNotFound, "key not found");
    (headers, error).into_response()
}

/// Deletes one key. Deleting a key that does not exist succeeds.
pub(super) async fn delete(request: ApiRequest) -> Result<Response, ApiError> {
    request.allow_parameters(&["keyspace", "level", "timeout"])?;
    let if_revision = match precondition(&request)? {
        None => 0,
        Some(State::Revision(revision)) => revision,
        Some(_) => {
            return Err(ApiError::invalid(
                "if-match",
                "a delete accepts only If-Match with an ETag",
            ));
        }
    };
    let delete = Request::Delete(v1::DeleteRequest {
        keyspace: request.keyspace()?,
        key: request.path_after(ROUTE),
        consistency: Some(request.consistency()?),
        if_revision,
        context: request.token_header(CONTEXT_HEADER)?,
        ..v1::DeleteRequest::default()
    });
    let done: v1::DeleteResponse = request.serve(delete, request.context()?).await?;
    let mut headers = receipt_headers(done.receipt.as_ref());
    set_header(&mut headers, "quorate-deleted", done.deleted);
    Ok((StatusCode::NO_CONTENT, headers).into_response())
}

/// Returns one page of the keys with a prefix.
pub(super) async fn list(request: ApiRequest) -> Result<Response, ApiError> {
    request.allow_parameters(&[
        "keyspace",
        "level",
        "timeout",
        "revision",
        "prefix",
        "limit",
        "page",
        "keys_only",
        "delimiter",
    ])?;
    let keys_only = request.parameter("keys_only")?.unwrap_or(false);
    let scan = Request::Scan(v1::ScanRequest {
        keyspace: request.keyspace()?,
        prefix: request.query.bytes("prefix"),
        delimiter: request.query.bytes("delimiter"),
        keys_only,
        limit: request.parameter("limit")?.unwrap_or(LIST_ROWS_DEFAULT),
        at_revision: request.parameter("revision")?.unwrap_or(0),
        page_token: decode_token("page", &request.query.text("page"))?,
        consistency: Some(request.consistency()?),
        ..v1::ScanRequest::default()
    });
    let page: v1::ScanResponse = request.serve(scan, request.context()?).await?;
    let mut entries: Vec<_> = page.entries.iter().map(|row| entry_json(row, &[], None)).collect();
    if keys_only {
        entries.iter_mut().for_each(remove_value);
    }
    let mut body = json!({"revision": page.at_revision});
    body["entries"] = entries.into();
    if !request.query.bytes("delimiter").is_empty() {
        let to_json = |prefix: &bytes::Bytes| {
            let mut object = Map::new();
            put_bytes(&mut object, "prefix", prefix);
            object
        };
        body["prefixes"] = page.prefixes.iter().map(to_json).collect();
    }
    if !page.next_page_token.is_empty() {
        body["next_page"] = encode_token(&page.next_page_token).into();
    }
    Ok((receipt_headers(page.receipt.as_ref()), Json(body)).into_response())
}

/// The state that `If-Match` or `If-None-Match` requires. A condition that cannot be checked is an error.
fn precondition(request: &ApiRequest) -> Result<Option<State>, ApiError> {
    match (request.header("if-match")?, request.header("if-none-match")?) {
        (None, None) => Ok(None),
        (None, Some("*")) => Ok(Some(State::Absent(true))),
        (_, Some(_)) => {
            Err(ApiError::invalid("if-none-match", "a write accepts only `*`, without If-Match"))
        }
        (Some("*"), None) => Ok(Some(State::Present(true))),
        (Some(tag), None) => match tag.trim_start_matches("W/").trim_matches('"').parse() {
            Ok(revision @ 1..) => Ok(Some(State::Revision(revision))),
            _ => Err(ApiError::invalid("if-match", "expected `*` or one ETag of this key")),
        },
    }
}
