//! Errors in certificate and key files, with hints for fixing them.

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// A file that cannot be used. Nothing was changed.
#[derive(Debug, Error)]
#[error("{} {problem}", path.display())]
pub struct CertsError {
    /// The file or directory.
    pub path: PathBuf,
    /// What is wrong with it.
    pub problem: Problem,
}

/// What is wrong with a file of certificates or keys.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages document the fields")]
pub enum Problem {
    /// The file does not exist.
    #[error("does not exist")]
    Missing,
    /// Reading the file failed.
    #[error("cannot be read: {0}")]
    Unreadable(io::Error),
    /// The file is too large to be a certificate file.
    #[error("has more than {max_bytes} bytes, too large for a certificate file")]
    TooLarge { max_bytes: u64 },
    /// A private key that others can read.
    #[error("is readable by other users (mode {mode:04o})")]
    InsecurePermissions {
        /// The file's permission bits.
        mode: u32,
        /// Whether root owns the file, in which case it may be group-readable.
        is_owned_by_root: bool,
    },
    /// The file is empty or contains only whitespace.
    #[error("is empty")]
    Empty,
    /// The file is not in PEM format.
    #[error(
        "is not PEM, the text format for certificates and keys, in UTF-8 or in UTF-16 with a \
         byte-order mark"
    )]
    NotPem {
        /// Whether the file looks like DER.
        is_der: bool,
    },
    /// The last PEM block has no end marker.
    #[error("is truncated: it ends in the middle of a PEM block")]
    Truncated,
    /// The contents are malformed.
    #[error("is corrupt: {0}")]
    Corrupt(String),
    /// The file is PEM, but has no block of the expected type.
    #[error("contains no {expected}, only {found}")]
    WrongBlockType {
        /// The expected kind of block.
        expected: &'static str,
        /// The labels of the blocks found.
        found: String,
    },
    /// A key that needs a passphrase.
    #[error("is encrypted; provide a key without a passphrase")]
    Encrypted,
    /// A certificate in the CA file is not a CA certificate.
    #[error("contains the certificate of {name:?}, which is not a CA")]
    NotCa { name: String },
    /// The key does not match the certificate.
    #[error("does not match the certificate {certificate}")]
    KeyMismatch { certificate: String },
    /// A node certificate is required, but this is not one.
    #[error("is not a node certificate: its subject does not have O={organization}")]
    NotNodeCertificate { organization: &'static str },
    /// The certificate fails validation, so the other side would reject it.
    #[error("{0}")]
    Refused(String),
    /// The certificate is well-formed, but uses a version, algorithm or extension that is not
    /// supported.
    #[error("{0}")]
    Unsupported(String),
    /// The directory has certificates for several users, and none was selected.
    #[error("has certificates for several users: {}", users.join(", "))]
    SeveralUsers { users: Vec<String> },
    /// The directory has no certificate for this user.
    #[error("has no certificate for user {user:?}")]
    NoUser { user: String },
}

impl Problem {
    pub(crate) fn not_x509() -> Problem {
        Problem::Corrupt("a block is not an X.509 certificate".to_owned())
    }
}

impl CertsError {
    /// Creates an error for `path`.
    pub fn new(path: &Path, problem: Problem) -> CertsError {
        CertsError { path: path.to_owned(), problem }
    }

    /// A suggestion for fixing the problem.
    pub fn hint(&self) -> String {
        let path = self.path.display();
        match &self.problem {
            Problem::Missing => "create the files in --certs-dir with `quorate cert create-ca`, \
             `create-node HOST…` and `create-client USER`"
                .to_owned(),
            Problem::Unreadable(_) => "make it readable by the user running quorate".to_owned(),
            Problem::InsecurePermissions { is_owned_by_root: false, .. } => format!("chmod 600 {path}"),
            Problem::InsecurePermissions { is_owned_by_root: true, .. } => {
                format!("chmod 640 {path}, or in Kubernetes set `defaultMode: 0440` on the volume")
            }
            Problem::NotPem { is_der: true } => {
                format!("convert a DER certificate with `openssl x509 -inform der -in {path}`")
            }
            Problem::Encrypted => format!("remove the passphrase with `openssl pkey -in {path}`"),
            Problem::KeyMismatch { .. } => {
                "the certificate and key are from different pairs; replace both together"
                    .to_owned()
            }
            Problem::NotNodeCertificate { .. } => "create one with `quorate cert create-node HOST…`, or with cert-manager set `subject.organizations`".to_owned(),
            Problem::Refused(_) => "check its issuer and expiry with `quorate cert list`; renew it with \
             `create-node` or `create-client` and --overwrite"
                .to_owned(),
            Problem::Unsupported(_) => format!(
                "have the certificate reissued; `openssl x509 -noout -text -in {path}` shows its fields"
            ),
            Problem::NotCa { .. } => {
                "a CA certificate needs X.509 version 3 and the extension `basicConstraints = CA:TRUE`".to_owned()
            }
            Problem::SeveralUsers { .. } | Problem::NoUser { .. } => {
                "select one with --user NAME, or create one with `quorate cert create-client NAME`".to_owned()
            }
            Problem::TooLarge { .. }
            | Problem::Empty
            | Problem::NotPem { is_der: false }
            | Problem::Truncated
            | Problem::Corrupt(_)
            | Problem::WrongBlockType { .. } => {
                "a certificate begins with -----BEGIN CERTIFICATE-----, a key with -----BEGIN PRIVATE KEY-----"
                    .to_owned()
            }
        }
    }
}
