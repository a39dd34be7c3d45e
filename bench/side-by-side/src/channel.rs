//! Connections for clients that are not Quorate's. They send a call in one packet, as Quorate's client and
//! gRPC for Go do: a store pays for each packet, and only stores are to differ.

use std::time::Duration;

use quorate::bench::BenchError;
use quorate_tls::{Gathered, tcp_connector};
use tonic::transport::{Channel, Endpoint};

/// On loopback, behind as many as a thousand others.
const CONNECT_MAX: Duration = Duration::from_secs(30);

/// Connects the client of a number to `HOST:PORT`, with or without `http://` before it.
///
/// # Errors
///
/// Nobody listens there.
pub async fn connect(client: usize, endpoint: &str) -> Result<Channel, BenchError> {
    let refused = |error: tonic::transport::Error| BenchError::Connect {
        client,
        problem: error.to_string(),
    };
    let url = format!("http://{}", endpoint.trim_start_matches("http://"));
    let endpoint = Endpoint::from_shared(url).map_err(refused)?;
    let connector = Gathered(tcp_connector(CONNECT_MAX));
    endpoint
        .connect_with_connector(connector)
        .await
        .map_err(refused)
}
