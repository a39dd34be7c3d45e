//! A connection that adds the client's access token, if any, to each call.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::{BoxFuture, Either, FutureExt};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{Request, Response};
use tonic::transport::Channel;
use tonic::transport::channel::ResponseFuture;

use crate::bearer::Bearer;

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

/// One connection and the token to send on it.
#[derive(Clone, Debug)]
pub(crate) struct AuthChannel {
    pub(crate) channel: Transport,
    pub(crate) bearer: Option<Bearer>,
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
            Transport::Network(channel) => Either::Left(channel.call(call)),
            Transport::Process(services) => Either::Right(services.call(call).map(Ok).boxed()),
        }
    }
}
