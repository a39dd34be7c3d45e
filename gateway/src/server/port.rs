//! What a port serves, and how the requests of one connection are admitted to it.

use std::future::ready;
use std::sync::Arc;

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use quorate_tls::Caller;
use tonic::{Status, TimeoutExpired};

use crate::request::deadline::{TIMEOUT_HEADER, parse_header};
use crate::request::gate::Gate;
use crate::request::handler::{Handler, ResponseFuture};
use crate::server::connections::{Registration, RequestGuard};
use crate::server::socket::ReadQuota;
use crate::server::watch_backlog::is_watch;

/// The error message for a client beyond the connection limit.
pub const PORT_FULL_MESSAGE: &str = "this node is at its limit of connections, and did not execute the request; retry later, or at another node";
/// The path of the call that gRPC probes make.
pub const HEALTH_CHECK_PATH: &str = "/grpc.health.v1.Health/Check";

/// The HTTP versions that a port accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpVersions {
    /// Only HTTP/1.1.
    Http1,
    /// Only HTTP/2, which gRPC requires.
    Http2,
    /// Both.
    Http1And2,
}

/// What a port serves. Each request has its [`Caller`] as an extension.
#[derive(Debug)]
pub struct PortService {
    /// The label in metrics.
    pub name: &'static str,
    /// The accepted protocols.
    pub versions: HttpVersions,
    /// Serves the admitted requests.
    pub handler: Handler,
    /// Responds to clients beyond the connection limit.
    pub refusal: Handler,
    /// Whether a path is for probes or peers, which are served beyond the limit.
    pub is_exempt: fn(&str) -> bool,
    /// Responds while the gate's queue is full.
    pub early_refusal: Option<EarlyRefusal>,
}

/// A prepared response to the requests that the gate would refuse. Routing and decoding one first would take half of
/// the CPU time that serving it does.
#[derive(Debug)]
pub struct EarlyRefusal {
    applies: fn(&Request) -> bool,
    response: Response<Bytes>,
}

impl EarlyRefusal {
    /// `applies` must hold only for requests that pass the gate. Returns `None` if the response is a stream.
    pub fn new(applies: fn(&Request) -> bool, response: Response) -> Option<EarlyRefusal> {
        let (head, body) = response.into_parts();
        let body = to_bytes(body, usize::MAX).now_or_never()?.ok()?;
        Some(EarlyRefusal { applies, response: Response::from_parts(head, body) })
    }
}

impl PortService {
    /// A port with gRPC services, which enforces the timeouts of calls.
    pub fn grpc(
        name: &'static str,
        versions: HttpVersions,
        handler: Handler,
        is_exempt: fn(&str) -> bool,
    ) -> PortService {
        PortService {
            name,
            versions,
            handler: Handler::new(move |request| run_with_timeout(&handler, request)),
            refusal: Handler::new(|request| ready(refuse(&request)).boxed()),
            is_exempt,
            early_refusal: None,
        }
    }
}

fn refuse(request: &Request) -> Response {
    let kind = request.headers().get(CONTENT_TYPE);
    if kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        // Without a reason, as after a failed connection, clients move to another node. After `OVERLOADED`
        // they would stay.
        return Status::unavailable(PORT_FULL_MESSAGE).into_http();
    }
    (StatusCode::SERVICE_UNAVAILABLE, [(RETRY_AFTER, "1")], PORT_FULL_MESSAGE).into_response()
}

/// The context of one connection's requests.
pub(super) struct Session {
    pub(super) service: Arc<PortService>,
    pub(super) registration: Registration,
    pub(super) quota: Arc<ReadQuota>,
    pub(super) caller: Caller,
    pub(super) gate: Arc<Gate>,
}

/// A request that has been started.
pub(super) struct Call {
    pub(super) response: ResponseFuture,
    /// To be kept until the response's body has ended.
    pub(super) guard: RequestGuard,
    /// Whether the connection must close afterwards, to free a reserved socket.
    pub(super) is_last: bool,
}

impl Session {
    /// Starts to serve or to refuse a request.
    pub(super) fn start(&self, mut request: Request) -> Call {
        let (service, guard) = (&self.service, self.registration.start_request());
        let is_served = (service.is_exempt)(request.uri().path()) || self.registration.admit();
        let handler = if is_served { &service.handler } else { &service.refusal };
        request.extensions_mut().insert(self.caller.clone());
        let may_refuse = is_served
            && self.gate.client_tasks().is_limited()
            && service.early_refusal.as_ref().is_some_and(|it| (it.applies)(&request));
        let response = if may_refuse {
            refuse_or_serve(service.clone(), self.gate.clone(), request).boxed()
        } else if is_served && is_watch(request.uri().path()) {
            let track = self.registration.track_watch();
            handler.run(request).map(|it| it.map(track)).boxed()
        } else {
            handler.run(request)
        };
        Call { response, guard, is_last: self.registration.uses_reserve() }
    }
}

/// Decides when the call's task first runs, because HTTP/2 starts many calls before any of them reaches the gate.
async fn refuse_or_serve(service: Arc<PortService>, gate: Arc<Gate>, request: Request) -> Response {
    match &service.early_refusal {
        Some(refusal) if gate.refuses_arrival() => refusal.response.clone().map(Body::from),
        Some(_) | None => service.handler.run(request).await,
    }
}

/// Cancels a call that has not started its response within the client's `grpc-timeout`. The services reject a
/// malformed header.
fn run_with_timeout(handler: &Handler, request: Request) -> ResponseFuture {
    let header = request.headers().get(TIMEOUT_HEADER);
    let timeout = header.and_then(|value| parse_header(value.to_str().ok()?));
    let response = handler.run(request);
    let Some(timeout) = timeout else {
        return response;
    };
    let expired = |_| Status::cancelled(TimeoutExpired(()).to_string()).into_http();
    Box::pin(tokio::time::timeout(timeout, response).map(move |it| it.unwrap_or_else(expired)))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::body::Body;
    use tokio::time::Instant;
    use tonic::Code;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_call_is_cancelled_at_its_timeout() {
        let stuck = Handler::new(|_| Box::pin(std::future::pending()));
        let request = axum::http::Request::post("/").header(TIMEOUT_HEADER, "250m");
        let started = Instant::now();
        let response = run_with_timeout(&stuck, request.body(Body::empty()).unwrap()).await;
        assert_eq!(started.elapsed(), Duration::from_millis(250));
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(status.code(), Code::Cancelled);
    }
}
