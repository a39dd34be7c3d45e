//! Single requests to a node's HTTP port.

use std::error::Error;
use std::io;
use std::sync::Arc;

use http_body_util::{BodyExt, Limited};
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::http::request::Builder;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use quorate_client::limits::CONNECT_TIMEOUT;
use quorate_tls::{Connector, Credentials};
use quorate_types::chain;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

const RESPONSE_MAX_BYTES: usize = 64 << 20;

/// Sends a request on a new connection, which uses TLS if there are `credentials`. It has no timeout.
///
/// # Errors
///
/// The request is invalid, the connection fails, or the response exceeds 64 MiB.
pub async fn send(
    address: &str,
    credentials: Option<Arc<Credentials>>,
    request: Builder,
    body: String,
) -> io::Result<Response<String>> {
    let request = request.header(HOST, address).body(body).map_err(io::Error::other)?;
    let Some(credentials) = credentials else {
        let fetched = exchange(TcpStream::connect(address).await?, request).await;
        return fetched.map_err(|error| io::Error::other(chain(&*error)));
    };
    let uri = format!("https://{address}");
    let uri = uri.parse().map_err(io::Error::other)?;
    let connector = Connector::to_http(credentials, CONNECT_TIMEOUT);
    let stream = connector.connect(uri).await.map_err(io::Error::other)?;
    exchange(stream, request).await.map_err(|error| {
        // With TLS 1.3, a rejected client certificate shows up as an I/O error after the handshake.
        let cause = error.source().and_then(|cause| cause.downcast_ref());
        io::Error::other(match cause {
            Some(cause) => connector.explain(cause, address),
            None => chain(&*error),
        })
    })
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<String>,
) -> Result<Response<String>, Box<dyn Error + Send + Sync>> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let fetched = async {
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, RESPONSE_MAX_BYTES).collect().await?.to_bytes();
        Ok(Response::from_parts(head, String::from_utf8_lossy(&body).into_owned()))
    };
    tokio::select! {
        // The connection's error is more specific than that of the request that it cancels.
        biased;
        Err(error) = connection => Err(error.into()),
        fetched = fetched => fetched,
    }
}
