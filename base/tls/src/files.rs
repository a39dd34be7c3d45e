//! The files of a `--certs-dir`: their names, and how they are read.
//!
//! A private key that others can read is rejected, because anyone who has it can impersonate its
//! node or user. A key owned by root may be group-readable, which is how Kubernetes mounts secrets.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::certificate::Certificate;
use crate::error::{CertsError, Problem};
use crate::pem;

/// Certificates of the CAs that are trusted.
pub const CA_CERTIFICATE: &str = "ca.crt";
/// The key that signs new certificates. No node and no client needs it.
pub const CA_KEY: &str = "ca.key";
/// A node's certificate, followed by any intermediates.
pub const NODE_CERTIFICATE: &str = "node.crt";
/// A node's key.
pub const NODE_KEY: &str = "node.key";
/// A certificate under the name that cert-manager and Kubernetes TLS secrets use. It is used if the
/// directory has no other certificate for the node or client.
pub const TLS_CERTIFICATE: &str = "tls.crt";
/// The key of [`TLS_CERTIFICATE`].
pub const TLS_KEY: &str = "tls.key";
/// Maximum size of a certificate or key file.
const FILE_MAX_BYTES: u64 = 1 << 20;

/// The name of the file with a user's certificate.
pub fn client_certificate(user: &str) -> String {
    format!("client.{user}.crt")
}

/// The name of the file with a user's key.
pub fn client_key(user: &str) -> String {
    format!("client.{user}.key")
}

/// Lists the users that have a certificate in `dir`, sorted by name.
///
/// # Errors
///
/// The directory cannot be read.
pub fn users(dir: &Path) -> Result<Vec<String>, CertsError> {
    let failed = |error| CertsError::new(dir, io_problem(error));
    let mut users = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        let user = name.to_str().and_then(|name| {
            let user = name.strip_prefix("client.")?.strip_suffix(".crt")?;
            (!user.is_empty()).then(|| user.to_owned())
        });
        users.extend(user);
    }
    users.sort();
    Ok(users)
}

/// Reads the certificates in a file, in order. Returns at least one.
///
/// # Errors
///
/// [`CertsError`] says what is wrong with the file.
pub fn read_certificates(
    path: &Path,
) -> Result<Vec<(CertificateDer<'static>, Certificate)>, CertsError> {
    let refused = |problem| CertsError::new(path, problem);
    let found = pem::certificates(&read(path)?).map_err(refused)?;
    let parsed = found.into_iter().map(|der| {
        let certificate = Certificate::parse(&der);
        let certificate = certificate.ok_or_else(|| refused(Problem::not_x509()))?;
        Ok((der, certificate))
    });
    parsed.collect()
}

/// Reads the private key in a file, after checking the file's permissions.
///
/// # Errors
///
/// [`CertsError`] says what is wrong with the file.
pub fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, CertsError> {
    pem::private_key(&read_key(path)?).map_err(|problem| CertsError::new(path, problem))
}

/// Converts the contents of the PEM file at `path` to the form that other libraries expect: UTF-8
/// without a byte-order mark, indentation or carriage returns.
///
/// # Errors
///
/// The contents are not PEM.
pub fn normalize_pem(path: &Path, bytes: &[u8]) -> Result<String, CertsError> {
    pem::text(bytes).map_err(|problem| CertsError::new(path, problem))
}

/// Reads a public file, without checking its permissions.
///
/// # Errors
///
/// The file is missing, unreadable or too large.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>, CertsError> {
    let file = File::open(path).map_err(|error| CertsError::new(path, io_problem(error)))?;
    read_open(path, file)
}

/// Reads a private key file, after checking its permissions.
///
/// # Errors
///
/// As [`read`], and [`Problem::InsecurePermissions`].
pub(crate) fn read_key(path: &Path) -> Result<Vec<u8>, CertsError> {
    let failed = |error| CertsError::new(path, io_problem(error));
    let file = File::open(path).map_err(failed)?;
    // Check the open file, not the path, which may have been replaced in the meantime.
    let metadata = file.metadata().map_err(failed)?;
    let (mode, is_owned_by_root) = (metadata.mode() & 0o7777, metadata.uid() == 0);
    let is_exposed = if is_owned_by_root { mode & 0o037 != 0 } else { mode & 0o077 != 0 };
    if is_exposed {
        return Err(CertsError::new(path, Problem::InsecurePermissions { mode, is_owned_by_root }));
    }
    read_open(path, file)
}

fn read_open(path: &Path, file: File) -> Result<Vec<u8>, CertsError> {
    let mut bytes = Vec::new();
    let read = file.take(FILE_MAX_BYTES + 1).read_to_end(&mut bytes);
    read.map_err(|error| CertsError::new(path, io_problem(error)))?;
    if bytes.len() as u64 > FILE_MAX_BYTES {
        let max_bytes = FILE_MAX_BYTES;
        return Err(CertsError::new(path, Problem::TooLarge { max_bytes }));
    }
    Ok(bytes)
}

fn io_problem(error: io::Error) -> Problem {
    match error.kind() {
        io::ErrorKind::NotFound => Problem::Missing,
        _ => Problem::Unreadable(error),
    }
}
