//! A node's audit log, which records each request's user and outcome in files of JSON lines.
//!
//! [`log`] writes the files and [`check`] verifies them. Each line carries a hash of itself and the previous
//! line, so removing or changing a line requires rewriting all later ones. The gateway decides which requests
//! are logged and what their lines contain.

pub mod check;
pub mod log;

use quorate_types::hex;
use sha2::{Digest, Sha256};

/// The text before a line's hash, which is its last field.
const HASH_PREFIX: &str = ",\"hash\":\"";
/// The text after the hash.
const HASH_SUFFIX: &str = "\"}";

/// Hashes a line, chained to the previous line's hash.
fn chain_hash(previous: &str, line: &str) -> String {
    let mut hash = Sha256::new();
    hash.update(previous.as_bytes());
    hash.update(line.as_bytes());
    hex::encode(&hash.finalize())
}

/// Splits a line into the text before its hash, and the hash.
fn split_hash(line: &str) -> Option<(&str, &str)> {
    line.strip_suffix(HASH_SUFFIX)?.rsplit_once(HASH_PREFIX)
}

/// Lists the files of a log, oldest first.
///
/// # Errors
/// Fails if the directory cannot be listed.
fn list_files(dir: &std::path::Path) -> std::io::Result<Vec<std::path::PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().map(|name| name.to_string_lossy());
        if name.is_some_and(|name| name.starts_with("audit-") && name.ends_with(".jsonl")) {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}
