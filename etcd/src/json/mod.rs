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
use quorate_gateway::access::Asker;
use quorate_gateway::access::door::Door;
use quorate_gateway::request::deadline;
use quorate_gateway::server::grpc::ServeError;
use quorate_proto::ETCD_DESCRIPTOR_SET;
use quorate_tls::Caller;
use serde_json::json;
use tokio::sync::oneshot;
use tokio::time::timeout_at;
use tonic::client::Grpc;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::service::Routes;
use tonic::{Code, Status};

use self::messages::{Dynamic, read, written};
use self::objects::Objects;
use self::paths::Path;
use super::refusals::not_served;
use super::{EtcdStore, deadline_of};

const JSON: &str = "application/json";
/// HTTP headers that are passed on as gRPC metadata, with their metadata names.
const METADATA: [(&str, &str); 3] = [
    ("authorization", "authorization"),
    (deadline::TIMEOUT_HEADER, deadline::TIMEOUT_HEADER),
    ("grpc-metadata-hasleader", "hasleader"),
];

/// The JSON gateway: the gRPC services and their message descriptors. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct JsonGateway {
    store: EtcdStore,
    door: Door,
    services: Routes,
    pool: DescriptorPool,
}

/// Returns the non-gRPC paths of this port, each with the service and method that it maps to, if any.
pub fn paths_served() -> impl Iterator<Item = (String, Option<(&'static str, &'static str)>)> {
    let pages = pages::PATHS.iter().map(|path| ((*path).to_owned(), None));
    pages.chain(paths::all())
}

/// The stream of a call's responses.
type Answers = BoxStream<'static, Result<DynamicMessage, Status>>;

impl JsonGateway {
    /// Creates a JSON gateway for these services.
    ///
    /// # Errors
    ///
    /// [`ServeError::Descriptors`] if the descriptors fail to decode.
    pub(super) fn new(
        store: EtcdStore,
        door: Door,
        services: Routes,
    ) -> Result<JsonGateway, ServeError> {
        Ok(JsonGateway {
            store,
            door,
            services: services.prepare(),
            pool: DescriptorPool::decode(ETCD_DESCRIPTOR_SET)
                .map_err(|error| ServeError::Descriptors(error.into()))?,
        })
    }

    /// Handles every request that no gRPC route matches.
    pub(super) async fn serve(self, request: Request<Body>) -> Response {
        let (parts, body) = request.into_parts();
        if is_grpc(&parts) {
            return Status::unimplemented("").into_http::<Body>();
        }
        if let Some(page) = pages::show(&self.store, &parts).await {
            return page;
        }
        match paths::find(parts.uri.path()) {
            Path::None => pages::not_found(),
            Path::Unknown => refused(&Status::not_found("Not Found")),
            Path::Method(..) if parts.method != Method::POST => {
                refused(&Status::unimplemented("Method Not Allowed"))
            }
            Path::Method(service, name) => match self.method(service, name) {
                Some(method) => self.in_time(&method, &parts, body).await,
                None => refused(&not_served(name)),
            },
        }
    }

    fn method(&self, service: &str, name: &str) -> Option<MethodDescriptor> {
        let service = self.pool.get_service_by_name(service)?;
        service.methods().find(|method| method.name() == name)
    }

    /// Runs a call within the client's timeout. The server's own timeout would end it without a JSON error,
    /// and with a successful HTTP status.
    async fn in_time(&self, method: &MethodDescriptor, parts: &Parts, body: Body) -> Response {
        let calling = self.call(method, parts, body);
        if !parts.headers.contains_key(deadline::TIMEOUT_HEADER) {
            return calling.await;
        }
        let late = |_| refused(&Status::deadline_exceeded("context deadline exceeded"));
        match deadline_of(&MetadataMap::from_headers(parts.headers.clone())) {
            Ok(deadline) => timeout_at(deadline, calling).await.unwrap_or_else(late),
            Err(status) => refused(&status),
        }
    }

    async fn call(&self, method: &MethodDescriptor, parts: &Parts, body: Body) -> Response {
        let asker = Asker::of(parts.extensions.get::<Caller>(), &parts.headers);
        let answered = match self.door.readable(&asker, &path_of(method), body).await {
            Ok(Some(body)) if method.is_client_streaming() => {
                Ok(self.ask_many(method, parts, body).await)
            }
            Ok(Some(body)) => self.ask(method, parts, body).await,
            // Send the call without its body, so that the auth middleware returns the error and audits it.
            Ok(None) => Ok(self.send(method, parts, stream::empty()).await),
            Err(status) => Err(status),
        };
        match answered {
            Ok(answers) if method.is_server_streaming() => told(answers).await,
            Ok(mut answers) => match answers.next().await {
                Some(Ok(answer)) => shown(&answer),
                Some(Err(status)) => refused(&status),
                None => refused(&Status::internal("no response")),
            },
            Err(status) => refused(&status),
        }
    }

    /// Sends a call with one request, the first object in the body. As in etcd, an empty body is an empty
    /// request, and anything after the first object is ignored.
    async fn ask(
        &self,
        method: &MethodDescriptor,
        parts: &Parts,
        body: Body,
    ) -> Result<Answers, Status> {
        let request = match Objects::new(body).next().await? {
            Some(json) => read(method.input(), &json)?,
            None => DynamicMessage::new(method.input()),
        };
        Ok(self.send(method, parts, stream::iter([request])).await)
    }

    /// Sends a client-streaming call, reading requests as the service consumes them. An invalid request ends
    /// the call.
    async fn ask_many(&self, method: &MethodDescriptor, parts: &Parts, body: Body) -> Answers {
        let (fail, failed) = oneshot::channel();
        let start = (Objects::new(body), fail, method.input());
        let requests = stream::unfold(start, |(mut objects, fail, input)| async {
            let request = match objects.next().await {
                Ok(Some(json)) => read(input.clone(), &json),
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
        let answers = stream::once(sending).flatten();
        stream::select(failed.boxed(), answers.boxed()).boxed()
    }

    /// Sends the requests to the gRPC service in process.
    fn send(
        &self,
        method: &MethodDescriptor,
        parts: &Parts,
        requests: impl futures::Stream<Item = DynamicMessage> + Send + 'static,
    ) -> impl Future<Output = Answers> + Send + 'static {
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
        let codec = Dynamic(method.output());
        let grpc = Grpc::new(self.services.clone());
        async move {
            let path = PathAndQuery::try_from(path);
            let answered = async {
                let path = path.map_err(|error| Status::internal(error.to_string()))?;
                let mut grpc = grpc.max_decoding_message_size(usize::MAX);
                // An in-process service is always ready, so there is no need to poll for readiness.
                let answered = grpc.streaming(request, path, codec).await?;
                Ok(answered.into_inner())
            };
            match answered.await {
                Ok(answers) => answers.boxed(),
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
fn shown(answer: &DynamicMessage) -> Response {
    match written(answer) {
        Ok(json) => ([(CONTENT_TYPE, JSON)], json).into_response(),
        Err(status) => refused(&status),
    }
}

/// Builds the HTTP response for an error.
fn refused(status: &Status) -> Response {
    let json = error(status).to_string();
    (http_code(status.code()), [(CONTENT_TYPE, JSON)], json).into_response()
}

fn error(status: &Status) -> serde_json::Value {
    json!({ "code": i32::from(status.code()), "message": status.message() })
}

/// Streams responses, one per line. The first one determines the HTTP status, so a call that fails
/// immediately gets an error status.
async fn told(mut answers: Answers) -> Response {
    let first = answers.next().await;
    let code = match &first {
        Some(Err(status)) => http_code(status.code()),
        Some(Ok(_)) | None => StatusCode::OK,
    };
    let answers = first.is_some().then_some(answers);
    // Send each line before waiting for the next response.
    let lines = stream::unfold((first, answers), |(first, answers)| async {
        let mut answers = answers?;
        let answer = match first {
            Some(answer) => answer,
            None => answers.next().await?,
        };
        let (line, is_last) = line(answer);
        let rest = (!is_last).then_some(answers);
        Some((Ok::<_, Infallible>(line), (None, rest)))
    });
    (code, [(CONTENT_TYPE, JSON)], Body::from_stream(lines)).into_response()
}

/// Formats a response as a line, and returns whether it is the last.
fn line(answer: Result<DynamicMessage, Status>) -> (Bytes, bool) {
    match answer.and_then(|answer| written(&answer)) {
        Ok(json) => (
            Bytes::from([b"{\"result\":", &json[..], b"}\n"].concat()),
            false,
        ),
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
        read(kind.unwrap(), br#"{"ID":7}"#).unwrap()
    }

    /// Returns up to `limit` lines of a body that are available without waiting.
    fn lines(response: Response, most: usize) -> Vec<Bytes> {
        let mut body = response.into_body().into_data_stream();
        let next = || body.next().now_or_never().flatten().map(Result::unwrap);
        std::iter::from_fn(next).take(most).collect()
    }

    #[tokio::test]
    async fn a_line_goes_out_before_the_next_answer_is_there() {
        let answers = stream::iter([Ok(message())]).chain(stream::pending());
        let told = told(answers.boxed()).await;
        assert_eq!(told.status(), StatusCode::OK);
        assert_eq!(lines(told, 2), ["{\"result\":{\"ID\":\"7\"}}\n"]);
    }

    #[tokio::test]
    async fn what_a_client_does_not_read_is_not_taken() {
        let taken = Arc::new(AtomicUsize::new(0));
        let count = taken.clone();
        let answers = stream::repeat_with(move || {
            count.fetch_add(1, Ordering::Relaxed);
            Ok(message())
        });
        let told = told(answers.boxed()).await;
        assert_eq!(lines(told, 5).len(), 5);
        assert_eq!(taken.load(Ordering::Relaxed), 5);
    }

    #[tokio::test]
    async fn an_error_is_the_last_line_and_as_the_first_decides_the_status() {
        let error = || Err(crate::errors::lease_not_found());
        let text =
            "{\"error\":{\"code\":5,\"message\":\"etcdserver: requested lease not found\"}}\n";
        let answers = stream::iter([Ok(message()), error(), Ok(message())]);
        let late = told(answers.boxed()).await;
        assert_eq!(late.status(), StatusCode::OK);
        assert_eq!(lines(late, 9)[1..], [text]);
        let first = told(stream::iter([error(), Ok(message())]).boxed()).await;
        assert_eq!(first.status(), StatusCode::NOT_FOUND);
        assert_eq!(lines(first, 9), [text]);
    }
}
