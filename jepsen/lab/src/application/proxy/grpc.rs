//! Serves gRPC, for the native API and for etcd's. Messages are decoded to observe them, but forwarded as they came.

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::http::request::Parts;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::TokioIo;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use quorate_client::{PROBE_HEADER, level_from_wire};
use quorate_proto::v1::{self, pipeline_request, pipeline_response};
use quorate_types::limits::{LADDER_RUNGS_MAX, MESSAGE_MAX_BYTES};
use quorate_types::{Effect, Ladder, Rung};
use tokio::net::TcpStream;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::{Proxy, etcd};
use crate::application::call::{Api, Call, Reply, Source, opaque_read};
use crate::application::http2;

/// A message's compression flag and length.
const HEADER_BYTES: usize = 5;
/// Maximum requests in flight on one stream, as on a node.
const STREAM_IN_FLIGHT_MAX: usize = 1024;
const PIPELINE: &str = "Kv/Pipeline";
const WATCH: &str = "Watch/Watch";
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

/// How the messages of an observed method are decoded.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Pipeline,
    /// As this field of a pipeline's messages.
    Field(u32),
    Etcd(etcd::Method),
}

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

/// Serves one connection until it closes.
pub(super) async fn serve(proxy: Arc<Proxy>, api: Api, source: Source, stream: TcpStream) {
    let testbed = &proxy.testbed;
    let connect = |node| match api {
        Api::Etcd => testbed.etcd_channel(node),
        Api::Grpc | Api::Http => http2::channel(testbed.cluster.hosts().listen(node)),
    };
    let channels = testbed.cluster.ids().into_iter().map(connect).collect();
    let connection = Connection { proxy, source, channels };
    let service = service_fn(move |request| {
        let connection = connection.clone();
        async move {
            Ok::<_, Infallible>(connection.handle(request).await.unwrap_or_else(Status::into_http))
        }
    });
    // An error only ends this connection.
    let _ = http2::server().serve_connection(TokioIo::new(stream), service).await;
}

async fn only_message(body: Incoming) -> Result<Bytes, Status> {
    let body = Limited::new(body, HEADER_BYTES + MESSAGE_MAX_BYTES).collect().await;
    Ok(body.map_err(|error| Status::out_of_range(error.to_string()))?.to_bytes())
}

/// What a load balancer returns when it has lost a response. It has no details, so the outcome is unknown.
fn lost() -> Status {
    Status::unavailable("quorate dev test: no response from the node")
}

impl Connection {
    async fn handle(self, request: Request<Incoming>) -> Result<Response<Body>, Status> {
        let (parts, body) = request.into_parts();
        let method = parts.uri.path().strip_prefix("/quorate.v1.").unwrap_or_default().to_owned();
        let field =
            FIELDS.iter().find(|(name, _)| *name == method).map(|(_, field)| Format::Field(*field));
        let is_grpc = parts
            .headers
            .get("content-type")
            .is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"));
        let format =
            field.or(etcd::Method::at(parts.uri.path()).filter(|_| is_grpc).map(Format::Etcd));
        let body = match format {
            _ if method == PIPELINE => return Ok(self.serve_stream(parts, Format::Pipeline, body)),
            _ if method == WATCH => {
                return self.serve_watch(parts, only_message(body).await?).await;
            }
            Some(Format::Etcd(etcd::Method::Watch)) => self.observe_etcd_watches(body),
            Some(format)
                if method == KEEP_ALIVE || format == Format::Etcd(etcd::Method::LeaseKeepAlive) =>
            {
                return Ok(self.serve_stream(parts, format, body));
            }
            Some(format) => {
                let message = only_message(body).await?;
                let permit = self.proxy.admit(message.len()).await;
                return self
                    .serve_message(parts, format, message, permit)
                    .await
                    .map(Buffered::into_response);
            }
            None => Body::new(body),
        };
        let request = Request::from_parts(parts, body);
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

    /// Routes and records the start of a watch, and streams its events.
    async fn serve_watch(self, parts: Parts, message: Bytes) -> Result<Response<Body>, Status> {
        let watch = decode::<v1::WatchRequest>(None, &message).unwrap_or_default();
        let is_from_now = watch.from_revision == 0 && watch.positions.is_empty();
        let read = opaque_read(watch.keyspace, watch.key, watch.prefix);
        let call = Call::new(Api::Grpc, self.source, read).into_watch(is_from_now);
        let (proxy, permit) = (self.proxy.clone(), self.proxy.admit(message.len()).await);
        let token = proxy.locks().watch(&call);
        let send = move |node| async move {
            let response =
                self.send(node, Request::from_parts(parts, Body::new(Full::new(message)))).await?;
            Some((Reply::watching(), response))
        };
        let response = proxy.serve(call, permit, send).await.ok_or_else(lost)?;
        let keep_token = move |frame| {
            let _kept = &token;
            frame
        };
        Ok(response.map(|body| Body::new(body.map_frame(keep_token))))
    }

    /// Passes on the requests of a watch stream, once the injector has seen those that start a watch.
    fn observe_etcd_watches(&self, body: Incoming) -> Body {
        let (proxy, source) = (self.proxy.clone(), self.source);
        let mut tokens = Vec::new();
        let observed = messages(body).and_then(move |message| {
            let (proxy, payload) = (proxy.clone(), payload(&message).unwrap_or_default());
            if etcd::Method::cancels_watch(payload.clone()) {
                tokens.pop();
            }
            let call = etcd::Method::Watch.to_call(source, payload);
            tokens.extend(call.as_ref().and_then(|call| proxy.locks().watch(call)));
            async move {
                if let Some(call) = call {
                    let permit = proxy.admit(message.len()).await;
                    proxy
                        .serve(call, permit, |_| std::future::ready(Some((Reply::watching(), ()))))
                        .await;
                }
                Ok(Frame::data(message))
            }
        });
        Body::new(StreamBody::new(observed))
    }

    /// Sends one message as a call of its own.
    async fn serve_message(
        self,
        parts: Parts,
        format: Format,
        message: Bytes,
        permit: tokio::sync::OwnedSemaphorePermit,
    ) -> Result<Buffered, Status> {
        let call = decode_call(self.source, format, &message);
        let Some(call) = call.filter(|_| !parts.headers.contains_key(PROBE_HEADER)) else {
            // A client library's probe is no request of the program, and a node explains an invalid message.
            return self
                .exchange(self.proxy.other_node().await, parts, message)
                .await
                .ok_or_else(lost);
        };
        let (proxy, request) = (self.proxy.clone(), call.request.clone());
        let send = move |node| async move {
            let response = self.exchange(node, parts, message).await?;
            Some((response.to_reply(format, &request), response))
        };
        proxy.serve(call, permit, send).await.ok_or_else(lost)
    }

    /// Routes each message of a stream by itself. A lost response ends the stream.
    fn serve_stream(self, mut parts: Parts, format: Format, body: Incoming) -> Response<Body> {
        parts.headers.remove("grpc-timeout");
        let proxy = self.proxy.clone();
        let admitted = messages(body).then(move |message| {
            let proxy = proxy.clone();
            async move { (proxy.admit(message.as_ref().map_or(0, Bytes::len)).await, message) }
        });
        let responses = admitted.map(move |(permit, message)| {
            let (connection, parts) = (self.clone(), parts.clone());
            async move {
                let response = connection.serve_message(parts, format, message?, permit).await?;
                response.error().map_or(Ok(response.data), Err)
            }
        });
        // Only the responses of a pipeline may be reordered.
        let responses = responses.buffer_unordered(if format == Format::Pipeline {
            STREAM_IN_FLIGHT_MAX
        } else {
            1
        });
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

    fn to_reply(&self, format: Format, request: &pipeline_request::Request) -> Reply {
        let field = match (format, self.error()) {
            (Format::Etcd(_), Some(status)) => {
                return etcd::error_reply(status.code(), status.message());
            }
            (Format::Etcd(method), None) => {
                return payload(&self.data)
                    .and_then(|it| method.to_reply(request, it))
                    .unwrap_or(Reply::Other);
            }
            (Format::Field(field), _) => Some(field),
            (Format::Pipeline, _) => None,
        };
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

/// A message without its header, unless it is compressed.
fn payload(message: &Bytes) -> Option<Bytes> {
    (message.len() >= HEADER_BYTES && message[0] == 0).then(|| message.slice(HEADER_BYTES..))
}

/// Decodes a message of a pipeline or, with `field`, another message as if it were that field of one.
fn decode<M: Message + Default>(field: Option<u32>, message: &Bytes) -> Option<M> {
    let payload = payload(message)?;
    let Some(field) = field else { return M::decode(payload).ok() };
    let mut wrapped = BytesMut::new();
    encode_key(field, WireType::LengthDelimited, &mut wrapped);
    encode_varint(payload.len() as u64, &mut wrapped);
    wrapped.put(payload);
    M::decode(wrapped.freeze()).ok()
}

fn decode_call(source: Source, format: Format, message: &Bytes) -> Option<Call> {
    let field = match format {
        Format::Etcd(method) => return method.to_call(source, payload(message)?),
        Format::Field(field) => Some(field),
        Format::Pipeline => None,
    };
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
    Some(Call { ladder, write_id, ..Call::new(Api::Grpc, source, request) })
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
