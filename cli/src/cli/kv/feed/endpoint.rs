//! An HTTP or HTTPS sink for a feed. Lines are posted with retries until they are accepted.
//!
//! Messages name only the endpoint's origin: the user information, path and query of a URL may all be secret.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use quorate_types::chain;
use reqwest::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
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
        };
        endpoint.headers()?;
        Ok(endpoint)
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

    /// Posts the lines, and returns once the endpoint has acknowledged them.
    ///
    /// # Errors
    ///
    /// Fails if the endpoint responds with a non-retryable status, or its certificate is not trusted.
    pub(super) async fn post(&self, lines: Bytes, output: &Output) -> Result<(), CliError> {
        let origin = self.url.origin().ascii_serialization();
        let mut backoff = BACKOFF_INITIAL;
        loop {
            let request = self.client.post(self.url.clone()).headers(self.headers()?);
            let problem = match request.body(lines.clone()).send().await {
                Ok(response) if response.status().is_success() => return Ok(()),
                Ok(response) if !is_retryable(response.status()) => {
                    let problem = format!("{origin} responded with {}", response.status());
                    let hint = status_hint(response.status());
                    return Err(CliError::refused(Exit::Failed, problem, hint));
                }
                Ok(response) => response.status().to_string(),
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
            output.notice(&format!("{origin}: {problem}; retrying in {backoff:?}"));
            tokio::time::sleep(backoff).await;
            backoff = (2 * backoff).min(BACKOFF_MAX);
        }
    }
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
