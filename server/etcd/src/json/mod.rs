//! etcd's JSON gateway: serves its calls as HTTP `POST` requests with JSON bodies (`/v3/kv/put`), on the same
//! port as gRPC.
//!
//! One generic bridge handles all calls. The path selects a method, the method's descriptor converts the JSON
//! to a message (`messages`), and the message goes in process to the same services that gRPC clients use.
//! This module therefore has no per-call logic. Plain pages such as `/version` and `/health` are in `pages`.

mod messages;
mod objects;
mod pages;
mod paths;

use std::convert::Infallible;

use axum::body::{Body, Bytes};
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::uri::PathAndQuery;
use axum::http::{Method, Request, StatusCode};
use axum::response::{IntoResponse, Response};
use futures::stream::{self, BoxStream, StreamExt};
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use quorate_gateway::access::middleware::AuthMiddleware;
use quorate_gateway::access::{Principal, origin};
use quorate_gateway::request::deadline;
use quorate_gateway::request::handler::Handler;
use quorate_gateway::server::grpc::ServeError;
use quorate_proto::ETCD_DESCRIPTOR_SET;
use quorate_tls::Caller;
use serde_json::json;
use tokio::sync::oneshot;
use tokio::time::timeout_at;
use tonic::client::Grpc;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

use self::messages::{DynamicCodec, from_json, to_json};
use self::objects::ObjectReader;
use self::paths::Path;
use super::leader::REQUIRE_LEADER;
use super::unsupported::unsupported;
use super::{EtcdStore, deadline_of};

const JSON: &str = "application/json";
/// HTTP headers that are passed on as gRPC metadata, with their metadata names.
const METADATA: [(&str, &str); 3] = [
    ("authorization", "authorization"),
    (deadline::TIMEOUT_HEADER, deadline::TIMEOUT_HEADER),
    ("grpc-metadata-hasleader", REQUIRE_LEADER),
];

/// The JSON gateway: the gRPC services and their message descriptors. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct JsonGateway {
    store: EtcdStore,
    auth: AuthMiddleware,
    services: Handler,
    pool: DescriptorPool,
}

/// Returns the non-gRPC paths of this port, each with the service and method that it maps to, if any.
pub fn paths_served() -> impl Iterator<Item = (String, Option<(&'static str, &'static str)>)> {
    let pages = pages::PATHS.iter().map(|path| ((*path).to_owned(), None));
    pages.chain(paths::all())
}

/// The stream of a call's responses.
type ResponseStream = BoxStream<'static, Result<DynamicMessage, Status>>;

impl JsonGateway {
    /// Creates a JSON gateway for these services.
    ///
    /// # Errors
    ///
    /// [`ServeError::Descriptors`] if the descriptors fail to decode.
    pub(super) fn new(
        store: EtcdStore,
        auth: AuthMiddleware,
        services: Handler,
    ) -> Result<JsonGateway, ServeError> {
        Ok(JsonGateway {
            store,
            auth,
            services,
            pool: DescriptorPool::decode(ETCD_DESCRIPTOR_SET)
                .map_err(|error| ServeError::Descriptors(error.into()))?,
        })
    }

    /// Handles every request that no gRPC route matches.
    pub(super) async fn serve(self, request: Request<Body>) -> Response {
        let gateway = &self.store.gateway;
        if let Some(reason) = origin::api_rejection_reason(gateway.node(), &request) {
            let mut principal =
                Principal::from_connection(request.extensions().get(), request.headers());
            let call = format!("{} {}", request.method(), request.uri().path());
            gateway.authorizer().audit_call(&mut principal, &call).finish(Code::PermissionDenied);
            return error_response(&Status::permission_denied(format!("etcdserver: {reason}")));
        }
        let (parts, body) = request.into_parts();
        if is_grpc(&parts) {
            return crate::unsupported::unknown_method(parts.uri.path()).into_http::<Body>();
        }
        if let Some(page) = pages::serve_page(&self.store, &parts).await {
            return page;
        }
        match paths::find(parts.uri.path()) {
            Path::None => pages::not_found(),
            Path::Unknown => error_response(&Status::not_found("Not Found")),
            Path::Method(..) if parts.method != Method::POST => {
                error_response(&Status::unimplemented("Method Not Allowed"))
            }
            Path::Method(service, name) => match self.method(service, name) {
                Some(method) => self.call_with_timeout(&method, &parts, body).await,
                None => error_response(&unsupported(name)),
            },
        }
    }

    fn method(&self, service: &str, name: &str) -> Option<MethodDescriptor> {
        let service = self.pool.get_service_by_name(service)?;
        service.methods().find(|method| method.name() == name)
    }

    /// Runs a call within the client's timeout. The server's own timeout would end it without a JSON error,
    /// and with a successful HTTP status.
    async fn call_with_timeout(
        &self,
        method: &MethodDescriptor,
        parts: &Parts,
        body: Body,
    ) -> Response {
        let calling = self.call(method, parts, body);
        if !parts.headers.contains_key(deadline::TIMEOUT_HEADER) {
            return calling.await;
        }
        let on_timeout =
            |_| error_response(&Status::deadline_exceeded("context deadline exceeded"));
        match deadline_of(&MetadataMap::from_headers(parts.headers.clone())) {
            Ok(deadline) => timeout_at(deadline, calling).await.unwrap_or_else(on_timeout),
            Err(status) => error_response(&status),
        }
    }

    async fn call(&self, method: &MethodDescriptor, parts: &Parts, body: Body) -> Response {
        let principal =
            Principal::from_connection(parts.extensions.get::<Caller>(), &parts.headers);
        let result = match self.auth.guard_body(&principal, &path_of(method), body).await {
            Ok(Some(body)) if method.is_client_streaming() => {
                Ok(self.send_streaming(method, parts, body).await)
            }
            Ok(Some(body)) => self.send_single(method, parts, body).await,
            // Send the call without its body, so that the auth middleware returns the error and audits it.
            Ok(None) => Ok(self.send(method, parts, stream::empty()).await),
            Err(status) => Err(status),
        };
        match result {
            Ok(responses) if method.is_server_streaming() => streaming_response(responses).await,
            Ok(mut responses) => match responses.next().await {
                Some(Ok(message)) => unary_response(&message),
                Some(Err(status)) => error_response(&status),
                None => error_response(&Status::internal("no response")),
            },
            Err(status) => error_response(&status),
        }
    }

    /// Sends a call with one request, the first object in the body. As in etcd, an empty body is an empty
    /// request, and anything after the first object is ignored.
    async fn send_single(
        &self,
        method: &MethodDescriptor,
        parts: &Parts,
        body: Body,
    ) -> Result<ResponseStream, Status> {
        let request = match ObjectReader::new(body).next().await? {
            Some(json) => from_json(method.input(), &json)?,
            None => DynamicMessage::new(method.input()),
        };
        Ok(self.send(method, parts, stream::iter([request])).await)
    }

    /// Sends a client-streaming call, reading requests as the service consumes them. An invalid request ends
    /// the call.
    async fn send_streaming(
        &self,
        method: &MethodDescriptor,
        parts: &Parts,
        body: Body,
    ) -> ResponseStream {
        let (fail, failed) = oneshot::channel();
        let start = (ObjectReader::new(body), fail, method.input());
        let requests = stream::unfold(start, |(mut objects, fail, input)| async {
            let request = match objects.next().await {
                Ok(Some(json)) => from_json(input.clone(), &json),
                Ok(None) => return None,
                Err(status) => Err(status),
            };
            match request {
                Ok(request) => Some((request, (objects, fail, input))),
                Err(status) => {
                    // Sending fails only if the call has already ended.
                    let _ = fail.send(status);
                    None
                }
            }
        });
        let failed = stream::once(failed).filter_map(|failed| async { failed.ok().map(Err) });
        let sending = self.send(method, parts, requests);
        let responses = stream::once(sending).flatten();
        stream::select(failed.boxed(), responses.boxed()).boxed()
    }

    /// Sends the requests to the gRPC service in process.
    fn send(
        &self,
        method: &MethodDescriptor,
        parts: &Parts,
        requests: impl futures::Stream<Item = DynamicMessage> + Send + 'static,
    ) -> impl Future<Output = ResponseStream> + Send + 'static {
        let mut request = tonic::Request::new(requests);
        for (header, name) in METADATA {
            let value = parts.headers.get(header).map(|value| value.as_bytes());
            if let Some(Ok(value)) = value.map(MetadataValue::try_from) {
                request.metadata_mut().insert(name, value);
            }
        }
        if let Some(caller) = parts.extensions.get::<Caller>() {
            request.extensions_mut().insert(caller.clone());
        }
        let path = path_of(method);
        let codec = DynamicCodec(method.output());
        let grpc = Grpc::new(self.services.clone());
        async move {
            let path = PathAndQuery::try_from(path);
            let result = async {
                let path = path.map_err(|error| Status::internal(error.to_string()))?;
                let mut grpc = grpc.max_decoding_message_size(usize::MAX);
                // An in-process service is always ready, so there is no need to poll for readiness.
                let result = grpc.streaming(request, path, codec).await?;
                Ok(result.into_inner())
            };
            match result.await {
                Ok(responses) => responses.boxed(),
                Err(status) => stream::iter([Err(status)]).boxed(),
            }
        }
    }
}

fn path_of(method: &MethodDescriptor) -> String {
    format!("/{}/{}", method.parent_service().full_name(), method.name())
}

fn is_grpc(parts: &Parts) -> bool {
    let kind = parts.headers.get(CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Builds the HTTP response for a single message.
fn unary_response(message: &DynamicMessage) -> Response {
    match to_json(message) {
        Ok(json) => ([(CONTENT_TYPE, JSON)], json).into_response(),
        Err(status) => error_response(&status),
    }
}

/// Builds the HTTP response for an error.
fn error_response(status: &Status) -> Response {
    let json = error(status).to_string();
    (http_code(status.code()), [(CONTENT_TYPE, JSON)], json).into_response()
}

fn error(status: &Status) -> serde_json::Value {
    json!({ "code": i32::from(status.code()), "message": status.message() })
}

/// Streams responses, one per line. The first one determines the HTTP status, so a call that fails
/// immediately gets an error status.
async fn streaming_response(mut responses: ResponseStream) -> Response {
    let first = responses.next().await;
    let code = match &first {
        Some(Err(status)) => http_code(status.code()),
        Some(Ok(_)) | None => StatusCode::OK,
    };
    let responses = first.is_some().then_some(responses);
    // Send each line before waiting for the next response.
    let lines = stream::unfold((first, responses), |(first, responses)| async {
        let mut responses = responses?;
        let message = match first {
            Some(message) => message,
            None => responses.next().await?,
        };
        let (line, is_last) = line(message);
        let rest = (!is_last).then_some(responses);
        Some((Ok::<_, Infallible>(line), (None, rest)))
    });
    (code, [(CONTENT_TYPE, JSON)], Body::from_stream(lines)).into_response()
}

/// Formats a response as a line, and returns whether it is the last.
fn line(message: Result<DynamicMessage, Status>) -> (Bytes, bool) {
    match message.and_then(|message| to_json(&message)) {
        Ok(json) => (Bytes::from([b"{\"result\":", &json[..], b"}\n"].concat()), false),
        Err(status) => {
            let json = json!({ "error": error(&status) });
            (Bytes::from(format!("{json}\n")), true)
        }
    }
}

/// Maps a gRPC code to an HTTP status, as etcd's gateway does.
fn http_code(code: Code) -> StatusCode {
    let number = match code {
        Code::Ok => 200,
        Code::Cancelled => 499,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::DeadlineExceeded => 504,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::PermissionDenied => 403,
        Code::Unauthenticated => 401,
        Code::ResourceExhausted => 429,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
    };
    StatusCode::from_u16(number).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::FutureExt;

    use super::*;

    fn message() -> DynamicMessage {
        let pool = DescriptorPool::decode(ETCD_DESCRIPTOR_SET).unwrap();
        let kind = pool.get_message_by_name("etcdserverpb.LeaseStatus");
        from_json(kind.unwrap(), br#"{"ID":7}"#).unwrap()
    }

    /// Returns up to `limit` lines of a body that are available without waiting.
    fn lines(response: Response, limit: usize) -> Vec<Bytes> {
        let mut body = response.into_body().into_data_stream();
        let next = || body.next().now_or_never().flatten().map(Result::unwrap);
        std::iter::from_fn(next).take(limit).collect()
    }

    #[tokio::test]
    async fn each_line_is_sent_without_waiting_for_the_next() {
        let responses = stream::iter([Ok(message())]).chain(stream::pending());
        let response = streaming_response(responses.boxed()).await;
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(lines(response, 2), ["{\"result\":{\"ID\":\"7\"}}\n"]);
    }

    #[tokio::test]
    async fn responses_are_pulled_only_as_the_client_reads() {
        let taken = Arc::new(AtomicUsize::new(0));
        let count = taken.clone();
        let responses = stream::repeat_with(move || {
            count.fetch_add(1, Ordering::Relaxed);
            Ok(message())
        });
        let response = streaming_response(responses.boxed()).await;
        assert_eq!(lines(response, 5).len(), 5);
        assert_eq!(taken.load(Ordering::Relaxed), 5);
    }

    #[tokio::test]
    async fn error_ends_the_stream_and_sets_the_status_if_first() {
        let error = || Err(crate::errors::lease_not_found());
        let text =
            "{\"error\":{\"code\":5,\"message\":\"etcdserver: requested lease not found\"}}\n";
        let responses = stream::iter([Ok(message()), error(), Ok(message())]);
        let late_error = streaming_response(responses.boxed()).await;
        assert_eq!(late_error.status(), StatusCode::OK);
        assert_eq!(lines(late_error, 9)[1..], [text]);
        let first = streaming_response(stream::iter([error(), Ok(message())]).boxed()).await;
        assert_eq!(first.status(), StatusCode::NOT_FOUND);
        assert_eq!(lines(first, 9), [text]);
    }
}
