//! Serves HTTP, for the native API and for etcd's JSON API. Requests for keys are translated to observe them, but forwarded as they came.

use std::io;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Method, StatusCode};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo};
use percent_encoding::percent_decode_str;
use quorate_proto::options::millis;
use quorate_proto::v1::{
    self, expect::State, pipeline_request::Request, pipeline_response::Response,
};
use quorate_types::limits::MESSAGE_MAX_BYTES;
use quorate_types::{Effect, parse_duration, stable_hash};
use serde_json::Value as Json;
use tokio::net::TcpStream;
use tonic::Code;
use tonic::body::Body;

use super::{Proxy, etcd};
use crate::application::call::{Api, Call, Reply, Role, Source, opaque_read};

/// The level at which a node reads feature flags by default.
const FLAG_LADDER: &str = "linearizable@250ms > stale";

type HttpRequest<B> = hyper::Request<B>;
type HttpResponse<B> = hyper::Response<B>;

#[derive(Clone)]
pub(super) struct Forwarder {
    proxy: Arc<Proxy>,
    api: Api,
    client: Client<HttpConnector, Body>,
}

impl Forwarder {
    pub(super) fn new(proxy: Arc<Proxy>, api: Api) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        Self { proxy, api, client: Client::builder(TokioExecutor::new()).build(connector) }
    }

    /// Serves one connection until it closes.
    pub(super) async fn serve(self, stream: TcpStream) {
        let service = service_fn(move |request| {
            let served = self.clone();
            // The error closes the connection without a response.
            async move {
                served
                    .handle(request)
                    .await
                    .ok_or(io::Error::from(io::ErrorKind::ConnectionAborted))
            }
        });
        let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
    }

    async fn handle(self, request: HttpRequest<Incoming>) -> Option<HttpResponse<Body>> {
        let (parts, body) = request.into_parts();
        let Ok(body) = Limited::new(body, MESSAGE_MAX_BYTES).collect().await else {
            return HttpResponse::builder()
                .status(StatusCode::PAYLOAD_TOO_LARGE)
                .body(Body::empty())
                .ok();
        };
        let body = body.to_bytes();
        let method = etcd::Method::at(parts.uri.path());
        let call = match self.api {
            Api::Etcd => method.and_then(|method| to_etcd_call(method, &parts, &body)),
            Api::Grpc | Api::Http => to_call(&parts, &body),
        };
        let Some(call) = call else {
            return Some(
                self.send(self.proxy.other_node().await, parts, body).await?.map(Body::new),
            );
        };
        let (proxy, request, role) = (self.proxy.clone(), call.request.clone(), call.role);
        let permit = proxy.admit(body.len()).await;
        let send = move |node| async move {
            let response = self.send(node, parts, body).await?;
            if matches!(role, Role::Watch { .. }) {
                return Some((Reply::watching(), response.map(Body::new)));
            }
            let (head, data) = response.into_parts();
            let response = HttpResponse::from_parts(head, data.collect().await.ok()?.to_bytes());
            let reply = match method {
                Some(method) => to_etcd_reply(method, &request, &response).unwrap_or(Reply::Other),
                None => to_reply(&request, &response),
            };
            Some((reply, response.map(|data| Body::new(Full::new(data)))))
        };
        proxy.serve(call, permit, send).await
    }

    async fn send(
        &self,
        node: usize,
        mut parts: Parts,
        body: Bytes,
    ) -> Option<HttpResponse<Incoming>> {
        let cluster = &self.proxy.testbed.cluster;
        let address = if self.api == Api::Etcd {
            cluster.etcd_addresses()[node - 1]
        } else {
            cluster.hosts().http(node)
        };
        parts.uri = format!("http://{address}{}", parts.uri.path_and_query()?).parse().ok()?;
        self.client.request(HttpRequest::from_parts(parts, Body::new(Full::new(body)))).await.ok()
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// The text of a request's or response's session token; empty if it has none, or begins a session.
fn session_token(headers: &HeaderMap) -> Bytes {
    let token = header(headers, "quorate-session").filter(|token| *token != "new");
    token.unwrap_or_default().to_owned().into()
}

fn parameter(parts: &Parts, name: &str) -> Option<String> {
    let mut pairs = parts.uri.query()?.split('&').filter_map(|pair| pair.split_once('='));
    let (_, value) = pairs.find(|(known, _)| *known == name)?;
    Some(percent_decode_str(&value.replace('+', " ")).decode_utf8_lossy().into_owned())
}

fn source_of(parts: &Parts) -> Source {
    Source::UserAgent(stable_hash(
        header(&parts.headers, "user-agent").unwrap_or_default().as_bytes(),
    ))
}

fn to_etcd_call(method: etcd::Method, parts: &Parts, body: &Bytes) -> Option<Call> {
    method.to_call(source_of(parts), method.encode_json(&serde_json::from_slice(body).ok()?, true)?)
}

fn to_etcd_reply(
    method: etcd::Method,
    request: &Request,
    response: &HttpResponse<Bytes>,
) -> Option<Reply> {
    let json: Json = serde_json::from_slice(response.body()).ok()?;
    if response.status().is_success() {
        return method.to_reply(request, method.encode_json(&json, false)?);
    }
    let code = Code::from(i32::try_from(json["code"].as_i64()?).ok()?);
    Some(etcd::error_reply(code, json["message"].as_str()?))
}

/// The request that the node will make of an HTTP request, with the fields that matter to the proxy.
fn to_call(parts: &Parts, body: &Bytes) -> Option<Call> {
    let (path, headers) = (parts.uri.path(), &parts.headers);
    let after =
        |route| path.strip_prefix(route).map(|rest| Bytes::from_iter(percent_decode_str(rest)));
    let mut level = parameter(parts, "level");
    let mut keyspace = parameter(parts, "keyspace");
    if path == "/v1/watch" {
        let [key, prefix] =
            ["key", "prefix"].map(|name| parameter(parts, name).unwrap_or_default().into());
        let call = Call::new(
            Api::Http,
            source_of(parts),
            opaque_read(keyspace.unwrap_or_default(), key, prefix),
        );
        return Some(call.into_watch(
            parameter(parts, "from").is_none() && !headers.contains_key("last-event-id"),
        ));
    }
    let mut request = if let Some(key) = after("/v1/kv/") {
        key_request(parts, key, body)?
    } else if path == "/v1/kv" {
        Request::Scan(v1::ScanRequest {
            prefix: parameter(parts, "prefix").unwrap_or_default().into(),
            delimiter: parameter(parts, "delimiter").unwrap_or_default().into(),
            page_token: parameter(parts, "page").unwrap_or_default().into(),
            at_revision: parameter(parts, "revision").map_or(0, |_| 1),
            keys_only: parameter(parts, "keys_only").is_some_and(|it| it == "true"),
            ..Default::default()
        })
    } else {
        // Configurations and flags are computed from keys, which the response does not show.
        let prefix = after("/v1/config/").or_else(|| {
            after("/ofrep/")?;
            level = Some(header(headers, "quorate-level").unwrap_or(FLAG_LADDER).to_owned());
            keyspace = header(headers, "quorate-keyspace").map(str::to_owned);
            Some(header(headers, "quorate-flag-prefix").unwrap_or("flags/").to_owned().into())
        })?;
        Request::Aggregate(v1::AggregateRequest { prefix, ..Default::default() })
    };
    *request.keyspace_mut()? = keyspace.unwrap_or_default();
    let session_token = session_token(headers);
    *request.consistency_mut()? = Some(v1::Consistency { session_token, ..Default::default() });
    let call = Call::new(Api::Http, source_of(parts), request);
    let name = match call.request {
        Request::CompareAndSet(_) => "put",
        Request::Touch(_) => "patch",
        Request::Aggregate(_) if path.starts_with("/ofrep/") => "evaluate-flags",
        Request::Aggregate(_) => "get-config",
        _ => call.name,
    };
    Some(Call { name, ladder: level.and_then(|level| level.parse().ok()), ..call })
}

fn key_request(parts: &Parts, key: Bytes, body: &Bytes) -> Option<Request> {
    let has = |name| parts.headers.contains_key(name);
    let context = has("quorate-context").then(Bytes::new);
    let ttl_ms =
        parameter(parts, "ttl").and_then(|ttl| parse_duration(&ttl).ok()).map_or(0, millis);
    let value = body.clone();
    Some(match parts.method {
        Method::GET => {
            let at_revision = parameter(parts, "revision").map_or(0, |_| 1);
            Request::Get(v1::GetRequest { key, at_revision, ..Default::default() })
        }
        Method::PUT if has("if-match") || has("if-none-match") => {
            let state =
                Some(if has("if-match") { State::Present(true) } else { State::Absent(true) });
            let expect = Some(v1::Expect { state });
            Request::CompareAndSet(v1::CompareAndSetRequest {
                key,
                value,
                ttl_ms,
                expect,
                ..Default::default()
            })
        }
        Method::PUT => {
            Request::Put(v1::PutRequest { key, value, ttl_ms, context, ..Default::default() })
        }
        Method::PATCH => Request::Touch(v1::TouchRequest { key, ttl_ms, ..Default::default() }),
        Method::DELETE => {
            let if_revision = has("if-match").into();
            Request::Delete(v1::DeleteRequest { key, context, if_revision, ..Default::default() })
        }
        _ => return None,
    })
}

/// The response from which the node has made an HTTP response.
fn to_reply(request: &Request, response: &HttpResponse<Bytes>) -> Reply {
    let (status, headers) = (response.status(), response.headers());
    let is_json = header(headers, "content-type") == Some("application/json");
    let json = is_json
        .then(|| serde_json::from_slice::<Json>(response.body()).ok())
        .flatten()
        .unwrap_or_default();
    if matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT) {
        let reason = json["reason"].as_str().unwrap_or(status.as_str()).to_owned();
        return Reply::Unavailable { reason, may_apply: json["effect"] != Effect::None.as_str() };
    }
    let Some(level) = header(headers, "quorate-level") else { return Reply::Other };
    let number =
        |name| header(headers, name).and_then(|it| it.parse::<u64>().ok()).unwrap_or_default();
    let (revision, siblings) = (number("quorate-revision"), number("quorate-siblings") as u32);
    let receipt = Some(v1::Receipt {
        revision,
        siblings,
        rung: number("quorate-rung") as u32,
        session_token: session_token(headers),
        ..Default::default()
    });
    let succeeded = status.is_success();
    let served = match request {
        _ if status == StatusCode::NOT_MODIFIED => return Reply::Other,
        Request::Get(_) => {
            let raw = v1::KeyValue { value: response.body().clone(), ..Default::default() };
            let entry = succeeded.then(|| if is_json { to_entry(&json) } else { raw });
            let siblings = entries(&json["siblings"]);
            Response::Get(v1::GetResponse {
                found: succeeded,
                entry,
                siblings,
                receipt,
                ..Default::default()
            })
        }
        Request::Scan(_) => Response::Scan(v1::ScanResponse {
            entries: entries(&json["entries"]),
            next_page_token: bytes_of(&json, "next_page"),
            receipt,
            ..Default::default()
        }),
        Request::CompareAndSet(_) => Response::CompareAndSet(v1::CompareAndSetResponse {
            succeeded,
            revision,
            receipt,
            current: None,
        }),
        _ => Response::Put(v1::PutResponse { revision, receipt, ..Default::default() }),
    };
    Reply::Served(Box::new(served), level.parse().ok())
}

fn bytes_of(object: &Json, name: &str) -> Bytes {
    let binary = || STANDARD.decode(object[format!("{name}_base64")].as_str()?).ok();
    object[name].as_str().map(Vec::from).or_else(binary).unwrap_or_default().into()
}

fn to_entry(json: &Json) -> v1::KeyValue {
    let siblings = json["sibling_count"].as_u64().unwrap_or_default() as u32;
    v1::KeyValue {
        key: bytes_of(json, "key"),
        value: bytes_of(json, "value"),
        siblings,
        ..Default::default()
    }
}

fn entries(list: &Json) -> Vec<v1::KeyValue> {
    list.as_array().into_iter().flatten().map(to_entry).collect()
}
