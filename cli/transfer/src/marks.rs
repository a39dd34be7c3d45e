//! Carries secret marks through files, so that an import does not store exported secrets unencrypted.
//!
//! A JSON line lists the marks that cover its key in the field `secret`. A directory or a document has a
//! separate file, with a JSON list of prefixes relative to its keys.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use quorate_client::secrets::Secrets;
use quorate_types::RESERVED_PREFIX;
use quorate_types::config_keys::{CONFIG_FOLDERS, holds_history_value, overlapping_directories};
use serde::Deserialize;

use crate::records::{Format, invalid};
use crate::{ImportOptions, Input, TransferError, read_line};

/// The name of the file with a directory's marks, and the suffix of that of a document.
pub const MARKS_FILE: &str = ".quorate-secrets";

/// The marks that keep a key encrypted.
pub(crate) fn covering<'a>(secrets: &'a Secrets, key: &[u8]) -> Vec<&'a str> {
    let marks = secrets.prefixes().iter().map(String::as_str);
    if !holds_history_value(key) {
        return marks.filter(|mark| key.starts_with(mark.as_bytes())).collect();
    }
    let overlaps = |mark: &&str| {
        mark.is_empty() || overlapping_directories(mark).iter().any(|dir| key.starts_with(dir))
    };
    let mut marks: Vec<&str> = marks.filter(overlaps).collect();
    if !marks.is_empty() {
        // Imported under a prefix, the history becomes ordinary keys.
        marks.push(CONFIG_FOLDERS);
    }
    marks
}

/// The marks that cover a key, relative to one of its prefixes.
pub fn relative(secrets: &Secrets, key: &[u8], prefix: &[u8]) -> Vec<String> {
    let marks = covering(secrets, key).into_iter();
    let marks = marks
        .filter(|mark| mark.as_bytes().starts_with(prefix) || prefix.starts_with(mark.as_bytes()));
    marks.map(|mark| mark.get(prefix.len()..).unwrap_or_default().to_owned()).collect()
}

/// The file with the marks of a directory or document.
pub fn file_of(path: &Path) -> PathBuf {
    if path.is_dir() {
        return path.join(MARKS_FILE);
    }
    let mut name = path.as_os_str().to_owned();
    name.push(MARKS_FILE);
    name.into()
}

/// Saves the marks of a directory or document, if it has any.
///
/// # Errors
///
/// [`TransferError::File`].
pub fn write(path: &Path, marks: &BTreeSet<String>) -> Result<(), TransferError> {
    if marks.is_empty() {
        return Ok(());
    }
    let file = file_of(path);
    std::fs::write(&file, format!("{}\n", serde_json::json!(marks)))
        .map_err(|error| TransferError::file("write", file, error))
}

/// Reads what [`write()`] has saved.
///
/// # Errors
///
/// The file exists, but is unreadable or invalid.
pub fn read(path: &Path) -> Result<BTreeSet<String>, TransferError> {
    let file = file_of(path);
    match Input::from(file.as_path()).text() {
        Err(TransferError::File { source, .. })
            if matches!(source.kind(), ErrorKind::NotFound | ErrorKind::InvalidFilename) =>
        {
            Ok(BTreeSet::new())
        }
        text => serde_json::from_reader(text?)
            .map_err(|error| invalid(&file, format!("expected a JSON list of prefixes: {error}"))),
    }
}

/// The prefixes that must be marked before an import. Reads all of a JSON Lines file.
///
/// # Errors
///
/// The input is unreadable, or has secrets and a prefix that is not UTF-8.
pub fn of_import(options: &ImportOptions) -> Result<BTreeSet<String>, TransferError> {
    #[derive(Deserialize)]
    struct Marked {
        secret: Vec<String>,
    }

    let ImportOptions { input, records, .. } = options;
    let (path, mut marks) = (input.name(), BTreeSet::new());
    if input.is_dir() {
        marks = read(path)?;
    } else if input.is_file()
        && records.key_field.is_none()
        && Format::of(input, records)? == Format::JsonLines
    {
        let mut reader = input.text()?;
        // The import itself reports invalid lines, and stops at the same read error.
        while let Ok(Some(line)) = read_line(&mut reader) {
            if let Ok(Ok(text)) = line.text.map(String::from_utf8)
                && text.contains("\"secret\"")
                && let Ok(Marked { secret }) = serde_json::from_str(&text)
            {
                marks.extend(secret);
            }
        }
    }
    let marks = marks.iter().map(|mark| [&options.prefix[..], mark.as_bytes()].concat());
    let marks = marks.filter(|mark| !mark.starts_with(RESERVED_PREFIX.as_bytes()));
    marks
        .map(|mark| {
            String::from_utf8(mark)
                .map_err(|_| invalid(path, "secrets need a --prefix that is valid UTF-8"))
        })
        .collect()
}
