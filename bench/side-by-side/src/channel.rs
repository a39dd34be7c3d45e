//! Connections for third-party clients. They send each call in one packet, like Quorate's client and
//! gRPC for Go, because packets cost server time and only the servers should differ.

use std::time::Duration;

use quorate_bench::BenchError;
use quorate_tls::{CoalescingConnector, tcp_connector};
use tonic::transport::{Channel, Endpoint};

/// Connect timeout. Up to a thousand other connections may be queued on loopback.
const CONNECT_MAX: Duration = Duration::from_secs(30);

/// Connects client number `client` to `HOST:PORT`, with or without an `http://` prefix.
///
/// # Errors
///
/// Fails if the connection cannot be established.
pub async fn connect(client: usize, endpoint: &str) -> Result<Channel, BenchError> {
    let refused = |error: tonic::transport::Error| BenchError::Connect {
        client,
        problem: error.to_string(),
    };
    let url = format!("http://{}", endpoint.trim_start_matches("http://"));
    let endpoint = Endpoint::from_shared(url).map_err(refused)?;
    let connector = CoalescingConnector(tcp_connector(CONNECT_MAX));
    endpoint
        .connect_with_connector(connector)
        .await
        .map_err(refused)
}
