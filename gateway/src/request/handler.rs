//! HTTP request handlers, from which a gRPC port assembles its middleware and services.
//!
//! An axum router copies all inner layers of a route at each middleware, for every call. A [`Handler`] is
//! shared instead, so a layer costs one allocation.

use std::convert::Infallible;
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use axum::{BoxError, http};
use futures::FutureExt;
use futures::future::{BoxFuture, Map};
use tonic::Status;
use tonic::codegen::Service;
use tonic::server::NamedService;

/// The future of a [`Handler`]'s response.
pub type ResponseFuture = BoxFuture<'static, Response>;

/// An asynchronous function from a request to its response. Cheap to clone.
#[derive(Clone)]
pub struct Handler(Arc<dyn Fn(Request) -> ResponseFuture + Send + Sync>);

impl Handler {
    /// Creates a handler from a function.
    pub fn new(handle: impl Fn(Request) -> ResponseFuture + Send + Sync + 'static) -> Handler {
        Handler(Arc::new(handle))
    }

    /// Creates a handler that serves each request with a clone of `service`.
    pub fn from_service<S>(service: S) -> Handler
    where
        S: Service<Request, Error = Infallible, Response: IntoResponse, Future: Send>,
        S: Clone + Send + Sync + 'static,
    {
        Handler::new(move |request| {
            let mut service = service.clone();
            Box::pin(async move {
                let Ok(()) = poll_fn(|cx| service.poll_ready(cx)).await;
                let Ok(response) = service.call(request).await;
                response.into_response()
            })
        })
    }

    /// Passes each response through `map`.
    #[must_use]
    pub fn map_response(
        self,
        map: impl FnOnce(Response) -> Response + Clone + Send + Sync + 'static,
    ) -> Handler {
        Handler::new(move |request| Box::pin(self.run(request).map(map.clone())))
    }

    /// Handles a request.
    pub fn run(&self, request: Request) -> ResponseFuture {
        (self.0)(request)
    }
}

impl fmt::Debug for Handler {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Handler")
    }
}

type GrpcResult = Result<http::Response<tonic::body::Body>, Infallible>;

/// Lets in-process clients call a handler.
impl<B> Service<http::Request<B>> for Handler
where
    B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    type Response = http::Response<tonic::body::Body>;
    type Error = Infallible;
    type Future = Map<ResponseFuture, fn(Response) -> GrpcResult>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        self.run(request.map(Body::new)).map(|response| Ok(response.map(tonic::body::Body::new)))
    }
}

/// The gRPC services of a port. They are searched in order, so add the busiest one first.
#[derive(Clone, Debug, Default)]
pub struct Services(Vec<(&'static str, Handler)>);

impl Services {
    /// Adds a service.
    #[must_use]
    pub fn add_service<S>(mut self, service: S) -> Services
    where
        S: Service<Request, Error = Infallible, Response: IntoResponse, Future: Send>,
        S: NamedService + Clone + Send + Sync + 'static,
    {
        self.0.push((S::NAME, Handler::from_service(service)));
        self
    }

    /// Finds the service of a path `/service/method`.
    fn find(&self, path: &str) -> Option<&Handler> {
        let (service, method) = path.strip_prefix('/')?.split_once('/')?;
        let found = self.0.iter().find(|(name, _)| *name == service);
        found.filter(|_| !method.is_empty()).map(|(_, it)| it)
    }

    /// Whether `path` names a method, known or not, of one of the services.
    pub fn contains(&self, path: &str) -> bool {
        self.find(path).is_some()
    }

    /// Routes each call to its service, and all other requests to `fallback`.
    pub fn with_fallback(self, fallback: Handler) -> Handler {
        Handler::new(move |call| self.find(call.uri().path()).unwrap_or(&fallback).run(call))
    }

    /// Routes each call to its service. Calls to other services fail with `UNIMPLEMENTED`.
    pub fn into_handler(self) -> Handler {
        self.with_fallback(Handler::new(|_| {
            Box::pin(async { Status::unimplemented("").into_http() })
        }))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn responding(status: Status) -> Handler {
        Handler::new(move |_| std::future::ready(status.clone().into_http()).boxed())
    }

    #[tokio::test]
    async fn a_call_reaches_only_the_service_with_its_exact_name() {
        let handler = Services(vec![
            ("a.Kv", responding(Status::ok(""))),
            ("a.KvAdmin", responding(Status::cancelled(""))),
        ])
        .into_handler();
        for (path, code) in [
            ("/a.Kv/Get", "0"),
            ("/a.KvAdmin/Get", "1"),
            ("/a.K/Get", "12"),
            ("/a.Kv/", "12"),
            ("/a.Kv", "12"),
            ("//a.Kv/Get", "12"),
        ] {
            let call = http::Request::post(path).body(Body::empty()).unwrap();
            let response = handler.run(call).await;
            assert_eq!(response.headers()[Status::GRPC_STATUS], code, "{path}");
        }
    }
}
