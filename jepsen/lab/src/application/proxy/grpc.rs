//! The proxy's gRPC port. Messages are decoded to observe them, but forwarded as they came.

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures::{Stream, StreamExt, stream};
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::http::request::Parts;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use quorate_client::level_from_wire;
use quorate_proto::v1::{self, pipeline_response};
use quorate_types::limits::{LADDER_RUNGS_MAX, MESSAGE_MAX_BYTES};
use quorate_types::{Effect, Ladder, Rung};
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::{Proxy, next_connection};
use crate::application::call::{Call, Reply, Source};

/// A message's compression flag and length.
const HEADER_BYTES: usize = 5;
/// Maximum requests in flight on one stream, as on a node.
const STREAM_IN_FLIGHT_MAX: usize = 1024;
const PIPELINE: &str = "Kv/Pipeline";
const KEEP_ALIVE: &str = "Lease/KeepAlive";
/// The methods that are observed, with the field of `PipelineRequest` and `PipelineResponse` that has their messages.
const FIELDS: [(&str, u32); 18] = [
    ("Kv/Get", 2),
    ("Kv/Put", 3),
    ("Kv/Delete", 4),
    ("Kv/Scan", 5),
    ("Kv/Batch", 6),
    ("Kv/CompareAndSet", 7),
    ("Kv/Txn", 8),
    ("Kv/History", 9),
    ("Kv/Outcome", 10),
    ("Kv/Update", 12),
    ("Kv/AwaitConverged", 13),
    ("Lease/Grant", 20),
    ("Lease/Renew", 21),
    (KEEP_ALIVE, 21),
    ("Lease/Revoke", 22),
    ("Kv/Query", 24),
    ("Kv/Aggregate", 25),
    ("Kv/Touch", 26),
];
const CATALOG_CHANGES: [&str; 5] = [
    "Admin/CreateKeyspace",
    "Admin/AlterKeyspace",
    "Admin/DropKeyspace",
    "Admin/CreateIndex",
    "Admin/DropIndex",
];

/// One connection of the application.
#[derive(Clone)]
struct Connection {
    proxy: Arc<Proxy>,
    source: Source,
    /// In the order of the nodes.
    channels: Arc<[Channel]>,
}

/// A node's whole response to one message.
struct Buffered {
    headers: HeaderMap,
    data: Bytes,
    trailers: Option<HeaderMap>,
}

pub(super) async fn accept(proxy: Arc<Proxy>, listener: Arc<TcpListener>) {
    let connect =
        |address| Endpoint::from_shared(format!("http://{address}")).map(|it| it.connect_lazy());
    let channels: Result<Arc<[Channel]>, _> =
        proxy.testbed.cluster.endpoints().into_iter().map(connect).collect();
    let channels = channels.expect("a socket address is a valid authority");
    for number in 0.. {
        let stream = TokioIo::new(next_connection(&listener).await);
        let source = Source::Connection(number);
        let connection = Connection { proxy: proxy.clone(), source, channels: channels.clone() };
        let service = service_fn(move |request| {
            let connection = connection.clone();
            async move {
                Ok::<_, Infallible>(
                    connection.handle(request).await.unwrap_or_else(Status::into_http),
                )
            }
        });
        proxy.testbed.spawn(async move {
            let mut server = http2::Builder::new(TokioExecutor::new());
            // An error only ends this connection.
            let _ = server.max_concurrent_streams(None).serve_connection(stream, service).await;
        });
    }
}

/// What a load balancer returns when it has lost a response. It has no details, so the outcome is unknown.
fn lost() -> Status {
    Status::unavailable("quorate dev test: no response from the node")
}

impl Connection {
    async fn handle(self, request: Request<Incoming>) -> Result<Response<Body>, Status> {
        let (parts, body) = request.into_parts();
        let method = parts.uri.path().strip_prefix("/quorate.v1.").unwrap_or_default().to_owned();
        let field = FIELDS.iter().find(|(name, _)| *name == method).map(|(_, field)| *field);
        if method == PIPELINE || method == KEEP_ALIVE {
            return Ok(self.serve_stream(parts, field, body));
        }
        if field.is_some() {
            let body = Limited::new(body, HEADER_BYTES + MESSAGE_MAX_BYTES).collect().await;
            let message = body.map_err(|error| Status::out_of_range(error.to_string()))?.to_bytes();
            let permit = self.proxy.admit(message.len()).await;
            return self
                .serve_message(parts, field, message, permit)
                .await
                .map(Buffered::into_response);
        }
        let request = Request::from_parts(parts, Body::new(body));
        let response = if CATALOG_CHANGES.contains(&method.as_str()) {
            self.proxy.change_catalog(|node| self.send(node, request)).await
        } else {
            self.send(self.proxy.other_node().await, request).await
        };
        response.ok_or_else(lost)
    }

    async fn send(&self, node: usize, request: Request<Body>) -> Option<Response<Body>> {
        let mut channel = self.channels[node - 1].clone();
        poll_fn(|context| channel.poll_ready(context)).await.ok()?;
        channel.call(request).await.ok()
    }

    async fn exchange(&self, node: usize, parts: Parts, message: Bytes) -> Option<Buffered> {
        let request = Request::from_parts(parts, Body::new(Full::new(message)));
        let (parts, body) = self.send(node, request).await?.into_parts();
        let body = body.collect().await.ok()?;
        Some(Buffered {
            headers: parts.headers,
            trailers: body.trailers().cloned(),
            data: body.to_bytes(),
        })
    }

    /// Sends one message as a call of its own. `field` is `None` for a message of a pipeline.
    async fn serve_message(
        self,
        parts: Parts,
        field: Option<u32>,
        message: Bytes,
        permit: tokio::sync::OwnedSemaphorePermit,
    ) -> Result<Buffered, Status> {
        let Some(call) = decode_call(self.source, field, &message) else {
            // The node explains what is wrong with it.
            return self
                .exchange(self.proxy.other_node().await, parts, message)
                .await
                .ok_or_else(lost);
        };
        let proxy = self.proxy.clone();
        let send = move |node| async move {
            let response = self.exchange(node, parts, message).await?;
            Some((response.to_reply(field), response))
        };
        proxy.serve(call, permit, send).await.ok_or_else(lost)
    }

    /// Routes each message of a stream by itself. A lost response ends the stream.
    fn serve_stream(self, mut parts: Parts, field: Option<u32>, body: Incoming) -> Response<Body> {
        parts.headers.remove("grpc-timeout");
        let proxy = self.proxy.clone();
        let admitted = messages(body).then(move |message| {
            let proxy = proxy.clone();
            async move { (proxy.admit(message.as_ref().map_or(0, Bytes::len)).await, message) }
        });
        let responses = admitted.map(move |(permit, message)| {
            let (connection, parts) = (self.clone(), parts.clone());
            async move {
                let response = connection.serve_message(parts, field, message?, permit).await?;
                response.error().map_or(Ok(response.data), Err)
            }
        });
        // Only the responses of a pipeline may be reordered.
        let responses =
            responses.buffer_unordered(if field.is_none() { STREAM_IN_FLIGHT_MAX } else { 1 });
        let frames = stream::unfold(Some(Box::pin(responses)), async |responses| {
            let mut responses = responses?;
            let status = match responses.next().await {
                Some(Ok(data)) => return Some((Frame::data(data), Some(responses))),
                Some(Err(status)) => status,
                None => Status::ok(""),
            };
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers).ok()?;
            Some((Frame::trailers(trailers), None))
        });
        let body = Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>)));
        Response::builder()
            .header("content-type", "application/grpc")
            .body(body)
            .expect("the header is valid")
    }
}

impl Buffered {
    fn error(&self) -> Option<Status> {
        let status = Status::from_header_map(self.trailers.as_ref().unwrap_or(&self.headers));
        status.filter(|status| status.code() != Code::Ok)
    }

    fn to_reply(&self, field: Option<u32>) -> Reply {
        if let Some(status) = self.error() {
            let Some(info) = status.get_details_error_info() else {
                return error_reply(status.code(), status.code().description(), "");
            };
            let effect = info.metadata.get("effect").map_or("", String::as_str);
            return error_reply(status.code(), &info.reason, effect);
        }
        match decode::<v1::PipelineResponse>(field, &self.data).and_then(|it| it.response) {
            Some(pipeline_response::Response::Error(error)) => {
                error_reply(Code::from(error.code.cast_signed()), &error.reason, &error.effect)
            }
            Some(response) => {
                let level =
                    response.receipt().and_then(|it| it.level.as_ref()).and_then(level_from_wire);
                Reply::Served(Box::new(response), level)
            }
            None => Reply::Other,
        }
    }

    fn into_response(self) -> Response<Body> {
        let body = match self.trailers {
            Some(trailers) => {
                let frames = [Frame::data(self.data), Frame::trailers(trailers)];
                Body::new(StreamBody::new(stream::iter(frames.map(Ok::<_, Infallible>))))
            }
            None => Body::empty(),
        };
        let mut response = Response::new(body);
        *response.headers_mut() = self.headers;
        response
    }
}

fn error_reply(code: Code, reason: &str, effect: &str) -> Reply {
    let may_apply = effect != Effect::None.as_str();
    if matches!(code, Code::Unavailable | Code::DeadlineExceeded)
        || effect == Effect::Unknown.as_str()
    {
        return Reply::Unavailable { reason: reason.to_owned(), may_apply };
    }
    Reply::Other
}

/// Splits a request body into messages, each with its header.
fn messages(body: Incoming) -> impl Stream<Item = Result<Bytes, Status>> {
    stream::try_unfold((body, BytesMut::new()), async |(mut body, mut buffer)| {
        loop {
            if let Some(&[_, a, b, c, d]) = buffer.first_chunk::<HEADER_BYTES>() {
                let bytes = u32::from_be_bytes([a, b, c, d]) as usize;
                if bytes > MESSAGE_MAX_BYTES {
                    return Err(Status::out_of_range(format!(
                        "a message exceeds {MESSAGE_MAX_BYTES} bytes"
                    )));
                }
                if buffer.len() >= HEADER_BYTES + bytes {
                    return Ok(Some((
                        buffer.split_to(HEADER_BYTES + bytes).freeze(),
                        (body, buffer),
                    )));
                }
            }
            let Some(frame) = body.frame().await else { return Ok(None) };
            let frame = frame.map_err(|error| Status::cancelled(error.to_string()))?;
            buffer.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
        }
    })
}

/// Decodes a message of a pipeline or, with `field`, another message as if it were that field of one.
fn decode<M: Message + Default>(field: Option<u32>, message: &Bytes) -> Option<M> {
    let payload = (message.len() >= HEADER_BYTES && message[0] == 0)
        .then(|| message.slice(HEADER_BYTES..))?;
    let Some(field) = field else { return M::decode(payload).ok() };
    let mut wrapped = BytesMut::new();
    encode_key(field, WireType::LengthDelimited, &mut wrapped);
    encode_varint(payload.len() as u64, &mut wrapped);
    wrapped.put(payload);
    M::decode(wrapped.freeze()).ok()
}

fn decode_call(source: Source, field: Option<u32>, message: &Bytes) -> Option<Call> {
    let mut request = decode::<v1::PipelineRequest>(field, message)?.request?;
    let write_id =
        request.request_id_mut().and_then(|id| id.as_ref()).map(|id| (id.client, id.sequence));
    let rungs = request
        .consistency()
        .iter()
        .flat_map(|it| &it.rungs)
        .take(LADDER_RUNGS_MAX)
        .map(to_rung)
        .collect();
    let ladder = Option::<Vec<Rung>>::filter(rungs, |rungs| !rungs.is_empty()).map(Ladder);
    Some(Call { source, request, ladder, write_id })
}

fn to_rung(rung: &v1::Rung) -> Option<Rung> {
    let mut rung = *rung;
    if rung.copies() == v1::Copies::Unspecified {
        rung.set_copies(if rung.copies_count > 0 { v1::Copies::Count } else { v1::Copies::Quorum });
    }
    let budget = (rung.budget_ms > 0).then(|| Duration::from_millis(rung.budget_ms.into()));
    Some(Rung { level: level_from_wire(&rung)?, budget })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_method_has_the_field_of_its_messages() {
        let empty = Bytes::from_static(&[0; HEADER_BYTES]);
        for (method, field) in FIELDS {
            let request = format!(
                "{:?}",
                decode::<v1::PipelineRequest>(Some(field), &empty).unwrap().request
            );
            let name = method.replace("Kv/", "").replace("Renew", "KeepAlive").replace('/', "");
            assert!(request.starts_with(&format!("Some({name}(")), "{method}: {request}");
        }
    }
}
