//! `quorate metrics`: fetches a node's metrics from its HTTP port.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use quorate_client::limits::CONNECT_TIMEOUT;
use quorate_proto::v1::NodeStatus;
use quorate_tls::{Connector, Credentials};
use serde_json::{Map, Value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::connection::AccessToken;

/// Maximum response size, in bytes.
const METRICS_MAX_BYTES: u64 = 64 << 20;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate metrics | grep fsync
  quorate metrics --node 2 --output json")]
pub(in crate::cli) struct MetricsArgs {
    /// Node to fetch metrics from [default: the node that serves the request]
    #[arg(long, value_name = "ID")]
    node: Option<u64>,
}

pub(in crate::cli) async fn run(
    args: MetricsArgs,
    (credentials, token): (Option<Arc<Credentials>>, Option<AccessToken>),
    session: Session,
) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let status = client.admin().status().await?;
    let wanted = args.node.unwrap_or(status.answered_by);
    let node = find(&status.nodes, wanted)?;
    let scheme = if credentials.is_some() {
        "https"
    } else {
        "http"
    };
    let text = timeout(client.timeout(), fetch(&node.http, credentials, token))
        .await
        .unwrap_or_else(|_| Err(timed_out(client.timeout())))
        .map_err(|error| {
            CliError::refused(
                Exit::Unavailable,
                format!("node {wanted} at {scheme}://{}/metrics: {error}", node.http),
                "`quorate status` shows which nodes are reachable",
            )
        })?;
    if output.is_json() {
        output.json(&json!({"node": wanted, "metrics": samples(&text)}))?
    } else {
        output.bytes(text.as_bytes())?
    }
    output.flush()
}

fn find(nodes: &[NodeStatus], id: u64) -> Result<&NodeStatus, CliError> {
    nodes.iter().find(|node| node.id == id).ok_or_else(|| {
        CliError::refused(
            Exit::NotFound,
            format!("no node {id} in this cluster"),
            "`quorate status` shows the nodes",
        )
    })
}

fn timed_out(after: Duration) -> io::Error {
    io::Error::new(
        io::ErrorKind::TimedOut,
        format!("no response within {after:?}"),
    )
}

/// Fetches the metrics from a node's HTTP address.
///
/// Uses HTTP/1.0, so the response is not chunked and ends when the connection closes.
pub(in crate::cli) async fn fetch(
    address: &str,
    credentials: Option<Arc<Credentials>>,
    token: Option<AccessToken>,
) -> io::Result<String> {
    let token = token.map_or(String::new(), |AccessToken(token)| {
        format!("Authorization: Bearer {token}\r\n")
    });
    let Some(credentials) = credentials else {
        return exchange(TcpStream::connect(address).await?, address, &token).await;
    };
    let uri = format!("https://{address}");
    let uri = uri.parse().map_err(io::Error::other)?;
    let connector = Connector::to_pages(credentials, CONNECT_TIMEOUT);
    let stream = connector.connect(uri).await.map_err(io::Error::other)?;
    exchange(stream, address, &token)
        .await
        .map_err(|error| io::Error::other(connector.explain(&error, address)))
}

async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    address: &str,
    token: &str,
) -> io::Result<String> {
    let request =
        format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\nAccept: text/plain\r\n{token}\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    stream
        .take(METRICS_MAX_BYTES)
        .read_to_end(&mut answer)
        .await?;
    body(&String::from_utf8_lossy(&answer))
}

fn body(answer: &str) -> io::Result<String> {
    let (head, body) = answer
        .split_once("\r\n\r\n")
        .ok_or_else(|| io::Error::other("invalid HTTP response"))?;
    let status = head.lines().next().unwrap_or_default();
    if status.split(' ').nth(1) != Some("200") {
        return Err(io::Error::other(format!("unexpected status `{status}`")));
    }
    Ok(body.to_owned())
}

/// Parses the samples, keyed by metric name and labels.
fn samples(text: &str) -> Map<String, Value> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines
        .filter_map(|line| {
            let (name, value) = line.trim().rsplit_once(' ')?;
            let number: f64 = value.parse().ok()?;
            Some((name.to_owned(), json!(number)))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn only_an_answer_of_200_is_one() {
        assert_eq!(
            body("HTTP/1.0 200 OK\r\nA: b\r\n\r\nx 1\n").unwrap(),
            "x 1\n"
        );
        let error = body("HTTP/1.1 404 Not Found\r\n\r\n").unwrap_err();
        assert!(error.to_string().contains("404"), "{error}");
        assert!(body("garbage").is_err());
    }

    #[test]
    fn samples_keep_their_labels() {
        let samples = samples("# TYPE a counter\na{op=\"put get\"} 3\nb 0.5\n");
        assert_eq!(samples["a{op=\"put get\"}"], 3.0);
        assert_eq!(samples["b"], 0.5);
        assert_eq!(samples.len(), 2);
    }
}
