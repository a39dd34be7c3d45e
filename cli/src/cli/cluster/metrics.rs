//! `quorate metrics`: fetches a node's metrics from its HTTP port.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use hyper::header::{ACCEPT, AUTHORIZATION};
use hyper::{Request, StatusCode};
use quorate_client::connection::AccessToken;
use quorate_proto::v1::NodeStatus;
use quorate_server::http_client;
use quorate_tls::Credentials;
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;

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
    let node_id = args.node.unwrap_or(status.answered_by);
    let node = find(&status.nodes, node_id)?;
    let scheme = if credentials.is_some() { "https" } else { "http" };
    let text = timeout(client.timeout(), fetch(&node.http, credentials, token))
        .await
        .unwrap_or_else(|_| Err(timed_out(client.timeout())))
        .map_err(|error| {
            CliError::refused(
                Exit::Unavailable,
                format!("node {node_id} at {scheme}://{}/metrics: {error}", node.http),
                "`quorate status` shows which nodes are reachable",
            )
        })?;
    if output.is_json() {
        output.json(&json!({"node": node_id, "metrics": samples(&text)}))?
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
    io::Error::new(io::ErrorKind::TimedOut, format!("no response within {after:?}"))
}

/// Fetches the metrics from a node's HTTP address.
pub(in crate::cli) async fn fetch(
    address: &str,
    credentials: Option<Arc<Credentials>>,
    token: Option<AccessToken>,
) -> io::Result<String> {
    let mut request = Request::get("/metrics").header(ACCEPT, "text/plain");
    if let Some(AccessToken(token)) = token {
        request = request.header(AUTHORIZATION, format!("Bearer {token}"));
    }
    let response = http_client::send(address, credentials, request, String::new()).await?;
    match response.status() {
        StatusCode::OK => Ok(response.into_body()),
        status => Err(io::Error::other(format!("it answered `{:?} {status}`", response.version()))),
    }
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

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// The result of a request to a server that sends `response`.
    async fn body(response: &str) -> io::Result<String> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let respond = async {
            let (mut server, _) = listener.accept().await.unwrap();
            server.read_u8().await.unwrap();
            server.write_all(response.as_bytes()).await.unwrap();
            server.shutdown().await.unwrap();
            // Closing a socket with unread data would reset the connection.
            server
        };
        tokio::join!(fetch(&address, None, None), respond).0
    }

    #[tokio::test]
    async fn only_status_200_is_accepted() {
        let ok = body("HTTP/1.0 200 OK\r\nA: b\r\n\r\nx 1\n").await;
        assert_eq!(ok.unwrap(), "x 1\n");
        let error = body("HTTP/1.1 404 Not Found\r\n\r\n").await.unwrap_err();
        assert!(error.to_string().contains("404"), "{error}");
        assert!(body("garbage").await.is_err());
    }

    #[test]
    fn samples_keep_their_labels() {
        let samples = samples("# TYPE a counter\na{op=\"put get\"} 3\nb 0.5\n");
        assert_eq!(samples["a{op=\"put get\"}"], 3.0);
        assert_eq!(samples["b"], 0.5);
        assert_eq!(samples.len(), 2);
    }
}
