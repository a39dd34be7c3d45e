//! Detects a history's format from the start of the file, or else from its name.

use std::path::Path;

use super::log;

/// The file format of a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// EDN maps, in sequence or in one vector or list.
    Edn,
    /// JSON objects, in sequence (JSON Lines) or in one array.
    Json,
    /// Jepsen's log output: its console, `jepsen.log` or `history.txt`.
    Log,
}

/// Magic bytes of unsupported binary formats, each with advice for the user.
const BINARY_FORMATS: [(&[u8], &str); 6] = [
    (b"\x1f\x8b", "the file is compressed with gzip: decompress it first (gunzip)"),
    (b"PK\x03\x04", "the file is a zip archive: extract it first (unzip)"),
    (b"\x28\xb5\x2f\xfd", "the file is compressed with zstd: decompress it first (unzstd)"),
    (b"\xfd7zXZ", "the file is compressed with xz: decompress it first (unxz)"),
    (b"BZh", "the file is compressed with bzip2: decompress it first (bunzip2)"),
    (b"JEPSEN", "the file is in Jepsen's binary format: use the history.edn in the same directory"),
];

/// Returns advice if the file is in a known binary format.
pub(super) fn binary_format_advice(prefix: &[u8]) -> Option<&'static str> {
    let mut kinds = BINARY_FORMATS.iter();
    let found = kinds.find(|(magic, _)| prefix.starts_with(magic));
    found.map(|(_, advice)| *advice)
}

impl Format {
    /// Detects the format from the file's first bytes, falling back to its extension.
    pub fn detect(path: &Path, prefix: &[u8]) -> Self {
        let text = String::from_utf8_lossy(prefix);
        let text = text.trim_start();
        if let Some(format) = detect_from_content(text) {
            return format;
        }
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("edn") => Self::Edn,
            Some("json" | "jsonl" | "ndjson") => Self::Json,
            Some("log") => Self::Log,
            _ if text.starts_with(char::is_alphanumeric) => Self::Log,
            _ => Self::Edn,
        }
    }
}

/// The format that the start of `text` indicates, if any.
fn detect_from_content(text: &str) -> Option<Format> {
    let mut inside = text;
    loop {
        inside = inside.trim_start_matches(|one: char| one.is_whitespace() || "[(".contains(one));
        match inside.strip_prefix(';') {
            Some(comment) => inside = comment.split_once('\n').map_or("", |(_, rest)| rest),
            None => break,
        }
    }
    if inside.starts_with('#') {
        return Some(Format::Edn);
    }
    // JSON keys are quoted and followed by a colon; EDN keywords start with the colon.
    let Some(first) = inside.strip_prefix('{').map(str::trim_start) else {
        let line = text.lines().next().unwrap_or_default();
        let is_event = matches!(log::line(line, 1), Ok(Some(_)));
        return is_event.then_some(Format::Log);
    };
    match first.strip_prefix('"').map(|name| name.split_once('"')) {
        Some(Some((_, after))) if after.trim_start().starts_with(':') => Some(Format::Json),
        Some(Some(_)) => Some(Format::Edn),
        Some(None) => None,
        None => first.starts_with(':').then_some(Format::Edn),
    }
}
