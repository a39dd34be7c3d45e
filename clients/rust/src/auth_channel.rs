//! A connection that adds the client's access token, if any, to each call.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{BoxFuture, Either, FutureExt, TryFutureExt};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{Request, Response};
use tonic::transport::Channel;
use tonic::transport::channel::ResponseFuture;

use crate::bearer::Bearer;

const HEALTH_CHECK_PATH: &str = "/grpc.health.v1.Health/Check";
/// The gRPC frame of an empty message.
const EMPTY_MESSAGE: &str = "\0\0\0\0\0";

/// Services in this process, which are called without a connection.
#[doc(hidden)]
pub trait InProcess: std::fmt::Debug + Send + Sync {
    /// Handles one gRPC call.
    fn call(&self, call: Request<Body>) -> BoxFuture<'static, Response<Body>>;
}

/// How calls reach a node.
#[derive(Clone, Debug)]
pub(crate) enum Transport {
    Network(Channel),
    Process(Arc<dyn InProcess>),
}

/// As an extension of a request, it records when a part of the response has last arrived from the network.
#[derive(Clone, Debug, Default)]
pub(crate) struct Arrivals(Arc<Mutex<Option<Instant>>>);

impl Arrivals {
    /// Forgets the arrivals so far.
    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Whether data has arrived within `time`.
    pub(crate) fn is_within(&self, time: Duration) -> bool {
        self.0.lock().is_some_and(|at| at.elapsed() < time)
    }

    fn observe(self, response: Response<Body>) -> Response<Body> {
        response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                *self.0.lock() = frame.is_data().then(Instant::now);
                frame
            }))
        })
    }
}

/// One connection and the token to send on it.
#[derive(Clone, Debug)]
pub(crate) struct AuthChannel {
    pub(crate) channel: Transport,
    pub(crate) bearer: Option<Bearer>,
}

impl AuthChannel {
    /// Sends a health check. Any response counts, whatever its status; false: the connection failed.
    pub(crate) async fn health_check(mut self) -> bool {
        let request = Request::post(HEALTH_CHECK_PATH)
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Body::new(EMPTY_MESSAGE.to_owned()))
            .expect("the path and the headers are valid constants");
        poll_fn(|task| self.poll_ready(task)).await.is_ok() && self.call(request).await.is_ok()
    }
}

impl Service<Request<Body>> for AuthChannel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = Either<ResponseFuture, BoxFuture<'static, Result<Response<Body>, Self::Error>>>;

    fn poll_ready(&mut self, task: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        match &mut self.channel {
            Transport::Network(channel) => channel.poll_ready(task),
            Transport::Process(_) => Poll::Ready(Ok(())),
        }
    }

    fn call(&mut self, mut call: Request<Body>) -> Self::Future {
        if let Some(bearer) = &self.bearer {
            call.headers_mut().insert(AUTHORIZATION, bearer.header());
        }
        match &mut self.channel {
            Transport::Network(channel) => match call.extensions_mut().remove::<Arrivals>() {
                None => Either::Left(channel.call(call)),
                Some(it) => Either::Right(channel.call(call).map_ok(|got| it.observe(got)).boxed()),
            },
            Transport::Process(services) => Either::Right(services.call(call).map(Ok).boxed()),
        }
    }
}
