//! The adapter between the unary gRPC calls of all services and the gateway.

use quorate_proto::v1::pipeline_request::Request;
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::access::Principal;
use crate::gateway::Gateway;
use crate::request::context::Context;
use crate::request::deadline;
use crate::request::errors::GatewayError;
use crate::request::response::OperationResponse;

/// Serves a call within its own deadline.
pub(crate) async fn unary<T, A: OperationResponse>(
    gateway: &Gateway,
    request: tonic::Request<T>,
    wrap: fn(T) -> Request,
) -> Result<Response<A>, Status> {
    let now = Instant::now();
    let deadline = deadline::for_call(request.metadata(), now)?;
    let principal = Principal::from_extensions(request.extensions()).per_request();
    let mut request = wrap(request.into_inner());
    let typed = serve_typed(gateway, &principal, &mut request, Context::new(now, deadline)).await?;
    Ok(Response::new(typed))
}

/// Serves a request whose response has the type `A`.
pub(crate) async fn serve_typed<A: OperationResponse>(
    gateway: &Gateway,
    principal: &Principal,
    request: &mut Request,
    context: Context,
) -> Result<A, Status> {
    let response = gateway.authorize_and_serve(principal, request, context).await?;
    let typed = A::unpack(*response);
    Ok(typed.ok_or_else(|| GatewayError::internal("unexpected response type"))?)
}
