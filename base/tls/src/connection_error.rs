//! Translates TLS connection failures into messages that give the cause and a fix. The messages of
//! rustls are not written for end users.

use std::error::Error;
use std::io;

use quorate_types::Timestamp;
use rustls::{AlertDescription, CertificateError, InvalidMessage};
use thiserror::Error;

use crate::unsupported::describe_unsupported;

/// A failed TLS connection attempt. No request was sent.
#[derive(Clone, Debug, Error)]
#[error("{0}")]
pub(crate) struct ConnectionError(pub(crate) String);

/// Returns the message if `error` or one of its sources is a TLS rejection by either side. Returns
/// `None` if the server is not listening or is unreachable.
pub fn tls_error_message(error: &(dyn Error + 'static)) -> Option<String> {
    match error.downcast_ref::<ConnectionError>() {
        Some(refusal) => Some(refusal.0.clone()),
        None => tls_error_message(error.source()?),
    }
}

/// Describes why a certificate was rejected, as a phrase that follows the certificate's name.
pub(crate) fn describe_certificate_error(error: &CertificateError) -> String {
    match error {
        CertificateError::Expired => "has expired".to_owned(),
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("has expired, at {}", date(not_after.as_secs()))
        }
        CertificateError::NotValidYet => "is not valid yet (check the system clocks)".to_owned(),
        CertificateError::NotValidYetContext { not_before, .. } => {
            let from = date(not_before.as_secs());
            format!("is not valid before {from} (check the system clocks)")
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "is not signed by any CA in ca.crt".to_owned()
        }
        CertificateError::NotValidForName => "is for another host".to_owned(),
        CertificateError::NotValidForNameContext {
            expected,
            presented,
        } => {
            let names: Vec<_> = presented.iter().map(|name| plain_name(name)).collect();
            let names = if names.is_empty() {
                "no host".to_owned()
            } else {
                names.join(", ")
            };
            format!("is valid for {names}, not for {}", expected.to_str())
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "has the wrong extended key usage: a node certificate needs serverAuth and clientAuth, a \
             client certificate needs clientAuth"
                .to_owned()
        }
        error => describe_unsupported(error).unwrap_or_else(|| format!("was rejected: {error}")),
    }
}

/// Extracts the name from the library's notation, such as `DnsName("a")` or `IpAddress(10.0.0.1)`.
fn plain_name(name: &str) -> &str {
    let inner = name.split_once('(').map_or(name, |(_, inner)| inner);
    inner.trim_end_matches(')').trim_matches('"')
}

/// Builds the error for a connection to `host` that failed before it could be used.
pub(crate) fn connection_error(error: &io::Error, host: &str) -> ConnectionError {
    let inner = error.get_ref().map(|inner| inner as &(dyn Error + 'static));
    let text = match inner.and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidCertificate(cause)) => {
            let hint = match cause {
                CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                    "copy ca.crt from the cluster's --certs-dir"
                }
                CertificateError::NotValidForName
                | CertificateError::NotValidForNameContext { .. } => {
                    "connect to a host that it lists, or create one for all host names with `quorate \
                     cert create-node HOST…`"
                }
                _ => "create a new one with `quorate cert create-node HOST… --overwrite`",
            };
            let cause = describe_certificate_error(cause);
            format!("the certificate of {host} {cause}; {hint}")
        }
        Some(rustls::Error::InvalidMessage(
            InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion,
        )) => format!(
            "{host} does not speak TLS on this port; connect without certificates, or start it with \
             --certs-dir"
        ),
        Some(rustls::Error::AlertReceived(alert)) => describe_alert(*alert, host),
        Some(error) => format!("TLS connection to {host} failed: {error}"),
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            format!("{host} closed the TLS connection; does this port speak TLS?")
        }
        None => format!("TLS connection to {host} failed: {error}"),
    };
    ConnectionError(text)
}

/// Describes a TLS alert received from the server.
fn describe_alert(alert: AlertDescription, host: &str) -> String {
    const RENEW: &str = "create one with `quorate cert create-client USER`";
    match alert {
        AlertDescription::CertificateRequired => {
            format!("{host} requires a client certificate; {RENEW}")
        }
        AlertDescription::UnknownCA | AlertDescription::DecryptError => format!(
            "{host} does not trust the CA that signed this client's certificate; {RENEW} and the \
             cluster's ca.key"
        ),
        AlertDescription::CertificateExpired => {
            format!("{host} reports that this client's certificate has expired; {RENEW}")
        }
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateRevoked
        | AlertDescription::CertificateUnknown
        | AlertDescription::AccessDenied => {
            format!("{host} rejected this client's certificate ({alert:?}); {RENEW}")
        }
        AlertDescription::NoApplicationProtocol => {
            format!("{host} speaks another protocol on this port; check that it is the gRPC port")
        }
        alert => format!("{host} rejected the TLS connection ({alert:?})"),
    }
}

/// Formats Unix seconds as `2026-12-24T06:00:00Z`.
pub(crate) fn date(seconds: u64) -> String {
    let exact = Timestamp::from_millis(seconds.saturating_mul(1000)).to_rfc3339();
    let seconds = exact.split('.').next().unwrap_or_default();
    format!("{seconds}Z")
}
