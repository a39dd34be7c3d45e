//! An HTTP sink for a feed. Lines are posted with retries until they are accepted.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::CONTENT_TYPE;
use hyper::{Request, StatusCode, Uri};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use quorate_types::chain;

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::output::Output;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Initial retry delay, which doubles after each attempt.
const BACKOFF_INITIAL: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// An HTTP endpoint and its client.
#[derive(Debug)]
pub(super) struct Endpoint {
    uri: Uri,
    client: Client<HttpConnector, Full<Bytes>>,
}

impl Endpoint {
    /// # Errors
    ///
    /// Fails if the address is not an `http://` URL.
    pub(super) fn new(address: &str) -> Result<Endpoint, CliError> {
        let uri = address
            .parse::<Uri>()
            .ok()
            .filter(|uri| uri.scheme_str() == Some("http"));
        let uri = uri.ok_or_else(|| {
            CliError::usage(
                "--to takes a file, or http://HOST:PORT/PATH",
                "for https, post to a proxy on this machine",
            )
        })?;
        Ok(Endpoint {
            uri,
            client: Client::builder(TokioExecutor::new()).build_http(),
        })
    }

    /// Posts the lines, and returns once the endpoint has acknowledged them.
    ///
    /// # Errors
    ///
    /// Fails if the endpoint responds with a non-retryable status.
    pub(super) async fn post(&self, lines: Bytes, output: &Output) -> Result<(), CliError> {
        let (uri, mut backoff) = (&self.uri, BACKOFF_INITIAL);
        loop {
            let request = Request::post(uri)
                .header(CONTENT_TYPE, "application/x-ndjson")
                .body(Full::new(lines.clone()));
            let response = self
                .client
                .request(request.expect("address and header are valid"));
            let problem = match tokio::time::timeout(RESPONSE_TIMEOUT, response).await {
                Ok(Ok(response)) if response.status().is_success() => return Ok(()),
                Ok(Ok(response)) if !is_retryable(response.status()) => {
                    let problem = format!("{uri} responded with {}", response.status());
                    return Err(CliError::refused(
                        Exit::Failed,
                        problem,
                        "the endpoint must accept a POST of JSON lines",
                    ));
                }
                Ok(Ok(response)) => response.status().to_string(),
                Ok(Err(error)) => chain(&error),
                Err(_) => format!("no response within {RESPONSE_TIMEOUT:?}"),
            };
            output.notice(&format!("{uri}: {problem}; retrying in {backoff:?}"));
            tokio::time::sleep(backoff).await;
            backoff = (2 * backoff).min(BACKOFF_MAX);
        }
    }
}

fn is_retryable(status: StatusCode) -> bool {
    status.is_server_error()
        || [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS].contains(&status)
}
