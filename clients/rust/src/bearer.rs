//! The access token that a client sends: a fixed one, or the current content of a file.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_types::FieldError;
use tokio::time::Instant;
use tonic::codegen::http::HeaderValue;

/// Maximum size of a token file: enough for a JWT of 8 KiB in UTF-16.
pub const TOKEN_FILE_MAX_BYTES: u64 = 17 << 10;
/// Minimum interval between reads of a token file.
const REREAD_INTERVAL: Duration = Duration::from_secs(1);

/// The source of the `authorization` header.
#[derive(Clone, Debug)]
pub(crate) enum Bearer {
    Fixed(HeaderValue),
    File(Arc<Mutex<TokenFile>>),
}

#[derive(Debug)]
pub(crate) struct TokenFile {
    path: PathBuf,
    header: HeaderValue,
    read_at: Instant,
}

impl Bearer {
    /// Uses an access token or a login session.
    pub(crate) fn new(token: &str) -> Result<Bearer, FieldError> {
        parse(token).map(Bearer::Fixed)
    }

    /// Uses the token in a file. A pipe is read only once.
    pub(crate) fn from_file(path: &Path) -> Result<Bearer, FieldError> {
        let header = read(path)?;
        Ok(match std::path::absolute(path) {
            Ok(path) if path.is_file() => Bearer::File(Arc::new(Mutex::new(TokenFile {
                path,
                header,
                read_at: Instant::now(),
            }))),
            Ok(_) | Err(_) => Bearer::Fixed(header),
        })
    }

    /// The current header. While the file is missing or invalid, as during its replacement, it stays the same.
    pub(crate) fn header(&self) -> HeaderValue {
        let mut file = match self {
            Bearer::Fixed(header) => return header.clone(),
            Bearer::File(file) => file.lock(),
        };
        if file.read_at.elapsed() >= REREAD_INTERVAL {
            file.read_at = Instant::now();
            if let Ok(header) = read(&file.path) {
                file.header = header;
            }
        }
        file.header.clone()
    }
}

fn read(path: &Path) -> Result<HeaderValue, FieldError> {
    let invalid = |problem: String| {
        FieldError::new("access_token_file", format!("{}: {problem}", path.display()))
    };
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(TOKEN_FILE_MAX_BYTES + 1).read_to_end(&mut bytes))
        .map_err(|error| invalid(error.to_string()))?;
    if bytes.len() as u64 > TOKEN_FILE_MAX_BYTES {
        return Err(invalid(format!("larger than {TOKEN_FILE_MAX_BYTES} bytes")));
    }
    parse(&quorate_documents::into_text(bytes).map_err(|error| invalid(error.to_string()))?)
}

/// Builds the header. Ignores a byte-order mark and surrounding white space.
fn parse(token: &str) -> Result<HeaderValue, FieldError> {
    let invalid = || {
        let problem = "must be one line of letters, digits and underscores, as printed by `quorate token create`";
        FieldError::new("access_token", problem)
    };
    let token = token.trim_start_matches('\u{feff}').trim();
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(invalid());
    }
    let mut value: HeaderValue = format!("Bearer {token}").parse().map_err(|_| invalid())?;
    // Keeps the token out of logs.
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn token_must_be_one_line_and_is_redacted() {
        let bearer = Bearer::new("qt_1_secret").unwrap();
        assert!(!format!("{bearer:?}").contains("secret"));
        assert_eq!(Bearer::new("\u{feff}qt_1_secret\r\n").unwrap().header(), bearer.header());
        for invalid_token in ["", "two\nlines"] {
            assert!(Bearer::new(invalid_token).is_err(), "{invalid_token}");
        }
    }
}
