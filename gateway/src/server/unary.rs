//! The adapter between the unary gRPC calls of all services and the gateway.

use quorate_proto::v1::pipeline_request::Request;
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::access::Asker;
use crate::gateway::Gateway;
use crate::request::context::Context;
use crate::request::deadline;
use crate::request::errors::GatewayError;
use crate::request::response::Answer;

/// Serves a call within its own deadline.
pub(crate) async fn unary<T, A: Answer>(
    gateway: &Gateway,
    request: tonic::Request<T>,
    wrap: fn(T) -> Request,
) -> Result<Response<A>, Status> {
    let now = Instant::now();
    let deadline = deadline::of_call(request.metadata(), now)?;
    let asker = Asker::of_call(request.extensions()).for_each();
    let request = wrap(request.into_inner());
    let answer = served(gateway, &asker, request, Context::new(now, deadline)).await?;
    Ok(Response::new(answer))
}

/// Serves a request whose response has the type `A`.
pub(crate) async fn served<A: Answer>(
    gateway: &Gateway,
    asker: &Asker,
    request: Request,
    context: Context,
) -> Result<A, Status> {
    let response = gateway.serve_for(asker, request, context).await?;
    let answer = A::unpack(response);
    Ok(answer.ok_or_else(|| GatewayError::internal("unexpected response type"))?)
}
