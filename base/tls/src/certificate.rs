//! The parsed fields of a certificate: subject, issuer and validity.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

use crate::connection_error;

/// The organization (O) in the subject of a node certificate. Only holders of such a certificate
/// may use the peer protocol.
pub const NODE_ORGANIZATION: &str = "quorate-node";

/// The ASN.1 tags of the legacy string types: Latin-1 in practice, and UTF-16.
const TELETEX_STRING: u32 = 20;
const BMP_STRING: u32 = 30;

/// The parsed fields of a certificate. Parsing does not verify that it is trusted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The subject's last common name (CN), or else its SPIFFE ID, or else empty. In a client
    /// certificate, the user name.
    pub name: String,
    /// The organizations (O) of its subject.
    pub organizations: Vec<String>,
    /// DNS names and IP addresses that it is valid for.
    pub hosts: Vec<String>,
    /// The common name of the CA that signed it.
    pub issuer: String,
    /// Whether it is a CA certificate.
    pub is_ca: bool,
    /// The public key as a DER-encoded `SubjectPublicKeyInfo`.
    pub public_key: Vec<u8>,
    /// First second of validity, in Unix time.
    pub not_before: i64,
    /// Last second of validity, in Unix time.
    pub not_after: i64,
}

impl Certificate {
    /// Parses a DER-encoded certificate. Returns `None` if it is malformed.
    pub fn parse(der: &[u8]) -> Option<Certificate> {
        let (_, parsed) = X509Certificate::from_der(der).ok()?;
        let names = parsed.subject_alternative_name().ok().flatten();
        let names = names.map(|names| &names.value.general_names);
        let constraints = parsed.basic_constraints().ok().flatten();
        let organizations = parsed.subject().iter_organization();
        let name = common_name(parsed.subject())
            .or_else(|| names.into_iter().flatten().find_map(spiffe_id));
        Some(Certificate {
            name: name.unwrap_or_default(),
            organizations: organizations.filter_map(text).collect(),
            hosts: names.into_iter().flatten().filter_map(host).collect(),
            issuer: common_name(parsed.issuer()).unwrap_or_default(),
            is_ca: constraints.is_some_and(|constraints| constraints.value.ca),
            public_key: parsed.public_key().raw.to_vec(),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
        })
    }

    /// The expiry time, formatted as `2026-12-24T06:00:00Z`.
    pub fn expiry_text(&self) -> String {
        connection_error::date(u64::try_from(self.not_after).unwrap_or(0))
    }

    /// Whether it is a node certificate.
    pub fn is_node(&self) -> bool {
        let mut organizations = self.organizations.iter();
        organizations.any(|name| name == NODE_ORGANIZATION)
    }
}

/// The last common name, which is the most specific, as in `DC=org, CN=Users, CN=alice`. etcd uses
/// the same one. Empty if it cannot be decoded.
fn common_name(name: &X509Name<'_>) -> Option<String> {
    let last = name.iter_common_name().last()?;
    Some(text(last).unwrap_or_default())
}

fn text(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let bytes = attribute.attr_value().data;
    match attribute.attr_value().tag().0 {
        TELETEX_STRING => Some(bytes.iter().copied().map(char::from).collect()),
        BMP_STRING => {
            let (pairs, rest) = bytes.as_chunks::<2>();
            let units: Vec<u16> = pairs.iter().copied().map(u16::from_be_bytes).collect();
            String::from_utf16(&units).ok().filter(|_| rest.is_empty())
        }
        _ => attribute.as_str().ok().map(str::to_owned),
    }
}

fn spiffe_id(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::URI(uri) if uri.starts_with("spiffe://") => Some((*uri).to_owned()),
        _ => None,
    }
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(|it| IpAddr::V4(Ipv4Addr::from(it)));
            let v6 = <[u8; 16]>::try_from(*bytes).map(|it| IpAddr::V6(Ipv6Addr::from(it)));
            v4.or(v6).ok().map(|ip| ip.to_string())
        }
        _ => None,
    }
}
