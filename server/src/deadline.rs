//! The deadline of a call to one of the operators' gRPC services.

use quorate_gateway::GatewayError;
use quorate_gateway::request::deadline;
use tokio::time::Instant;
use tonic::Request;

/// The deadline that a call's metadata asks for, counted from now. Fails if the metadata is invalid.
pub(crate) fn deadline_of<T>(request: &Request<T>) -> Result<Instant, GatewayError> {
    deadline::for_call(request.metadata(), Instant::now())
}
