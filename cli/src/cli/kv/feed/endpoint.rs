//! An HTTP or HTTPS sink for a feed. Lines are posted with retries until they are accepted, and in smaller
//! parts if the endpoint limits the size of a request.
//!
//! Messages name only the endpoint's origin: the user information, path and query of a URL may all be secret.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use quorate_cluster::environment::{Clock, SystemClock};
use quorate_types::{Timestamp, chain};
use reqwest::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, RETRY_AFTER};
use reqwest::{Certificate, Client, Identity, StatusCode, Url, redirect};
use tokio_rustls::rustls;

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::input;
use crate::cli::output::Output;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Initial retry delay, which doubles after each attempt.
const BACKOFF_INITIAL: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// Maximum delay that an endpoint can ask for with `Retry-After`.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);
const HEADER_FILE_MAX_BYTES: u64 = 16 << 10;
const PEM_FILE_MAX_BYTES: u64 = 4 << 20;

/// The credentials for an endpoint.
#[derive(Args, Debug)]
pub(super) struct EndpointArgs {
    /// Send the headers in this file, one `Name: value` per line; it is read again for each request
    #[arg(long, value_name = "FILE", requires = "to")]
    to_header_file: Option<PathBuf>,
    /// Trust only the CA certificates in this PEM file [default: those of the system]
    #[arg(long, value_name = "FILE", requires = "to")]
    to_ca_file: Option<PathBuf>,
    /// Present the client certificate in this PEM file
    #[arg(long, value_name = "FILE", requires_all = ["to", "to_key_file"])]
    to_cert_file: Option<PathBuf>,
    /// Private key of the client certificate, in PEM
    #[arg(long, value_name = "FILE", requires = "to_cert_file")]
    to_key_file: Option<PathBuf>,
}

impl EndpointArgs {
    /// Whether any option is set.
    pub(super) fn is_set(&self) -> bool {
        self.to_header_file.is_some() || self.has_certificates()
    }

    fn has_certificates(&self) -> bool {
        self.to_ca_file.is_some() || self.to_cert_file.is_some()
    }

    fn client(&self, is_https: bool) -> Result<Client, CliError> {
        quorate_tls::install_crypto_provider();
        let invalid = |path: &Path, expected: &str| {
            let problem = format!("invalid PEM file {}", path.display());
            CliError::usage(problem, format!("it must contain {expected}"))
        };
        // A redirect could turn the POST into a GET without the changes, or send credentials elsewhere.
        let mut builder = Client::builder()
            .redirect(redirect::Policy::none())
            .no_proxy()
            .timeout(RESPONSE_TIMEOUT);
        if let Some(path) = &self.to_ca_file {
            let pem = input::read_pem(path, PEM_FILE_MAX_BYTES)?;
            let roots = Certificate::from_pem_bundle(pem.as_bytes()).unwrap_or_default();
            if roots.is_empty() {
                return Err(invalid(path, "CA certificates"));
            }
            builder = builder.tls_certs_only(roots);
        } else if !is_https {
            // Plain HTTP must work on a system without CA certificates.
            builder = builder.tls_certs_only(Vec::new());
        }
        if let (Some(certificate), Some(key)) = (&self.to_cert_file, &self.to_key_file) {
            let pem = input::read_identity(certificate, key, PEM_FILE_MAX_BYTES)?;
            let expected = "a certificate, whose private key is in --to-key-file";
            let identity =
                Identity::from_pem(pem.as_bytes()).map_err(|_| invalid(certificate, expected))?;
            builder = builder.identity(identity);
        }
        builder.build().map_err(|error| {
            let problem = format!("failed to set up TLS: {}", chain(&error));
            CliError::usage(problem, "check --to-ca-file, --to-cert-file and --to-key-file")
        })
    }
}

/// An endpoint and its client.
pub(super) struct Endpoint {
    /// The client sends its user and password as basic authentication.
    url: Url,
    header_file: Option<PathBuf>,
    client: Client,
    /// Maximum size of the changes in a request. It halves when the endpoint responds with 413.
    changes_max_bytes: usize,
    /// The last checkpoint that the endpoint has acknowledged.
    checkpoint: String,
}

/// The final response to a request that the feed can continue after.
enum PostOutcome {
    Accepted,
    TooLarge,
}

impl Endpoint {
    /// # Errors
    ///
    /// Fails if the address is not an `http://` or `https://` URL, or a file of credentials is invalid.
    pub(super) fn new(address: &str, args: &EndpointArgs) -> Result<Endpoint, CliError> {
        let url = Url::parse(address).ok();
        let url = url.filter(|url| ["http", "https"].contains(&url.scheme()));
        let url = url.ok_or_else(|| {
            CliError::usage(
                "invalid --to: expected a file, or http[s]://[USER:PASSWORD@]HOST[:PORT]/PATH",
                "percent-encode special characters in the user and password",
            )
        })?;
        let is_https = url.scheme() == "https";
        if args.has_certificates() && !is_https {
            let hint = "use https:// in --to, or omit the certificates";
            return Err(CliError::usage("certificates require HTTPS", hint));
        }
        let endpoint = Endpoint {
            url,
            header_file: args.to_header_file.clone(),
            client: args.client(is_https)?,
            changes_max_bytes: usize::MAX,
            checkpoint: String::new(),
        };
        endpoint.headers()?;
        Ok(endpoint)
    }

    /// The URL without its user and password. Its path and query may still be secret.
    pub(super) fn address(&self) -> String {
        let (origin, query) = (self.url.origin().ascii_serialization(), self.url.query());
        format!("{origin}{}?{}", self.url.path(), query.unwrap_or_default())
    }

    /// Reads the header file, which may have been replaced with a new token.
    fn headers(&self) -> Result<HeaderMap, CliError> {
        let mut headers = HeaderMap::new();
        let content_type = HeaderValue::from_static("application/x-ndjson");
        headers.insert(CONTENT_TYPE, content_type);
        let Some(path) = &self.header_file else {
            return Ok(headers);
        };
        let text = quorate_documents::into_text(input::read_file(path, HEADER_FILE_MAX_BYTES)?);
        let invalid = |place: String| {
            CliError::usage(
                format!("invalid header in {}{place}", path.display()),
                "write one header per line, such as `Authorization: Bearer TOKEN`",
            )
        };
        let text = text.map_err(|_| invalid(String::new()))?;
        for (index, line) in text.lines().enumerate() {
            if !line.trim().is_empty() {
                let header = parse_header(line);
                let (name, value) =
                    header.ok_or_else(|| invalid(format!(", line {}", index + 1)))?;
                headers.insert(name, value);
            }
        }
        Ok(headers)
    }

    /// Posts a batch, and returns once the endpoint has acknowledged all of it. If the batch takes several requests,
    /// all but the last end with the previous checkpoint.
    ///
    /// # Errors
    ///
    /// Fails if the endpoint responds with a non-retryable status, finds a single change too large, or its certificate
    /// is not trusted.
    pub(super) async fn deliver(
        &mut self,
        mut changes: &str,
        checkpoint: &str,
        output: &Output,
    ) -> Result<(), CliError> {
        loop {
            let (part, rest) = split_lines(changes, self.changes_max_bytes);
            let body = [part, if rest.is_empty() { checkpoint } else { &self.checkpoint }].concat();
            let body_bytes = body.len();
            match self.post(body.into(), output).await? {
                PostOutcome::Accepted if rest.is_empty() => break,
                PostOutcome::Accepted => changes = rest,
                PostOutcome::TooLarge if part.lines().nth(1).is_some() => {
                    self.changes_max_bytes = part.len() / 2
                }
                PostOutcome::TooLarge => {
                    let origin = self.url.origin().ascii_serialization();
                    let problem = format!(
                        "{origin} responded with 413 to a request of {body_bytes} bytes that cannot be divided"
                    );
                    let hint = "raise the endpoint's limit on the size of a body, and run the same command again";
                    return Err(CliError::refused(Exit::Failed, problem, hint));
                }
            }
        }
        checkpoint.clone_into(&mut self.checkpoint);
        Ok(())
    }

    async fn post(&self, lines: Bytes, output: &Output) -> Result<PostOutcome, CliError> {
        let origin = self.url.origin().ascii_serialization();
        let mut backoff = BACKOFF_INITIAL;
        loop {
            let request = self.client.post(self.url.clone()).headers(self.headers()?);
            let mut pause = backoff;
            let problem = match request.body(lines.clone()).send().await {
                Ok(response) if response.status().is_success() => return Ok(PostOutcome::Accepted),
                Ok(response) if response.status() == StatusCode::PAYLOAD_TOO_LARGE => {
                    return Ok(PostOutcome::TooLarge);
                }
                Ok(response) if !is_retryable(response.status()) => {
                    let problem = format!("{origin} responded with {}", response.status());
                    let hint = status_hint(response.status());
                    return Err(CliError::refused(Exit::Failed, problem, hint));
                }
                Ok(response) => {
                    let asked = response.headers().get(RETRY_AFTER).and_then(|it| it.to_str().ok());
                    let asked = asked.and_then(|text| retry_after(text, SystemClock.now()));
                    pause = pause.max(asked.unwrap_or_default());
                    response.status().to_string()
                }
                Err(error) if error.is_timeout() => {
                    format!("no response within {RESPONSE_TIMEOUT:?}")
                }
                Err(error) if is_certificate_error(&error) => {
                    let hint =
                        "check the host name, or specify the endpoint's CA with --to-ca-file";
                    let problem = format!("{origin}: {}", chain(&error.without_url()));
                    return Err(CliError::refused(Exit::Failed, problem, hint));
                }
                Err(error) => chain(&error.without_url()),
            };
            output.notice(&format!("{origin}: {problem}; retrying in {pause:?}"));
            tokio::time::sleep(pause).await;
            backoff = (2 * backoff).min(BACKOFF_MAX);
        }
    }
}

/// Splits complete lines after the last one that ends within `max_bytes`, but not before the end of the first.
fn split_lines(lines: &str, max_bytes: usize) -> (&str, &str) {
    let fitting = &lines.as_bytes()[..max_bytes.min(lines.len())];
    let last = fitting.iter().rposition(|byte| *byte == b'\n').or_else(|| lines.find('\n'));
    lines.split_at(last.map_or(lines.len(), |offset| offset + 1))
}

/// The delay of a `Retry-After` header, which has seconds or a date (RFC 9110, section 10.2.3).
fn retry_after(text: &str, now: Timestamp) -> Option<Duration> {
    let delay = text.trim().parse().ok().map(Duration::from_secs).or_else(|| {
        let micros = chrono::DateTime::parse_from_rfc2822(text.trim()).ok()?.timestamp_micros();
        Some(Timestamp(micros.try_into().ok()?).saturating_duration_since(now))
    });
    delay.map(|delay| delay.min(RETRY_AFTER_MAX))
}

/// Whether `error` is, or was caused by, the rejection of the endpoint's certificate.
fn is_certificate_error(error: &(dyn Error + 'static)) -> bool {
    // The `source` of an I/O error skips the error that it wraps.
    match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        Some(wrapped) => is_certificate_error(wrapped),
        None => {
            matches!(error.downcast_ref(), Some(rustls::Error::InvalidCertificate(_)))
                || error.source().is_some_and(is_certificate_error)
        }
    }
}

fn parse_header(line: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = line.split_once(':')?;
    let mut value = HeaderValue::from_str(value.trim()).ok()?;
    value.set_sensitive(true);
    Some((name.trim().parse().ok()?, value))
}

fn is_retryable(status: StatusCode) -> bool {
    status.is_server_error()
        || [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS].contains(&status)
}

fn status_hint(status: StatusCode) -> &'static str {
    if [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&status) {
        "check the credentials in the URL or in --to-header-file"
    } else if status.is_redirection() {
        "redirects are not followed; specify the final URL"
    } else {
        "the endpoint must accept a POST of JSON lines"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_has_seconds_or_a_date() {
        let now = Timestamp::from_millis(1_445_412_450_000);
        for (text, seconds) in [
            ("120", Some(120)),
            ("Wed, 21 Oct 2015 07:28:00 GMT", Some(30)),
            ("Wed, 21 Oct 2015 07:00:00 GMT", Some(0)),
            ("999999999999", Some(3600)),
            ("soon", None),
        ] {
            assert_eq!(retry_after(text, now), seconds.map(Duration::from_secs), "{text}");
        }
    }

    #[test]
    fn a_part_has_whole_lines_and_at_least_one() {
        let parts = [0, 5, 6, 99].map(|max_bytes| split_lines("ö\nbb\nc\n", max_bytes).0);
        assert_eq!(parts, ["ö\n", "ö\n", "ö\nbb\n", "ö\nbb\nc\n"]);
        assert_eq!(split_lines("", 9), ("", ""));
    }
}
