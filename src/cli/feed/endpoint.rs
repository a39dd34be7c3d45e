//! An HTTP endpoint that a feed posts its lines to, again and again until they are taken.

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
/// Before the next attempt: it doubles.
const PAUSE_FIRST: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// One endpoint.
#[derive(Debug)]
pub(super) struct Endpoint {
    uri: Uri,
    client: Client<HttpConnector, Full<Bytes>>,
}

impl Endpoint {
    /// # Errors
    ///
    /// It is no address of plain HTTP.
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

    /// Returns once the endpoint has said that it has the lines.
    ///
    /// # Errors
    ///
    /// It has given an answer that would be the same next time.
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
                    let problem = format!("{uri} answers {}", answer.status());
                    return Err(CliError::refused(
                        Exit::Failed,
                        problem,
                        "it is to take a POST of JSON lines",
                    ));
                }
                Ok(Ok(answer)) => answer.status().to_string(),
                Ok(Err(error)) => chain(&error),
                Err(_) => format!("no answer within {ANSWER_TIMEOUT:?}"),
            };
            output.remark(&format!("{uri}: {problem}; again in {pause:?}"));
            tokio::time::sleep(pause).await;
            pause = (2 * pause).min(PAUSE_MAX);
        }
    }
}

fn may_pass(status: StatusCode) -> bool {
    status.is_server_error()
        || [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS].contains(&status)
}
