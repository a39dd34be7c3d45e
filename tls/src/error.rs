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
#[allow(missing_docs, reason = "the messages say what the fields are")]
pub enum Problem {
    /// The file does not exist.
    #[error("is not there")]
    Missing,
    /// Reading the file failed.
    #[error("cannot be read: {0}")]
    Unreadable(io::Error),
    /// The file is too large to be a certificate file.
    #[error("has more than {max_bytes} bytes, and is no file of certificates")]
    TooLarge { max_bytes: u64 },
    /// A private key that others can read.
    #[error("can be read by others than its owner (mode {mode:04o})")]
    Exposed {
        /// The file's permission bits.
        mode: u32,
        /// Whether root owns the file, in which case it may be group-readable.
        is_roots: bool,
    },
    /// The file is empty or contains only whitespace.
    #[error("is empty")]
    Empty,
    /// The file is not in PEM format.
    #[error("is not PEM, the text form of certificates and keys")]
    NotPem {
        /// Whether the file looks like DER.
        is_der: bool,
    },
    /// The last PEM block has no end marker.
    #[error("ends in the middle of a block: it was not written or copied in full")]
    Cut,
    /// The contents are malformed.
    #[error("is damaged: {0}")]
    Damaged(String),
    /// The file is PEM, but has no block of the expected type.
    #[error("holds no {wanted}, but {found}")]
    Other {
        /// The expected kind of block.
        wanted: &'static str,
        /// The labels of the blocks found.
        found: String,
    },
    /// A key that needs a passphrase.
    #[error("is protected by a passphrase, which nobody is there to type")]
    Encrypted,
    /// A certificate in the CA file is not a CA certificate.
    #[error("holds the certificate of {name:?}, which is no CA")]
    NoAuthority { name: String },
    /// The key does not match the certificate.
    #[error("is not the key of {certificate}")]
    OtherKey { certificate: String },
    /// A node certificate is required, but this is not one.
    #[error("is not a node's certificate: its subject does not have O={organization}")]
    NoNode { organization: &'static str },
    /// The certificate fails validation, so the other side would reject it.
    #[error("{0}")]
    Refused(String),
    /// The directory has certificates for several users, and none was selected.
    #[error("has certificates of several users: {}", users.join(", "))]
    SeveralUsers { users: Vec<String> },
    /// The directory has no certificate for this user.
    #[error("has no certificate of user {user:?}")]
    NoUser { user: String },
}

impl Problem {
    pub(crate) fn no_x509() -> Problem {
        Problem::Damaged("a block is no X.509 certificate".to_owned())
    }
}

impl CertsError {
    /// Creates an error for `path`.
    pub fn new(path: &Path, problem: Problem) -> CertsError {
        CertsError {
            path: path.to_owned(),
            problem,
        }
    }

    /// A suggestion for fixing the problem.
    pub fn hint(&self) -> String {
        let path = self.path.display();
        match &self.problem {
            Problem::Missing => "`quorate cert create-ca`, `create-node HOST…` and `create-client USER` \
                                 write what is needed into --certs-dir"
                .to_owned(),
            Problem::Unreadable(_) => "it must be readable for the user that runs this".to_owned(),
            Problem::Exposed { is_roots: false, .. } => format!("chmod 600 {path}"),
            Problem::Exposed { is_roots: true, .. } => {
                format!("chmod 640 {path}, or in Kubernetes `defaultMode: 0440` of the volume")
            }
            Problem::NotPem { is_der: true } => {
                format!("a certificate is converted by `openssl x509 -inform der -in {path}`")
            }
            Problem::Encrypted => format!("`openssl pkey -in {path}` writes it without one"),
            Problem::OtherKey { .. } => {
                "a certificate and its key are replaced together: one of the two is another one's"
                    .to_owned()
            }
            Problem::NoNode { .. } => "`quorate cert create-node HOST…` makes one".to_owned(),
            Problem::Refused(_) => "`quorate cert list` shows who signed it, and until when it is valid; \
                                    `create-node` and `create-client` with --overwrite renew it"
                .to_owned(),
            Problem::SeveralUsers { .. } | Problem::NoUser { .. } => {
                "--user NAME chooses one; `quorate cert create-client NAME` makes one".to_owned()
            }
            Problem::TooLarge { .. }
            | Problem::Empty
            | Problem::NotPem { is_der: false }
            | Problem::Cut
            | Problem::Damaged(_)
            | Problem::Other { .. }
            | Problem::NoAuthority { .. } => {
                "a certificate begins with -----BEGIN CERTIFICATE-----, a key with -----BEGIN PRIVATE KEY-----"
                    .to_owned()
            }
        }
    }
}
