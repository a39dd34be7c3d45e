//! Command input: files and standard input with size limits, and the raw bytes of arguments.
//!
//! Callers interpret the contents.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bytes::Bytes;
use quorate_tls::files::normalize_pem;
use quorate_tls::{PemFile, check_key_pair};

use super::error::CliError;

/// The bytes of an argument, exactly as they were given, UTF-8 or not.
pub fn argument(text: &OsStr) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Reads a file of at most `max_bytes`.
///
/// # Errors
///
/// [`CliError::File`] when it cannot be read, [`CliError::Refused`] when it is larger.
pub fn read_file(path: &Path, max_bytes: u64) -> Result<Vec<u8>, CliError> {
    let file = File::open(path).map_err(|error| CliError::file("open", path, error))?;
    read_to_limit(file, max_bytes, path)
}

/// Reads a PEM file of at most `max_bytes`, in any common encoding.
///
/// # Errors
///
/// As [`read_file`]; [`CliError::Certs`] if it is not PEM.
pub fn read_pem(path: &Path, max_bytes: u64) -> Result<String, CliError> {
    Ok(normalize_pem(path, &read_file(path, max_bytes)?)?)
}

/// Reads a client certificate and its key, of at most `max_bytes` each, into one PEM text.
///
/// # Errors
///
/// As [`read_pem`]; [`CliError::Certs`] if they are unsupported or do not belong together.
pub fn read_identity(
    cert_path: &Path,
    key_path: &Path,
    max_bytes: u64,
) -> Result<String, CliError> {
    let (cert, key) = (read_pem(cert_path, max_bytes)?, read_pem(key_path, max_bytes)?);
    check_key_pair(
        PemFile { path: cert_path, bytes: cert.as_bytes() },
        PemFile { path: key_path, bytes: key.as_bytes() },
    )?;
    Ok(cert + &key)
}

/// Reads a file, or standard input if the path is `-`.
///
/// # Errors
///
/// As [`read_file`].
pub fn read_file_or_stdin(path: &Path, max_bytes: u64) -> Result<Vec<u8>, CliError> {
    if path == Path::new("-") {
        return read_to_limit(std::io::stdin().lock(), max_bytes, path);
    }
    read_file(path, max_bytes)
}

/// Reads a file, or standard input if the path is `-`, as text in any supported encoding.
///
/// # Errors
///
/// As [`read_file`], or if the content is not text.
pub fn read_text(path: &Path, max_bytes: u64) -> Result<String, CliError> {
    let text = quorate_documents::into_text(read_file_or_stdin(path, max_bytes)?);
    text.map_err(|error| CliError::usage(format!("{}: {error}", path.display()), ""))
}

fn read_to_limit(source: impl Read, max_bytes: u64, path: &Path) -> Result<Vec<u8>, CliError> {
    let mut bytes = Vec::new();
    source
        .take(max_bytes + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| CliError::file("read", path, error))?;
    if bytes.len() as u64 > max_bytes {
        return Err(CliError::usage(
            format!("{} has more than {max_bytes} bytes", path.display()),
            format!("the limit is {max_bytes} bytes"),
        ));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_file_at_the_limit_is_read_and_one_past_it_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("value");
        std::fs::write(&path, b"12345").unwrap();
        assert_eq!(read_file(&path, 5).unwrap(), b"12345");
        let error = read_file(&path, 4).unwrap_err();
        assert_eq!(error.exit().code(), 2);
        assert!(error.to_string().contains("more than 4 bytes"), "{error}");
    }

    #[test]
    fn a_missing_file_is_named() {
        let error = read_file(Path::new("/no/such/file"), 5).unwrap_err();
        assert_eq!(error.exit().code(), 3);
        assert!(error.to_string().contains("/no/such/file"), "{error}");
    }
}
