//! A cluster's own CA, which generates keys and issues node and client certificates.
//!
//! This module does no disk I/O. Keys use the widely supported P-256 curve.

use std::net::IpAddr;
use std::time::Duration;

use quorate_cluster::access::validate_name;
use quorate_tls::{CertificateDer, NODE_ORGANIZATION, PrivateKeyDer};
use quorate_types::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType,
    date_time_ymd,
};
use thiserror::Error;

/// The common name of node certificates. A node certificate never identifies a user.
const NODE_NAME: &str = "quorate node";
/// New certificates are backdated by this much, for machines whose clocks are behind.
const BACKDATED: Duration = Duration::from_secs(60 * 60);

/// An error creating a certificate.
#[derive(Debug, Error)]
pub enum IssueError {
    /// The CA key is of an unsupported type.
    #[error("cannot sign with the CA key: {0}")]
    Key(#[source] rcgen::Error),
    /// The parameters cannot be encoded in a certificate.
    #[error("failed to create the certificate: {0}")]
    Certificate(#[from] rcgen::Error),
}

/// A new certificate and its key, both as PEM.
#[derive(Debug)]
pub struct IssuedCertificate {
    /// The PEM-encoded certificate.
    pub certificate: String,
    /// The PEM-encoded private key.
    pub key: String,
}

/// The validity period of a certificate.
#[derive(Clone, Copy, Debug)]
pub struct Validity {
    /// The current time.
    pub now: Timestamp,
    /// The lifetime, counted from `now`.
    pub lifetime: Duration,
}

impl Validity {
    fn set(self, params: &mut CertificateParams) {
        let epoch = date_time_ymd(1970, 1, 1);
        let since = |time: Timestamp| epoch + Duration::from_secs(time.as_millis() / 1000);
        params.not_before = since(self.now.saturating_sub(BACKDATED));
        params.not_after = since(self.now.saturating_add(self.lifetime));
    }
}

/// Creates a self-signed CA.
///
/// # Errors
///
/// [`IssueError`], which no input causes.
pub fn authority(validity: Validity) -> Result<IssuedCertificate, IssueError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let today = validity.now.to_rfc3339();
    let today = today.split('T').next().unwrap_or_default();
    let mut params = params_with_name(&format!("Quorate CA {today}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    validity.set(&mut params);
    Ok(IssuedCertificate { certificate: params.self_signed(&key)?.pem(), key: key.serialize_pem() })
}

/// A CA that can issue certificates.
pub struct Authority(Issuer<'static, KeyPair>);

impl Authority {
    /// Creates a CA from a certificate and its matching key.
    ///
    /// # Errors
    ///
    /// [`IssueError::Key`] if the key type is unsupported.
    pub fn new(certificate: &CertificateDer<'_>, key: KeyPair) -> Result<Authority, IssueError> {
        Ok(Authority(Issuer::from_ca_cert_der(certificate, key)?))
    }

    /// Issues a node certificate for the given hosts.
    ///
    /// # Errors
    ///
    /// [`IssueError`], which hosts from [`parse_host`] do not cause.
    pub fn node(
        &self,
        hosts: &[SanType],
        validity: Validity,
    ) -> Result<IssuedCertificate, IssueError> {
        let mut params = params_with_name(NODE_NAME);
        let names = &mut params.distinguished_name;
        names.push(DnType::OrganizationName, NODE_ORGANIZATION);
        params.subject_alt_names = hosts.to_vec();
        // Nodes are also clients of each other.
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(params, validity)
    }

    /// Issues a client certificate for a user.
    ///
    /// # Errors
    ///
    /// [`IssueError`], which names from [`parse_user`] do not cause.
    pub fn client(&self, user: &str, validity: Validity) -> Result<IssuedCertificate, IssueError> {
        let mut params = params_with_name(user);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(params, validity)
    }

    fn sign(
        &self,
        mut params: CertificateParams,
        validity: Validity,
    ) -> Result<IssuedCertificate, IssueError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        validity.set(&mut params);
        Ok(IssuedCertificate {
            certificate: params.signed_by(&key, &self.0)?.pem(),
            key: key.serialize_pem(),
        })
    }
}

fn params_with_name(name: &str) -> CertificateParams {
    let mut names = DistinguishedName::new();
    names.push(DnType::CommonName, name);
    let mut params = CertificateParams::default();
    params.distinguished_name = names;
    params
}

/// Returns a signing key and its public key, encoded as in certificates.
///
/// # Errors
///
/// [`IssueError::Key`] if the key type is unsupported.
pub fn signing_key(key: &PrivateKeyDer<'_>) -> Result<(KeyPair, Vec<u8>), IssueError> {
    let key = KeyPair::try_from(key).map_err(IssueError::Key)?;
    let public = key.subject_public_key_info();
    Ok((key, public))
}

/// Parses a node's host: a name, a wildcard such as `*.example`, or an IP address.
///
/// # Errors
///
/// Returns a message that describes the expected format.
pub fn parse_host(text: &str) -> Result<SanType, String> {
    const EXPECTED: &str = "expected a name or an IP address without a port, such as node-1.example, 10.0.0.1 or fd00::1";
    let bare = text.strip_prefix('[').and_then(|inner| inner.strip_suffix(']')).unwrap_or(text);
    if let Ok(ip) = bare.parse::<IpAddr>() {
        return Ok(SanType::IpAddress(ip));
    }
    let name = text.strip_prefix("*.").unwrap_or(text);
    let is_name =
        !name.contains(':') && format!("{name}:1").parse::<crate::address::HostPort>().is_ok();
    // Names in certificates have no trailing dot.
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    match name.try_into() {
        Ok(name) if is_name => Ok(SanType::DnsName(name)),
        Ok(_) | Err(_) => Err(format!("invalid host `{text}`; {EXPECTED}")),
    }
}

/// Parses a user name, which is also used in file names.
///
/// # Errors
///
/// Returns a message that describes the expected format.
pub fn parse_user(text: &str) -> Result<String, String> {
    validate_name("user", text).map_err(|error| error.problem)?;
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn hosts_are_names_and_addresses() {
        for text in ["10.0.0.1", "fd00::1", "[fd00::1]", "::ffff:10.0.0.1"] {
            assert!(matches!(parse_host(text).unwrap(), SanType::IpAddress(_)));
        }
        for text in ["localhost", "*.example", "Node_1.example", "a.svc.cluster.local."] {
            assert!(matches!(parse_host(text).unwrap(), SanType::DnsName(_)));
        }
        for text in ["", "a:7450", "10.0.0.256", "a b", "*", "a.*.b", "https://a", "bücher.example"]
        {
            let error = parse_host(text).unwrap_err();
            assert!(error.contains("expected"), "{error}");
        }
    }

    #[test]
    fn users_can_be_part_of_a_file_name() {
        for text in ["alice", "a.b-c_d@e", "7"] {
            parse_user(text).unwrap();
        }
        for text in ["", "../a", "a/b", ".a", "a b", "é", &"a".repeat(65)] {
            assert!(parse_user(text).is_err(), "{text}");
        }
    }
}
