//! `/v1/watch`: a watch as server-sent events.
//!
//! It calls the gRPC service behind the auth middleware, which meters the stream and ends it when the caller
//! loses a permission. Each message becomes one event, whose ID encodes where to resume. The gRPC codec is
//! bypassed, because its buffers would keep the size of the largest message for every watch.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::header::{ACCEPT, AUTHORIZATION};
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use quorate_gateway::access::Principal;
use quorate_gateway::request::handler::Handler;
use quorate_gateway::{GatewayError, WatchService};
use quorate_proto::v1::watch_server::Watch;
use quorate_proto::v1::{self, watch_event};
use serde_json::{Value, json};
use tokio::time::timeout_at;
use tonic::Status;

use super::error::ApiError;
use super::request::{ApiRequest, encode_token, invalid_token};
use super::response::{entry_json, remove_value};
use crate::grpc::auth_layer;

const EVENT_STREAM: &str = "text/event-stream";
const RESUME_HEADER: &str = "last-event-id";
/// Maximum size of an event ID before Base64 encoding. Proxies limit a header to about 8 KiB.
const EVENT_ID_MAX_BYTES: usize = 4 << 10;

/// Streams the changes of a key or prefix.
pub(super) async fn watch(request: ApiRequest) -> Response {
    let opened = open(&request).await;
    opened.unwrap_or_else(|error| failure_response(&request.parts.headers, error))
}

/// The response to a request that has failed. `EventSource` reconnects when a stream ends, but never after an
/// error status, so it gets a transient error as an event.
pub(super) fn failure_response(request: &HeaderMap, error: ApiError) -> Response {
    let mut accepted = request.get_all(ACCEPT).iter().flat_map(|it| it.to_str());
    if !error.is_transient() || !accepted.any(|types| types.contains(EVENT_STREAM)) {
        return error.into_response();
    }
    // Some clients forget their position after an event without an ID on a new connection.
    let id = request.get(RESUME_HEADER).and_then(|id| id.to_str().ok());
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    event_stream(Body::from(id + &failure_event(&error)))
}

fn failure_event(error: &ApiError) -> String {
    format!("event: failure\ndata: {}\n\n", error.to_json())
}

fn event_stream(events: Body) -> Response {
    let headers = [
        ("content-type", EVENT_STREAM),
        ("cache-control", "no-store"),
        ("x-accel-buffering", "no"),
    ];
    (headers, events).into_response()
}

async fn open(request: &ApiRequest) -> Result<Response, ApiError> {
    request.allow_parameters(&[
        "keyspace",
        "timeout",
        "key",
        "prefix",
        "from",
        "tentative",
        "per_range",
    ])?;
    let mut watch = v1::WatchRequest {
        keyspace: request.keyspace()?,
        key: request.query.bytes("key"),
        prefix: request.query.bytes("prefix"),
        from_revision: request.parameter("from")?.unwrap_or(0),
        tentative: request.parameter("tentative")?.unwrap_or(false),
        per_range: request.parameter("per_range")?.unwrap_or(false),
        ..v1::WatchRequest::default()
    };
    if let Some(id) = request.token_header(RESUME_HEADER)?.filter(|id| !id.is_empty()) {
        let resume = (id.len() <= EVENT_ID_MAX_BYTES)
            .then(|| v1::WatchRequest::decode(id).ok())
            .flatten()
            .filter(|resume| resume.from_revision != 0 || !resume.positions.is_empty())
            .ok_or_else(|| invalid_token(RESUME_HEADER))?;
        (watch.from_revision, watch.positions) = (resume.from_revision, resume.positions);
    }

    let mut call = Request::new(Body::empty());
    *call.uri_mut() = Uri::from_static("/quorate.v1.Watch/Watch");
    if let Some(token) = Principal::token_header(&request.parts.headers) {
        call.headers_mut().insert(AUTHORIZATION, token.clone());
    }
    if let Some(caller) = request.parts.extensions.get::<quorate_tls::Caller>() {
        call.extensions_mut().insert(caller.clone());
    }
    let service = WatchService::new(request.gateway.watches().clone());
    let handler = Handler::new(move |call| Box::pin(start(service.clone(), watch.clone(), call)));
    let deadline = request.context()?.deadline;
    let response = auth_layer(&request.gateway).wrap(handler).run(call).await;
    if let Some(refusal) = Status::from_header_map(response.headers()) {
        return Err(refusal.into());
    }
    // Once the caller has the response's headers, the watch must miss no write.
    let first = timeout_at(deadline, next_event(response.into_body())).await;
    let (first, rest) =
        first.map_err(|_| GatewayError::TimedOut)??.ok_or(GatewayError::Stopping)?;
    let events = stream::iter([Ok(first)]).chain(stream::try_unfold(rest, next_event));
    let events = events.map(|event: Result<Bytes, Status>| {
        Ok::<_, Infallible>(event.unwrap_or_else(|status| failure_event(&status.into()).into()))
    });
    Ok(event_stream(Body::from_stream(events)))
}

/// Starts a watch for a call that the auth middleware has admitted. Each frame of the response is one event.
async fn start(service: WatchService, watch: v1::WatchRequest, call: Request) -> Response {
    let mut encoder = EventEncoder::default();
    encoder.advance(watch.positions.clone());
    match service.watch(tonic::Request::from_http(call.map(|_| watch))).await {
        Ok(messages) => {
            let events = messages.into_inner().map_ok(move |message| encoder.encode(message));
            Response::new(Body::from_stream(events))
        }
        Err(status) => status.into_http(),
    }
}

/// Returns the next event and the remaining ones. The auth middleware reports its errors in trailers.
async fn next_event(mut events: Body) -> Result<Option<(Bytes, Body)>, Status> {
    let Some(frame) = poll_fn(|task| Pin::new(&mut events).poll_frame(task)).await else {
        return Ok(None);
    };
    let frame = frame.map_err(|error| Status::from_error(error.into_inner()))?;
    match frame.trailers_ref().and_then(Status::from_header_map) {
        Some(status) => Err(status),
        None => Ok(frame.into_data().ok().map(|event| (event, events))),
    }
}

/// Formats the messages of one watch, and tracks its position in each range.
#[derive(Default)]
struct EventEncoder {
    positions: BTreeMap<u64, v1::WatchPosition>,
}

impl EventEncoder {
    fn advance(&mut self, positions: Vec<v1::WatchPosition>) {
        self.positions.extend(positions.into_iter().map(|position| (position.range, position)));
    }

    fn encode(&mut self, message: v1::WatchResponse) -> String {
        self.advance(message.positions);
        let id = self.event_id(message.complete_revision);
        let mut data = json!({"complete_revision": message.complete_revision});
        if message.tentative_skipped > 0 {
            data["skipped"] = message.tentative_skipped.into();
        }
        let name = if message.events.is_empty() {
            "progress"
        } else {
            data["changes"] = message.events.into_iter().map(change_json).collect();
            "message"
        };
        // JSON escapes line breaks, so a stored value cannot forge a field or an event.
        format!("event: {name}\nid: {id}\ndata: {data}\n\n")
    }

    /// Encodes the exact positions or, if they are too large, a revision from which changes may repeat.
    fn event_id(&self, complete_revision: u64) -> String {
        let mut resume = v1::WatchRequest {
            positions: self.positions.values().cloned().collect(),
            ..v1::WatchRequest::default()
        };
        if resume.encoded_len() > EVENT_ID_MAX_BYTES {
            resume.positions.clear();
            resume.from_revision = complete_revision.saturating_add(1);
        }
        encode_token(&resume.encode_to_vec())
    }
}

fn change_json(event: v1::WatchEvent) -> Value {
    let is_delete = event.kind() == watch_event::Kind::Delete;
    let is_tentative = event.state() == watch_event::State::Tentative;
    let mut object = entry_json(&event.entry.unwrap_or_default(), &event.siblings, event.typed);
    if is_delete {
        remove_value(&mut object);
    }
    if is_tentative {
        object.insert("tentative".to_owned(), true.into());
    }
    object.insert("type".to_owned(), if is_delete { "delete" } else { "put" }.into());
    object.into()
}
