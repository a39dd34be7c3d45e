//! Edits concurrent values in a text editor, separated by version-control conflict markers.
//!
//! `resolve` writes the result.

use std::borrow::Cow;
use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use quorate_client::Entry;
use quorate_documents::text_of;
use quorate_types::limits::VALUE_MAX_BYTES_CAP;

use super::resolve::unresolved;
use crate::cli::error::CliError;
use crate::cli::input;

const BEGIN: &str = "<<<<<<<";
const SEPARATOR: &str = "=======";
const END: &str = ">>>>>>>";
/// Used if neither `$VISUAL` nor `$EDITOR` is set.
const EDITOR_DEFAULT: &str = "vi";

/// The temporary file being edited; removed on drop.
struct Draft(PathBuf);

impl Drop for Draft {
    fn drop(&mut self) {
        // Best effort: the file is in the temporary directory.
        let _ = fs::remove_file(&self.0);
    }
}

/// Opens the values in the user's editor and returns the merged result.
///
/// # Errors
///
/// The editor fails, or markers are left in the file.
pub(in crate::cli) fn merge_in_editor(siblings: &[&Entry]) -> Result<Bytes, CliError> {
    let path = std::env::temp_dir().join(format!("quorate-resolve-{}.txt", std::process::id()));
    let draft = write(path, &format_conflict(siblings))?;
    edit(&draft.0)?;
    // Leave space for the markers in addition to the values.
    let edited = input::read_file(&draft.0, 2 * VALUE_MAX_BYTES_CAP as u64)?;
    parse_edited(siblings, &edited)
}

/// Creates the file with mode 0600, so that other local users cannot read the values.
fn write(path: PathBuf, text: &[u8]) -> Result<Draft, CliError> {
    OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)
        .and_then(|mut file| file.write_all(text))
        .map_err(|error| CliError::file("write", &path, error))?;
    Ok(Draft(path))
}

fn edit(path: &Path) -> Result<(), CliError> {
    let env_var = |name| std::env::var_os(name).filter(|item| !item.is_empty());
    let editor = env_var("VISUAL")
        .or_else(|| env_var("EDITOR"))
        .unwrap_or_else(|| OsString::from(EDITOR_DEFAULT));
    // Run through a shell, because the variable may contain arguments.
    let mut script = editor.clone();
    script.push(" \"$1\"");
    let status = Command::new("sh").arg("-c").arg(script).arg("quorate").arg(path).status();
    match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(unresolved(format!("{} failed with {status}", editor.display()))),
        Err(error) => Err(unresolved(format!("{}: {error}", editor.display()))),
    }
}

fn format_conflict(siblings: &[&Entry]) -> Vec<u8> {
    let mut text = Vec::new();
    for (index, sibling) in siblings.iter().enumerate() {
        let marker = if index == 0 { BEGIN } else { SEPARATOR };
        let number = index + 1;
        text.extend(
            format!("{marker} {number} of {}, dot {}\n", siblings.len(), sibling.dot).bytes(),
        );
        text.extend_from_slice(&sibling.value);
        if !sibling.value.is_empty() && !sibling.value.ends_with(b"\n") {
            text.push(b'\n');
        }
    }
    text.extend(format!("{END}\n").bytes());
    text
}

/// Converts the edited file to a value. Strips the editor's final newline unless a sibling had one.
fn parse_edited(siblings: &[&Entry], edited: &[u8]) -> Result<Bytes, CliError> {
    // If all values are text, decode whichever encoding the editor saved. Otherwise keep the raw bytes.
    let is_text = |value: &[u8]| std::str::from_utf8(value).is_ok() && !value.contains(&0);
    let are_texts = siblings.iter().all(|sibling| is_text(&sibling.value));
    let text = if are_texts {
        text_of(edited).map_err(|error| unresolved(error.to_string()))?
    } else {
        Cow::default()
    };
    let edited = if are_texts { text.as_bytes() } else { edited };
    let is_marker = |line: &[u8]| {
        [BEGIN, END].into_iter().any(|item| line.starts_with(item.as_bytes()))
            || line.starts_with(format!("{SEPARATOR} ").as_bytes())
    };
    let in_a_value = |line: &[u8]| {
        let mut lines =
            siblings.iter().flat_map(|sibling| sibling.value.split(|item| *item == b'\n'));
        lines.any(|item| item == line)
    };
    let mut lines = edited.split(|byte| *byte == b'\n');
    if lines.any(|line| is_marker(line) && !in_a_value(line)) {
        return Err(unresolved("conflict markers are left in the file"));
    }
    let had_newline = siblings.iter().any(|sibling| sibling.value.ends_with(b"\n"));
    let value = match edited.strip_suffix(b"\n") {
        Some(shorter) if !had_newline => shorter,
        Some(_) | None => edited,
    };
    Ok(Bytes::copy_from_slice(value))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use quorate_types::Revision;

    fn entry(value: &'static str, dot: &str) -> Entry {
        Entry {
            key: "k".into(),
            value: value.into(),
            revision: Revision(1),
            expires_at: None,
            dot: dot.to_owned(),
            siblings: 0,
            typed: None,
            lease: None,
        }
    }

    #[test]
    fn values_are_separated_by_markers() {
        let (a, b) = (entry("one", "1.1.1"), entry("two\n", "2.1.1"));
        let text = format_conflict(&[&a, &b]);
        assert_eq!(
            String::from_utf8(text).unwrap(),
            "<<<<<<< 1 of 2, dot 1.1.1\none\n======= 2 of 2, dot 2.1.1\ntwo\n>>>>>>>\n"
        );
    }

    #[test]
    fn a_newline_at_the_end_is_kept_if_a_value_had_one() {
        let (a, b) = (entry("one", "1.1.1"), entry("two", "2.1.1"));
        assert_eq!(parse_edited(&[&a, &b], b"both\n").unwrap(), "both");
        let b = entry("two\n", "2.1.1");
        assert_eq!(parse_edited(&[&a, &b], b"both\n").unwrap(), "both\n");
    }

    #[test]
    fn editor_encoding_is_stripped() {
        let (a, b) = (entry("one", "1.1.1"), entry("two", "2.1.1"));
        assert_eq!(parse_edited(&[&a, &b], b"\xef\xbb\xbfboth\n").unwrap(), "both");
        assert!(parse_edited(&[&a, &b], b"\xef\xbb\xbf>>>>>>>\n").is_err());
        let error = parse_edited(&[&a, &b], b"caf\xe9\n").unwrap_err().to_string();
        assert!(error.contains("0xE9"), "{error}");
    }

    #[test]
    fn leftover_markers_are_rejected_unless_part_of_a_value() {
        let (a, b) = (entry("one\n>>>>>>> quoted", "1.1.1"), entry("two", "2.1.1"));
        let siblings = [&a, &b];
        let error = parse_edited(&siblings, &format_conflict(&siblings)).unwrap_err();
        assert!(error.to_string().contains("markers"), "{error}");
        assert!(parse_edited(&siblings, b"======= 2 of 2, dot 2.1.1\ntwo\n").is_err());
        assert!(parse_edited(&siblings, b">>>>>>> quoted\n").is_ok());
        assert!(parse_edited(&siblings, b"=======\n").is_ok(), "a heading's underline");
    }
}
