//! A minimal HTTP client for one of the lab's nodes: GET a page, or POST JSON.

use std::net::SocketAddr;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Method, Request, header};
use hyper_util::client::legacy::{Client, Error, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use serde_json::Value as Json;
use thiserror::Error as ThisError;

/// Maximum size of a response body.
const RESPONSE_MAX_BYTES: usize = 16 << 20;

/// A failed HTTP request.
#[derive(Debug, ThisError)]
#[allow(missing_docs, reason = "the error messages describe the fields")]
pub(super) enum HttpError {
    /// The connection was refused or broke, or the peer does not speak HTTP.
    #[error("no response")]
    NoResponse(#[source] Error),
    /// The response body is too long or truncated.
    #[error("failed to read the response: {0}")]
    Body(String),
    /// The request cannot be built.
    #[error("invalid request")]
    Request(#[source] hyper::http::Error),
    /// The response has a status other than 200.
    #[error("status {status}: {body}")]
    Status {
        status: u16,
        /// The response body.
        body: String,
    },
}

/// An HTTP client for one address.
pub(super) struct Http {
    address: SocketAddr,
    client: Client<HttpConnector, Full<Bytes>>,
}

impl Http {
    pub(super) fn new(address: SocketAddr) -> Self {
        let mut connector = HttpConnector::new();
        // Disable Nagle's algorithm, which would only add latency.
        connector.set_nodelay(true);
        let client = Client::builder(TokioExecutor::new())
            // Do not retry a request that the node may already have executed.
            .retry_canceled_requests(false)
            .build(connector);
        Self { address, client }
    }

    /// Sends a GET request and returns the body as text.
    pub(super) async fn get(&self, path: &str) -> Result<String, HttpError> {
        let response = self.send(Method::GET, path, Bytes::new()).await?;
        Ok(String::from_utf8_lossy(&response).into_owned())
    }

    /// Sends a POST request with a JSON body and parses the JSON response.
    pub(super) async fn post(&self, path: &str, body: &Json) -> Result<Json, HttpError> {
        let response = self.send(Method::POST, path, body.to_string().into());
        serde_json::from_slice(&response.await?).map_err(|error| HttpError::Body(error.to_string()))
    }

    async fn send(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes, HttpError> {
        let request = Request::builder()
            .method(method)
            .uri(format!("http://{}{path}", self.address))
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body))
            .map_err(HttpError::Request)?;
        let response = self.client.request(request).await;
        let response = response.map_err(HttpError::NoResponse)?;
        let status = response.status().as_u16();
        let body = Limited::new(response.into_body(), RESPONSE_MAX_BYTES).collect();
        let body = body.await.map_err(|error| HttpError::Body(error.to_string()))?;
        let body = body.to_bytes();
        match status {
            200 => Ok(body),
            status => {
                Err(HttpError::Status { status, body: String::from_utf8_lossy(&body).into_owned() })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn reuses_connection_and_fails_on_error_status() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let http = Http::new(listener.local_addr().unwrap());
        let serving = tokio::spawn(async move {
            // Accept only one connection, so that the client must reuse it.
            let (mut stream, _) = listener.accept().await.unwrap();
            let responses = [
                "HTTP/1.1 200 OK\r\ncontent-length: 7\r\n\r\n{\"a\":1}",
                "HTTP/1.1 503 Away\r\ntransfer-encoding: chunked\r\n\r\n2\r\nno\r\n0\r\n\r\n",
                "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nx 1\n",
            ];
            let mut requests = Vec::new();
            for response in responses {
                let mut buffer = vec![0; 4096];
                let read = stream.read(&mut buffer).await.unwrap();
                requests.push(String::from_utf8_lossy(&buffer[..read]).into_owned());
                stream.write_all(response.as_bytes()).await.unwrap();
            }
            requests
        });
        let json = http.post("/v3/kv/put", &serde_json::json!({"k": 1})).await;
        assert_eq!(json.unwrap()["a"], 1);
        let error = http.get("/away").await.unwrap_err();
        assert_eq!(error.to_string(), "status 503: no");
        assert_eq!(http.get("/metrics").await.unwrap(), "x 1\n");
        let requests = serving.await.unwrap();
        assert!(requests[0].starts_with("POST /v3/kv/put HTTP/1.1\r\n"), "{requests:?}");
        assert!(requests[0].ends_with("{\"k\":1}"), "{requests:?}");
    }
}
