//! A no-op call, which measures the baseline cost of a unary call on this machine.

use quorate_bench::{BenchError, Connection, Operation, Target};
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::channel;

/// A target that calls the gRPC health check and ignores the requested operation.
#[derive(Debug)]
pub struct EmptyTarget {
    endpoints: Vec<String>,
}

/// One client.
#[derive(Debug)]
pub struct EmptyConnection(HealthClient<Channel>);

impl EmptyTarget {
    /// Clients are spread over `endpoints`, `HOST:PORT` each.
    pub fn new(endpoints: Vec<String>) -> Self {
        Self { endpoints }
    }
}

impl Target for EmptyTarget {
    type Connection = EmptyConnection;

    async fn connect(&self, number: usize, _depth: usize) -> Result<EmptyConnection, BenchError> {
        let endpoint = &self.endpoints[number % self.endpoints.len()];
        let channel = channel::connect(number, endpoint).await?;
        Ok(EmptyConnection(HealthClient::new(channel)))
    }
}

impl Connection for EmptyConnection {
    async fn perform(&self, _operation: Operation) -> Result<(), String> {
        let answer = self.0.clone().check(HealthCheckRequest::default()).await;
        answer.map(|_| ()).map_err(|error| error.to_string())
    }
}
