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

const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Initial retry delay, which doubles after each attempt.
const PAUSE_FIRST: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(10);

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
        let (uri, mut pause) = (&self.uri, PAUSE_FIRST);
        loop {
            let request = Request::post(uri)
                .header(CONTENT_TYPE, "application/x-ndjson")
                .body(Full::new(lines.clone()));
            let answer = self
                .client
                .request(request.expect("address and header are valid"));
            let problem = match tokio::time::timeout(ANSWER_TIMEOUT, answer).await {
                Ok(Ok(answer)) if answer.status().is_success() => return Ok(()),
                Ok(Ok(answer)) if !may_pass(answer.status()) => {
                    let problem = format!("{uri} responded with {}", answer.status());
                    return Err(CliError::refused(
                        Exit::Failed,
                        problem,
                        "the endpoint must accept a POST of JSON lines",
                    ));
                }
                Ok(Ok(answer)) => answer.status().to_string(),
                Ok(Err(error)) => chain(&error),
                Err(_) => format!("no response within {ANSWER_TIMEOUT:?}"),
            };
            output.remark(&format!("{uri}: {problem}; retrying in {pause:?}"));
            tokio::time::sleep(pause).await;
            pause = (2 * pause).min(PAUSE_MAX);
        }
    }
}

fn may_pass(status: StatusCode) -> bool {
    status.is_server_error()
        || [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS].contains(&status)
}
