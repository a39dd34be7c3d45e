//! Faults between a node of `quorate dev` and its clients. They affect keys, leases and watches, on gRPC and HTTP.

use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use hyper::body::Frame;
use quorate_gateway::request::handler::Handler;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::DevTransport;

const GRPC_SERVICES: [&str; 3] = ["/quorate.v1.Kv/", "/quorate.v1.Lease/", "/quorate.v1.Watch/"];
const HTTP_ROUTES: [&str; 2] = ["/v1/", "/ofrep/"];
const MESSAGE: &str = "quorate dev: no response from the node; `quorate dev heal` ends this fault";

/// What a node does with its clients' requests.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ClientFault {
    /// It does not execute them.
    Unreachable,
    /// It executes them, but returns an error.
    LosesResponses,
}

/// Applies the node's fault to the calls of `handler`, including streams that are already open.
pub(crate) fn on_grpc(handler: Handler, transport: Arc<DevTransport>) -> Handler {
    Handler::new(move |call| {
        if !GRPC_SERVICES.iter().any(|service| call.uri().path().starts_with(service)) {
            return handler.run(call);
        }
        if transport.client_fault() == Some(ClientFault::Unreachable) {
            return ready(Status::unavailable(MESSAGE).into_http()).boxed();
        }
        let transport = transport.clone();
        let wrap = move |body, is_response| {
            Body::new(FaultyBody { body: Some(body), transport: transport.clone(), is_response })
        };
        let response = handler.run(call.map(|body| wrap(body, false)));
        response.map(move |response| response.map(|body| wrap(body, true))).boxed()
    })
}

/// The messages of a gRPC call in one direction, which end at the first one that meets a fault.
struct FaultyBody {
    /// `None` after a fault.
    body: Option<Body>,
    transport: Arc<DevTransport>,
    is_response: bool,
}

impl HttpBody for FaultyBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let frame = std::task::ready!(Pin::new(body).poll_frame(context));
        let is_lost = match self.transport.client_fault() {
            None => false,
            Some(ClientFault::Unreachable) => true,
            Some(ClientFault::LosesResponses) => self.is_response,
        };
        if !is_lost || frame.is_none() {
            return Poll::Ready(frame);
        }
        self.body = None;
        let (status, mut trailers) = (Status::unavailable(MESSAGE), HeaderMap::new());
        let is_written = self.is_response && status.add_header(&mut trailers).is_ok();
        Poll::Ready(Some(if is_written {
            Ok(Frame::trailers(trailers))
        } else {
            Err(axum::Error::new(status))
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }
}

/// Applies the node's fault to its HTTP API, with the status codes of a load balancer.
pub(crate) fn on_http(routes: Router, transport: Arc<DevTransport>) -> Router {
    routes.layer(from_fn_with_state(transport, serve_http))
}

async fn serve_http(
    State(transport): State<Arc<DevTransport>>,
    request: Request,
    next: Next,
) -> Response {
    let is_affected = HTTP_ROUTES.iter().any(|route| request.uri().path().starts_with(route));
    match transport.client_fault().filter(|_| is_affected) {
        None => next.run(request).await,
        Some(ClientFault::Unreachable) => {
            (StatusCode::SERVICE_UNAVAILABLE, MESSAGE).into_response()
        }
        Some(ClientFault::LosesResponses) => {
            next.run(request).await;
            (StatusCode::GATEWAY_TIMEOUT, MESSAGE).into_response()
        }
    }
}
