//! Reads a directory or file as a bundle of keys and values, all validated before any is sent.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_client::config::{CONFIG_KEYS_MAX, CONFIG_READ_MAX_BYTES, RESERVED};
use quorate_documents::{
    DocumentError, Form, SettingsForm, TextError, check_syntax, into_text, text_of,
};
use quorate_transfer::marks::MARKS_FILE;
use quorate_types::limits::VALUE_MAX_BYTES_CAP;
use thiserror::Error;
use walkdir::{DirEntry, WalkDir};

use super::document::{self, BundleError};

/// An error reading a bundle. Nothing has been sent to the cluster.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum SourceError {
    /// A local file or directory could not be read.
    #[error("cannot read {}", path.display())]
    File {
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// A file is not a valid document or bundle.
    #[error("{}", path.display())]
    Document {
        path: PathBuf,
        /// The parse or conversion error.
        #[source]
        source: BundleError,
    },
    /// A file in a directory does not match the format of its extension.
    #[error("{}", path.display())]
    Check {
        path: PathBuf,
        /// The parse error.
        #[source]
        source: DocumentError,
    },
    /// A document has an unsupported encoding.
    #[error("{}", path.display())]
    Text {
        path: PathBuf,
        /// The decoding error.
        #[source]
        source: TextError,
    },
    /// A path that cannot be used as a bundle or as a key's value.
    #[error("{}: {problem}", path.display())]
    Refused { path: PathBuf, problem: String },
    /// The bundle is too large for one step.
    #[error("{}: more than {limit} {unit}", path.display())]
    TooLarge {
        path: PathBuf,
        unit: &'static str,
        /// The limit that was exceeded.
        limit: usize,
    },
}

impl SourceError {
    /// Advice on how to fix the error.
    pub fn hint(&self) -> Option<&'static str> {
        match self {
            Self::Check { .. } => {
                Some("`--no-check` skips the syntax check of a directory's files")
            }
            Self::TooLarge { .. } => Some("split it and apply the parts under separate prefixes"),
            Self::File { .. }
            | Self::Document { .. }
            | Self::Text { .. }
            | Self::Refused { .. } => None,
        }
    }
}

fn refused(path: &Path, problem: impl Into<String>) -> SourceError {
    SourceError::Refused { path: path.to_owned(), problem: problem.into() }
}

/// The keys and values to apply.
#[derive(Clone, Debug, Default)]
pub struct Bundle {
    /// Values by key, relative to the prefix.
    pub keys: BTreeMap<Bytes, Bytes>,
    /// The source document and its format, or `None` for a directory.
    pub document: Option<(SettingsForm, String)>,
}

/// Reads a bundle. In a directory, each file's path becomes a key; with `check`, files with a YAML, TOML or
/// JSON extension must parse. A single file is read as a document of nested keys.
///
/// # Errors
///
/// [`SourceError`] if the path cannot be read or is not a valid bundle.
pub fn read_bundle(path: &Path, check: bool) -> Result<Bundle, SourceError> {
    let metadata = std::fs::metadata(path)
        .map_err(|source| SourceError::File { path: path.to_owned(), source })?;
    let bundle = if metadata.is_dir() {
        Bundle { keys: read_dir(path, check)?, document: None }
    } else {
        read_document(path)?
    };
    if bundle.keys.is_empty() {
        return Err(refused(path, "the bundle is empty, so there is nothing to apply"));
    }
    let reserved = RESERVED.as_bytes();
    if let Some(key) = bundle.keys.keys().find(|key| key.starts_with(reserved)) {
        let key = key.escape_ascii();
        return Err(refused(
            path,
            format!("{key} is under {RESERVED}, which is reserved for Quorate"),
        ));
    }
    Ok(bundle)
}

fn read_document(path: &Path) -> Result<Bundle, SourceError> {
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    let form = SettingsForm::of_name(name).ok_or_else(|| {
        refused(
            path,
            "neither a directory nor a .yaml, .yml, .toml, .json, .jsonc, .properties or .env file",
        )
    })?;
    let text = into_text(read_file(path)?)
        .map_err(|source| SourceError::Text { path: path.to_owned(), source })?;
    let document = form.parse(&text).map_err(BundleError::from);
    let keys = document.and_then(|document| document::flatten(&document));
    if let Err(error @ BundleError::DuplicateKey { path: names, .. }) = &keys
        && let Some(line) = form.line_of(&text, names)
    {
        return Err(refused(path, format!("line {line}: {error}")));
    }
    let keys = keys.map_err(|source| SourceError::Document { path: path.to_owned(), source })?;
    if let Some((key, _)) =
        keys.iter().find(|(key, value)| is_spring_condition(key) && !value.is_empty())
    {
        return Err(refused(
            path,
            format!(
                "{key} makes settings depend on a Spring profile or platform, but a bundle applies to everyone; apply \
             each profile from a file of its own, without this setting, or apply the directory to store the file as one value"
            ),
        ));
    }
    let keys = keys.into_iter().map(|(key, value)| (key.into(), value));
    Ok(Bundle { keys: keys.collect(), document: Some((form, text)) })
}

/// Whether Spring reads a key as the condition of its document. It ignores case, `-` and `_` in names.
fn is_spring_condition(key: &str) -> bool {
    let name = key.to_lowercase().replace(['-', '_'], "").replace('/', ".");
    name.starts_with("spring.config.activate.") || name.split('[').next() == Some("spring.profiles")
}

/// Whether an entry is internal to a Kubernetes ConfigMap or Secret mount. The files are in `..data`, a link
/// to a timestamped directory. Only the named links to those files become keys.
fn is_mount_internal(entry: &DirEntry) -> bool {
    entry.depth() > 0
        && entry.file_name().as_encoded_bytes().starts_with(b"..")
        && entry.path().with_file_name("..data").is_symlink()
}

/// Whether a path is in the metadata of a checkout, which holds its history and can hold credentials. In a
/// submodule or a worktree, `.git` is a file.
fn is_version_control(path: &Path, dir: &Path) -> bool {
    let names = [".git", ".hg", ".svn", ".bzr", ".jj"];
    let mut parts = path.strip_prefix(dir).unwrap_or(path).iter();
    parts.any(|part| names.iter().any(|name| part.eq_ignore_ascii_case(name)))
}

fn read_dir(dir: &Path, check: bool) -> Result<BTreeMap<Bytes, Bytes>, SourceError> {
    let file_error = |path: &Path, source| SourceError::File { path: path.to_owned(), source };
    let canonical = dir.canonicalize().map_err(|error| file_error(dir, error))?;
    let mut bundle = BTreeMap::new();
    let mut bytes = 0;
    let entries = WalkDir::new(dir).sort_by_file_name().into_iter();
    for entry in entries
        .filter_entry(|entry| !is_mount_internal(entry) && !is_version_control(entry.path(), dir))
    {
        let entry = entry.map_err(|error| {
            let path = error.path().unwrap_or(dir).to_owned();
            file_error(&path, error.into())
        })?;
        if entry.file_type().is_dir() || entry.depth() == 1 && entry.file_name() == MARKS_FILE {
            continue;
        }
        let path = entry.path();
        if entry.path_is_symlink() {
            check_link_target(path, &canonical)?;
        } else if !entry.file_type().is_file() {
            return Err(refused(path, "not a regular file, but a socket, pipe or device"));
        }
        let value = read_file(path)?;
        let form = Form::of_name(entry.file_name().as_encoded_bytes());
        if let (true, Some(form)) = (check, form) {
            let text = text_of(&value)
                .map_err(|source| SourceError::Text { path: path.to_owned(), source })?;
            check_syntax(&text, form)
                .map_err(|source| SourceError::Check { path: path.to_owned(), source })?;
        }
        bytes += value.len();
        bundle.insert(key_of(dir, path)?, Bytes::from(value));
        let too_large = |unit, limit| SourceError::TooLarge { path: dir.to_owned(), unit, limit };
        if bundle.len() > CONFIG_KEYS_MAX {
            return Err(too_large("files", CONFIG_KEYS_MAX));
        }
        if bytes > CONFIG_READ_MAX_BYTES {
            return Err(too_large("bytes", CONFIG_READ_MAX_BYTES));
        }
    }
    Ok(bundle)
}

/// Checks that a link points to a file in the same directory tree. A link to the outside could copy any local
/// secret into the cluster.
fn check_link_target(link: &Path, dir: &Path) -> Result<(), SourceError> {
    let target = link
        .canonicalize()
        .map_err(|source| SourceError::File { path: link.to_owned(), source })?;
    if !target.starts_with(dir) {
        let problem = format!("a link out of the directory, to {}", target.display());
        return Err(refused(link, problem));
    }
    if is_version_control(&target, dir) {
        return Err(refused(link, "a link into version control metadata"));
    }
    if target.is_dir() {
        return Err(refused(
            link,
            "a link to a directory is not supported; link its files instead",
        ));
    }
    Ok(())
}

fn key_of(dir: &Path, path: &Path) -> Result<Bytes, SourceError> {
    let relative = path.strip_prefix(dir).unwrap_or(path);
    match relative.to_str() {
        Some(key) => Ok(Bytes::copy_from_slice(key.as_bytes())),
        None => {
            let bytes = std::os::unix::ffi::OsStrExt::as_bytes(relative.as_os_str());
            let name = bytes.escape_ascii();
            Err(refused(dir, format!("the name {name} is not valid UTF-8; rename the file")))
        }
    }
}

fn read_file(path: &Path) -> Result<Vec<u8>, SourceError> {
    let mut value = Vec::new();
    let limit = VALUE_MAX_BYTES_CAP as u64;
    File::open(path)
        .and_then(|file| file.take(limit + 1).read_to_end(&mut value))
        .map_err(|source| SourceError::File { path: path.to_owned(), source })?;
    if value.len() as u64 > limit {
        return Err(refused(path, format!("the file is larger than {limit} bytes")));
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::fs::symlink;

    use quorate_types::chain;
    use tempfile::TempDir;

    use super::*;

    fn dir(files: &[(&str, &str)]) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        dir
    }

    fn check(path: &Path, words: &[&str]) {
        let error = read_bundle(path, true).unwrap_err();
        let text = chain(&error);
        for word in words {
            assert!(text.contains(word), "`{text}` lacks `{word}`");
        }
    }

    #[test]
    fn a_dirs_files_are_keys_byte_for_byte() {
        let dir = dir(&[
            ("a", "1\n"),
            ("d/e.yaml", "x: 1\n---\ny: 2\n"),
            (".hidden", ""),
            (".git/config", "token"),
            ("d/.git", "gitdir: .."),
            (".hg/hgrc", ""),
        ]);
        symlink("a", dir.path().join("same")).unwrap();
        let bundle = read_bundle(dir.path(), true).unwrap().keys;
        let keys: Vec<_> = bundle.keys().cloned().collect();
        assert_eq!(keys, [".hidden", "a", "d/e.yaml", "same"]);
        assert_eq!(bundle[&Bytes::from("same")], "1\n");
    }

    #[test]
    fn links_out_of_the_dir_are_refused() {
        let outside = dir(&[("b", "2")]);
        let dir = dir(&[("a", "1")]);
        symlink(outside.path().join("b"), dir.path().join("out")).unwrap();
        check(dir.path(), &["out", "a link out of the directory"]);
    }

    #[test]
    fn dangling_and_directory_links_are_rejected() {
        let one = dir(&[("d/a", "1")]);
        symlink("d", one.path().join("e")).unwrap();
        check(one.path(), &["a link to a directory"]);
        let two = dir(&[("a", "1")]);
        symlink("gone", two.path().join("e")).unwrap();
        check(two.path(), &["cannot read", "/e"]);
    }

    #[test]
    fn config_map_internals_are_skipped() {
        let dir = dir(&[("..2026_01_02/port", "8080"), ("sub/..x", "1")]);
        symlink("..2026_01_02", dir.path().join("..data")).unwrap();
        symlink("..data/port", dir.path().join("port")).unwrap();
        let bundle = read_bundle(dir.path(), true).unwrap().keys;
        let keys: Vec<_> = bundle.keys().cloned().collect();
        assert_eq!(keys, ["port", "sub/..x"]);
        assert_eq!(bundle[&Bytes::from("port")], "8080");
    }

    #[test]
    fn documents_are_read_as_editors_save_them() {
        let dir = dir(&[("a.YAML", "\u{feff}a: 1\r\nb: x\r\n"), ("a.json", "\u{feff}{\"a\":1}")]);
        let keys = |name: &str| read_bundle(&dir.path().join(name), true).unwrap().keys;
        assert_eq!(keys("a.YAML")[&Bytes::from("b")], "x");
        assert_eq!(keys("a.json")[&Bytes::from("a")], "1");
        let utf_16: Vec<u8> = "\u{feff}a = 1\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(dir.path().join("a.toml"), utf_16).unwrap();
        assert_eq!(keys("a.toml")[&Bytes::from("a")], "1");
        std::fs::write(dir.path().join("b.yaml"), b"a: caf\xe9\n").unwrap();
        check(&dir.path().join("b.yaml"), &["line 1, column 7", "Windows-1252"]);
    }

    #[test]
    fn non_utf8_names_are_rejected() {
        let dir = dir(&[("a", "1")]);
        std::fs::write(dir.path().join(OsStr::from_bytes(b"caf\xe9")), "").unwrap();
        check(dir.path(), &["caf\\xe9", "UTF-8"]);
    }

    #[test]
    fn invalid_documents_are_named_by_line_and_column() {
        let dir = dir(&[("d/bad.yaml", "a: 1\nb: [\n"), ("c.yaml", "a: 1\n b: 2\n")]);
        check(dir.path(), &["c.yaml", "line 2, column"]);
        check(&dir.path().join("d/bad.yaml"), &["bad.yaml", "line "]);
        assert_eq!(read_bundle(dir.path(), false).unwrap().keys.len(), 2);
    }

    #[test]
    fn empty_or_unsupported_sources_are_rejected() {
        check(dir(&[]).path(), &["empty"]);
        let one = dir(&[("a.json", "{}"), ("b.txt", "x"), (".quorate/x", "")]);
        check(&one.path().join("a.json"), &["empty"]);
        check(&one.path().join("b.txt"), &["neither"]);
        check(&one.path().join("none"), &["cannot read"]);
        check(one.path(), &[".quorate/"]);
    }
}
