//! Explains why a well-formed certificate or key cannot be used. The TLS library reports many such
//! cases as a parse error or a bad signature, and does not name the file at fault.

use std::ops::RangeInclusive;
use std::path::Path;

use rustls::CertificateError;
use rustls::sign::CertifiedKey;
use rustls_pki_types::CertificateDer;
use x509_parser::oid_registry::{
    OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P384, OID_PKCS1_RSAENCRYPTION,
    OID_SIG_ED25519,
};
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::public_key::PublicKey;

use crate::credentials::PROVIDER;
use crate::error::{CertsError, Problem};
use crate::pem;

/// The sizes of RSA keys that can sign a handshake, in bits.
const RSA_SIGNING_BITS: RangeInclusive<usize> = 2048..=4096;
/// The sizes of RSA keys whose signatures can be verified, in bits.
const RSA_VERIFYING_BITS: RangeInclusive<usize> = 2048..=8192;

/// A PEM file that has been read.
#[derive(Clone, Copy)]
pub struct PemFile<'a> {
    /// The path, for errors.
    pub path: &'a Path,
    /// The contents.
    pub bytes: &'a [u8],
}

/// Omits the contents, to keep private keys out of logs.
impl std::fmt::Debug for PemFile<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.path.fmt(f)
    }
}

/// Checks that a certificate and a key are supported and belong together.
///
/// # Errors
///
/// [`CertsError`] names the file at fault and the reason.
pub fn check_key_pair(certificate: PemFile<'_>, key: PemFile<'_>) -> Result<(), CertsError> {
    let in_certificate = |problem| CertsError::new(certificate.path, problem);
    let in_key = |problem| CertsError::new(key.path, problem);
    let chain = pem::certificates(certificate.bytes).map_err(in_certificate)?;
    let private_key = pem::private_key(key.bytes).map_err(in_key)?;
    let Err(error) = CertifiedKey::from_der(chain.clone(), private_key, &PROVIDER) else {
        return Ok(());
    };
    let parsed = X509Certificate::from_der(&chain[0]).ok();
    let key_problem = parsed.and_then(|(_, leaf)| describe_key(&leaf, &RSA_SIGNING_BITS));
    Err(match (error, key_problem) {
        (_, Some(problem)) => in_certificate(Problem::Unsupported(format!("has {problem}"))),
        (rustls::Error::InvalidCertificate(cause), None) => in_certificate(
            describe_unsupported(&cause)
                .map_or_else(|| Problem::Corrupt(cause.to_string()), Problem::Unsupported),
        ),
        (rustls::Error::InconsistentKeys(_), None) => {
            let name = certificate.path.file_name().unwrap_or_default();
            in_key(Problem::KeyMismatch { certificate: name.display().to_string() })
        }
        (error, None) => in_key(Problem::Corrupt(error.to_string())),
    })
}

/// Describes the key of the CA that signed `chain`, if that CA is among `authorities` and its
/// signatures cannot be verified.
pub(crate) fn describe_issuer(
    authorities: &[CertificateDer<'_>],
    chain: &[CertificateDer<'_>],
) -> Option<String> {
    let (_, last) = X509Certificate::from_der(chain.last()?).ok()?;
    let parsed = authorities.iter().filter_map(|der| X509Certificate::from_der(der).ok());
    let issuers = parsed.filter(|(_, ca)| ca.subject().as_raw() == last.issuer().as_raw());
    let problems = issuers.map(|(_, ca)| describe_key(&ca, &RSA_VERIFYING_BITS));
    let problem = problems.collect::<Option<Vec<String>>>()?.pop()?;
    Some(format!("is signed by a CA that has {problem}"))
}

/// Describes a certificate's public key, if its type or size is not supported.
fn describe_key(
    certificate: &X509Certificate<'_>,
    rsa_bits: &RangeInclusive<usize>,
) -> Option<String> {
    let key = certificate.public_key();
    let algorithm = &key.algorithm.algorithm;
    let found = if *algorithm == OID_PKCS1_RSAENCRYPTION {
        let Ok(PublicKey::RSA(rsa)) = key.parsed() else {
            return None;
        };
        let bits = rsa.modulus.iter().skip_while(|byte| **byte == 0).count() * 8;
        (!rsa_bits.contains(&bits)).then(|| format!("an RSA key of {bits} bits"))?
    } else if *algorithm == OID_KEY_TYPE_EC_PUBLIC_KEY {
        let curve = key.algorithm.parameters.as_ref();
        let curve = curve.and_then(|parameters| parameters.as_oid().ok());
        let is_supported = curve.is_some_and(|it| it == OID_EC_P256 || it == OID_NIST_EC_P384);
        (!is_supported).then(|| "a key on an unsupported elliptic curve".to_owned())?
    } else {
        (*algorithm != OID_SIG_ED25519).then(|| format!("a key of unsupported type {algorithm}"))?
    };
    Some(format!(
        "{found}; supported are RSA with {} to {} bits, P-256, P-384 and Ed25519",
        rsa_bits.start(),
        rsa_bits.end()
    ))
}

/// Describes an error that any verifier would report for this certificate, whichever CAs it trusts.
/// The phrase follows the certificate's name.
pub(crate) fn describe_unsupported(error: &CertificateError) -> Option<String> {
    let text = match error {
        CertificateError::UnsupportedSignatureAlgorithmContext { .. } => {
            "is signed with an unsupported algorithm, such as SHA-1 or MD5; use SHA-256 or SHA-384"
        }
        // rustls passes these on from its verifier, whose error type it does not export.
        CertificateError::Other(other) => match other.0.to_string().as_str() {
            "UnsupportedCertVersion" => {
                "is an X.509 version 1 certificate, but version 3 is required; sign it with an \
                 extension, such as `extendedKeyUsage = clientAuth`"
            }
            "UnsupportedCriticalExtension" => "has a critical extension that is not supported",
            "CaUsedAsEndEntity" => {
                "is a CA certificate (`basicConstraints = CA:TRUE`), which cannot identify a node or a user"
            }
            _ => return None,
        },
        _ => return None,
    };
    Some(text.to_owned())
}
